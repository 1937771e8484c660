"""Finds missing fsync calls by checking an strace log against the POSIX durability rules. On ext4 and XFS almost any fsync also
persists earlier directory changes, so a power loss test cannot reveal a missing directory fsync. In this model, content is durable only
after an fsync of the file, and a directory entry only after an fsync of its directory.
"""

import codecs
import os
import re
import shutil
import subprocess
import unittest
from functools import cache
from pathlib import Path

WRITES = "write writev pwrite64 pwritev pwritev2 sendfile copy_file_range ftruncate".split()
MAKES, DELETES = "open openat mkdir mkdirat".split(), "unlink unlinkat rmdir".split()
MOVES, LINKS, SYNCS = "rename renameat renameat2".split(), "link linkat".split(), "fsync fdatasync".split()
UNFINISHED = " <unfinished ...>"
#: Matches a path argument in strace output: a descriptor, a name relative to one, or a plain name.
PATH = re.compile(r'(?:\d+|AT_FDCWD)<([^>]*)>(?:, "([^"]*)")?|"([^"]*)"')
#: Files that need not be durable.
TRANSIENT_FILES = re.compile(r".*(\.tmp|\.new|[./]lock|-shm|-journal|/journal.ends)")
#: -D keeps the command a child of its caller. `?` ignores system calls that this architecture lacks.
STRACE = "strace -D -f --seccomp-bpf -y -s 8 -e".split() + ["trace=?" + ",?".join(WRITES + MAKES + DELETES + MOVES + LINKS + SYNCS)]


@cache
def can_trace() -> bool:
    return bool(shutil.which("strace")) and subprocess.run([*STRACE, "true"], capture_output=True).returncode == 0


def path_of(*escaped: str) -> Path:
    return Path(*(os.fsdecode(codecs.escape_decode(part)[0]) for part in escaped))


class SyncTrace:
    """Tracks unsynced changes below `top` made by a command run with `prefix`. Skips the test if strace is unavailable. `faults` lists
    files that were renamed or linked before their content was synced. With `in_sequence` it also lists changes that were still unsynced
    at the next rename, link, SQLite commit or failpoint (`STREAMCAST_STEPS=print`).
    """

    def __init__(self, top: Path, file: Path, in_sequence: bool):
        if not can_trace():
            raise unittest.SkipTest("needs strace")
        self.prefix = [*STRACE, "-o", file]
        file.write_text("")
        self.top, self.file, self.in_sequence, self.lines = top, file, in_sequence, 0
        self.there, self.contents, self.names = set(top.rglob("*")), set(), set()
        self.begun: dict[str, str] = {}
        self.faults: list[str] = []

    def unsynced(self) -> list[str]:
        """Returns the changes that a power loss could undo at this point."""
        lines = self.file.read_text().split("\n")[:-1]
        for line in lines[self.lines :]:
            thread, text = line.split(maxsplit=1)
            # strace splits a call into two lines if another thread's call intervenes.
            text = self.begun.pop(thread, "") + re.sub(r"^<\.\.\. \w+ resumed>", "", text)
            if text.endswith(UNFINISHED):
                self.begun[thread] = text.removesuffix(UNFINISHED)
            elif found := re.match(r"(\w+)\((.*) = \d", text):
                self._take(*found.groups())
        self.lines = len(lines)
        return self._unsynced()

    def _unsynced(self) -> list[str]:
        both = [("bytes", path) for path in self.contents] + [("name", path) for path in self.names]
        return sorted(f"the {what} of {path}" for what, path in both if not TRANSIENT_FILES.fullmatch(str(path)))

    def _begins(self, what: str) -> None:
        if self.in_sequence:
            self.faults += [f"{what} before {unsynced}" for unsynced in self._unsynced()]

    def _take(self, call: str, arguments: str) -> None:
        is_of_bytes = call in WRITES + SYNCS
        paths = [path_of(at, name or alone) for at, name, alone in PATH.findall(arguments.split('"')[0] if is_of_bytes else arguments)]
        source, path = paths[0], paths[0 if call == "sendfile" else -1]
        if not path.is_relative_to(self.top):
            if '"step "' in arguments:
                self._begins("a mark")
        elif call in SYNCS:
            self.contents.discard(path)
            self.names = {name for name in self.names if name.parent != path}
            if path.name.endswith("-wal") and path not in self.names:
                self._begins(f"a commit to {path}")
        elif call == "pwritev2" and "RWF_DSYNC" in arguments:
            # This commit is durable by itself, but syncs no earlier write.
            if path in self.contents:
                self.faults.append(f"a direct commit to {path} before its earlier bytes")
            self._begins(f"a commit to {path}")
        elif call in WRITES:
            # SQLite truncates a WAL after a full checkpoint. Only a purge needs that to be durable.
            if call != "ftruncate" or not (self.in_sequence and path.name.endswith("-wal")):
                self.contents.add(path)
        elif call in MAKES:
            if path not in self.there and (call.startswith("mkdir") or "O_CREAT" in arguments):
                self.there.add(path)
                self.names.add(path)
        elif call in DELETES:
            is_directory = call == "rmdir" or "AT_REMOVEDIR" in arguments
            # It is harmless if an empty directory or a checkpointed WAL reappears.
            may_return = not any(name.parent == path for name in self.names) if is_directory else path.name.endswith("-wal")
            self._forget(path)
            if not may_return:
                self.names.add(path)
        else:
            if any(each.is_relative_to(source) for each in self.contents):
                self.faults.append(f"{path} has its name before its bytes")
            self._begins(f"the name {path}")
            self.there |= {path / each.relative_to(source) for each in self.there if each.is_relative_to(source)}
            if call in MOVES:
                self._forget(source)
                self.names.add(source)
            self.names.add(path)

    def _forget(self, path: Path) -> None:
        for paths in self.there, self.contents, self.names:
            paths -= {each for each in paths if each.is_relative_to(path)}

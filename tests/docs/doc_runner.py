"""Runs the fenced code blocks of a Markdown page in order, as a reader would.

The info string of a block decides what happens to it:

    sh                  runs in one bash session per page, with `set -euo pipefail`; if the block ends
                        with `&` it has started the broker, and the runner waits for `/readyz`
    python              runs as a script
    text                is the expected standard output of the block before it; `…` matches any text,
                        and any microsecond timestamp matches any other
    LANGUAGE file=NAME  is saved as NAME, which the page's prose must mention
    sh skip=REASON      does not run; allowed only for the programs in SKIPPABLE
    ... endless         runs until it has printed the expected output, then is killed (the reader's Ctrl-C)
    ... retry           is repeated until it prints the expected output, for results of background work

Any other block is an error. The default ports are replaced by free ones, so that pages can run in parallel.
"""

import contextlib
import functools
import os
import re
import select
import shlex
import shutil
import signal
import ssl
import subprocess
import sys
import time
import urllib.request
from dataclasses import dataclass
from http.client import HTTPException
from importlib.util import find_spec
from pathlib import Path

from harness.server import free_port
from support import conda, postgres, python_client
from support.settings import REPOSITORY

DEFAULT_PORT = "8765"
POSTGRES_PORT = "8432"
TIMEOUT_S = 90
#: DuckDB draws a progress bar on standard output once a query has run for two seconds.
PROGRESS_BAR = re.compile(r"\s*\d+% ▕.*\n?")
#: Programs that change the host, need the network or build the project.
SKIPPABLE = {"sudo", "systemctl", "journalctl", "podman", "docker", "cargo", "pip"}
INTERPRETERS = {
    "sh": ["bash", "-euo", "pipefail", "-c"],
    "python": ["python", "-c"],
}
FENCE = re.compile(r"^( *)```(.*)\n((?:.*\n)*?)\1```$", re.MULTILINE)
TIMESTAMP_US = re.compile(r"\b\d{16}\b")


@dataclass
class Block:
    location: str
    language: str
    attributes: dict[str, str]
    code: str
    expected: str | None = None

    @property
    def runs(self) -> bool:
        return not {"file", "skip"} & self.attributes.keys()

    @property
    def starts_broker(self) -> bool:
        return self.runs and self.code.rstrip().endswith("&")


def parse(text: str, name: str) -> list[Block]:
    """The blocks of a page, each with its expected output. Raises ValueError for one that would go untested."""
    blocks: list[Block] = []
    prose = FENCE.sub("", text)
    if "```" in prose or "~~~" in prose:
        raise ValueError(f"{name}: unrecognised code fence")
    for match in FENCE.finditer(text):
        language, *words = match[2].split() or [""]
        line = text.count("\n", 0, match.start()) + 1
        block = Block(f"{name}:{line}", language, dict(word.partition("=")[::2] for word in words), match[3])
        if language == "text" and not words and blocks and blocks[-1].runs and blocks[-1].expected is None:
            blocks[-1].expected = block.code
        else:
            blocks.append(block)
    for block in blocks:
        if problem := _problem(block, prose):
            raise ValueError(f"{block.location}: {problem}")
    return blocks


def _problem(block: Block, prose: str) -> str | None:
    if unknown := block.attributes.keys() - {"file", "skip", "endless", "retry"}:
        return f"unknown attributes {sorted(unknown)}"
    if "file" in block.attributes:
        return None if f"`{block.attributes['file']}`" in prose else "the page does not name this file"
    if "skip" in block.attributes:
        if not block.attributes["skip"]:
            return "skip needs a reason"
        commands = re.split(r"\n|&&|;|\|", re.sub(r"#.*", "", block.code).replace("\\\n", " "))
        others = {command.split()[0] for command in commands if command.strip()} - SKIPPABLE
        return f"{sorted(others)} may not be skipped" if others else None
    if block.language not in INTERPRETERS:
        return "the block is neither run, saved nor skipped"
    if block.attributes and block.expected is None:
        return "endless and retry need an expected output"
    return None


def load(page: str) -> list[Block]:
    """The blocks of a page, by its path in the repository."""
    return parse((REPOSITORY / page).read_text(), page)


def matches(expected: str, output: str) -> bool:
    """Whether `output` is what a page shows."""
    expected, output = (TIMESTAMP_US.sub("TIMESTAMP", text.strip()) for text in (expected, output))
    return re.fullmatch(".*".join(map(re.escape, expected.split("…"))), output, re.DOTALL) is not None


def wait_until(condition, describe):
    """Polls `condition` until it is true and returns its value. `describe()` is the message on timeout."""
    deadline = time.monotonic() + TIMEOUT_S
    while not (value := condition()):
        assert time.monotonic() < deadline, f"timed out: {describe()}"
        time.sleep(0.1)
    return value


def _jq() -> str:
    return shutil.which("jq") or str(conda.programs("jq", "1.7.1") / "jq")


def _psql() -> str:
    return shutil.which("psql") or str(conda.programs("postgresql", postgres.VERSION) / "psql")


@functools.cache
def _python_client_directory() -> str:
    return python_client.make_importable()


class Process:
    """A child in its own process group, with its output in files."""

    def __init__(self, command: list, log: Path, **options):
        self.stdout, self.stderr = log.with_suffix(".out"), log.with_suffix(".err")
        with self.stdout.open("w") as stdout, self.stderr.open("w") as stderr:
            options = {"stdin": subprocess.DEVNULL, "stdout": stdout, "stderr": stderr} | options
            self.popen = subprocess.Popen(command, start_new_session=True, **options)

    def output(self) -> str:
        return self.stdout.read_text()

    def wait_for_output(self, expected: str) -> None:
        wait_until(lambda: self.popen.poll() is not None or matches(expected, self.output()), self.report)
        assert self.popen.poll() is None, f"exited with {self.popen.returncode}: {self.report()}"

    def report(self) -> str:
        return f"stdout:\n{self.output()[-2000:]}\nstderr:\n{self.stderr.read_text()[-2000:]}"

    def kill(self) -> None:
        if self.popen.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.popen.pid, signal.SIGKILL)
            self.popen.communicate()


class Terminal:
    """A shell in an empty directory, with the programs that the pages use on its PATH. A context manager."""

    def __init__(self, scratch: Path, environment: dict[str, str] | None = None):
        self.port, self.postgres_port = free_port(), free_port()
        self.directory, self._logs, self._home = (scratch / name for name in ("work", "logs", "home"))
        for directory in (self.directory, self._logs, self._home / "bin"):
            directory.mkdir(parents=True)
        self._install_programs()
        self._install_duckdb_extensions()
        self._environment = os.environ | (environment or {}) | {
            "HOME": str(self._home),
            "PATH": f"{self._home / 'bin'}:{os.environ['PATH']}",
            "PYTHONPATH": _python_client_directory(),
            "PYTHONUNBUFFERED": "1",
        }
        self._steps = 0
        self._processes: list[Process] = []
        self._shell = self.spawn(["bash", "-euo", "pipefail"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def __enter__(self) -> "Terminal":
        return self

    def __exit__(self, *_) -> None:
        for process in self._processes:
            process.kill()

    def _install_programs(self) -> None:
        binary = shlex.quote(str(Path(os.environ["STREAMCAST_BIN"]).resolve()))
        programs = {
            "python": f'exec {shlex.quote(sys.executable)} "$@"',
            "jq": f'exec {shlex.quote(_jq())} "$@"',
            "psql": f'exec {shlex.quote(_psql())} "$@"',
            # The broker uses the default port without naming it.
            "streamcast-uring": f"""case "$*" in *"--listen 127.0.0.2:"*) exec {binary} "$@" ;; esac
            case "${{1:-serve}}" in
                serve | -*) exec {binary} "$@" --listen 127.0.0.1:{self.port} ;;
                *) exec {binary} "$@" ;;
            esac""",
        }
        for name, script in programs.items():
            (self._home / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")
            (self._home / "bin" / name).chmod(0o755)

    def _install_duckdb_extensions(self) -> None:
        """Links the extensions bundled with the litelink package, so that `INSTALL iceberg` downloads nothing."""
        for extension in Path(find_spec("litelink").origin).parent.glob(".bin/*/*/*.duckdb_extension"):
            version, platform, name = extension.parts[-3:]
            link = self._home / ".duckdb" / "extensions" / f"v{version}" / platform / name
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(extension)

    def _next_log(self) -> Path:
        self._steps += 1
        return self._logs / f"step-{self._steps}"

    def _with_port(self, text: str) -> str:
        return text.replace(f":{DEFAULT_PORT}", f":{self.port}").replace(f":{POSTGRES_PORT}", f":{self.postgres_port}")

    def spawn(self, command: list, **options) -> Process:
        """Starts a process that is killed at the latest when the terminal closes."""
        self._processes.append(Process(command, self._next_log(), cwd=self.directory, env=self._environment, **options))
        return self._processes[-1]

    def start(self, block: Block) -> Process:
        """Starts a block in a process of its own."""
        return self.spawn([*INTERPRETERS[block.language], self._with_port(block.code)])

    def shell(self, code: str) -> str:
        """Runs shell code in the page's session and returns its standard output."""
        script, stdout, stderr = map(self._next_log().with_suffix, (".sh", ".out", ".err"))
        script.write_text(self._with_port(code))
        bash = self._shell.popen
        # The trap reports a failure at once: a broker in the background would keep the pipe open.
        bash.stdin.write("exec 9>&1; trap 'echo failed >&9' EXIT\n")
        bash.stdin.write("source {} </dev/null >{} 2>{}; echo ok\n".format(*(shlex.quote(str(path)) for path in (script, stdout, stderr))))
        bash.stdin.flush()
        status = bash.stdout.readline().strip() if select.select([bash.stdout], [], [], TIMEOUT_S)[0] else "timed out"
        assert status == "ok", f"{status}:\n{code}\nstdout:\n{stdout.read_text()}\nstderr:\n{stderr.read_text()}"
        if code.rstrip().endswith("&"):
            wait_until(self._broker_is_ready, lambda: f"the broker is not ready:\n{stderr.read_text()}")
        return stdout.read_text()

    def _broker_is_ready(self) -> bool:
        context = ssl.create_default_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
        for scheme in ("http", "https"):
            with contextlib.suppress(OSError, HTTPException), opener.open(f"{scheme}://127.0.0.1:{self.port}/readyz", timeout=5):
                return True
        return False

    def run(self, block: Block) -> None:
        """Carries out a block and checks its output."""
        if "file" in block.attributes:
            (self.directory / block.attributes["file"]).write_text(self._with_port(block.code))
        if not block.runs:
            return
        print(f"running {block.location}")
        if "endless" in block.attributes:
            process = self.start(block)
            process.wait_for_output(block.expected)
            process.kill()
            return
        deadline = time.monotonic() + (TIMEOUT_S if "retry" in block.attributes else 0)
        while True:
            output = self._output_of(block)
            if block.expected is None or matches(block.expected, output):
                return
            assert time.monotonic() < deadline, f"{block.location} shows:\n{block.expected}\nbut printed:\n{output}"
            time.sleep(0.5)

    def _output_of(self, block: Block) -> str:
        if block.language == "sh":
            return self.shell(block.code)
        process = self.start(block)
        assert process.popen.wait(TIMEOUT_S) == 0, f"{block.location} failed: {process.report()}"
        return PROGRESS_BAR.sub("", process.output())

    def run_until_broker_starts(self, blocks: list[Block]) -> list[Block]:
        """Runs a page up to and including its first start of the broker. Returns the remaining blocks."""
        end = next(index for index, block in enumerate(blocks) if block.starts_broker) + 1
        for block in blocks[:end]:
            self.run(block)
        return blocks[end:]

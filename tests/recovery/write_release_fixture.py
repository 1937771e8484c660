"""Writes the fixture of a release: `python tests/recovery/write_release_fixture.py PROGRAM ARCHIVE.tar.xz`.

The archive holds the data root of a killed broker, a backup if the release has that command, and `replays.json`, the
rows that the release itself replayed before any erasure.
The rows of `trades` are in a finished log, in the live table and in the journal.
"""

import json
import re
import shutil
import subprocess
import sys
import tarfile
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

COLUMNS = {"id": {"type": "integer"}, "symbol": {"type": "string"}, "price": {"type": "number"}}


def original_home(release: str) -> Path:
    """The directory in which the release ran. Its tables name their files by absolute path."""
    return Path(f"/tmp/streamcast-uring-{release}")


class Release:
    def __init__(self, program: str, home: Path) -> None:
        self.program, self.home, self.address = program, home, ""
        self.replays: dict[str, list[Any]] = {}

    def run(self, *args: str, given: str = "") -> str:
        return subprocess.run([self.program, *args], cwd=self.home, input=given, stdout=subprocess.PIPE, text=True, check=True).stdout

    def schema(self, **more: object) -> str:
        (self.home / "schema.json").write_text(json.dumps({"type": "object", "properties": COLUMNS | more, "required": list(COLUMNS)}))
        return "schema.json"

    @contextmanager
    def serving(self) -> Iterator[None]:
        log, command = self.home / "log", [self.program, "--listen", "127.0.0.1:0"]
        with log.open("w") as output, subprocess.Popen(command, cwd=self.home, stdout=output, stderr=output) as broker:
            try:
                while not (found := re.search(r"127\.0\.0\.1:[1-9]\d*", log.read_text())):
                    assert broker.poll() is None, log.read_text()
                    time.sleep(0.1)
                self.address = found[0]
                yield
            finally:
                broker.kill()

    def publish(self, name: str, ids: range, *args: str, **more: object) -> None:
        rows = "".join(json.dumps({"id": i, "symbol": "AB"[i % 2], "price": i / 4} | more) + "\n" for i in ids)
        self.run("publish", f"ws://{self.address}/{name}", *args, given=rows)
        lines = self.run("subscribe", f"ws://{self.address}/{name}", "--offset", str(ids.start), "--limit", str(len(ids)))
        self.replays.setdefault(name, []).extend(map(json.loads, lines.splitlines()))

    def call(self, method: str, path: str, body: object) -> None:
        url = f"http://{self.address}/v1/streams/{path}"
        urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"}, method=method)).close()


def write(release: Release) -> None:
    has_backup = re.search(r"(?m)^  backup ", release.run("--help"))
    release.run("create", "trades", "--schema", release.schema(), "--exactly-once", *(["--key", "symbol"] if has_backup else []))
    release.run("create", "retired", "--schema", release.schema())
    with release.serving():
        release.publish("trades", range(1, 31), "--publisher", "feed")
        release.publish("retired", range(1, 6))
    release.run("retire", "retired", *(["--yes"] if "--yes" in release.run("retire", "--help") else []))
    release.run("migrate", "trades", "--schema", release.schema(venue={"type": ["string", "null"]}))
    with release.serving():
        release.publish("trades", range(31, 51), "--publisher", "feed", "--continue", venue="X")
    release.run("flush", "trades")
    with release.serving():
        if has_backup:
            release.call("PATCH", "trades", {"validator": "entry.price >= 0.0"})
        release.publish("trades", range(51, 61), "--publisher", "feed", "--continue", venue="Y")
        if has_backup:
            release.call("POST", "trades/erasures", {"where": {"id": [7, 55]}})
            release.run("backup", "backup")
    (release.home / "replays.json").write_text(json.dumps(release.replays))


def main(program: str, archive: str) -> None:
    home = original_home(Path(archive).name.removesuffix(".tar.xz"))
    home.mkdir()
    write(Release(str(Path(program).resolve()), home))
    with tarfile.open(archive, "w:xz") as tar:
        for part in "data", "backup", "replays.json":
            if (home / part).exists():
                tar.add(home / part, part, filter=lambda member: None if "reserve" in member.name else member)
    shutil.rmtree(home)


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Test broker with short maintenance intervals, and helpers that read its stream `t` by subscription or from the table."""

import asyncio
import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
import unittest
import urllib.error
import urllib.request
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager
from pathlib import Path

import websockets

from harness.server import free_port
from support.broker import TIMEOUT_S
from support.control_api import try_control
from support.disks import locked
from support.faults import injecting
from support.peer import Peer, parsed
from support.settings import BINARY

EAGER = "flush_every_s = 0.4, seal_every_s = 0.05, publish_every_s = 0.1, compact_every_s = 0.1, clean_every_s = 0.2, " \
        "target_seal_rows = 500, compact_min_files = 3"


def until(condition, what: str, timeout_s: float = TIMEOUT_S) -> None:
    started_at = time.monotonic()
    while not condition():
        assert time.monotonic() - started_at < timeout_s, f"{what} after {timeout_s} s"
        time.sleep(0.1)


def failing(path, call: str = "statx", error: str = "EIO") -> list:
    """Returns a command prefix that makes system call `call` fail for `path`; empty if tracing is unavailable."""
    try:
        return injecting(call, f"error={error}", path)
    except unittest.SkipTest:
        return []


class LakeBroker:
    """A broker process, used as `with LakeBroker() as broker:`. `lake`, `head` and `stream` add lake, top-level and stream settings."""

    def __init__(self, lake: str = EAGER, head: str = "", stream: str = "", env: dict | None = None, root: Path | None = None):
        self.home = Path(tempfile.mkdtemp(prefix="lake-"))
        self.root = root or self.home / "root"
        self.port = free_port()
        self.config = self.home / "streamcast.toml"
        self.config.write_text(f"""listen = "127.0.0.1:{self.port}"
root = "{root or "root"}"
lake = {{ {lake} }}
{head}
[[stream]]
name = "t"
schema = '{{"type":"object","properties":{{"id":{{"type":"integer"}},"note":{{"type":["string","null"]}}}},"required":["id"]}}'
max_replay = "unbounded"
{stream}
""")
        self.env = os.environ | (env or {})
        self.process = None
        #: Further command-line arguments of the broker.
        self.serve_args: list = []

    def start(self, prefix=()) -> None:
        with open(self.home / "log", "ab") as log:
            command = [*prefix, BINARY, "--config", self.config, *self.serve_args]
            self.process = subprocess.Popen(command, stdout=log, stderr=log, env=self.env)
        until = time.monotonic() + TIMEOUT_S
        while time.monotonic() < until:
            try:
                if self.readiness()[1]["status"] != "starting":
                    return
            except OSError:
                pass
            if self.process.poll() is not None:
                break
            time.sleep(0.05)
        raise AssertionError(f"the broker did not start: {self.log()[-2000:]}")

    def readiness(self) -> tuple[int, dict]:
        """Returns the status code and the body of `/readyz`."""
        try:
            answer = urllib.request.urlopen(f"http://127.0.0.1:{self.port}/readyz", timeout=5)
        except urllib.error.HTTPError as refused:
            answer = refused
        with answer:
            return answer.status, json.load(answer)

    def start_without_stream(self, reason: str, prefix=()) -> None:
        """Starts the broker, asserts that a stream is out of service for a `reason` that matches, and kills the broker."""
        earlier = len(self.log())
        self.start(prefix)
        assert self.metrics()["streamcast_failed_streams"] == 1 and re.search(f"out of service.*{reason}", self.log()[earlier:]), self.log()
        self.kill()

    def kill(self) -> None:
        if self.process and self.process.poll() is None:
            self.process.send_signal(signal.SIGKILL)
            self.process.wait()

    def stop(self) -> None:
        self.process.send_signal(signal.SIGTERM)
        status = self.process.wait(TIMEOUT_S)
        assert status == 0, f"exited with {status}: {self.log()[-2000:]}"

    @contextmanager
    def unreachable(self, *idle: Path):
        """Simulates an unreachable machine: suspends the broker and hides its data root. The directories in `idle` are locked first, so
        that the broker is not suspended while it holds one of these locks and later resumes with stale state.
        """
        with ExitStack() as locks:
            for versions in idle:
                locks.enter_context(locked(versions))
            if self.process.poll() is None:
                self.process.send_signal(signal.SIGSTOP)
                os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        moved = self.root.rename(self.home / "away")
        yield
        moved.rename(self.root)
        self.process.send_signal(signal.SIGCONT)

    def log(self) -> str:
        return (self.home / "log").read_text()

    def __enter__(self) -> "LakeBroker":
        self.start()
        return self

    def __exit__(self, kind, *_) -> None:
        self.kill()
        if kind and os.environ.get("KEEP"):
            print(f"kept {self.home}")
        else:
            shutil.rmtree(self.home, ignore_errors=True)

    def metrics(self, stream: str = "t") -> dict[str, float]:
        with urllib.request.urlopen(f"http://127.0.0.1:{self.port}/metrics", timeout=TIMEOUT_S) as answer:
            text = answer.read().decode()
        found = re.findall(rf'^(streamcast_\w+)(?:\{{stream="{stream}"\}})? ([-+.\deE]+)$', text, re.M)
        return {name: float(value) for name, value in found}

    async def wait_for_end_offset(self, tier: str, end: int) -> None:
        """Waits until the end offset of `tier` ("sealed", "published" or "evicted") equals `end`."""
        await asyncio.to_thread(until, lambda: self.metrics()[f"streamcast_stream_{tier}_end_offset"] == end, tier)

    def control(self, *args) -> bool:
        """Runs a control API operation (see `support.control_api`) and returns whether it succeeded."""
        return try_control(self.port, *args)

    def id_schema(self) -> Path:
        """Writes a schema with the single column `id` and returns its path."""
        path = self.home / "id-schema"
        path.write_text('{"properties":{"id":{"type":"integer"}},"required":["id"]}')
        return path

    def publish_to(self, name: str, count: int, *args) -> None:
        """Publishes `count` rows to stream `name` with the `publish` command, one per frame."""
        command = [BINARY, "publish", f"ws://127.0.0.1:{self.port}/{name}", "--batch", "1", *args]
        subprocess.run(command, input=b'{"id":1}\n' * count, capture_output=True, timeout=TIMEOUT_S, check=True)

    async def publish(self, first: int, count: int, per_frame: int = 100) -> int:
        """Publishes ids from `first` on; returns the id after the last one that was acknowledged."""
        async with websockets.connect(f"ws://127.0.0.1:{self.port}/t?publish=1", max_size=None) as socket:
            await socket.recv()
            for start in range(first, first + count, per_frame):
                ids = range(start, min(start + per_frame, first + count))
                # Manual formatting is three times as fast as json.dumps.
                await socket.send("[" + ", ".join([f'{{"id": {each}, "note": "n{each}"}}' for each in ids]) + "]")
                answer = json.loads(await socket.recv())
                assert "ok" in answer, answer
        return ids.stop

    @asynccontextmanager
    async def subscriber(self, query: str = ""):
        """Yields a connected subscriber and the end offset from its greeting."""
        with closing(await asyncio.wait_for(Peer.open(self.port, f"/t{query}"), TIMEOUT_S)) as peer:
            yield peer, json.loads(await asyncio.wait_for(peer.first(), TIMEOUT_S))["end_offset"]

    async def replay(self, offset: int = 1) -> list[tuple[int, int]]:
        """Returns (offset, id) of every row from `offset` to the end of the stream."""
        async with self.subscriber(f"?offset={offset}") as (peer, end):
            return await received(peer, end - offset)

    def table(self) -> Path:
        return self.root / "t/t/published/t"

    def published(self) -> list[int]:
        """Returns the offsets in the Iceberg table as read by PyIceberg; empty if there is no table yet."""
        return offsets_of(self.table())


async def received(peer: Peer, count: int) -> list[tuple[int, int]]:
    """Receives at least `count` rows and returns their (offset, id) pairs."""
    rows = []
    while len(rows) < count:
        for found in parsed(await asyncio.wait_for(peer.take(), TIMEOUT_S)):
            assert found[2]["note"] == f"n{found[2]['id']}", found
            rows.append((found[0], found[2]["id"]))
    return rows


def offsets_of(table, properties: dict | None = None) -> list[int]:
    """Returns the table's offsets as read by PyIceberg. Retries with the next version if the snapshot expires during the read."""
    from pyiceberg.table import StaticTable

    stem = version_of(table, properties or {})
    while stem is not None:
        try:
            state = StaticTable.from_metadata(f"{table}/metadata/{stem}.metadata.json", properties or {})
            return sorted(state.scan(selected_fields=("litelink_offset",)).to_arrow().column("litelink_offset").to_pylist())
        except FileNotFoundError:
            read, stem = stem, version_of(table, properties or {})
            if stem == read:
                raise
    return []


def version_of(table, properties: dict) -> str | None:
    from pyiceberg.io import load_file_io

    source = load_file_io(properties, str(table)).new_input(f"{table}/metadata/version-hint.text")
    if not source.exists():
        return None
    with source.open() as file:
        return file.read().decode().strip()

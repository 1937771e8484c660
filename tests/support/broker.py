"""Starts the broker in a temporary directory, with any configuration, and talks to it.

Unlike the conformance suite, these tests start the binary directly and use the adapter only to translate stream
declarations. A test without broker settings can also run against the Python reference server:
BROKER_ADAPTER=tests/conformance/adapter_reference.py.
"""

import asyncio
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import unittest
from contextlib import asynccontextmanager, closing
from functools import lru_cache
from pathlib import Path
from typing import Awaitable, Callable

from harness.core import http, stream
from harness.schemas import A
from harness.server import Adapter, Server, StartFailed, own_adapter, spawn
from harness.ws import Conn
from support.peer import Closed, Peer, Refused, parsed

__all__ = [
    "A", "TIMEOUT_S", "TWO_CORES", "Broker", "AsyncTestCase", "Closed", "Conn", "Peer", "Refused", "StartFailed", "eventually", "http", "metrics", "parsed", "proxy",
    "row", "rows", "with_timeout", "stream", "tcp_queues",
]

#: Upper limit for any wait. A loaded machine can stall for seconds, so tests assert on timing only where the
#: broker guarantees it, and then with a margin of seconds.
TIMEOUT_S = 60

#: Arguments that give the broker exactly one shard, even on a larger machine.
TWO_CORES = ["--cores", ",".join(map(str, sorted(os.sched_getaffinity(0))[:2]))]

ADAPTER = own_adapter()


async def cancel_all(tasks: list[asyncio.Task]) -> None:
    """Repeats the cancellation, because before Python 3.12 `wait_for` discards one that coincides with its result."""
    while [task for task in tasks if task.cancel()]:
        await asyncio.sleep(0.1)


async def eventually(condition: Callable, what: str):
    """Polls `condition` until it returns a true value, and returns that. Fails with `what` after TIMEOUT_S."""
    deadline = asyncio.get_running_loop().time() + TIMEOUT_S
    while not (value := condition()):
        assert asyncio.get_running_loop().time() < deadline, f"{what} after {TIMEOUT_S} s"
        await asyncio.sleep(0.02)
    return value


async def with_timeout(awaitable: Awaitable):
    """Awaits with the limit TIMEOUT_S. Unlike `asyncio.wait_for`, it creates no task, which is slow per message."""
    async with asyncio.timeout(TIMEOUT_S):
        return await awaitable


class AsyncTestCase(unittest.IsolatedAsyncioTestCase):
    """An async test case with asyncio's debug mode turned off, because that mode dominates the run time."""

    async def asyncSetUp(self):
        loop = asyncio.get_running_loop()
        loop.set_debug(False)
        # Clients of killed brokers leave failed futures behind.
        loop.set_exception_handler(lambda *_: None)


class DirectAdapter(Adapter):
    """An adapter that runs the binary directly, so that a test can use settings that the adapter's JSON lacks."""

    def __init__(self, settings: dict, args: list[str]):
        self.settings, self.args = settings, args
        self.command = [] if os.environ.get("BROKER_ADAPTER") else [str(ADAPTER.program())]


class Broker(Server):
    """A broker process: `async with Broker(stream("r", A), keepalive_ping_s=1)`. Keywords are streamcast.toml keys."""

    def __init__(self, *streams: dict, root: Path | None = None, prefix=(), args=(), **settings):
        self.home = Path(tempfile.mkdtemp(prefix="broker-"))
        adapter = DirectAdapter(settings, list(args))
        super().__init__(adapter, root or self.home / "root", {"streams": list(streams)}, list(prefix))
        self.log_path = self.home / "log"
        #: TOML tables for the end of the configuration file.
        self.sections = ""

    async def start(self, timeout: float = TIMEOUT_S) -> None:
        """Starts the process and waits until it accepts connections."""
        config = self.home / "streamcast.toml"
        other = os.environ.get("BROKER_ADAPTER")
        if other and not self.adapter.settings:
            self.root.mkdir(parents=True, exist_ok=True)
            config.write_text(json.dumps(self.config))
            command = [sys.executable, other, "serve", "--root", self.root, "--port", self.port, "--streams", config]
        else:
            head = "".join(f"{key} = {ADAPTER.toml(value)}\n" for key, value in self.adapter.settings.items())
            config.write_text(head + ADAPTER.configuration(self.config) + self.sections)
            command = [*self.adapter.command, "--config", config, "--root", self.root]
            command += ["--listen", f"127.0.0.1:{self.port}", *self.adapter.args]
        command = [*self.prefix, *map(str, command)]
        earlier = self.log_path.stat().st_size if self.log_path.exists() else 0
        self.process = spawn(command, self.log_path)
        deadline = asyncio.get_running_loop().time() + timeout
        while asyncio.get_running_loop().time() < deadline:
            if self.process.poll() is not None:
                output = self.log_path.read_bytes()[earlier:].decode(errors="replace").strip()
                raise StartFailed(f"exited {self.process.returncode}: {output}")
            try:
                _, writer = await asyncio.open_connection("127.0.0.1", self.port)
            except OSError:
                await asyncio.sleep(0.01)
                continue
            writer.close()
            return
        self.kill()
        raise StartFailed("did not listen in time")

    async def __aenter__(self) -> "Broker":
        await self.start()
        return self

    async def __aexit__(self, *_) -> None:
        self.kill()
        shutil.rmtree(self.home, ignore_errors=True)

    def uri(self, name: str, query: str = "") -> str:
        return f"ws://127.0.0.1:{self.port}/{name}{query}"

    async def restart(self, kill: bool = False) -> None:
        if kill:
            self.kill()
        else:
            await self.stop()
        await self.start()

    def tool(self, *args) -> str:
        """Runs an offline command on the data root and returns its standard output."""
        done = subprocess.run([str(ADAPTER.program()), *args, "--root", str(self.root)], capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, (args, done.stderr)
        return done.stdout

    async def attach(self, name: str, query: str = "", **options) -> tuple[Peer, dict]:
        """Opens a WebSocket connection and returns it with its greeting. Raises Closed if no greeting arrives."""
        peer = await Peer.open(self.port, f"/{name}{query}", **options)
        return peer, json.loads(await peer.first())

    async def publish(self, name: str, *frames: str) -> list[dict]:
        """Sends the frames on one new connection and returns their replies."""
        peer, _ = await self.attach(name, "?publish")
        replies: list[dict] = []
        for text in frames:
            peer.send(text.encode())
        while len(replies) < len(frames):
            replies += map(json.loads, await peer.take())
        peer.close()
        return replies

    async def log_of(self, name: str) -> list[list]:
        """Replays the stream and returns every row as `[offset, ts, row]`."""
        peer, greeting = await self.attach(name, "?offset=0")
        start, end = greeting["replay"]
        found: list[list] = []
        while (found[-1][0] + 1 if found else start) < end:
            found += parsed(await peer.take())
        peer.close()
        return found

    async def metrics(self) -> dict[str, float]:
        return metrics((await http(self.port, "GET", "/metrics")).text)

    def resident_bytes(self) -> int:
        """Resident memory of the process."""
        pages = int(Path(f"/proc/{self.process.pid}/statm").read_text().split()[1])
        return pages * os.sysconf("SC_PAGE_SIZE")

    def open_files(self) -> int:
        return len(os.listdir(f"/proc/{self.process.pid}/fd"))

    def open_sockets(self) -> int:
        # This follows the links, and is false for a descriptor that has just been closed.
        return sum(fd.is_socket() for fd in Path(f"/proc/{self.process.pid}/fd").iterdir())

    def signal(self, number: signal.Signals) -> None:
        self.process.send_signal(number)

    def freeze(self) -> None:
        """Sends SIGSTOP and waits until the process has stopped. SIGCONT resumes it."""
        self.signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    async def ready(self) -> None:
        """Waits until the first startup is complete. One shard can answer before the others have started."""
        await eventually(lambda: "streamcast-uring listens on" in self.log_path.read_text(), "the broker did not become ready")


@asynccontextmanager
async def proxy(broker: Broker, rewrite):
    """A TCP proxy for stream `r`; yields its URI. `rewrite(data, is_response)` returns the bytes to forward, or None to disconnect."""

    async def forward(reader, writer, is_response):
        with closing(writer):
            while (data := await reader.read(1 << 16)) and (data := rewrite(data, is_response)) is not None:
                writer.write(data)

    async def connect(reader, writer):
        try:
            answers, requests = await asyncio.open_connection("127.0.0.1", broker.port)
        except OSError:
            return writer.close()
        await asyncio.gather(forward(reader, requests, False), forward(answers, writer, True), return_exceptions=True)

    server = await asyncio.start_server(connect, "127.0.0.1", 0)
    yield f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}/r"
    server.close()


LINE = re.compile(r"^(\w+(?:\{[^}]*\})?) (\S+)$", re.MULTILINE)


def metrics(text: str) -> dict[str, float]:
    """Parses Prometheus text into a map from `name{labels}` to value."""
    return {name: float(value) for name, value in LINE.findall(text)}


def tcp_queues() -> dict[tuple[int, int], tuple[int, int]]:
    """Send and receive queue sizes in bytes of every IPv4 TCP socket, keyed by (local port, remote port)."""
    found = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:])
    return {(int(at[1][-4:], 16), int(at[2][-4:], 16)): (int(at[4][:8], 16), int(at[4][9:], 16)) for at in found}


#: Cached, because tests encode the same long name for many rows.
quoted = lru_cache(maxsize=4)(json.dumps)


def row(i: int, name: str | None = None) -> str:
    return rows(i, 1, name)[1:-1]


def rows(start: int, count: int, name: str | None = None) -> str:
    """A batch frame of `count` rows with ids from `start`."""
    text = quoted(name)
    return "[" + ",".join([f'{{"id":{i},"price":{i + 0.5},"name":{text}}}' for i in range(start, start + count)]) + "]"


async def wait_for_metric(broker: Broker, name: str, is_it) -> float:
    """Waits until the sum of the metric series containing `name` satisfies the predicate, and returns that sum."""
    found = None
    try:
        async with asyncio.timeout(TIMEOUT_S):
            while not is_it(found := sum(value for key, value in (await broker.metrics()).items() if name in key)):
                await asyncio.sleep(0.05)
    except TimeoutError:
        raise AssertionError(f"{name} is stuck at {found}") from None
    return found

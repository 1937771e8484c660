"""A broker for a test: a release binary over a directory of its own, with any setting there is.

The conformance suite speaks to any server through an adapter. These tests are about this one, so they
start it directly; only the translation of a stream's declaration is the adapter's. To see how the Python
package fares with a test that needs no settings: BROKER_ADAPTER=tests/conformance/adapter_reference.py.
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

TESTS = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(TESTS / "conformance"), str(TESTS / "crash")]
sys.dont_write_bytecode = True

from harness.core import http, stream  # noqa: E402
from harness.schemas import A  # noqa: E402
from harness.server import Adapter, Server, StartFailed, own_adapter, spawn  # noqa: E402
from harness.ws import Conn  # noqa: E402
from peer import Closed, Peer, Refused, parsed  # noqa: E402

__all__ = [
    "A", "PATIENCE_S", "TWO_CORES", "Broker", "Case", "Closed", "Conn", "Peer", "Refused", "StartFailed", "eventually", "http", "metrics", "parsed", "proxy",
    "row", "rows", "soon", "stream", "tcp_queues",
]

#: Ends a wait that is hopeless. A machine may stand still for seconds, of a test, of the broker or of both: nothing is
#: judged by how soon it comes unless its time is promised, and then with seconds to spare.
PATIENCE_S = 60

#: For tests of what one shard does: a larger machine would give the broker several.
TWO_CORES = ["--cores", ",".join(map(str, sorted(os.sched_getaffinity(0))[:2]))]

ADAPTER = own_adapter()


async def eventually(condition: Callable, what: str):
    """Waits until a condition holds; its value."""
    deadline = asyncio.get_running_loop().time() + PATIENCE_S
    while not (value := condition()):
        assert asyncio.get_running_loop().time() < deadline, f"{what} after {PATIENCE_S} s"
        await asyncio.sleep(0.02)
    return value


async def soon(coming: Awaitable):
    """As `asyncio.wait_for` with PATIENCE_S, without a task: that would cost more than a message does."""
    async with asyncio.timeout(PATIENCE_S):
        return await coming


class Case(unittest.IsolatedAsyncioTestCase):
    """A test with an event loop that is not in debug mode, which would cost more than what is tested."""

    async def asyncSetUp(self):
        loop = asyncio.get_running_loop()
        loop.set_debug(False)
        # Clients of killed brokers leave failed futures behind.
        loop.set_exception_handler(lambda *_: None)


class Direct(Adapter):
    """Starts the binary itself, with a configuration that holds more than FILE.json can say."""

    def __init__(self, settings: dict, args: list[str]):
        self.settings, self.args = settings, args
        self.command = [] if os.environ.get("BROKER_ADAPTER") else [str(ADAPTER.program())]


class Broker(Server):
    """`async with Broker(stream("r", A), keepalive_ping_s=1) as broker:`. Keywords are keys of streamcast.toml."""

    def __init__(self, *streams: dict, root: Path | None = None, prefix=(), args=(), **settings):
        self.home = Path(tempfile.mkdtemp(prefix="broker-"))
        adapter = Direct(settings, list(args))
        super().__init__(adapter, root or self.home / "root", {"streams": list(streams)}, list(prefix))
        self.log_path = self.home / "log"

    async def start(self, timeout: float = PATIENCE_S) -> None:
        """Start and wait until it listens."""
        config = self.home / "streamcast.toml"
        other = os.environ.get("BROKER_ADAPTER")
        if other and not self.adapter.settings:
            self.root.mkdir(parents=True, exist_ok=True)
            config.write_text(json.dumps(self.config))
            command = [sys.executable, other, "serve", "--root", self.root, "--port", self.port, "--streams", config]
        else:
            head = "".join(f"{key} = {ADAPTER.toml(value)}\n" for key, value in self.adapter.settings.items())
            config.write_text(head + ADAPTER.configuration(self.config))
            command = [*self.adapter.command, "--config", config, "--root", self.root]
            command += ["--listen", f"127.0.0.1:{self.port}", *self.adapter.args]
        command = [*self.prefix, *map(str, command)]
        earlier = self.log_path.stat().st_size if self.log_path.exists() else 0
        self.process = spawn(command, self.log_path)
        deadline = asyncio.get_running_loop().time() + timeout
        while asyncio.get_running_loop().time() < deadline:
            if self.process.poll() is not None:
                said = self.log_path.read_bytes()[earlier:].decode(errors="replace").strip()
                raise StartFailed(f"exited {self.process.returncode}: {said}")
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
        """A command on the root while no broker serves it; what it prints."""
        done = subprocess.run([str(ADAPTER.program()), *args, "--root", str(self.root)], capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, (args, done.stderr)
        return done.stdout

    # -- peers --------------------------------------------------------------

    async def attach(self, name: str, query: str = "", **how) -> tuple[Peer, dict]:
        """A connection and its greeting. Closed if there was none."""
        peer = await Peer.open(self.port, f"/{name}{query}", **how)
        return peer, json.loads(await peer.first())

    async def publish(self, name: str, *frames: str) -> list[dict]:
        """Send frames on one connection; their replies."""
        peer, _ = await self.attach(name, "?publish")
        replies: list[dict] = []
        for text in frames:
            peer.send(text.encode())
        while len(replies) < len(frames):
            replies += map(json.loads, await peer.take())
        peer.close()
        return replies

    async def log_of(self, name: str) -> list[list]:
        """Every row of the log, as `[offset, ts, row]`."""
        peer, hello = await self.attach(name, "?offset=0")
        start, end = hello["replay"]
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

    def signal(self, number: signal.Signals) -> None:
        self.process.send_signal(number)

    def freeze(self) -> None:
        """Returns when all its threads stand still, until SIGCONT."""
        self.signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    async def ready(self) -> None:
        """Waits for the end of its first start. One shard answers before the others have begun, and before `/readyz` says 200."""
        await eventually(lambda: "streamcast-uring listens on" in self.log_path.read_text(), "it is not ready")


@asynccontextmanager
async def proxy(broker: Broker, meddle):
    """An address of `r`. `meddle(bytes, is_answer)` gives what is passed on, or None to cut the connection."""

    async def carry(reader, writer, is_answer):
        with closing(writer):
            while (data := await reader.read(1 << 16)) and (data := meddle(data, is_answer)) is not None:
                writer.write(data)

    async def connect(reader, writer):
        try:
            answers, requests = await asyncio.open_connection("127.0.0.1", broker.port)
        except OSError:
            return writer.close()
        await asyncio.gather(carry(reader, requests, False), carry(answers, writer, True), return_exceptions=True)

    server = await asyncio.start_server(connect, "127.0.0.1", 0)
    yield f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}/r"
    server.close()


LINE = re.compile(r"^(\w+(?:\{[^}]*\})?) (\S+)$", re.MULTILINE)


def metrics(text: str) -> dict[str, float]:
    """Prometheus text as name and labels → value."""
    return {name: float(value) for name, value in LINE.findall(text)}


def tcp_queues() -> dict[tuple[int, int], tuple[int, int]]:
    """Bytes unsent and unread of every socket of IPv4, by its port and its peer's."""
    found = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:])
    return {(int(at[1][-4:], 16), int(at[2][-4:], 16)): (int(at[4][:8], 16), int(at[4][9:], 16)) for at in found}


#: Long names come again and again.
quoted = lru_cache(maxsize=4)(json.dumps)


def row(i: int, name: str | None = None) -> str:
    return rows(i, 1, name)[1:-1]


def rows(start: int, count: int, name: str | None = None) -> str:
    """One batch frame."""
    text = quoted(name)
    return "[" + ",".join([f'{{"id":{i},"price":{i + 0.5},"name":{text}}}' for i in range(start, start + count)]) + "]"

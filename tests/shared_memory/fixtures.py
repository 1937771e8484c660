"""A broker with a Unix socket, and subscribers that run as processes of their own."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import zlib
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest
import streamcast_uring
from streamcast_uring import Client

from python_client.market import create
from shared_memory.raw_client import RawClient
from sql.sql_broker import NO_SEALING, SqlBroker
from support.broker import TIMEOUT_S, metrics
from support.lake_broker import until
from support.settings import BINARY
from upgrade.fixtures import upgrade
from views.view_api import poll

RING_BYTES = 8 << 20
RING_FILE = "memfd:streamcast-ring"
GAUGE = "streamcast_shared_memory_clients"
CORES = sorted(os.sched_getaffinity(0))[:2]
STREAMS = 'exactly_once = true\n[[stream]]\nname = "live"\ndurable = false\n'


def mapped_rings(pid: int, permissions: str = "") -> set[int]:
    """Returns the inodes of the rings and pipes that a process has mapped with these permissions."""
    mappings = (line.split() for line in Path(f"/proc/{pid}/maps").read_text().splitlines() if RING_FILE in line)
    return {int(fields[4]) for fields in mappings if fields[1].startswith(permissions)}


def flood(publisher, first_id: int = 0) -> int:
    """Publishes more than a ring holds, in batches that fit into one, and returns the number of rows. Their notes start with "A"."""
    row_bytes, batch_rows = 32 << 10, 16
    count = RING_BYTES // row_bytes + 2 * batch_rows
    for start in range(first_id, first_id + count, batch_rows):
        publisher.send_many({"id": id, "note": f"A{id:015}" * (row_bytes // 16)} for id in range(start, start + batch_rows))
    return count


class RingBroker(SqlBroker):
    """A broker with the durable stream `t` and the live-only stream `live`. It has one shard, unless `args` add another."""

    def __init__(self, *args, head: str = ""):
        super().__init__(NO_SEALING, head, STREAMS)
        self.socket = self.home / "s.sock"
        self.url, self.tcp_url = f"shm://{self.socket}", f"ws://127.0.0.1:{self.port}"
        self.serve_args = ["--unix-socket", self.socket, "--cores", ",".join(map(str, CORES)), *args]
        #: Ends the clients of a test before the broker.
        self.clients = ExitStack()

    def __exit__(self, *error) -> None:
        with ExitStack() as stack:
            stack.callback(super().__exit__, *error)
            self.clients.close()

    def client(self, **options) -> Client:
        return Client(self.url, retry_timeout=TIMEOUT_S, **options)

    def raw(self, target: str, token: str | None = None) -> RawClient:
        return self.clients.enter_context(RawClient(self.socket, target, token))

    def spawn(self, command: list, **options) -> subprocess.Popen:
        """Starts a process that is killed with the broker."""
        process = self.clients.enter_context(subprocess.Popen(command, **options))
        self.clients.callback(process.kill)
        return process

    def upgrade(self) -> None:
        asyncio.run(upgrade(self))

    def by_shard(self, name: str) -> list[float]:
        return [value for key, value in metrics(self.call("GET", "/metrics").body.decode()).items() if key.startswith(name + "{")]

    def wait_for_ring_users(self, count: int) -> None:
        poll(lambda: sum(self.by_shard(GAUGE)), lambda found: found == count)

    def rings(self) -> set[int]:
        return mapped_rings(self.process.pid)


class Received(NamedTuple):
    """A row, whose note is reduced to a prefix and a checksum to keep the output of a failed assertion short."""

    offset: int | None
    timestamp: int
    id: int
    note: str
    checksum: int


class Reader:
    """A subscriber process that prints `[offset, timestamp, row]` lines. It can be killed and started again."""

    def __init__(self, broker: RingBroker, name: str, command: list):
        self.broker, self.name, self.command = broker, name, command
        self.log = broker.home / f"{name}.log"
        #: The rows that each process has printed.
        self.runs: list[list[Received]] = []
        self.start()

    @classmethod
    def of_command(cls, broker: RingBroker, name: str, *args) -> "Reader":
        return cls(broker, name, [BINARY, "subscribe", *args])

    @classmethod
    def of_python(cls, broker: RingBroker, name: str, stream: str, url: str | None = None, **options) -> "Reader":
        return cls(broker, name, [sys.executable, Path(__file__).with_name("reader.py"), url or broker.url, stream, json.dumps(options)])

    def start(self) -> None:
        path = self.broker.home / f"{self.name}.{len(self.runs)}"
        env = os.environ | {"PYTHONPATH": str(Path(streamcast_uring.__file__).parents[1])}
        with open(path, "wb") as output, open(self.log, "ab") as log:
            self.process = self.broker.spawn(self.command, stdin=subprocess.DEVNULL, stdout=output, stderr=log, env=env)
        self.output, self.partial = self.broker.clients.enter_context(path.open("rb")), b""
        self.runs.append([])

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
        self._read()

    @contextmanager
    def stopped(self):
        self.process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        yield
        self.process.send_signal(signal.SIGCONT)

    def _read(self) -> None:
        *lines, self.partial = (self.partial + self.output.read()).split(b"\n")
        for offset, timestamp, row in map(json.loads, lines):
            self.runs[-1].append(Received(offset, timestamp, row["id"], row["note"][:16], zlib.crc32(row["note"].encode())))

    def wait(self, condition, what: str) -> None:
        def check():
            assert self.process.poll() is None, f"{self.name} has ended: {self.log.read_text()[-2000:]}"
            self._read()
            return condition()

        until(check, f"{self.name} {what}")

    def wait_for_id(self, id: int) -> None:
        self.wait(lambda: any(row.id == id for row in self.runs[-1]), f"has not received the row {id}")

    def wait_for_ring(self) -> None:
        """Waits until the process has mapped a ring that the broker still writes."""
        self.wait(lambda: mapped_rings(self.process.pid, "r--s") & self.broker.rings(), "has no ring")

    def overruns(self) -> int:
        return self.log.read_text().count("overwritten or withdrawn")

    def rows(self) -> list[Received]:
        """Joins the runs. A run may begin by repeating the rows that followed the stored cursor."""
        joined: list[Received] = []
        for run in self.runs:
            known = set(joined)
            repeated = next((index for index, row in enumerate(run) if row not in known), len(run))
            joined += run[repeated:]
        return joined

    def ids(self) -> list[int]:
        return [row.id for row in self.rows()]


@pytest.fixture
def broker():
    with RingBroker() as broker:
        yield broker


@pytest.fixture
def client(broker):
    """Replaces the fixture of the suite `python_client`, with the same streams."""
    client = broker.client()
    create(client, "trades", "quotes")
    return client

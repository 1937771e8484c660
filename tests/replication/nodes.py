"""A replicated broker on a real S3 server, and a publisher that records what was acknowledged."""

import asyncio
import json
import shutil
import subprocess
import uuid

from harness.server import spawn
from support import s3
from support.batch_api_client import Api
from support.broker import ADAPTER, TIMEOUT_S, A, AsyncTestCase, Broker, Closed, StartFailed, eventually, rows, with_timeout

#: Offsets that a stream skips after the loss of an asynchronous leader.
JUMP = 1 << 40

FAST_LAKE = "flush_every_s = 1\npublish_every_s = 0.3\nclean_every_s = 0.5\nsnapshot_retention_s = 1"
FAST_CHECKPOINTS = "checkpoint_every_s = 1\ntrim_delay_s = 0.5"
STREAM = f"[[stream]]\nname = 'r'\nschema = '{json.dumps(A)}'\nexactly_once = true\nmax_replay = 'unbounded'\nreplay_published = true"


class Node(Broker):
    """A broker with the stream `r`. The attributes are parts of its configuration; `mode = None` omits [replication]."""

    def __init__(self, url: str, endpoint: str, mode: str | None, replication: str = FAST_CHECKPOINTS, lake: str = FAST_LAKE):
        environment = s3.shared().environment(endpoint)
        super().__init__(prefix=["env", *(f"{name}={value}" for name, value in environment.items())])
        self.url, self.mode, self.replication, self.lake, self.head, self.streams = url, mode, replication, lake, "", STREAM
        #: A test with two running nodes needs more, or a stall of the machine would look like a lost leader.
        self.takeover_s = 0.5
        self.config_path, self.log_start = self.home / "streamcast.toml", 0

    def launch(self) -> None:
        section = f"[replication]\nmode = '{self.mode}'\nurl = '{self.url}'\ntakeover_after_s = {self.takeover_s}\n{self.replication}"
        top = f"root = '{self.root}'\nlisten = '127.0.0.1:{self.port}'"
        self.config_path.write_text("\n".join([top, self.head, section if self.mode else "", "[lake]", self.lake, self.streams, ""]))
        self.log_start = self.log_path.stat().st_size if self.log_path.exists() else 0
        self.process = spawn([*self.prefix, str(ADAPTER.program()), "--config", str(self.config_path)], self.log_path)

    def output(self) -> str:
        """The output since the last launch."""
        return self.log_path.read_bytes()[self.log_start:].decode(errors="replace")

    async def ready(self) -> None:
        await eventually(lambda: "listens on" in self.output() or not self.alive, "the node did not start")
        if not self.alive:
            raise StartFailed(self.output())

    async def start(self, timeout: float = TIMEOUT_S) -> None:
        self.launch()
        await self.ready()

    def lose_machine(self) -> None:
        self.kill()
        shutil.rmtree(self.root)

    def run(self, *args, input: str | None = None) -> subprocess.CompletedProcess:
        command = [*self.prefix, str(ADAPTER.program()), *map(str, args), "--config", str(self.config_path)]
        return subprocess.run(command, input=input, capture_output=True, text=True, timeout=TIMEOUT_S)

    def tool(self, *args) -> str:
        done = self.run(*args)
        assert done.returncode == 0, (args, done.stderr, self.output())
        return done.stdout

    def call(self, method: str, *args, **kwargs):
        """Calls a method of the batch API client on a new connection."""
        api = Api(self.port)
        try:
            return getattr(api, method)(*args, **kwargs)
        finally:
            api.close()

    def ids(self, name: str = "r") -> dict[int, int]:
        """The `id` of every row, by offset."""
        return {entry["offset"]: entry["entry"]["id"] for entry in self.call("everything", name)}

    async def metric(self, name: str) -> float:
        return (await self.metrics())[f"streamcast_replication_{name}"]

    async def wait_for(self, name: str, predicate) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            while not predicate(await self.metric(name)):
                await asyncio.sleep(0.05)

    async def wait_for_trim(self) -> None:
        """Waits until everything that is in the log now has been trimmed."""
        position = await self.metric("position")
        await self.wait_for("trimmed_position", lambda trimmed: trimmed > position)

    async def wait_for_readiness(self, status: int) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            while self.call("get", "/readyz").status != status:
                await asyncio.sleep(0.1)


class Load:
    """An exactly-once publisher whose row `id` is its sequence number."""

    def __init__(self):
        #: The id of each acknowledged row, by offset.
        self.acknowledged: dict[int, int] = {}
        self.mark = 0

    async def connect(self, node: Node):
        self.peer, greeting = await node.attach("r", "?publish&publisher=load")
        self.mark = greeting["publisher"]["last_seq"]
        return self.peer

    def send(self, count: int = 5, name: str | None = None) -> None:
        self.peer.send(f"[{self.mark + 1},{rows(self.mark + 1, count, name)}]".encode())

    async def receive(self) -> None:
        offsets = json.loads(await with_timeout(self.peer.first()))["ok"]
        self.acknowledged.update(zip(offsets, range(self.mark + 1, self.mark + 1 + len(offsets))))
        self.mark += len(offsets)

    async def publish(self, count: int = 5, name: str | None = None) -> None:
        self.send(count, name)
        await self.receive()

    async def start(self, node: Node) -> asyncio.Task:
        """Connects, and publishes in the returned task until closed. Returns once rows have been acknowledged."""
        await self.connect(node)
        publishing, before = asyncio.create_task(self.until_closed()), self.mark
        await eventually(lambda: self.mark > before + 50, "no rows are acknowledged")
        return publishing

    async def until_closed(self) -> Closed:
        try:
            while True:
                await self.publish()
                await asyncio.sleep(0.01)
        except Closed as closed:
            return closed


class GroupCase(AsyncTestCase):
    """Gives each test its own group, behind a proxy that can fail."""

    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.store, self.key_prefix = s3.shared(), uuid.uuid4().hex
        self.url = f"s3://tables/{self.key_prefix}"

    def proxy(self) -> s3.FaultProxy:
        return self.enterContext(s3.FaultProxy(self.store.endpoint))

    def node(self, mode: str | None, proxy: s3.FaultProxy | None = None, **settings) -> Node:
        node = Node(self.url, (proxy or self.store).endpoint, mode, **settings)
        self.addAsyncCleanup(node.__aexit__)
        return node

    async def started(self, mode: str | None, proxy: s3.FaultProxy | None = None, **settings) -> Node:
        node = self.node(mode, proxy, **settings)
        await node.start()
        return node

    def keys(self, directory: str) -> list[str]:
        return self.store.keys("tables", f"{self.key_prefix}/{directory}/")

    def table_ids(self, log: str = "r") -> dict[int, int]:
        """The `id` of every row in the Iceberg table, by offset, as DuckDB reads it."""
        from support import table_readers

        db = table_readers.connect({"endpoint": self.store.endpoint, "access_key": s3.ACCESS_KEY, "secret_key": s3.SECRET_KEY})
        hint = self.store.client().get_object(Bucket="tables", Key=f"{self.key_prefix}/tables/r/{log}/metadata/version-hint.text")
        version = hint["Body"].read().decode().strip().removesuffix(".metadata.json")
        found = table_readers.by_duckdb(db, f"{self.url}/tables/r/{log}/metadata/{version}.metadata.json")
        ids = {row["litelink_offset"]: row["id"] for row in found}
        self.assertEqual(len(ids), len(found), "an offset has two rows")
        return ids

    async def assert_refused(self, node: Node, code: str) -> None:
        with self.assertRaisesRegex(StartFailed, code):
            await node.start()

"""One key runs every abuse at once. Another key loses nothing, health checks answer, and memory stays within its limit."""

import asyncio
import contextlib
import itertools
import json
from collections import Counter
from urllib.parse import quote

import pytest

from security.auth_fixtures import allow_many_sockets, request, tool
from support.broker import A, AsyncTestCase, Broker, cancel_all, http, rows, stream
from support.peer import Closed, Peer, parsed
from support.slow_subscribers import peak_bytes

MEMORY_LIMIT = 256 << 20
#: The quotas are low enough to be reached in seconds. The one on feeds is not, so that only their cost limits them.
SETTINGS = {
    "max_memory_bytes": MEMORY_LIMIT, "max_connections": 2000, "quotas.waiting_readers": 200, "quotas.streams": 40,
    "quotas.publisher_ids": 50, "quotas.idempotency_keys_per_hour": 50, "quotas.publish_rows_per_s": 20_000, "query.timeout_s": 5,
}
COSTLY_FEEDS, IDLE_CONNECTIONS, STALLED_TRANSFERS = 1000, 2000, 40
#: Rows that the other key exchanges after every abuse has reached its peak.
ROWS_AT_PEAK = 200
QUERIES = (
    "SELECT repeat(name, 100000) FROM noisy",
    "SELECT array_agg(a.name || b.name) FROM noisy a, noisy b",
    "SELECT a.name, b.name, c.name FROM noisy a, noisy b, noisy c ORDER BY 1, 2, 3",
)
TIMEOUT_S = 240
# The test holds thousands of sockets, and its memory figure should not depend on other tests.
pytestmark = [pytest.mark.exclusive, pytest.mark.timeout(2 * TIMEOUT_S)]


class Abuser:
    """The abuses of one key. Some run until they are cancelled. The others keep what they have taken when they return,
    at a fixed count or at the first refusal, which can come from a quota or from the memory budget.
    """

    def __init__(self, broker: Broker, key: str, closing: contextlib.ExitStack):
        self.broker, self.headers, self.closing = broker, {"Authorization": f"Bearer {key}"}, closing
        #: Number of completed attempts of each endless abuse.
        self.rounds = Counter()

    async def post(self, path: str, body: dict, headers: dict | None = None) -> int | None:
        """Returns the status, or None if the broker ended the connection."""
        with contextlib.suppress(OSError, EOFError):
            return (await http(self.broker.port, "POST", path, headers=headers or self.headers, body=json.dumps(body).encode())).code

    async def attach(self, query: str, **options) -> Peer | None:
        """Returns a greeted connection, or None after a refusal, which must be retryable."""
        try:
            peer, _ = await self.broker.attach("noisy", query, headers=self.headers, **options)
        except Closed as closed:
            assert closed.code in (1013, None), (query, closed)
            return None
        self.closing.callback(peer.abort)
        return peer

    async def socket(self, sent: bytes) -> asyncio.StreamReader:
        reader, writer = await asyncio.open_connection("127.0.0.1", self.broker.port)
        self.closing.callback(writer.close)
        writer.write(sent)
        return reader

    async def subscribe_without_reading(self, query: str) -> bool:
        # With default buffers, these sockets would use up the kernel's memory for TCP.
        if peer := await self.attach(query, receive_buffer=4096):
            peer.transport.pause_reading()
        return bool(peer)

    async def create_validators(self) -> None:
        for number in itertools.count():
            if await self.post("/v1/streams", {"name": f"noisy.{number}", "validator": 'entry.a.matches("(a{1000}){400}")'}) == 429:
                return
            await self.post(f"/v1/streams/noisy.{number}/entries", {"entries": [{"a": "a"}]})

    async def claim_publisher_ids(self) -> None:
        for number in itertools.count():
            if not (peer := await self.attach(f"?publish&publisher=job-{number}")):
                return
            peer.send(f"[1,{rows(0, 1)}]".encode())
            await peer.first()
            peer.close()

    async def open_costly_feeds(self) -> None:
        for number in range(COSTLY_FEEDS):
            where = quote(json.dumps({"id": {"gte": -number}}))
            await self.subscribe_without_reading(f"?conflate=id&every_ms={60_000 - number}" if number % 2 else f"?where={where}")

    async def open_event_streams(self) -> None:
        sent = request("GET", "/v1/streams/noisy.0/entries", self.headers | {"Accept": "text/event-stream"})
        while b"streamcast-status: 429" not in (head := await (await self.socket(sent)).readuntil(b"\r\n\r\n")):
            assert b" 200 " in head and b"streamcast-status" not in head, head

    async def open_idle_connections(self) -> None:
        for _, sent in zip(range(IDLE_CONNECTIONS), itertools.cycle([b"", b"GET /healthz HT", request("GET", "/healthz")])):
            await self.socket(sent)

    async def stall_transfers(self) -> None:
        """Leaves responses unread, and uploads and WebSocket messages incomplete."""
        upload = request("POST", "/v1/streams/noisy/entries", self.headers | {"Content-Length": 4 << 20}, b" " * 100_000)
        for _ in range(STALLED_TRANSFERS):
            await self.socket(upload)
            await self.socket(request("GET", "/") * 50)
            if peer := await self.attach("?publish"):
                peer.transport.write(b"\x81\xff" + (1_000_000).to_bytes(8, "big") + bytes(4) + b" " * 100_000)

    async def fill_connections(self) -> None:
        while await self.subscribe_without_reading(""):
            pass

    async def flood(self, peer: Peer) -> None:
        """Publishes rows with distinct keys, which conflation must all keep, and rows that no subscriber could receive."""
        for first in itertools.count(step=1000):
            is_oversized = first % 20_000 == 0
            peer.send((rows(first, 1, "x" * (2**20 - 60)) if is_oversized else rows(first, 1000, "x" * 200)).encode())
            assert ("ok" in json.loads(await peer.first())) != is_oversized
            self.rounds["flood"] += 1

    async def repeat(self, name: str, attempt) -> None:
        while True:
            await attempt(self.rounds[name])
            self.rounds[name] += 1
            await asyncio.sleep(0.01)

    def endless(self) -> dict:
        entry = json.loads(rows(0, 1))
        return {
            "keys": lambda n: self.post("/v1/streams/noisy.0/entries", {"entries": entry, "idempotencyKey": str(n)}),
            "queries": lambda n: self.post("/v1/query", {"sql": QUERIES[n % len(QUERIES)]}),
            "tickets": lambda _: self.post("/v1/tickets", {"stream": "noisy"}),
            "logins": lambda n: self.post("/v1/query", {}, {"Authorization": f"Bearer guess-{n}"}),
        }


class AllAtOnce(AsyncTestCase):
    async def exchange_rows(self, publisher: Peer, subscriber: Peer) -> None:
        """Raises Closed if either connection ends."""
        for number in itertools.count(1):
            publisher.send(f"[{number},{rows(number, 1)}]".encode())
            self.assertEqual(json.loads(await publisher.first())["ok"], [number])
            [(offset, _, row)] = parsed([await subscriber.first()])
            self.assertEqual((offset, row["id"]), (number, number))
            self.exchanged = number
            await asyncio.sleep(0.02)

    async def probe(self, broker: Broker, headers: dict) -> None:
        """Uses new connections, so that it competes with the abuser's."""
        while True:
            for path in "/healthz", "/readyz", "/metrics":
                self.assertEqual((await http(broker.port, "GET", path, headers=headers)).code, 200, path)
            (await broker.attach("quiet", headers=headers))[0].close()
            await asyncio.sleep(0.2)

    async def test_another_key_is_unaffected(self):
        allow_many_sockets()
        broker = Broker(*(stream(name, A, exactly_once=True) for name in ("noisy", "quiet")), **SETTINGS)
        self.addAsyncCleanup(broker.__aexit__)
        keys = broker.home / "keys.json"
        grants = [f"--grant={action}={name}" for action in ("data.*", "control.*") for name in ("noisy", "noisy.*")]
        abuser = Abuser(broker, tool("keys", "add", "abuser", *grants, "--file", keys), self.enterContext(contextlib.ExitStack()))
        other = {"Authorization": "Bearer " + tool("keys", "add", "other", "--grant=data.*=quiet", "--grant=stats.read=*", "--file", keys)}
        broker.adapter.args += ["--keys", str(keys)]
        await broker.start()
        subscriber, _ = await broker.attach("quiet", headers=other)
        publisher, _ = await broker.attach("quiet", "?publish&publisher=other", headers=other)
        self.assertEqual(await abuser.post("/v1/streams", {"name": "noisy.0"}), 201)
        self.exchanged = 0

        async with asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as group:
            endless = [self.exchange_rows(publisher, subscriber), self.probe(broker, other), abuser.flood(await abuser.attach("?publish"))]
            tasks = [group.create_task(each) for each in endless + [abuser.repeat(*each) for each in abuser.endless().items()]]
            await asyncio.gather(abuser.create_validators(), abuser.claim_publisher_ids(), abuser.open_costly_feeds(), abuser.open_event_streams())
            await abuser.stall_transfers()
            # These come last, because they leave the abuser no connection for the others.
            await asyncio.gather(abuser.fill_connections(), abuser.open_idle_connections())
            rounds, exchanged = abuser.rounds.copy(), self.exchanged
            while self.exchanged < exchanged + ROWS_AT_PEAK or any(abuser.rounds[name] < rounds[name] + len(QUERIES) for name in rounds):
                await asyncio.sleep(0.1)
            await cancel_all(tasks)

        peak = peak_bytes(broker)
        print(f"peak resident memory {peak >> 20} MiB; {self.exchanged} rows exchanged; {dict(abuser.rounds)}")
        self.assertLessEqual(peak, 1.25 * MEMORY_LIMIT)

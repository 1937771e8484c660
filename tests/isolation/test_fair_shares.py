"""A client that stalls cannot hold all of a pool that other clients need."""

import asyncio
import itertools
import json
import socket
import struct
from urllib.parse import quote

from security.auth_fixtures import allow_many_sockets, request, tool
from support.broker import TIMEOUT_S, AsyncTestCase, Broker, Closed, http, metrics, stream, with_timeout
from support.slow_subscribers import ONE_SHARD, peak_bytes

MEMORY_LIMIT = 256 << 20
COSTLY_FILTERS = 3000


class FairShares(AsyncTestCase):
    async def start(self, *streams: dict, **settings) -> None:
        allow_many_sockets()
        streams = streams or [stream(name, None, durable=True) for name in ("noisy", "quiet")]
        self.broker = Broker(*streams, args=ONE_SHARD, **{"max_memory_bytes": MEMORY_LIMIT} | settings)
        self.addAsyncCleanup(self.broker.__aexit__)
        keys = self.broker.home / "keys.json"
        grants = [f"--grant={action}=*" for action in ("data.*", "control.*", "stats.read")]
        self.abuser, self.other = ({"Authorization": "Bearer " + tool("keys", "add", name, *grants, "--file", keys)} for name in "ab")
        self.broker.adapter.args += ["--keys", str(keys)]
        await self.broker.start()

    async def post(self, path: str, body: dict, headers: dict) -> int:
        return (await http(self.broker.port, "POST", path, headers=headers, body=json.dumps(body).encode())).code

    async def send_without_reading(self, sent: bytes) -> None:
        link = socket.socket()
        link.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2048)
        link.setblocking(False)
        await asyncio.get_running_loop().sock_connect(link, ("127.0.0.1", self.broker.port))
        transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, sock=link)
        self.addCleanup(transport.abort)
        transport.pause_reading()
        transport.write(sent)

    async def wait_for(self, metric: str, at_least: int = 1) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                found = metrics((await http(self.broker.port, "GET", "/metrics", headers=self.other)).text)
                if sum(value for name, value in found.items() if metric in name) >= at_least:
                    return
                await asyncio.sleep(0.1)

    async def test_unread_responses_give_way_at_the_connection_limit(self):
        await self.start(max_connections=20)
        for _ in range(20):
            await self.send_without_reading(request("GET", "/") * 50)
        # The connections can be evicted only after they have been stalled for a moment.
        async with asyncio.timeout(45):
            await asyncio.sleep(1)
            while await self.post("/v1/streams/quiet/entries", {"entries": [{}]}, self.other) != 200:
                await asyncio.sleep(0.1)

    async def test_unread_responses_stay_within_the_memory_limit(self):
        await self.start()
        for _ in range(1500):
            await self.send_without_reading(request("GET", "/") * 30 + b"GET /" + b"x" * 40_000)
        await self.wait_for("evicted_connections_total", 500)
        self.assertLess(peak_bytes(self.broker), 1.25 * MEMORY_LIMIT)

    async def test_incomplete_messages_do_not_delay_another_publisher(self):
        await self.start()
        for _ in range(200):
            peer, _ = await self.broker.attach("noisy", "?publish", headers=self.abuser)
            self.addCleanup(peer.abort)
            peer.transport.write(b"\x81\xff" + struct.pack(">Q", 1_000_000) + bytes(4) + b" " * 500_000)
        await self.wait_for("read_waits_total", 100)
        peer, _ = await self.broker.attach("quiet", "?publish", headers=self.other)
        peer.send(json.dumps([{"text": "x" * 100}] * 2000).encode())
        self.assertIn("ok", json.loads(await with_timeout(peer.first())))

    async def test_stalled_uploads_leave_room_for_another_insert(self):
        await self.start()
        for _ in range(20):
            head = self.abuser | {"Content-Length": 4 << 20}
            await self.send_without_reading(request("POST", "/v1/streams/noisy/entries", head, b" " * 100_000))
        await self.wait_for('quota="request_body_share"')
        self.assertEqual(await self.post("/v1/streams/quiet/entries", {"entries": [{"text": "x" * 100}] * 2000}, self.other), 200)

    async def test_unread_query_results_leave_a_slot(self):
        await self.start()
        body = json.dumps({"sql": "SELECT * FROM range(1000000000)", "format": "csv"}).encode()
        for _ in range(4):
            await self.send_without_reading(request("POST", "/v1/query", self.abuser | {"Content-Length": len(body)}, body))
        await self.wait_for('quota="query_share"')
        self.assertEqual(await self.post("/v1/query", {"sql": "SELECT 1"}, self.other), 200)

    async def test_unread_pages_leave_room_for_a_large_row(self):
        await self.start()
        for name in "noisy", "quiet":
            rows = [{"text": "x" * 900_000}] * (4 if name == "noisy" else 1)
            self.assertEqual(await self.post(f"/v1/streams/{name}/entries", {"entries": rows}, self.other), 200)
        refused = asyncio.create_task(self.wait_for('quota="response_share"'))
        for limit in itertools.count(100):
            # Equal requests would share one page.
            await self.send_without_reading(request("GET", f"/v1/streams/noisy/entries?limit={limit}", self.abuser))
            if (await asyncio.wait([refused], timeout=0.1))[0]:
                break
        await refused
        self.assertEqual((await http(self.broker.port, "GET", "/v1/streams/quiet/entries", headers=self.other)).code, 200)

    async def test_another_key_can_filter_when_filter_memory_is_exhausted(self):
        await self.start(max_memory_bytes=64 << 20)
        for size in 600, 60:
            with self.assertRaises(Closed):
                for number in range(4000):
                    where = json.dumps({"k": [-number, *range(1, size)]}, separators=(",", ":"))
                    peer, _ = await self.broker.attach("noisy", "?where=" + quote(where), headers=self.abuser)
                    self.addCleanup(peer.abort)
        for where in {"k": "a"}, {"k": list(range(60))}:
            await self.broker.attach("quiet", "?where=" + quote(json.dumps(where)), headers=self.other)

    async def test_another_key_can_create_a_stream_when_schema_memory_is_exhausted(self):
        def create(name: str, columns: int, headers: dict):
            schema = {"type": "object", "properties": {f"c{i}": {"type": ["string", "null"]} for i in range(columns)}, "required": []}
            return self.post("/v1/streams", {"name": name, "schema": schema}, headers)

        await self.start(max_memory_bytes=64 << 20)
        created = 0
        for columns in 500, 50, 5:
            while await create(f"noisy.{created}", columns, self.abuser) == 201:
                created += 1
        await self.wait_for('memory_refusals_total{consumer="schemas"}', 3)
        self.assertEqual(await create("quiet.0", 5, self.other), 201)

    async def test_a_feed_is_not_shed_for_the_key_that_created_it(self):
        await self.start(stream("live", None))
        shared = "?where=" + quote('{"price":{"gt":0}}')
        # The index yields these filters for a price at their bound, so each row is tested against all of them.
        for query in shared, *("?where=" + quote(json.dumps({"price": {"gt": 1, "lt": 2 + number}})) for number in range(COSTLY_FILTERS)):
            self.addCleanup((await self.broker.attach("live", query, headers=self.abuser))[0].abort)
        subscriber, _ = await self.broker.attach("live", shared, headers=self.other)
        publisher, _ = await self.broker.attach("live", "?publish", headers=self.other)

        async def exchange_rows() -> None:
            publisher.send(json.dumps([{"price": 1}] * 5000).encode())
            await publisher.first()
            received = 0
            while received < 5000:
                received += len(await subscriber.take())

        shed = asyncio.create_task(self.wait_for("shed_costly_subscribers_total"))
        while not shed.done():
            await with_timeout(exchange_rows())
        await shed
        await with_timeout(exchange_rows())

"""Feeds, filters, conflation, latest values, schemas, validators and queries stay within `max_memory_bytes`."""

import asyncio
import json
from urllib.parse import quote

from support.broker import A, AsyncTestCase, Broker, Closed, http, row, stream, wait_for_metric, with_timeout
from support.slow_subscribers import ONE_SHARD, StalledSubscriber, drain, peak_bytes

LIMIT = 256 << 20
WIDE_TEXT = "(SELECT repeat('x', 400) || value AS s, value AS n FROM range(8192))"
WIDE_COLUMNS = ", ".join(f"upper(substr(s, {number})) AS c{number}" for number in range(1, 200))
TWO_ROWS = "(SELECT upper(repeat('x', 2000) || value) AS s, value AS n FROM range(2))"
STACKED_JOINS = " ".join(f"JOIN {TWO_ROWS} t{number} ON t{number}.n = (value + {number}) % 2" for number in range(12))


class MemoryBudget(AsyncTestCase):
    async def start(self, **settings) -> None:
        settings = {"max_memory_bytes": LIMIT, "keepalive_ping_s": 600, **settings}
        self.broker = await self.enterAsyncContext(Broker(stream("r", A), stream("plain", A), args=ONE_SHARD, **settings))
        self.plain, _ = await self.broker.attach("plain")

    async def post(self, path: str, body: dict):
        return await http(self.broker.port, "POST", path, body=json.dumps(body).encode(), headers={"Content-Type": "application/json"})

    async def assert_contained(self, consumer: str) -> None:
        await wait_for_metric(self.broker, f'memory_refusals_total{{consumer="{consumer}"}}', lambda count: count > 0)
        self.assertEqual(await self.broker.publish("plain", row(0)), [{"ok": [1]}])
        self.assertEqual(await drain(self.plain, 1, 0), ([1], None))
        self.assertLess(peak_bytes(self.broker), 1.25 * LIMIT)

    async def test_many_small_backlogs_are_shed(self):
        await self.start()
        for number in range(600):
            peer, _ = await StalledSubscriber.open(self.broker, "r?where=" + quote(json.dumps({"price": [0.5, -1.5 - number]})))
            self.addCleanup(peer.abort)
        # The kernel's send buffer can take up to 4 MiB for each subscriber.
        for _ in range(300):
            await self.broker.publish("r", row(0, "x" * 20_000))
        await self.assert_contained("feeds")

    async def test_filters_are_refused_with_1013(self):
        await self.start(max_memory_bytes=64 << 20)
        with self.assertRaises(Closed) as end:
            for number in range(900):
                await self.broker.attach("r", "?where=" + quote(json.dumps({"id": [-number, *range(1, 120)]})))
        self.assertEqual(end.exception.code, 1013)
        await self.assert_contained("filters")

    async def test_event_streams_are_refused_with_429(self):
        await self.start(max_memory_bytes=64 << 20)
        for opened in range(900):
            reader, writer = await asyncio.open_connection("127.0.0.1", self.broker.port)
            self.addCleanup(writer.close)
            writer.write(b"GET /v1/streams/r/entries HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n")
            if b"streamcast-status" in (head := await with_timeout(reader.readuntil(b"\r\n\r\n"))):
                break
        self.assertIn(b"streamcast-status: 429", head)
        self.assertGreater(opened, 200)
        await self.assert_contained("waiting_readers")

    async def test_conflated_rows_are_sent_early(self):
        await self.start()
        peers = [(await self.broker.attach("r", f"?conflate=id&every_ms={60_000 - number}"))[0] for number in range(15)]
        for number in range(30):
            await self.broker.publish("r", row(number, "x" * 50_000))
        self.assertEqual((await drain(peers[0], 5, 0))[0][:5], [1, 2, 3, 4, 5])
        await self.assert_contained("conflation")

    async def test_a_key_index_that_does_not_fit_is_dropped(self):
        await self.start(max_memory_bytes=64 << 20)
        for name, keys in (("large", 40), ("small", 1)):
            self.assertEqual((await self.post("/v1/streams", {"name": name, "key": ["k"]})).code, 201)
            for key in range(keys):
                await self.broker.publish(name, json.dumps({"k": key, "text": "x" * 500_000}))
        with self.assertRaises(Closed) as end:
            await self.broker.attach("large", "?snapshot=latest")
        self.assertEqual(end.exception.code, 1013)
        small, _ = await self.broker.attach("small", "?snapshot=latest")
        self.assertEqual(json.loads(await with_timeout(small.first()))[2]["k"], 0)
        await self.assert_contained("latest_values")

    async def test_large_schemas_are_refused_until_a_stream_is_deleted(self):
        await self.start(max_memory_bytes=128 << 20)
        column = {"type": "string", "enum": [str(value) for value in range(25_000)]}
        schema = {"type": "object", "properties": {"a": column}, "required": ["a"]}
        answers = [await self.post("/v1/streams", {"name": f"s{number}", "schema": schema}) for number in range(3)]
        self.assertEqual([answer.code for answer in answers], [201, 201, 429])
        self.assertEqual((await self.post("/v1/streams", {"name": "small", "schema": A})).code, 201)
        await http(self.broker.port, "DELETE", "/v1/streams/s0")
        await wait_for_metric(self.broker, 'memory_used_bytes{consumer="schemas"}', lambda used: used < 8 << 20)
        self.assertEqual((await self.post("/v1/streams", {"name": "s2", "schema": schema})).code, 201)
        await self.assert_contained("schemas")

    async def test_evicted_validators_are_compiled_again(self):
        await self.start()
        for number in range(8):
            validator = 'entry.a.matches("^b$|(c{1000}){300}")'
            self.assertEqual((await self.post("/v1/streams", {"name": f"v{number}", "validator": validator})).code, 201)
        for value, status in (("b", 200), ("a", 422)):
            for number in range(8):
                self.assertEqual((await self.post(f"/v1/streams/v{number}/entries", {"entries": [{"a": value}]})).code, status)
        await wait_for_metric(self.broker, 'memory_used_bytes{consumer="validators"}', lambda used: 0 < used <= LIMIT / 8)
        await self.assert_contained("validators")

    async def test_queries_that_allocate_outside_the_pool_are_stopped(self):
        await self.start()
        for sql in (
            f"SELECT {WIDE_COLUMNS} FROM {WIDE_TEXT}",
            f"SELECT {', '.join(f's AS c{number}' for number in range(200))} FROM {WIDE_TEXT} ORDER BY -n",
            f"SELECT * FROM range(8192) {STACKED_JOINS}",
        ):
            with self.subTest(sql[:40]):
                self.assertEqual((await self.post("/v1/query", {"sql": sql})).code, 422)
                answers = await asyncio.gather(*(self.post("/v1/query", {"sql": sql}) for _ in range(4)))
                self.assertLessEqual({answer.code for answer in answers}, {422, 429})
        self.assertEqual((await self.post("/v1/query", {"sql": f"SELECT max(upper(s)) FROM {WIDE_TEXT}"})).code, 200)
        await wait_for_metric(self.broker, 'memory_used_bytes{consumer="queries"}', lambda used: used < 1 << 20)
        await self.assert_contained("queries")

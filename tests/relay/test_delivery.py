"""A relay sends what its origin would: greetings, rows, replays, ranges and refusals."""

import asyncio
import json
from datetime import UTC, datetime
from urllib.parse import quote

import pyarrow.ipc
import websockets

from relay.relay_case import RelayTestCase, offsets, poll, take, until_closed
from support.broker import A, Closed, stream, wait_for_metric, with_timeout


def rfc3339(time_us: int) -> str:
    return datetime.fromtimestamp(time_us // 10**6, UTC).strftime("%Y-%m-%dT%H:%M:%S") + f".{time_us % 10**6:06}Z"


def where(**terms) -> str:
    return "where=" + quote(json.dumps(terms))


class Delivery(RelayTestCase):
    async def test_chain_has_the_greeting_and_bytes_of_the_origin_and_one_subscription(self):
        origin, middle, edge = await self.chain()
        await self.publish(origin, 1, 5)
        _, expected = await self.subscribe(origin, "?offset=2")
        subscribers = [await self.subscribe(edge, "?offset=2") for _ in range(10)]
        await self.publish(origin, 6, 3000, "é" * 20)
        frames = await self.frames_of(origin, 3004, "?offset=2")
        for peer, greeting in subscribers:
            self.assertEqual(greeting, expected)
            self.assertEqual(list(greeting["schema"]["properties"]), list(expected["schema"]["properties"]))
            self.assertEqual(await take(peer, 3004), frames)
        for relay in middle, edge:
            self.assertEqual(await self.metric(relay, "relay_streams"), 1)
            self.assertFalse(relay.root.exists() and any(relay.root.iterdir()))

        async def has_one_subscriber():
            return (await middle.metrics())['streamcast_stream_subscribers{stream="r"}'] == 1

        await poll(has_one_subscriber)

    async def test_filters_projections_and_arrow_are_applied_at_the_edge(self):
        origin, _, edge = await self.chain()
        await self.publish(origin, 1, 10, "old")
        query = f"?offset=1&columns=price,id&{where(id={'gte': 8})}"
        filtered, _ = await self.subscribe(edge, query)
        arrow, _ = await self.subscribe(edge, "?offset=1&format=arrow")
        conflated, _ = await self.subscribe(edge, "?offset=1&conflate=name")
        self.assertEqual(offsets(await take(conflated, 1)), [10])
        await self.publish(origin, 11, 10, "new")
        self.assertEqual(await take(filtered, 13), await self.frames_of(origin, 13, query))
        ids, latest = [], []
        while len(ids) < 20:
            ids += pyarrow.ipc.open_stream((await take(arrow, 1))[0]).read_all()["id"].to_pylist()
        self.assertEqual(ids, list(range(1, 21)))
        while 20 not in latest:
            latest += offsets(await take(conflated, 1))
        self.assertLess(len(latest), 10)

    async def test_edge_compresses_although_the_origin_does_not(self):
        origin = await self.origin()
        relay = await self.relay(origin, compression=True)
        await self.publish(origin, 1, 100, "old")
        await self.subscribe(relay)
        async with websockets.connect(relay.uri("r", "?offset=1"), proxy=None) as socket:
            self.assertIn("permessage-deflate", socket.response.headers["Sec-WebSocket-Extensions"])
            await socket.recv()
            await self.publish(origin, 101, 100, "new")
            frames = [await with_timeout(socket.recv(decode=False)) for _ in range(200)]
        self.assertEqual(frames, await self.frames_of(origin, 200))

    async def test_live_only_subscribers_are_closed_when_rows_may_be_lost(self):
        origin, _, edge = await self.chain(stream("r"))
        (direct, expected), (relayed, greeting) = await self.subscribe(origin), await self.subscribe(edge)
        await self.publish(edge, 1, 2000, "x" * 200)
        self.assertEqual((greeting, await take(relayed, 2000)), (expected, await take(direct, 2000)))
        self.assertEqual(await self.refusal(edge, "?offset=1"), await self.refusal(origin, "?offset=1"))
        origin.kill()
        self.assertEqual((await until_closed(relayed))[1].code, 1013)
        with self.assertRaisesRegex(Closed, "^1013"):
            await edge.attach("r")
        await origin.start()
        relayed, _ = await self.subscribe(edge)
        await self.publish(origin, 1, 1)
        await take(relayed, 1)

    async def test_old_rows_are_fetched_once_for_many_subscribers(self):
        origin = await self.origin()
        for first in range(1, 3001, 500):
            await self.publish(origin, first, 500, "x" * 1000)
        relay = await self.relay(origin)
        frames = await self.frames_of(origin, 3000)

        async def replay(first: int):
            self.assertEqual(await self.frames_of(relay, 3001 - max(first, 1), f"?offset={first}"), frames[max(first, 1) - 1 :])

        await asyncio.gather(*map(replay, range(20)))
        # A slow machine can let a page expire before every subscriber has read it.
        self.assertLess(await self.metric(relay, "relay_fetched_rows_total"), 5 * 3000)
        self.assertGreater(await self.metric(relay, "replay_rows_total"), 19 * 3000)

    async def test_cache_is_bounded_and_expires(self):
        origin = await self.origin()
        relay = await self.relay(origin, max_memory_bytes="128MiB")
        await self.subscribe(relay, f"?{where(id=0)}")
        for first in range(1, 12_001, 500):
            await self.publish(origin, first, 500, "x" * 1000)
        await self.reached(relay, 12_001)
        self.assertLessEqual(await self.metric(relay, "replay_cache_bytes"), 8 << 20)
        self.assertEqual(await self.frames_of(relay, 12_000), await self.frames_of(origin, 12_000))
        self.assertGreater(await self.metric(relay, "relay_fetched_rows_total"), 0)

        async def is_empty():
            return await self.metric(relay, "replay_cache_bytes") == 0

        await poll(is_empty)

    async def test_slow_subscriber_continues_by_replay(self):
        origin = await self.origin()
        relay = await self.relay(origin, section={"slow": "replay", "max_backlog": 100})
        peer, _ = await self.subscribe(relay, receive_buffer=4096)
        peer.transport.pause_reading()
        for first in range(1, 10_001, 500):
            await self.publish(origin, first, 500, "x" * 1000)
        await self.reached(relay, 10_001)
        peer.transport.resume_reading()
        self.assertEqual(await take(peer, 10_000), await self.frames_of(origin, 10_000))
        self.assertGreater((await relay.metrics())['streamcast_demoted_subscribers_total{shard="0"}'], 0)

    async def test_refusals_are_those_of_the_origin(self):
        origin, _, edge = await self.chain(stream("r", A, max_replay=5))
        await self.publish(origin, 1, 10)
        for query in "?offset=2", "?offset=0", "?offset=12", f"?offset={1 << 70}", "?last=7", "?snapshot=latest", "?until=1s", "?x":
            self.assertEqual(await self.refusal(edge, query), await self.refusal(origin, query), query)
        self.assertEqual((await self.refusal(edge, name="later"))[0], 4404)
        await self.call(origin, "POST", "/v1/streams", {"name": "later"})
        self.assertEqual((await self.subscribe(edge, name="later"))[1], (await self.subscribe(origin, name="later"))[1])

    async def test_ranges(self):
        origin, _, edge = await self.chain()
        for first in 1, 11, 21:
            await self.publish(origin, first, 10)
        second, third = (rfc3339(json.loads(frame)[1]) for frame in (await self.frames_of(origin, 30))[10::10])
        for query in f"?since={second}&until={third}", f"?offset=5&until={second}", f"?last=3&until={third}&{where(id=[2, 4, 6, 8])}":
            (direct, expected), (relayed, greeting) = await self.subscribe(origin, query), await self.subscribe(edge, query)
            (frames, closed), (expected_frames, _) = await until_closed(relayed), await until_closed(direct)
            self.assertTrue(frames)
            self.assertEqual((greeting, frames, closed.code), (expected, expected_frames, 1000), query)
        self.assertEqual(offsets(await self.frames_of(edge, 2, "?last=2")), [29, 30])

    async def test_ranges_by_event_time(self):
        origin, _, edge = await self.chain(stream("e", {"type": "object", "properties": {"at": {"type": "integer", "format": "epoch-s"}}, "required": ["at"]}, max_replay=5_000))
        await self.call(origin, "PATCH", "/v1/streams/e", {"time": "at"})
        for _ in range(4):
            await origin.publish("e", json.dumps([{"at": at % 5} for at in range(3_000)]))
        since, until = f"since={rfc3339(10**6)}", f"until={rfc3339(2 * 10**6)}"
        for query, first in (f"?{since}&{until}", 2), (f"?offset=3&{since}&{until}", 7):
            (relayed, greeting), (_, expected) = await self.subscribe(edge, query, "e"), await self.subscribe(origin, query, "e")
            frames, closed = await until_closed(relayed)
            self.assertEqual((greeting, offsets(frames), closed.code), (expected, list(range(first, 12_001, 5)), 1000))
        following, _ = await self.subscribe(edge, f"?since={rfc3339(7 * 10**6)}", "e")
        await origin.publish("e", json.dumps([{"at": 6}, {"at": 7}]))
        self.assertEqual(offsets(await take(following, 1)), [12_002])

    async def test_until_in_the_future_ends_at_the_same_row(self):
        origin, _, edge = await self.chain()
        await self.subscribe(edge)
        query = f"?offset=1&until={rfc3339(int(datetime.now(UTC).timestamp() * 1e6) + 2 * 10**6)}"
        relayed = asyncio.create_task(until_closed((await self.subscribe(edge, query))[0]))
        while not relayed.done():
            await self.publish(origin, 1, 2)
            await asyncio.sleep(0.02)
        frames, closed = await relayed
        expected, _ = await until_closed((await self.subscribe(origin, query))[0])
        self.assertEqual((frames, closed.code), (expected, 1000))

    async def test_latest_values_follow_rows_and_erasures(self):
        origin, _, edge = await self.chain(stream("r", A, replay_published=True))
        await self.call(origin, "PATCH", "/v1/streams/r", {"key": ["name"]})
        await self.publish(origin, 1, 3, "a")
        await self.publish(origin, 4, 3, "b")

        async def snapshot(query: str = "") -> list[int]:
            peer, greeting = await self.subscribe(edge, f"?snapshot=latest{query}")
            frames = await take(peer, greeting["snapshot"]["rows"])
            self.assertEqual(frames, await self.frames_of(origin, len(frames), f"?snapshot=latest{query}"))
            return offsets(frames)

        self.assertEqual(await asyncio.gather(*(snapshot() for _ in range(20))), [[3, 6]] * 20)
        self.assertLess(await self.metric(edge, "relay_fetches_total"), 10)
        self.assertEqual(await snapshot(f"&{where(name='b')}"), [6])
        following, _ = await self.subscribe(edge, "?snapshot=latest")
        await self.publish(origin, 7, 1, "a")
        self.assertEqual(offsets(await take(following, 3)), [3, 6, 7])
        self.assertEqual(await snapshot(), [6, 7])
        await self.call(origin, "POST", "/v1/streams/r/erasures", {"where": {"id": 7}})
        await self.reached(edge, 9)
        self.assertEqual(await snapshot(), [3, 6])
        await self.call(origin, "PATCH", "/v1/streams/r", {"key": ["id"]})
        self.assertEqual(await snapshot(), [1, 2, 3, 4, 5, 6])

    async def test_erasure_reaches_the_edge_without_a_later_row(self):
        origin, _, edge = await self.chain()
        live, _ = await self.subscribe(edge)
        await self.publish(origin, 1, 5)
        await take(live, 5)
        await self.call(origin, "POST", "/v1/streams/r/erasures", {"where": {"id": [2, 5]}})
        await self.reached(edge, 7)
        resumed = []
        for offset in 1, 5, 6, 7:
            peer, greeting = await self.subscribe(edge, f"?offset={offset}")
            self.assertEqual(greeting, (await self.subscribe(origin, f"?offset={offset}"))[1])
            resumed.append(peer)
        await self.publish(origin, 7, 1)
        self.assertEqual(offsets(await take(resumed[0], 4)), [1, 3, 4, 7])
        for peer in live, *resumed[1:]:
            self.assertEqual(offsets(await take(peer, 1)), [7])

    async def test_expired_rows_leave_the_cache_of_the_edge(self):
        origin = await self.origin(stream("r", A, max_replay=None))
        origin.config["maintenance"] = {"clean_every": 0.1, "publish_every": 0.1, "flush_every": 0.1}
        await origin.restart()
        edge = await self.relay(await self.relay(origin))
        live, _ = await self.subscribe(edge, "?progress")
        await self.publish(origin, 1, 3)
        await self.reached(edge, 4)
        await wait_for_metric(origin, 'streamcast_stream_published_end_offset{stream="r"}', lambda end: end == 4)
        await asyncio.sleep(1.1)
        await self.call(origin, "PUT", "/v1/streams/r/retention", {"maxAgeS": 1})
        while b'"retention_floor":4' not in (await take(live, 1))[0]:
            pass
        self.assertEqual((await self.refusal(edge, "?offset=1"))[0], 4416)
        self.assertEqual((await self.subscribe(edge, "?offset=0"))[1]["replay"], [4, 4])

    async def test_progress_messages_describe_the_stream(self):
        origin = await self.origin()
        await self.publish(origin, 1, 2)
        await self.call(origin, "POST", "/v1/streams/r/erasures", {"where": {"id": 2}})
        progress = {"end_offset": 4, "rows_end": 2, "log_start": None, "schema_start": None, "retention_floor": 1, "silence_us": 0}
        self.assertEqual(list(map(json.loads, await self.frames_of(origin, 2, "?progress"))), [{"progress": progress}] * 2)
        self.assertEqual((await self.refusal(origin, "?progress&publish"))[0], 4400)

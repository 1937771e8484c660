"""The connections that a relay opens and holds upstream: for replays, forwarded requests and streams."""

import asyncio
import contextlib
import json

from relay.relay_case import RelayTestCase, offsets, poll, take
from support.broker import A, Broker, Closed, http, rows, stream, wait_for_metric, with_timeout

WIDE = "x" * 4000


class Tap:
    """A TCP proxy that records the first request line of each connection, and never answers those that contain `stalled`."""

    def __init__(self, server: Broker):
        self.port, self.lines, self.stalled = server.port, [], None

    async def connect(self, reader, writer):
        async def copy(source, target):
            with contextlib.closing(target):
                while data := await source.read(1 << 16):
                    target.write(data)
                    await target.drain()

        with contextlib.closing(writer), contextlib.suppress(OSError):
            line = await reader.readline()
            self.lines.append(line.decode())
            if self.stalled and self.stalled in line:
                await reader.read()
                return
            answers, requests = await asyncio.open_connection("127.0.0.1", self.port)
            requests.write(line)
            await asyncio.gather(copy(reader, requests), copy(answers, writer), return_exceptions=True)

    def count(self, text: str) -> int:
        return sum(text in line for line in self.lines)


class TappedCase(RelayTestCase):
    async def tapped_relay(self, origin: Broker, **options) -> tuple[Broker, Tap]:
        tap = Tap(origin)
        server = await asyncio.start_server(tap.connect, "127.0.0.1", 0)
        self.addCleanup(server.close)
        return await self.relay(f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}", **options), tap

    async def filled_origin(self, count: int, **settings) -> Broker:
        origin = await self.origin(stream("r", A, max_replay=None, **settings))
        for first in range(1, count, 200):
            await self.publish(origin, first, 200, WIDE)
        return origin


class Replays(TappedCase):
    async def test_distant_replays_keep_their_connections_although_the_cache_is_small(self):
        replays, count = 20, 1000
        relay, tap = await self.tapped_relay(await self.filled_origin(replays * count), max_memory_bytes="128MiB")

        async def replay(first: int):
            peer, _ = await self.subscribe(relay, f"?offset={first}")
            self.assertEqual(offsets(await take(peer, count)), list(range(first, first + count)))
            peer.abort()

        await asyncio.gather(*map(replay, range(1, replays * count, count)))
        self.assertLessEqual(tap.count("offset="), 3 * replays)

    async def test_stalled_fetch_does_not_hold_up_other_replays(self):
        relay, tap = await self.tapped_relay(await self.filled_origin(400), section={"timeout_s": 3600})
        tap.stalled = b"offset=100"
        stalled = asyncio.create_task(relay.attach("r", "?offset=100"))
        self.addCleanup(stalled.cancel)

        async def has_stalled():
            return tap.count("offset=100")

        await poll(has_stalled)
        for first in 300, 101:
            self.assertEqual(offsets(await self.frames_of(relay, 10, f"?offset={first}")), list(range(first, first + 10)))
        self.assertFalse(stalled.done())

    async def test_pages_by_event_time_share_a_connection(self):
        origin = await self.origin()
        schema = {"type": "object", "properties": {"at": {"type": "string", "format": "date-time"}}, "required": ["at"]}
        (origin.home / "schema.json").write_text(json.dumps(schema))
        await asyncio.to_thread(origin.tool, "create", "timed", "--schema", origin.home / "schema.json", "--time", "at")
        for _ in range(10):
            await origin.publish("timed", json.dumps([{"at": "2024-01-02T00:00:00Z"}] * 1000))
        relay, tap = await self.tapped_relay(origin)
        peer, _ = await self.subscribe(relay, "?since=2024-01-01T00:00:00Z", "timed")
        self.assertEqual(offsets(await take(peer, 10_000)), list(range(1, 10_001)))
        self.assertGreaterEqual(await self.metric(relay, "relay_fetches_total"), 5)
        self.assertLessEqual(tap.count("/entries"), 2)


class Forwarding(TappedCase):
    async def test_forwarded_requests_share_connections(self):
        relay, tap = await self.tapped_relay(await self.origin())

        async def client():
            for number in range(25):
                await self.call(relay, "POST", "/v1/streams/r/entries", {"entries": json.loads(rows(number, 1))})
                await self.call(relay, "GET", "/v1/streams/r/entries?limit=1")

        await asyncio.gather(*(client() for _ in range(8)))
        # A pause of this machine can let the pool expire.
        self.assertLessEqual(tap.count("/entries"), 40)


class Streams(RelayTestCase):
    async def test_streams_without_subscribers_are_released_and_their_places_reused(self):
        origin = await self.origin(stream("pinned", A), stream("kept", A), stream("r", A), stream("live", A, durable=False), stream("other", A))
        relay = await self.relay(origin, section={"streams": ["pinned", "*"], "idle_timeout_s": 1, "timeout_s": 2})
        kept, _ = await self.subscribe(relay, name="kept")
        await self.publish(origin, 1, 3, "first")
        for name, query in ("r", "?offset=1"), ("live", ""):
            (await self.subscribe(relay, query, name))[0].abort()
        await wait_for_metric(relay, "streamcast_relay_streams", lambda count: count == 2)
        await self.publish(origin, 4, 1, "first")
        await self.publish(origin, 1, 2, "second", name="other")
        # The shards free the places within a second, and the released streams would be stale after four.
        await asyncio.sleep(4.5)
        for name, count in ("other", 2), ("r", 4):
            relayed, direct = [(await self.subscribe(server, "?offset=1", name))[0] for server in (relay, origin)]
            await self.publish(origin, 9, 1, name=name)
            self.assertEqual(await take(relayed, count + 1), await take(direct, count + 1))
        await self.publish(origin, 1, 1, name="kept")
        self.assertEqual(offsets(await take(kept, 1)), [1])

        async def is_ready():
            return (await http(relay.port, "GET", "/readyz")).code == 200

        await poll(is_ready)

    async def test_idle_stream_gives_way_at_the_limit(self):
        origin = await self.origin(stream("r", A), stream("other", A))
        relay = await self.relay(origin, section={"max_streams": 1, "idle_timeout_s": 3600})
        first, _ = await self.subscribe(relay)
        with self.assertRaisesRegex(Closed, "^1013"):
            await with_timeout(relay.attach("other"))
        self.assertEqual(await self.metric(relay, "relay_refused_streams_total"), 1)
        first.abort()
        second, _ = await self.subscribe(relay, name="other")
        await self.publish(origin, 1, 1, name="other")
        self.assertEqual(offsets(await take(second, 1)), [1])
        self.assertEqual(await self.metric(relay, "relay_streams"), 1)

"""Slow subscribers: `max_backlog`, `max_backlog_bytes` and the `slow` policy."""

import asyncio
import itertools
import json
import select
import time

from support.broker import TIMEOUT_S, TWO_CORES, A, AsyncTestCase, Broker, Closed, http, row, rows, stream
from support.slow_subscribers import TINY, WIDE, StalledSubscriber, drain, until_replay_stalls


class SubscriberBacklog(AsyncTestCase):
    async def fill(self, broker: Broker, name: str, frames: int, batch: int = 50) -> int:
        """Publishes `frames` batches of wide rows, to overflow the kernel's socket buffers. Returns the row count."""
        replies = await broker.publish(name, *(rows(i * batch, batch, WIDE) for i in range(frames)))
        self.assertTrue(all("ok" in reply for reply in replies), replies[:1])
        return frames * batch

    async def test_stalled_subscriber_gets_a_contiguous_prefix_then_close_4429(self):
        async with Broker(stream("r", A, max_backlog=64)) as broker:
            stalled, _ = await StalledSubscriber.open(broker, "r")
            quick, _ = await broker.attach("r")
            # Publish one batch at a time, so the reading subscriber is never more than one batch behind.
            publisher, _ = await broker.attach("r", "?publish")
            total, seen = 0, []
            for i in range(160):
                publisher.send(rows(i * 50, 50, WIDE).encode())
                self.assertIn("ok", json.loads(await publisher.first()))
                total += 50
                while len(seen) < total:
                    seen += [json.loads(payload)[0] for payload in await asyncio.wait_for(quick.take(), TIMEOUT_S)]
            self.assertEqual(seen, list(range(1, total + 1)), "the reading subscriber did not get every row in order")
            StalledSubscriber.wake(stalled)
            offsets, end = await drain(stalled)
            self.assertEqual(offsets, list(range(1, len(offsets) + 1)), "not a contiguous prefix")
            self.assertLess(len(offsets), total)
            self.assertEqual((end.code, json.loads(end.reason)), (4429, {"error": "too_slow", "backlog": 64}))
            counts = await broker.metrics()
            dropped = sum(v for k, v in counts.items() if k.startswith("streamcast_connections_closed") and "too_slow" in k)
            self.assertEqual(dropped, 1)

    async def test_dropped_subscriber_does_not_get_its_backlog_after_the_stream_is_deleted(self):
        async with Broker() as broker:
            await http(broker.port, "POST", "/v1/streams", body=b'{"name":"h"}')
            stalled, _ = await broker.attach("h", receive_buffer=TINY)
            stalled.transport.pause_reading()
            for start in range(0, 14_000, 200):
                await broker.publish("h", rows(start, 200, WIDE))
            self.assertLess((await http(broker.port, "DELETE", "/v1/streams/h")).code, 300)
            stalled.transport.resume_reading()
            offsets, end = await drain(stalled)
            self.assertEqual((offsets, end.code), (list(range(1, len(offsets) + 1)), 4429))
            self.assertLess(len(offsets), 8192)

    async def test_subscriber_demoted_to_replay_by_erasures_is_not_dropped_for_a_large_batch(self):
        async def publish(count: int, pause_s: float):
            peer, _ = await broker.attach("r", "?publish")
            while True:
                peer.send(rows(0, count).encode())
                await peer.first()
                await asyncio.sleep(pause_s)

        async def keep_readers_busy():
            while True:
                peer, _ = await broker.attach("long", "?offset=1&where=%7B%22id%22:89999%7D")
                await peer.first()
                peer.transport.close()

        async with Broker(stream("r", A, max_backlog=100), stream("long", A)) as broker:
            await broker.publish("long", *(rows(first, 5_000, "x" * 50) for first in range(0, 90_000, 5_000)))
            peer, _ = await broker.attach("r", "?conflate=id&every_ms=10")
            tasks = [asyncio.create_task(it) for it in (drain(peer), publish(1, 0.0005), publish(200, 0.02), keep_readers_busy())]
            for _ in range(150):
                inserted = await http(broker.port, "POST", "/v1/streams/r/entries", body=b'{"entries":%s}' % rows(-1, 1).encode())
                erasure = json.dumps({"entryIds": [json.loads(inserted.text)["entries"][0]["id"]]})
                self.assertEqual((await http(broker.port, "POST", "/v1/streams/r/erasures", body=erasure.encode())).code, 200)
                await asyncio.sleep(0.02)
            ended = [task.result()[1] for task in tasks if task.done()]
            for task in tasks:
                task.cancel()
            self.assertEqual(ended, [])

    async def test_batch_larger_than_max_backlog_does_not_drop_a_reading_subscriber(self):
        async with Broker(stream("r", A, max_backlog=4)) as broker:
            peer, _ = await broker.attach("r")
            await broker.publish("r", rows(0, 500))
            offsets, end = await drain(peer, 500)
            self.assertEqual((offsets, end), (list(range(1, 501)), None))

    async def test_console_reports_the_lag_of_a_filtered_subscriber(self):
        async with Broker(stream("r", A)) as broker:
            stalled, _ = await StalledSubscriber.open(broker, "r?where=%7B%22id%22:0%7D")
            self.addCleanup(stalled.abort)
            console, _ = await broker.attach("_console")
            async with asyncio.timeout(TIMEOUT_S):
                while not any(stats["lag_frames"] for sample in await console.take() for stats in json.loads(sample)[2]["streams"]):
                    await broker.publish("r", *[row(0, WIDE * 10)] * 100)

    async def test_filtered_out_rows_do_not_count_as_backlog(self):
        async with Broker(stream("r", A, max_backlog=4)) as broker:
            peer, _ = await StalledSubscriber.open(broker, "r?where=%7B%22name%22:%22y%22%7D")
            await self.fill(broker, "r", 100)
            await broker.publish("r", row(1, "y"))
            StalledSubscriber.wake(peer)
            offsets, end = await drain(peer, 5001)
            self.assertEqual((offsets, end), ([5001], None))

    async def test_rows_are_sent_promptly_while_many_feeds_load_the_shard(self):
        """Every feed inspects every row. A subscriber that keeps reading must not be dropped or demoted because of that."""
        async with Broker(stream("r", A, max_backlog=1_000_000), args=TWO_CORES, max_backlog_bytes=4 << 20) as broker:
            peer, _ = await broker.attach("r")
            others = [await broker.attach("r", f"?conflate=name&every_ms={every}") for every in range(1, 401)]
            publisher, _ = await broker.attach("r", "?publish")
            reading = asyncio.create_task(drain(peer, 40_000))
            frame = rows(0, 200, "x" * 400).encode()
            for sent in range(200):
                # Read all that has arrived, so that any lag is the broker's own.
                while not reading.done() and select.select([peer.transport.get_extra_info("socket")], [], [], 0)[0]:
                    await asyncio.sleep(0)
                publisher.send(frame)
                if sent >= 24:
                    await publisher.first()
            offsets, end = await reading
            self.assertIsNone(end, f"beside {len(others)} feeds")
            self.assertEqual(offsets, list(range(1, 40_001)))
            counts = await broker.metrics()
            self.assertEqual(sum(v for k, v in counts.items() if k.startswith("streamcast_demoted_subscribers_total")), 0)

    async def test_stalled_subscriber_is_dropped_at_max_backlog_bytes(self):
        """Large rows stay below `max_backlog` frames, so only the byte limit bounds memory."""
        async with Broker(stream("r", A), max_backlog_bytes=4 << 20) as broker:
            before = broker.resident_bytes()
            stalled, _ = await StalledSubscriber.open(broker, "r")
            # Publish one row at a time until the socket is full; until then any lag would be the broker's own.
            for i in range(20):
                await broker.publish("r", row(i, "x" * 500_000))
            replies = await broker.publish("r", *(row(i, "x" * 500_000) for i in range(100)))
            self.assertTrue(all("ok" in reply for reply in replies))
            self.assertLess(broker.resident_bytes() - before, 100 << 20)
            StalledSubscriber.wake(stalled)
            offsets, end = await drain(stalled)
            self.assertEqual(offsets, list(range(1, len(offsets) + 1)))
            self.assertEqual(end.code, 4429)

    async def test_slow_replay_continues_from_the_log_when_live_rows_exceed_the_backlog(self):
        """The subscriber reads slowly but steadily while far more than `max_backlog` live rows arrive."""
        pauses_s = []
        for _ in range(5):
            try:
                return await self.replay_slowly_under_load(pauses_s)
            except Closed:
                # Retry if the test itself was paused: a subscriber that reads nothing for two seconds counts as stalled.
                if pauses_s.pop() < 1:
                    raise
        self.fail("scheduling pauses invalidated every attempt")

    async def replay_slowly_under_load(self, pauses_s: list[float]) -> None:
        """Runs one attempt and appends its longest gap between reads, in seconds, to `stood_s`."""
        async with Broker(stream("r", A, max_backlog=16, max_replay=None)) as broker:
            before = await self.fill(broker, "r", 150)
            peer, greeting = await StalledSubscriber.open(broker, "r?offset=1")
            self.assertEqual(greeting["replay"], [1, before + 1])
            offsets: list[int] = []
            pauses_s.append(0)
            read = time.monotonic()

            async def trickle(count: int, pause: float) -> None:
                nonlocal read
                while len(offsets) < count:
                    StalledSubscriber.wake(peer)
                    try:
                        offsets.extend(json.loads(payload)[0] for payload in await asyncio.wait_for(peer.take(), TIMEOUT_S))
                    finally:
                        pauses_s[-1], read = max(pauses_s[-1], time.monotonic() - read), time.monotonic()
                    peer.transport.pause_reading()
                    await asyncio.sleep(pause)

            async with asyncio.timeout(4 * TIMEOUT_S):
                started_at = time.monotonic()
                while time.monotonic() - started_at < 1.5:
                    await trickle(len(offsets) + 1, 0.02)
                live = asyncio.create_task(self.fill(broker, "r", 100))
                while not live.done():
                    await trickle(len(offsets) + 1, 0.01)
                self.assertLess(len(offsets), before, "inconclusive: the replay finished too early")
                counts = await broker.metrics()
                self.assertGreater(sum(v for k, v in counts.items() if k.startswith("streamcast_demoted_subscribers_total")), 0)
                total = before + await live
                await trickle(total, 0)
            self.assertEqual(offsets, list(range(1, total + 1)))

    async def test_replay_of_a_busy_stream_is_not_dropped_at_its_start(self):
        """Uses the default backlog, which a stream of 100,000 rows per second fills in 80 ms."""
        async with Broker(stream("r", A)) as broker:
            before = await self.fill(broker, "r", 150)
            publisher, _ = await broker.attach("r", "?publish")
            burst = rows(0, 9_000).encode()
            peer, _ = await broker.attach("r", "?offset=1", receive_buffer=TINY)
            publisher.send(burst)
            offsets, end = await drain(peer, before + 9_000)
            self.assertIsNone(end)
            self.assertEqual(offsets, list(range(1, before + 9_001)))

    async def test_subscriber_still_draining_its_replay_from_the_socket_is_not_dropped(self):
        """The broker finishes reading the log long before the subscriber has received it."""
        async with Broker(stream("r", A, max_backlog=300)) as broker:
            before = await self.fill(broker, "r", 8)
            peer, _ = await broker.attach("r", "?offset=1", receive_buffer=TINY)
            seen: list[int] = []

            async def trickle() -> None:
                StalledSubscriber.wake(peer)
                seen.extend(json.loads(payload)[0] for payload in await asyncio.wait_for(peer.take(), TIMEOUT_S))
                peer.transport.pause_reading()
                await asyncio.sleep(0.02)

            while (await broker.metrics())["streamcast_replay_rows_total"] < before:
                await trickle()
            live = asyncio.create_task(self.fill(broker, "r", 150))
            while not live.done():
                await trickle()
            total = before + await live
            StalledSubscriber.wake(peer)
            offsets, end = await drain(peer, total)
            self.assertIsNone(end)
            self.assertEqual(seen + offsets, list(range(1, total + 1)))

    async def test_paused_replay_continues_from_the_log(self):
        """Uses the default backlog. Pauses once mid-replay and once with the whole replay in the socket buffer."""
        for frames in 150, 8:
            with self.subTest(frames):
                async with Broker(stream("r", A)) as broker:
                    before = await self.fill(broker, "r", frames)
                    peer, _ = await StalledSubscriber.open(broker, "r?offset=1")
                    await until_replay_stalls(broker)
                    await broker.publish("r", *[rows(0, 1_000, "x" * 300)] * 40)
                    StalledSubscriber.wake(peer)
                    offsets, end = await drain(peer, before + 40_000)
                    self.assertIsNone(end)
                    self.assertEqual(offsets, list(range(1, before + 40_001)))

    async def test_stalled_replay_is_dropped_at_a_small_max_backlog(self):
        async with Broker(stream("r", A, max_backlog=16, max_replay=None)) as broker:
            before = await self.fill(broker, "r", 150)
            peer, _ = await StalledSubscriber.open(broker, "r?offset=1")
            await until_replay_stalls(broker)
            await broker.publish("r", *(row(i) for i in range(40)))
            StalledSubscriber.wake(peer)
            offsets, end = await drain(peer)
            self.assertEqual(offsets, list(range(1, len(offsets) + 1)))
            self.assertTrue(before + 16 <= len(offsets) < before + 40, len(offsets))
            self.assertEqual((end.code, json.loads(end.reason)), (4429, {"error": "too_slow", "backlog": 16}))

    async def test_slow_replay_policy_serves_a_stalled_subscriber_from_the_log(self):
        async with Broker(stream("r", A, max_backlog=16, max_replay=None, slow="replay")) as broker:
            peer, _ = await StalledSubscriber.open(broker, "r")
            filtered, _ = await StalledSubscriber.open(broker, "r?where=%7B%22name%22:%22y%22%7D")
            total = await self.fill(broker, "r", 200)
            last = await broker.publish("r", *(row(i, "y") for i in range(40)))
            for waiting, want in ((peer, range(1, total + 41)), (filtered, range(total + 1, total + 41))):
                StalledSubscriber.wake(waiting)
                offsets, end = await drain(waiting, want[-1])
                self.assertEqual((offsets, end), (list(want), None))
            # Both subscribers have rejoined the feed, so the next row arrives live.
            (reply,) = await broker.publish("r", row(1, "y"))
            for waiting in (peer, filtered):
                offsets, end = await drain(waiting, reply["ok"][0])
                self.assertEqual((offsets, end), ([last[-1]["ok"][0] + 1], None))

    async def test_demoted_subscriber_rejoins_the_feed_without_missing_rows(self):
        """One row, a full backlog, or more is published while it is demoted. Rows with id 0 do not match the filter."""
        for query, ids, counts in ("", (0, 1), (1, 4, 5)), ("?where=%7B%22id%22:1%7D", (1,), (2,)):
            with self.subTest(query):
                async with Broker(stream("r", A, max_backlog=4, max_replay=None, slow="replay"), args=TWO_CORES) as broker:
                    peer, _ = await broker.attach("r", query, receive_buffer=65_536)

                    async def publish(*sent: int, name: str = "") -> list[int]:
                        """Publishes rows with these ids and returns the offsets of those that match the filter."""
                        replies = await broker.publish("r", *(row(i, name) for i in sent))
                        return [reply["ok"][0] for i, reply in zip(sent, replies) if i in ids]

                    async def demoted() -> float:
                        return (await broker.metrics())['streamcast_demoted_subscribers_total{shard="0"}']

                    turns = itertools.cycle([0, 1, 1, 1])
                    for meanwhile in counts:
                        peer.transport.pause_reading()
                        before, want = await demoted(), []
                        # The rows are wide enough for the backlog to exceed the replay read-ahead.
                        while await demoted() == before:
                            want += await publish(next(turns), name="x" * 500_000)
                            self.assertLess(len(want), 200, "the subscriber did not fall behind the feed")
                        last = want[-1]
                        want += await publish(*[1, 0, 1, 0, 1][:meanwhile])
                        StalledSubscriber.wake(peer)
                        offsets, _ = await drain(peer, last, soon_s=0)
                        want += await publish(0, 1)
                        more, end = await drain(peer, want[-1], soon_s=0)
                        self.assertEqual((offsets + more, end), (want, None), meanwhile)

    async def test_only_subscriber_rejoins_the_feed_after_a_long_demotion(self):
        """The feed stays empty for longer than a shard keeps receiving rows of a stream without subscribers."""
        async with Broker(stream("r", A, max_backlog=16, max_replay=None, slow="replay")) as broker:
            peer, _ = await StalledSubscriber.open(broker, "r")
            await self.fill(broker, "r", 150)
            await asyncio.sleep(8)
            await self.fill(broker, "r", 2)
            StalledSubscriber.wake(peer)
            for total in (7600, 7650):
                offsets, end = await drain(peer, total)
                self.assertEqual((offsets[-1:], end), ([total], None))
                await self.fill(broker, "r", 1)

    async def test_slow_replay_policy_keeps_memory_bounded(self):
        async with Broker(stream("r", A, max_backlog=16, max_replay=None, slow="replay"), max_backlog_bytes=4 << 20) as broker:
            peers = [(await StalledSubscriber.open(broker, "r"))[0] for _ in range(20)]
            await self.fill(broker, "r", 100)
            early = broker.resident_bytes()
            await self.fill(broker, "r", 600)
            self.assertLess(broker.resident_bytes() - early, 48 << 20)
            StalledSubscriber.wake(peers[0])
            offsets, end = await drain(peers[0], 35_000)
            self.assertEqual((offsets, end), (list(range(1, 35_001)), None))

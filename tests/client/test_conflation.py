"""Conflated subscriptions: the latest row per key, in offset order, at no more than the requested rate."""

import asyncio
import json
import os
import subprocess
import time

import streamcast as sc
import websockets

from support.broker import ADAPTER, TIMEOUT_S, A, AsyncTestCase, Broker, Closed, http, stream

KEYS = 10


def quote(n: int) -> dict:
    return {"id": n, "price": n + 0.5, "name": f"k{n % KEYS}"}


async def until(subscription, last: int) -> list:
    """Returns the offsets up to and including `last`. The final row is never conflated away."""
    offsets = []
    while not offsets or offsets[-1] < last:
        offset, _, row = await subscription.recv()
        assert row["id"] == offset
        offsets.append(offset)
    return offsets


class ConflatedSubscriptions(AsyncTestCase):
    def ends_with_the_latest(self, offsets: list, last: int, wanted=lambda n: True):
        self.assertEqual(offsets, sorted(set(offsets)))
        latest = {n % KEYS: n for n in range(1, last + 1) if wanted(n)}
        self.assertEqual({n % KEYS: n for n in offsets}, latest)

    async def test_latest_row_per_key_is_delivered_live_and_in_replay(self):
        async with Broker(stream("r", A), compression=True) as broker, sc.publish(broker.uri("r")) as pub:
            uri = f"{broker.uri('r')}?conflate=name&every_ms=200"
            await pub.send_many([quote(n) for n in range(1, 2_001)])
            async with (
                sc.connect(uri) as live,
                sc.connect(uri, offset=sc.EARLIEST) as replayed,
                sc.connect(uri, compression="deflate") as deflated,
                sc.connect(uri, where={"name": ["k1", "k2"]}) as filtered,
                sc.connect(broker.uri("r")) as everything,
            ):
                readers = [live, replayed, deflated, filtered, everything]
                last = 2_001
                reading = [asyncio.create_task(until(reader, 40_002)) for reader in readers]
                begun = time.monotonic()
                while last <= 40_002:
                    await pub.send_many([quote(n) for n in range(last, min(last + 100, 40_003))])
                    last += 100
                took = time.monotonic() - begun
                live, replayed, deflated, filtered, everything = await asyncio.gather(*reading)
            self.assertEqual(everything, list(range(2_001, 40_003)))
            self.ends_with_the_latest(replayed, 40_002)
            self.ends_with_the_latest(filtered, 40_002, lambda n: n % KEYS in (1, 2))
            for offsets in (live, deflated):
                self.ends_with_the_latest(offsets, 40_002)
                # Subscribers that join or leave can trigger a few early flushes.
                self.assertLessEqual(len(offsets), KEYS * (took / 0.2 + 12))
            async with sc.connect(uri, offset=1) as again:
                self.ends_with_the_latest(await until(again, 40_002), 40_002)

    async def test_first_row_after_a_pause_is_immediate_and_later_rows_wait_for_the_interval(self):
        async with Broker(stream("r", A)) as broker, sc.publish(broker.uri("r")) as pub:
            async with sc.connect(f"{broker.uri('r')}?conflate=name&every_ms=3000") as live:
                begun = time.monotonic()
                await pub.send(quote(1))
                self.assertEqual((await live.recv())[0], 1)
                # Send one frame, so that the interval cannot expire between the rows.
                await pub.send_many([quote(n) for n in range(2, 32)])
                got = [(await live.recv())[0] for _ in range(KEYS)]
                self.assertEqual(got, list(range(22, 32)))
                self.assertGreaterEqual(time.monotonic() - begun, 3)

    async def test_subscriber_joining_another_feed_causes_no_early_flush(self):
        async with Broker(stream("r", A)) as broker, sc.publish(broker.uri("r")) as pub:
            uri = f"{broker.uri('r')}?conflate=name&every_ms=60000"
            async with sc.connect(uri) as live:
                for n in range(1, 32):
                    await pub.send(quote(n))
                    async with sc.connect(f"{broker.uri('r')}?conflate=id"):
                        pass
                # Joining the same feed does flush it.
                async with sc.connect(uri):
                    self.assertEqual(await until(live, 31), [1, *range(22, 32)])

    async def test_pending_row_that_is_erased_is_not_delivered(self):
        async with Broker(stream("r", A)) as broker, sc.publish(broker.uri("r")) as pub:
            uri = f"{broker.uri('r')}?conflate=name&every_ms=60000"
            async with sc.connect(uri) as live:
                await pub.send(quote(1))
                await until(live, 1)
                await pub.send_many([quote(2), quote(3)])
                answer = await http(broker.port, "POST", "/v1/streams/r/erasures", body=b'{"where":{"id":2}}')
                self.assertEqual(json.loads(answer.text)["erased"], 1)
                # A joining subscriber flushes the pending rows.
                async with sc.connect(uri):
                    self.assertEqual(await until(live, 3), [3])

    async def test_resuming_subscriber_misses_no_latest_row(self):
        async with Broker({**stream("r", A), "slow": "replay", "max_backlog": 50}) as broker:
            async with sc.publish(broker.uri("r")) as pub:
                seen, offset = [], 1
                for first in range(1, 5_001, 500):
                    await pub.send_many([quote(n) for n in range(first, first + 500)])
                    async with sc.connect(f"{broker.uri('r')}?conflate=name&every_ms=20", offset=offset) as live:
                        # Disconnect halfway through the available rows.
                        seen += [(await live.recv())[0] for _ in range(KEYS // 2)]
                        offset = seen[-1] + 1
                async with sc.connect(f"{broker.uri('r')}?conflate=name", offset=offset) as live:
                    seen += await until(live, 5_000)
            self.ends_with_the_latest(seen, 5_000)

    async def test_live_only_stream_is_conflated_and_the_greeting_echoes_the_options(self):
        async with Broker({**stream("live", None), "durable": False}) as broker:
            uri = broker.uri("live")
            async with websockets.connect(f"{uri}?conflate=s&every_ms=3000") as live, sc.publish(uri) as pub:
                greeting = json.loads(await live.recv())
                self.assertEqual((greeting["conflate"], greeting["every_ms"]), (["s"], 3000))
                await pub.send({"s": "a", "n": 0})
                self.assertEqual(json.loads(await live.recv())[2]["n"], 0)
                await pub.send_many([{"s": "ab"[n % 2], "n": n} for n in range(1, 101)])
                self.assertEqual([json.loads(await live.recv())[2]["n"] for _ in range(2)], [99, 100])
                # Pending rows are flushed before shutdown.
                await pub.send({"s": "a", "n": 101})
                await broker.stop()
                self.assertEqual(json.loads(await live.recv())[2]["n"], 101)
                with self.assertRaises(websockets.ConnectionClosed):
                    await live.recv()

    async def test_invalid_conflation_options_are_rejected(self):
        async with Broker(stream("r", A)) as broker:
            for query in ("conflate=nme", "conflate=", "every_ms=5"):
                with self.assertRaises(websockets.ConnectionClosed) as closed:
                    async with websockets.connect(f"{broker.uri('r')}?{query}") as refused:
                        await refused.recv()
                self.assertEqual(closed.exception.rcvd.code, 4400)

    async def test_subscribe_command_conflates_rows_beyond_max_replay(self):
        async with Broker(stream("r", A, max_replay=5)) as broker, sc.publish(broker.uri("r")) as pub:
            await pub.send_many([quote(n) for n in range(1, 501)])
            args = ["subscribe", f"{broker.uri('r')}?conflate=name", "--offset", "earliest", "--limit", str(KEYS)]
            done = subprocess.run([ADAPTER.program(), *args], capture_output=True, text=True, check=True, timeout=TIMEOUT_S)
            self.assertIn("over HTTP", done.stderr)
            self.assertEqual([json.loads(line)[0] for line in done.stdout.splitlines()], list(range(491, 501)))

    async def test_conflation_key_has_at_most_sixteen_columns(self):
        async with Broker(stream("live", None, durable=False)) as broker:
            await broker.attach("live", "?conflate=" + ",".join("abcdefghijklmnop"))
            with self.assertRaises(Closed) as closed:
                await broker.attach("live", "?conflate=" + ",".join("abcdefghijklmnopq"))
            self.assertEqual(closed.exception.code, 4400)

    async def test_feeds_share_one_memory_limit_for_pending_rows(self):
        """A single feed could hold these rows for its full one-minute interval."""
        streams = [stream(name, None, durable=False) for name in ("live", "idle")]
        async with Broker(*streams, args=["--cores", min(os.sched_getaffinity(0))]) as broker:
            names = ["live"] * 10 + ["idle"] * 50
            peers = [(await broker.attach(name, f"?conflate=s&every_ms={60_000 - n}"))[0] for n, name in enumerate(names)]
            await broker.publish("live", '{"s":0}')
            await peers[0].first()
            await broker.publish("live", *(json.dumps({"s": str(n) * 190_000}) for n in range(10)))
            self.assertEqual(json.loads(await asyncio.wait_for(peers[0].first(), 30))[2], {"s": "0" * 190_000})

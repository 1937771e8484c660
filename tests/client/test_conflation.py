"""Conflated subscriptions: the latest row of each key, in order, and no more of them than asked for."""

import asyncio
import json
import os
import subprocess
import time

import streamcast as sc
import websockets

from broker import A, ADAPTER, PATIENCE_S, Broker, Case, Closed, http, stream

KEYS = 10


def quote(n: int) -> dict:
    return {"id": n, "price": n + 0.5, "name": f"k{n % KEYS}"}


async def until(subscription, last: int) -> list:
    """Everything up to and with a row: the last of all is the latest of its key."""
    offsets = []
    while not offsets or offsets[-1] < last:
        offset, _, row = await subscription.recv()
        assert row["id"] == offset
        offsets.append(offset)
    return offsets


class Conflation(Case):
    def ends_with_the_latest(self, offsets: list, last: int, wanted=lambda n: True):
        self.assertEqual(offsets, sorted(set(offsets)))
        latest = {n % KEYS: n for n in range(1, last + 1) if wanted(n)}
        self.assertEqual({n % KEYS: n for n in offsets}, latest)

    async def test_who_asks_for_the_latest_rows_gets_them_live_and_replayed(self):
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
                # Others that join or leave may bring a few before their time.
                self.assertLessEqual(len(offsets), KEYS * (took / 0.2 + 12))
            async with sc.connect(uri, offset=1) as again:
                self.ends_with_the_latest(await until(again, 40_002), 40_002)

    async def test_a_row_after_a_pause_comes_at_once_and_the_next_in_time(self):
        async with Broker(stream("r", A)) as broker, sc.publish(broker.uri("r")) as pub:
            async with sc.connect(f"{broker.uri('r')}?conflate=name&every_ms=3000") as live:
                begun = time.monotonic()
                await pub.send(quote(1))
                self.assertEqual((await live.recv())[0], 1)
                # In one frame, so that their time cannot come between them.
                await pub.send_many([quote(n) for n in range(2, 32)])
                got = [(await live.recv())[0] for _ in range(KEYS)]
                self.assertEqual(got, list(range(22, 32)))
                self.assertGreaterEqual(time.monotonic() - begun, 3)

    async def test_who_joins_another_feed_brings_no_row_before_its_time(self):
        async with Broker(stream("r", A)) as broker, sc.publish(broker.uri("r")) as pub:
            uri = f"{broker.uri('r')}?conflate=name&every_ms=60000"
            async with sc.connect(uri) as live:
                for n in range(1, 32):
                    await pub.send(quote(n))
                    async with sc.connect(f"{broker.uri('r')}?conflate=id"):
                        pass
                # One that joins the same feed does.
                async with sc.connect(uri):
                    self.assertEqual(await until(live, 31), [1, *range(22, 32)])

    async def test_a_row_that_is_erased_while_it_waits_does_not_come(self):
        async with Broker(stream("r", A)) as broker, sc.publish(broker.uri("r")) as pub:
            uri = f"{broker.uri('r')}?conflate=name&every_ms=60000"
            async with sc.connect(uri) as live:
                await pub.send(quote(1))
                await until(live, 1)
                await pub.send_many([quote(2), quote(3)])
                answer = await http(broker.port, "POST", "/v1/streams/r/erasures", body=b'{"where":{"id":2}}')
                self.assertEqual(json.loads(answer.text)["erased"], 1)
                # One that joins brings what still waits.
                async with sc.connect(uri):
                    self.assertEqual(await until(live, 3), [3])

    async def test_who_resumes_misses_no_latest_row(self):
        async with Broker({**stream("r", A), "slow": "replay", "max_backlog": 50}) as broker:
            async with sc.publish(broker.uri("r")) as pub:
                seen, offset = [], 1
                for first in range(1, 5_001, 500):
                    await pub.send_many([quote(n) for n in range(first, first + 500)])
                    async with sc.connect(f"{broker.uri('r')}?conflate=name&every_ms=20", offset=offset) as live:
                        # It leaves in the middle of what there is.
                        seen += [(await live.recv())[0] for _ in range(KEYS // 2)]
                        offset = seen[-1] + 1
                async with sc.connect(f"{broker.uri('r')}?conflate=name", offset=offset) as live:
                    seen += await until(live, 5_000)
            self.ends_with_the_latest(seen, 5_000)

    async def test_a_live_only_stream_and_what_the_greeting_says(self):
        async with Broker({**stream("live", None), "durable": False}) as broker:
            uri = broker.uri("live")
            async with websockets.connect(f"{uri}?conflate=s&every_ms=3000") as live, sc.publish(uri) as pub:
                greeting = json.loads(await live.recv())
                self.assertEqual((greeting["conflate"], greeting["every_ms"]), (["s"], 3000))
                await pub.send({"s": "a", "n": 0})
                self.assertEqual(json.loads(await live.recv())[2]["n"], 0)
                await pub.send_many([{"s": "ab"[n % 2], "n": n} for n in range(1, 101)])
                self.assertEqual([json.loads(await live.recv())[2]["n"] for _ in range(2)], [99, 100])
                # What waits for its time goes out before the end.
                await pub.send({"s": "a", "n": 101})
                await broker.stop()
                self.assertEqual(json.loads(await live.recv())[2]["n"], 101)
                with self.assertRaises(websockets.ConnectionClosed):
                    await live.recv()

    async def test_a_column_that_is_not_there_is_refused(self):
        async with Broker(stream("r", A)) as broker:
            for query in ("conflate=nme", "conflate=", "every_ms=5"):
                with self.assertRaises(websockets.ConnectionClosed) as closed:
                    async with websockets.connect(f"{broker.uri('r')}?{query}") as refused:
                        await refused.recv()
                self.assertEqual(closed.exception.rcvd.code, 4400)

    async def test_the_command_conflates_what_lies_further_back_than_a_replay_reaches(self):
        async with Broker(stream("r", A, max_replay=5)) as broker, sc.publish(broker.uri("r")) as pub:
            await pub.send_many([quote(n) for n in range(1, 501)])
            words = ["subscribe", f"{broker.uri('r')}?conflate=name", "--offset", "earliest", "--limit", str(KEYS)]
            done = subprocess.run([ADAPTER.program(), *words], capture_output=True, text=True, check=True, timeout=PATIENCE_S)
            self.assertIn("over HTTP", done.stderr)
            self.assertEqual([json.loads(line)[0] for line in done.stdout.splitlines()], list(range(491, 501)))

    async def test_a_key_has_sixteen_columns_at_most(self):
        async with Broker(stream("live", None, durable=False)) as broker:
            await broker.attach("live", "?conflate=" + ",".join("abcdefghijklmnop"))
            with self.assertRaises(Closed) as closed:
                await broker.attach("live", "?conflate=" + ",".join("abcdefghijklmnopq"))
            self.assertEqual(closed.exception.code, 4400)

    async def test_many_feeds_share_the_memory_for_rows_that_wait(self):
        """Each alone could keep these rows for a minute."""
        async with Broker(stream("live", None, durable=False), args=["--cores", min(os.sched_getaffinity(0))]) as broker:
            peers = [(await broker.attach("live", f"?conflate=s&every_ms={60_000 - n}"))[0] for n in range(60)]
            await broker.publish("live", '{"s":0}')
            await peers[0].first()
            await broker.publish("live", *(json.dumps({"s": str(n) * 190_000}) for n in range(10)))
            self.assertEqual(json.loads(await asyncio.wait_for(peers[0].first(), 30))[2], {"s": "0" * 190_000})

"""Load shedding at `max_shard_backlog_bytes`, the limit on all feeds of a shard together."""

import asyncio
import json
from urllib.parse import quote

from support.broker import TIMEOUT_S, A, AsyncTestCase, Broker, row, rows, stream
from support.slow_subscribers import ONE_SHARD, StalledSubscriber, drain, peak_bytes

WIDE = "x" * 100_000


def own_filter(number: int, price: float = 0.5) -> str:
    """Returns a query that matches rows with this price and is unique to `number`, so it gets its own feed."""
    return "where=" + quote(json.dumps({"price": [price, -1.5 - number]}))


def named(name: str) -> str:
    return row(0, name)


async def shed(broker: Broker) -> float:
    return (await broker.metrics())['streamcast_shed_subscribers_total{shard="0"}']


class BacklogShedding(AsyncTestCase):
    def broker(self, **declared) -> Broker:
        return Broker(stream("r", A, **declared), args=ONE_SHARD, max_shard_backlog_bytes=32 << 20, keepalive_ping_s=600)

    async def stall(self, broker: Broker) -> list:
        """Stalls 40 feeds of 20 MB each, while one reading subscriber must receive every row."""
        stalled = [(await StalledSubscriber.open(broker, f"r?{own_filter(number)}"))[0] for number in range(40)]
        quick, _ = await broker.attach("r")
        publisher, _ = await broker.attach("r", "?publish")
        before = peak_bytes(broker)
        for _ in range(200):
            publisher.send(named(WIDE).encode())
            await asyncio.wait_for(asyncio.gather(publisher.first(), quick.first()), TIMEOUT_S)
        self.assertLess(peak_bytes(broker) - before, 200 << 20)
        self.assertEqual(await shed(broker), len(stalled))
        return stalled

    async def test_stalled_subscribers_with_distinct_filters_get_a_prefix_then_close_4429(self):
        for durable in (True, False):
            with self.subTest(durable=durable):
                async with self.broker(durable=durable) as broker:
                    for peer in (await self.stall(broker))[::13]:
                        StalledSubscriber.wake(peer)
                        offsets, end = await drain(peer)
                        self.assertEqual(offsets, [1 + at if durable else None for at in range(len(offsets))])
                        self.assertEqual(end.code, 4429)

    async def test_subscriber_is_dropped_before_max_memory_bytes_is_reached(self):
        async with Broker(stream("r", A), args=ONE_SHARD, max_memory_bytes=256 << 20, keepalive_ping_s=600) as broker:
            stalled, _ = await StalledSubscriber.open(broker, "r")
            for _ in range(24):
                await broker.publish("r", *[named(WIDE)] * 100)
            self.assertLess(peak_bytes(broker), 256 << 20)
            StalledSubscriber.wake(stalled)
            self.assertEqual((await drain(stalled))[1].code, 4429)

    async def test_shed_subscribers_continue_from_the_log_under_the_slow_replay_policy(self):
        async with self.broker(slow="replay") as broker:
            peer = (await self.stall(broker))[0]
            StalledSubscriber.wake(peer)
            self.assertEqual(await drain(peer, 200), (list(range(1, 201)), None))

    async def test_batch_matching_too_many_filters_is_replayed_from_the_log(self):
        """Also with `conflate=` on distinct keys. A subscriber that matches little of the batch stays in its feed."""
        batch = "[" + ",".join([*(named(f"{number}{WIDE}") for number in range(9)), row(1)]) + "]"
        for more in ("", "&conflate=name"):
            with self.subTest(more):
                async with self.broker() as broker:
                    peers = [(await broker.attach("r", f"?{own_filter(number)}{more}"))[0] for number in range(60)]
                    modest, _ = await broker.attach("r", f"?{own_filter(0, 1.5)}{more}")
                    await broker.publish("r", batch)
                    self.assertEqual(await drain(modest, 10), ([10], None))
                    self.assertEqual(await shed(broker), len(peers))
                    await broker.publish("r", rows(0, 1))
                    for got in await asyncio.gather(*(drain(peer, 11) for peer in peers)):
                        self.assertEqual(got, ([*range(1, 10), 11], None))

    async def test_rows_replaced_by_conflation_do_not_count_toward_the_limit(self):
        batch = "[" + ",".join([named(WIDE)] * 9) + "]"
        async with self.broker() as broker:
            peers = [(await broker.attach("r", f"?{own_filter(number)}&conflate=id"))[0] for number in range(60)]
            await broker.publish("r", batch)
            for got in await asyncio.gather(*(drain(peer, 9) for peer in peers)):
                self.assertEqual(got, ([9], None))
            self.assertEqual(await shed(broker), 0)

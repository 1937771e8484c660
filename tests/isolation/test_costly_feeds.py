"""Filtered feeds that take too much of a shard's time are shed, and other subscribers are unaffected."""

import asyncio
import json
from urllib.parse import quote

from security.auth_fixtures import AuthTestCase, basic
from support.broker import TIMEOUT_S, A, AsyncTestCase, Broker, http, metrics, parsed, stream, with_timeout
from support.slow_subscribers import ONE_SHARD, drain

BATCH_ROWS = 15_000
SHED = 'streamcast_shed_costly_subscribers_total{shard="0"}'


def first_of_batch(number: int) -> str:
    """Returns a filter, unique to `number`, that must be tested against every row and matches the first of a batch."""
    return "?where=" + quote(json.dumps({"price": {"gt": -number, "lt": 1}}))


async def publish_until_shed(broker: Broker, **options) -> int:
    """Returns the number of rows published."""
    publisher, _ = await broker.attach("r", "?publish", **options)
    # The index yields a filter for a price at its bound, so it spares no test.
    published, batch = 0, json.dumps([{"id": number, "price": 1 if number else 0.5} for number in range(BATCH_ROWS)]).encode()
    async with asyncio.timeout(4 * TIMEOUT_S):
        while not metrics((await http(broker.port, "GET", "/metrics", **options)).text)[SHED]:
            for _ in range(2):
                publisher.send(batch)
            for _ in range(2):
                assert "ok" in json.loads(await publisher.first())
            published += 2 * BATCH_ROWS
    return published


class ByPrincipal(AuthTestCase):
    def more_args(self) -> list[str]:
        return ONE_SHARD

    async def test_the_busiest_principal_continues_by_replay_and_misses_no_row(self):
        ann, ops = {"headers": basic("ann")}, {"headers": basic("ops")}
        modest, _ = await self.broker.attach("r", first_of_batch(999), **ops)
        costly = [(await self.broker.attach("r", first_of_batch(number), **ann))[0] for number in range(800)]
        published = await publish_until_shed(self.broker, **ops)
        expected = list(range(1, published, BATCH_ROWS))
        for peer in costly[3:]:
            peer.abort()
        for peer in [modest, *costly[:3]]:
            self.assertEqual(await drain(peer, expected[-1]), (expected, None))


class WithoutPolicy(AsyncTestCase):
    async def test_on_a_live_only_stream_costly_subscribers_get_4429_and_cheap_ones_stay(self):
        async with Broker(stream("r", A, durable=False), args=ONE_SHARD) as broker:
            cheap, _ = await broker.attach("r", "?where=" + quote('{"id":7}'))
            costly = [(await broker.attach("r", first_of_batch(number)))[0] for number in range(800)]
            published = await publish_until_shed(broker)
            received = []
            while len(received) < published // BATCH_ROWS:
                received += parsed(await with_timeout(cheap.take()))
            self.assertEqual({message[2]["id"] for message in received}, {7})
            drains = [asyncio.create_task(drain(peer)) for peer in costly]
            self.assertEqual((await next(asyncio.as_completed(drains)))[1].code, 4429)
            for task in drains:
                task.cancel()

    async def test_feeds_that_share_a_conflation_key_get_the_latest_rows(self):
        batch = json.dumps([{"id": number % 3, "price": number, "name": None} for number in range(100)])
        async with Broker(stream("r", A), args=ONE_SHARD) as broker:
            peers = [(await broker.attach("r", f"?conflate=id&every_ms={10 + number}"))[0] for number in range(8)]
            early, _ = await broker.attach("r", "?conflate=id&where=" + quote('{"price":{"lt":4}}'))
            await broker.publish("r", batch)
            for peer in peers:
                self.assertEqual(await drain(peer, 100, 0), ([98, 99, 100], None))
            self.assertEqual(await drain(early, 4, 0), ([2, 3, 4], None))

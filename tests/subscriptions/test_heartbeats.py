"""The `heartbeat_s` parameter: data messages on silent connections, for clients that cannot observe pings."""

import asyncio
import json

from support.broker import A, AsyncTestCase, Broker, Closed, row, stream, with_timeout

HEARTBEAT = b'{"heartbeat":true}'


class Heartbeats(AsyncTestCase):
    async def test_only_connections_that_ask_get_heartbeats(self):
        # Pings are sent as often as heartbeats, and must not count as activity.
        async with Broker(stream("r", A, exactly_once=True), stream("live"), keepalive_ping_s=1) as broker:
            plain, greeting = await broker.attach("r")
            self.assertNotIn("heartbeat_s", greeting)
            targets = [("r", ""), ("r", "&offset=0"), ("r", "&format=arrow"), ("r", "&publish"), ("r", "&publish&publisher=p"), ("live", "")]
            for peer, greeting in [await broker.attach(name, f"?heartbeat_s=1{query}") for name, query in targets]:
                self.assertEqual(greeting["heartbeat_s"], 1)
                for _ in range(2):
                    self.assertEqual(await with_timeout(peer.first()), HEARTBEAT)
            await broker.publish("r", row(1))
            self.assertEqual(json.loads(await plain.first())[0], 1)

    async def test_rows_suppress_heartbeats_unless_they_are_filtered_out(self):
        async with Broker(stream("r", A)) as broker:
            publisher, _ = await broker.attach("r", "?publish&heartbeat_s=3")
            busy, _ = await broker.attach("r", "?heartbeat_s=3")
            filtered, _ = await broker.attach("r", "?heartbeat_s=4&where=%7B%22id%22:0%7D")

            async def two_messages():
                return [await filtered.first(), await filtered.first()]

            silent = asyncio.create_task(with_timeout(two_messages()))
            while not silent.done():
                publisher.send(row(1).encode())
                self.assertNotIn(HEARTBEAT, [await publisher.first(), await busy.first()])
                await asyncio.sleep(0.05)
            self.assertEqual(await silent, [HEARTBEAT] * 2)

    async def test_invalid_intervals_are_refused(self):
        async with Broker(stream("r", A)) as broker:
            for value in ("", "0", "61", "1.5", "-1", "300"):
                with self.assertRaises(Closed) as refusal:
                    await broker.attach("r", f"?heartbeat_s={value}")
                self.assertEqual(refusal.exception.code, 4400)
                self.assertIn("heartbeat_s must be a number from 1 to 60", refusal.exception.reason)

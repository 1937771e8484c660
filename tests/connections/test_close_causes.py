"""Metrics and log lines for closed connections: each close is counted once, under its cause."""

import json
import time

from websockets import ConnectionClosed

from support.broker import TWO_CORES, A, AsyncTestCase, Broker, Closed, row, rows, stream, wait_for_metric
from support.slow_subscribers import WIDE, StalledSubscriber


class CloseCauses(AsyncTestCase):
    async def closed(self, broker: Broker, cause: str, count: int) -> None:
        await wait_for_metric(broker, f'cause="{cause}"', lambda found: found == count)

    async def test_dropped_subscriber_is_counted_once_as_too_slow(self):
        async with Broker(stream("r", A, max_backlog=64)) as broker:
            stalled, _ = await StalledSubscriber.open(broker, "r")
            await broker.publish("r", *(rows(i * 50, 50, WIDE) for i in range(160)))
            await self.closed(broker, "too_slow", 1)
            self.assertEqual((await broker.metrics())['streamcast_stream_subscribers{stream="r"}'], 1, "the subscriber was removed too early")
            stalled.abort()
            await wait_for_metric(broker, "streamcast_stream_subscribers", lambda found: found == 0)
            await self.closed(broker, "too_slow", 1)
            await self.closed(broker, "peer", 1)

    async def test_peer_that_aborts_after_a_protocol_close_is_counted_under_protocol(self):
        async with Broker(stream("r", A, max_message_bytes=1024)) as broker:
            publisher, _ = await broker.attach("r", "?publish")
            publisher.send(row(1, WIDE).encode())
            with self.assertRaises(Closed) as end:
                await publisher.take()
            self.assertEqual(end.exception.code, 1009)
            publisher.abort()
            await self.closed(broker, "protocol", 1)
            await self.closed(broker, "peer", 0)

    async def test_row_too_large_for_a_subscriber_is_logged_with_a_rate_limit(self):
        import streamcast

        async with Broker(stream("r", A), args=TWO_CORES, max_row_bytes="2MiB") as broker:
            # The row just fits the inbound limit; its outbound frame is larger.
            await broker.publish("r", row(1, "x" * ((1 << 20) - len(row(1, "")))))
            async with streamcast.connect(broker.uri("r"), offset=streamcast.EARLIEST, max_size=2 << 20) as subscriber:
                await subscriber.recv()
            await self.closed(broker, "peer", 2)
            self.assertNotIn("closed with 1009", broker.log_path.read_text())
            started_at = time.monotonic()
            for _ in range(3):
                with self.assertRaises(ConnectionClosed) as end:
                    async with streamcast.connect(broker.uri("r"), offset=streamcast.EARLIEST) as subscriber:
                        await subscriber.recv()
                self.assertEqual(end.exception.sent.code, 1009)
            await self.closed(broker, "peer", 5)
            logged = [json.loads(line)["stream"] for line in broker.log_path.read_text().splitlines() if "closed with 1009" in line]
            self.assertEqual(set(logged), {"r"})
            self.assertLessEqual(len(logged), 1 + (time.monotonic() - started_at) // 60)

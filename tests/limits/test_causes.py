"""Connections that the broker ends are counted, when it does and by its reason: docs/operations.md says to alert on that."""

import asyncio
import json
import time
import unittest

from websockets import ConnectionClosed

from broker import A, PATIENCE_S, TWO_CORES, Broker, Case, Closed, row, rows, stream
from test_backlog import WIDE, Stalled


async def comes_to(broker: Broker, name: str, is_it) -> float:
    """Waits until the sum of the series that have `name` in theirs is as wanted; that sum."""
    found = None
    try:
        async with asyncio.timeout(PATIENCE_S):
            while not is_it(found := sum(value for key, value in (await broker.metrics()).items() if name in key)):
                await asyncio.sleep(0.05)
    except TimeoutError:
        raise AssertionError(f"{name} stays at {found}") from None
    return found


class Causes(Case):
    async def closed(self, broker: Broker, cause: str, count: int) -> None:
        await comes_to(broker, f'cause="{cause}"', lambda found: found == count)

    async def test_a_subscriber_counts_when_it_is_dropped_and_not_again_when_it_is_killed(self):
        async with Broker(stream("r", A, max_backlog=64)) as broker:
            stalled, _ = await Stalled.open(broker, "r")
            await broker.publish("r", *(rows(i * 50, 50, WIDE) for i in range(160)))
            await self.closed(broker, "too_slow", 1)
            self.assertEqual((await broker.metrics())['streamcast_stream_subscribers{stream="r"}'], 1, "it is not let go yet")
            stalled.abort()
            await comes_to(broker, "streamcast_stream_subscribers", lambda found: found == 0)
            await self.closed(broker, "too_slow", 1)
            await self.closed(broker, "peer", 1)

    async def test_who_is_sent_away_and_goes_without_a_word_has_not_left_by_itself(self):
        async with Broker(stream("r", A, max_message_bytes=1024)) as broker:
            publisher, _ = await broker.attach("r", "?publish")
            publisher.send(row(1, WIDE).encode())
            with self.assertRaises(Closed) as end:
                await publisher.take()
            self.assertEqual(end.exception.code, 1009)
            publisher.abort()
            await self.closed(broker, "protocol", 1)
            await self.closed(broker, "peer", 0)

    async def test_the_log_tells_of_a_row_that_is_too_large_for_a_subscriber(self):
        import streamcast

        async with Broker(stream("r", A), args=TWO_CORES) as broker:
            # It may come in, and grows on its way out.
            await broker.publish("r", row(1, "x" * ((1 << 20) - len(row(1, "")))))
            async with streamcast.connect(broker.uri("r"), offset=streamcast.EARLIEST, max_size=2 << 20) as subscriber:
                await subscriber.recv()
            await self.closed(broker, "peer", 2)
            self.assertNotIn("too large", broker.log_path.read_text())
            began = time.monotonic()
            for _ in range(3):
                with self.assertRaises(ConnectionClosed) as end:
                    async with streamcast.connect(broker.uri("r"), offset=streamcast.EARLIEST) as subscriber:
                        await subscriber.recv()
                self.assertEqual(end.exception.sent.code, 1009)
            await self.closed(broker, "peer", 5)
            told = [json.loads(line)["stream"] for line in broker.log_path.read_text().splitlines() if "too large" in line]
            self.assertEqual(set(told), {"r"})
            self.assertLessEqual(len(told), 1 + (time.monotonic() - began) // 60)


if __name__ == "__main__":
    unittest.main()

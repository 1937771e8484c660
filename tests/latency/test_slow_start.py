"""During TCP slow start a distant subscriber's socket fills up however fast it reads. The broker allows a grace period."""

import asyncio
import json
import signal
import socket

import websockets

from latency.link import REMOTE_HOST, delayed_link
from support.broker import TIMEOUT_S, A, AsyncTestCase, Broker, rows, stream

#: In total, four times the capacity of a new socket's send buffer.
COUNT, TEXT = 1_000, "x" * 300
BACKLOG = {"max_backlog": 100}


async def has_dropped(broker: Broker) -> bool:
    return any("too_slow" in name and value for name, value in (await broker.metrics()).items())


class SlowStartGrace(AsyncTestCase):
    def setUp(self):
        self.enterContext(delayed_link())

    async def subscriber(self, broker: Broker, **options):
        connecting = websockets.connect(f"ws://{REMOTE_HOST}:{broker.port}/r", proxy=None, compression=None, open_timeout=TIMEOUT_S, ping_interval=None, **options)
        peer = await connecting
        self.addCleanup(peer.transport.abort)
        await peer.recv()
        return peer

    async def stalled(self, broker: Broker):
        small = socket.socket()
        small.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
        small.connect((REMOTE_HOST, broker.port))
        peer = await self.subscriber(broker, sock=small)
        peer.transport.pause_reading()
        return peer

    async def read(self, peer, most: int) -> tuple[list[int], int | None]:
        """Reads up to `most` rows. Returns their ids, and the close code if the connection closed first."""
        ids = []
        try:
            while len(ids) < most:
                ids.append(json.loads(await asyncio.wait_for(peer.recv(), TIMEOUT_S))[2]["id"])
        except websockets.ConnectionClosed as closed:
            return ids, closed.rcvd and closed.rcvd.code
        return ids, None

    async def burst(self, broker: Broker, first: int) -> None:
        """Publishes COUNT rows in batches that each fit the backlog limit."""
        for start in range(first, first + COUNT, 50):
            await broker.publish("r", rows(start, 50, TEXT))

    async def test_burst_does_not_drop_a_reading_subscriber(self):
        for durable in True, False:
            with self.subTest(durable=durable):
                async with Broker(stream("r", A, durable=durable, limits=BACKLOG)) as broker:
                    reading = asyncio.create_task(self.read(await self.subscriber(broker), COUNT))
                    await self.burst(broker, 0)
                    self.assertEqual(await reading, (list(range(COUNT)), None))

    async def test_stalled_subscriber_is_dropped_after_the_grace_period(self):
        async with Broker(stream("r", A, limits=BACKLOG)) as broker:
            peer = await self.stalled(broker)
            await self.burst(broker, 0)
            await self.burst(broker, COUNT)
            for count in range(2 * COUNT, 2 * COUNT + TIMEOUT_S * 10):
                await broker.publish("r", rows(count, 1))
                if await has_dropped(broker):
                    break
                await asyncio.sleep(0.1)
            else:
                self.fail("the subscriber was not dropped")
            peer.transport.resume_reading()
            ids, code = await self.read(peer, count)
            self.assertEqual((ids, code), (list(range(len(ids))), 4429))

    async def test_no_grace_period_beyond_max_backlog_bytes(self):
        """Uses a live stream: on a durable one, the subscriber could switch to a replay instead of being dropped."""
        async with Broker(stream("r", A, durable=False, limits=BACKLOG), max_backlog_bytes=2 << 20) as broker:
            await self.stalled(broker)
            # Twice the combined capacity of the feed and the socket.
            for start in range(0, 1_200, 10):
                await broker.publish("r", rows(start, 10, "x" * 10_000))
            self.assertTrue(await has_dropped(broker))

    async def test_shutdown_delivers_acknowledged_rows(self):
        async with Broker(stream("r", A), stop_timeout_s=TIMEOUT_S) as broker:
            reading = asyncio.create_task(self.read(await self.subscriber(broker), COUNT + 1))
            await broker.publish("r", rows(0, COUNT, TEXT))
            broker.signal(signal.SIGTERM)
            self.assertEqual(await reading, (list(range(COUNT)), 1001))

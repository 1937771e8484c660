"""The socket of a far subscriber is full while TCP gathers speed, however fast it reads."""

import asyncio
import json
import signal
import socket

import websockets
from broker import A, PATIENCE_S, Broker, Case, rows, stream
from link import FAR, open_link

#: Four times what a new socket takes.
COUNT, TEXT = 1_000, "x" * 300
BACKLOG = {"max_backlog": 100}


async def has_dropped(broker: Broker) -> bool:
    return any("too_slow" in name and value for name, value in (await broker.metrics()).items())


class Far(Case):
    def setUp(self):
        open_link()

    async def subscriber(self, broker: Broker, **how):
        connecting = websockets.connect(f"ws://{FAR}:{broker.port}/r", proxy=None, compression=None, open_timeout=PATIENCE_S, ping_interval=None, **how)
        peer = await connecting
        self.addCleanup(peer.transport.abort)
        await peer.recv()
        return peer

    async def stalled(self, broker: Broker):
        small = socket.socket()
        small.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
        small.connect((FAR, broker.port))
        peer = await self.subscriber(broker, sock=small)
        peer.transport.pause_reading()
        return peer

    async def read(self, peer, most: int) -> tuple[list[int], int | None]:
        """The ids of rows, and the code of a close that comes before there are as many."""
        ids = []
        try:
            while len(ids) < most:
                ids.append(json.loads(await asyncio.wait_for(peer.recv(), PATIENCE_S))[2]["id"])
        except websockets.ConnectionClosed as closed:
            return ids, closed.rcvd and closed.rcvd.code
        return ids, None

    async def burst(self, broker: Broker, first: int) -> None:
        """Batches that the backlog has room for, one commit each."""
        for start in range(first, first + COUNT, 50):
            await broker.publish("r", rows(start, 50, TEXT))

    async def test_a_burst_does_not_drop_one_that_reads(self):
        for durable in True, False:
            with self.subTest(durable=durable):
                async with Broker(stream("r", A, durable=durable, limits=BACKLOG)) as broker:
                    reading = asyncio.create_task(self.read(await self.subscriber(broker), COUNT))
                    await self.burst(broker, 0)
                    self.assertEqual(await reading, (list(range(COUNT)), None))

    async def test_one_that_does_not_read_is_dropped_when_its_time_is_over(self):
        async with Broker(stream("r", A, limits=BACKLOG)) as broker:
            peer = await self.stalled(broker)
            await self.burst(broker, 0)
            await self.burst(broker, COUNT)
            for count in range(2 * COUNT, 2 * COUNT + PATIENCE_S * 10):
                await broker.publish("r", rows(count, 1))
                if await has_dropped(broker):
                    break
                await asyncio.sleep(0.1)
            else:
                self.fail("it stays")
            peer.transport.resume_reading()
            ids, code = await self.read(peer, count)
            self.assertEqual((ids, code), (list(range(len(ids))), 4429))

    async def test_it_has_no_such_time_for_more_than_max_backlog_bytes(self):
        """Without a log, to which it would be sent if its socket had just got room at that moment."""
        async with Broker(stream("r", A, durable=False, limits=BACKLOG), max_backlog_bytes=2 << 20) as broker:
            await self.stalled(broker)
            # Twice as much as its feed and its socket can have together.
            for start in range(0, 1_200, 10):
                await broker.publish("r", rows(start, 10, "x" * 10_000))
            self.assertTrue(await has_dropped(broker))

    async def test_a_stop_sends_what_was_acknowledged_before_it(self):
        async with Broker(stream("r", A), stop_timeout_s=PATIENCE_S) as broker:
            reading = asyncio.create_task(self.read(await self.subscriber(broker), COUNT + 1))
            await broker.publish("r", rows(0, COUNT, TEXT))
            broker.signal(signal.SIGTERM)
            self.assertEqual(await reading, (list(range(COUNT)), 1001))

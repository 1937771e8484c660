"""permessage-deflate: subscribers share compressed frames whenever they join, and get the same rows as without compression."""

import asyncio
import contextlib
import zlib

import streamcast as sc
import websockets
from websockets.frames import Opcode

from harness.ws import Conn
from support.broker import TIMEOUT_S, A, AsyncTestCase, Broker, row, rows, stream

COUNT = 3_000
OFFER = {"Sec-WebSocket-Extensions": "permessage-deflate"}


def tick(n: int) -> dict:
    return {"id": n, "price": n + 0.5, "name": "odd" if n % 2 else "even"}


async def taken(subscription, until: int = COUNT) -> list:
    """Returns all rows up to and including offset `until`."""
    rows = []
    while not rows or rows[-1][0] < until:
        rows.append(await subscription.recv())
    return rows


class PermessageDeflate(AsyncTestCase):
    async def test_compressed_subscribers_get_the_same_rows(self):
        async with Broker(stream("r", A), compression=True) as broker, contextlib.AsyncExitStack() as stack:
            uri = broker.uri("r")
            enter = stack.enter_async_context
            pub = await enter(sc.publish(uri, compression="deflate"))
            plain = asyncio.create_task(taken(await enter(sc.connect(uri))))
            readers = []
            for first in range(1, COUNT + 1, 100):
                # Live, replaying and filtered subscribers all join mid-stream.
                deflated = {"compression": "deflate"}
                readers.append((first, lambda n: True, taken(await enter(sc.connect(uri, **deflated)))))
                if first % 500 == 1:
                    readers.append((1, lambda n: True, taken(await enter(sc.connect(uri, offset=1, **deflated)))))
                    even = await enter(sc.connect(uri, where={"name": "even"}, **deflated))
                    readers.append((first, lambda n: n % 2 == 0, taken(even)))
                readers = [(first, wanted, asyncio.ensure_future(reading)) for first, wanted, reading in readers]
                for i in range(first, first + 100, 10):
                    await pub.send_many([tick(n) for n in range(i, i + 10)])
            everything = await plain
            self.assertEqual([offset for offset, _, _ in everything], list(range(1, COUNT + 1)))
            for first, wanted, reading in readers:
                self.assertEqual(await reading, [r for r in everything[first - 1:] if wanted(r[0])])
            counted = await broker.metrics()
            created, read = (counted[f'streamcast_deflate_{what}_bytes_total{{shard="0"}}'] for what in ("output", "read"))
            self.assertLess(2 * created, read)

    async def test_slow_compressed_subscriber_catches_up_from_the_log(self):
        slow = {**stream("r", A), "slow": "replay", "max_backlog": 100}
        # A client that is not reading handles no pings or pongs, so disable keepalive on both sides.
        async with Broker(slow, compression=True, keepalive_ping_s=600) as broker:
            uri = broker.uri("r")
            async with sc.connect(uri, compression="deflate", ping_interval=None) as late, sc.publish(uri) as pub:
                for i in range(1, 200_001, 1_000):
                    await pub.send_many([tick(n) for n in range(i, i + 1_000)])
                got = [(await late.recv())[0] for _ in range(200_000)]
                self.assertEqual(got, list(range(1, 200_001)))

    async def test_replay_that_falls_behind_the_stream_stops_compressing(self):
        """The filter leaves so little of each page that the subscriber always waits for the next one."""
        async with Broker(stream("r", A, slow="replay", max_backlog=4, max_replay=None), compression=True) as broker:
            await broker.publish("r", *[rows(0, 5_000)] * 100)
            publisher, _ = await broker.attach("r", "?publish")

            async def replay(live: int) -> list[bool]:
                """Returns which frames of a replay are compressed when `live` rows are published after the greeting."""
                peer = await Conn.open(broker.port, "/r?offset=1&where=%7B%22id%22:7%7D", OFFER)
                await peer.recv()
                for _ in range(live):
                    publisher.send(row(7).encode())
                compressed = []
                for _ in range(100):
                    head, length = await peer.reader.readexactly(2)
                    await peer.reader.readexactly(length)
                    compressed.append(bool(head & 0x40))
                peer.writer.close()
                return compressed

            self.assertTrue(any((await replay(0))[-5:]))
            # A replay can finish before any live row is committed. Such an attempt is inconclusive and is not counted.
            replays = 0
            async with asyncio.timeout(TIMEOUT_S):
                while replays < 10:
                    answered = len(publisher.frames)
                    if not any((await replay(10))[-5:]):
                        return
                    replays += len(publisher.frames) > answered
            self.fail("the whole message was compressed")

    async def test_rows_published_during_a_replay_are_compressed_too(self):
        """Otherwise a link that can carry the stream only in compressed form would never catch up."""
        self.assertGreater(await self.compressed_behind_a_replay(""), 0.9)

    async def test_conflated_rows_published_during_a_replay_are_not_compressed(self):
        self.assertEqual(await self.compressed_behind_a_replay("&conflate=id&every_ms=1"), 0)

    async def compressed_behind_a_replay(self, query: str) -> float:
        """Returns the compressed fraction of the rows published while a long replay was stalled."""
        old, live = 400_000, 4_000
        async with Broker(stream("r", A, max_replay=None), compression=True, keepalive_ping_s=600) as broker:
            await broker.publish("r", *(rows(first, 5_000) for first in range(0, old, 5_000)))
            peer = await Conn.open(broker.port, f"/r?offset=1{query}", OFFER, rcvbuf=4096)
            await peer.recv()
            await broker.publish("r", rows(old, live))
            inflate, compressed = zlib.decompressobj(-15), []
            for offset in range(1, old + live + 1):
                head, length = await peer.reader.readexactly(2)
                frame = await peer.reader.readexactly(length)
                compressed.append(bool(head & 0x40))
                frame = inflate.decompress(frame + b"\0\0\xff\xff") if compressed[-1] else frame
                self.assertTrue(frame.startswith(b"[%d," % offset), frame)
            peer.writer.close()
            return sum(compressed[old:]) / live

    async def test_compression_is_negotiated_only_for_subscribers_and_only_if_enabled(self):
        for configured in (False, True):
            async with Broker(stream("r", A), compression=configured) as broker:
                uri = broker.uri("r")
                async with websockets.connect(uri) as subscriber, websockets.connect(f"{uri}?publish") as publisher:
                    self.assertEqual([e.name for e in subscriber.protocol.extensions],
                                     ["permessage-deflate"] if configured else [])
                    self.assertEqual(publisher.protocol.extensions, [])
                    await subscriber.recv()
                    # Messages from a subscriber are discarded, compressed or not.
                    await subscriber.send("hello " * 100)
                    await publisher.send('{"id": 1}')

    async def test_a_compressed_control_frame_ends_the_connection(self):
        async with Broker(stream("r", A), compression=True) as broker:
            async with websockets.connect(broker.uri("r")) as subscriber:
                await subscriber.recv()
                # RSV1 belongs to the first frame of a message (RFC 7692 section 6).
                frame = bytes([0xC0 | Opcode.PING, 0x80, 0, 0, 0, 0])
                subscriber.transport.write(frame)
                with self.assertRaises(websockets.ConnectionClosed) as closed:
                    await subscriber.recv()
                self.assertEqual(closed.exception.rcvd.code, 1002)

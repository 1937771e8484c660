"""Publishers that never pause: backpressure when shards fall behind, and shutdown under load."""

import asyncio
import itertools
import json
import os
import select
import signal
import socket
import struct

from harness import ws
from support.broker import TIMEOUT_S, A, AsyncTestCase, Broker, Closed, eventually, row, rows, stream

CORES = sorted(os.sched_getaffinity(0))[:2]
SHARDS = {
    "one shard": ["--cores", CORES[0]],
    "a shard on each core": ["--cores", ",".join(map(str, CORES)), "--writer-core", CORES[-1]],
}


async def bare(broker: Broker, query: str = "") -> socket.socket:
    """Returns the raw socket of a connection to `r` after its greeting."""
    peer, _ = await broker.attach("r", query)
    taken = peer.transport.get_extra_info("socket").dup()
    peer.transport.close()
    return taken


def flood(publisher: socket.socket, readers: list[socket.socket], payload: bytes, frames: int) -> int:
    """Publishes as fast as the broker reads, until all is delivered or a reader is closed.

    Returns the lowest byte count of any reader. Readers discard their data before every send, so they keep up on any machine.
    """
    frame = memoryview(struct.pack("!BBQI", 0x81, 0xFF, len(payload), 0) + payload)
    got, sent, nowhere = dict.fromkeys(readers, 0), 0, bytearray(64 << 20)
    while min(got.values()) < frames * len(payload):
        readable, writable, _ = select.select(readers, [publisher] if sent < frames * len(frame) else [], [], TIMEOUT_S)
        counts = {reader: reader.recv_into(nowhere, 0, socket.MSG_TRUNC) for reader in readable}
        if not (readable or writable) or 0 in counts.values():
            break
        got |= {reader: got[reader] + count for reader, count in counts.items()}
        if writable:
            sent += publisher.send(frame[sent % len(frame) :])
    return min(got.values())


async def publish_on(peer, frame: str, acknowledged: list) -> None:
    """Keeps several frames in flight until the connection is closed."""
    try:
        for sent in itertools.count():
            peer.send(frame.encode())
            if sent >= 4:
                acknowledged += json.loads(await peer.first())["ok"]
    except Closed:
        pass


async def count_rows(peer) -> tuple[int, int | None]:
    """Returns the number of frames received before the close, and the close code."""
    count = 0
    try:
        while True:
            count += len(await peer.take())
    except Closed as end:
        return count, end.code


class PublisherFloods(AsyncTestCase):
    async def flooded(self, broker: Broker, readers: int, frames: int) -> None:
        sockets = [await bare(broker, query) for query in ["?publish", *[""] * readers]]
        for each in sockets:
            self.addCleanup(each.close)
        payload = rows(0, 5, "x" * 100_000).encode()
        self.assertGreaterEqual(await asyncio.to_thread(flood, sockets[0], sockets[1:], payload, frames), frames * len(payload))

    async def test_live_only_publishers_are_throttled_by_shards_but_not_by_subscribers(self):
        for name, args in SHARDS.items():
            with self.subTest(name):
                async with Broker(stream("r", A, durable=False), args=args, max_backlog_bytes=64 << 20, keepalive_ping_s=600) as broker:
                    stalled, _ = await broker.attach("r", receive_buffer=4096)
                    stalled.transport.pause_reading()
                    await self.flooded(broker, readers=20, frames=300)
                    stalled.transport.resume_reading()
                    self.assertEqual((await asyncio.wait_for(count_rows(stalled), TIMEOUT_S))[1], 4429)

    async def test_subscriber_behind_because_of_the_brokers_own_sends_continues_from_the_log(self):
        """The second row arrives before much of the first is sent, although the first fits into a socket buffer."""
        settings = {"max_backlog_bytes": 1 << 20, "keepalive_ping_s": 600}  # a ping would flush data that was wrongly left unsent
        async with Broker(stream("r", A, group_commit=False), args=SHARDS["one shard"], **settings) as broker:
            peers = [(await broker.attach("r"))[0] for _ in range(100)]
            await broker.publish("r", *(row(i, "x" * 800_000) for i in range(2)))
            await broker.publish("r", row(2))
            for peer in peers:
                offsets = [json.loads(await asyncio.wait_for(peer.first(), TIMEOUT_S))[0] for _ in range(3)]
                self.assertEqual(offsets, [1, 2, 3])

    async def test_subscribers_receive_every_acknowledged_row_before_shutdown(self):
        for (name, args), durable, attempt in itertools.product(SHARDS.items(), (True, False), range(3)):
            with self.subTest(name, durable=durable, attempt=attempt):
                async with Broker(stream("r", A, durable=durable), args=args, stop_timeout_s=TIMEOUT_S) as broker:
                    reading = [asyncio.create_task(count_rows((await broker.attach("r"))[0])) for _ in range(6)]
                    publishers = [(await broker.attach("r", "?publish"))[0] for _ in range(6)]
                    acknowledged: list = []
                    publishing = asyncio.gather(*(publish_on(peer, row(1), acknowledged) for peer in publishers))
                    await eventually(lambda: len(acknowledged) > 200, "rows")
                    broker.signal(signal.SIGTERM)
                    async with asyncio.timeout(TIMEOUT_S):
                        await publishing
                        self.assertEqual(await asyncio.gather(*reading), [(len(acknowledged), 1001)] * 6)

    async def test_half_closed_peer_with_a_full_socket_does_not_make_the_shard_spin(self):
        async with Broker(stream("r", A, durable=False), args=SHARDS["one shard"]) as broker:

            async def turns() -> float:
                return sum(count for name, count in (await broker.metrics()).items() if "loop_iterations_total" in name)

            peer, _ = await broker.attach("r", receive_buffer=4096)
            peer.transport.pause_reading()
            await broker.publish("r", *[row(1, "x" * 1_000_000)] * 10)
            await asyncio.sleep(0.5)
            taken = self.enterContext(peer.transport.get_extra_info("socket").dup())
            peer.transport.close()
            taken.send(b"\x88\x82\0\0\0\0\x03\xe8")
            taken.shutdown(socket.SHUT_WR)
            before = await turns()
            await asyncio.sleep(2)
            self.assertLess(await turns() - before, 1_000)
            taken.settimeout(TIMEOUT_S)
            self.assertEqual(b"".join(iter(lambda: taken.recv(1 << 20), b""))[-4:], b"\x88\x02\x03\xe8")

    async def test_shutdown_does_not_wait_for_one_fsync_per_queued_frame(self):
        async with Broker(stream("r", A, group_commit=False, max_in_flight=4096, max_backlog=100_000)) as broker:
            reading = asyncio.create_task(count_rows((await broker.attach("r"))[0]))
            publishers = [(await broker.attach("r", "?publish"))[0] for _ in range(15)]
            for peer in publishers:
                peer.transport.write(ws.frame(ws.TEXT, row(1).encode()) * 4_000)
            await eventually(lambda: publishers[0].frames, "answers")
            await asyncio.sleep(0.5)
            broker.signal(signal.SIGTERM)
            async with asyncio.timeout(TIMEOUT_S):
                answers, codes = zip(*await asyncio.gather(*map(count_rows, publishers)))
                self.assertEqual((await reading, set(codes)), ((sum(answers), 1001), {1001}))
            self.assertEqual(await asyncio.to_thread(broker.process.wait, TIMEOUT_S), 0)

    async def test_lagging_live_only_subscriber_gets_its_backlog_at_shutdown(self):
        async with Broker(stream("r", A, durable=False), stop_timeout_s=TIMEOUT_S) as broker:
            peer, _ = await broker.attach("r", receive_buffer=4096)
            peer.transport.pause_reading()
            await broker.publish("r", *[rows(0, 90, "x" * 10_000)] * 14)
            peer.transport.resume_reading()
            await peer.first()
            broker.signal(signal.SIGTERM)
            self.assertEqual(await asyncio.wait_for(count_rows(peer), TIMEOUT_S), (90 * 14 - 1, 1001))

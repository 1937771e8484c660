"""Publisher limits: `max_inbound`, `max_inbound_bytes`, `max_in_flight`, `max_message_bytes` and `transport_max_bytes`."""

import asyncio
import contextlib
import fcntl
import json
import signal
import socket
import struct
import termios

from harness.ws import CONT, PING, PONG, TEXT, frame
from support.broker import TIMEOUT_S, TWO_CORES, A, AsyncTestCase, Broker, Closed, Conn, row, rows, stream


def unacknowledged(writer: asyncio.StreamWriter) -> int:
    return struct.unpack("i", fcntl.ioctl(writer.get_extra_info("socket").fileno(), termios.TIOCOUTQ, bytes(4)))[0]


class InboundLimits(AsyncTestCase):
    async def flood(self, broker: Broker, name: str, publishers: int, frames: int, batch: int) -> list[int]:
        """Publishes from all publishers at once without waiting for replies. Returns all assigned offsets."""
        texts = [rows(0, batch)] * frames
        replies = await asyncio.gather(*(broker.publish(name, *texts) for _ in range(publishers)))
        self.assertTrue(all("ok" in reply for answers in replies for reply in answers))
        return [offset for answers in replies for reply in answers for offset in reply["ok"]]

    async def test_partial_message_does_not_wait_for_a_delayed_tcp_ack(self):
        """A client without TCP_NODELAY sends its second segment only after the first is acknowledged."""
        async with Broker(stream("r"), stream("quiet"), args=TWO_CORES) as broker:
            conn, other = [await Conn.open(broker.port, "/r?publish") for _ in range(2)]
            await conn.recv(TIMEOUT_S)
            await other.recv(TIMEOUT_S)

            async def ask(who: Conn, data: bytes) -> None:
                who.writer.write(data)
                self.assertEqual((await who.recv(TIMEOUT_S)).text, '{"ok":[null]}')

            whole = frame(TEXT, b"{}")
            fragments = (frame(TEXT, b"{", fin=False), frame(CONT, b"}"))
            for first, rest in [(frame(PONG, b""), whole), (whole[:6], whole[6:]), fragments]:
                # Prompt replies switch the kernel to delayed ACKs.
                for _ in range(20):
                    await ask(conn, whole)
                conn.writer.write(first)
                # After two round trips on another connection, the only shard has processed the first segment.
                for _ in range(2):
                    await ask(other, whole)
                self.assertEqual(unacknowledged(conn.writer), 0)
                await ask(conn, rest)
            conn.abort()

            # A subscriber's messages get no reply either, so a delayed ACK would stall its next ping or close.
            conn = await Conn.open(broker.port, "/quiet")
            await conn.recv(TIMEOUT_S)
            for _ in range(20):
                conn.writer.write(frame(PING, b""))
                self.assertEqual((await conn.recv(TIMEOUT_S)).kind, "pong")
            conn.writer.write(whole)
            for _ in range(2):
                await ask(other, whole)
            self.assertEqual(unacknowledged(conn.writer), 0, "a subscriber's message was not ACKed promptly")
            conn.abort()
            other.abort()

            async def request(who: tuple, data: bytes) -> None:
                who[1].write(data)
                await asyncio.wait_for(who[0].readuntil(b'{"status":"ok"}'), TIMEOUT_S)

            # Repeat the check for the HTTP thread.
            conn, other = [await asyncio.open_connection("127.0.0.1", broker.port) for _ in range(2)]
            whole = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n"
            for _ in range(20):
                await request(conn, whole)
            conn[1].write(whole[:-2])
            for _ in range(2):
                await request(other, whole)
            self.assertEqual(unacknowledged(conn[1]), 0, "an HTTP request was not ACKed promptly")
            await request(conn, whole[-2:])
            conn[1].close()
            other[1].close()

    async def test_max_inbound_throttles_without_rejecting(self):
        async with Broker(stream("r", A, max_inbound=20)) as broker:
            offsets = await self.flood(broker, "r", publishers=6, frames=200, batch=5)
            self.assertEqual(sorted(offsets), list(range(1, 6001)))

    async def test_backpressured_bytes_are_reported_in_metrics(self):
        async with Broker(stream("r", A, max_inbound=20)) as broker:

            async def held() -> float:
                figures = await broker.metrics()
                return sum(figure for name, figure in figures.items() if name.startswith("streamcast_backpressured_bytes"))

            most = 0
            async with asyncio.timeout(4 * TIMEOUT_S):
                while not most:
                    flood = asyncio.create_task(self.flood(broker, "r", publishers=6, frames=400, batch=10))
                    while not flood.done():
                        most = max(most, await held())
                        await asyncio.sleep(0.05)
                    await flood
                self.assertLessEqual(most, 6 * len(rows(0, 10)), "more than one frame per publisher was queued")
                while await held():
                    await asyncio.sleep(0.1)

    async def test_batch_larger_than_max_inbound_is_accepted(self):
        async with Broker(stream("r", A, max_inbound=20)) as broker:
            offsets = await self.flood(broker, "r", publishers=3, frames=10, batch=100)
            self.assertEqual(sorted(offsets), list(range(1, 3001)))

    async def test_large_frame_is_not_starved_by_small_ones(self):
        for bound, settings, short, long in [
            (dict(max_inbound=40), {}, row(1), rows(0, 100)),
            ({}, dict(max_inbound_bytes=1 << 20), row(1, "x" * 20_000), row(2, "x" * 1_000_000)),
        ]:
            with self.subTest(bound or settings):
                async with Broker(stream("r", A, group_commit=False, **bound), **settings) as broker:
                    others = [(await broker.attach("r", "?publish"))[0] for _ in range(2)]

                    async def resume(peer) -> None:
                        for _ in range(2_000 if bound else 200):
                            peer.send(short.encode())
                        while True:
                            for _ in await peer.take():
                                peer.send(short.encode())

                    busy = [asyncio.create_task(resume(peer)) for peer in others]
                    try:
                        await asyncio.sleep(0.2)
                        async with asyncio.timeout(TIMEOUT_S):
                            self.assertIn("ok", (await broker.publish("r", long))[0])
                        self.assertFalse(any(task.done() for task in busy), "a busy publisher finished early")
                    finally:
                        for task, peer in zip(busy, others):
                            task.cancel()
                            peer.close()

    async def test_max_inbound_bytes_throttles_without_rejecting(self):
        async with Broker(stream("r", A), stream("s", A), max_inbound_bytes=1 << 20) as broker:
            before = broker.resident_bytes()
            wide = [row(i, "x" * 200_000) for i in range(50)]
            answers = await asyncio.gather(*(broker.publish(name, *wide) for name in "rsrs"))
            self.assertTrue(all("ok" in reply for replies in answers for reply in replies))
            self.assertLess(broker.resident_bytes() - before, 96 << 20)

    async def test_small_frames_of_a_wide_stream_yield_to_other_publishers(self):
        wide = {"type": "object", "properties": {f"c{i}": {"type": ["integer", "null"]} for i in range(500)}}
        async with Broker(stream("w", wide, durable=False)) as broker:
            marks, _ = await broker.attach("w", "?where=%7B%22c0%22:%5B1,2%5D%7D")
            first, second = [(await broker.attach("w", "?publish"))[0] for _ in range(2)]
            broker.freeze()
            for text in [b"{}"] * 2_000 + [b'{"c0":1}']:
                first.send(text)
            second.send(b'{"c0":2}')
            await asyncio.sleep(0.2)
            broker.signal(signal.SIGCONT)
            frames = []
            while len(frames) < 2:
                frames += await marks.take()
            self.assertEqual([json.loads(frame)[-1]["c0"] for frame in frames], [2, 1])

    async def test_max_in_flight_pauses_a_publisher_that_does_not_read_replies(self):
        async with Broker(stream("r", A, max_in_flight=4)) as broker:
            non_reading, _ = await broker.attach("r", "?publish", receive_buffer=4096)
            non_reading.transport.pause_reading()
            text, sent = rows(0, 50, "x" * 100).encode(), 0

            async def blocked() -> bool:
                """Returns whether the socket stays unwritable while the broker still answers other clients."""
                for _ in range(2):
                    with contextlib.suppress(TimeoutError):
                        await asyncio.wait_for(non_reading.drained(), 1)
                    if non_reading.writable.is_set():
                        return False
                    await broker.metrics()
                return True

            async with asyncio.timeout(4 * TIMEOUT_S):
                while not await blocked():
                    non_reading.send(text)
                    sent += 1
            taken = (await broker.metrics())['streamcast_stream_rows_total{stream="r"}'] / 50
            self.assertLess(taken, sent, "the broker did not apply backpressure")
            await asyncio.wait_for(broker.publish("r", row(1)), TIMEOUT_S)
            non_reading.transport.resume_reading()
            replies = 0
            while replies < sent:
                replies += len(await asyncio.wait_for(non_reading.take(), TIMEOUT_S))
            self.assertEqual(replies, sent)

    async def test_publisher_evicted_from_the_cache_by_4096_others_resumes_at_its_mark(self):
        """After the eviction, only the last duplicate row's offset is reported."""
        async with Broker(stream("r", A, exactly_once=True)) as broker:
            publisher, _ = await broker.attach("r", "?publish&publisher=p")

            async def send(seq: int, count: int) -> dict:
                publisher.send(f"[{seq},{rows(seq, count)}]".encode())
                return json.loads(await asyncio.wait_for(publisher.first(), TIMEOUT_S))

            self.assertEqual(await send(1, 2), {"ok": [1, 2]})
            for first in range(0, 4096, 128):
                for other, _ in await asyncio.gather(*(broker.attach("r", f"?publish&publisher={first + i}") for i in range(128))):
                    # Close with a reset, or thousands of sockets would stay in TIME_WAIT for a minute.
                    other.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                    other.abort()
            self.assertEqual(await send(1, 3), {"ok": [None, 2, 3], "dup": 2})
            self.assertEqual([found["id"] for _, _, found in await broker.log_of("r")], [1, 2, 3])

    async def test_message_over_max_message_bytes_is_closed_with_1009(self):
        """A message exactly at the limit is accepted. A longer one gets close 1009 after the pending replies."""
        async with Broker(stream("r", A, max_message_bytes=200)) as broker:
            peer, _ = await broker.attach("r", "?publish")
            fits = row(1, "x" * (200 - len(row(1, ""))))
            self.assertEqual(len(fits), 200)
            for _ in range(3):
                peer.send(fits.encode())
            peer.send(row(1, "x" * (208 - len(row(1, "")))).encode())
            replies, end = [], None
            try:
                while True:
                    replies += map(json.loads, await asyncio.wait_for(peer.take(), TIMEOUT_S))
            except Closed as closed:
                end = closed
            self.assertEqual([reply["ok"] for reply in replies], [[1], [2], [3]])
            want = {"error": "too_big", "size": 208, "limit": 200, "stream": "r"}
            self.assertEqual((end.code, json.loads(end.reason)), (1009, want))
            self.assertEqual(len(await broker.log_of("r")), 3)

    async def test_closed_publisher_is_detached_before_it_disconnects(self):
        """Stopping a stream waits for its publishers, so one that ignores the Close frame must no longer count."""
        async with Broker(stream("r", A, max_message_bytes=200)) as broker:
            peer = await Conn.open(broker.port, "/r?publish")
            await peer.recv()
            peer.send_frame(1, b" " * 201)
            self.assertEqual((await peer.recv()).code, 1009)
            self.assertEqual((await broker.metrics())['streamcast_stream_publishers{stream="r"}'], 0)

    async def test_transport_max_bytes_applies_to_the_reassembled_message(self):
        async with Broker(stream("r", A), transport_max_bytes=4096) as broker:
            for query in ("?publish", ""):
                peer = await Conn.open(broker.port, f"/r{query}")
                await peer.recv()
                peer.send_frame(1, b'{"id":1,', fin=False)
                for _ in range(20):
                    peer.send_frame(0, b" " * 250, fin=False)
                event = await peer.recv()
                self.assertEqual((event.kind, event.code), ("close", 1009), query)

    async def test_transport_max_bytes_does_not_apply_to_pings(self):
        async with Broker(stream("r", A), transport_max_bytes=64) as broker:
            peer = await Conn.open(broker.port, "/r?publish")
            await peer.recv()
            peer.send_frame(9, b"p" * 125)
            peer.send_frame(1, row(1).encode().ljust(64))
            while (event := await peer.recv()).kind == "pong":
                pass
            self.assertEqual(event.text, '{"ok":[1]}')
            peer.send_frame(1, row(2).encode().ljust(65))
            self.assertEqual((await peer.recv()).code, 1009)

    async def test_announced_frame_length_allocates_no_memory(self):
        async with Broker(stream("r", A)) as broker:
            before = broker.resident_bytes()
            peers = []
            for _ in range(50):
                peer = await Conn.open(broker.port, "/r?publish")
                await peer.recv()
                peer.writer.write(bytes([0x81, 0xFF]) + (1 << 20).to_bytes(8, "big") + b"abcd")
                peers.append(peer)
            await broker.publish("r", row(1))
            self.assertLess(broker.resident_bytes() - before, 24 << 20)

    async def test_oversized_or_fragmented_control_frame_is_rejected(self):
        async with Broker(stream("r", A)) as broker:
            for what in (dict(opcode=9, payload=b"x" * 126), dict(opcode=9, payload=b"x", fin=False)):
                peer = await Conn.open(broker.port, "/r?publish")
                await peer.recv()
                peer.send_frame(**what)
                event = await peer.recv()
                self.assertTrue(event.kind == "eof" or (event.kind, event.code) == ("close", 1002), event)

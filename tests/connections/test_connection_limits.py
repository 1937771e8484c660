"""Connection limits, request timeouts, keepalive, and shutdown with open connections."""

import asyncio
import contextlib
import json
import resource
import signal
import socket
import time

from harness.server import free_port
from harness.ws import CLOSE, PING, frame, upgrade
from support.broker import (
    TIMEOUT_S,
    A,
    AsyncTestCase,
    Broker,
    Closed,
    Conn,
    Peer,
    Refused,
    eventually,
    http,
    row,
    rows,
    stream,
    wait_for_metric,
    with_timeout,
)


async def ends(reader, within: float) -> tuple[bytes, float]:
    """Reads until EOF. Returns the bytes received and the elapsed seconds."""
    started_at = time.monotonic()
    received = b""
    with contextlib.suppress(ConnectionError):
        async with asyncio.timeout(within):
            while data := await reader.read(65_536):
                received += data
    return received, time.monotonic() - started_at


class ConnectionLimits(AsyncTestCase):
    async def test_connection_beyond_max_connections_is_refused_until_a_slot_is_free(self):
        """The extra connection gets no greeting while the limit is reached; a freed slot is reused."""
        async with Broker(stream("r", A), max_connections=20) as broker:
            held = [(await broker.attach("r"))[0] for _ in range(20)]
            with self.assertRaisesRegex(Closed, "1013"):
                await broker.attach("r")
            for peer in held:
                peer.close()
            async with asyncio.timeout(TIMEOUT_S):
                while True:
                    try:
                        await broker.attach("r")
                        break
                    except (Closed, Refused, OSError):
                        await asyncio.sleep(0.05)

    async def test_control_listener_allows_few_websockets_beyond_max_connections(self):
        control = free_port()
        async with Broker(stream("r", A), max_connections=20, control_listen=f"127.0.0.1:{control}") as broker:
            for port in [broker.port] + [control] * (20 + 16 - 1):
                peer = await Peer.open(port, "/r")
                self.addCleanup(peer.abort)
                await peer.first()
            late = await Peer.open(control, "/r")
            self.addCleanup(late.abort)
            with self.assertRaisesRegex(Closed, "1013"):
                await late.first()

    async def test_connection_waits_while_file_descriptors_are_exhausted(self):
        async with Broker(stream("r", A)) as broker:
            subscriber, _ = await broker.attach("r")
            publisher, _ = await broker.attach("r", "?publish")
            limits = resource.prlimit(broker.process.pid, resource.RLIMIT_NOFILE)
            resource.prlimit(broker.process.pid, resource.RLIMIT_NOFILE, (3, limits[1]))
            late = asyncio.create_task(broker.attach("r"))
            await eventually(lambda: "shard stopped accepting" in broker.log_path.read_text(), "the warning was not logged")
            publisher.send(row(1).encode())
            self.assertEqual(json.loads(await subscriber.first())[0], 1)
            resource.prlimit(broker.process.pid, resource.RLIMIT_NOFILE, limits)
            self.assertEqual((await late)[1]["end_offset"], 2)

    async def test_single_connection_after_a_burst_is_accepted(self):
        """A shard disables accept notifications during a burst. Covers bursts below, at and above its accept batch size."""
        async with Broker(stream("r", A)) as broker:
            await broker.ready()
            for count in (20, 64, 150):
                broker.freeze()
                with contextlib.ExitStack() as connections:
                    for _ in range(count):
                        connections.enter_context(socket.create_connection(("127.0.0.1", broker.port)))
                    broker.signal(signal.SIGCONT)
                    for _ in range(3):
                        await asyncio.sleep(0.05)
                        await with_timeout(broker.attach("r"))

    async def test_lingering_sockets_do_not_exceed_the_descriptor_budget(self):
        async with Broker(stream("r", A), max_connections=20) as broker:
            await broker.publish("r", row(1))
            before, most = broker.open_files(), 0
            for _ in range(200):
                reader, writer = await asyncio.open_connection("127.0.0.1", broker.port)
                writer.write(upgrade("/r", broker.port) + frame(CLOSE, b"\x03\xe8"))
                await ends(reader, TIMEOUT_S)
                writer.close()
                most = max(most, broker.open_files())
            self.assertLessEqual(most, before + 30)

    async def test_ping_flood_pipelined_with_the_upgrade_is_answered_to_the_end(self):
        async with Broker(stream("r", A)) as broker:
            reader, writer = await asyncio.open_connection("127.0.0.1", broker.port)
            writer.write(upgrade("/r", broker.port) + frame(PING, b"") * 5_000 + frame(PING, b"last"))
            async with asyncio.timeout(TIMEOUT_S):
                await reader.readuntil(b"\x8a\x04last")
            writer.close()

    async def test_file_descriptors_are_released(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", row(1))
            before = broker.open_sockets()
            for _ in range(5):
                peers = await asyncio.gather(*(Peer.open(broker.port, "/r?offset=0") for _ in range(50)))
                for peer in peers[:25]:
                    peer.close()
                for peer in peers[25:]:
                    peer.abort()
                for target in ("/nope", "/stats", "/"):
                    with contextlib.suppress(Closed, Refused):
                        await Peer.open(broker.port, target)
                await http(broker.port, "GET", "/stats")
            await eventually(lambda: broker.open_sockets() <= before + 2, "sockets are still open")

    async def test_incomplete_request_times_out(self):
        """Covers a silent client, a partial request head, and a head that is sent slowly."""
        async with Broker(stream("r", A)) as broker:

            async def silent(first: bytes, drip: bytes):
                reader, writer = await asyncio.open_connection("127.0.0.1", broker.port)
                writer.write(first)

                async def drops():
                    with contextlib.suppress(ConnectionError):
                        while drip:
                            await asyncio.sleep(0.5)
                            writer.write(drip)
                            await writer.drain()

                task = asyncio.create_task(drops())
                received, seconds = await ends(reader, TIMEOUT_S)
                task.cancel()
                writer.close()
                self.assertTrue(received == b"" or b" 408 " in received.split(b"\r\n")[0], received[:80])
                return seconds

            head = b"GET /r HTTP/1.1\r\nHost: x\r\n"
            for seconds in await asyncio.gather(silent(b"", b""), silent(head, b""), silent(head, b"A: b\r\n")):
                self.assertTrue(1 < seconds < 35, f"ended after {seconds:.1f} s")

    async def test_publisher_that_sends_but_answers_no_ping_stays_connected(self):
        async with Broker(stream("r", A), keepalive_ping_s=1, keepalive_timeout_s=5) as broker:
            silent, publisher = await Conn.open(broker.port, "/r?publish"), await Conn.open(broker.port, "/r?publish")
            for peer in (silent, publisher):
                peer.pong_automatically = False
                await peer.recv()
            # Outlast the silent peer, which shows that the pong timeout has passed.
            closed = asyncio.create_task(silent.recv(TIMEOUT_S))
            remaining = 10
            while remaining:
                remaining -= closed.done()
                publisher.send(row(1))
                self.assertEqual((await publisher.recv(TIMEOUT_S)).kind, "text")
                await asyncio.sleep(0.2)
            self.assertEqual(closed.result().code, 1011)

    async def test_peer_that_misses_pongs_is_closed_with_1011(self):
        """A peer that answers pings stays connected."""
        async with Broker(stream("r", A), keepalive_ping_s=1, keepalive_timeout_s=4) as broker:
            alive = await Conn.open(broker.port, "/r")
            non_reading = await Conn.open(broker.port, "/r")
            publisher = await Conn.open(broker.port, "/r?publish")
            for peer in (alive, non_reading, publisher):
                await peer.recv()
            non_reading.pong_automatically = publisher.pong_automatically = False
            # Wait longer than the pong timeout, which in turn is longer than a typical scheduling pause.
            living = asyncio.create_task(alive.recv(7))
            for peer in (non_reading, publisher):
                started_at = time.monotonic()
                event = await peer.recv(TIMEOUT_S)
                self.assertEqual((event.kind, event.code, event.text), ("close", 1011, "keepalive ping timeout"))
                self.assertLess(time.monotonic() - started_at, 20)
                peer.abort()
            await wait_for_metric(broker, 'cause="keepalive"', lambda closed: closed == 2)
            self.assertEqual((await living).kind, "timeout")
            await broker.publish("r", row(1))
            self.assertEqual((await alive.recv()).kind, "text")

    async def test_pings_are_answered_in_the_middle_of_a_replay(self):
        async with Broker(stream("r", A, max_replay=None)) as broker:
            batch = "[" + ",".join([row(1, "x" * 1000)] * 500) + "]"
            await broker.publish("r", *[batch] * 60)
            peer = await Conn.open(broker.port, "/r?offset=1", rcvbuf=4096)
            await peer.recv()
            await asyncio.sleep(0.3)
            peer.send_frame(9, b"still there?")
            rows = 0
            while (event := await peer.recv(TIMEOUT_S)).kind == "text":
                rows += 1
            self.assertEqual((event.kind, event.data), ("pong", b"still there?"))
            self.assertLess(rows, 30_000, "the pong waited for the whole replay")

    async def test_a_pong_does_not_wait_behind_megabytes_of_a_long_replay(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", *[rows(0, 1000, "x" * 200)] * 40)
            with socket.socket() as peer:
                peer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
                peer.settimeout(TIMEOUT_S)
                peer.connect(("127.0.0.1", broker.port))
                peer.sendall(upgrade("/r?offset=0", broker.port))
                await asyncio.sleep(2)
                peer.sendall(frame(PING, b"anybody?"))
                got = b""
                while b"anybody?" not in got:
                    got += peer.recv(1 << 16) or self.fail("closed")
                self.assertLess(got.index(b"anybody?"), 3 << 19)

    async def test_close_is_echoed_ahead_of_queued_data(self):
        async with Broker(stream("r", A, max_replay=None)) as broker:
            batch = "[" + ",".join([row(1, "x" * 1000)] * 500) + "]"
            await broker.publish("r", *[batch] * 60)
            peer = await Conn.open(broker.port, "/r?offset=1", rcvbuf=4096)
            await peer.recv()
            peer.sent_close = True
            peer.send_frame(8, b"\x03\xe8")
            rows = 0
            while (event := await peer.recv(TIMEOUT_S)).kind == "text":
                rows += 1
            self.assertEqual((event.kind, event.code), ("close", 1000))
            self.assertLess(rows, 30_000, "the close waited for the whole replay")


class ShutdownWithConnections(AsyncTestCase):
    async def stalled(self, broker: Broker) -> list:
        """Opens peers that do not read, have sent half a frame, or have sent nothing."""
        batch = "[" + ",".join([row(1, "x" * 1000)] * 500) + "]"
        await broker.publish("r", *[batch] * 40)
        peers = [await Conn.open(broker.port, "/r?offset=1", rcvbuf=4096) for _ in range(5)]
        half = await Conn.open(broker.port, "/r?publish")
        half.writer.write(b"\x81\xfe")
        _, silent = await asyncio.open_connection("127.0.0.1", broker.port)
        return [*peers, half, silent]

    async def test_sigterm_ends_within_stop_timeout(self):
        # The peers use half of the timeout. Shutdown fails unless the writer closes the journal in the other half.
        async with Broker(stream("r", A, max_replay=None), stop_timeout_s=12) as broker:
            peers = await self.stalled(broker)
            started_at = time.monotonic()
            self.assertEqual(await broker.stop(timeout=TIMEOUT_S), 0)
            self.assertLess(time.monotonic() - started_at, 12 + 6)
            del peers

    async def test_second_sigterm_exits_immediately(self):
        async with Broker(stream("r", A, max_replay=None), stop_timeout_s=60) as broker:
            peers = await self.stalled(broker)
            broker.process.terminate()
            # Wait for the first signal to be handled: pending signals are coalesced.
            await eventually(lambda: '"stopping"' in broker.log_path.read_text(), "the first signal was not logged")
            await asyncio.sleep(0.5)
            if broker.alive:
                started_at = time.monotonic()
                await broker.stop(timeout=TIMEOUT_S)
                self.assertLess(time.monotonic() - started_at, 30)
            await broker.start()
            self.assertEqual(len(await broker.log_of("r")), 20_000)
            del peers

    async def test_shutdown_closes_peers_with_1001(self):
        for number in signal.SIGTERM, signal.SIGINT:
            async with Broker(stream("r", A), prefix=("env", "--default-signal=INT")) as broker:
                sub, pub = await Conn.open(broker.port, "/r"), await Conn.open(broker.port, "/r?publish")
                for peer in (sub, pub):
                    await peer.recv()
                broker.signal(number)
                for peer in (sub, pub):
                    event = await peer.recv()
                    self.assertEqual((event.kind, event.code), ("close", 1001))
                self.assertEqual(await asyncio.to_thread(broker.process.wait, TIMEOUT_S), 0)


class StalledReplays(AsyncTestCase):
    async def test_stalled_replays_use_bounded_memory_and_do_not_delay_live_rows(self):
        async with Broker(stream("r", A, max_replay=None)) as broker:
            batch = "[" + ",".join([row(1, "x" * 500)] * 1000) + "]"
            await broker.publish("r", *[batch] * 100)
            before = broker.resident_bytes()
            peers = [(await broker.attach("r", "?offset=1", receive_buffer=4096))[0] for _ in range(100)]
            for peer in peers:
                peer.transport.pause_reading()
            live, _ = await broker.attach("r")
            started_at = time.monotonic()
            for i in range(50):
                await broker.publish("r", row(i))
                self.assertEqual(json.loads(await asyncio.wait_for(live.first(), TIMEOUT_S))[0], 100_001 + i)
            self.assertLess(time.monotonic() - started_at, TIMEOUT_S)
            self.assertLess(broker.resident_bytes() - before, 128 << 20)

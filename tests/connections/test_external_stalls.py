"""Timeouts and liveness when the journal, a connection, the reader of stderr or the whole machine stalls."""

import asyncio
import contextlib
import json
import os
import select
import signal
import socket
import sqlite3

from harness.ws import PING, PONG, TEXT, frame
from support.broker import TIMEOUT_S, A, AsyncTestCase, Broker, Conn, http, row, rows, stream


class ExternalStalls(AsyncTestCase):
    async def test_a_publisher_with_a_full_window_gets_its_pong(self):
        async with Broker(stream("r", A, max_in_flight=4)) as broker:
            publisher = await Conn.open(broker.port, "/r?publish")
            await publisher.recv()
            with contextlib.closing(sqlite3.connect(broker.root / "journal.db")) as other:
                other.execute("BEGIN IMMEDIATE")
                publisher.writer.write(frame(TEXT, row(1).encode()) * 4 + frame(PING, b"anybody?"))
                self.assertEqual((await publisher.recv()).kind, "pong")

    async def test_message_still_arriving_extends_the_pong_timeout(self):
        async with Broker(stream("r", A), keepalive_ping_s=1, keepalive_timeout_s=4) as broker:
            publisher = await Conn.open(broker.port, "/r?publish")
            await publisher.recv()
            publisher.pong_automatically = False
            whole = frame(TEXT, row(1, "x" * 900_000).encode())
            for at in range(0, len(whole), 70_000):
                publisher.writer.write(whole[at : at + 70_000])
                await asyncio.sleep(0.5)
            self.assertEqual(json.loads((await publisher.recv()).text), {"ok": [1]})
            publisher.writer.write(whole[:99])
            self.assertEqual((await publisher.recv()).code, 1011, "the unresponsive peer was not closed with 1011")

    async def test_time_the_broker_was_suspended_does_not_count_toward_the_pong_timeout(self):
        async with Broker(stream("r", A), keepalive_ping_s=1, keepalive_timeout_s=5) as broker:
            peer = await Conn.open(broker.port, "/r?publish")
            await peer.recv()
            peer.pong_automatically = False
            await peer.recv(skip_pings=False)
            broker.signal(signal.SIGSTOP)
            await asyncio.sleep(6)
            broker.signal(signal.SIGCONT)
            await asyncio.sleep(0.2)
            peer.send_frame(PONG, b"here")
            peer.send(row(1))
            self.assertEqual((await peer.recv()).text, '{"ok":[1]}')

    async def test_unread_stderr_pipe_does_not_block_the_broker(self):
        broker = Broker(stream("r", A))
        os.mkfifo(broker.log_path)
        self.addCleanup(os.close, os.open(broker.log_path, os.O_RDONLY | os.O_NONBLOCK))
        async with broker:
            for _ in range(600):
                self.assertEqual((await http(broker.port, "DELETE", "/v1/streams/" + "n" * 100)).code, 404)
            self.assertGreater((await broker.metrics())["streamcast_lost_log_lines_total"], 0)
            self.assertEqual(await broker.stop(), 0)

    async def test_unread_terminal_does_not_block_the_broker(self):
        broker = Broker(stream("r", A))
        ends = os.openpty()
        for end in ends:
            self.addCleanup(os.close, end)
        broker.log_path.symlink_to(os.ttyname(ends[1]))
        async with broker:
            # Shards accept connections before the startup line is logged.
            output = b""
            while b"listens on" not in output:
                self.assertTrue(select.select(ends[:1], [], [], TIMEOUT_S)[0], output)
                output += os.read(ends[0], 4096)
            for _ in range(600):
                self.assertEqual((await http(broker.port, "DELETE", "/v1/streams/" + "n" * 100)).code, 404)
            self.assertGreater((await broker.metrics())["streamcast_lost_log_lines_total"], 0)
            self.assertEqual(await broker.stop(), 0)

    async def test_slow_http_reader_is_not_closed_as_idle(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", *[rows(0, 1000, "x" * 200)] * 30)
            with socket.create_connection(("127.0.0.1", broker.port), TIMEOUT_S) as peer:
                peer.sendall(b"GET /v1/streams/r/entries HTTP/1.1\r\nHost: localhost\r\nAccept: application/x-ndjson\r\nConnection: close\r\n\r\n")
                for _ in range(63):
                    peer.recv(12_000)
                    await asyncio.sleep(1)
                self.assertEqual(b"".join(iter(lambda: peer.recv(1 << 20), b""))[-7:], b"\r\n0\r\n\r\n")

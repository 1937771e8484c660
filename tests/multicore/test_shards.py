"""Behaviour across shards, on a broker with six shards, a background core and a writer on eight simulated cores."""

import asyncio
import contextlib
import json
import re
import shutil
import signal
import socket
import ssl
import unittest
from pathlib import Path
from urllib.request import urlopen

import pytest
import websockets

from harness.ws import TEXT, frame, upgrade
from support.broker import TIMEOUT_S, A, AsyncTestCase, Broker, Closed, Peer, metrics, row, stream, wait_for_metric, with_timeout
from support.certificates import certificate

pytestmark = pytest.mark.exclusive

SHARDS = 6


def multicore_broker(*streams: dict, prefix=(), **settings) -> Broker:
    cores = [Path(__file__).with_name("simulate-cores"), SHARDS + 2]
    return Broker(*streams, prefix=[*map(str, cores), *prefix], args=["--cores", "all"], **settings)


async def until_counted(broker: Broker, name: str, least: int) -> list[float]:
    """Waits until the series of a metric sum to at least `least`, and returns their values."""
    async with asyncio.timeout(TIMEOUT_S):
        while sum(found := [value for key, value in (await broker.metrics()).items() if key.startswith(name)]) < least:
            await asyncio.sleep(0.02)
    return found


async def frames(peer: Peer, count: int) -> list:
    return [json.loads(await with_timeout(peer.first())) for _ in range(count)]


class ManyShards(AsyncTestCase):
    async def test_connections_are_balanced(self):
        async with multicore_broker(stream("r", A)) as broker:
            held = [await broker.attach("r") for _ in range(700)]
            counts = await until_counted(broker, "streamcast_connections{", len(held))
            self.assertEqual(len(counts), SHARDS)
            self.assertLess(max(counts) / min(counts), 1.2, counts)

    @unittest.skipUnless(shutil.which("openssl"), "needs openssl")
    async def test_tls_connections_are_not_assigned_round_robin(self):
        """With round-robin, clients that open one stream per shard would put all subscribers of a stream on one shard."""
        broker = multicore_broker(*(stream(f"s{i}", A) for i in range(SHARDS)))
        cert, key = certificate(broker.home, "server")
        broker.adapter.args += ["--tls-cert", cert, "--tls-key", key]
        context = ssl.create_default_context(cafile=cert)
        connect = lambda target: websockets.connect(f"wss://localhost:{broker.port}/{target}", ssl=context, open_timeout=TIMEOUT_S)
        async with broker:
            held = [await connect(f"s{i}") for _ in range(20) for i in range(SHARDS)]
            await (await connect("s0?publish")).send(row(1))
            for subscriber in held[::SHARDS]:
                await subscriber.recv(), await subscriber.recv()
            response = await asyncio.to_thread(lambda: urlopen(f"https://localhost:{broker.port}/metrics", context=context).read())
            counts = [value for name, value in metrics(response.decode()).items() if "delivered_frames_total{" in name]
            self.assertGreaterEqual(sum(count > 0 for count in counts), 3, counts)

    async def test_max_connections_can_be_reached(self):
        """The limit is global, whichever shard's listener the kernel chooses."""
        async with multicore_broker(stream("r", A), max_connections=3 * SHARDS) as broker:
            async with asyncio.timeout(TIMEOUT_S):
                held = [(await broker.attach("r"))[0] for _ in range(3 * SHARDS)]
                for _ in range(SHARDS):
                    with self.assertRaisesRegex(Closed, "1013"):
                        await broker.attach("r")
                    held.pop(0).abort()
                    while len(held) < 3 * SHARDS:
                        with contextlib.suppress(Closed):
                            held.append((await broker.attach("r"))[0])

    async def test_connections_leave_descriptors_for_files(self):
        async with multicore_broker(stream("r", A), prefix=["prlimit", "--nofile=256"]) as broker:
            connections = [socket.create_connection(("127.0.0.1", broker.port)) for _ in range(256)]
            # Evictions start after a moment, so the peak comes first.
            for _ in range(50):
                self.assertLessEqual(broker.open_files(), 256 - 24)
                await asyncio.sleep(0.01)
            await wait_for_metric(broker, "streamcast_evicted_connections_total", lambda count: count > 0)
            for one in connections:
                one.close()

    async def test_abandoned_connection_does_not_supersede_a_publisher(self):
        """The abandoned request waits at a busy shard while its client reconnects through another shard."""
        async with multicore_broker(stream("r", A, exactly_once=True)) as broker:
            abandoned = socket.create_connection(("127.0.0.1", broker.port))
            publisher, _ = await broker.attach("r", "?publish&publisher=p")
            broker.freeze()
            abandoned.sendall(upgrade("/r?publish&publisher=p", broker.port))
            abandoned.shutdown(socket.SHUT_WR)
            broker.signal(signal.SIGCONT)
            response = await asyncio.to_thread(abandoned.makefile("rb").read)
            abandoned.close()
            publisher.send(f"[1,{row(1)}]".encode())
            self.assertEqual(await frames(publisher, 1), [{"ok": [1]}])
            self.assertIn(b"superseded", response)
            await broker.attach("r", "?publish&publisher=p")
            with self.assertRaisesRegex(Closed, "4409"):
                await publisher.first()

    async def test_greeting_frontier_covers_acknowledged_rows(self):
        async with multicore_broker(stream("r", A)) as broker:
            await asyncio.gather(*(broker.attach("r") for _ in range(4 * SHARDS)))
            for i in range(400):
                if i % 20 == 0:
                    publisher, _ = await broker.attach("r", "?publish")
                    sender = publisher.transport.get_extra_info("socket").dup()
                    publisher.abort()
                    sender.settimeout(TIMEOUT_S)
                # Use a blocking, already connected socket, so that the request follows the acknowledgement immediately.
                with socket.create_connection(("127.0.0.1", broker.port), TIMEOUT_S) as late:
                    sent_request = upgrade("/r?offset=0" if i % 2 else "/r", broker.port)
                    sender.sendall(frame(TEXT, row(i).encode()))
                    answer = sender.recv(99)
                    late.sendall(sent_request)
                    response = b""
                    while not (end := re.search(rb'"end_offset":(\d+),', response)):
                        self.assertTrue(more := late.recv(4096), response)
                        response += more
                self.assertEqual((answer[2:], int(end[1])), (b'{"ok":[%d]}' % (i + 1), i + 2))

    async def test_publishers_of_a_live_stream_are_answered_on_shards_that_have_no_subscriber(self):
        async with multicore_broker(stream("r", A, durable=False)) as broker:
            subscriber, _ = await broker.attach("r")
            publishers = [(await broker.attach("r", "?publish"))[0] for _ in range(2 * SHARDS)]
            for i, publisher in enumerate(publishers):
                publisher.send(row(i).encode())
                self.assertEqual(await frames(publisher, 1), [{"ok": [None]}])
            self.assertEqual([seen[2]["id"] for seen in await frames(subscriber, len(publishers))], list(range(len(publishers))))

    async def test_idle_shards_resubscribe_to_a_live_stream_once(self):
        async with multicore_broker(stream("r", A, durable=False)) as broker:
            for first in 0, 2:
                subscribers = [(await broker.attach("r"))[0] for _ in range(2 * SHARDS)]
                await broker.publish("r", row(first), row(first + 1))
                for subscriber in subscribers:
                    self.assertEqual([seen[2]["id"] for seen in await frames(subscriber, 2)], [first, first + 1])
                    subscriber.abort()
                # A shard drops a live stream after 5 s without subscribers, and no metric shows it.
                await asyncio.sleep(0 if first else 8)

    async def test_all_subscribers_see_one_order(self):
        for declared in stream("r", A), stream("r", A, durable=False):
            async with multicore_broker(declared) as broker:
                subscribers = [(await broker.attach("r"))[0] for _ in range(3 * SHARDS)]
                batches = [[row(i) for i in range(first, first + 50)] for first in range(0, 1_000, 50)]
                await asyncio.gather(*(broker.publish("r", *batch) for batch in batches))
                first, *others = await asyncio.gather(*(frames(peer, 1_000) for peer in subscribers))
                for other in others:
                    self.assertEqual(other, first)
                ids = [seen[2]["id"] for seen in first]
                self.assertEqual(sorted(ids, key=lambda i: i // 50), list(range(1_000)))

"""Seven shards and a writer."""

import asyncio
import json
import re
import shutil
import signal
import socket
import ssl
import unittest
from pathlib import Path
from urllib.request import urlopen

import websockets

from broker import A, PATIENCE_S, Broker, Case, Closed, Peer, eventually, metrics, row, soon, stream
from certificates import certificate
from harness.ws import TEXT, frame, upgrade

SHARDS = 7


def wide(*streams: dict, prefix=(), **settings) -> Broker:
    cores = [Path(__file__).with_name("cores"), SHARDS + 1]
    return Broker(*streams, prefix=[*map(str, cores), *prefix], args=["--cores", "all"], **settings)


async def until_counted(broker: Broker, name: str, least: int) -> list[float]:
    """The series of a metric, once they come to so much together."""
    async with asyncio.timeout(PATIENCE_S):
        while sum(found := [value for key, value in (await broker.metrics()).items() if key.startswith(name)]) < least:
            await asyncio.sleep(0.02)
    return found


async def frames(peer: Peer, count: int) -> list:
    return [json.loads(await soon(peer.first())) for _ in range(count)]


class Shards(Case):
    async def test_connections_are_evened_out(self):
        async with wide(stream("r", A)) as broker:
            held = [await broker.attach("r") for _ in range(700)]
            counts = await until_counted(broker, "streamcast_connections{", len(held))
            self.assertEqual(len(counts), SHARDS)
            self.assertLess(max(counts) / min(counts), 1.2, counts)

    @unittest.skipUnless(shutil.which("openssl"), "makes its certificate with openssl")
    async def test_encrypted_connections_take_no_fixed_order_of_shards(self):
        """Or one shard would have all subscribers of a stream, where every client opens as many streams as there are shards."""
        broker = wide(*(stream(f"s{i}", A) for i in range(SHARDS)))
        cert, key = certificate(broker.home, "server")
        broker.adapter.args += ["--tls-cert", cert, "--tls-key", key]
        context = ssl.create_default_context(cafile=cert)
        connect = lambda target: websockets.connect(f"wss://localhost:{broker.port}/{target}", ssl=context, open_timeout=PATIENCE_S)
        async with broker:
            held = [await connect(f"s{i}") for _ in range(20) for i in range(SHARDS)]
            await (await connect("s0?publish")).send(row(1))
            for subscriber in held[::SHARDS]:
                await subscriber.recv(), await subscriber.recv()
            said = await asyncio.to_thread(lambda: urlopen(f"https://localhost:{broker.port}/metrics", context=context).read())
            counts = [value for name, value in metrics(said.decode()).items() if "delivered_frames_total{" in name]
            self.assertGreaterEqual(sum(count > 0 for count in counts), 3, counts)

    async def test_every_place_of_max_connections_is_used(self):
        """Whichever listener the kernel chooses."""
        async with wide(stream("r", A), max_connections=3 * SHARDS) as broker:
            async with asyncio.timeout(PATIENCE_S):
                held = [(await broker.attach("r"))[0] for _ in range(3 * SHARDS)]
                for _ in range(SHARDS):
                    late = asyncio.create_task(broker.attach("r"))
                    self.assertFalse((await asyncio.wait([late], timeout=0.2))[0], "one more was let in")
                    held.pop(0).abort()
                    held.append((await late)[0])

    async def test_connections_leave_descriptors_for_files(self):
        async with wide(stream("r", A), prefix=["prlimit", "--nofile=256"]) as broker:
            crowd = [socket.create_connection(("127.0.0.1", broker.port)) for _ in range(256)]
            await eventually(lambda: "takes no further" in broker.log_path.read_text(), "shards still accept")
            # For those that have not come to it yet.
            await asyncio.sleep(0.5)
            self.assertLessEqual(broker.open_files(), 256 - 24)
            for one in crowd:
                one.close()

    async def test_an_attempt_that_was_given_up_supersedes_nobody(self):
        """It has waited at a shard that was busy, while its client tried again and got through at another."""
        async with wide(stream("r", A, exactly_once=True)) as broker:
            given_up = socket.create_connection(("127.0.0.1", broker.port))
            publisher, _ = await broker.attach("r", "?publish&publisher=p")
            broker.freeze()
            given_up.sendall(upgrade("/r?publish&publisher=p", broker.port))
            given_up.shutdown(socket.SHUT_WR)
            broker.signal(signal.SIGCONT)
            said = await asyncio.to_thread(given_up.makefile("rb").read)
            given_up.close()
            publisher.send(f"[1,{row(1)}]".encode())
            self.assertEqual(await frames(publisher, 1), [{"ok": [1]}])
            self.assertIn(b"superseded", said)
            await broker.attach("r", "?publish&publisher=p")
            with self.assertRaisesRegex(Closed, "4409"):
                await publisher.first()

    async def test_a_row_that_is_acknowledged_is_before_the_end_of_every_later_greeting(self):
        async with wide(stream("r", A)) as broker:
            await asyncio.gather(*(broker.attach("r") for _ in range(4 * SHARDS)))
            for i in range(400):
                if i % 20 == 0:
                    publisher, _ = await broker.attach("r", "?publish")
                    sender = publisher.transport.get_extra_info("socket").dup()
                    publisher.abort()
                    sender.settimeout(PATIENCE_S)
                # Without the event loop, and connected before: the request comes as soon after the answer as it can.
                with socket.create_connection(("127.0.0.1", broker.port), PATIENCE_S) as late:
                    asked = upgrade("/r?offset=0" if i % 2 else "/r", broker.port)
                    sender.sendall(frame(TEXT, row(i).encode()))
                    answer = sender.recv(99)
                    late.sendall(asked)
                    said = b""
                    while not (end := re.search(rb'"end_offset":(\d+),', said)):
                        self.assertTrue(more := late.recv(4096), said)
                        said += more
                self.assertEqual((answer[2:], int(end[1])), (b'{"ok":[%d]}' % (i + 1), i + 2))

    async def test_publishers_of_a_live_stream_are_answered_on_shards_that_have_no_subscriber(self):
        async with wide(stream("r", A, durable=False)) as broker:
            subscriber, _ = await broker.attach("r")
            publishers = [(await broker.attach("r", "?publish"))[0] for _ in range(2 * SHARDS)]
            for i, publisher in enumerate(publishers):
                publisher.send(row(i).encode())
                self.assertEqual(await frames(publisher, 1), [{"ok": [None]}])
            self.assertEqual([seen[2]["id"] for seen in await frames(subscriber, len(publishers))], list(range(len(publishers))))

    async def test_shards_that_had_given_a_live_stream_up_get_it_again_and_once(self):
        async with wide(stream("r", A, durable=False)) as broker:
            for first in 0, 2:
                subscribers = [(await broker.attach("r"))[0] for _ in range(2 * SHARDS)]
                await broker.publish("r", row(first), row(first + 1))
                for subscriber in subscribers:
                    self.assertEqual([seen[2]["id"] for seen in await frames(subscriber, 2)], [first, first + 1])
                    subscriber.abort()
                # They do so when it has had no subscriber for 5 s, and tell nobody.
                await asyncio.sleep(0 if first else 8)

    async def test_all_subscribers_see_one_order(self):
        for declared in stream("r", A), stream("r", A, durable=False):
            async with wide(declared) as broker:
                subscribers = [(await broker.attach("r"))[0] for _ in range(3 * SHARDS)]
                batches = [[row(i) for i in range(first, first + 50)] for first in range(0, 1_000, 50)]
                await asyncio.gather(*(broker.publish("r", *batch) for batch in batches))
                first, *others = await asyncio.gather(*(frames(peer, 1_000) for peer in subscribers))
                for other in others:
                    self.assertEqual(other, first)
                ids = [seen[2]["id"] for seen in first]
                self.assertEqual(sorted(ids, key=lambda i: i // 50), list(range(1_000)))

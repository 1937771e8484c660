"""Per-shard limits on connection buffers and filters: `max_shard_buffer_bytes` and `max_shard_filter_bytes`."""

import asyncio
import json
import socket
from urllib.parse import quote

from harness.ws import PING, TEXT, frame
from support.broker import TIMEOUT_S, A, AsyncTestCase, Broker, Closed, row, rows, stream
from support.slow_subscribers import ONE_SHARD, TINY, StalledSubscriber, drain, peak_bytes

BOUND = 8 << 20
LARGE = frame(TEXT, row(0, "x" * 1_000_000).encode())


async def shard_metric(broker: Broker, name: str) -> float:
    return (await broker.metrics())[f'streamcast_{name}{{shard="0"}}']


async def settled(broker: Broker, name: str) -> float:
    """Returns a metric once it is non-zero and has not changed for one second."""
    async with asyncio.timeout(TIMEOUT_S):
        before = 0
        while (now := await shard_metric(broker, name)) != before or not now:
            before = now
            await asyncio.sleep(1)
    return now


def non_reading_peer(broker: Broker, query: str) -> socket.socket:
    """Sends an upgrade request and reads nothing. An Ethernet-sized MSS keeps the broker's send buffer small."""
    peer = socket.socket()
    peer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, TINY)
    peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1460)
    peer.settimeout(TIMEOUT_S)
    peer.connect(("127.0.0.1", broker.port))
    upgrade = "Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: " + "A" * 22 + "=="
    peer.sendall(f"GET /r{query} HTTP/1.1\r\nHost: 127.0.0.1\r\n{upgrade}\r\n\r\n".encode())
    return peer


def greeting_of(peer: socket.socket) -> dict:
    """Reads the greeting from a raw socket. The greeting must be longer than 64 KiB."""
    with peer.makefile("rb") as bytes_in:
        while bytes_in.readline().strip():
            pass
        return json.loads(bytes_in.read(int.from_bytes(bytes_in.read(10)[2:])))


class ShardBufferLimit(AsyncTestCase):
    def broker(self, **declared) -> Broker:
        settings = dict(max_shard_buffer_bytes=BOUND, max_inbound_bytes=4 << 20, keepalive_ping_s=600)
        return Broker(stream("r", A, **declared), args=ONE_SHARD, **settings)

    async def test_large_messages_from_many_publishers_are_throttled_not_rejected(self):
        async with self.broker(durable=False) as broker:
            peers = [(await broker.attach("r", "?publish"))[0] for _ in range(200)]
            before = peak_bytes(broker)
            for peer in peers:
                peer.transport.write(LARGE[:900_000])
            await settled(broker, "incoming_bytes")
            for peer in peers:
                peer.transport.write(LARGE[900_000:] + LARGE)
            for peer in peers * 2:
                self.assertIn("ok", json.loads(await asyncio.wait_for(peer.first(), TIMEOUT_S)))
            self.assertLess(peak_bytes(broker) - before, 50 << 20)
            self.assertGreater(await shard_metric(broker, "read_waits_total"), 0)
            self.assertEqual(await shard_metric(broker, "incoming_bytes"), 0)

    async def test_messages_waiting_for_the_writer_count_toward_the_limit(self):
        async with self.broker(max_inbound=1) as broker:
            peers = [(await broker.attach("r", "?publish"))[0] for _ in range(150)]
            for peer in peers:
                peer.transport.write(LARGE)
            replies = asyncio.gather(*(peer.first() for peer in peers))
            async with asyncio.timeout(2 * TIMEOUT_S):
                while not replies.done():
                    self.assertLess(await shard_metric(broker, "incoming_bytes"), 2 * BOUND + len(peers) * (32 << 10))
                    await asyncio.sleep(0.05)
            self.assertEqual(sorted(json.loads(reply)["ok"][0] for reply in await replies), list(range(1, 151)))

    async def test_peer_stalled_mid_message_is_closed_when_the_buffer_is_needed(self):
        async with self.broker() as broker:
            idle_peers = [(await broker.attach("r", query))[0] for query in ["?publish", "?where=%7B%22id%22:7%7D"] * 6]
            for idle_peer in idle_peers:
                idle_peer.transport.write(LARGE[:-1])
                await shard_metric(broker, "incoming_bytes")
            self.assertGreater(await settled(broker, "incoming_bytes"), BOUND)
            self.assertEqual(await broker.publish("r", rows(0, 2)), [{"ok": [1, 2]}])
            publisher, _ = await broker.attach("r", "?publish")
            publisher.transport.write(LARGE)
            self.assertEqual(json.loads(await asyncio.wait_for(publisher.first(), TIMEOUT_S)), {"ok": [3]})
            offsets, end = await drain(idle_peers[0])
            self.assertEqual((offsets, end.code), ([], 1013))

    async def test_stalled_replays_buffer_little_and_miss_no_rows(self):
        async with self.broker() as broker:
            await broker.publish("r", *(rows(0, 400, "x" * 2000) for _ in range(10)))
            peers = [(await StalledSubscriber.open(broker, "r?offset=0"))[0] for _ in range(100)]
            self.assertLess(await settled(broker, "outgoing_bytes"), BOUND + len(peers) * (48 << 10))
            quick, _ = await broker.attach("r", "?offset=0")
            StalledSubscriber.wake(peers[-1])
            for peer in (quick, peers[-1]):
                self.assertEqual(await drain(peer, 4000), (list(range(1, 4001)), None))

    async def test_unread_greetings_share_one_copy_of_the_schema(self):
        columns = {f"c{i}_{'x' * 100}": {"type": ["integer", "null"]} for i in range(3200)}
        declared = stream("r", {"type": "object", "properties": columns})
        async with Broker(declared, args=ONE_SHARD, max_shard_buffer_bytes=BOUND) as broker:
            peers = [non_reading_peer(broker, query) for query in ["", "?publish", "?offset=0"] * 30]
            self.assertLess(await settled(broker, "outgoing_bytes"), len(peers) << 10)
            for peer in peers[:3]:
                self.assertEqual(list((await asyncio.to_thread(greeting_of, peer))["schema"]["properties"]), list(columns))
            for peer in peers:
                peer.close()

    async def test_unread_pongs_count_toward_the_limit(self):
        pings = frame(PING, b"x" * 125) * 50_000
        async with self.broker() as broker:
            peers = [(await broker.attach("r", receive_buffer=TINY))[0] for _ in range(30)]
            for peer in peers:
                peer.transport.pause_reading()
                peer.transport.write(pings)
            self.assertLess(await settled(broker, "outgoing_bytes"), BOUND + len(peers) * (64 << 10))
            self.assertEqual(await broker.publish("r", row(0)), [{"ok": [1]}])


class ShardFilterLimit(AsyncTestCase):
    """The per-shard memory limit for filters, `max_shard_filter_bytes`."""

    async def test_large_filter_is_closed_with_1013_while_the_limit_is_used_up(self):
        def where(name: str, values: int) -> str:
            return "?where=" + quote(json.dumps({name: list(range(values))}, separators=(",", ":")), safe=",")

        async with Broker(stream("r"), args=ONE_SHARD, max_shard_filter_bytes=32 << 20) as broker:
            before, peers = broker.resident_bytes(), []
            with self.assertRaises(Closed) as end:
                while len(peers) < 100:
                    peers.append((await broker.attach("r", where(f"c{len(peers)}", 5_000)))[0])
            self.assertEqual(end.exception.code, 1013)
            self.assertIn("smaller filter", end.exception.reason)
            self.assertGreater(await settled(broker, "filter_bytes"), 29 << 20)
            self.assertLess(broker.resident_bytes() - before, 48 << 20, "memory use far exceeds the accounted bytes")
            short, _ = await broker.attach("r", where("c", 50))
            await broker.publish("r", '{"c":7}')
            self.assertEqual(json.loads(await short.first())[2], {"c": 7})
            for peer in peers:
                peer.close()
            async with asyncio.timeout(TIMEOUT_S):
                while await shard_metric(broker, "filter_bytes") > 1 << 20:
                    await asyncio.sleep(0.05)
            await broker.attach("r", where("again", 5_000))

    async def test_filter_larger_than_the_limit_is_closed_with_4400(self):
        query = "?where=" + quote(json.dumps({"c": list(range(5_000))}, separators=(",", ":")), safe=",")
        async with Broker(stream("r"), args=ONE_SHARD, max_shard_filter_bytes=1 << 20) as broker:
            with self.assertRaises(Closed) as end:
                await broker.attach("r", query)
            self.assertEqual(end.exception.code, 4400)
            self.assertIn("smaller filter", end.exception.reason)

    async def test_subscriber_whose_filter_uses_most_of_the_limit_can_reconnect(self):
        query = "?where=" + quote(json.dumps({"c": list(range(2_000))}, separators=(",", ":")), safe=",")
        async with Broker(stream("r"), args=ONE_SHARD, max_shard_filter_bytes=1 << 20) as broker:
            for _ in range(3):
                peer, _ = await broker.attach("r", query)
                peer.abort()
                async with asyncio.timeout(TIMEOUT_S):
                    while await shard_metric(broker, "connections") > 0:
                        await asyncio.sleep(0.01)

    async def test_filter_with_repeated_values_is_charged_for_its_text_size(self):
        query = "?where=" + quote('{"c":[%s]}' % ",".join(["1e15"] * 12_000), safe=",")
        async with Broker(stream("r"), args=ONE_SHARD, max_shard_filter_bytes=1 << 20) as broker:
            with self.assertRaises(Closed) as end:
                for _ in range(5):
                    await broker.attach("r", query)
            self.assertIn("smaller filter", end.exception.reason)

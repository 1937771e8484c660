"""Erasure of rows already queued for a replaying subscriber: no gap, no duplicate, and few erased rows delivered."""

import asyncio
import contextlib
import json
import random
import socket
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path

import websockets

from harness.ws import PING, frame, upgrade
from support.broker import TIMEOUT_S, TWO_CORES, A, AsyncTestCase, Broker, eventually, http, metrics, row, stream, tcp_queues, with_timeout
from support.paused_threads import PRESIZED_ARENAS, paused_thread, thread_of
from support.slow_subscribers import StalledSubscriber, drain

ROWS, ROW_BYTES = 1500, 4000
#: Bytes of erased rows that may still be delivered, in addition to socket buffers.
IN_FLIGHT_BYTES = 256 << 10
#: Start offsets. With full sockets, some replays are far from their end and others are fully queued.
STARTS = range(1, ROWS, 50)
#: The erasure itself uses one offset.
LAST = ROWS + 2
#: Upper bound on the reader steps needed for a few pages.
MOST_STEPS = 10_000


def backpressured_bytes(port: int) -> dict[int, int]:
    """Returns the bytes in the socket buffers of both ends for each peer of the broker, keyed by peer port."""
    found: dict[int, int] = {}
    for (local, remote), (unsent, unread) in tcp_queues().items():
        if port in (local, remote):
            peer, size = (remote, unsent) if local == port else (local, unread)
            found[peer] = found.get(peer, 0) + size
    return found


async def settled(broker: Broker) -> None:
    """Waits until the socket buffers stop changing."""
    before = None
    while before != (before := backpressured_bytes(broker.port)):
        await asyncio.sleep(0.2)


def until_pages_are_read(broker: Broker, pages: int) -> Iterator[None]:
    """Yields once per reader step until `pages` pages are read. Bounded by steps, because their duration depends on load."""
    with contextlib.closing(HTTPConnection("127.0.0.1", broker.port, timeout=TIMEOUT_S)) as api:
        for _ in range(MOST_STEPS):
            api.request("GET", "/metrics")
            if metrics(api.getresponse().read().decode())["streamcast_replay_pages_total"] >= pages:
                return
            yield
    raise AssertionError(f"{pages} pages were not read in {MOST_STEPS} steps")


def calls(io: Path) -> list[str]:
    """Returns a thread's read and write system call counts. Other I/O counters also change on page faults under a lock."""
    return [line for line in io.read_text().splitlines() if line.startswith("sysc")]


async def inserted(broker: Broker, entries: list[dict]) -> list[str]:
    """Inserts entries and returns their ids. Erasing by id needs no reader thread."""
    answer = await http(broker.port, "POST", "/v1/streams/r/entries", body=json.dumps({"entries": entries}).encode())
    return [entry["id"] for entry in json.loads(answer.text)["entries"]]


async def erased(broker: Broker, **which) -> int:
    answer = await http(broker.port, "POST", "/v1/streams/r/erasures", body=json.dumps(which).encode())
    return json.loads(answer.text)["erased"]


def replaying(broker: Broker, start: int) -> socket.socket:
    """Opens a replaying subscriber on a raw socket without reading from it."""
    peer = socket.socket()
    peer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
    peer.settimeout(TIMEOUT_S)
    peer.connect(("127.0.0.1", broker.port))
    peer.sendall(upgrade(f"/r?offset={start}", broker.port))
    return peer


def offsets_at(peer: socket.socket) -> list[int]:
    """Reads the handshake response, the greeting and all rows up to `LAST`. Returns their offsets."""
    offsets = []
    with peer, peer.makefile("rb") as incoming:
        while incoming.readline().strip():
            pass
        while LAST not in offsets[-1:]:
            length = incoming.read(2)[1]
            frame = json.loads(incoming.read(length if length < 126 else int.from_bytes(incoming.read(2))))
            offsets += frame[:1] if isinstance(frame, list) else []
    return offsets


async def received(peer: websockets.ClientConnection, last: int = LAST) -> list[int]:
    """Reads the greeting and all rows up to `last` with a client that supports compression. Returns their offsets."""
    await peer.recv()
    offsets = []
    while last not in offsets[-1:]:
        offsets.append(json.loads(await with_timeout(peer.recv()))[0])
    return offsets


class ErasureDuringReplay(AsyncTestCase):
    async def filled(self, **settings) -> Broker:
        # Disable pings in effect: subscribers that are not reading cannot answer them.
        broker = await self.enterAsyncContext(Broker(stream("r", A), args=TWO_CORES, keepalive_ping_s=3600, **settings))
        rows = [{"id": i % 2, "price": i, "name": random.randbytes(ROW_BYTES // 2).hex()} for i in range(1, ROWS + 1)]
        self.ids = [found for first in range(0, ROWS, 100) for found in await inserted(broker, rows[first : first + 100])]
        return broker

    async def erase_odd(self, broker: Broker) -> dict[int, int]:
        """Waits for the sockets to fill, then erases the odd offsets. Returns the buffered bytes per peer."""
        await settled(broker)
        self.assertEqual(await erased(broker, entryIds=self.ids[::2]), ROWS // 2)
        # Once the shard acknowledges this row, it has seen the erasure.
        self.assertEqual(await broker.publish("r", row(0)), [{"ok": [LAST]}])
        return backpressured_bytes(broker.port)

    def rows_before_the_erasure(self, start: int, offsets: list[int]) -> int:
        """Returns how many rows were delivered as if not erased, and asserts that only surviving rows follow."""
        seam = max((offset + 1 for offset in offsets if offset % 2), default=start)
        self.assertEqual(offsets, [offset for offset in range(start, ROWS + 1) if offset < seam or offset % 2 == 0] + [LAST])
        return seam - start

    def assert_few_erased_rows(self, start: int, peer: socket.socket, in_sockets: dict[int, int]) -> None:
        most_bytes = in_sockets[peer.getsockname()[1]] + IN_FLIGHT_BYTES + ROW_BYTES
        self.assertLessEqual(self.rows_before_the_erasure(start, offsets_at(peer)) * ROW_BYTES, most_bytes, start)

    async def test_queued_pages_are_reread_after_an_erasure(self):
        broker = await self.filled()
        peers = {start: replaying(broker, start) for start in STARTS}
        in_sockets = await self.erase_odd(broker)
        for start, peer in peers.items():
            self.assert_few_erased_rows(start, peer, in_sockets)

    async def test_queued_pages_are_reread_while_the_next_page_is_pending(self):
        """The sockets hold the first page and part of the second. The third is queued, and the reader is paused before the fourth."""
        broker = await self.filled(reader_threads=1, prefix=PRESIZED_ARENAS)
        with paused_thread(broker, "sc-reader-0") as step:
            peer = replaying(broker, 1)
            for _ in until_pages_are_read(broker, 3):
                step()
            # In this step the reader wakes the shard.
            step()
            in_sockets = await self.erase_odd(broker)
        self.assert_few_erased_rows(1, peer, in_sockets)

    async def test_reading_from_a_peer_resumes_when_its_queued_pages_are_discarded(self):
        """For some start offsets, a page with a large row is queued behind an almost fully sent page."""
        async with Broker(stream("r", A), args=TWO_CORES, keepalive_ping_s=3600) as broker:
            small, large = ({"id": 1, "price": 1, "name": "x" * size} for size in (ROW_BYTES, 1_000_000))
            ids = [found for rows in ([small] * 150, [large], *[[small] * 200] * 30) for found in await inserted(broker, rows)]
            peers = [(await StalledSubscriber.open(broker, f"r?offset={start}"))[0] for start in range(1, 100, 10)]
            ports = [peer.transport.get_extra_info("sockname")[1] for peer in peers]

            def unread() -> int:
                queues = tcp_queues()
                return sum(queues[broker.port, port][1] > 0 for port in ports)

            await settled(broker)
            # The broker pauses reading only after the first ping.
            for _ in range(2):
                for peer in peers:
                    peer.transport.write(frame(PING, b"p"))
                await settled(broker)
            before = unread()
            self.assertGreater(before, 0)
            await erased(broker, entryIds=ids[:1000])
            await eventually(lambda: unread() < before, "the broker did not resume reading")

    async def test_queued_compressed_pages_are_reread_after_an_erasure(self):
        broker = await self.filled(compression=True)
        peers = {}
        for start in STARTS[::3]:
            peers[start] = await websockets.connect(broker.uri("r", f"?offset={start}"), max_queue=1, ping_interval=None)
            self.assertTrue(peers[start].protocol.extensions)
        await self.erase_odd(broker)
        for start, peer in peers.items():
            self.rows_before_the_erasure(start, await received(peer))

    async def test_replays_stay_ordered_and_complete_under_continuous_erasures(self):
        """Erasures run back to back, so they hit the replays at many different points."""
        broker = await self.filled(compression=True)
        left = set(range(2, ROWS + 1))
        await broker.publish("r", *(row(offset) for offset in range(ROWS + 1, LAST + 1)))

        async def replay(compression: str | None) -> list[int]:
            async with websockets.connect(broker.uri("r", "?offset=1"), max_queue=1, compression=compression) as peer:
                return await received(peer)

        replays = asyncio.gather(*map(replay, [None, "deflate"] * 4))
        while not replays.done() and len(left) > 100:
            chosen = random.sample(sorted(left), 8)
            self.assertEqual(await erased(broker, where={"price": chosen}), len(chosen))
            left -= set(chosen)
        for offsets in await replays:
            self.assertEqual(offsets, sorted(left.union(offsets)))

    async def test_rows_erased_while_their_page_is_being_read_are_not_sent(self):
        """Erases one row after each file read, until the reader has completed the page."""
        settings = {"compression": True, "reader_threads": 1, "keepalive_ping_s": 3600}
        for compression in None, "deflate":
            with self.subTest(compression):
                async with Broker(stream("r", A), args=TWO_CORES, prefix=PRESIZED_ARENAS, **settings) as broker:
                    ids = await inserted(broker, [{"id": 1, "price": 1, "name": "x" * 200}] * 100)
                    left, to_erase = list(range(1, 101)), random.sample(range(2, 101), 99)
                    io = Path(f"/proc/{broker.process.pid}/task/{thread_of(broker, 'sc-reader-0')}/io")
                    with paused_thread(broker, "sc-reader-0") as step:
                        peer = await websockets.connect(broker.uri("r", "?offset=1"), compression=compression, ping_interval=None)
                        before = calls(io)
                        for _ in until_pages_are_read(broker, 1):
                            # At other system calls the reader may hold a lock that the writer needs.
                            if before != (before := calls(io)):
                                left.remove(offset := to_erase.pop())
                                self.assertEqual(await erased(broker, entryIds=[ids[offset - 1]]), 1)
                                # Once the shard acknowledges this row, it has seen the erasure.
                                left += (await broker.publish("r", row(0)))[0]["ok"]
                            step()
                    self.assertLess(len(to_erase), 99, "nothing was erased")
                    self.assertEqual(await received(peer, left[-1]), left)

    async def test_dropped_subscriber_gets_little_of_an_erased_backlog(self):
        backlog = 8 * IN_FLIGHT_BYTES // ROW_BYTES
        async with Broker(stream("r", A, max_backlog=backlog), args=TWO_CORES) as broker:
            peer, _ = await StalledSubscriber.open(broker, "r")
            ids: list[str] = []
            while not any(count for name, count in (await broker.metrics()).items() if "too_slow" in name):
                self.assertLess(len(ids), 20_000, "the subscriber did not fall behind the feed")
                ids += await inserted(broker, [{"id": 1, "price": 1, "name": "x" * ROW_BYTES}] * 100)
            self.assertEqual(await erased(broker, entryIds=ids), len(ids))
            # Once the shard acknowledges this row, it has seen the erasure.
            await broker.publish("r", row(0))
            in_sockets = backpressured_bytes(broker.port)[peer.transport.get_extra_info("sockname")[1]]
            StalledSubscriber.wake(peer)
            offsets, end = await drain(peer, len(ids))
            self.assertLessEqual(len(offsets) * ROW_BYTES, in_sockets + IN_FLIGHT_BYTES)
            self.assertEqual((offsets, end.code), (list(range(1, len(offsets) + 1)), 4429))

    async def test_subscriber_closed_during_replay_gets_little_of_a_much_later_erasure(self):
        async with Broker(stream("r", A), args=TWO_CORES) as broker:
            ids: list[str] = []
            for _ in range(ROWS // 100):
                ids += await inserted(broker, [{"id": 1, "price": 1, "name": "x" * ROW_BYTES}] * 100)
            peer, _ = await StalledSubscriber.open(broker, "r?offset=0")
            await asyncio.sleep(1)
            peer.transport.write(b"\x83\x80\0\0\0\0")
            # A shard keeps receiving a stream's blocks for six seconds after its last subscriber leaves.
            await asyncio.sleep(8)
            self.assertEqual(await erased(broker, entryIds=ids), len(ids))
            await broker.publish("r", row(0))
            in_sockets = backpressured_bytes(broker.port)[peer.transport.get_extra_info("sockname")[1]]
            StalledSubscriber.wake(peer)
            offsets, end = await drain(peer)
            self.assertLessEqual(len(offsets) * ROW_BYTES, in_sockets + IN_FLIGHT_BYTES)
            self.assertEqual((offsets, end.code), (list(range(1, len(offsets) + 1)), 1002))

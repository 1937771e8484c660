"""Rows that lie ready for subscribers who are in the middle of a replay, and are erased: no gap, no duplicate, and little of them."""

import asyncio
import contextlib
import json
import random
import socket
import unittest
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path

import websockets

from broker import A, PATIENCE_S, TWO_CORES, Broker, Case, eventually, http, metrics, row, soon, stream, tcp_queues
from harness.ws import PING, frame, upgrade
from test_backlog import Stalled, drain
from test_late_shard import CALM_ALLOCATOR, held, thread_of

ROWS, ROW_BYTES = 1500, 4000
#: What may still come of erased rows besides what sockets hold (docs/batches.md).
ON_ITS_WAY_BYTES = 256 << 10
#: Some replays are far from their end when their sockets are full, and of others all is queued.
STARTS = range(1, ROWS, 50)
#: The erasure takes an offset.
LAST = ROWS + 2
#: Of a reader, for a few pages.
MOST_STEPS = 10_000


def held_bytes(port: int) -> dict[int, int]:
    """What the sockets at both ends hold for each peer of a broker, by its port."""
    found: dict[int, int] = {}
    for (local, remote), (unsent, unread) in tcp_queues().items():
        if port in (local, remote):
            peer, size = (remote, unsent) if local == port else (local, unread)
            found[peer] = found.get(peer, 0) + size
    return found


async def settled(broker: Broker) -> None:
    """Waits until nothing moves in sockets any more."""
    before = None
    while before != (before := held_bytes(broker.port)):
        await asyncio.sleep(0.2)


def until_pages_are_read(broker: Broker, pages: int) -> Iterator[None]:
    """A turn for each step of a reader. Bounded by their number: how long so many take depends on what else the machine does."""
    with contextlib.closing(HTTPConnection("127.0.0.1", broker.port, timeout=PATIENCE_S)) as api:
        for _ in range(MOST_STEPS):
            api.request("GET", "/metrics")
            if metrics(api.getresponse().read().decode())["streamcast_replay_pages_total"] >= pages:
                return
            yield
    raise AssertionError(f"no {pages} pages in {MOST_STEPS} steps")


def calls(io: Path) -> list[str]:
    """How often a thread has read and written. The other figures also move when it touches a mapped page, as it does under a lock."""
    return [line for line in io.read_text().splitlines() if line.startswith("sysc")]


async def inserted(broker: Broker, entries: list[dict]) -> list[str]:
    """Their ids. An erasure by these needs no reader."""
    answer = await http(broker.port, "POST", "/v1/streams/r/entries", body=json.dumps({"entries": entries}).encode())
    return [entry["id"] for entry in json.loads(answer.text)["entries"]]


async def erased(broker: Broker, **which) -> int:
    answer = await http(broker.port, "POST", "/v1/streams/r/erasures", body=json.dumps(which).encode())
    return json.loads(answer.text)["erased"]


def replaying(broker: Broker, start: int) -> socket.socket:
    """A subscriber that reads nothing yet."""
    peer = socket.socket()
    peer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
    peer.settimeout(PATIENCE_S)
    peer.connect(("127.0.0.1", broker.port))
    peer.sendall(upgrade(f"/r?offset={start}", broker.port))
    return peer


def offsets_at(peer: socket.socket) -> list[int]:
    """Reads the answer to a handshake, the greeting and rows up to the last."""
    offsets = []
    with peer, peer.makefile("rb") as said:
        while said.readline().strip():
            pass
        while LAST not in offsets[-1:]:
            length = said.read(2)[1]
            frame = json.loads(said.read(length if length < 126 else int.from_bytes(said.read(2))))
            offsets += frame[:1] if isinstance(frame, list) else []
    return offsets


async def received(peer: websockets.ClientConnection, last: int = LAST) -> list[int]:
    """The same of a client that can take compressed frames."""
    await peer.recv()
    offsets = []
    while last not in offsets[-1:]:
        offsets.append(json.loads(await soon(peer.recv()))[0])
    return offsets


class TakenBack(Case):
    async def filled(self, **settings) -> Broker:
        # Who is not read yet answers no ping.
        broker = await self.enterAsyncContext(Broker(stream("r", A), args=TWO_CORES, keepalive_ping_s=3600, **settings))
        rows = [{"id": i % 2, "price": i, "name": random.randbytes(ROW_BYTES // 2).hex()} for i in range(1, ROWS + 1)]
        self.ids = [found for first in range(0, ROWS, 100) for found in await inserted(broker, rows[first : first + 100])]
        return broker

    async def erase_odd(self, broker: Broker) -> dict[int, int]:
        """Once nothing moves any more. What sockets hold afterwards."""
        await settled(broker)
        self.assertEqual(await erased(broker, entryIds=self.ids[::2]), ROWS // 2)
        # The shard has heard of the erasure when it answers this.
        self.assertEqual(await broker.publish("r", row(0)), [{"ok": [LAST]}])
        return held_bytes(broker.port)

    def rows_before_the_erasure(self, start: int, offsets: list[int]) -> int:
        """How many came as if there had been none. All after these have to be what it has left."""
        seam = max((offset + 1 for offset in offsets if offset % 2), default=start)
        self.assertEqual(offsets, [offset for offset in range(start, ROWS + 1) if offset < seam or offset % 2 == 0] + [LAST])
        return seam - start

    def little_comes(self, start: int, peer: socket.socket, in_sockets: dict[int, int]) -> None:
        most_bytes = in_sockets[peer.getsockname()[1]] + ON_ITS_WAY_BYTES + ROW_BYTES
        self.assertLessEqual(self.rows_before_the_erasure(start, offsets_at(peer)) * ROW_BYTES, most_bytes, start)

    async def test_queued_pages_are_read_anew(self):
        broker = await self.filled()
        peers = {start: replaying(broker, start) for start in STARTS}
        in_sockets = await self.erase_odd(broker)
        for start, peer in peers.items():
            self.little_comes(start, peer, in_sockets)

    async def test_also_while_the_next_one_is_awaited(self):
        """Sockets take the first page and some of the second. The third is queued, and the reader is held before the fourth."""
        broker = await self.filled(reader_threads=1, prefix=CALM_ALLOCATOR)
        with held(broker, "sc-reader-0") as step:
            peer = replaying(broker, 1)
            for _ in until_pages_are_read(broker, 3):
                step()
            # In which it wakes the shard.
            step()
            in_sockets = await self.erase_odd(broker)
        self.little_comes(1, peer, in_sockets)

    async def test_who_was_not_read_for_its_queued_pages_is_read_again(self):
        """A page with a large row waits behind one of which little is left, for some of the starts."""
        async with Broker(stream("r", A), args=TWO_CORES, keepalive_ping_s=3600) as broker:
            small, large = ({"id": 1, "price": 1, "name": "x" * size} for size in (ROW_BYTES, 1_000_000))
            ids = [found for rows in ([small] * 150, [large], *[[small] * 200] * 30) for found in await inserted(broker, rows)]
            peers = [(await Stalled.open(broker, f"r?offset={start}"))[0] for start in range(1, 100, 10)]
            ports = [peer.transport.get_extra_info("sockname")[1] for peer in peers]

            def unread() -> int:
                queues = tcp_queues()
                return sum(queues[broker.port, port][1] > 0 for port in ports)

            await settled(broker)
            # After the first one it is noticed that too much is queued.
            for _ in range(2):
                for peer in peers:
                    peer.transport.write(frame(PING, b"p"))
                await settled(broker)
            before = unread()
            self.assertGreater(before, 0)
            await erased(broker, entryIds=ids[:1000])
            await eventually(lambda: unread() < before, "nobody is read again")

    async def test_so_are_compressed_ones(self):
        broker = await self.filled(compression=True)
        peers = {}
        for start in STARTS[::3]:
            peers[start] = await websockets.connect(broker.uri("r", f"?offset={start}"), max_queue=1, ping_interval=None)
            self.assertTrue(peers[start].protocol.extensions)
        await self.erase_odd(broker)
        for start, peer in peers.items():
            self.rows_before_the_erasure(start, await received(peer))

    async def test_so_are_those_that_are_being_read(self):
        """Erasures without a pause beside replays that go on, each at another moment of them."""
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

    async def test_nothing_comes_of_rows_that_are_erased_while_their_page_is_read(self):
        """One after each time that the reader has read from a file, until it has the page."""
        settings = {"compression": True, "reader_threads": 1, "keepalive_ping_s": 3600}
        for compression in None, "deflate":
            with self.subTest(compression):
                async with Broker(stream("r", A), args=TWO_CORES, prefix=CALM_ALLOCATOR, **settings) as broker:
                    ids = await inserted(broker, [{"id": 1, "price": 1, "name": "x" * 200}] * 100)
                    left, doomed = list(range(1, 101)), random.sample(range(2, 101), 99)
                    io = Path(f"/proc/{broker.process.pid}/task/{thread_of(broker, 'sc-reader-0')}/io")
                    with held(broker, "sc-reader-0") as step:
                        peer = await websockets.connect(broker.uri("r", "?offset=1"), compression=compression, ping_interval=None)
                        before = calls(io)
                        for _ in until_pages_are_read(broker, 1):
                            # At other calls it may have a lock that the writer needs.
                            if before != (before := calls(io)):
                                left.remove(offset := doomed.pop())
                                self.assertEqual(await erased(broker, entryIds=[ids[offset - 1]]), 1)
                                # The shard has heard of the erasure when it answers this.
                                left += (await broker.publish("r", row(0)))[0]["ok"]
                            step()
                    self.assertLess(len(doomed), 99, "nothing was erased")
                    self.assertEqual(await received(peer, left[-1]), left)

    async def test_who_was_dropped_gets_little_of_a_backlog_that_is_erased(self):
        backlog = 8 * ON_ITS_WAY_BYTES // ROW_BYTES
        async with Broker(stream("r", A, max_backlog=backlog), args=TWO_CORES) as broker:
            peer, _ = await Stalled.open(broker, "r")
            ids: list[str] = []
            while not any(count for name, count in (await broker.metrics()).items() if "too_slow" in name):
                self.assertLess(len(ids), 20_000, "it stays in the feed")
                ids += await inserted(broker, [{"id": 1, "price": 1, "name": "x" * ROW_BYTES}] * 100)
            self.assertEqual(await erased(broker, entryIds=ids), len(ids))
            # The shard has heard of the erasure when it answers this.
            await broker.publish("r", row(0))
            in_sockets = held_bytes(broker.port)[peer.transport.get_extra_info("sockname")[1]]
            Stalled.wake(peer)
            offsets, end = await drain(peer, len(ids))
            self.assertLessEqual(len(offsets) * ROW_BYTES, in_sockets + ON_ITS_WAY_BYTES)
            self.assertEqual((offsets, end.code), (list(range(1, len(offsets) + 1)), 4429))

    async def test_who_was_closed_in_its_replay_still_hears_of_an_erasure_much_later(self):
        async with Broker(stream("r", A), args=TWO_CORES) as broker:
            ids: list[str] = []
            for _ in range(ROWS // 100):
                ids += await inserted(broker, [{"id": 1, "price": 1, "name": "x" * ROW_BYTES}] * 100)
            peer, _ = await Stalled.open(broker, "r?offset=0")
            await asyncio.sleep(1)
            peer.transport.write(b"\x83\x80\0\0\0\0")
            # A shard without subscribers asks for a stream's blocks for six more seconds.
            await asyncio.sleep(8)
            self.assertEqual(await erased(broker, entryIds=ids), len(ids))
            await broker.publish("r", row(0))
            in_sockets = held_bytes(broker.port)[peer.transport.get_extra_info("sockname")[1]]
            Stalled.wake(peer)
            offsets, end = await drain(peer)
            self.assertLessEqual(len(offsets) * ROW_BYTES, in_sockets + ON_ITS_WAY_BYTES)
            self.assertEqual((offsets, end.code), (list(range(1, len(offsets) + 1)), 1002))


if __name__ == "__main__":
    unittest.main()

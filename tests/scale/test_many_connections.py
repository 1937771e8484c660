"""5,000 idle and 1,000 active connections on a broker with two shards.

Every subscriber must get its rows in order, connections must be balanced across shards, and their file descriptors must
be released. The test asserts on counts and memory, never on time.
"""

import asyncio
import json
import resource
import time

import pytest

from support.broker import TIMEOUT_S, A, Broker, http, row, stream

IDLE, ACTIVE, ROWS = 5_000, 1_000, 200
MAX_RATIO = 1.2  # connections on the fullest shard divided by those on the emptiest
MAX_IDLE_BYTES = 8192  # resident memory of an idle subscriber; the target is half of this


class ConnectionLoad:
    """Opens the connections and collects the failed checks."""

    def __init__(self):
        self.failures: list[str] = []

    def check(self, holds: bool, text: str) -> None:
        if not holds:
            self.failures.append(text)
        print(("ok   " if holds else "FAIL ") + text, flush=True)

    async def attach(self, broker: Broker, name: str, count: int) -> list:
        """Opens `count` subscribers, 64 at a time."""
        limiter, started_at = asyncio.Semaphore(64), time.monotonic()

        async def one():
            async with limiter:
                return (await broker.attach(name))[0]

        peers = await asyncio.gather(*(one() for _ in range(count)))
        print(f"     {count} connections in {time.monotonic() - started_at:.1f} s")
        return peers

    async def check_balance(self, broker: Broker, want: int) -> None:
        # A shard updates its gauge at the end of the loop iteration in which it sent the greeting.
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            found = {k: v for k, v in (await broker.metrics()).items() if k.startswith("streamcast_connections{")}
            if sum(found.values()) >= want or time.monotonic() > deadline:
                break
            await asyncio.sleep(0.02)
        self.check(len(found) == 2, f"two shards: {found}")
        self.check(abs(sum(found.values()) - want) <= 2, f"{sum(found.values()):.0f} of {want} connections counted")
        fewest = min(found.values(), default=0)
        ratio = max(found.values(), default=0) / max(1, fewest)
        self.check(ratio < MAX_RATIO, f"most to fewest connections of a shard: {ratio:.3f}")

    async def deliver(self, broker: Broker, peers: list) -> None:
        """Publishes 50 rows a second and checks that every active subscriber receives them."""
        rows, started_at = ROWS, time.monotonic()

        async def read(peer) -> bool:
            seen: list[int] = []
            while len(seen) < rows:
                seen += [int(payload[1 : payload.index(b",")]) for payload in await peer.take()]
            return seen == list(range(1, rows + 1))

        readers = [asyncio.create_task(read(peer)) for peer in peers]
        publisher, _ = await broker.attach("busy", "?publish")
        for i in range(rows):
            publisher.send(row(i).encode())
            await asyncio.sleep(0.02)
        done, late = await asyncio.wait(readers, timeout=120)
        whole = sum(not task.exception() and task.result() for task in done)
        for task in late:
            task.cancel()
        self.check(whole == len(peers), f"{whole} of {len(peers)} subscribers got {rows} rows in order")
        print(f"     {rows * len(peers)} frames in {time.monotonic() - started_at:.1f} s")
        publisher.close()

    async def run(self) -> None:
        idle, active = IDLE, ACTIVE
        # All cores run a shard; the writer shares the last one.
        cores = ("--cores", "0-1", "--writer-core", "1", "--background-cores", "1")
        async with Broker(stream("idle", A), stream("busy", A), args=cores) as broker:
            await broker.ready()
            await broker.publish("busy")
            sockets, memory = broker.open_sockets(), broker.resident_bytes()
            print(f"     {memory / 1e6:.1f} MB resident without connections")
            busy = await self.attach(broker, "busy", active)
            await self.check_balance(broker, active)
            before = broker.resident_bytes()
            quiet = await self.attach(broker, "idle", idle)
            await self.check_balance(broker, active + idle)
            each = (broker.resident_bytes() - before) / idle
            self.check(each < MAX_IDLE_BYTES, f"{each:.0f} bytes resident for an idle subscriber")
            await self.deliver(broker, busy)
            await broker.publish("idle", row(1))
            woken = await asyncio.gather(*(asyncio.wait_for(peer.first(), 60) for peer in quiet), return_exceptions=True)
            got = sum(isinstance(payload, bytes) for payload in woken)
            self.check(got == idle, f"{got} of {idle} idle subscribers got their row")
            streams = json.loads((await http(broker.port, "GET", "/stats")).text)["streams"]
            self.check([s["subscribers"] for s in streams] == [idle, active], f"subscribers in /stats: {streams}")
            for number, peer in enumerate(busy + quiet):
                peer.close() if number % 2 else peer.abort()
            for _ in range(300):
                if broker.open_sockets() <= sockets + 2:
                    break
                await asyncio.sleep(0.1)
            self.check(broker.open_sockets() <= sockets + 2, f"{broker.open_sockets()} sockets open, {sockets} at first")
            print(f"     {broker.resident_bytes() / 1e6:.1f} MB resident after all have gone")
            self.check(await broker.stop() == 0, "stops cleanly")


@pytest.mark.exclusive
def test_thousands_of_connections():
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    assert hard >= IDLE + ACTIVE + 500, f"{hard} file descriptors are too few; raise the hard limit (ulimit -Hn)"
    load = ConnectionLoad()
    asyncio.run(load.run())
    assert load.failures == []

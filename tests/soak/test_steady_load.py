"""Ten minutes of steady load: memory, file descriptors and feeds must not grow, and no row may be lost.

The load has every kind of publisher, live and filtered subscribers, short-lived subscribers with replays or unique
filters, and subscribers that stall until they are dropped. SOAK_MINUTES sets the duration.
"""

import asyncio
import json
import time

import pytest

from support.broker import A, Broker, Closed, row, rows, stream
from support.settings import size

MINUTES = size("SOAK_MINUTES", short=10, full=10)
ROWS_PER_SECOND = 400  # per publisher
WARM_UP = 0.25  # fraction of the run that is ignored
MAX_GROWTH_BYTES = 12 << 20  # growth of resident memory after the warm-up, by linear regression


class SteadyLoad:
    """Generates the load and samples the resource use of the broker."""

    def __init__(self):
        self.stop = asyncio.Event()
        self.memory: list[tuple[float, int]] = []
        self.files: list[int] = []
        self.feeds: list[int] = []
        self.acked = self.read = self.dropped = self.replays = self.filters = 0
        self.failures: list[str] = []

    async def publisher(self, broker: Broker, name: str, query: str, batch: int) -> None:
        peer, greeting = await broker.attach(name, query)
        seq, pause = 1, batch / ROWS_PER_SECOND
        while not self.stop.is_set():
            text = rows(seq, batch, "x" * 400) if batch > 1 else row(seq, "y")
            peer.send((f"[{seq},{text}]" if "publisher" in greeting else text).encode())
            reply = json.loads(await peer.first())
            if len(reply.get("ok", ())) != batch:
                self.failures.append(f"reply {reply}")
                return
            self.acked += batch
            seq += batch
            await asyncio.sleep(pause)

    async def subscriber(self, broker: Broker, name: str, query: str = "", gaps: bool = False) -> None:
        peer, greeting = await broker.attach(name, query)
        last = greeting["end_offset"] - 1
        while not self.stop.is_set():
            try:
                taken = await asyncio.wait_for(peer.take(), 5)
            except TimeoutError:
                continue
            for payload in taken:
                offset = int(payload[1 : payload.index(b",")])
                if offset != last + 1 and not (gaps and offset > last):
                    self.failures.append(f"{name}{query}: {offset} after {last}")
                    return
                last = offset
            self.read += len(taken)

    async def replaying_subscriber(self, broker: Broker, name: str) -> None:
        """Repeatedly replays the last 3,000 rows and disconnects, alternating between a close frame and a reset."""
        back = 0
        while not self.stop.is_set():
            first, greeting = await broker.attach(name)
            first.close()
            start = max(1, greeting["end_offset"] - 3000)
            peer, greeting = await broker.attach(name, f"?offset={start}")
            got = 0
            while got < greeting["replay"][1] - start:
                got += len(await peer.take())
            self.replays += 1
            back += 1
            peer.close() if back % 2 else peer.abort()
            await asyncio.sleep(0.2)

    async def filtering_subscriber(self, broker: Broker, name: str) -> None:
        """Repeatedly subscribes with a new filter, which makes the broker create a new feed."""
        while not self.stop.is_set():
            peer, _ = await broker.attach(name, f"?where=%7B%22name%22:[%22y%22,%22{self.filters}%22]%7D")
            await peer.take()
            self.filters += 1
            peer.close() if self.filters % 2 else peer.abort()
            await asyncio.sleep(0.05)

    async def stalled_subscriber(self, broker: Broker, name: str) -> None:
        """Repeatedly subscribes and stops reading, so that the broker drops it as too slow."""
        while not self.stop.is_set():
            peer, _ = await broker.attach(name, receive_buffer=4096)
            peer.transport.pause_reading()
            await asyncio.sleep(30)
            peer.transport.resume_reading()
            try:
                while not self.stop.is_set():
                    await asyncio.wait_for(peer.take(), 1)
            except Closed as end:
                self.dropped += end.code == 4429
            except TimeoutError:
                pass
            peer.abort()

    async def sampler(self, broker: Broker) -> None:
        started_at = time.monotonic()
        while not self.stop.is_set():
            self.memory.append((time.monotonic() - started_at, broker.resident_bytes()))
            self.files.append(broker.open_files())
            self.feeds.append(int(sum(count for name, count in (await broker.metrics()).items() if name.startswith("streamcast_feeds{"))))
            if len(self.memory) % 12 == 1:
                print(f"{self.memory[-1][0]:5.0f} s  {self.memory[-1][1] / 1e6:6.1f} MB  {self.files[-1]} files  {self.feeds[-1]} feeds", flush=True)
            await asyncio.sleep(5)

    async def run(self) -> None:
        async with Broker(
            stream("plain", A, max_replay=None, max_backlog=512),
            stream("once", A, max_replay=None, exactly_once=True),
            stream("live", durable=False),
        ) as broker:
            work = [
                self.publisher(broker, "plain", "?publish", 1),
                self.publisher(broker, "plain", "?publish", 20),
                self.publisher(broker, "once", "?publish&publisher=p", 5),
                self.publisher(broker, "live", "?publish", 1),
                self.subscriber(broker, "once"),
                self.filtering_subscriber(broker, "live"),
                self.sampler(broker),
                *(self.subscriber(broker, "plain") for _ in range(20)),
                *(self.subscriber(broker, "plain", "?where=%7B%22name%22:%22y%22%7D", gaps=True) for _ in range(20)),
                *(self.replaying_subscriber(broker, "plain") for _ in range(4)),
                *(self.stalled_subscriber(broker, "plain") for _ in range(4)),
            ]
            tasks = [asyncio.create_task(job) for job in work]
            done, _ = await asyncio.wait(tasks, timeout=MINUTES * 60, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                self.failures.append(f"ended early: {task.exception()!r}")
            self.stop.set()
            await asyncio.sleep(1)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            if not broker.alive:
                self.failures.append("the broker died: " + broker.tail())

    def verify(self) -> None:
        settled = self.memory[int(len(self.memory) * WARM_UP) :]
        times, sizes = [t for t, _ in settled], [m for _, m in settled]
        mean_t, mean_m = sum(times) / len(times), sum(sizes) / len(sizes)
        spread = sum((t - mean_t) ** 2 for t in times) or 1
        slope = sum((t - mean_t) * (m - mean_m) for t, m in settled) / spread
        growth = slope * (times[-1] - times[0])
        print(f"{self.acked} rows acked, {self.read} read, {self.replays} replays, {self.filters} filters, {self.dropped} drops")
        print(f"memory {min(sizes) / 1e6:.1f} to {max(sizes) / 1e6:.1f} MB, trend {growth / 1e6:+.2f} MB in {times[-1] - times[0]:.0f} s")
        if growth > MAX_GROWTH_BYTES:
            self.failures.append(f"memory grew by {growth / 1e6:.1f} MB")
        for what, counts in (("descriptors", self.files), ("feeds", self.feeds)):
            # A sample includes some connections that have just closed, so compare the minimum over a minute.
            early, late = min(counts[int(len(counts) * WARM_UP) :][:12]), min(counts[-12:])
            if late > early + 20:
                self.failures.append(f"{what} grew: {early} to {late}")
        if not all((self.acked, self.read, self.replays, self.filters, self.dropped, max(self.feeds))):
            self.failures.append("part of the load did not run")
        assert self.failures == []


@pytest.mark.exclusive
@pytest.mark.timeout((MINUTES + 5) * 60)
def test_resource_use_stays_flat():
    load = SteadyLoad()
    asyncio.run(load.run())
    load.verify()

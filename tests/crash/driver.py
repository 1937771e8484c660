"""Kills the broker at random times under load, and verifies every acknowledgement and delivery after each restart.

The load has pipelined publishers, exactly-once publishers that resend rows, and live, replaying, filtered, slow and
resuming subscribers. SIGKILL arrives during startup, under load, or during a graceful stop. The violations are:

  lost        an acknowledged row is not at its offset, or an exactly-once sequence has a gap
  duplicated  a row is stored twice
  reordered   a publisher's rows or a subscriber's offsets are out of order
  reused      an offset has different bytes than were delivered earlier
  missing     a delivered row is no longer stored, or a subscriber skipped a row
  torn        only part of a batch is stored
  changed     a row has different values than were published

SIGKILL leaves the page cache intact; the `power` suite runs this driver with simulated power loss.
"""

import asyncio
import os
import random
import signal
import time
from collections import Counter
from pathlib import Path

from crash.clients import TIMEOUT_S, ExactlyOncePublisher, Publisher, Subscriber, audit
from crash.ledger import StreamLedger
from harness.server import Adapter, Server, StartFailed
from support.peer import Peer
from support.settings import BROKER_ADAPTER

#: Longest time under load before a kill.
MAX_UPTIME_S = 0.35
#: Latest kill of a broker that is starting.
MAX_STARTUP_KILL_S = 0.1

SCHEMA = {
    "type": "object",
    "properties": {
        "who": {"type": "string"},
        "n": {"type": "integer"},
        "first": {"type": "integer"},
        "size": {"type": "integer"},
        "pad": {"type": "string"},
    },
    "required": ["who", "n", "first", "size", "pad"],
}


def declaration(name: str, **settings) -> dict:
    return {"name": name, "schema": SCHEMA, "durable": True, "max_replay": None, **settings}


class CrashDriver:
    """One run of the crash test: a broker, its clients and a ledger for each stream."""

    def __init__(self, work: Path, kills: int, seed: int):
        self.kills, self.seed, self.rng = kills, seed, random.Random(seed)
        config = {
            "streams": [
                declaration("plain"),
                declaration("alone", group_commit=False),
                declaration("once", exactly_once=True),
            ]
        }
        self.server = Server(Adapter(os.environ.get("BROKER_ADAPTER", BROKER_ADAPTER)), work / "root", config)
        plain, alone, once = (StreamLedger(s["name"], bool(s.get("exactly_once"))) for s in config["streams"])
        self.streams = [plain, alone, once]
        seed = self.rng.randrange(1 << 30)
        self.clients = [
            Publisher(plain, "p1", seed + 1, batch=1),
            Publisher(plain, "p2", seed + 2, batch=1),
            Publisher(plain, "p3", seed + 3, batch=60, window=4),
            Publisher(alone, "a1", seed + 4, batch=3, window=8),
            Publisher(alone, "a2", seed + 5, batch=1, window=8),
            ExactlyOncePublisher(once, "x1", seed + 6, batch=1),
            ExactlyOncePublisher(once, "x2", seed + 7, batch=25, window=4),
            ExactlyOncePublisher(once, "x3", seed + 8, batch=4),
            Subscriber(plain, "live", seed + 9, start="live"),
            Subscriber(plain, "replaying", seed + 10, start="back"),
            Subscriber(plain, "filtered", seed + 11, start="live", who="p2"),
            Subscriber(plain, "filtered replay", seed + 12, start="back", who="p3"),
            Subscriber(plain, "resuming", seed + 13, start="resume"),
            Subscriber(plain, "slow", seed + 14, start="back", slow=True),
            Subscriber(alone, "resuming", seed + 15, start="resume"),
            Subscriber(once, "resuming", seed + 16, start="resume"),
            Subscriber(once, "live", seed + 17, start="live", who="x1"),
        ]
        self.kills_by_phase: Counter = Counter()

    async def run_and_kill(self) -> None:
        """Starts the broker, applies load and kills it."""
        draw = self.rng.random()
        if draw < 0.1:
            self.kills_by_phase["starting"] += 1
            await self.kill_during_startup()
            return
        await self.server.start()
        if not await self.audit_streams():
            raise AssertionError("the broker exited unexpectedly: " + self.server.tail())
        stop = asyncio.Event()
        tasks = [asyncio.create_task(client.run(self.server.port, stop)) for client in self.clients]
        await asyncio.sleep(self.rng.uniform(0.01, MAX_UPTIME_S))
        if draw < 0.2:
            self.kills_by_phase["stopping"] += 1
            self.server.process.send_signal(signal.SIGTERM)
            await asyncio.sleep(self.rng.uniform(0, 0.05))
        else:
            self.kills_by_phase["under load"] += 1
        self.server.kill()
        status = self.server.process.returncode
        if status != -signal.SIGKILL and not (draw < 0.2 and status in (0, -signal.SIGTERM)):
            raise AssertionError(f"seed {self.seed}: the broker exited unexpectedly, with {status}: {self.server.tail()}")
        await self.join_clients(tasks)

    async def kill_during_startup(self) -> None:
        """Kills the broker before, during or just after journal recovery."""
        delay = self.rng.uniform(0, MAX_STARTUP_KILL_S)
        starting = asyncio.create_task(self.server.start())
        await asyncio.sleep(delay)
        if self.server.process is not None:
            self.server.kill()
        try:
            await starting
        except StartFailed:
            pass
        self.server.kill()

    async def join_clients(self, tasks: list[asyncio.Task]) -> None:
        """Waits for the clients to notice that the broker has died.

        Slow subscribers are cancelled: draining their small receive buffers could take minutes.
        """
        reading = [task for task, client in zip(tasks, self.clients) if isinstance(client, Subscriber) and client.slow]
        await asyncio.wait(reading, timeout=1)
        for task in reading:
            task.cancel()
        done, late = await asyncio.wait(tasks, timeout=TIMEOUT_S)
        if late:
            names = ", ".join(client.name for task, client in zip(tasks, self.clients) if task in late)
            raise AssertionError(f"seed {self.seed}: {names} outlived the broker by {TIMEOUT_S} s")
        for task in done:
            if not task.cancelled():
                task.result()

    async def audit_streams(self) -> bool:
        return all([await audit(stream, self.server.port) for stream in self.streams])

    async def final_run(self) -> None:
        """Runs the load without a crash, stops it cleanly, and replays every stream from its first row."""
        await self.server.start()
        await self.audit_streams()
        stop = asyncio.Event()
        publishers = [a for a in self.clients if isinstance(a, Publisher)]
        tasks = [asyncio.create_task(client.run(self.server.port, stop)) for client in self.clients]
        await self.wait_for_progress(publishers)
        stop.set()
        await asyncio.wait(tasks[: len(publishers)], timeout=TIMEOUT_S)
        await self.check_deliveries()
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        if not await self.audit_streams():
            raise AssertionError("the broker died in the final run: " + self.server.tail())
        for publisher in publishers:
            if isinstance(publisher, ExactlyOncePublisher) and publisher.acked != publisher.stream.highest.get(publisher.who, 0):
                publisher.stream.report("lost", f"{publisher.who}: acked {publisher.acked}, {publisher.stream.highest}")
        for stream in self.streams:
            await self.check_full_replay(stream)
        status = await self.server.stop()
        if status not in (0, -signal.SIGTERM):
            raise AssertionError(f"exit status {status} after SIGTERM")

    async def wait_for_progress(self, publishers: list[Publisher]) -> None:
        """Waits until every publisher has sent a new row, every subscriber has a row, and the full subscribers have a new one."""
        sent, deadline = [publisher.sent for publisher in publishers], time.monotonic() + TIMEOUT_S
        await asyncio.sleep(0.3)
        while time.monotonic() < deadline and not (
            all(publisher.sent > before for publisher, before in zip(publishers, sent))
            and all(client.last for client in self.clients if isinstance(client, Subscriber))
            and all(client.last >= client.stream.next for client in self.full_subscribers())
        ):
            await asyncio.sleep(0.025)

    def full_subscribers(self) -> list[Subscriber]:
        """The subscribers that must receive every row: those that are neither filtered nor slow."""
        return [a for a in self.clients if isinstance(a, Subscriber) and a.who is None and not a.slow]

    async def check_deliveries(self) -> None:
        """Checks that the full subscribers receive all acknowledged rows."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            behind = [a for a in self.full_subscribers() if a.last < max((ack[0] for ack in a.stream.acks), default=0)]
            if not behind or time.monotonic() > deadline:
                break
            await asyncio.sleep(0.025)
        for client in behind:
            client.stream.report("missing", f"{client.label} is still at {client.last} {TIMEOUT_S} s after the last ack")
        for client in self.clients:
            if isinstance(client, Subscriber) and client.last == 0:
                client.stream.report("missing", f"{client.label} never got a row")

    async def check_full_replay(self, stream: StreamLedger) -> None:
        """Replays the whole stream and compares it with the rows read back earlier."""
        if stream.next == 1:
            return
        peer = await Peer.open(self.server.port, f"/{stream.name}?offset=1")
        await peer.first()
        at = 0
        while at < len(stream.digests):
            try:
                payloads = await asyncio.wait_for(peer.take(), TIMEOUT_S)
            except TimeoutError:
                stream.report("missing", f"the last replay did not deliver {at + 1} in {TIMEOUT_S} s")
                break
            for payload in payloads:
                if hash(payload) != stream.digests[at]:
                    stream.report("reused", f"offset {at + 1} changed between two replays")
                at += 1
        peer.close()

    async def run(self) -> None:
        started_at = time.monotonic()
        for kill in range(self.kills):
            await self.run_and_kill()
            if any(stream.violations for stream in self.streams):
                break
            if (kill + 1) % 25 == 0:
                rows = sum(s.next - 1 for s in self.streams)
                print(f"{kill + 1} kills, {rows} rows in the log, {time.monotonic() - started_at:.0f} s", flush=True)
        else:
            await self.final_run()
        self.print_summary(time.monotonic() - started_at)

    def print_summary(self, seconds: float) -> None:
        """Prints the statistics and the violations, and sets `failed`."""
        violations: Counter = Counter()
        for stream in self.streams:
            violations += stream.violations
            for example in stream.examples:
                print(example)
        kills = sum(self.kills_by_phase.values())
        repeated = sum(a.dups for a in self.clients if isinstance(a, ExactlyOncePublisher))
        print(f"seed {self.seed}: {kills} kills ({', '.join(f'{n} {k}' for k, n in self.kills_by_phase.items())}) in {seconds:.0f} s")
        print(
            f"{sum(s.acked for s in self.streams)} rows acked, {sum(s.next - 1 for s in self.streams)} in the log,"
            f" {sum(s.delivered for s in self.streams)} delivered, {repeated} repeats recognised"
        )
        named = ("lost", "duplicated", "reordered", "reused", "missing", "torn", "changed")
        others = [kind for kind in violations if kind not in named]
        print(", ".join(f"{violations[kind]} {kind}" for kind in (*named, *others)))
        self.failed = bool(violations)

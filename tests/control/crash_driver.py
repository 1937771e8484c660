"""Kills the broker during control API operations and verifies the registry after each restart.

Streams are declared, served, stopped, redeclared, migrated and retired while an exactly-once publisher writes to them.
After a restart, the interrupted request is resent with its idempotency key and must be accepted. Every operation must
then succeed, every stream must match the model and keep its id, and every acknowledged row must be stored once.
"""

import asyncio
import json
import random
import signal
from pathlib import Path

from support.lake_broker import offsets_of

from control.model import StreamModel, check, settled
from harness.control import basic
from harness.server import Server
from harness.ws import Conn

CONNECTION_ERRORS = (OSError, asyncio.IncompleteReadError, TimeoutError, ValueError)
#: Stop timeout. The final stop publishes the rows of all streams and must not be cut short.
STOP_TIMEOUT_S = 120
STREAMS = 3
MAX_UPTIME_S = 0.4


class RowPublisher:
    """Publishes numbered rows to one stream whenever it is served, and tracks the acknowledgements."""

    def __init__(self, stream: StreamModel):
        self.stream, self.sent, self.acked = stream, 0, 0

    async def publish(self, port: int) -> None:
        while True:
            try:
                peer = await Conn.open(port, f"/{self.stream.name}?publish&publisher=p", headers=basic("admin"))
                greeting = await peer.recv(5)
                if greeting.kind == "text":
                    await self.feed(peer, json.loads(greeting.text)["publisher"]["last_seq"])
                peer.abort()
            except CONNECTION_ERRORS:
                pass
            await asyncio.sleep(0.01)

    async def feed(self, peer: Conn, last_seq: int) -> None:
        check(self.acked <= last_seq <= self.sent, f"{self.stream.name}: acked {self.acked}, mark {last_seq}, sent {self.sent}")
        self.acked = last_seq
        while True:
            number = self.acked + 1
            self.sent = max(self.sent, number)
            peer.send(f'[{number},{{"id":{number}}}]')
            reply = await peer.recv(5)
            if reply.kind != "text":
                return
            check("ok" in json.loads(reply.text), f"{self.stream.name}: row {number}: {reply.text}")
            self.acked = number
            await asyncio.sleep(0.001)

    async def verify(self, port: int) -> None:
        """Replays the stream and checks that it has every acknowledged row once, in order."""
        peer = await Conn.open(port, f"/{self.stream.name}?offset=0", headers=basic("admin"))
        greeting = await peer.recv(60)
        check(greeting.kind == "text", f"{self.stream.name}: {greeting}")
        start, end = json.loads(greeting.text)["replay"] or (1, 1)
        seen = []
        for _ in range(end - start):
            row = await peer.recv(60)
            check(row.kind == "text", f"{self.stream.name}: {row}")
            seen.append(json.loads(row.text)[2]["id"])
        peer.abort()
        check(seen == list(range(start, end)), f"{self.stream.name}: rows are missing, out of order or there twice")
        check(end > self.acked, f"{self.stream.name}: acknowledged {self.acked}, and it ends before {end}")

    def verify_tables(self, root: Path) -> None:
        """Checks that the stream's Iceberg tables have every acknowledged row once. Call it after a graceful stop."""
        found = sorted(offset for table in root.glob(f"{self.stream.name}/*/published/*") for offset in offsets_of(table))
        check(found == list(range(1, len(found) + 1)), f"{self.stream.name}: its tables have a hole, or a row twice")
        check(len(found) >= self.acked, f"{self.stream.name}: acknowledged {self.acked}, its tables have {len(found)}")


async def change(stream: StreamModel, port: int) -> None:
    """Sends random changes for a stream until it is cancelled."""
    while True:
        try:
            if stream.call is None:
                stream.next()
            stream.accepted(*await stream.call.send(port))
            view = await settled(port, stream.name)
            stream.verify(view)
            stream.call = None
        except CONNECTION_ERRORS:
            await asyncio.sleep(0.01)
        await asyncio.sleep(stream.rng.random() * 0.05)


async def wait_for_kill_time(tasks: list, streams: list[StreamModel], seconds: float) -> int:
    """Waits for `seconds`, and then until a request is in flight. Returns the number of requests in flight."""
    await asyncio.wait(tasks, timeout=seconds, return_when=asyncio.FIRST_EXCEPTION)
    while all(stream.call is None for stream in streams) and not any(task.done() for task in tasks):
        await asyncio.sleep(0.001)
    return sum(stream.call is not None for stream in streams)


async def cancelled(tasks: list) -> None:
    """Cancels the tasks until all have ended. A task can swallow a cancellation that races with the end of a wait."""
    while not all(task.done() for task in tasks):
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks, timeout=0.1)


async def verify_streams(streams: list[StreamModel], rows: list[RowPublisher], port: int) -> None:
    for stream, written in zip(streams, rows):
        if stream.call is not None:
            stream.accepted(*await stream.call.send(port))
            stream.call = None
        if stream.desired is None:
            continue
        view = await settled(port, stream.name)
        stream.verify(view)
        if stream.desired in ("serving", "retired"):
            await written.verify(port)


async def run(server: Server, kills: int, seed: int) -> dict:
    """Kills and restarts `server` `kills` times. Returns counts of what was exercised."""
    rng = random.Random(seed)
    counts = {"kills": 0, "interrupted operations": 0, "changes": 0, "rows": 0}
    streams = [StreamModel(f"s{n}", rng) for n in range(STREAMS)]
    rows = [RowPublisher(stream) for stream in streams]
    before, all_rows = {"changes": 0, "rows": 0}, list(rows)
    await server.start()
    try:
        for kill in range(kills):
            if all(stream.desired == "retired" for stream in streams):
                before = {key: counts[key] for key in ("changes", "rows")}
                streams = [StreamModel(f"s{kill}-{n}", rng) for n in range(STREAMS)]
                rows = [RowPublisher(stream) for stream in streams]
                all_rows += rows
            tasks = [asyncio.create_task(change(stream, server.port)) for stream in streams]
            tasks += [asyncio.create_task(written.publish(server.port)) for written in rows]
            in_flight = await wait_for_kill_time(tasks, streams, rng.uniform(0.01, MAX_UPTIME_S))
            server.kill()
            await cancelled(tasks)
            check(server.process.returncode == -signal.SIGKILL, f"the broker exited unexpectedly: {server.tail()}")
            for task in tasks:
                if not task.cancelled():
                    task.result()
            await server.start()
            await verify_streams(streams, rows, server.port)
            counts["kills"] += 1
            counts["interrupted operations"] += in_flight
            counts["changes"] = before["changes"] + sum(stream.revision for stream in streams)
            counts["rows"] = before["rows"] + sum(written.acked for written in rows)
        check(await server.stop(2 * STOP_TIMEOUT_S) == 0, "the broker did not stop cleanly")
        for written in all_rows:
            written.verify_tables(server.root)
    finally:
        server.kill()
    return counts

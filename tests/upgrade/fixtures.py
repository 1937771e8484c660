"""Runs the `upgrade` command, and publishers that record what was acknowledged."""

import asyncio
import json
import os
import subprocess
from pathlib import Path

from support.broker import ADAPTER, TIMEOUT_S, Broker, Closed, Peer, parsed, rows, with_timeout

BINARY = os.path.abspath(ADAPTER.program())


async def run_upgrade(broker: Broker, *args, prefix=()) -> subprocess.CompletedProcess:
    command = [*prefix, BINARY, "upgrade", "--root", broker.root, "--json", *args]
    return await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=3 * TIMEOUT_S)


async def upgrade(broker: Broker, *args) -> dict:
    """Upgrades successfully, and returns the command's report."""
    done = await run_upgrade(broker, *args)
    assert done.returncode == 0, (done.stderr, broker.log_path.read_text()[-3000:])
    return json.loads(done.stdout)


def script(broker: Broker, body: str, name: str = "wrapper") -> Path:
    """Writes a shell script to use as the new binary."""
    path = broker.home / name
    path.write_text(f"#!/bin/sh\n{body}\n")
    path.chmod(0o755)
    return path


def wrapper(broker: Broker, *, in_check: str = ":", in_start: str = ":") -> Path:
    """A script that runs the broker's binary, after one command during the check and another during the upgrade."""
    return script(broker, f'if [ -n "$STREAMCAST_UPGRADE_CHECK" ]; then {in_check}; else {in_start}; fi\nexec {BINARY} "$@"')


async def receive(peer: Peer, count: int) -> list:
    """The next `count` messages, parsed. A second greeting would be one of them."""
    return parsed([await with_timeout(peer.first()) for _ in range(count)])


async def ids(peer: Peer, count: int) -> list[int]:
    return [frame[2]["id"] for frame in await receive(peer, count)]


async def ending(peer: Peer) -> Closed:
    """Discards messages until the connection ends."""
    try:
        while True:
            await with_timeout(peer.take())
    except Closed as closed:
        return closed


class Publisher:
    """Keeps several frames in flight, and checks each reply. Row ids count up from `first_id`."""

    ROWS_PER_FRAME, WINDOW = 3, 8

    def __init__(self, stream: str, first_id: int, publisher_id: str | None = None, pause_s: float = 0.005):
        self.stream, self.first_id, self.publisher_id, self.pause_s = stream, first_id, publisher_id, pause_s
        #: The offset of each acknowledged row, in order.
        self.offsets: list[int | None] = []
        self.sent, self.is_stopping = 0, False

    async def start(self, broker: Broker) -> "Publisher":
        query = f"?publish&publisher={self.publisher_id}" if self.publisher_id else "?publish"
        self.peer, _ = await broker.attach(self.stream, query)
        self.task = asyncio.create_task(self._run())
        return self

    async def _run(self) -> None:
        while not self.is_stopping:
            for _ in range(self.WINDOW):
                batch = rows(self.first_id + self.sent, self.ROWS_PER_FRAME)
                self.peer.send((f"[{self.sent + 1},{batch}]" if self.publisher_id else batch).encode())
                self.sent += self.ROWS_PER_FRAME
            for _ in range(self.WINDOW):
                reply = json.loads(await with_timeout(self.peer.first()))
                assert len(reply["ok"]) == self.ROWS_PER_FRAME and not reply.get("dup"), reply
                self.offsets += reply["ok"]
            await asyncio.sleep(self.pause_s)

    async def progress(self) -> None:
        """Waits until a frame that is sent from now on has been acknowledged."""
        sent = self.sent
        async with asyncio.timeout(TIMEOUT_S):
            while len(self.offsets) <= sent:
                if self.task.done():
                    raise AssertionError("the publisher has ended") from self.task.exception()
                await asyncio.sleep(0.01)

    async def stop(self) -> None:
        self.is_stopping = True
        await self.task

    def acknowledged(self) -> dict[int, int]:
        """Row ids by offset."""
        return {offset: self.first_id + index for index, offset in enumerate(self.offsets)}

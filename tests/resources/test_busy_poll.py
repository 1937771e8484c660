"""With `--busy-poll`, a shard or the writer stays runnable while idle, unless background threads need its core."""

import asyncio
import os
import unittest
from pathlib import Path

import pytest

from support.broker import TIMEOUT_S, A, AsyncTestCase, Broker, parsed, row, stream, with_timeout

pytestmark = pytest.mark.exclusive

CORES = [str(core) for core in sorted(os.sched_getaffinity(0))[:2]]
#: Longer than a sleeping shard's longest wait, and than the writer's wait before its idle checkpoint.
IDLE_S = 0.5


def scheduling(broker: Broker, name: str) -> tuple[bool, int]:
    """Returns whether the thread is runnable, and how often it has gone to sleep. A shard may have an idle namesake."""
    tasks = sorted(Path(f"/proc/{broker.process.pid}/task").iterdir(), key=lambda task: int(task.name))
    found = []
    for task in tasks:
        try:
            status = dict(line.partition(":\t")[::2] for line in (task / "status").read_text().splitlines())
        except (FileNotFoundError, ProcessLookupError):
            continue
        if status["Name"] == name:
            found.append((status["State"].startswith("R"), int(status["voluntary_ctxt_switches"])))
    return any(is_runnable for is_runnable, _ in found), sum(sleeps for _, sleeps in found)


async def wait_until(broker: Broker, name: str, is_it) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            before = scheduling(broker, name)
            await asyncio.sleep(IDLE_S)
            if is_it(before, scheduling(broker, name)):
                return


@unittest.skipUnless(len(CORES) == 2, "needs two cores")
class BusyPoll(AsyncTestCase):
    async def check(self, writer: str, background: str, spinning: list[str], *options: str):
        args = ["--cores", CORES[0], "--writer-core", writer, "--background-cores", background, *options]
        async with Broker(stream("r", A), args=args) as broker:
            subscriber, _ = await with_timeout(broker.attach("r"))
            for number in range(2):
                for name in ("shard-0", "sc-writer"):
                    spins = lambda before, after: before[0] and before == after
                    await wait_until(broker, name, spins if name in spinning else lambda _, after: not after[0])
                await with_timeout(broker.publish("r", row(number)))
                self.assertEqual([frame[2]["id"] for frame in parsed(await with_timeout(subscriber.take()))], [number])
            self.assertEqual("busy_poll is off" in broker.log_path.read_text(), "--busy-poll" in options)
            subscriber.close()
            await broker.stop()
            self.assertEqual(broker.process.returncode, 0)

    async def test_nothing_spins_by_default(self):
        await self.check(CORES[0], CORES[1], [])

    async def test_shard_spins_and_the_writer_on_its_core_sleeps(self):
        for io in ("auto", "epoll"):
            await self.check(CORES[0], CORES[1], ["shard-0"], "--busy-poll", "--io", io)

    async def test_writer_spins_and_the_shard_on_the_background_core_sleeps(self):
        await self.check(CORES[1], CORES[0], ["sc-writer"], "--busy-poll")

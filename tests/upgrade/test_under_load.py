"""Upgrades in a row under load: no plain connection closes, and no row is lost or repeated."""

import asyncio
import os
import zlib
from pathlib import Path

from security.auth_fixtures import allow_many_sockets
from support.broker import A, AsyncTestCase, Broker, Peer, eventually, stream, with_timeout
from support.settings import size
from upgrade.fixtures import Publisher, run_upgrade, script, upgrade

UPGRADES = size("UPGRADES", short=4, full=20)
SUBSCRIBERS = size("SUBSCRIBERS", short=60, full=1_000)
#: Pause between two windows of a publisher. One Python process reads every subscriber.
PAUSE_S = SUBSCRIBERS / 10_000


class Checksum:
    """The number of messages that a subscriber has received, and their checksum."""

    def __init__(self, peer: Peer):
        self.peer, self.count, self.crc = peer, 0, 0
        self.task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        while True:
            frames = await self.peer.take()
            self.count, self.crc = self.count + len(frames), zlib.crc32(b"".join(frames), self.crc)


def process_state(broker: Broker) -> dict:
    """What `execve` passes on, and must not drift from one upgrade to the next."""
    pid = broker.process.pid
    return {"cores": os.sched_getaffinity(pid), "nice": os.getpriority(os.PRIO_PROCESS, pid), "policy": os.sched_getscheduler(pid),
            "name": Path(f"/proc/{pid}/comm").read_text()}


class UnderLoad(AsyncTestCase):
    async def run_upgrades(self, *args: str):
        allow_many_sockets()
        limit = {"max_backlog": 1_000_000}
        streams = stream("r", A, exactly_once=True, max_replay=None, **limit), stream("live", A, durable=False, **limit)
        # A loaded client may answer pings late.
        async with Broker(*streams, args=args, keepalive_timeout_s=600) as broker:
            await broker.ready()
            before = process_state(broker)
            durable = [Checksum((await broker.attach("r"))[0]) for _ in range(SUBSCRIBERS)]
            live = [(await broker.attach("live"))[0] for _ in range(8)]
            publishers = [await Publisher("r", n * 10**9, f"p{n}" if n else None, PAUSE_S).start(broker) for n in range(4)]
            live_publisher = await Publisher("live", 0).start(broker)
            everyone, pauses = [*publishers, live_publisher], []
            for _ in range(UPGRADES):
                await asyncio.gather(*(publisher.progress() for publisher in everyone))
                report = await upgrade(broker)
                self.assertEqual((report["resumed"], report["closed"], report["dropped"]), (SUBSCRIBERS + 8 + 5, 0, 0))
                pauses.append(report["pause_ms"])
            self.assertEqual((await run_upgrade(broker, "--binary", script(broker, "exit 1"))).returncode, 1)
            await asyncio.gather(*(publisher.progress() for publisher in everyone))
            await asyncio.gather(*(publisher.stop() for publisher in everyone))
            print(f"pauses in ms: {pauses}; rows: {sum(publisher.sent for publisher in publishers)}")

            acknowledged = {offset: id for publisher in publishers for offset, id in publisher.acknowledged().items()}
            self.assertEqual(len(acknowledged), sum(publisher.sent for publisher in publishers))
            self.assertEqual({offset: row["id"] for offset, _, row in await broker.log_of("r")}, acknowledged)
            replay = Checksum((await broker.attach("r", "?offset=0"))[0])
            await eventually(lambda: all(it.count >= len(acknowledged) or it.task.done() for it in [replay, *durable]), "rows are missing")
            self.assertEqual({(it.count, it.crc, it.peer.ended) for it in durable}, {(len(acknowledged), replay.crc, None)})
            for peer in live:
                for id in range(live_publisher.sent):
                    self.assertIn(b'{"id":%d,' % id, await with_timeout(peer.first()))
                self.assertEqual((peer.frames, peer.ended), ([], None))
            self.assertEqual(process_state(broker), before)
            self.assertEqual(broker.log_path.read_text().count("resumed the connections"), UPGRADES)

    async def test_default_backend(self):
        await self.run_upgrades()

    async def test_epoll_with_a_shard_on_each_of_two_cores(self):
        cores = sorted(os.sched_getaffinity(0))[:2]
        await self.run_upgrades("--io", "epoll", "--cores", ",".join(map(str, cores)), "--writer-core", str(cores[0]))

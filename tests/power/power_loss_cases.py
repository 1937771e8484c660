"""Runs the crash tests with a simulated power loss at every kill, and checks the durability of acknowledged operations."""

import asyncio
import contextlib
import itertools
import os
import signal
import subprocess

import websockets

from crash.driver import CrashDriver
from power.power_loss_disk import Disk
from support.batch_api_client import until
from support.broker import TIMEOUT_S
from support.lake_broker import EAGER, LakeBroker, offsets_of
from support.settings import BINARY, seed, size

CUTS = size("CUTS", short=8, full=25)
#: Short enough to seal, compact and publish within the 0.35 s between kills.
CADENCE = {"flush_every": 0.1, "seal_every": 0.02, "publish_every": 0.05, "compact_every": 0.05, "clean_every": 0.05}


class PowerLossFixture:
    """Gives a test a disk that can lose power. Subclasses set `kind` to the file system type."""

    kind: str

    def setUp(self):
        self.disk = self.enterContext(Disk(self.kind))
        self.root = self.disk.path / "root"

    def with_power_loss(self, server):
        """Patches `server` so that every kill also causes a power loss."""
        kill = server.kill

        def cut():
            kill()
            self.disk.cut()

        server.kill, server.log_path = cut, self.disk.home / "log"
        self.addCleanup(kill)
        return server

    def served(self, lake: str, **more) -> LakeBroker:
        return self.with_power_loss(LakeBroker(lake, root=self.root, **more))

    def command(self, *args) -> str:
        """Runs a command, simulates a power loss right after it exits, and returns its stdout."""
        done = subprocess.run([BINARY, *args], capture_output=True, text=True, timeout=TIMEOUT_S)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.disk.cut()
        return done.stdout


class PowerLossMixin(PowerLossFixture):
    """The power loss tests of the write path and of background maintenance."""

    def test_power_loss_discards_unsynced_changes(self):
        with open(self.disk.path / "synced", "w") as file:
            print("text", file=file, flush=True)
            os.fsync(file.fileno())
        (self.disk.path / "synced").rename(self.disk.path / "renamed")
        (self.disk.path / "written").write_text("text")
        self.disk.cut()
        self.assertEqual({path.name: path.read_text() for path in self.disk.path.iterdir() if path.is_file()}, {"synced": "text\n"})

    def test_acknowledged_rows_survive_power_loss_under_load(self):
        driver = CrashDriver(self.disk.path, CUTS, seed())
        self.with_power_loss(driver.server).config["maintenance"] = CADENCE
        asyncio.run(driver.run())
        self.assertFalse(driver.failed)
        self.disk.cut()
        for stream in driver.streams:
            table = self.root / stream.name / stream.name / "published" / stream.name
            self.assertEqual(offsets_of(table), list(range(1, stream.next)))

    def test_broker_recovers_from_power_loss_at_each_failpoint(self):
        for step in itertools.count(1):
            self.root, stored, status = self.disk.path / f"root-{step}", 0, None
            # On this small disk, the default free-space threshold would suspend compaction.
            broker = self.served(EAGER, head="disk_low_bytes = 0\ndisk_reserve_bytes = 0", env={"STREAMCAST_STEPS": str(step)})
            with self.subTest(step=step), contextlib.ExitStack() as end:
                end.push(broker)
                with contextlib.suppress(AssertionError, OSError, websockets.WebSocketException):
                    broker.start()
                    for _ in range(3):
                        stored = asyncio.run(broker.publish(stored, 500, 500))
                        until(lambda: broker.metrics()["streamcast_stream_published_end_offset"] > stored)
                    until(lambda: broker.process.poll() is not None or "compacted" in str(data_files(broker)))
                    broker.stop()
                status = broker.process.wait(TIMEOUT_S)
                broker.kill()
                published = broker.published()
                self.assertEqual(published, list(range(1, len(published) + 1)))
                del broker.env["STREAMCAST_STEPS"]
                broker.start()
                last = asyncio.run(broker.publish(10_000, 1))
                ids = [each for _, each in asyncio.run(broker.replay())]
                self.assertIn(ids, [[*range(count), last - 1] for count in (stored, stored + 500)])
                broker.stop()
                self.assertEqual(broker.published(), list(range(1, len(ids) + 1)))
            if status != -signal.SIGKILL:
                self.assertEqual((status, step > 10), (0, True))
                break


def data_files(broker: LakeBroker) -> list:
    return list(broker.table().glob("data/*/*.parquet"))

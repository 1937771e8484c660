"""The system clock is a year ahead for a while."""

import subprocess
import tempfile
import time
from pathlib import Path

from support.lake_broker import LakeBroker, until
from support.lake_case import AsyncCase
from support.lake_commands import command
from support.peer import parsed


class ClockStepTests(AsyncCase):
    async def test_temporary_step_affects_neither_timestamps_nor_retention(self):
        home = Path(self.enterContext(tempfile.TemporaryDirectory()))
        library, stepped = home / "clock_step.so", home / "stepped"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("clock_step.c")], check=True)
        started_us = time.time() * 1e6
        with LakeBroker(env={"LD_PRELOAD": str(library), "CLOCK_STEP_FILE": str(stepped)}) as broker:
            await broker.publish(0, 2)
            await broker.wait_for_end_offset("published", 3)

            stepped.touch()
            until(lambda: "the system clock stepped forward" in broker.log(), "the step was not logged")
            self.assertAlmostEqual(broker.metrics()["streamcast_clock_ahead_seconds"], 365 * 86_400, delta=60)
            # Setting a retention period makes the next cleanup pass apply it.
            retain = command(broker, "retain", "t", "--max-age", "30d", "--yes")
            self.assertEqual(retain.returncode, 0, retain.stderr)
            await broker.publish(2, 4)
            await broker.wait_for_end_offset("published", 7)

            stepped.unlink()
            until(lambda: "was reverted" in broker.log(), "the correction was not logged")
            self.assertEqual(broker.metrics()["streamcast_clock_ahead_seconds"], 0)
            broker.stop()
            broker.start()
            await broker.publish(6, 2)
            rows = []
            async with broker.subscriber("?offset=1") as (peer, _):
                while len(rows) < 8:
                    rows += parsed(await peer.take())
            self.assertEqual([row["id"] for _, _, row in rows], list(range(8)))
            self.assertEqual(broker.published()[:6], [1, 2, 3, 4, 5, 6])
            for _, ts_us, _ in rows:
                self.assertTrue(started_us - 1e6 <= ts_us <= time.time() * 1e6 + 1e6, ts_us)

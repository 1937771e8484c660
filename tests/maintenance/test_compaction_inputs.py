"""A compacted file is not deleted while its inputs are missing, and the inputs are not deleted while it is missing."""

import time
from pathlib import Path

from support.broker import TIMEOUT_S
from support.lake_broker import LakeBroker, until
from support.lake_case import AsyncCase
from support.lake_commands import command, killed_at
from support.stored import execute

LAKE = "seal_every_s = 0.05, target_seal_rows = 1, clean_every_s = 0.1, compact_every_s = 3600, compact_min_files = 3"


class CompactionInputTests(AsyncCase):
    async def test_uncommitted_compaction_output_is_kept_while_inputs_are_missing(self):
        for step in "compact: file renamed", "compact: intent described":
            with self.subTest(step), LakeBroker(LAKE + ", publish_every_s = 0.1") as broker:
                for row in range(3):
                    await broker.publish(row, 1)
                    await broker.wait_for_end_offset("published", row + 2)
                broker.stop()
                killed_at(broker, step, "maintain")
                (merged,) = broker.table().glob("data/compacted/*.parquet")
                # Simulate a slow backup: catalog and table from this moment, data files from after the inputs were deleted.
                for part in list(broker.table().glob("data/sealed/*.parquet")):
                    part.unlink()
                broker.start()
                broker.stop()
                self.assertTrue(merged.exists(), "the only file containing the rows was deleted")
                self.assertRegex(broker.log(), f"may hold the rows of a missing file.*{merged.name}")

    async def test_pre_publish_compaction_inputs_are_kept_while_output_is_missing(self):
        with LakeBroker(LAKE + ", publish_every_s = 0.5") as broker:
            catalog = broker.root / "lake.db"
            rows, deadline = 0, time.monotonic() + TIMEOUT_S
            while not execute(catalog, "SELECT * FROM trash"):
                self.assertLess(time.monotonic(), deadline, "no compaction ran")
                rows = await broker.publish(rows, 1)
            broker.stop()
            parts = [Path(uri.removeprefix("file://")) for (uri,) in execute(catalog, "SELECT uri FROM trash")]
            compacted = broker.table() / "data/compacted"
            moved = compacted.rename(broker.home / "aside")
            # Make the inputs due for deletion, followed by an unrelated file.
            other = parts[0].with_name("other")
            other.touch()
            execute(catalog, "UPDATE trash SET due_us = 1")
            execute(catalog, "INSERT INTO trash (uri, log, due_us) SELECT ?, log, 2 FROM trash LIMIT 1", f"file://{other}")
            dry = command(broker, "maintain", "--dry-run")
            self.assertEqual((dry.returncode, dry.stdout), (0, f"file://{other} is unreferenced and would be deleted\n"), dry.stderr)
            broker.start()
            until(lambda: not other.exists(), "the file queued for deletion was not deleted")
            broker.stop()
            self.assertTrue(all(part.exists() for part in parts), "the only files containing the rows were deleted")
            self.assertIn("keeping its input files", broker.log())
            moved.rename(compacted)
            execute(catalog, "UPDATE trash SET due_us = 1")
            broker.start()
            until(lambda: not any(part.exists() for part in parts), "the compaction inputs were not deleted")
            self.assertEqual(broker.published(), list(range(1, rows + 1)))

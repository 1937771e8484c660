"""Of a merged file and its parts, the one is not deleted while the other is missing."""

import time
from pathlib import Path

from served import PATIENCE, Served, until
from stored import execute
from test_mover import Case
from test_older import command, killed_at

LAKE = "seal_every_s = 0.05, target_seal_rows = 1, clean_every_s = 0.1, compact_every_s = 3600, compact_min_files = 3"


class Parts(Case):
    async def test_a_merged_file_that_is_only_noted_stays_while_its_parts_are_missing(self):
        for step in "compact: the file has its name", "compact: the file is described":
            with self.subTest(step), Served(LAKE + ", publish_every_s = 0.1") as broker:
                for row in range(3):
                    await broker.publish(row, 1)
                    await broker.comes_to("published", row + 2)
                broker.stop()
                killed_at(broker, step, "maintain")
                (merged,) = broker.table().glob("data/compacted/*.parquet")
                # A copy that has the catalog and the table of that moment, and comes to the files when the parts have gone.
                for part in list(broker.table().glob("data/sealed/*.parquet")):
                    part.unlink()
                broker.start()
                broker.stop()
                self.assertTrue(merged.exists(), "the only file with the rows is deleted")
                self.assertRegex(broker.log(), f"is kept for the rows.*{merged.name}")

    async def test_the_parts_of_a_gathered_file_stay_while_that_is_missing(self):
        with Served(LAKE + ", publish_every_s = 0.5") as broker:
            catalog = broker.root / "lake.db"
            rows, deadline = 0, time.monotonic() + PATIENCE
            while not execute(catalog, "SELECT * FROM trash"):
                self.assertLess(time.monotonic(), deadline, "nothing is gathered")
                rows = await broker.publish(rows, 1)
            broker.stop()
            parts = [Path(uri.removeprefix("file://")) for (uri,) in execute(catalog, "SELECT uri FROM trash")]
            gathered = broker.table() / "data/compacted"
            aside = gathered.rename(broker.home / "aside")
            # Their minute is over, and that of another file right after.
            other = parts[0].with_name("other")
            other.touch()
            execute(catalog, "UPDATE trash SET due_us = 1")
            execute(catalog, "INSERT INTO trash (uri, log, due_us) SELECT ?, log, 2 FROM trash LIMIT 1", f"file://{other}")
            dry = command(broker, "maintain", "--dry-run")
            self.assertEqual((dry.returncode, dry.stdout), (0, f"file://{other} is read no more and would be deleted\n"), dry.stderr)
            broker.start()
            until(lambda: not other.exists(), "the trash is not emptied")
            broker.stop()
            self.assertTrue(all(part.exists() for part in parts), "the only files with the rows are deleted")
            self.assertIn("its parts are kept", broker.log())
            aside.rename(gathered)
            execute(catalog, "UPDATE trash SET due_us = 1")
            broker.start()
            until(lambda: not any(part.exists() for part in parts), "the parts stay")
            self.assertEqual(broker.published(), list(range(1, rows + 1)))

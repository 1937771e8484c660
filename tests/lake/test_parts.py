"""Of a merged file and its parts, the one is not deleted while the other is missing."""

from served import Served
from test_mover import Case
from test_older import killed_at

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

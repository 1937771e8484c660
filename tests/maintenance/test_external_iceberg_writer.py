"""Maintenance after another Iceberg writer (PyIceberg) commits to the table and updates the version hint."""

import asyncio
import gzip
import os
import re
import shutil
import sqlite3
from contextlib import closing, contextmanager

from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.table.statistics import StatisticsFile

from support.batch_api_client import Api
from support.lake_broker import EAGER, LakeBroker, until, version_of
from support.lake_case import AsyncCase
from support.lake_commands import call, command, is_purged, log_ending_commands

NO_COMPACTION = EAGER.replace("compact_min_files = 3", "compact_min_files = 50")


@contextmanager
def changed(broker: LakeBroker):
    catalog = SqlCatalog("other", uri="sqlite:///:memory:")
    catalog.create_namespace("n")
    table = catalog.register_table("n.t", f"file://{broker.table()}/metadata/{version_of(broker.table(), {})}.metadata.json")
    yield table
    hint = broker.home / "hint"
    hint.write_text(table.metadata_location.rsplit("/", 1)[1])
    hint.rename(broker.table() / "metadata/version-hint.text")


async def commits(broker: LakeBroker, *firsts: int) -> None:
    """Makes one table commit of two rows for each id in `firsts`."""
    for first in firsts:
        await broker.wait_for_end_offset("published", await broker.publish(first, 2))


class ExternalWriterTests(AsyncCase):
    async def test_expiring_abandoned_branch_keeps_live_manifests(self):
        with LakeBroker(lake=NO_COMPACTION + ", snapshot_retention_s = 3600") as broker:
            await commits(broker, 1, 3)
            broker.stop()
            with changed(broker) as table:
                table.manage_snapshots().create_branch(table.current_snapshot().snapshot_id, "trial").commit()
                table.delete("id = 1", branch="trial")
                table.manage_snapshots().remove_branch("trial").commit()
                table.update_spec().add_identity("id").commit()
                table.update_spec().remove_field("id").commit()
            broker.config.write_text(broker.config.read_text().replace("retention_s = 3600", "retention_s = 1"))
            broker.start()
            await commits(broker, 5)
            await asyncio.to_thread(until, lambda: len(list(broker.table().glob("metadata/snap-*"))) == 1, "old snapshots were not expired")
            broker.stop()
            self.assertEqual(broker.published(), [1, 2, 3, 4, 5, 6])

    async def test_rows_removed_by_external_rollback_or_delete_are_republished(self):
        with LakeBroker(lake=NO_COMPACTION) as broker:
            await commits(broker, 1, 3)
            with changed(broker) as table:
                table.manage_snapshots().rollback_to_snapshot(table.current_snapshot().parent_snapshot_id).commit()
            await commits(broker, 5)
            self.assertEqual(broker.published(), [1, 2, 3, 4, 5, 6])
            with changed(broker) as table:
                table.delete("id >= 5")
            await commits(broker, 7)
            self.assertEqual(broker.published(), [1, 2, 3, 4, 5, 6, 7, 8])
            self.assertNotRegex(broker.log(), "table_not_found|files_without_table|finished_table_missing")

    async def test_purge_without_maintenance_continues_after_external_commit(self):
        with LakeBroker(lake=NO_COMPACTION) as broker:
            await commits(broker, 1)
            broker.stop()
            broker.config.write_text(broker.config.read_text().replace("lake = {", "lake = { maintain = false,"))
            broker.start()
            await broker.publish(3, 2)

            def erase(number: int) -> None:
                """Erases a row that is only in the journal and waits for the table scan, which the catalog records before `purgedAt` is
                set.
                """
                with closing(sqlite3.connect(broker.root / "lake.db")) as catalog:
                    before = catalog.execute("SELECT * FROM purges").fetchall()
                    self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": number}}), 200)
                    until(lambda: catalog.execute("SELECT * FROM purges").fetchall() != before, "the erasure was not purged")

            erase(3)
            with changed(broker) as table:
                table.append(table.schema().as_arrow().empty_table())
            erase(4)

    async def test_sweep_keeps_statistics_files_and_gzipped_metadata_is_reported(self):
        with LakeBroker(lake=NO_COMPACTION) as broker:
            await commits(broker, 1)
            broker.stop()
            named, left = broker.table() / "metadata/named.stats", broker.table() / "metadata/left.stats"
            for path in named, left:
                path.touch()
                os.utime(path, (1e9, 1e9))
            with changed(broker) as table:
                file = StatisticsFile(snapshot_id=table.current_snapshot().snapshot_id, statistics_path=f"file://{named}",
                                      file_size_in_bytes=0, file_footer_size_in_bytes=0, blob_metadata=[])
                table.update_statistics().set_statistics(file).commit()
            self.assertEqual(command(broker, "maintain").returncode, 0)
            self.assertEqual((named.exists(), left.exists()), (True, False))
            version = broker.table() / "metadata" / table.metadata_location.rsplit("/", 1)[1]
            version.write_bytes(gzip.compress(version.read_bytes()))
            self.assertRegex(command(broker, "maintain").stderr, r"(?s)compressed metadata.*\[table_unsupported\].*version-hint.text")

    async def test_purge_logs_each_blocker_once(self):
        with LakeBroker(lake=NO_COMPACTION + ", snapshot_retention_s = 1") as broker, closing(Api(broker.port)) as api:
            await commits(broker, 1, 3)
            broker.stop()
            with changed(broker) as table:
                table.manage_snapshots().create_tag(table.current_snapshot().snapshot_id, "audit").commit()
            (file,) = broker.table().glob("data/sealed/3-*.parquet")
            (broker.table() / "data/saved").mkdir()
            strays = shutil.copy(file, broker.table() / "data/saved"), shutil.copy(file, broker.table() / "export.parquet")
            broker.start()
            self.assertEqual(api.erase("t", where={"id": 1}).json["erased"], 1)
            log_fragments = '"names":"audit"', f'{strays[0]}","files":2', "open transaction on lake.db"
            until(lambda: log_fragments[0] in broker.log() and log_fragments[1] in broker.log(), "the log does not name the tag and the files")
            self.assertFalse(is_purged(broker))
            broker.stop()
            with changed(broker) as table:
                table.manage_snapshots().remove_tag("audit").commit()
            broker.start()
            with closing(sqlite3.connect(broker.root / "lake.db", isolation_level=None)) as reader:
                reader.executescript("BEGIN; SELECT * FROM sqlite_schema")
                for path in strays:
                    os.unlink(path)
                until(lambda: log_fragments[2] in broker.log(), "the log does not report the open transaction")
            until(lambda: is_purged(broker), "the erasure was not purged")
            self.assertEqual((broker.log().count(log_fragments[0]), broker.log().count(log_fragments[2])), (1, 1))

    async def test_restore_warns_about_rolled_back_rows(self):
        with LakeBroker(lake=NO_COMPACTION) as broker:
            await commits(broker, 1, 3)
            broker.stop()
            with changed(broker) as table:
                newest = table.current_snapshot()
                table.manage_snapshots().rollback_to_snapshot(newest.parent_snapshot_id).commit()
            short = command(broker, "restore", "t", "--take-over", "--yes", "--published", f"file://{broker.root}", root=broker.home / "short")
            self.assertIn("has 2 rows", short.stdout)
            with changed(broker) as table:
                table.manage_snapshots().set_current_snapshot(newest.snapshot_id).commit()
            whole = command(broker, "restore", "t", "--take-over", "--yes", "--published", f"file://{broker.root}", root=broker.home / "whole")
            self.assertIn("has 4 rows", whole.stdout)
            self.assertNotIn("rolled back", whole.stderr)
            self.assertRegex(short.stderr, f"rolled back.*{newest.snapshot_id}")

    async def test_tagged_snapshot_of_finished_log_expires_after_tag_removal(self):
        def states_after_two_hours() -> int:
            for path in broker.table().glob("metadata/*.json"):
                path.write_text(re.sub(r'(-ms": ?)(\d+)', lambda it: f"{it[1]}{int(it[2]) - 7_200_000}", path.read_text()))
            self.assertEqual(command(broker, "maintain").returncode, 0)
            return len(list(broker.table().glob("metadata/snap-*")))

        with LakeBroker(lake=NO_COMPACTION) as broker:
            await commits(broker, 1, 3)
            broker.stop()
            self.assertEqual(command(broker, *log_ending_commands(broker)["migrate"]).returncode, 0)
            with changed(broker) as table:
                table.manage_snapshots().create_tag(table.current_snapshot().snapshot_id, "audit").commit()
            self.assertEqual(states_after_two_hours(), 2)
            with changed(broker) as table:
                table.manage_snapshots().remove_tag("audit").commit()
            self.assertEqual(states_after_two_hours(), 1)

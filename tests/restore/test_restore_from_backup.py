"""A data root restored from an old backup never reuses offsets and never removes rows from the Iceberg tables."""

import json
import re
import shutil
import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path

from support import s3
from support.broker import TIMEOUT_S
from support.disks import copy_root, roll_back
from support.lake_broker import LakeBroker, offsets_of, until
from support.lake_case import AsyncCase, SharedBucketMixin, s3_env, s3_head
from support.lake_commands import (
    STALE_ROOT_ERROR,
    CommandCase,
    call,
    command,
    delete,
    is_purged,
    killed_at,
    log_ending_commands,
    publish_and_back_up,
    restore_backup,
    undeclare,
    wait_until_fenced,
)


async def recreate_stream_and_restore_backup(broker: LakeBroker) -> None:
    """Takes a backup, deletes and recreates the stream with the same number of rows, then restores the backup."""
    await publish_and_back_up(broker)
    declared = broker.config.read_text()
    undeclare(broker)
    broker.start()
    delete(broker, "t")
    broker.stop()
    broker.config.write_text(declared)
    broker.start()
    await broker.publish(100, 3)
    broker.stop()
    restore_backup(broker)


class SwappedStreamDirectoryTests(AsyncCase):
    """The directory of a stream managed by the control API is replaced while the stream is stopped."""

    def with_rows(self, count: int) -> LakeBroker:
        broker = self.enterContext(LakeBroker("maintain = false", "[registry]"))
        self.assertTrue(broker.control("create", "s", "--schema", broker.id_schema()))
        broker.publish_to("s", count, "--window", "1")
        self.assertTrue(broker.control("stop", "s"))
        return broker

    def assert_fails_with(self, broker: LakeBroker, directory, verb: str) -> None:
        """Asserts that `verb` fails with `directory` swapped in, and succeeds with the original directory."""
        (broker.root / "s").rename(broker.home / "own")
        shutil.copytree(directory, broker.root / "s")
        self.assertFalse(broker.control(verb, "s"))
        shutil.rmtree(broker.root / "s")
        (broker.home / "own").rename(broker.root / "s")
        self.assertTrue(broker.control(verb, "s"), broker.log())

    def test_retire_with_directory_of_another_stream_loses_no_rows(self):
        other, broker = self.with_rows(3), self.with_rows(5)
        self.assertTrue(other.control("retire", "s"))
        self.assert_fails_with(broker, other.root / "s", "retire")
        self.assertEqual(offsets_of(broker.root / "s/s/published/s"), [1, 2, 3, 4, 5])

    def test_directory_from_before_migration_is_not_served(self):
        broker = self.with_rows(3)
        shutil.copytree(broker.root / "s", broker.home / "earlier")
        (broker.home / "schema").write_text('{"properties":{"id":{"type":"integer"},"x":{"type":["string","null"]}},"required":["id"]}')
        self.assertTrue(broker.control("migrate", "s", "--schema", broker.home / "schema"))
        self.assert_fails_with(broker, broker.home / "earlier", "serve")


class DiskBackupTests(CommandCase):
    async def test_former_owner_does_not_write_to_location_of_deleted_stream(self):
        with tempfile.TemporaryDirectory() as tables, LakeBroker(stream=f'published = "file://{tables}"') as former, LakeBroker() as new_owner:
            listed = lambda: sorted(path for path in Path(tables).rglob("*") if path.is_file())
            await self.assert_former_owner_is_fenced(former, f"file://{tables}", listed, new_owner, False)

    async def test_backup_is_refused_after_its_log_ended_and_restore_finds_next_log(self):
        import streamcast  # Slow import; the purge tests also load this module.

        for way, later in ("migrate", 2), ("migrate", 0), ("retire", 0):
            with (self.subTest(way, later=later), tempfile.TemporaryDirectory() as tables,
                  LakeBroker(stream=f'published = "file://{tables}"') as broker):
                broker.config.write_text(re.sub("schema = .*", "durable = true", broker.config.read_text()))
                await publish_and_back_up(broker)
                self.assert_succeeds(broker, *log_ending_commands(broker)[way])
                if later:
                    broker.start()
                    await broker.publish(3, later)
                    broker.stop()
                restore_backup(broker)
                with self.assertRaisesRegex(AssertionError, STALE_ROOT_ERROR):
                    broker.start()
                shutil.rmtree(broker.root)
                self.assert_succeeds(broker, "restore", "t", "--published", f"file://{tables}", *["--revive"] * (way == "retire"))
                broker.start()
                await broker.publish(3 + later, 1)
                broker.stop()
                self.assertEqual(offsets_of(f"{tables}/t/t"), [1, 2, 3])
                self.assertEqual(offsets_of(f"{tables}/t/t-v2"), [*range(4, 5 + later)])
                async with await streamcast.Stream.snapshot(f"file://{broker.root}/t/t.metadata/version-hint.text") as snapshot:
                    self.assertEqual((await snapshot.scan().read_all()).column("id").to_pylist(), list(range(4 + later)))

    async def test_backup_does_not_affect_recreated_stream(self):
        with tempfile.TemporaryDirectory() as tables, LakeBroker(stream=f'published = "file://{tables}"') as broker:
            await recreate_stream_and_restore_backup(broker)
            broker.start()
            wait_until_fenced(broker)
            broker.stop()
            moved = broker.root.rename(broker.home / "away")
            self.assert_refused(broker, "restore", "t", "--published", f"file://{moved}", reason="[restore_table_elsewhere]")
            self.assert_succeeds(broker, "restore", "t", "--published", f"file://{tables}/t")
            self.assertEqual(offsets_of(f"{tables}/t/t"), [1, 2, 3])

    async def test_former_owner_cannot_change_metadata_used_by_restore(self):
        with LakeBroker() as broker:
            await broker.publish(0, 3)
            broker.stop()
            self.assert_succeeds(broker, "restore", "t", "--published", f"file://{broker.root}", root=broker.home / "new")
            self.assert_refused(broker, "retain", "t", "--max-age", "1s", "--yes", reason="belongs to")
            broker.start()
            self.assertEqual(call(broker, "PUT", "/v1/streams/t/retention", {"maxAgeS": 1}), 503)
            self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": 1}}), 503)
            broker.stop()
            self.assertFalse((broker.root / "t/t.metadata/holes.json").exists())
            broker.config.write_text(broker.config.read_text() + "migrate = true")
            broker.start()
            broker.stop()
            self.assert_succeeds(broker, "restore", "t", "--published", f"file://{broker.root}", root=broker.home / "third")
            self.assert_refused(broker, "retain", "t", "--max-age", "1s", "--yes", root=broker.home / "new", reason="belongs to")

    async def test_second_restore_finds_log_started_after_first_restore(self):
        with LakeBroker() as broker:
            await broker.publish(0, 3)
            broker.stop()
            broker.config.write_text(re.sub("schema = .*", "durable = true", broker.config.read_text()))
            (broker.home / "rows.ndjson").write_text('{"id":9}\n')
            restore = "restore", "t", "--published", f"file://{broker.root}"
            for args in restore, log_ending_commands(broker)["migrate"], ("ingest", "t", broker.home / "rows.ndjson"), ("flush", "t"):
                self.assert_succeeds(broker, *args, root=broker.home / "new")
            done = command(broker, *restore, root=broker.home / "third")
            self.assertIn("t-v2 has 1 row", done.stdout, done)
            self.assert_refused(broker, "flush", "t", root=broker.home / "new", reason="belongs to")

    async def test_revive_is_refused_after_restore_took_over_next_table(self):
        broker = LakeBroker()
        tables = broker.home / "tables"
        broker.config.write_text(broker.config.read_text() + f'published = "file://{tables}"')
        with broker:
            await broker.publish(0, 3)
            broker.stop()
            self.assert_succeeds(broker, "retire", "t", "--yes")
            killed_at(broker, "table taken over", "restore", "t", "--revive", "--published", f"file://{tables}", root=broker.home / "new")
            self.assert_refused(broker, "revive", "t", reason="belongs to")

    async def test_erasure_is_not_purged_while_row_is_in_file_unknown_to_catalog(self):
        # Use a long flush interval: a periodic flush would seal the rows into a file that the catalog knows.
        lake = "flush_every_s = 2000000, clean_every_s = 0.2, snapshot_retention_s = 1"
        with tempfile.TemporaryDirectory() as tables, LakeBroker(lake, stream=f'published = "file://{tables}"') as broker:
            await broker.publish(0, 3)
            broker.kill()
            copy_root(broker.root, broker.home / "backup")
            self.assert_succeeds(broker, "flush", "t")
            restore_backup(broker)
            broker.start()
            self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": 1}}), 200)
            until(lambda: STALE_ROOT_ERROR in broker.log() or is_purged(broker), "the purge neither completed nor logged an error")
            self.assertFalse(is_purged(broker), f"the table has {offsets_of(f'{tables}/t/t')}")
            broker.stop()
            broker.root.rename(broker.home / "away")
            self.assert_succeeds(broker, "restore", "t", "--take-over", "--yes", "--published", f"file://{tables}/t")
            broker.start()
            until(lambda: is_purged(broker), "the erasure was not purged")
            self.assertEqual(offsets_of(f"{tables}/t/t"), [1, 3])

    async def test_backup_without_metadata_does_not_adopt_that_of_restored_stream(self):
        for way, in_place in (None, False), ("retire", True), ("migrate", True):
            with (self.subTest(way), tempfile.TemporaryDirectory() as tables,
                  LakeBroker("flush_every_s = 0", stream=f'published = "file://{tables}"') as broker):
                broker.config.write_text(re.sub("schema = .*", "durable = true", broker.config.read_text()))
                await broker.publish(0, 3)
                broker.stop()
                broker.root.rename(broker.home / "backup")
                new = broker.root if in_place else broker.home / "new"
                self.assert_succeeds(broker, "restore", "t", "--take-over", "--yes", "--published", f"file://{tables}/t", root=new)
                if way:
                    self.assert_succeeds(broker, *log_ending_commands(broker)[way], root=new)
                new.rename(broker.home / "away")
                (broker.home / "backup").rename(broker.root)
                shutil.rmtree(broker.root / "t/t.metadata")
                # Keep a file in the directory, because an empty one is refused for a different reason.
                (broker.root / "t/t.metadata.json").rename(broker.root / "t/any")
                # Start twice, as a service manager would.
                for _ in range(2):
                    with self.assertRaisesRegex(AssertionError, r"\[stream_fenced\]"):
                        broker.start()
                with closing(sqlite3.connect(broker.root / "journal.db")) as journal:
                    self.assertEqual(journal.execute("SELECT sum(count) FROM batches_1").fetchone(), (3,))

    async def test_copy_stays_refused_after_start_without_original_and_tables(self):
        with tempfile.TemporaryDirectory() as home:
            disk = Path(home) / "disk"
            with LakeBroker(root=disk / "root", stream=f'published = "file://{disk}/tables"') as broker:
                await publish_and_back_up(broker)
                moved = disk.rename(Path(home) / "away")
                for args in ("flush", "t"), ():
                    self.assert_refused(broker, *args, root=broker.home / "backup", reason="[table_directory_missing]")
                moved.rename(disk)
                self.assert_refused(broker, "flush", "t", root=broker.home / "backup", reason="[data_root_moved]")

    async def test_start_with_missing_database_preserves_its_wal(self):
        with LakeBroker("flush_every_s = 0", "[registry]") as broker:
            for number, name in enumerate(("journal.db", "lake.db")):
                # Put a commit into each WAL.
                self.assertTrue(broker.control("create", f"s{number}", "--schema", broker.id_schema()))
                await broker.publish(number, 1)
                broker.kill()
                moved = (broker.root / name).rename(broker.home / name)
                with self.assertRaisesRegex(AssertionError, f"only if it is lost, delete .*/{name}-wal"):
                    broker.start()
                moved.rename(broker.root / name)
                broker.start()
            self.assertTrue(broker.control("stop", "s1"))
            broker.stop()
            self.assert_succeeds(broker, "flush", "t")
            self.assertEqual(offsets_of(broker.root / "t/t/published/t"), [1, 2])

    async def test_backup_is_detected_for_stream_that_had_no_rows(self):
        with tempfile.TemporaryDirectory() as home:
            disk = Path(home) / "disk"
            with LakeBroker(head=f'[registry.profiles.p]\nrevision = "1"\npublished = "file://{disk}/tables"') as broker:
                self.assertTrue(broker.control("create", "s", "--schema", broker.id_schema(), "--profile", "p"))
                await publish_and_back_up(broker)
                broker.start()
                broker.publish_to("s", 2)
                broker.stop()
                restore_backup(broker)
                disk.rename(Path(home) / "away")
                self.assertRaisesRegex(AssertionError, r"\[table_directory_missing\]", broker.start)
                (Path(home) / "away").rename(disk)
                self.assertRaisesRegex(AssertionError, STALE_ROOT_ERROR, broker.start)

    async def test_stale_journal_does_not_drop_files_of_recreated_stream(self):
        with LakeBroker() as broker:
            journal = broker.root / "journal.db"
            self.assertEqual(call(broker, "POST", "/v1/streams", {"name": "s"}), 201)
            delete(broker, "s")
            broker.stop()
            older = journal.read_bytes()
            broker.start()
            self.assertEqual(call(broker, "POST", "/v1/streams", {"name": "s"}), 201)
            broker.publish_to("s", 3)
            broker.stop()
            right = journal.read_bytes()
            journal.write_bytes(older)
            broker.start()
            broker.stop()
            journal.write_bytes(right)
            broker.start()
            broker.stop()
            self.assertEqual(offsets_of(broker.root / "s/s/published/s"), [1, 2, 3])

    async def test_stream_is_not_served_while_its_directory_is_missing(self):
        for is_declared in False, True:
            broker = LakeBroker()
            broker.config.write_text(broker.config.read_text() + f'published = "file://{broker.root}"' * is_declared)
            with self.subTest(is_declared=is_declared), broker:
                await publish_and_back_up(broker)
                self.assert_succeeds(broker, "flush", "t")
                moved = (broker.root / "t").rename(broker.home / "away")
                broker.start_without_stream(r"\[stream_directory_missing\]")
                moved.rename(broker.root / "t")
                broker.start()

    async def test_retired_stream_with_lost_metadata_can_be_retired_again(self):
        with LakeBroker() as broker:
            await publish_and_back_up(broker)
            self.assert_succeeds(broker, "retire", "t", "--yes")
            shutil.rmtree(broker.root / "t/t.metadata")
            (broker.root / "t/t.metadata.json").unlink()
            self.assert_succeeds(broker, "retire", "t", "--yes")


class BucketBackupTests(SharedBucketMixin, CommandCase):
    def served(self, prefix: str, endpoint: str | None = None) -> LakeBroker:
        return LakeBroker(head=s3_head(endpoint or self.store.endpoint), stream=f'published = "s3://tables/{prefix}"', env=s3_env())

    def body(self, key: str) -> bytes:
        return self.store.client().get_object(Bucket="tables", Key=key)["Body"].read()

    def hint(self, prefix: str, name: str = "version-hint.text") -> bytes:
        return self.body(f"{prefix}/t/t.metadata/{name}")

    async def test_former_owner_does_not_write_to_location_of_deleted_stream(self):
        for prefix, is_recreated in ("vacant", False), ("retaken", True):
            with self.subTest(prefix), self.served(prefix) as former, LakeBroker(head=s3_head(self.store.endpoint), env=s3_env()) as new_owner:
                listed = lambda: self.store.keys("tables", f"{prefix}/")
                await self.assert_former_owner_is_fenced(former, f"s3://tables/{prefix}", listed, new_owner, is_recreated)

    async def test_deletion_keeps_objects_claimed_by_interrupted_restore(self):
        with self.served("halfway") as broker:
            await broker.publish(0, 3)
            broker.stop()
            self.assert_succeeds(broker, *log_ending_commands(broker)["migrate"])
            undeclare(broker)
            restore, new_owner, env = ("restore", "t", "--published", "s3://tables/halfway"), broker.home / "heir", broker.env
            # The bucket cannot be rolled back after a trial run, so try each failpoint in turn.
            for number in range(1, 20):
                broker.env = env | {"STREAMCAST_STEPS": str(number)}
                self.assertEqual(command(broker, *restore, root=new_owner).returncode, -9)
                if any(b"streamcast.owner" in self.body(key) for key in self.store.keys("tables", "halfway/t/t-v2/metadata/")):
                    break
            broker.env, before = env, self.store.keys("tables", "halfway/")
            broker.start()
            delete(broker, "t")
            broker.stop()
            self.assertEqual(self.store.keys("tables", "halfway/"), before)
            self.assert_succeeds(broker, *restore, root=new_owner)

    async def test_backup_is_refused_after_its_log_ended_and_metadata_is_unchanged(self):
        for way in "migrate", "retire":
            with self.subTest(way), self.served(way) as broker:
                await publish_and_back_up(broker)
                self.assert_succeeds(broker, *log_ending_commands(broker)[way])
                hint = self.hint(way)
                restore_backup(broker)
                with self.assertRaisesRegex(AssertionError, STALE_ROOT_ERROR):
                    broker.start()
                for args in *log_ending_commands(broker).values(), ("flush", "t"), ("retain", "t", "--max-age", "1d", "--yes"):
                    self.assert_refused(broker, *args)
                self.assertEqual(self.hint(way), hint)

    async def test_backup_changes_no_metadata_when_bucket_recovers_after_start(self):
        with s3.FaultProxy(self.store.endpoint) as proxy, self.served("late", proxy.endpoint) as broker:
            await publish_and_back_up(broker)
            self.assert_succeeds(broker, *log_ending_commands(broker)["migrate"])
            hint = self.hint("late")
            roll_back(broker.home / "backup", broker.root)
            proxy.fail("deny")
            broker.start()
            await broker.publish(3, 1)
            proxy.heal()
            wait_until_fenced(broker)
            broker.process.terminate()
            broker.process.wait(2 * TIMEOUT_S)
            self.assertIn(STALE_ROOT_ERROR, broker.log())
            self.assertEqual(self.hint("late"), hint)

    async def test_backup_does_not_affect_recreated_stream(self):
        with self.served("again") as broker:
            await recreate_stream_and_restore_backup(broker)
            hint = self.hint("again")
            broker.start()
            wait_until_fenced(broker)
            broker.stop()
            self.assert_refused(broker, "flush", "t", reason="another stream of the same name")
            self.assertEqual(self.hint("again"), hint)

    async def test_backup_cannot_undo_erasure_or_change_retention_after_new_rows(self):
        with s3.FaultProxy(self.store.endpoint) as proxy, self.served("erased", proxy.endpoint) as broker:
            await broker.publish(10, 1)
            self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": 10}}), 200)
            self.assertEqual(call(broker, "PUT", "/v1/streams/t/retention", {"maxAgeS": 3600}), 200)
            await publish_and_back_up(broker)
            broker.start()
            self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": 2}}), 200)
            broker.stop()
            before = self.hint("erased"), self.hint("erased", "holes.json"), self.store.keys("tables", "erased/")
            roll_back(broker.home / "backup", broker.root)
            for args in ("flush", "t"), ("retain", "t", "--max-age", "1s", "--yes"):
                self.assert_refused(broker, *args)
            roll_back(broker.home / "backup", broker.root)
            proxy.fail("deny")
            broker.start()
            await broker.publish(3, 10)
            proxy.heal()
            self.assertEqual(call(broker, "PUT", "/v1/streams/t/retention", {"maxAgeS": 1}), 503)
            broker.process.terminate()
            broker.process.wait(2 * TIMEOUT_S)
            self.assertIn(STALE_ROOT_ERROR, broker.log())
            self.assertEqual((self.hint("erased"), self.hint("erased", "holes.json"), self.store.keys("tables", "erased/")), before)

    async def test_commands_refuse_backup_whose_table_has_more_rows(self):
        with self.served("more") as broker:
            await publish_and_back_up(broker)
            broker.start()
            await broker.publish(3, 3)
            broker.stop()
            restore_backup(broker)
            (broker.home / "rows.ndjson").write_text('{"id":9}\n')
            for args in *log_ending_commands(broker).values(), ("ingest", "t", broker.home / "rows.ndjson"):
                self.assert_refused(broker, *args)
            self.assertEqual(json.loads(command(broker, "show", "t", "--json").stdout)["end_offset"], 4)

    async def test_restore_does_not_overwrite_unrelated_files(self):
        with self.served("taken") as broker, LakeBroker() as other:
            for each in broker, other:
                await each.publish(0, 3)
                each.stop()
            restore = "restore", "t", "--published", "s3://tables/taken"
            theirs = broker.home / "new/t/t/data/sealed/theirs.parquet"
            theirs.parent.mkdir(parents=True)
            theirs.write_text("rows")
            self.assert_refused(broker, *restore, root=broker.home / "new", reason="theirs.parquet already exists")
            for lost in *other.root.glob("journal.*"), *other.root.glob("lake.db*"):
                lost.unlink()
            self.assert_refused(broker, *restore, root=other.root, reason="[metadata_not_in_journal]")
            theirs.unlink()
            self.assert_succeeds(broker, *restore, root=broker.home / "new")

"""A data root detected as a stale backup stays fenced, even after its end offset has caught up with the table."""

import json
import re
import shutil
import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path

from restore.test_metadata_replica import document
from support import s3
from support.broker import TIMEOUT_S
from support.disks import copy_root, roll_back, unmounted
from support.lake_broker import EAGER, LakeBroker, failing, offsets_of, received, until
from support.lake_case import AsyncCase, SharedBucketMixin, s3_env, s3_head
from support.lake_commands import (
    SEAL_ONLY,
    STALE_ROOT_ERROR,
    call,
    command,
    killed_at,
    log_ending_commands,
    publish_and_back_up,
    restore_backup,
    wait_until_fenced,
)


def end(broker: LakeBroker) -> None:
    """Terminates the broker and ignores its exit status, since publishing may fail."""
    broker.process.terminate()
    broker.process.wait(2 * TIMEOUT_S)


async def seal_row_after_backup(broker: LakeBroker) -> None:
    """Takes a backup, seals one more row (offset 4) and kills the broker."""
    await publish_and_back_up(broker)
    broker.start()
    await broker.publish(3, 1)
    await broker.wait_for_end_offset("sealed", 5)
    broker.kill()


async def roll_back_in_place(broker: LakeBroker) -> None:
    """Overwrites the data root in place (same inodes) with a backup that lacks offsets 4 and 5, which are in the table."""
    await publish_and_back_up(broker)
    broker.start()
    await broker.publish(3, 2)
    broker.stop()
    shutil.copytree(broker.home / "backup", broker.root, dirs_exist_ok=True)


async def roll_back_databases(broker: LakeBroker) -> None:
    """Rolls back the journal and the catalog, and deletes their WALs, so that both lose the sealed row at offset 4."""
    await seal_row_after_backup(broker)
    for name in "journal.db", "lake.db":
        (broker.root / f"{name}-wal").unlink()
        shutil.copy(broker.home / "backup" / name, broker.root)


class StaleRootBucketTests(SharedBucketMixin, AsyncCase):
    def published(self) -> tuple:
        """Returns the offsets in the table and the content of holes.json."""
        holes = self.store.client().get_object(Bucket="tables", Key="older/t/t.metadata/holes.json")["Body"].read()
        return offsets_of("s3://tables/older/t/t", self.store.pyiceberg()), holes

    async def test_stale_root_does_not_resurrect_erased_rows_on_restart(self):
        with s3.FaultProxy(self.store.endpoint) as proxy:
            with LakeBroker(head=s3_head(proxy.endpoint), stream='published = "s3://tables/older"', env=s3_env()) as broker:
                await publish_and_back_up(broker)
                broker.start()
                self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": [0, 1, 2]}}), 200)
                broker.stop()
                before = self.published()
                roll_back(broker.home / "backup", broker.root)
                proxy.fail("deny")
                broker.start()
                await broker.publish(3, 10)
                proxy.heal()
                wait_until_fenced(broker)
                end(broker)
                self.assertIn(STALE_ROOT_ERROR, broker.log())
                broker.start()
                wait_until_fenced(broker)
                end(broker)
                self.assertEqual(self.published(), before)

    async def test_refused_start_stays_refused_while_bucket_is_unreachable(self):
        with s3.FaultProxy(self.store.endpoint) as proxy:
            with LakeBroker(head=s3_head(proxy.endpoint), stream='published = "s3://tables/away"', env=s3_env()) as broker:
                await publish_and_back_up(broker)
                broker.start()
                await broker.publish(3, 2)
                broker.stop()
                copy_root(broker.root, broker.home / "later")
                restore_backup(broker)
                with self.assertRaisesRegex(AssertionError, STALE_ROOT_ERROR):
                    broker.start()
                proxy.fail("deny")
                self.assertRaises(AssertionError, broker.start)
                proxy.heal()
                shutil.copytree(broker.home / "later", broker.root, dirs_exist_ok=True)
                broker.start()
                await broker.publish(5, 1)

    async def test_refusal_caused_by_wrong_bucket_ends_with_the_right_one(self):
        served = lambda endpoint: LakeBroker(head=s3_head(endpoint), stream='published = "s3://tables/moved"', env=s3_env())
        with s3.Server("tables") as wrong, served(wrong.endpoint), served(self.store.endpoint) as broker:
            broker.stop()
            right = broker.config.read_text()
            broker.config.write_text(right.replace(self.store.endpoint, wrong.endpoint))
            broker.start()
            wait_until_fenced(broker)
            broker.stop()
            broker.config.write_text(right)
            broker.start()
            until(lambda: not broker.metrics()["streamcast_stream_fenced"], "the stream stayed fenced")
            await broker.publish(0, 3)

    async def test_backup_copied_over_data_root_deletes_no_newer_file(self):
        with LakeBroker(SEAL_ONLY, s3_head(self.store.endpoint), 'published = "s3://tables/over"', s3_env()) as broker:
            await seal_row_after_backup(broker)
            (later,) = broker.root.glob("t/t/data/sealed/4-*.parquet")
            shutil.copytree(broker.home / "backup", broker.root, dirs_exist_ok=True)
            self.assertRaisesRegex(AssertionError, f"{STALE_ROOT_ERROR}: .*{later.name} has offsets up to 4", broker.start)
            self.assertIn(STALE_ROOT_ERROR, command(broker, "flush", "t").stderr)
            # A compacted file's name does not show its end offset, and opening the file may fail.
            later = later.rename(later.with_name("1-00000000.parquet"))
            broker.start_without_stream(later.name, failing(later, "openat", "EMFILE"))
            # An interrupted ingest leaves such a temporary file.
            unfinished = later.rename(f"{later}.tmp")
            broker.start()
            self.assertFalse(unfinished.exists())

    async def test_accept_loss_keeps_sealed_file_of_stream_restored_elsewhere(self):
        with LakeBroker(SEAL_ONLY, s3_head(self.store.endpoint), 'published = "s3://tables/elsewhere"', s3_env()) as broker:
            await roll_back_databases(broker)
            (later,) = broker.root.glob("t/t/data/sealed/4-*.parquet")
            restored = command(broker, "restore", "t", "--take-over", "--yes", "--published", "s3://tables/elsewhere", root=broker.home / "new")
            self.assertEqual(restored.returncode, 0, restored)
            self.assertIn(f"{later.name} has rows", command(broker, "accept-loss", "--yes").stderr)

    async def test_restore_in_place_replaces_an_empty_stale_stream(self):
        with LakeBroker(head=s3_head(self.store.endpoint), stream='published = "s3://tables/empty"', env=s3_env()) as broker:
            broker.stop()
            copy_root(broker.root, broker.home / "backup")
            broker.start()
            await broker.publish(0, 3)
            broker.stop()
            restore_backup(broker)
            self.assertRaisesRegex(AssertionError, STALE_ROOT_ERROR, broker.start)
            self.assertEqual(command(broker, "restore", "t", "--published", "s3://tables/empty").returncode, 0)
            broker.start()
            await broker.publish(3, 1)
            broker.stop()
            self.assertEqual(offsets_of("s3://tables/empty/t/t", self.store.pyiceberg()), [1, 2, 3, 4])


class BackupOverlayTests(AsyncCase):
    """A backup is copied over a data root that contains its own tables."""

    async def test_start_is_refused_if_newer_sealed_file_exists(self):
        with LakeBroker(SEAL_ONLY) as broker:
            await seal_row_after_backup(broker)
            (later,) = broker.table().glob("data/sealed/4-*.parquet")
            shutil.copytree(broker.home / "backup", broker.root, dirs_exist_ok=True)
            self.assertRaisesRegex(AssertionError, f"{STALE_ROOT_ERROR}: .*{later.name} has offsets up to 4", broker.start)
            new = broker.home / "new"
            self.assertEqual(command(broker, "restore", "t", "--take-over", "--yes", "--published", f"file://{broker.root}", root=new).returncode, 0)
            self.assertEqual(command(broker, "flush", "t", root=new).returncode, 0)
            # Once another data root owns the table, its files no longer mark the former data root as stale.
            broker.start()

    async def test_start_is_refused_after_migration_and_restore_finds_newer_log(self):
        # The only evidence is the retirement property of the old table in one case, and the new table in the other.
        for step, later in (None, 0), ("metadata committed", 2):
            with self.subTest(step), LakeBroker() as broker:
                broker.config.write_text(re.sub("schema = .*", "durable = true", broker.config.read_text()))
                await publish_and_back_up(broker)
                migrate = log_ending_commands(broker)["migrate"]
                if step:
                    killed_at(broker, step, *migrate)
                    broker.start()
                    await broker.publish(3, later)
                    broker.stop()
                else:
                    # The uncommitted metadata version left by this kill must not count as a migration.
                    killed_at(broker, "metadata: version written", *migrate)
                    self.assertEqual(command(broker, *migrate).returncode, 0)
                shutil.copytree(broker.home / "backup", broker.root, dirs_exist_ok=True)
                self.assertRaisesRegex(AssertionError, STALE_ROOT_ERROR, broker.start)
                self.assertIn(STALE_ROOT_ERROR, command(broker, *migrate).stderr)
                done = command(broker, "restore", "t", "--take-over", "--yes", "--published", f"file://{broker.root}", root=broker.home / "new")
                self.assertIn(f"t-v2 has {later} rows", done.stdout, done)

    async def test_restore_keeps_erasures_of_newer_log(self):
        with LakeBroker() as broker:
            broker.config.write_text(re.sub("schema = .*", "durable = true", broker.config.read_text()))
            await publish_and_back_up(broker)
            self.assertEqual(command(broker, *log_ending_commands(broker)["migrate"]).returncode, 0)
            broker.start()
            await broker.publish(3, 3)
            broker.stop()
            # Simulate an erasure that is not purged yet. The backup has no holes file.
            holes = {"streamcast_holes": 1, "stream_id": document(broker)["stream_id"], "holes": [[5, 6, 7], [7, 8, 7]], "erasures": [[7, 1, 1]]}
            (broker.root / "t/t.metadata/holes.json").write_text(json.dumps(holes))
            shutil.copytree(broker.home / "backup", broker.root, dirs_exist_ok=True)
            done = command(broker, "restore", "t", "--take-over", "--yes", "--published", f"file://{broker.root}", root=broker.home / "new")
            self.assertIn("t-v2 has 3 rows", done.stdout, done)
            broker.config.write_text(broker.config.read_text().replace('root = "root"', 'root = "new"'))
            broker.start()
            async with broker.subscriber("?offset=4") as (peer, _):
                self.assertEqual(await received(peer, 2), [(4, 3), (6, 5)])


class LostWalTests(AsyncCase):
    async def test_accept_loss_keeps_sealed_file_missing_from_catalog(self):
        with LakeBroker(SEAL_ONLY) as broker:
            await roll_back_databases(broker)
            (later,) = broker.table().glob("data/sealed/4-*.parquet")
            self.assertIn(f"{later.name} has rows", command(broker, "accept-loss", "--yes").stderr)
            later.rename(broker.home / later.name)
            self.assertIn(f"next offset {5 + 2**40}", command(broker, "accept-loss", "--yes").stdout)


class InterruptedIngestTests(AsyncCase):
    async def test_leftover_ingest_file_is_deleted_after_start_without_table_disk(self):
        with tempfile.TemporaryDirectory() as mount, LakeBroker(stream=f'published = "file://{mount}"') as broker:
            await broker.publish(0, 3)
            broker.stop()
            (broker.home / "rows.ndjson").write_text('{"id":3}\n')
            env, broker.env = broker.env, broker.env | {"STREAMCAST_STEPS": "2"}
            self.assertEqual(command(broker, "ingest", "t", broker.home / "rows.ndjson").returncode, -9)
            broker.env = env
            (left,) = Path(mount).glob("t/t/data/ingested/4-*.parquet")
            moved = Path(mount, "t").rename(broker.home / "away")
            broker.start()
            broker.kill()
            moved.rename(Path(mount, "t"))
            broker.start()
            self.assertFalse(left.exists())


class FilesystemSnapshotTests(AsyncCase):
    """The data root is rolled back, as by a file system snapshot, while its tables are not."""

    async def test_staleness_is_detected_when_table_disk_is_mounted_later(self):
        with tempfile.TemporaryDirectory() as tables, LakeBroker(stream=f'published = "file://{tables}"') as broker:
            await roll_back_in_place(broker)
            with unmounted(broker, Path(tables)):
                broker.start()
                await broker.publish(5, 3)
            wait_until_fenced(broker)
            broker.kill()
            self.assertRaisesRegex(AssertionError, STALE_ROOT_ERROR, broker.start)
            self.assertEqual(offsets_of(f"{tables}/t/t"), [1, 2, 3, 4, 5])

    async def test_staleness_is_detected_from_sealed_unpublished_files(self):
        with tempfile.TemporaryDirectory() as tables, LakeBroker(SEAL_ONLY, stream=f'published = "file://{tables}"') as broker:
            await seal_row_after_backup(broker)
            (later,) = Path(tables).glob("t/t/data/sealed/4-*.parquet")
            shutil.copytree(broker.home / "backup", broker.root, dirs_exist_ok=True)
            broker.config.write_text(broker.config.read_text().replace(SEAL_ONLY, EAGER))
            with unmounted(broker, Path(tables)):
                broker.start()
                await broker.publish(4, 3)
            wait_until_fenced(broker)
            broker.kill()
            (broker.home / "log").unlink()
            self.assertRaisesRegex(AssertionError, f"{STALE_ROOT_ERROR}: .*{later.name} has offsets up to 4", broker.start)
            self.assertEqual(offsets_of(f"{tables}/t/t"), [1, 2, 3])

    async def test_refused_root_does_not_start_without_table_disk(self):
        with tempfile.TemporaryDirectory() as tables, LakeBroker(SEAL_ONLY, stream=f'published = "file://{tables}"') as broker:
            await seal_row_after_backup(broker)
            (later,) = Path(tables).glob("t/t/data/sealed/4-*.parquet")
            restore_backup(broker)
            self.assertRaisesRegex(AssertionError, STALE_ROOT_ERROR, broker.start)
            with unmounted(broker, Path(tables)):
                self.assertRaisesRegex(AssertionError, r"\[table_directory_missing\]", broker.start)
            later.rename(broker.home / later.name)
            broker.start()

    async def test_files_compacted_while_table_is_unreadable_do_not_imply_staleness(self):
        with LakeBroker() as broker:
            await broker.publish(0, 3)
            broker.stop()
            versions = {path: path.read_bytes() for path in broker.table().glob("metadata/*.json")}
            for path in versions:
                path.write_bytes(b"{")
            broker.start()
            for first in 3, 4:
                await broker.publish(first, 1)
                await broker.wait_for_end_offset("sealed", first + 2)
            until(lambda: broker.metrics()["streamcast_stream_merged_files_total"], "no compaction ran")
            for path, whole in versions.items():
                path.write_bytes(whole)
            broker.stop()
            self.assertEqual(offsets_of(str(broker.table())), [1, 2, 3, 4, 5])

    async def test_replaced_journal_file_requires_table_disk_at_start(self):
        with tempfile.TemporaryDirectory() as tables, LakeBroker(stream=f'published = "file://{tables}"') as broker:
            await roll_back_in_place(broker)
            shutil.copy2(broker.root / "journal.db", broker.root / "copy").rename(broker.root / "journal.db")
            with unmounted(broker, Path(tables)):
                for _ in "by hand", "by the service manager":
                    self.assertRaisesRegex(AssertionError, r"\[table_directory_missing\]", broker.start)
            self.assertRaisesRegex(AssertionError, STALE_ROOT_ERROR, broker.start)

    async def test_snapshot_taken_mid_seal_deletes_no_file_referenced_by_table(self):
        with tempfile.TemporaryDirectory() as tables, LakeBroker("flush_every_s = 0", stream=f'published = "file://{tables}"') as broker:
            await publish_and_back_up(broker)
            self.assertEqual(command(broker, "flush", "t").returncode, 0)
            roll_back(broker.home / "backup", broker.root)
            (named,) = Path(tables).glob("t/t/data/sealed/*.parquet")
            left = shutil.copy(named, named.with_name("1-4-left.parquet"))
            with closing(sqlite3.connect(broker.root / "lake.db")) as catalog, catalog:
                catalog.executemany("INSERT INTO intents VALUES (?, 1, 'sealed', 1, 4, NULL, 0)", [(str(named),), (str(left),)])
            # The file also survives a broker that seals while the table is unreadable.
            manifests = {path: path.read_bytes() for path in Path(tables).glob("t/t/metadata/*.avro")}
            for path in manifests:
                path.write_bytes(b"damaged")
            broker.config.write_text(broker.config.read_text().replace("flush_every_s = 0", "flush_every_s = 0.2, seal_every_s = 0.05"))
            broker.start()
            await broker.wait_for_end_offset("sealed", 4)
            broker.kill()
            self.assertEqual(command(broker, "retain", "t", "--max-age", "none").returncode, 0)
            self.assertTrue(named.exists())
            for path, whole in manifests.items():
                path.write_bytes(whole)
            self.assertEqual(command(broker, "flush", "t").returncode, 0)
            self.assertEqual((named.exists(), Path(left).exists()), (True, False))
            self.assertEqual(offsets_of(f"{tables}/t/t"), [1, 2, 3])


class ReplacedDatabaseTests(AsyncCase):
    async def test_wal_is_preserved_when_database_file_is_invalid(self):
        for name in "lake.db", "journal.db":
            with self.subTest(name), LakeBroker("flush_every_s = 0", "[registry]") as broker:
                # Restart first, so that the WAL lacks page 1, which holds the database header.
                broker.stop()
                broker.start()
                self.assertTrue(broker.control("create", "s", "--schema", broker.id_schema()))
                broker.kill()
                log = broker.root / f"{name}-wal"
                commits = log.read_bytes()
                self.assertTrue(commits)
                (broker.root / name).write_bytes(b"junk" * 10)
                self.assertRaisesRegex(AssertionError, f"{name}.* (not a database|is malformed)", broker.start)
                self.assertTrue(log.read_bytes() == commits, "the WAL changed after the crash")


class FormerOwnerTests(AsyncCase):
    async def test_purge_does_not_fail_for_retired_stream_restored_elsewhere(self):
        with LakeBroker() as broker:
            await broker.publish(0, 3)
            broker.stop()
            self.assertEqual(command(broker, "retire", "t", "--yes").returncode, 0)
            restore = "restore", "t", "--revive", "--published", f"file://{broker.root}"
            self.assertEqual(command(broker, *restore, root=broker.home / "new").returncode, 0)
            due = broker.root / "t/due.parquet"
            due.touch()
            with closing(sqlite3.connect(broker.root / "lake.db")) as catalog, catalog:
                catalog.execute("INSERT INTO trash VALUES (?, 1, 0)", (due.as_uri(),))
            broker.start()
            # For a retired stream only the purge pass deletes this file, and shutdown waits for that pass.
            until(lambda: not due.exists(), "no purge pass started")
            broker.stop()
            self.assertNotIn("purging failed", broker.log())

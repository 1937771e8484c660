"""The replica of the stream metadata stored next to external tables, and its role in restores and stale-backup detection."""

import itertools
import json
import re
import shutil
import tempfile
from contextlib import closing
from pathlib import Path

import streamcast

from support.batch_api_client import Api
from support.disks import copy_root
from support.lake_broker import LakeBroker, offsets_of, until
from support.lake_case import SharedBucketMixin, s3_env, s3_head
from support.lake_commands import STALE_ROOT_ERROR, CommandCase, call, command, log_ending_commands, publish_and_back_up, restore_backup, wait_until_fenced
from support.table_reader_mixin import TableReaderMixin


def document(broker: LakeBroker) -> dict:
    return json.loads((broker.root / "t/t.metadata.json").read_text())


async def ids(broker: LakeBroker) -> list[int]:
    async with await streamcast.Stream.snapshot(f"file://{broker.root}/t/t.metadata/version-hint.text") as snapshot:
        return (await snapshot.scan().read_all()).column("id").to_pylist()


class MetadataReplicaMixin:
    """Tests for both disk and S3 tables. Subclasses provide `served()`, a broker that publishes there."""

    async def migrated(self, broker: LakeBroker) -> None:
        """Takes a backup with three rows, then migrates and publishes two rows to the second log."""
        broker.config.write_text(re.sub("schema = .*", "durable = true", broker.config.read_text()))
        await publish_and_back_up(broker)
        self.assert_succeeds(broker, *log_ending_commands(broker)["migrate"])
        broker.start()
        await broker.publish(3, 2)

    async def test_stale_backup_is_refused_after_its_last_log_was_deleted(self):
        with self.served() as broker:
            await self.migrated(broker)
            broker.stop()
            self.delete_first_log()
            restore_backup(broker)
            with self.assertRaisesRegex(AssertionError, STALE_ROOT_ERROR):
                broker.start()
            shutil.rmtree(broker.root)
            self.assertIn("t-v2 has 2 rows", command(broker, "restore", "t", "--published", self.published).stdout)

    async def test_original_and_its_backup_are_fenced_after_a_restore_at_the_same_path(self):
        with self.served() as broker:
            await publish_and_back_up(broker)
            original = broker.root.rename(broker.home / "original")
            self.assert_succeeds(broker, "restore", "t", "--published", self.published)
            shutil.rmtree(broker.root)
            original.rename(broker.root)
            broker.start()
            wait_until_fenced(broker)
            broker.kill()
            restore_backup(broker)
            broker.start()
            wait_until_fenced(broker)

    async def test_reviving_backup_does_not_reinstate_removed_retention(self):
        with self.served() as broker:
            await broker.publish(0, 3)
            broker.stop()
            self.assert_succeeds(broker, "retain", "t", "--max-age", "1h", "--yes")
            self.assert_succeeds(broker, "retire", "t", "--yes")
            copy_root(broker.root, broker.home / "backup")
            self.assert_succeeds(broker, "retain", "t", "--max-age", "none")
            restore_backup(broker)
            self.assert_succeeds(broker, "revive", "t")
            self.assertNotIn("retention", document(broker))

    async def test_accept_loss_refuses_backup_that_lacks_an_erasure(self):
        with self.served() as broker:
            await publish_and_back_up(broker)
            broker.start()
            self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": 1}}), 200)
            broker.stop()
            shutil.copy(broker.root / "journal.ends", broker.home / "backup")
            restore_backup(broker)
            self.assert_refused(broker, "accept-loss", "--yes")

    async def test_backup_that_lacks_unpurged_erasure_is_refused(self):
        with self.served() as broker:
            await publish_and_back_up(broker)
            self.put_holes({"streamcast_holes": 1, "stream_id": document(broker)["stream_id"], "holes": [[2, 3, 4], [4, 5, 4]], "erasures": [[4, 1, 1]]})
            restore_backup(broker)
            with self.assertRaisesRegex(AssertionError, STALE_ROOT_ERROR):
                broker.start()

    async def test_holes_file_of_newer_format_is_not_treated_as_corrupt(self):
        with self.served() as broker:
            await publish_and_back_up(broker)
            self.put_holes({"streamcast_holes": 2, "ranges": []})
            broker.start()
            until(lambda: "holes.json has format 2, newest supported is 1 [metadata_unsupported_format]" in broker.log(), "the error was not logged")

    async def test_backup_adopts_retention_changed_since(self):
        for was, now in (3600, None), (None, 3600):
            with self.subTest(was=was), self.served() as broker:
                self.assertEqual(call(broker, "PUT", "/v1/streams/t/retention", {"maxAgeS": was}), 200)
                await publish_and_back_up(broker)
                self.assert_succeeds(broker, "retain", "t", "--max-age", f"{now}s" if now else "none", "--yes")
                restore_backup(broker)
                broker.start()
                with closing(Api(broker.port)) as api:
                    self.assertEqual(api.get("/v1/streams/t/retention").json["maxAgeS"], now)


class BucketPrefixMixin(SharedBucketMixin):
    """Gives each broker its own key prefix in a shared bucket."""

    prefixes = map(str, itertools.count())

    def served(self) -> LakeBroker:
        self.prefix = next(self.prefixes)
        self.published = f"s3://tables/{self.prefix}"
        return LakeBroker(head=s3_head(self.store.endpoint), stream=f'published = "{self.published}"', env=s3_env())

    def put(self, name: str, text: str) -> None:
        self.store.client().put_object(Bucket="tables", Key=f"{self.prefix}/t/{name}", Body=text)


class BucketMetadataReplicaTests(BucketPrefixMixin, MetadataReplicaMixin, TableReaderMixin, CommandCase):
    def put_holes(self, holes: dict) -> None:
        self.put("t.metadata/holes.json", json.dumps(holes))

    def delete_first_log(self) -> None:
        for key in self.store.keys("tables", f"{self.prefix}/t/t/"):
            self.store.client().delete_object(Bucket="tables", Key=key)


class DiskMetadataReplicaTests(MetadataReplicaMixin, TableReaderMixin, CommandCase):
    def served(self) -> LakeBroker:
        self.tables = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.published = f"file://{self.tables}"
        return LakeBroker(stream=f'published = "{self.published}"')

    def put_holes(self, holes: dict) -> None:
        (self.copy() / "t.metadata/holes.json").write_text(json.dumps(holes))

    def delete_first_log(self) -> None:
        shutil.rmtree(self.tables / "t/t")

    async def test_restore_preserves_stream_id_logs_retention_and_erasures(self):
        with self.served() as broker:
            await self.migrated(broker)
            self.assertEqual(call(broker, "PUT", "/v1/streams/t/retention", {"maxAgeS": 3600}), 200)
            self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": 1}}), 200)
            broker.stop()
            self.assert_succeeds(broker, "maintain")
            self.assertEqual(offsets_of(self.tables / "t/t"), [1, 3])
            before = document(broker)
            shutil.rmtree(broker.root)
            self.assert_succeeds(broker, "restore", "t", "--published", self.published)
            for key in "stream_id", "retention", "sealed_logs":
                self.assertEqual(document(broker)[key], before[key])
            self.assertEqual(await ids(broker), [0, 2, 3, 4])
            broker.start()
            with closing(Api(broker.port)) as api:
                self.assertEqual(len(api.get("/v1/streams/t/erasures").json["erasures"]), 1)

    async def test_lost_local_metadata_is_recovered_from_replica(self):
        with self.served() as broker:
            await self.migrated(broker)
            broker.stop()
            shutil.rmtree(broker.root / "t/t.metadata")
            (broker.root / "t/t.metadata.json").unlink()
            (broker.root / "t/note").write_text("an empty directory would be taken for a disk that is not mounted")
            broker.start()
            self.assertEqual(await ids(broker), [0, 1, 2, 3, 4])

    async def test_lost_metadata_of_retired_stream_is_recovered_after_erasure(self):
        with self.served() as broker:
            await publish_and_back_up(broker)
            self.assert_succeeds(broker, "retire", "t", "--yes")
            broker.start()
            self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": 1}}), 200)
            broker.stop()
            shutil.rmtree(broker.root / "t/t.metadata")
            (broker.root / "t/t.metadata.json").rename(broker.root / "t/any")
            broker.start()
            self.assertEqual(document(broker)["retirement"]["end_offset"], 4)

    def copy(self) -> Path:
        (copy,) = self.tables.glob("t/.documents-*")
        return copy

    async def test_missing_or_corrupt_replica_is_rewritten(self):
        with self.served() as broker:
            hint = self.copy() / "t.metadata/version-hint.text"
            for corrupt in lambda: shutil.rmtree(self.copy()), lambda: hint.write_text(""):
                broker.stop()
                corrupt()
                broker.start()
                until(lambda: hint.exists() and hint.read_text(), "the metadata replica was not written")

    async def test_replica_of_newer_format_is_not_overwritten(self):
        with self.served() as broker:
            broker.stop()
            hint = self.copy() / "t.metadata/version-hint.text"
            version = hint.read_text()
            hint.with_name(version.strip()).write_text('{"streamcast_metadata": 4}')
            broker.start()
            until(lambda: "has format 4, newest supported is 3 [metadata_unsupported_format]" in broker.log(), "the error was not logged")
            broker.stop()
            self.assertEqual(hint.read_text(), version)

    async def test_unwritable_replica_blocks_neither_retention_nor_purge(self):
        with self.served() as broker:
            await broker.publish(0, 3)
            broker.stop()
            copy = self.copy()
            shutil.rmtree(copy)
            copy.write_text("in the way")
            broker.config.write_text(broker.config.read_text().replace("published = ", "migrate = true\npublished = "))
            broker.start()
            self.assertEqual(call(broker, "PUT", "/v1/streams/t/retention", {"maxAgeS": 3600}), 200)
            self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": 1}}), 200)
            until(lambda: offsets_of(self.tables / "t/t") == [1, 3], "the row was not purged")
            copy.unlink()
            until((copy / "t.metadata/holes.json").exists, "the metadata replica was not updated")
            self.assertEqual(json.loads((copy / "t.metadata.json").read_text())["retention"], 3600 * 10**6)

    async def test_revive_refuses_to_adopt_nonempty_table(self):
        with self.served() as broker:
            await broker.publish(0, 1)
            broker.stop()
            self.assert_succeeds(broker, "retire", "t", "--yes")
            with tempfile.TemporaryDirectory() as scratch_dir:
                for kept in broker.root, self.copy():
                    shutil.copytree(kept, Path(scratch_dir, kept.name))
                self.assert_succeeds(broker, "revive", "t")
                broker.start()
                await broker.publish(1, 1)
                broker.stop()
                self.assert_succeeds(broker, "flush", "t")
                # Roll back everything except the tables.
                for kept in broker.root, self.copy():
                    shutil.rmtree(kept)
                    shutil.move(Path(scratch_dir, kept.name), kept)
            self.assert_refused(broker, "revive", "t", reason=STALE_ROOT_ERROR)
            restore = "restore", "t", "--revive", "--published", f"file://{self.tables}"
            self.assertIn("t-v2 has 1 row", command(broker, *restore, root=broker.home / "new").stdout)

    async def test_no_table_is_created_while_replica_is_unwritable(self):
        with self.served() as broker:
            broker.stop()
            copy = self.copy()
            shutil.rmtree(copy)
            copy.write_text("in the way")
            # This includes retiring an empty log: the log stays live after the failure and would publish to that table.
            self.assert_refused(broker, "retire", "t", "--yes", reason=copy.name)
            broker.start()
            await broker.publish(0, 1)
            broker.kill()
            self.assert_refused(broker, "flush", "t", reason=copy.name)
            self.assertEqual(list(self.tables.glob("t/t/metadata/*")), [])
            copy.unlink()
            self.assert_succeeds(broker, "flush", "t")
            shutil.rmtree(broker.root)
            self.assertIn("t has 1 row", command(broker, "restore", "t", "--published", f"file://{self.tables}").stdout)

    async def test_own_erasure_is_not_taken_for_staleness_after_start_with_corrupt_table(self):
        with self.served() as broker:
            await broker.publish(0, 3)
            broker.stop()
            hint = self.tables / "t/t/metadata/version-hint.text"
            intact = hint.read_text()
            hint.write_text("99999-nothing")
            broker.start()
            self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": 1}}), 200)
            until((self.copy() / "t.metadata/holes.json").exists, "the metadata replica was not updated")
            hint.write_text(intact)
            await broker.publish(3, 1)
            until(lambda: offsets_of(self.tables / "t/t") == [1, 3, 5], "the rows were not published")

    async def test_stale_replica_does_not_override_retention(self):
        with self.served() as broker:
            self.assertEqual(call(broker, "PUT", "/v1/streams/t/retention", {"maxAgeS": 3600}), 200)
            broker.stop()
            copy = self.copy()
            shutil.copytree(copy, broker.home / "older")
            self.assert_succeeds(broker, "retain", "t", "--max-age", "none")
            copy_root(broker.root, broker.home / "backup")
            shutil.rmtree(copy)
            shutil.copytree(broker.home / "older", copy)
            restore_backup(broker)
            broker.start()
            broker.stop()
            self.assertNotIn("retention", document(broker))

    async def test_restore_refuses_running_broker_and_copied_tables(self):
        with self.served() as broker:
            await broker.publish(0, 3)
            restore, new = ("restore", "t", "--published"), broker.home / "new"
            self.assert_refused(broker, *restore, f"file://{self.tables}", root=new, reason=str(broker.root))
            broker.stop()
            shutil.copytree(self.tables, broker.home / "copy")
            self.assert_refused(broker, *restore, f"file://{broker.home}/copy", root=new, reason=f"{self.tables}/t/t")

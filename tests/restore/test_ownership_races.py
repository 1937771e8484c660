"""Fencing between data roots that share a bucket: one has a request delayed while another restores, migrates or deletes."""

import json
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from support import s3
from support.lake_broker import LakeBroker, until
from support.lake_case import SharedBucketMixin, s3_env, s3_head
from support.lake_commands import CommandCase, call, command, delete, log_ending_commands, undeclare

pytestmark = pytest.mark.extended

RECORD, TABLE_VERSION, HINT = "/t/.ownership$", r"/metadata/\d+.*json$", "/t.metadata/version-hint.text$"


class OwnershipRaceTests(SharedBucketMixin, CommandCase):
    async def asyncSetUp(self):
        """`former` has published three rows. `former` and `rival` reach the bucket through `proxy`; `new_owner` reaches it directly."""
        await super().asyncSetUp()
        self.restore = "restore", "t", "--take-over", "--yes", "--published", f"s3://tables/{self.bucket_prefix}"
        self.proxy = self.enterContext(s3.FaultProxy(self.store.endpoint))
        self.former = self.enterContext(LakeBroker(head=s3_head(self.proxy.endpoint), stream=f'published = "{self.restore[-1]}"', env=s3_env()))
        await self.former.publish(0, 3)
        self.former.stop()
        undeclare(self.former)
        self.rival, self.new_owner = self.without_streams(self.proxy.endpoint), self.without_streams(self.store.endpoint)

    def without_streams(self, endpoint: str) -> LakeBroker:
        broker = LakeBroker(head=s3_head(endpoint), env=s3_env())
        self.addCleanup(broker.__exit__, None)
        undeclare(broker)
        return broker

    @contextmanager
    def delayed_request(self, path: str, work, method: str = "PUT"):
        """Runs `work` in a thread, holds its first matching request until the block exits, and yields its future."""
        with ThreadPoolExecutor(1) as pool:
            self.proxy.fail("hold", method, path, times=1)
            future = pool.submit(work)
            try:
                until(lambda: self.proxy.struck, "no request was intercepted")
                yield future
            finally:
                self.proxy.heal()

    def restored(self) -> subprocess.CompletedProcess:
        """Restores the stream into `new_owner` while the former data root is unreachable."""
        with self.former.unreachable():
            return command(self.new_owner, *self.restore)

    def objects(self, below: str = "") -> dict[str, bytes]:
        read = lambda key: self.store.client().get_object(Bucket="tables", Key=key)["Body"].read()
        return {key: read(key) for key in self.store.keys("tables", f"{self.bucket_prefix}/t/{below}")}

    async def assert_can_publish(self, broker: LakeBroker) -> None:
        """Asserts that `broker` owns the table and the stream metadata, and can write to both."""
        broker.start()
        await broker.publish(9, 1)
        broker.stop()
        self.assert_succeeds(broker, "flush", "t", "--evict")
        self.assert_succeeds(broker, "retain", "t", "--max-age", "90d", "--yes")
        self.assertEqual(json.loads(self.objects("t.metadata.json").popitem()[1])["owner"]["data_root"], str(broker.root))

    async def test_deletion_keeps_concurrently_restored_table(self):
        self.former.start()
        with self.delayed_request(RECORD, lambda: call(self.former, "DELETE", "/v1/streams/t", None)) as deleted:
            self.assertEqual(self.restored().returncode, 0)
            files = self.objects("t/data/")
        deleted.result()
        until(lambda: "cannot purge deleted stream" in self.former.log(), "the cleanup failure was not logged")
        # Restart instead of waiting 30 s for the retry.
        self.former.stop()
        self.former.start()
        until(lambda: not any((self.former.root / ".deleted").iterdir()), "the stream was not deleted")
        self.assertEqual(self.objects("t/data/"), files)
        await self.assert_can_publish(self.new_owner)

    async def test_retire_keeps_concurrently_restored_metadata(self):
        with self.delayed_request(HINT, lambda: command(self.former, "retire", "t", "--yes")) as retired:
            self.assertEqual(self.restored().returncode, 0)
        self.assertNotEqual(retired.result().returncode, 0)
        await self.assert_can_publish(self.new_owner)

    async def test_delayed_erasure_does_not_overwrite_holes_of_new_owner(self):
        self.former.start()
        with self.delayed_request("/holes.json$", lambda: call(self.former, "POST", "/v1/streams/t/erasures", {"where": {"id": 0}})):
            self.assertEqual(self.restored().returncode, 0)
            self.new_owner.start()
            self.assertEqual(call(self.new_owner, "POST", "/v1/streams/t/erasures", {"where": {"id": 1}}), 200)
            self.new_owner.stop()
            holes = self.objects("t.metadata/holes.json")
        self.assertTrue(holes)
        until(lambda: self.proxy.late, "the delayed request was not delivered")
        self.former.stop()
        self.assertEqual(self.objects("t.metadata/holes.json"), holes)

    async def test_interrupted_purge_deletes_no_file_of_new_owner(self):
        erase = lambda broker, row: call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": row}})
        self.former.start()
        with self.delayed_request("/t/metadata/version-hint.text$", lambda: erase(self.former, 0)) as erased:
            self.assertEqual(erased.result(), 200)
            self.former.kill()
            self.assert_succeeds(self.new_owner, *self.restore)
            self.new_owner.start()
            self.assertEqual(erase(self.new_owner, 1), 200)
            self.new_owner.stop()
            self.assert_succeeds(self.new_owner, "flush", "t")
            files = list(self.objects("t/data/"))
            self.assert_refused(self.former, "maintain", reason="belongs to")
            self.assertEqual(list(self.objects("t/data/")), files)

    async def test_restore_is_refused_after_concurrent_migration(self):
        with self.delayed_request(RECORD, lambda: command(self.rival, *self.restore)) as restored:
            self.assert_succeeds(self.former, *log_ending_commands(self.former)["migrate"])
        self.assertIn("[metadata_conflict]", restored.result().stderr)
        self.assert_succeeds(self.former, "maintain", "t")
        await self.assert_can_publish(self.former)

    async def test_slower_restore_is_refused_when_log_has_no_table(self):
        self.assert_succeeds(self.former, *log_ending_commands(self.former)["migrate"])
        with self.delayed_request(RECORD, lambda: command(self.rival, *self.restore)) as restored:
            self.assert_succeeds(self.new_owner, *self.restore)
        self.assertIn("[metadata_conflict]", restored.result().stderr)
        await self.assert_can_publish(self.new_owner)

    async def test_slower_restore_is_fenced_by_faster_one(self):
        with self.delayed_request(TABLE_VERSION, lambda: command(self.rival, *self.restore)) as restored:
            self.assert_succeeds(self.new_owner, *self.restore)
        self.assertIn("belongs to", restored.result().stderr)
        await self.assert_can_publish(self.new_owner)

    async def test_owner_of_newest_table_also_gets_older_tables_and_metadata(self):
        self.assert_succeeds(self.former, *log_ending_commands(self.former)["migrate"])
        for path in "/t/t" + TABLE_VERSION, HINT:
            self.proxy.struck.clear()
            competitor, new_owner = self.without_streams(self.proxy.endpoint), self.without_streams(self.store.endpoint)
            with self.subTest(path):
                with self.delayed_request(path, lambda: command(competitor, *self.restore)) as restored:
                    self.assert_succeeds(new_owner, *self.restore)
                self.assertIn("belongs to", restored.result().stderr)
                await self.assert_can_publish(new_owner)
                self.assert_succeeds(new_owner, "maintain", "t")

    async def test_restore_fails_once_deletion_of_older_table_has_begun(self):
        self.assert_succeeds(self.former, *log_ending_commands(self.former)["migrate"])
        self.former.start()
        await self.former.publish(3, 1)
        await self.former.wait_for_end_offset("published", 5)
        with self.delayed_request("", lambda: delete(self.former, "t"), "POST") as deleted:
            self.assertIn("which has deleted it", self.restored().stderr)
        deleted.result()
        self.assertEqual(self.objects(), {})

    async def test_deletion_yields_to_concurrent_reviving_restore(self):
        self.assert_succeeds(self.former, "retire", "t", "--yes")
        with self.delayed_request("/t/t" + TABLE_VERSION, lambda: command(self.rival, *self.restore, "--revive")) as restored:
            before = self.objects()
            self.former.start()
            delete(self.former, "t")
            self.former.stop()
            self.assertLessEqual(before.keys(), self.objects().keys())
        self.assertEqual(restored.result().returncode, 0, restored.result().stderr)
        await self.assert_can_publish(self.rival)

    async def test_offsets_are_not_reused_after_revive_missing_from_bucket_metadata(self):
        self.assert_succeeds(self.former, "retire", "t", "--yes")
        self.proxy.fail("deny", "PUT", r"t\.metadata/\d")
        # The revive takes effect locally, so this data root would assign offsets from 4 on.
        self.assertEqual(command(self.former, "revive", "t").returncode, 4)
        self.former.start()
        await self.former.publish(3, 1)
        self.former.kill()
        self.former.root.rename(self.former.home / "lost")
        done = command(self.new_owner, *self.restore, "--revive")
        self.assertIn(f"next offset {4 + 2**40}\n", done.stdout, done)

    def migrate_locally_only(self) -> None:
        self.proxy.fail("deny", "PUT", r"t\.metadata/\d")
        self.assert_refused(self.former, *log_ending_commands(self.former)["migrate"], reason="[change_partially_applied]")

    async def test_log_missing_from_bucket_metadata_is_not_published(self):
        self.migrate_locally_only()
        self.former.start()
        await self.former.publish(3, 1)
        self.former.kill()
        self.assert_refused(self.former, "flush", "t", reason="access denied to")
        self.assertEqual(list(self.objects("t-v2/")), [])
        self.proxy.heal()
        self.assert_succeeds(self.former, "flush", "t")
        self.assertIn("t-v2 has 1 row", self.restored_after_loss().stdout)

    async def test_table_is_not_marked_retired_before_bucket_metadata_is_updated(self):
        self.migrate_locally_only()
        self.assert_refused(self.former, "retire", "t", "--yes", reason="access denied to")
        done = self.restored_after_loss()
        self.assertIn("t has 3 rows", done.stdout, done)
        self.assertEqual(list(self.objects("t-v2/")), [])

    async def lose_row_after_local_migration(self) -> None:
        """Loses a journal row of a log missing from the bucket's metadata; `accept-loss` must fail until that is writable."""
        self.migrate_locally_only()
        # Disable maintenance, because a sealed row would not be lost.
        self.former.config.write_text(self.former.config.read_text().replace("lake = {", "lake = { maintain = false,"))
        earlier = shutil.copy(self.former.root / "journal.db", self.former.home)
        self.former.start()
        await self.former.publish(3, 1)
        self.former.kill()
        (self.former.root / "journal.db-wal").unlink()
        shutil.copy(earlier, self.former.root)
        self.assert_refused(self.former, "accept-loss", "--yes", reason="access denied to")
        self.proxy.heal()

    async def test_accept_loss_adds_its_log_to_bucket_metadata(self):
        await self.lose_row_after_local_migration()
        self.assert_succeeds(self.former, "accept-loss", "--yes")
        self.assertIn("t-v2 has 0 rows", self.restored_after_loss().stdout)

    async def test_accept_loss_creates_no_table_for_log_unknown_to_new_owner(self):
        await self.lose_row_after_local_migration()
        self.assert_succeeds(self.new_owner, *self.restore)
        self.assert_succeeds(self.former, "accept-loss", "--yes")
        # Such a table would conflict with the new owner's next migration.
        self.assertEqual(list(self.objects("t-v2/")), [])

    async def test_stream_without_bucket_metadata_is_not_published(self):
        new = LakeBroker(head=s3_head(self.proxy.endpoint), stream=f'published = "{self.restore[-1]}/new"', env=s3_env())
        self.addCleanup(new.__exit__, None)
        self.proxy.fail("deny", "PUT", r"t\.metadata")
        self.assert_refused(new, "serve", reason="access denied to")
        # The stream now exists locally, so startup does not wait for the bucket.
        new.start()
        await new.publish(0, 1)
        new.kill()
        self.assert_refused(new, "flush", "t", reason="access denied to")
        self.assertEqual(self.store.keys("tables", f"{self.bucket_prefix}/new/t/t"), [])

    async def test_ending_empty_log_creates_no_table_before_metadata_upload(self):
        location = f"{self.restore[-1]}/new"
        new = LakeBroker(head=s3_head(self.proxy.endpoint), stream=f'published = "{location}"', env=s3_env())
        self.addCleanup(new.__exit__, None)
        self.proxy.fail("deny", "PUT", r"t\.metadata")
        self.assert_refused(new, "serve", reason="access denied to")
        undeclare(new)
        for args in log_ending_commands(new).values():
            self.assert_refused(new, *args, reason="access denied to")
            # After a crash the log would stay live, and an existing table lets rows be published without the metadata.
            self.assertEqual(self.store.keys("tables", f"{self.bucket_prefix}/new/t/t"), [])
        self.proxy.heal()
        self.assert_succeeds(new, "retire", "t", "--yes")
        self.assert_succeeds(self.new_owner, "restore", "t", "--published", location, "--revive")

    async def test_migration_refuses_to_adopt_nonempty_table(self):
        client, before = self.store.client(), self.objects()
        self.assert_succeeds(self.former, *log_ending_commands(self.former)["migrate"])
        self.former.start()
        await self.former.publish(3, 1)
        self.former.stop()
        # Roll back everything except the new table.
        for key in self.objects().keys() - self.objects("t-v2/").keys():
            client.delete_object(Bucket="tables", Key=key)
        for key, body in before.items():
            client.put_object(Bucket="tables", Key=key, Body=body)
        self.assertIn("t has 3 rows", self.restored_after_loss().stdout)
        self.assert_refused(self.new_owner, *log_ending_commands(self.new_owner)["migrate"], reason="t-v2 has rows of a log that the stream does not list [next_log_table_exists]")

    async def test_retiring_empty_log_does_not_recreate_table_deleted_by_new_owner(self):
        location = f"{self.restore[-1]}/new"
        empty = self.enterContext(LakeBroker(head=s3_head(self.store.endpoint), stream=f'published = "{location}"', env=s3_env()))
        empty.stop()
        self.assert_succeeds(self.new_owner, "restore", "t", "--published", location)
        self.assert_succeeds(self.new_owner, *log_ending_commands(self.new_owner)["migrate"])
        table = lambda: self.store.keys("tables", f"{self.bucket_prefix}/new/t/t/")
        # Delete the table as the new owner's retention would.
        for key in table():
            self.store.client().delete_object(Bucket="tables", Key=key)
        self.assert_refused(empty, "retire", "t", "--yes", reason="belongs to")
        self.assertEqual(table(), [])

    def restored_after_loss(self) -> subprocess.CompletedProcess:
        self.former.root.rename(self.former.home / "lost")
        return command(self.new_owner, *self.restore)

    async def test_revive_overtaken_by_deletion_leaves_no_table(self):
        self.assert_succeeds(self.former, "retire", "t", "--yes")
        with self.delayed_request(RECORD, lambda: command(self.rival, *self.restore, "--revive")) as restored:
            self.former.start()
            delete(self.former, "t")
        self.assertNotEqual(restored.result().returncode, 0)
        self.assertEqual(list(self.objects()), [], restored.result().stderr)

    async def test_overtaken_revive_keeps_files_uploaded_by_next_stream(self):
        self.assert_succeeds(self.former, "retire", "t", "--yes")
        waiting = f"{self.bucket_prefix}/t/t-v2/data/sealed/4-5-00000000.parquet"
        with self.delayed_request(RECORD, lambda: command(self.rival, *self.restore, "--revive")) as restored:
            self.former.start()
            delete(self.former, "t")
            # Simulate an upload by the next stream of the same name.
            self.store.client().put_object(Bucket="tables", Key=waiting, Body=b"rows")
        self.assertNotEqual(restored.result().returncode, 0)
        self.assertIn(waiting, self.objects())

    async def test_restored_metadata_version_is_not_pruned_as_oldest(self):
        for days in range(1, 12):
            self.assert_succeeds(self.former, "retain", "t", "--max-age", f"{days}d", "--yes")
        with self.delayed_request("/t.metadata.json$", lambda: command(self.former, "retain", "t", "--max-age", "30d", "--yes")):
            self.assertEqual(self.restored().returncode, 0)
        await self.assert_can_publish(self.new_owner)

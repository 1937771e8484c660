"""Purges and deletions combined with interrupted commits, retention, gateway errors and rolled-back tables."""

import io
import json
import re
import shutil
import time
from contextlib import closing, contextmanager, suppress

import pyarrow.parquet as pq
import pytest

from support import s3
from support.batch_api_client import Api
from support.lake_broker import LakeBroker, until
from support.lake_case import SharedBucketMixin, s3_env, s3_head
from support.lake_commands import CommandCase, call, is_purged, killed_at, log_ending_commands, undeclare
from support.stored import properties, query

pytestmark = pytest.mark.extended

NO_COMPACTION = "flush_every_s = 0.1, seal_every_s = 0.05, publish_every_s = 0.1, clean_every_s = 0.2, compact_min_files = 50, " \
           "snapshot_retention_s = 2"


class PurgeFaultTests(SharedBucketMixin, CommandCase):
    async def asyncSetUp(self):
        """`broker` has published ids 0 to 2 and reaches the bucket through `proxy`."""
        await super().asyncSetUp()
        self.proxy = self.enterContext(s3.FaultProxy(self.store.endpoint))
        published = f'published = "s3://tables/{self.bucket_prefix}"'
        self.broker = self.enterContext(LakeBroker(NO_COMPACTION, s3_head(self.proxy.endpoint), published, s3_env()))
        await self.broker.publish(0, 3)
        await self.broker.wait_for_end_offset("published", 4)

    def erase(self, number: int) -> int:
        return call(self.broker, "POST", "/v1/streams/t/erasures", {"where": {"id": number}})

    def reconfigure(self, pattern: str, text: str) -> None:
        self.broker.config.write_text(re.sub(pattern, text, self.broker.config.read_text()))

    def migrate(self) -> None:
        """Migrates the stream to a wider schema and leaves the broker stopped."""
        self.broker.stop()
        self.assert_succeeds(self.broker, *log_ending_commands(self.broker)["migrate"])
        self.reconfigure("(?m)^schema = .*", "durable = true")

    @contextmanager
    def document(self):
        """Yields the current stream metadata and writes it back. The broker must not commit metadata meanwhile."""
        versions = self.broker.root / "t/t.metadata"
        current = versions / (versions / "version-hint.text").read_text()
        metadata = json.loads(current.read_text())
        yield metadata
        changed = self.broker.home / "document"
        changed.write_text(json.dumps(metadata))
        changed.replace(current)

    def table(self, log: str = "t") -> dict[str, bytes]:
        """Returns the objects of a log's table, skipping those deleted during the listing."""
        client, objects = self.store.client(), {}
        for key in self.store.keys("tables", f"{self.bucket_prefix}/t/{log}/"):
            with suppress(client.exceptions.NoSuchKey):
                objects[key] = client.get_object(Bucket="tables", Key=key)["Body"].read()
        return objects

    def set_table(self, objects: dict[str, bytes]) -> None:
        for key in self.store.keys("tables", f"{self.bucket_prefix}/t/t/"):
            self.store.client().delete_object(Bucket="tables", Key=key)
        for key, body in objects.items():
            self.store.client().put_object(Bucket="tables", Key=key, Body=body)

    def ids(self, log: str = "t") -> list[int]:
        """Returns the ids in all data files, including files that the table does not reference."""
        files = [body for key, body in self.table(log).items() if "/data/" in key]
        return sorted(each for body in files for each in pq.ParquetFile(io.BytesIO(body)).read()["id"].to_pylist())

    def versions(self) -> list[str]:
        return [key for key in self.store.keys("tables", f"{self.bucket_prefix}/t/t/metadata/") if key.endswith(".json")]

    async def test_purge_waits_for_files_partly_deleted_by_retention(self):
        self.broker.stop()
        time.sleep(1)
        self.assert_succeeds(self.broker, "retain", "t", "--max-age", "1s", "--yes")
        self.assert_succeeds(self.broker, "maintain", "t")
        with self.document() as metadata:
            metadata["pending"]["at"] -= 3_700_000_000
        self.proxy.fail("deny", "PUT", r"-m0\.avro$")
        self.broker.start()
        until(lambda: self.proxy.struck, "the table truncation was not attempted")
        self.assertEqual(self.erase(1), 200)
        time.sleep(2)
        self.proxy.heal()
        until(lambda: is_purged(self.broker), "the erasure was not purged")
        self.assertNotIn(1, self.ids())

    async def test_shutdown_with_unreplicated_erasure_reports_no_unpublished_rows(self):
        self.proxy.fail("deny", "PUT", "holes.json")
        self.assertEqual(self.erase(1), 200)
        self.broker.stop()
        self.assertIn("all rows are published", self.broker.log())
        self.assertNotIn("unpublished rows stay", self.broker.log())

    def assert_deletion_waits(self, *fault) -> None:
        """Asserts that a deletion stays incomplete during the fault and removes the whole table afterwards."""
        self.broker.stop()
        undeclare(self.broker)
        self.broker.start()
        self.proxy.fail(*fault)
        self.assertEqual(call(self.broker, "DELETE", "/v1/streams/t", None), 202)
        until(lambda: "cannot purge deleted stream" in self.broker.log(), "the cleanup failure was not logged")
        self.broker.kill()
        self.proxy.heal()
        self.broker.start()
        until(lambda: not self.table(), "the table was not deleted")

    async def test_gateway_404_does_not_count_as_successful_delete(self):
        self.proxy.fail("unrouted", "DELETE")
        self.assert_deletion_waits("unrouted", "POST", r"\?delete")

    async def test_gateway_page_is_not_treated_as_empty_listing(self):
        self.assert_deletion_waits("page", "GET", "list-type=2.*%2Fdata%2F")

    async def test_gateway_page_is_not_treated_as_object(self):
        self.broker.stop()
        self.proxy.fail("page")
        before = len(self.broker.log())
        self.broker.start()
        until(lambda: "purging failed" in self.broker.log()[before:], "the purge did not fail")
        self.assertNotRegex(self.broker.log(), "was deleted by|corrupt")
        self.assertIn("not an S3 object", self.broker.log())

    async def test_deletion_removes_table_despite_404_on_head(self):
        self.broker.stop()
        undeclare(self.broker)
        self.broker.start()
        self.proxy.fail("unrouted", "HEAD", r"/t/t/metadata/.*\.json")
        self.assertEqual(call(self.broker, "DELETE", "/v1/streams/t", None), 202)
        until(lambda: not self.store.keys("tables", f"{self.bucket_prefix}/t/t.metadata"), "the stream metadata, which is deleted last, still exists")
        self.assertTrue(self.proxy.struck)
        self.assertEqual(list(self.table()), [])

    async def test_file_is_rewritten_even_without_delete_permission(self):
        self.proxy.fail("deny", "PUT", "/data/")
        self.assertEqual(self.erase(1), 200)
        until(lambda: self.proxy.struck, "no request was intercepted")
        self.broker.kill()
        self.proxy.heal()
        self.proxy.fail("deny", "POST", r"\?delete")
        self.broker.start()
        until(lambda: self.ids().count(0) == 2, "the file was not rewritten")
        self.assertFalse(is_purged(self.broker))

    async def test_purge_waits_for_late_upload_that_cannot_be_deleted(self):
        await self.broker.publish(3, 3)
        await self.broker.wait_for_end_offset("published", 7)
        self.broker.stop()
        self.reconfigure("compact_min_files = 50", "compact_min_files = 2, compact_every_s = 0.1")
        self.proxy.fail("postpone", "PUT", "/data/compacted/", times=1)
        self.proxy.fail("deny", "PUT", "/data/compacted/", times=1)
        self.broker.start()
        until(lambda: "merging failed" in self.broker.log(), "no compaction failed")
        self.assertEqual(self.erase(1), 200)
        condemned = self.broker.root / "lake.db", "SELECT uri FROM condemned"
        late = self.proxy.struck[0][2]
        names = lambda: {uri.split("/")[-1] for (uri,) in query(*condemned)}  # noqa: E731
        until(lambda: names() == {late.split("/")[-1]}, "the purge is not waiting for that file only")
        self.broker.kill()
        self.proxy.heal()
        until(lambda: self.proxy.late, "the delayed upload was not delivered")
        self.proxy.fail("deny", "POST", r"\?delete")
        self.broker.start()
        until(lambda: "deleted a leftover file" in self.broker.log(), "the leftover file was not deleted")
        self.assertIn((f"s3:/{late}",), query(*condemned))

    async def test_gateway_404_during_restore_does_not_resurrect_erased_row(self):
        self.proxy.fail("deny", "PUT", "/data/")  # Keeps the file from being rewritten.
        self.assertEqual(self.erase(1), 200)
        until(lambda: self.store.keys("tables", f"{self.bucket_prefix}/t/t.metadata/holes.json"), "holes.json was not uploaded")
        self.broker.kill()
        self.proxy.heal()
        shutil.rmtree(self.broker.root)
        restore = "restore", "t", "--take-over", "--yes", "--published", f"s3://tables/{self.bucket_prefix}"
        self.proxy.fail("unrouted", "GET", "holes.json", times=1)
        self.assert_refused(self.broker, *restore, reason="404 page not found")
        self.assert_succeeds(self.broker, *restore)
        self.broker.start()
        with closing(Api(self.broker.port)) as api:
            self.assertEqual([each["entry"]["id"] for each in api.read("t", offset=1).json["entries"]], [0, 2])

    async def test_finished_log_is_purged_after_kill_during_commit(self):
        self.migrate()
        self.broker.start()
        self.proxy.fail("refuse", "PUT", "/t/t/metadata/snap-")
        self.assertEqual(self.erase(1), 200)
        until(lambda: self.proxy.struck, "no commit started")
        self.broker.kill()
        self.proxy.heal()
        self.broker.start()
        until(lambda: is_purged(self.broker), "the erasure was not purged")

    async def test_compaction_completed_after_eviction_keeps_rows_replayable(self):
        await self.broker.publish(3, 3)
        await self.broker.wait_for_end_offset("published", 7)
        self.broker.stop()
        both = sum(path.stat().st_size for path in self.broker.root.glob("t/t/data/*/*.parquet"))
        self.reconfigure("publish_every_s = 0.1", f"publish_every_s = 600, compact_every_s = 0.1, local_max_bytes = {both + 500}")
        self.reconfigure("compact_min_files = 50, snapshot_retention_s = 2", "compact_min_files = 2")
        # The compaction's commit appears to fail but reaches the bucket later.
        self.proxy.fail("postpone", "PUT", r"/t/t/metadata/.*\.metadata\.json", times=1)
        self.proxy.fail("deny", "PUT", r"/t/t/metadata/.*\.metadata\.json")
        self.broker.start()
        until(lambda: "merging failed" in self.broker.log(), "no compaction failed")
        await self.broker.publish(6, 1)  # Exceeds local_max_bytes, which evicts the first file.
        local = "SELECT local FROM files ORDER BY start_offset"
        until(lambda: query(self.broker.root / "lake.db", local) == [(0,), (1,), (1,)], "the file was not evicted")
        rest = [(4, 3), (5, 4), (6, 5), (7, 6)]
        self.assertEqual(await self.broker.replay(4), rest)
        self.proxy.heal()
        until(lambda: "completed an interrupted compaction" in self.broker.log(), "the interrupted compaction was not completed")
        with closing(Api(self.broker.port)) as api:
            self.assertEqual(api.read("t", offset=4).status, 200)
        self.assertEqual(await self.broker.replay(4), rest)

    async def test_corrupt_old_table_version_does_not_block_purge(self):
        self.broker.stop()
        self.reconfigure("snapshot_retention_s = 2", "snapshot_retention_s = 3600")
        self.broker.start()
        for number in range(3, 6):
            await self.broker.publish(number, 1)
            await self.broker.wait_for_end_offset("published", number + 2)
        self.broker.stop()
        before = sorted(self.versions())[:-1]
        self.store.client().put_object(Bucket="tables", Key=before[-2], Body=b"damaged")
        self.reconfigure("snapshot_retention_s = 3600", "snapshot_retention_s = 2")
        self.broker.start()
        self.assertEqual(self.erase(1), 200)
        until(lambda: is_purged(self.broker), "the erasure was not purged")
        self.assertEqual(self.ids(), [0, 2, 3, 4, 5])
        until(lambda: not set(before) & set(self.versions()), "old table versions were not deleted")

    async def test_idle_table_gets_no_new_versions(self):
        self.broker.stop()
        self.reconfigure("snapshot_retention_s = 2", "snapshot_retention_s = 5")
        self.broker.start()
        for number in range(3, 6):
            await self.broker.publish(number, 1)
            await self.broker.wait_for_end_offset("published", number + 2)
            time.sleep(1.4)  # Makes each snapshot expire in a separate pass.
        until(lambda: len(self.versions()) == 2, "old table versions were not deleted")
        before = self.versions()
        time.sleep(8)
        self.assertEqual(self.versions(), before)

    async def test_idle_table_gets_new_version_when_purge_needs_one(self):
        self.migrate()
        self.broker.start()
        await self.broker.publish(3, 3)
        await self.broker.wait_for_end_offset("published", 7)
        time.sleep(5)  # Wait until snapshot expiry is idle.
        # Simulate a manifest left by an interrupted commit that was never retried.
        left = f"{self.bucket_prefix}/t/t-v2/metadata/00000000-0000-4000-8000-000000000000-m0.avro"
        self.store.client().put_object(Bucket="tables", Key=left, Body=b"")
        self.assertEqual(self.erase(1), 200)
        until(lambda: is_purged(self.broker), "the erasure was not purged")
        self.assertEqual(self.store.keys("tables", left), [])

    async def test_erasure_applies_to_republished_files(self):
        await self.broker.publish(3, 3)
        await self.broker.wait_for_end_offset("published", 7)
        self.broker.stop()
        # Slow down the other tasks, so that the purge sees the emptied table before anything is republished.
        self.reconfigure(r"(publish|clean)_every_s = [\d.]+", r"\1_every_s = 3")
        self.proxy.fail("deny", "", "/t/t/")
        self.broker.start()
        self.assertEqual(call(self.broker, "POST", "/v1/streams/t/erasures", {"where": {"id": [0, 1, 2, 4]}}), 200)
        self.broker.kill()
        self.proxy.heal()
        self.set_table({})
        self.broker.start()
        until(lambda: is_purged(self.broker), "the erasure was not purged")
        await self.broker.wait_for_end_offset("published", 7)
        self.assertEqual(self.ids(), [3, 5])

    async def test_retention_completes_purge_interrupted_by_kill(self):
        await self.broker.publish(3, 1)
        await self.broker.wait_for_end_offset("published", 5)
        self.migrate()
        self.broker.start()
        # Wait for snapshot expiry to finish: it also writes the version hint and would block the erasure.
        until(lambda: len(self.store.keys("tables", f"{self.bucket_prefix}/t/t/metadata/snap-")) == 1, "the earlier snapshot was not expired")
        self.proxy.fail("hold", "PUT", "/t/t/metadata/version-hint.text")
        self.assertEqual(self.erase(2), 200)
        until(lambda: self.proxy.struck, "no commit started")
        self.broker.kill()
        self.proxy.heal()
        # Simulate retention having dropped ids 0 and 1, which share a file with the erased row.
        with self.document() as metadata:
            metadata["pending"] = {"floor": 3, "at": 1, "dropped": []}
            metadata["sealed_logs"][0]["start_offset"] = 3
        self.broker.start()
        until(lambda: is_purged(self.broker), "the erasure was not purged")
        self.assertEqual(self.ids(), [3])

    async def test_failed_truncation_after_ambiguous_purge_commit_is_retried(self):
        await self.broker.publish(3, 1)
        await self.broker.wait_for_end_offset("published", 5)
        self.broker.stop()
        self.reconfigure("clean_every_s = 0.2", "clean_every_s = 0.2, compact_every_s = 600")
        # Simulate retention having just dropped ids 0 and 1, which share a file with the erased row.
        with self.document() as metadata:
            metadata["pending"] = {"floor": 3, "at": int(time.time() * 1e6), "dropped": []}
            metadata["live_log"]["start_offset"] = 3
        self.broker.start()
        # Match the manifest list: snapshot expiry also writes table versions, but no manifest list.
        self.proxy.fail("hold", "PUT", "/t/t/metadata/snap-", times=1)
        self.assertEqual(self.erase(2), 200)
        until(lambda: self.proxy.struck, "no commit started")
        # End the one-hour grace period only now: a restart would resolve the purge first, and an earlier truncation would find no file.
        with self.document() as metadata:
            metadata["pending"]["at"] = 1
        time.sleep(1)  # The next pass begins with retention.
        # Let the purge's table version through and reject the writes that follow.
        self.proxy.fail("deny", "PUT", r"/t/t/metadata/(version-hint|.*\.avro)")
        self.proxy.faults[0]["healed"].set()
        until(lambda: "retention failed" in self.broker.log(), "the retention pass did not fail")
        self.assertEqual(query(self.broker.root / "lake.db", "SELECT start_offset FROM files"), [(4,)])
        self.proxy.heal()
        until(lambda: is_purged(self.broker), "the erasure was not purged", 120)  # A local copy may remain for a minute.
        self.assertEqual(self.ids(), [3])
        self.assertNotIn("completed an interrupted compaction", self.broker.log())

    async def test_purge_completes_when_table_of_finished_log_is_deleted(self):
        self.migrate()
        self.reconfigure("snapshot_retention_s = 2", "snapshot_retention_s = 3600")
        self.broker.start()
        self.assertEqual(self.erase(1), 200)
        until(lambda: query(self.broker.root / "lake.db", "SELECT * FROM condemned"), "no file was added to the `condemned` table")
        self.broker.stop()
        self.set_table({})
        self.broker.start()
        until(lambda: is_purged(self.broker), "the erasure was not purged")

    async def test_rolled_back_table_does_not_complete_purge(self):
        self.broker.stop()
        backup = self.table()
        self.reconfigure("snapshot_retention_s = 2", "snapshot_retention_s = 3600")
        self.broker.start()
        self.assertEqual(self.erase(1), 200)
        self.broker.stop()
        self.set_table(backup)
        self.broker.start()
        time.sleep(8)
        self.assertFalse(is_purged(self.broker))

    async def test_filter_erasure_fails_on_table_without_metadata(self):
        self.migrate()
        shutil.rmtree(self.broker.root)
        self.assert_succeeds(self.broker, "restore", "t", "--published", f"s3://tables/{self.bucket_prefix}")
        table = self.table()
        self.set_table({key: body for key, body in table.items() if "/data/" in key})
        self.broker.start()
        self.assertEqual(self.erase(1), 503)
        # Other logs are still purged.
        with closing(Api(self.broker.port)) as api:
            created = api.insert("t", [{"id": 10}, {"id": 11}]).json["entries"]
        until(lambda: self.ids("t-v2") == [10, 11], "the rows were not published")
        self.assertEqual(call(self.broker, "POST", "/v1/streams/t/erasures", {"entryIds": [created[1]["id"]]}), 200)
        until(lambda: self.ids("t-v2") == [10], "the erased row is still in the table")
        self.assertFalse(is_purged(self.broker))
        self.set_table(table)
        self.assertEqual(self.erase(1), 200)
        until(lambda: is_purged(self.broker), "the erasure was not purged")
        self.assertEqual(self.ids(), [0, 2])

    async def test_corrupt_statistics_found_by_restore_do_not_block_purge(self):
        self.migrate()
        with self.document() as metadata:
            self.store.client().put_object(Bucket="tables", Key=f"{self.bucket_prefix}/t/t.metadata/{metadata['manifest']}", Body=b"damaged")
        shutil.rmtree(self.broker.root)
        self.assert_succeeds(self.broker, "restore", "t", "--published", f"s3://tables/{self.bucket_prefix}")
        self.broker.start()
        self.assertEqual(self.erase(1), 200)
        until(lambda: is_purged(self.broker), "the erasure was not purged")
        self.assertEqual(self.ids(), [0, 2])

    async def test_purge_deletes_local_copies_after_data_root_is_moved(self):
        self.broker.stop()
        self.assert_succeeds(self.broker, "flush", "t", "--evict")  # The evicted local copy remains for a minute.
        self.migrate()
        self.broker.start()
        self.assertEqual(self.erase(1), 200)
        self.broker.stop()
        self.broker.root = self.broker.root.rename(self.broker.home / "moved")
        self.reconfigure('root = "root"', 'root = "moved"')
        self.broker.start()
        until(lambda: is_purged(self.broker), "the erasure was not purged")
        copies = self.broker.root.glob("t/*/data/*/*.parquet")
        self.assertNotIn(1, [each for path in copies for each in pq.ParquetFile(path).read()["id"].to_pylist()])

    async def test_filter_erasure_does_not_wait_for_stalled_compaction(self):
        await self.broker.publish(3, 3)
        await self.broker.wait_for_end_offset("published", 7)
        self.broker.stop()
        self.reconfigure("compact_min_files = 50", "compact_min_files = 2, compact_every_s = 0.1")
        self.proxy.fail("hold", "PUT", "/data/compacted/")
        self.addCleanup(self.proxy.heal)
        self.broker.start()
        until(lambda: self.proxy.struck, "no compaction started")
        self.assertEqual(self.erase(1), 200)

    async def test_deletion_completes_with_dangling_metadata_hint(self):
        self.broker.stop()
        undeclare(self.broker)
        # Block the bucket, or startup would rewrite the stream metadata.
        self.proxy.fail("deny")
        self.broker.start()
        # Simulate a delayed hint write that lands after a failed deletion attempt removed its version.
        hint = f"{self.bucket_prefix}/t/t.metadata/version-hint.text"
        self.store.client().put_object(Bucket="tables", Key=hint, Body=f"00002-{32 * '0'}.metadata.json".encode())
        with closing(Api(self.broker.port)) as api:
            gone = f"/v1/streams/{api.call('DELETE', '/v1/streams/t').json['id']}"
            until(lambda: "cannot purge deleted stream" in self.broker.log(), "the deletion did not fail")
            self.proxy.heal()
            until(lambda: api.get(gone).json["error"]["details"]["state"] == "deleted", "the stream was not deleted")
        self.assertEqual(self.store.keys("tables", f"{self.bucket_prefix}/"), [])


class RetirementPropertyTests(CommandCase):
    async def test_table_of_interrupted_migration_is_marked_retired_when_next_log_ends(self):
        for way in "retire", "migrate":
            broker = LakeBroker()
            tables = broker.home / "tables"
            tables.mkdir()
            broker.config.write_text(f'{broker.config.read_text()}published = "file://{tables}"\n')
            with self.subTest(way), broker:
                await broker.publish(0, 3)
                broker.stop()
                commands = log_ending_commands(broker)
                killed_at(broker, "journal updated", *commands["migrate"])
                wider = json.loads(commands["migrate"][-1].read_text())
                wider["properties"]["most"] = {"type": ["string", "null"]}
                commands["migrate"][-1].write_text(json.dumps(wider))
                self.assert_succeeds(broker, *commands[way])
                self.assert_succeeds(broker, "maintain", "t")
                self.assertIn("litelink.retired", properties(tables / "t/t"))

"""Purges beside work that was cut off and files that come back; and a table that nothing happens to."""

import io
import json
import re
import shutil
import time
from contextlib import closing, contextmanager, suppress

import pyarrow.parquet as pq
import s3
from api import Api
from served import Served, until
from stored import properties, query
from test_mover import WithBucket, s3_env, s3_head
from test_older import Ended, call, is_purged, killed_at, undeclare, ways_to_end

UNMERGED = "flush_every_s = 0.1, seal_every_s = 0.05, publish_every_s = 0.1, clean_every_s = 0.2, compact_min_files = 50, " \
           "snapshot_retention_s = 2"


class Faults(WithBucket, Ended):
    async def asyncSetUp(self):
        """`broker` has published the ids 0 to 2, and gets to the bucket through `proxy`."""
        await super().asyncSetUp()
        self.proxy = self.enterContext(s3.FaultProxy(self.store.endpoint))
        published = f'published = "s3://tables/{self.place}"'
        self.broker = self.enterContext(Served(UNMERGED, s3_head(self.proxy.endpoint), published, s3_env()))
        await self.broker.publish(0, 3)
        await self.broker.comes_to("published", 4)

    def erase(self, number: int) -> int:
        return call(self.broker, "POST", "/v1/streams/t/erasures", {"where": {"id": number}})

    def reconfigure(self, pattern: str, text: str) -> None:
        self.broker.config.write_text(re.sub(pattern, text, self.broker.config.read_text()))

    def migrate(self) -> None:
        """Leaves the broker stopped."""
        self.broker.stop()
        self.done(self.broker, *ways_to_end(self.broker)["migrate"])
        self.reconfigure("(?m)^schema = .*", "durable = true")

    @contextmanager
    def document(self):
        """That of the broker, to be changed while it commits none."""
        versions = self.broker.root / "t/t.metadata"
        current = versions / (versions / "version-hint.text").read_text()
        document = json.loads(current.read_text())
        yield document
        changed = self.broker.home / "document"
        changed.write_text(json.dumps(document))
        changed.replace(current)

    def table(self, log: str = "t") -> dict[str, bytes]:
        """The objects of a log, but for those that are deleted meanwhile."""
        client, objects = self.store.client(), {}
        for key in self.store.keys("tables", f"{self.place}/t/{log}/"):
            with suppress(client.exceptions.NoSuchKey):
                objects[key] = client.get_object(Bucket="tables", Key=key)["Body"].read()
        return objects

    def set_table(self, objects: dict[str, bytes]) -> None:
        for key in self.store.keys("tables", f"{self.place}/t/t/"):
            self.store.client().delete_object(Bucket="tables", Key=key)
        for key, body in objects.items():
            self.store.client().put_object(Bucket="tables", Key=key, Body=body)

    def ids(self, log: str = "t") -> list[int]:
        """Of all data files, named or not."""
        files = [body for key, body in self.table(log).items() if "/data/" in key]
        return sorted(each for body in files for each in pq.ParquetFile(io.BytesIO(body)).read()["id"].to_pylist())

    def versions(self) -> list[str]:
        return [key for key in self.store.keys("tables", f"{self.place}/t/t/metadata/") if key.endswith(".json")]

    async def test_an_erasure_waits_for_the_files_that_retention_has_half_deleted(self):
        self.broker.stop()
        time.sleep(1)
        self.done(self.broker, "retain", "t", "--max-age", "1s")
        self.done(self.broker, "maintain", "t")
        with self.document() as document:
            document["pending"]["at"] -= 3_700_000_000
        self.proxy.fail("deny", "PUT", r"-m0\.avro$")
        self.broker.start()
        until(lambda: self.proxy.struck, "the table is not cut")
        self.assertEqual(self.erase(1), 200)
        time.sleep(2)
        self.proxy.heal()
        until(lambda: is_purged(self.broker), "it is not purged")
        self.assertNotIn(1, self.ids())

    async def test_a_stop_that_cannot_tell_of_an_erasure_claims_no_rows_to_be_left(self):
        self.proxy.fail("deny", "PUT", "holes.json")
        self.assertEqual(self.erase(1), 200)
        self.broker.stop()
        self.assertIn("the table has all rows", self.broker.log())
        self.assertNotIn("not in the table yet", self.broker.log())

    def deletion_waits(self, *fault) -> None:
        """The stream does not count as cleared while the fault lasts, and nothing is left of its table afterwards."""
        self.broker.stop()
        undeclare(self.broker)
        self.broker.start()
        self.proxy.fail(*fault)
        self.assertEqual(call(self.broker, "DELETE", "/v1/streams/t", None), 202)
        until(lambda: "cannot be cleared yet" in self.broker.log(), "it counts as cleared")
        self.broker.kill()
        self.proxy.heal()
        self.broker.start()
        until(lambda: not self.table(), "the table stays")

    async def test_a_404_of_a_gateway_deletes_nothing(self):
        self.deletion_waits("unrouted", "POST", r"\?delete")

    async def test_a_page_of_a_gateway_is_no_empty_listing(self):
        self.deletion_waits("page", "GET", "list-type=2.*%2Fdata%2F")

    async def test_a_page_of_a_gateway_is_no_object(self):
        self.broker.stop()
        self.proxy.fail("page")
        before = len(self.broker.log())
        self.broker.start()
        until(lambda: "purging failed" in self.broker.log()[before:], "nothing fails")
        self.assertNotRegex(self.broker.log(), "was deleted by|is damaged")
        self.assertIn("no object of S3", self.broker.log())

    async def test_a_404_to_a_head_leaves_nothing_of_a_deleted_table(self):
        self.broker.stop()
        undeclare(self.broker)
        self.broker.start()
        self.proxy.fail("unrouted", "HEAD", r"/t/t/metadata/.*\.json")
        self.assertEqual(call(self.broker, "DELETE", "/v1/streams/t", None), 202)
        until(lambda: not self.store.keys("tables", f"{self.place}/t/t.metadata"), "the documents, which go last, stay")
        self.assertTrue(self.proxy.struck)
        self.assertEqual(list(self.table()), [])

    async def test_keys_that_may_not_delete_keep_no_file_from_being_written_anew(self):
        self.proxy.fail("deny", "PUT", "/data/")
        self.assertEqual(self.erase(1), 200)
        until(lambda: self.proxy.struck, "no attempt fails")
        self.broker.kill()
        self.proxy.heal()
        self.proxy.fail("deny", "POST", r"\?delete")
        self.broker.start()
        until(lambda: self.ids().count(0) == 2, "the file is not written anew")
        self.assertFalse(is_purged(self.broker))

    async def test_a_purge_waits_for_an_upload_that_has_come_late_and_cannot_be_deleted(self):
        await self.broker.publish(3, 3)
        await self.broker.comes_to("published", 7)
        self.broker.stop()
        self.reconfigure("compact_min_files = 50", "compact_min_files = 2, compact_every_s = 0.1")
        self.proxy.fail("postpone", "PUT", "/data/compacted/", times=1)
        self.proxy.fail("deny", "PUT", "/data/compacted/", times=1)
        self.broker.start()
        until(lambda: "merging failed" in self.broker.log(), "no merge fails")
        self.assertEqual(self.erase(1), 200)
        condemned = self.broker.root / "lake.db", "SELECT uri FROM condemned"
        late = self.proxy.struck[0][2]
        names = lambda: {uri.split("/")[-1] for (uri,) in query(*condemned)}  # noqa: E731
        until(lambda: names() == {late.split("/")[-1]}, "the purge does not come to wait for that file alone")
        self.broker.kill()
        self.proxy.heal()
        until(lambda: self.proxy.late, "the upload does not arrive")
        self.proxy.fail("deny", "POST", r"\?delete")
        self.broker.start()
        until(lambda: "a file that was left over is deleted" in self.broker.log(), "the copy stays")
        self.assertIn((f"s3:/{late}",), query(*condemned))

    async def test_a_404_of_a_gateway_brings_no_erased_row_back(self):
        self.proxy.fail("deny", "PUT", "/data/")  # The file is not written anew.
        self.assertEqual(self.erase(1), 200)
        until(lambda: self.store.keys("tables", f"{self.place}/t/t.metadata/holes.json"), "the bucket is not told")
        self.broker.kill()
        self.proxy.heal()
        shutil.rmtree(self.broker.root)
        restore = "restore", "t", "--published", f"s3://tables/{self.place}"
        self.proxy.fail("unrouted", "GET", "holes.json", times=1)
        self.refused(self.broker, *restore, why="404 page not found")
        self.done(self.broker, *restore)
        self.broker.start()
        with closing(Api(self.broker.port)) as api:
            self.assertEqual([each["entry"]["id"] for each in api.read("t", offset=1).json["entries"]], [0, 2])

    async def test_a_finished_log_is_purged_of_what_a_killed_commit_has_left(self):
        self.migrate()
        self.broker.start()
        self.proxy.fail("refuse", "PUT", "/t/t/metadata/snap-")
        self.assertEqual(self.erase(1), 200)
        until(lambda: self.proxy.struck, "no commit is under way")
        self.broker.kill()
        self.proxy.heal()
        self.broker.start()
        until(lambda: is_purged(self.broker), "it is not purged")

    async def test_a_merge_that_is_completed_after_an_eviction_takes_no_row_from_replays(self):
        await self.broker.publish(3, 3)
        await self.broker.comes_to("published", 7)
        self.broker.stop()
        both = sum(path.stat().st_size for path in self.broker.root.glob("t/t/data/*/*.parquet"))
        self.reconfigure("publish_every_s = 0.1", f"publish_every_s = 600, compact_every_s = 0.1, local_max_bytes = {both + 500}")
        self.reconfigure("compact_min_files = 50, snapshot_retention_s = 2", "compact_min_files = 2")
        # The commit of the merge fails, and is carried out later.
        self.proxy.fail("postpone", "PUT", r"/t/t/metadata/.*\.metadata\.json", times=1)
        self.proxy.fail("deny", "PUT", r"/t/t/metadata/.*\.metadata\.json")
        self.broker.start()
        until(lambda: "merging failed" in self.broker.log(), "no merge fails")
        await self.broker.publish(6, 1)  # For which the first file has to make room.
        local = "SELECT local FROM files ORDER BY start_offset"
        until(lambda: query(self.broker.root / "lake.db", local) == [(0,), (1,), (1,)], "nothing is evicted")
        rest = [(4, 3), (5, 4), (6, 5), (7, 6)]
        self.assertEqual(await self.broker.replay(4), rest)
        self.proxy.heal()
        until(lambda: "a merge that was interrupted is completed" in self.broker.log(), "it is not completed")
        with closing(Api(self.broker.port)) as api:
            self.assertEqual(api.read("t", offset=4).status, 200)
        self.assertEqual(await self.broker.replay(4), rest)

    async def test_a_damaged_earlier_version_of_a_table_holds_up_no_purge(self):
        self.broker.stop()
        self.reconfigure("snapshot_retention_s = 2", "snapshot_retention_s = 3600")
        self.broker.start()
        for number in range(3, 6):
            await self.broker.publish(number, 1)
            await self.broker.comes_to("published", number + 2)
        self.broker.stop()
        before = sorted(self.versions())[:-1]
        self.store.client().put_object(Bucket="tables", Key=before[-2], Body=b"damaged")
        self.reconfigure("snapshot_retention_s = 3600", "snapshot_retention_s = 2")
        self.broker.start()
        self.assertEqual(self.erase(1), 200)
        until(lambda: is_purged(self.broker), "it is not purged")
        self.assertEqual(self.ids(), [0, 2, 3, 4, 5])
        until(lambda: not set(before) & set(self.versions()), "old versions stay")

    async def test_an_idle_table_gets_no_more_versions(self):
        self.broker.stop()
        self.reconfigure("snapshot_retention_s = 2", "snapshot_retention_s = 5")
        self.broker.start()
        for number in range(3, 6):
            await self.broker.publish(number, 1)
            await self.broker.comes_to("published", number + 2)
            time.sleep(1.4)  # Each in an expiry of its own.
        until(lambda: len(self.versions()) == 2, "old versions stay")
        before = self.versions()
        time.sleep(8)
        self.assertEqual(self.versions(), before)

    async def test_it_gets_one_where_a_purge_waits_for_that(self):
        self.migrate()
        self.broker.start()
        await self.broker.publish(3, 3)
        await self.broker.comes_to("published", 7)
        time.sleep(5)  # Until nothing expires any more.
        # As of a commit that was cut off, and not made again.
        left = f"{self.place}/t/t-v2/metadata/00000000-0000-4000-8000-000000000000-m0.avro"
        self.store.client().put_object(Bucket="tables", Key=left, Body=b"")
        self.assertEqual(self.erase(1), 200)
        until(lambda: is_purged(self.broker), "it is not purged")
        self.assertEqual(self.store.keys("tables", left), [])

    async def test_an_erasure_reaches_files_that_are_published_again(self):
        await self.broker.publish(3, 3)
        await self.broker.comes_to("published", 7)
        self.broker.stop()
        # The purge is the first to look at the table, and finds nothing published again by another task.
        self.reconfigure(r"(publish|clean)_every_s = [\d.]+", r"\1_every_s = 3")
        self.proxy.fail("deny", "", "/t/t/")
        self.broker.start()
        self.assertEqual(call(self.broker, "POST", "/v1/streams/t/erasures", {"where": {"id": [0, 1, 2, 4]}}), 200)
        self.broker.kill()
        self.proxy.heal()
        self.set_table({})
        self.broker.start()
        until(lambda: is_purged(self.broker), "it is not purged")
        await self.broker.comes_to("published", 7)
        self.assertEqual(self.ids(), [3, 5])

    async def test_retention_takes_the_rest_of_a_purge_that_was_killed(self):
        await self.broker.publish(3, 1)
        await self.broker.comes_to("published", 5)
        self.migrate()
        self.broker.start()
        # An expiry writes the hint, too, and the erasure would wait behind it. It deletes the lists after that.
        until(lambda: len(self.store.keys("tables", f"{self.place}/t/t/metadata/snap-")) == 1, "the earlier state stays")
        self.proxy.fail("hold", "PUT", "/t/t/metadata/version-hint.text")
        self.assertEqual(self.erase(2), 200)
        until(lambda: self.proxy.struck, "no commit is under way")
        self.broker.kill()
        self.proxy.heal()
        # Retention had cut off the ids 0 and 1, which share a file with the erased one.
        with self.document() as document:
            document["pending"] = {"floor": 3, "at": 1, "dropped": []}
            document["sealed_logs"][0]["start_offset"] = 3
        self.broker.start()
        until(lambda: is_purged(self.broker), "it is not purged")
        self.assertEqual(self.ids(), [3])

    async def test_a_cut_that_fails_after_a_purge_in_doubt_is_made_again(self):
        await self.broker.publish(3, 1)
        await self.broker.comes_to("published", 5)
        self.broker.stop()
        self.reconfigure("clean_every_s = 0.2", "clean_every_s = 0.2, compact_every_s = 600")
        # Retention has just cut off the ids 0 and 1, which share a file with the erased one.
        with self.document() as document:
            document["pending"] = {"floor": 3, "at": int(time.time() * 1e6), "dropped": []}
            document["live_log"]["start_offset"] = 3
        self.broker.start()
        # An expiry writes versions, too, but no such list.
        self.proxy.fail("hold", "PUT", "/t/t/metadata/snap-", times=1)
        self.assertEqual(self.erase(2), 200)
        until(lambda: self.proxy.struck, "no commit is under way")
        # Only now is their hour over: a start would settle the purge first, and a cut before it would find no file to take.
        with self.document() as document:
            document["pending"]["at"] = 1
        time.sleep(1)  # The next pass begins with retention.
        # The version of the purge is the last thing that the table's store takes.
        self.proxy.fail("deny", "PUT", r"/t/t/metadata/(version-hint|.*\.avro)")
        self.proxy.faults[0]["healed"].set()
        until(lambda: "retention failed" in self.broker.log(), "the cut does not fail")
        self.assertEqual(query(self.broker.root / "lake.db", "SELECT start_offset FROM files"), [(4,)])
        self.proxy.heal()
        until(lambda: is_purged(self.broker), "it is not purged", 120)  # A copy may stay for a minute.
        self.assertEqual(self.ids(), [3])
        self.assertNotIn("a merge that was interrupted is completed", self.broker.log())

    async def test_a_purge_ends_when_the_table_of_a_finished_log_is_deleted_meanwhile(self):
        self.migrate()
        self.reconfigure("snapshot_retention_s = 2", "snapshot_retention_s = 3600")
        self.broker.start()
        self.assertEqual(self.erase(1), 200)
        until(lambda: query(self.broker.root / "lake.db", "SELECT * FROM condemned"), "nothing is condemned")
        self.broker.stop()
        self.set_table({})
        self.broker.start()
        until(lambda: is_purged(self.broker), "it is not purged")

    async def test_a_table_that_is_set_back_acquits_no_file(self):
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

    async def test_no_filter_passes_over_a_table_without_metadata(self):
        self.migrate()
        shutil.rmtree(self.broker.root)
        self.done(self.broker, "restore", "t", "--published", f"s3://tables/{self.place}")
        table = self.table()
        self.set_table({key: body for key, body in table.items() if "/data/" in key})
        self.broker.start()
        self.assertEqual(self.erase(1), 503)
        # Other logs are purged all the same.
        with closing(Api(self.broker.port)) as api:
            made = api.insert("t", [{"id": 10}, {"id": 11}]).json["entries"]
        until(lambda: self.ids("t-v2") == [10, 11], "they are not published")
        self.assertEqual(call(self.broker, "POST", "/v1/streams/t/erasures", {"entryIds": [made[1]["id"]]}), 200)
        until(lambda: self.ids("t-v2") == [10], "the row stays")
        self.assertFalse(is_purged(self.broker))
        self.set_table(table)
        self.assertEqual(self.erase(1), 200)
        until(lambda: is_purged(self.broker), "it is not purged")
        self.assertEqual(self.ids(), [0, 2])

    async def test_statistics_that_a_restore_has_found_damaged_hold_up_no_purge(self):
        self.migrate()
        with self.document() as document:
            self.store.client().put_object(Bucket="tables", Key=f"{self.place}/t/t.metadata/{document['manifest']}", Body=b"damaged")
        shutil.rmtree(self.broker.root)
        self.done(self.broker, "restore", "t", "--published", f"s3://tables/{self.place}")
        self.broker.start()
        self.assertEqual(self.erase(1), 200)
        until(lambda: is_purged(self.broker), "it is not purged")
        self.assertEqual(self.ids(), [0, 2])

    async def test_a_moved_data_root_acquits_no_copy(self):
        self.broker.stop()
        self.done(self.broker, "flush", "t", "--evict")  # The copy stays for a minute.
        self.migrate()
        self.broker.start()
        self.assertEqual(self.erase(1), 200)
        self.broker.stop()
        self.broker.root = self.broker.root.rename(self.broker.home / "moved")
        self.reconfigure('root = "root"', 'root = "moved"')
        self.broker.start()
        until(lambda: is_purged(self.broker), "it is not purged")
        copies = self.broker.root.glob("t/*/data/*/*.parquet")
        self.assertNotIn(1, [each for path in copies for each in pq.ParquetFile(path).read()["id"].to_pylist()])

    async def test_a_filter_does_not_wait_for_a_merge_that_the_bucket_holds_up(self):
        await self.broker.publish(3, 3)
        await self.broker.comes_to("published", 7)
        self.broker.stop()
        self.reconfigure("compact_min_files = 50", "compact_min_files = 2, compact_every_s = 0.1")
        self.proxy.fail("hold", "PUT", "/data/compacted/")
        self.addCleanup(self.proxy.heal)
        self.broker.start()
        until(lambda: self.proxy.struck, "no merge is under way")
        self.assertEqual(self.erase(1), 200)

    async def test_a_deletion_ends_where_the_hint_of_the_documents_names_nothing(self):
        self.broker.stop()
        undeclare(self.broker)
        # The start would write the documents anew.
        self.proxy.fail("deny")
        self.broker.start()
        # As one that has come late leaves it, after an attempt that has deleted its version and then failed.
        hint = f"{self.place}/t/t.metadata/version-hint.text"
        self.store.client().put_object(Bucket="tables", Key=hint, Body=f"00002-{32 * '0'}.metadata.json".encode())
        with closing(Api(self.broker.port)) as api:
            gone = f"/v1/streams/{api.call('DELETE', '/v1/streams/t').json['id']}"
            until(lambda: "cannot be cleared yet" in self.broker.log(), "the deletion does not fail")
            self.proxy.heal()
            until(lambda: api.get(gone).json["error"]["details"]["state"] == "deleted", "it is not deleted")
        self.assertEqual(self.store.keys("tables", f"{self.place}/"), [])


class Marks(Ended):
    async def test_a_migration_that_was_killed_has_its_table_marked_by_the_next_end_of_a_log(self):
        for way in "retire", "migrate":
            broker = Served()
            tables = broker.home / "tables"
            tables.mkdir()
            broker.config.write_text(f'{broker.config.read_text()}published = "file://{tables}"\n')
            with self.subTest(way), broker:
                await broker.publish(0, 3)
                broker.stop()
                ways = ways_to_end(broker)
                killed_at(broker, "journal follows", *ways["migrate"])
                wider = json.loads(ways["migrate"][-1].read_text())
                wider["properties"]["most"] = {"type": ["string", "null"]}
                ways["migrate"][-1].write_text(json.dumps(wider))
                self.done(broker, *ways[way])
                self.done(broker, "maintain", "t")
                self.assertIn("litelink.retired", properties(tables / "t/t"))

"""Maintenance against an object store that stalls, rejects requests, corrupts uploads or loses objects."""

import asyncio
import json
import os
import re
import shutil
import sqlite3
import time
from contextlib import closing

import websockets

from support.batch_api_client import Api
from support.broker import TIMEOUT_S
from support.lake_broker import EAGER, LakeBroker, offsets_of, until
from support.lake_case import AsyncCase, SharedBucketMixin, s3_env, s3_head
from support.lake_commands import call, command, delete, undeclare


class BucketFaultTests(SharedBucketMixin, AsyncCase):
    def setUp(self):
        from support import s3

        self.proxy = self.enterContext(s3.FaultProxy(self.store.endpoint))

    def test_stream_stop_fails_early_when_bucket_stalls(self):
        profile = '[registry.profiles.far]\nrevision = "1"\npublished = "s3://tables/silent"'
        with LakeBroker("publish_every_s = 600", s3_head(self.proxy.endpoint), profile, s3_env()) as broker:
            self.assertTrue(broker.control("create", "s", "--schema", broker.id_schema(), "--profile", "far"))
            broker.publish_to("s", 1)
            self.proxy.fail("stall", seconds=10 * TIMEOUT_S)
            self.assertFalse(broker.control("stop", "s"))
            self.assertIn("bucket of s3://tables/silent/s/s did not respond for 10 s", broker.log())
            self.proxy.heal()
            for word in "stop", "serve", "stop":
                self.assertTrue(broker.control(word, "s"))
                self.assertEqual(offsets_of("s3://tables/silent/s/s", self.store.pyiceberg()), [1])

    async def test_shutdown_does_not_report_restore_gap_as_erased_rows(self):
        with LakeBroker(head=s3_head(self.proxy.endpoint), stream='published = "s3://tables/gap"', env=s3_env()) as broker:
            await broker.publish(0, 3)
            broker.kill()
            shutil.rmtree(broker.root)
            self.assertEqual(command(broker, "restore", "t", "--take-over", "--yes", "--published", "s3://tables/gap").returncode, 0)
            self.proxy.fail("deny")
            broker.start()
            broker.stop()
            self.assertNotIn("erased rows", broker.log())
            self.assertIn("holes.json is checked again", broker.log())

    async def test_deleted_stream_has_no_metrics_while_upload_is_pending(self):
        with LakeBroker(EAGER, s3_head(self.proxy.endpoint), 'published = "s3://tables/deleted"', s3_env()) as broker:
            broker.stop()
            # A stream declared in the configuration cannot be deleted.
            undeclare(broker)
            self.proxy.fail("hold", method="PUT", path="/data/")
            self.addCleanup(self.proxy.heal)
            broker.start()
            await broker.publish(0, 1)
            await asyncio.to_thread(until, lambda: self.proxy.struck, "no upload was attempted")
            with closing(Api(broker.port)) as api:
                self.assertEqual(api.call("DELETE", "/v1/streams/t").status, 202)
                self.assertEqual(api.get("/stats").json["streams"], [])
                self.assertNotIn("streamcast_stream_rows_total", broker.metrics())

    async def test_retention_floor_advances_only_after_bucket_metadata_is_written(self):
        def floors() -> list[int]:
            stored = self.store.client().get_object(Bucket="tables", Key="floor/t/t.metadata.json")["Body"].read()
            return [json.loads(text)["live_log"]["start_offset"] for text in (stored, (broker.root / "t/t.metadata.json").read_text())]

        with LakeBroker(head=s3_head(self.proxy.endpoint), stream='published = "s3://tables/floor"', env=s3_env()) as broker:
            await broker.publish(0, 3)
            broker.stop()
            self.assertEqual(command(broker, "retain", "t", "--max-age", "1ms", "--yes").returncode, 0)
            self.proxy.fail("deny", method="PUT", path="/t.metadata/")
            command(broker, "maintain")
            self.assertTrue(self.proxy.struck)
            self.assertEqual(floors(), [1, 1])
            self.proxy.heal()
            self.assertEqual(command(broker, "maintain").returncode, 0)
            self.assertEqual(floors(), [4, 4])

    async def test_conditional_put_disabled_sends_no_conditional_headers(self):
        head = s3_head(self.proxy.endpoint) + "conditional_put = false"
        for header in "if-none-match", "if-match":
            self.proxy.fail("unknown", method="PUT", header=header)
        with LakeBroker(head=head, stream='published = "s3://tables/plain"', env=s3_env()) as broker:
            await broker.publish(0, 3)
            await broker.wait_for_end_offset("published", 4)
            self.assertEqual(self.proxy.struck, [])

    def test_doctor_reports_ignored_conditional_puts_and_cleans_up(self):
        profiles = "".join(f'[registry.profiles.{name}]\nrevision = "1"\npublished = "s3://tables/doctor/{name}"\n' for name in "bcd")
        broker = LakeBroker(head=s3_head(self.proxy.endpoint), stream=f'published = "s3://tables/doctor/a"\n{profiles}', env=s3_env())
        self.addCleanup(broker.__exit__, None)

        def levels() -> list[str]:
            self.proxy.seen.clear()
            checks = json.loads(command(broker, "doctor", "--json").stdout)["checks"]
            self.assertEqual(self.store.keys("tables", "doctor/"), [])
            return [check["level"] for check in checks if check["name"] == "bucket"]

        self.proxy.fail("heedless", method="PUT", path="/doctor/b/", header="if-none-match")
        self.proxy.fail("heedless", method="PUT", path="/doctor/c/", header="if-match")
        self.proxy.fail("deny", method="PUT", path="/doctor/d/")
        self.assertEqual(levels(), ["ok", "fail", "warn", "fail"])
        broker.config.write_text(broker.config.read_text().replace("[s3]", "[s3]\nconditional_put = false"))
        self.assertEqual(levels(), ["warn", "warn", "warn", "fail"])
        self.proxy.fail("deny", method="POST")
        self.assertEqual(levels(), ["fail"] * 4)
        self.assertNotIn("PUT", dict(self.proxy.seen))

    async def test_credentials_do_not_leak_to_files_objects_responses_or_logs(self):
        head = 'log = "debug"\n' + s3_head(self.proxy.endpoint)
        with LakeBroker(EAGER, head, 'published = "s3://tables/hidden"', s3_env()) as broker, closing(Api(broker.port)) as api:
            self.proxy.fail("deny", method="PUT", path="/data/")
            await broker.publish(0, 3)
            await asyncio.to_thread(until, lambda: broker.metrics()["streamcast_stream_table_failing"], "the table failure was not reported")
            async with websockets.connect(f"ws://127.0.0.1:{broker.port}/_console") as console:
                await console.recv()
                # Wait for a console sample that includes the error and the age of the unpublished rows.
                async with asyncio.timeout(TIMEOUT_S):
                    while not any(report["table_error"] and report["unpublished_s"] for report in json.loads(await console.recv())[2]["streams"]):
                        pass
            contents = {path: api.get(path).body for path in ("/stats", "/metrics", "/console/history", "/v1/streams/t")}
            async with websockets.connect(f"ws://127.0.0.1:{broker.port}/t") as socket:
                contents["greeting"] = await socket.recv(decode=False)
            self.proxy.heal()
            await broker.wait_for_end_offset("published", 4)
            broker.stop()
            contents["show"] = command(broker, "show", "t").stdout.encode()
            contents |= {path: path.read_bytes() for path in broker.home.rglob("*") if path.is_file()}
            contents |= {key: self.store.client().get_object(Bucket="tables", Key=key)["Body"].read() for key in self.store.keys("tables", "hidden/")}
            self.assertEqual([where for where, text in contents.items() for secret in s3_env().values() if secret.encode() in text], [])

    async def test_deletion_treats_no_such_key_as_success(self):
        self.proxy.fail("gone", method="POST", path=r"\?delete")
        with LakeBroker(EAGER, s3_head(self.proxy.endpoint), 'published = "s3://tables/gone"', s3_env()) as broker:
            await broker.publish(0, 3)
            await broker.wait_for_end_offset("published", 4)
            broker.stop()
            undeclare(broker)
            broker.start()
            await asyncio.to_thread(delete, broker, "t")
            self.assertTrue(self.proxy.struck)
            self.assertNotIn("NoSuchKey", broker.log())

    async def test_failed_upload_does_not_repeat_earlier_uploads(self):
        # A tiny compaction target prevents compaction.
        lake = "seal_every_s = 0.05, publish_every_s = 0.1, target_compact_bytes = 1024, target_seal_rows = 500"
        with LakeBroker(lake, s3_head(self.proxy.endpoint), 'published = "s3://tables/once"', s3_env()) as broker:
            # Both files wait for the same commit.
            self.proxy.fail("deny", method="PUT", path="/data/sealed/501-", times=2)
            self.proxy.fail("deny", method="GET")
            await broker.publish(0, 1_000, per_frame=1_000)
            await broker.wait_for_end_offset("sealed", 1_001)
            self.proxy.faults.pop()
            await broker.wait_for_end_offset("published", 1_001)
            sent = [path.split("/")[-1].split("-")[0] for method, path in self.proxy.seen if method == "PUT" and "/data/" in path]
            self.assertEqual(sent, ["1", "501", "501", "501"])

    async def test_upload_corrupted_in_transit_is_retried(self):
        with LakeBroker(EAGER, s3_head(self.proxy.endpoint), 'published = "s3://tables/flipped"', s3_env()) as broker:
            self.proxy.fail("flip", method="PUT", path="/data/", times=1)
            await broker.publish(0, 3)
            await broker.wait_for_end_offset("published", 4)
            self.assertEqual(len(self.proxy.struck), 1)
            (key,) = self.store.keys("tables", "flipped/t/t/data/")
            (local,) = broker.root.glob("t/t/data/sealed/*.parquet")
            self.assertTrue(self.store.client().get_object(Bucket="tables", Key=key)["Body"].read() == local.read_bytes(), "the uploaded object differs from the local file")

    def test_directory_bucket_is_refused_by_name(self):
        broker = LakeBroker(EAGER, s3_head(self.proxy.endpoint), 'published = "s3://fast--use1-az4--x-s3"', s3_env())
        self.addCleanup(broker.__exit__, None)
        self.assertRaisesRegex(AssertionError, "S3 Express One Zone", broker.start)
        self.assertEqual(self.proxy.seen, [])

    async def test_store_without_bulk_deletion_deletes_objects_one_by_one(self):
        self.proxy.fail("unknown", method="POST", path=r"\?delete")
        with LakeBroker(EAGER, s3_head(self.proxy.endpoint), 'published = "s3://tables/single"', s3_env()) as broker:
            await broker.publish(0, 3)
            await broker.wait_for_end_offset("published", 4)
            broker.stop()
            undeclare(broker)
            broker.start()
            await asyncio.to_thread(delete, broker, "t")
            self.assertEqual(self.store.keys("tables", "single/t/t/"), [])
            self.assertLess(len(self.proxy.struck), sum(method == "DELETE" for method, _ in self.proxy.seen))

    async def test_local_files_are_not_evicted_while_manifest_is_corrupt(self):
        lake = "seal_every_s = 0.05, publish_every_s = 0.1, clean_every_s = 0.1, target_seal_rows = 1, local_max_bytes = 20000"
        with LakeBroker(lake, s3_head(self.proxy.endpoint), 'published = "s3://tables/cut"', s3_env()) as broker:
            # Let the startup orphan sweep finish; it would also detect the corruption.
            await asyncio.sleep(0.5)
            # A manifest of two files, which the next commit does not read.
            for row in 0, 1:
                await broker.publish(row, 1)
                await broker.wait_for_end_offset("published", row + 2)
            for key in self.store.keys("tables", "cut/t/t/metadata/"):
                if key.endswith("-m0.avro"):
                    self.store.client().put_object(Bucket="tables", Key=key, Body=b"")
            beyond = {"id": 2, "note": os.urandom(30_000).hex()}
            self.assertEqual(call(broker, "POST", "/v1/streams/t/entries", {"entries": [beyond]}), 200)
            with closing(sqlite3.connect(broker.root / "lake.db")) as catalog:
                evicted = lambda: catalog.execute("SELECT start_offset FROM files WHERE NOT local").fetchall()  # noqa: E731
                until(lambda: evicted() or re.search("corrupt table file [^ ]*-m0.avro", broker.log()), "neither eviction nor a corruption report occurred")
                self.assertEqual(evicted(), [])

    async def test_retire_reports_data_file_missing_from_bucket(self):
        with LakeBroker(head=s3_head(self.store.endpoint), stream='published = "s3://tables/lost"', env=s3_env()) as broker:
            await broker.publish(0, 3)
            broker.stop()
            self.assertEqual(command(broker, "flush", "t", "--evict").returncode, 0)
            (key,) = self.store.keys("tables", "lost/t/t/data/")
            self.store.client().delete_object(Bucket="tables", Key=key)
            report = command(broker, "retire", "t", "--yes")
            self.assertEqual(report.returncode, 0, report.stderr)
            self.assertRegex(report.stderr, f"missing or truncated.*{key}.* files=1 rows=3")
            # A new stream must not adopt the table, even if the stream metadata is missing.
            for key in self.store.keys("tables", "lost/t/t."):
                self.store.client().delete_object(Bucket="tables", Key=key)
            shutil.rmtree(broker.root)
            self.assertRaisesRegex(AssertionError, r"\[published_location_in_use\]", broker.start)
            self.assertEqual(self.store.keys("tables", "lost/t/t."), [])

    async def test_stale_catalog_does_not_cause_deletion_of_compacted_file(self):
        lake = "seal_every_s = 0.05, publish_every_s = 0.1, compact_every_s = 3600, compact_min_files = 3, target_seal_rows = 1"
        with LakeBroker(lake, s3_head(self.proxy.endpoint), 'published = "s3://tables/earlier"', s3_env()) as broker:
            for row in range(3):
                await broker.publish(row, 1)
                await broker.wait_for_end_offset("published", row + 2)
            broker.stop()
            earlier = shutil.copy(broker.root / "lake.db", broker.home / "earlier")
            self.assertEqual(command(broker, "maintain").returncode, 0)
            (merged,) = broker.root.glob("t/t/data/compacted/*.parquet")
            right = shutil.copy(broker.root / "lake.db", broker.home / "right")
            # Delete the compaction inputs, as garbage collection would a minute later.
            for part in list(broker.root.glob("t/t/data/sealed/*.parquet")):
                part.unlink()
            leftover = merged.with_name("1-00000000.parquet")
            leftover.write_text("no rows")
            shutil.copy(earlier, broker.root / "lake.db")
            broker.start()
            broker.stop()
            self.assertIn("files listed in lake.db are missing", broker.log())
            self.assertEqual((merged.exists(), leftover.exists()), (True, False))
            self.assertRegex(broker.log(), f"keeping a file unknown to lake.db.*{merged.name}")
            shutil.copy(right, broker.root / "lake.db")
            shutil.copy(merged, leftover)
            broker.start()
            self.assertEqual(await broker.replay(), [(1, 0), (2, 1), (3, 2)])
            self.assertFalse(leftover.exists())

    async def test_snapshot_expiry_backs_off_after_slow_failure(self):
        lake = "seal_every_s = 0.05, publish_every_s = 0.1, clean_every_s = 0.2, snapshot_retention_s = 1, target_seal_rows = 1"
        with LakeBroker(lake, s3_head(self.proxy.endpoint), 'published = "s3://tables/kept"', s3_env()) as broker:
            self.proxy.fail("stall", method="GET", path="/00000-", seconds=1)
            self.proxy.fail("deny", method="DELETE", path="/t/t/metadata/")
            self.proxy.fail("deny", method="POST", path=r"\?delete")
            started_at = time.monotonic()
            # Make two commits, because one previous metadata version is always kept.
            await broker.publish(0, 1)
            await broker.wait_for_end_offset("published", 2)
            await broker.publish(1, 1)
            refused = lambda: sum(kind == "deny" for kind, *_ in self.proxy.struck)  # noqa: E731
            await asyncio.to_thread(until, refused, "no snapshot expired")
            before = len(self.proxy.seen)
            await asyncio.sleep(5)
            self.assertEqual([path for _, path in self.proxy.seen[before:] if "%2Fdata%2F" in path], [], "an orphan sweep listed the data directory")
            # Each attempt takes one second and is followed by nine seconds of backoff.
            self.assertLessEqual(refused(), 1 + (time.monotonic() - started_at) // 10)
            self.assertEqual(broker.metrics()["streamcast_stream_table_failing"], 1)
            self.proxy.heal()
            # The backoff is nine times the attempt's duration, so it amplifies any stall of the machine.
            is_gone = lambda: not self.store.keys("tables", "kept/t/t/metadata/00000-")  # noqa: E731
            await asyncio.to_thread(until, is_gone, "old snapshots were not expired", 5 * TIMEOUT_S)
            is_swept = lambda: any("%2Fdata%2F" in path for _, path in self.proxy.seen[before:])  # noqa: E731
            await asyncio.to_thread(until, is_swept, "the missed sweep did not run")

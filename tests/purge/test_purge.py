"""Purging removes erased rows from the journal, local files and the bucket; table readers see the remaining rows."""

import asyncio
import contextlib
import ctypes
import itertools
import json
import os
import re
import secrets
import shutil
import signal
import tempfile
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyarrow.parquet
import pytest

from support import lake_broker as served
from support import s3
from support import table_readers as readers
from support.batch_api_client import Api
from support.lake_broker import EAGER, LakeBroker, offsets_of, until, version_of
from support.lake_case import AsyncCase, SharedBucketMixin, s3_env, s3_head
from support.lake_commands import is_purged
from support.stored import files_containing, query, read_files

RETENTION = 2
# A tiny local cache, so that most erased rows exist only in the bucket.
LAKE = EAGER + f", snapshot_retention_s = {RETENTION}, local_max_bytes = 2000"


def objects(store: s3.Server) -> dict[str, bytes]:
    client, found = store.client(), {}
    for key in store.keys("tables"):
        try:
            found[key] = client.get_object(Bucket="tables", Key=key)["Body"].read()
        except client.exceptions.NoSuchKey:
            pass
    return found


class SecretSearchTests(unittest.TestCase):
    """Self-test of the helper that searches files for leftover data."""

    def test_search_finds_compressed_text_under_any_file_name(self):
        secret, root = "S" + secrets.token_hex(7) + "x", Path(self.enterContext(tempfile.TemporaryDirectory()))
        # The secret is neither the minimum nor the maximum, which Parquet stores uncompressed.
        notes = pyarrow.table({"note": ["A", secret[:8], secret[8:], secret, "Z"]})
        paths = [root / name for name in ("a.parquet", "a.parquet.tmp", ".a.parquet.0123.tmp")]
        for path in paths:
            pyarrow.parquet.write_table(notes, path, compression="gzip")
            self.assertNotIn(secret.encode(), path.read_bytes())
        self.assertCountEqual(files_containing(secret.encode(), read_files(root)), map(str, paths))


class EndToEndPurgeTests(AsyncCase):
    async def test_purge_leaves_no_trace_and_readers_see_remaining_rows(self):
        """Erases published rows during inserts and a SIGKILL. Afterwards no file or object contains them, every reader sees the other
        rows, and a restore into an empty data root keeps the erasure.
        """
        # Manifests truncate string bounds to 16 characters, so the secret must fit in that.
        secret = "S" + secrets.token_hex(7) + "x"
        with s3.Server("tables") as store:
            head = f'[s3]\nendpoint = "{store.endpoint}"\nregion = "us-east-1"\npath_style = true\n'
            stream = 'published = "s3://tables/pre"\nreplay_published = true'
            with LakeBroker(lake=LAKE, head=head, stream=stream, env=s3_env()) as broker:
                await asyncio.to_thread(self.erase_all, broker, store, secret)
                left = await self.replay(broker)
                self.assertEqual(len(left), self.rows)
                await asyncio.to_thread(self.check_table_readers, broker, store, left)
                broker.kill()
                await asyncio.to_thread(self.restore, broker, left)

    def erase_all(self, broker: LakeBroker, store: s3.Server, secret: str) -> None:
        api = Api(broker.port)
        victims, total = [], 0
        for part in range(12):
            entries = [{"id": total + i, "note": f"{secret}-{i}" if i % 5 == 1 else f"note-{i}"} for i in range(200)]
            answer = api.insert("t", entries).json
            victims += [one["id"] for one in answer["entries"][1::5]]
            total += len(entries)
        head = answer["entries"][-1]["offset"] + 1
        until(lambda: broker.metrics()["streamcast_stream_published_end_offset"] == head, "the rows were not published")
        self.assertTrue(files_containing(secret.encode(), objects(store)), "precondition failed: the text is not in the stored files")
        self.assertTrue(files_containing(secret.encode(), read_files(broker.root)), "precondition failed: the text is not in the stored files")
        # Plant an orphan manifest, as a kill during a commit leaves; the kill below does so only sometimes.
        store.client().put_object(Bucket="tables", Key="pre/t/t/metadata/orphan-m0.avro", Body=secret.encode())
        # Erase both published rows and rows that are still only in the journal.
        entries = [{"id": total, "note": secret}, {"id": total + 1, "note": None}]
        victims.append(api.insert("t", entries).json["entries"][0]["id"])
        self.rows = total + 2 - len(victims)
        body = {"entryIds": victims, "idempotencyKey": "e"}
        marker = api.erase("t", **body)
        self.assertEqual((marker.status, marker.json["erased"]), (200, len(victims)), marker.body)
        # Keep inserts and compaction running, then kill the broker at an arbitrary point.
        for _ in range(5):
            api.insert("t", [{"id": total + 2 + i, "note": "later"} for i in range(200)])
            self.rows += 200
            total += 200
        broker.kill()
        api.close()
        broker.start()
        # Local compaction inputs remain for a minute.
        until(lambda: api.erase("t", **body).json["purgedAt"], "the erasure was not purged", 150)
        self.assertTrue(api.get("/v1/streams/t/erasures").json["erasures"][0]["purgedAt"])
        api.close()
        self.assertEqual(files_containing(secret.encode(), objects(store)), [])
        self.assertEqual(files_containing(secret.encode(), read_files(broker.root)), [])

    async def replay(self, broker: LakeBroker) -> list[int]:
        """Returns the offsets of all rows as received by the official client."""
        import streamcast

        found = []
        async with streamcast.connect(f"ws://127.0.0.1:{broker.port}/t", offset=streamcast.EARLIEST) as subscription:
            async for offset, _, row in subscription:
                self.assertNotIn("S", row["note"] or "")
                found.append(offset)
                if len(found) == self.rows:
                    return found

    def check_table_readers(self, broker: LakeBroker, store: s3.Server, left: list[int]) -> None:
        properties = store.pyiceberg()
        until(lambda: offsets_of("s3://tables/pre/t/t", properties) == left, "PyIceberg returned different rows")
        db = readers.connect({"endpoint": store.endpoint, "access_key": s3.ACCESS_KEY, "secret_key": s3.SECRET_KEY})
        stem = version_of("s3://tables/pre/t/t", properties)
        rows = readers.by_duckdb(db, f"s3://tables/pre/t/t/metadata/{stem}.metadata.json")
        self.assertEqual([row["litelink_offset"] for row in rows], left)

    def restore(self, broker: LakeBroker, left: list[int]) -> None:
        root = broker.home / "fresh"
        take_over = "--take-over", "--yes", "--published", "s3://tables/pre"
        command = [served.BINARY, "restore", "t", *take_over, "--root", root, "--config", broker.config]
        done = served.subprocess.run(list(map(str, command)), capture_output=True, text=True, env=broker.env, timeout=60)
        self.assertEqual(done.returncode, 0, done.stderr)
        broker.config.write_text(broker.config.read_text().replace('root = "root"', 'root = "fresh"'))
        broker.start()
        api = Api(broker.port)
        self.assertEqual([one["offset"] for one in api.everything("t")], left)
        erasures = api.get("/v1/streams/t/erasures").json["erasures"]
        self.assertEqual(len(erasures), 1, json.dumps(erasures))
        until(lambda: api.get("/v1/streams/t/erasures").json["erasures"][0]["purgedAt"], "the erasure was not purged again", 150)
        api.close()


def offline(broker: LakeBroker, *args: str, status: int = 0) -> str:
    """Runs an offline command on the data root of a stopped broker and returns its stderr."""
    command = [served.BINARY, *args, "--config", str(broker.config)]
    done = served.subprocess.run(command, capture_output=True, text=True, env=broker.env, timeout=120)
    assert done.returncode == status, (done.returncode, done.stderr)
    return done.stderr


def migrate(broker: LakeBroker, *more: str) -> None:
    """Migrates the stream of a stopped broker to a schema with the additional columns `more`."""
    columns = {"id": {"type": "integer"}} | {name: {"type": ["string", "null"]} for name in ("note", *more)}
    wider = broker.home / "wider.json"
    wider.write_text(json.dumps({"type": "object", "required": ["id"], "properties": columns}))
    offline(broker, "migrate", "t", "--schema", str(wider))
    broker.config.write_text(re.sub("schema = .*", f"schema = '{wider.read_text()}'", broker.config.read_text()))


class MissingMetadataPurgeTests(AsyncCase):
    async def test_purge_does_not_complete_while_metadata_of_older_log_is_missing(self):
        with LakeBroker(f"clean_every_s = 0.1, snapshot_retention_s = {RETENTION}") as broker:
            await broker.publish(0, 3)
            broker.stop()
            migrate(broker, "x")
            table, metadata_dir = broker.root / "t/t/published/t", broker.root / "t/t.metadata"
            # A file in place of the directory makes every rewrite fail.
            (table / "data/compacted").touch(exist_ok=False)
            broker.start()
            with contextlib.closing(Api(broker.port)) as api:
                self.assertEqual(api.erase("t", where={"id": 1}).json["erased"], 1)
            broker.kill()
            (table / "data/compacted").unlink()
            moved = metadata_dir.rename(broker.home / "aside")
            (broker.root / "t/t.metadata.json").unlink()
            # A table whose stat fails must not be treated as deleted.
            broker.start(served.failing(table))
            until(lambda: "[log_not_in_metadata]" in broker.log() or is_purged(broker), "the purge neither completed nor logged an error")
            self.assertFalse(is_purged(broker))
            with contextlib.closing(Api(broker.port)) as api:
                self.assertIn("error", api.erase("t", where={"id": 2}).json, "the erasure must fail instead of reporting no matches")
            broker.stop()
            shutil.rmtree(metadata_dir)
            moved.rename(metadata_dir)
            broker.start()
            until(lambda: is_purged(broker), "the erasure was not purged")
            self.assertEqual(offsets_of(table), [1, 3])


class MultiLogPurgeTests(unittest.TestCase):
    """Two finished logs and a live log whose rows stay in the journal. Each erasure removes the rows with one note."""

    def setUp(self):
        tables = self.enterContext(tempfile.TemporaryDirectory())
        lake = f"flush_every_s = 3600, clean_every_s = 0.1, snapshot_retention_s = {RETENTION}"
        self.tables, self.broker = Path(tables), self.enterContext(LakeBroker(lake, stream=f'published = "file://{tables}"'))
        self.api = self.enterContext(contextlib.closing(Api(self.broker.port)))
        self.notes = {name: "S" + secrets.token_hex(7) + "x" for name in ("kept", "first", "second", *"abcdefgh")}
        #: Note names by the batch id of their erasure.
        self.erased: dict[str, str] = {}
        for more, names in (["x"], ("first", "kept", "a", "kept", "second")), (["x", "y"], ("b", "kept", "first")):
            self.insert(*names)
            self.api.close()
            self.broker.stop()
            migrate(self.broker, *more)
            self.broker.start()

    def insert(self, *names: str) -> list[dict]:
        return self.api.insert("t", [{"id": i, "note": self.notes[name]} for i, name in enumerate(names)]).json["entries"]

    def erase(self, name: str, count: int, **which) -> None:
        with contextlib.closing(Api(self.broker.port)) as api:
            answer = api.erase("t", **(which or {"where": {"note": self.notes[name]}})).json
        self.assertEqual(answer.get("erased"), count, answer)
        self.erased[answer["batchId"]] = name

    def files_containing(self, name: str) -> list[str]:
        return files_containing(self.notes[name].encode(), read_files(self.broker.root) | read_files(self.tables))

    def purged(self) -> set[str]:
        """Returns the notes whose erasures are reported as purged, and asserts that no file contains them."""
        erasures = self.api.get("/v1/streams/t/erasures").json["erasures"]
        names = {self.erased[erasure["batchId"]] for erasure in erasures if erasure["purgedAt"]}
        for name in names:
            self.assertEqual(self.files_containing(name), [], name)
        return names

    def in_tables(self) -> list[list[int]]:
        return [offsets_of(self.tables / "t" / log) for log in ("t", "t-v2")]

    def test_no_data_remains_once_erasure_is_reported_purged(self):
        self.insert("first", "kept")
        self.erase("first", 3)
        # The second erasure arrives while the files replaced by the first are still retained for readers.
        until(lambda: self.purged() or self.in_tables() == [[2, 3, 4, 5], [6, 7]], "the erased rows are still in the tables")
        self.erase("second", 1)
        until(self.purged, "the first erasure was not purged")
        # After the first is purged, the rest arrive concurrently, also for the log that has no files to wait for.
        entries = [self.insert(name, "kept")[0] for name in "cdefgh"]
        self.assertTrue(all(map(self.files_containing, "abcdefgh")), "precondition failed: the text is not in the stored files")
        with ThreadPoolExecutor(8) as pool:
            erasing = [pool.submit(self.erase, name, 1, entryIds=[entry["id"]]) for name, entry in zip("cdefgh", entries)]
            erasing += [pool.submit(self.erase, name, 1) for name in "ab"]
        for each in erasing:
            each.result()
        until(lambda: self.purged() == self.notes.keys() - {"kept"}, "some erasures were not purged")
        self.assertEqual(self.in_tables(), [[2, 4], [7]])
        self.assertEqual([one["entry"]["note"] for one in self.api.everything("t")], [self.notes["kept"]] * 10)
        logs = pyarrow.parquet.read_table(self.broker.root / "t/t.manifest.parquet").to_pylist()
        self.assertEqual([(log["record_count"], log["id"]["min"], log["id"]["max"]) for log in logs], [(2, 1, 3), (1, 1, 1)])

    def test_restored_broker_purges_pending_erasures(self):
        # A file in place of the directory makes every rewrite fail.
        in_the_way = [self.tables / "t" / log / "data/compacted" for log in ("t", "t-v2")]
        for path in in_the_way:
            path.touch(exist_ok=False)
        self.erase("first", 2)
        holes = next(self.tables.glob("t/.documents-*")) / "t.metadata/holes.json"
        until(lambda: holes.exists() and json.loads(holes.read_text())["erasures"], "the erasure was not published")
        self.broker.kill()
        self.api.close()
        for path in in_the_way:
            path.unlink()
        self.assertEqual(self.in_tables(), [[1, 2, 3, 4, 5], [6, 7, 8]])
        self.broker.root = self.broker.home / "fresh"
        self.broker.config.write_text(self.broker.config.read_text().replace('root = "root"', 'root = "fresh"'))
        offline(self.broker, "restore", "t", "--take-over", "--yes", "--published", f"file://{self.tables}")
        self.broker.start()
        until(self.purged, "the erasure was not purged")
        self.assertEqual(self.in_tables(), [[2, 3, 4, 5], [6, 7]])


@contextlib.contextmanager
def writes_in(directory: str):
    """Yields an inotify handle that becomes readable when any file in `directory` is written, even an unlinked one."""
    libc, in_modify = ctypes.CDLL(None), 2
    with open(libc.inotify_init1(os.O_NONBLOCK), "rb", buffering=0) as events:
        assert libc.inotify_add_watch(events.fileno(), directory.encode(), in_modify) >= 0
        yield events


class PurgeTempFileTests(AsyncCase):
    async def test_purge_writes_nothing_to_sqlite_temp_directory(self):
        with tempfile.TemporaryDirectory() as temporary, LakeBroker(lake=LAKE, env={"SQLITE_TMPDIR": temporary}) as broker:
            with writes_in(temporary) as events, contextlib.closing(Api(broker.port)) as api:
                entries = api.insert("t", [{"id": i, "note": "x" * 500} for i in range(2000)]).json["entries"]
                body = {"entryIds": [entry["id"] for entry in entries], "idempotencyKey": "e"}
                until(lambda: api.erase("t", **body).json["purgedAt"], "the erasure was not purged", 150)
                self.assertIsNone(events.read(4096))


class PurgeCrashTests(AsyncCase):
    async def test_retire_succeeds_after_kill_at_each_purge_failpoint(self):
        for step in itertools.count(1):
            with LakeBroker("") as broker:
                await broker.publish(0, 2)
                broker.stop()
                broker.env["STREAMCAST_STEPS"] = str(step)
                with contextlib.suppress(AssertionError, OSError), contextlib.closing(Api(broker.port)) as api:
                    broker.start()
                    api.erase("t", where={"id": [0, 1]})
                    broker.stop()
                status = broker.process.wait(served.TIMEOUT_S)
                done = served.subprocess.run([served.BINARY, "retire", "t", "--yes", "--config", broker.config], capture_output=True, text=True)
                self.assertEqual(done.returncode, 0, f"step {step}: {done.stderr}")
                if status != -signal.SIGKILL:
                    self.assertEqual((status, step > 3), (0, True))
                    break

    @pytest.mark.extended
    async def test_purge_is_complete_after_kill_at_each_compaction_failpoint(self):
        secret = "S" + secrets.token_hex(7) + "x"
        for step in itertools.count(1):
            with LakeBroker("compact_every_s = 3600, compact_min_files = 3, clean_every_s = 0.2, snapshot_retention_s = 1") as broker:
                for i in range(3):
                    with contextlib.closing(Api(broker.port)) as api:
                        api.insert("t", [{"id": i, "note": secret}, {"id": i, "note": None}])
                    broker.stop()
                    if i < 2:
                        broker.start()
                command = [served.BINARY, "maintain", "--config", broker.config]
                status = served.subprocess.run(command, env=broker.env | {"STREAMCAST_STEPS": str(step)}, capture_output=True).returncode
                broker.start()
                with contextlib.closing(Api(broker.port)) as api:
                    body = {"where": {"note": secret}, "idempotencyKey": "e"}
                    until(lambda: api.erase("t", **body).json["purgedAt"], "the erasure was not purged", 150)
                self.assertEqual(files_containing(secret.encode(), read_files(broker.root)), [], f"step {step}")
                if status != -signal.SIGKILL:
                    self.assertEqual((status, step > 3), (0, True))
                    break


class FailingBucketTests(SharedBucketMixin, unittest.TestCase):
    """Erasures, deletions and other changes while the bucket fails."""

    def setUp(self):
        self.proxy = self.enterContext(s3.FaultProxy(self.store.endpoint))
        self.broker = self.enterContext(
            LakeBroker(lake=LAKE, head=s3_head(self.proxy.endpoint), stream=f'published = "s3://tables/{self.bucket_prefix}"', env=s3_env()))
        self.api = Api(self.broker.port)
        self.addCleanup(self.api.close)
        self.entries = self.api.insert("t", [{"id": i, "note": None} for i in range(20)]).json["entries"]
        until(lambda: self.broker.metrics()["streamcast_stream_published_end_offset"] > 20, "the rows were not published")

    def offline(self, *args: str, status: int = 0) -> str:
        self.api.close()
        return offline(self.broker, *args, status=status)

    def erase(self) -> None:
        self.assertEqual(self.api.erase("t", entryIds=[self.entries[3]["id"]]).json["erased"], 1)

    def test_flush_uploads_pending_holes_file(self):
        self.proxy.fail("refuse")
        self.erase()
        self.broker.kill()
        self.proxy.heal()
        self.offline("flush", "t")
        self.assertIn(f"{self.bucket_prefix}/t/t.metadata/holes.json", self.store.keys("tables", f"{self.bucket_prefix}/t/"))

    def test_failed_purges_do_not_accumulate_files(self):
        self.proxy.fail("deny", method="PUT", path="/data/compacted/")
        self.erase()
        until(lambda: len(set(self.proxy.struck)) >= 3, "the purge was not attempted three times")
        # The fourth attempt is due after two seconds.
        time.sleep(5)
        self.assertEqual((len(set(self.proxy.struck)), len(list(self.broker.root.rglob("compacted/*.parquet")))), (3, 3))

    def test_output_of_failed_purge_of_finished_log_is_deleted(self):
        self.broker.stop()
        self.api.close()
        migrate(self.broker, "more")
        self.broker.start()
        self.proxy.fail("deny", method="PUT", path="/data/compacted/")
        self.erase()
        until(lambda: "purging failed" in self.broker.log(), "the purge did not fail", 150)
        self.proxy.heal()
        until(self.is_rewritten, "the purge was not retried", 150)
        # Restart: the process that wrote a file keeps it for two minutes, in case its commit still lands.
        self.api.close()
        self.broker.stop()
        self.broker.start()
        until(lambda: self.api.get("/v1/streams/t/erasures").json["erasures"][0]["purgedAt"], "the erasure was not purged", 150)

    def test_restore_is_refused_while_deletion_is_pending(self):
        self.api.close()
        self.broker.stop()
        self.broker.config.write_text(self.broker.config.read_text().split("[[stream]]")[0])
        self.broker.start()
        self.proxy.fail("refuse")
        self.assertEqual(self.api.call("DELETE", "/v1/streams/t").status, 202)
        self.broker.kill()
        self.proxy.heal()
        self.assertIn("[restore_deletion_pending]", self.offline("restore", "t", "--published", f"s3://tables/{self.bucket_prefix}", status=2))

    def test_table_without_version_hint_is_writable_and_deletable(self):
        hint = "t/metadata/version-hint.text"
        self.broker.stop()
        self.offline("flush", "t", "--evict")
        self.broker.start()
        self.lose(hint)
        self.api.insert("t", [{"id": 20, "note": None}])
        until(lambda: self.broker.metrics()["streamcast_stream_published_end_offset"] > 21, "publishing did not continue")
        self.api.close()
        self.broker.stop()
        self.assertEqual(offsets_of(f"s3://tables/{self.bucket_prefix}/t/t", self.store.pyiceberg()), list(range(1, 22)))
        self.broker.config.write_text(self.broker.config.read_text().split("[[stream]]")[0])
        self.proxy.fail("refuse")
        self.broker.start()
        gone = f"/v1/streams/{self.api.call('DELETE', '/v1/streams/t').json['id']}"
        self.broker.kill()
        self.api.close()
        self.lose(hint)
        self.proxy.heal()
        self.broker.start()
        until(lambda: self.api.get(gone).json["error"]["details"]["state"] == "deleted", "the stream was not deleted")
        self.assertEqual(self.store.keys("tables", f"{self.bucket_prefix}/t/"), [])

    def test_lost_holes_file_is_reuploaded_while_purge_is_pending(self):
        self.proxy.fail("deny", method="PUT", path="/data/")
        self.erase()
        is_known = lambda: f"{self.bucket_prefix}/t/t.metadata/holes.json" in self.store.keys("tables", f"{self.bucket_prefix}/t/")  # noqa: E731
        until(is_known, "the erasure was not recorded in the metadata")
        self.lose("t.metadata/holes.json")
        until(is_known, "a restore would bring the row back")

    def lose(self, name: str) -> None:
        self.store.client().delete_object(Bucket="tables", Key=f"{self.bucket_prefix}/t/{name}")

    def test_rejected_retention_change_is_reverted_in_bucket(self):
        until(lambda: f"{self.bucket_prefix}/t/t.metadata.json" in self.store.keys("tables", f"{self.bucket_prefix}/t/"), "the stream metadata was not uploaded")
        self.proxy.fail("deny", method="PUT", path=r"t\.metadata\.json")
        self.assertEqual(self.api.call("PUT", "/v1/streams/t/retention", {"maxAgeS": 1}).status, 503)
        self.proxy.heal()
        until(lambda: self.document().get("retention") is None, "a restore would expire every row", 150)

    def test_commands_finish_metadata_upload_of_failed_command(self):
        self.broker.stop()
        (self.broker.home / "rows.ndjson").write_text('{"id":1}\n')
        for args, status in (
            (("revive", "t"), 2), (("flush", "t"), 0), (("maintain",), 0), (("ingest", "t", str(self.broker.home / "rows.ndjson")), 0),
        ):
            with self.subTest(args[0]):
                self.offline("retire", "t", "--yes")
                self.proxy.fail("deny", method="PUT", path=r"t\.metadata/\d")
                self.offline("revive", "t", status=4)
                self.proxy.heal()
                self.assertTrue(self.document().get("retirement"))
                self.offline(*args, status=status)
                self.assertFalse(self.document().get("retirement"))

    def document(self) -> dict:
        """Returns the current stream metadata in the bucket."""
        def read(name: str) -> bytes:
            return self.store.client().get_object(Bucket="tables", Key=f"{self.bucket_prefix}/t/t.metadata/{name}")["Body"].read()

        return json.loads(read(read("version-hint.text").decode().strip()))

    def is_rewritten(self) -> bool:
        return bool(query(self.broker.root / "lake.db", "SELECT * FROM condemned"))


class StreamDeletionTests(AsyncCase):
    def test_deleted_stream_leaves_no_row_data_in_data_root(self):
        secret = "S" + secrets.token_hex(7) + "x"
        with LakeBroker() as broker, contextlib.closing(Api(broker.port)) as api:
            api.insert("t", [{"id": 1, "note": secret}])
            broker.stop()
            broker.config.write_text(broker.config.read_text().split("[[stream]]")[0])
            api.close()
            broker.start()
            api.insert("t", [{"id": 2, "note": secret}])
            until(lambda: broker.metrics()["streamcast_stream_published_end_offset"] > 2, "the rows were not published")
            self.assertIn(str(broker.root / "lake.db-wal"), files_containing(secret.encode(), read_files(broker.root)), "precondition failed: the text is not in the stored files")
            gone = f"/v1/streams/{api.call('DELETE', '/v1/streams/t').json['id']}"
            until(lambda: api.get(gone).json["error"]["details"]["state"] == "deleted", "the stream was not deleted")
            self.assertEqual(files_containing(secret.encode(), read_files(broker.root)), [])

    async def test_deletion_removes_only_own_objects_from_bucket(self):
        """The broker is killed at an arbitrary point of the deletion, which resumes after the restart."""
        await asyncio.to_thread(self.delete)

    def delete(self) -> None:
        store = s3.shared()
        head = f'[s3]\nendpoint = "{store.endpoint}"\nregion = "us-east-1"\npath_style = true\n'
        declared = "".join(self.declaration(name) for name in ("gone", "gone-v2"))
        with LakeBroker(lake=EAGER, head=head + declared, env=s3_env()) as broker:
            api = Api(broker.port)
            for name in ("gone", "gone-v2"):
                until(lambda: api.get(f"/v1/streams/{name}").status == 200, "the stream is not served")
                for part in range(3):
                    self.assertEqual(api.insert(name, [{"id": i, "note": None} for i in range(600)]).status, 200)
                api.erase(name, where={"id": 3})
                keys = [f"pre/{name}/{name}/metadata/version-hint.text", f"pre/{name}/{name}.metadata/holes.json"]
                until(lambda: set(keys) <= set(store.keys("tables", f"pre/{name}/")), "the rows were not published")
            store.client().put_object(Bucket="tables", Key="pre/gone/other.txt", Body=b"mine")
            # A stream removed from the configuration is still served, and can now be deleted.
            api.close()
            broker.stop()
            broker.config.write_text(broker.config.read_text().replace(self.declaration("gone"), ""))
            broker.start()
            answer = api.call("DELETE", "/v1/streams/gone")
            self.assertEqual((answer.status, answer.json["state"]), (202, "deleting"))
            broker.kill()
            api.close()
            broker.start()
            gone = f"/v1/streams/{answer.json['id']}"
            self.assertEqual(api.get(gone).code, (410, "stream_deleted"))
            until(lambda: api.get(gone).json["error"]["details"]["state"] == "deleted", "the stream was not deleted")
            self.assertEqual(store.keys("tables", "pre/gone/"), ["pre/gone/other.txt"])
            self.assertFalse(list(broker.root.glob("**/gone")), "the stream directory still exists")
            self.assertIn("pre/gone-v2/gone-v2/metadata/version-hint.text", store.keys("tables", "pre/gone-v2/"))
            self.assertEqual(len(api.everything("gone-v2")), 1797)
            api.close()

    @staticmethod
    def declaration(name: str) -> str:
        schema = {"type": "object", "properties": {"id": {"type": "integer"}, "note": {"type": ["string", "null"]}}, "required": ["id"]}
        return f"""[[stream]]\nname = "{name}"\nschema = '{json.dumps(schema)}'\npublished = "s3://tables/pre"\n"""

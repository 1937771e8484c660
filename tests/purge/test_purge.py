"""What is erased leaves the journal, the files and the bucket; readers of the table find what is left."""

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
import sys
import tempfile
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyarrow.parquet
import readers
import served
from served import EAGER, Served, offsets_of, until, version_of
from test_mover import Case, WithBucket, s3_env, s3_head

TESTS = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(TESTS / "support"), str(TESTS / "batches")]

import s3  # noqa: E402
from api import Api  # noqa: E402
from stored import below, holders, query  # noqa: E402
from test_older import is_purged  # noqa: E402

RETENTION = 2
# Hardly anything is kept here: what is erased is for the most part in the bucket only.
LAKE = EAGER + f", snapshot_retention_s = {RETENTION}, local_max_bytes = 2000"


def objects(store: s3.Server) -> dict[str, bytes]:
    client, found = store.client(), {}
    for key in store.keys("tables"):
        try:
            found[key] = client.get_object(Bucket="tables", Key=key)["Body"].read()
        except client.exceptions.NoSuchKey:
            pass
    return found


class Search(unittest.TestCase):
    def test_it_finds_a_text_that_is_compressed_whatever_its_file_is_called(self):
        secret, root = "S" + secrets.token_hex(7) + "x", Path(self.enterContext(tempfile.TemporaryDirectory()))
        # It is neither of the bounds, which are not compressed.
        notes = pyarrow.table({"note": ["A", secret[:8], secret[8:], secret, "Z"]})
        paths = [root / name for name in ("a.parquet", "a.parquet.tmp", ".a.parquet.0123.tmp")]
        for path in paths:
            pyarrow.parquet.write_table(notes, path, compression="gzip")
            self.assertNotIn(secret.encode(), path.read_bytes())
        self.assertCountEqual(holders(secret.encode(), below(root)), map(str, paths))


class Purged(Case):
    async def test_no_byte_of_it_is_left_and_readers_find_the_rest(self):
        """Rows that were sealed, merged and uploaded are erased while more come in, through a kill; then nothing anywhere
        holds them, and every reader counts the others. A machine that has lost everything restores them erased."""
        # What a manifest keeps of a text is its first 16 characters.
        secret = "S" + secrets.token_hex(7) + "x"
        with s3.Server("tables") as store:
            head = f'[s3]\nendpoint = "{store.endpoint}"\nregion = "us-east-1"\npath_style = true\n'
            stream = 'published = "s3://tables/pre"\nreplay_published = true'
            with Served(lake=LAKE, head=head, stream=stream, env=s3_env()) as broker:
                await asyncio.to_thread(self.erase_all, broker, store, secret)
                left = await self.replay(broker)
                self.assertEqual(len(left), self.rows)
                await asyncio.to_thread(self.read_by_others, broker, store, left)
                broker.kill()
                await asyncio.to_thread(self.restore, broker, left)

    def erase_all(self, broker: Served, store: s3.Server, secret: str) -> None:
        api = Api(broker.port)
        victims, total = [], 0
        for part in range(12):
            entries = [{"id": total + i, "note": f"{secret}-{i}" if i % 5 == 1 else f"note-{i}"} for i in range(200)]
            answer = api.insert("t", entries).json
            victims += [one["id"] for one in answer["entries"][1::5]]
            total += len(entries)
        head = answer["entries"][-1]["offset"] + 1
        until(lambda: broker.metrics()["streamcast_stream_published_end_offset"] == head, "nothing is published")
        self.assertTrue(holders(secret.encode(), objects(store)), "the test would find nothing")
        self.assertTrue(holders(secret.encode(), below(broker.root)), "the test would find nothing")
        # As a kill in the middle of a commit leaves one; the kill below does so now and then.
        store.client().put_object(Bucket="tables", Key="pre/t/t/metadata/orphan-m0.avro", Body=secret.encode())
        # Some that were published, some that never left the journal.
        entries = [{"id": total, "note": secret}, {"id": total + 1, "note": None}]
        victims.append(api.insert("t", entries).json["entries"][0]["id"])
        self.rows = total + 2 - len(victims)
        body = {"entryIds": victims, "idempotencyKey": "e"}
        marker = api.erase("t", **body)
        self.assertEqual((marker.status, marker.json["erased"]), (200, len(victims)), marker.body)
        # Rows come in and files are merged meanwhile, and it all ends at an arbitrary line.
        for _ in range(5):
            api.insert("t", [{"id": total + 2 + i, "note": "later"} for i in range(200)])
            self.rows += 200
            total += 200
        broker.kill()
        api.close()
        broker.start()
        # Copies here that were merged stay for a minute.
        until(lambda: api.erase("t", **body).json["purgedAt"], "it is not purged", 150)
        self.assertTrue(api.get("/v1/streams/t/erasures").json["erasures"][0]["purgedAt"])
        api.close()
        self.assertEqual(holders(secret.encode(), objects(store)), [])
        self.assertEqual(holders(secret.encode(), below(broker.root)), [])

    async def replay(self, broker: Served) -> list[int]:
        """The offsets of all rows, as the official client gets them."""
        import streamcast

        found = []
        async with streamcast.connect(f"ws://127.0.0.1:{broker.port}/t", offset=streamcast.EARLIEST) as subscription:
            async for offset, _, row in subscription:
                self.assertNotIn("S", row["note"] or "")
                found.append(offset)
                if len(found) == self.rows:
                    return found

    def read_by_others(self, broker: Served, store: s3.Server, left: list[int]) -> None:
        properties = store.pyiceberg()
        until(lambda: offsets_of("s3://tables/pre/t/t", properties) == left, "PyIceberg finds other rows")
        db = readers.connect({"endpoint": store.endpoint, "access_key": s3.ACCESS_KEY, "secret_key": s3.SECRET_KEY})
        stem = version_of("s3://tables/pre/t/t", properties)
        rows = readers.by_duckdb(db, f"s3://tables/pre/t/t/metadata/{stem}.metadata.json")
        self.assertEqual([row["litelink_offset"] for row in rows], left)

    def restore(self, broker: Served, left: list[int]) -> None:
        root = broker.home / "fresh"
        command = [served.BINARY, "restore", "t", "--published", "s3://tables/pre", "--root", root, "--config", broker.config]
        done = served.subprocess.run(list(map(str, command)), capture_output=True, text=True, env=broker.env, timeout=60)
        self.assertEqual(done.returncode, 0, done.stderr)
        broker.config.write_text(broker.config.read_text().replace('root = "root"', 'root = "fresh"'))
        broker.start()
        api = Api(broker.port)
        self.assertEqual([one["offset"] for one in api.everything("t")], left)
        erasures = api.get("/v1/streams/t/erasures").json["erasures"]
        self.assertEqual(len(erasures), 1, json.dumps(erasures))
        until(lambda: api.get("/v1/streams/t/erasures").json["erasures"][0]["purgedAt"], "it is not purged again", 150)
        api.close()


def offline(broker: Served, *words: str, status: int = 0) -> str:
    """A command on the root of a broker that is stopped; what it tells."""
    command = [served.BINARY, *words, "--config", str(broker.config)]
    done = served.subprocess.run(command, capture_output=True, text=True, env=broker.env, timeout=120)
    assert done.returncode == status, (done.returncode, done.stderr)
    return done.stderr


def migrate(broker: Served, *more: str) -> None:
    """Ends the log of a broker that is stopped. The next has these further columns."""
    columns = {"id": {"type": "integer"}} | {name: {"type": ["string", "null"]} for name in ("note", *more)}
    wider = broker.home / "wider.json"
    wider.write_text(json.dumps({"type": "object", "required": ["id"], "properties": columns}))
    offline(broker, "migrate", "t", "--schema", str(wider))
    broker.config.write_text(re.sub("schema = .*", f"schema = '{wider.read_text()}'", broker.config.read_text()))


class Untold(Case):
    async def test_nothing_counts_as_purged_while_the_documents_of_an_earlier_log_are_away(self):
        with Served(f"clean_every_s = 0.1, snapshot_retention_s = {RETENTION}") as broker:
            await broker.publish(0, 3)
            broker.stop()
            migrate(broker, "x")
            table, documents = broker.root / "t/t/published/t", broker.root / "t/t.metadata"
            # No file can be written anew.
            (table / "data/compacted").touch(exist_ok=False)
            broker.start()
            with contextlib.closing(Api(broker.port)) as api:
                self.assertEqual(api.erase("t", where={"id": 1}).json["erased"], 1)
            broker.kill()
            (table / "data/compacted").unlink()
            aside = documents.rename(broker.home / "aside")
            (broker.root / "t/t.metadata.json").unlink()
            # A table that cannot be looked for is not one that was deleted.
            broker.start(served.failing(table))
            until(lambda: "do not tell of its log" in broker.log() or is_purged(broker), "nothing comes of the erasure")
            self.assertFalse(is_purged(broker))
            with contextlib.closing(Api(broker.port)) as api:
                self.assertIn("error", api.erase("t", where={"id": 2}).json, "it would be said to have found nothing")
            broker.stop()
            shutil.rmtree(documents)
            aside.rename(documents)
            broker.start()
            until(lambda: is_purged(broker), "it is not purged")
            self.assertEqual(offsets_of(table), [1, 3])


class SeveralLogs(unittest.TestCase):
    """Two logs are over, and the rows of the third stay in the journal. Every erasure takes the rows with one note."""

    def setUp(self):
        tables = self.enterContext(tempfile.TemporaryDirectory())
        lake = f"flush_every_s = 3600, clean_every_s = 0.1, snapshot_retention_s = {RETENTION}"
        self.tables, self.broker = Path(tables), self.enterContext(Served(lake, stream=f'published = "file://{tables}"'))
        self.api = self.enterContext(contextlib.closing(Api(self.broker.port)))
        self.notes = {name: "S" + secrets.token_hex(7) + "x" for name in ("kept", "first", "second", *"abcdefgh")}
        #: Notes by the batch of their erasure.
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

    def holders(self, name: str) -> list[str]:
        return holders(self.notes[name].encode(), below(self.broker.root) | below(self.tables))

    def purged(self) -> set[str]:
        """The notes whose erasures are said to be purged, of which nothing may be left."""
        erasures = self.api.get("/v1/streams/t/erasures").json["erasures"]
        names = {self.erased[erasure["batchId"]] for erasure in erasures if erasure["purgedAt"]}
        for name in names:
            self.assertEqual(self.holders(name), [], name)
        return names

    def in_tables(self) -> list[list[int]]:
        return [offsets_of(self.tables / "t" / log) for log in ("t", "t-v2")]

    def test_nothing_is_left_of_any_erasure_from_the_moment_that_it_is_said_to_be_purged(self):
        self.insert("first", "kept")
        self.erase("first", 3)
        # The second comes while the files that the first has replaced wait for their readers.
        until(lambda: self.purged() or self.in_tables() == [[2, 3, 4, 5], [6, 7]], "the tables keep the rows")
        self.erase("second", 1)
        until(self.purged, "the first is not purged")
        # The others come all at once, when the first is through, also to the log that has nothing to wait for.
        entries = [self.insert(name, "kept")[0] for name in "cdefgh"]
        self.assertTrue(all(map(self.holders, "abcdefgh")), "the test would find nothing")
        with ThreadPoolExecutor(8) as pool:
            erasing = [pool.submit(self.erase, name, 1, entryIds=[entry["id"]]) for name, entry in zip("cdefgh", entries)]
            erasing += [pool.submit(self.erase, name, 1) for name in "ab"]
        for each in erasing:
            each.result()
        until(lambda: self.purged() == self.notes.keys() - {"kept"}, "not all are purged")
        self.assertEqual(self.in_tables(), [[2, 4], [7]])
        self.assertEqual([one["entry"]["note"] for one in self.api.everything("t")], [self.notes["kept"]] * 7)
        logs = pyarrow.parquet.read_table(self.broker.root / "t/t.manifest.parquet").to_pylist()
        self.assertEqual([(log["record_count"], log["id"]["min"], log["id"]["max"]) for log in logs], [(2, 1, 3), (1, 1, 1)])

    def test_whoever_restores_purges_what_was_only_erased(self):
        # No file can be written anew.
        in_the_way = [self.tables / "t" / log / "data/compacted" for log in ("t", "t-v2")]
        for path in in_the_way:
            path.touch(exist_ok=False)
        self.erase("first", 2)
        holes = self.broker.root / "t/t.metadata/holes.json"
        until(lambda: holes.exists() and json.loads(holes.read_text())["erasures"], "the erasure is not published")
        self.broker.kill()
        self.api.close()
        for path in in_the_way:
            path.unlink()
        self.assertEqual(self.in_tables(), [[1, 2, 3, 4, 5], [6, 7, 8]])
        lost, self.broker.root = self.broker.root, self.broker.home / "fresh"
        self.broker.config.write_text(self.broker.config.read_text().replace('root = "root"', 'root = "fresh"'))
        offline(self.broker, "restore", "t", "--published", f"file://{lost}")
        self.broker.start()
        until(self.purged, "it is not purged")
        self.assertEqual(self.in_tables(), [[2, 3, 4, 5], [6, 7]])


@contextlib.contextmanager
def writes_in(directory: str):
    """Something to read from once a file there is written, even one that has no name (inotify)."""
    libc, in_modify = ctypes.CDLL(None), 2
    with open(libc.inotify_init1(os.O_NONBLOCK), "rb", buffering=0) as events:
        assert libc.inotify_add_watch(events.fileno(), directory.encode(), in_modify) >= 0
        yield events


class Confined(Case):
    async def test_a_purge_needs_no_directory_but_the_data_root(self):
        with tempfile.TemporaryDirectory() as temporary, Served(lake=LAKE, env={"SQLITE_TMPDIR": temporary}) as broker:
            with writes_in(temporary) as events, contextlib.closing(Api(broker.port)) as api:
                entries = api.insert("t", [{"id": i, "note": "x" * 500} for i in range(2000)]).json["entries"]
                body = {"entryIds": [entry["id"] for entry in entries], "idempotencyKey": "e"}
                until(lambda: api.erase("t", **body).json["purgedAt"], "it is not purged", 150)
                self.assertIsNone(events.read(4096))


class Interrupted(Case):
    async def test_a_log_can_end_wherever_the_purge_of_a_whole_file_was_killed(self):
        for step in itertools.count(1):
            with Served("") as broker:
                await broker.publish(0, 2)
                broker.stop()
                broker.env["STREAMCAST_STEPS"] = str(step)
                with contextlib.suppress(AssertionError, OSError), contextlib.closing(Api(broker.port)) as api:
                    broker.start()
                    api.erase("t", where={"id": [0, 1]})
                    broker.stop()
                status = broker.process.wait(served.PATIENCE)
                done = served.subprocess.run([served.BINARY, "retire", "t", "--config", broker.config], capture_output=True, text=True)
                self.assertEqual(done.returncode, 0, f"step {step}: {done.stderr}")
                if status != -signal.SIGKILL:
                    self.assertEqual((status, step > 3), (0, True))
                    break

    async def test_no_file_keeps_an_erased_row_wherever_a_merge_was_killed_before(self):
        secret = "S" + secrets.token_hex(7) + "x"
        for step in itertools.count(1):
            with Served("compact_every_s = 3600, compact_min_files = 3, clean_every_s = 0.2, snapshot_retention_s = 1") as broker:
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
                    until(lambda: api.erase("t", **body).json["purgedAt"], "it is not purged", 150)
                self.assertEqual(holders(secret.encode(), below(broker.root)), [], f"step {step}")
                if status != -signal.SIGKILL:
                    self.assertEqual((status, step > 3), (0, True))
                    break


class FailingBucket(WithBucket, unittest.TestCase):
    """Erasures, deletions and other changes while the bucket fails."""

    def setUp(self):
        self.proxy = self.enterContext(s3.FaultProxy(self.store.endpoint))
        self.broker = self.enterContext(
            Served(lake=LAKE, head=s3_head(self.proxy.endpoint), stream=f'published = "s3://tables/{self.place}"', env=s3_env()))
        self.api = Api(self.broker.port)
        self.addCleanup(self.api.close)
        self.entries = self.api.insert("t", [{"id": i, "note": None} for i in range(20)]).json["entries"]
        until(lambda: self.broker.metrics()["streamcast_stream_published_end_offset"] > 20, "it is not published")

    def offline(self, *words: str, status: int = 0) -> str:
        self.api.close()
        return offline(self.broker, *words, status=status)

    def erase(self) -> None:
        self.assertEqual(self.api.erase("t", entryIds=[self.entries[3]["id"]]).json["erased"], 1)

    def test_a_flush_tells_the_bucket_what_was_erased(self):
        self.proxy.fail("refuse")
        self.erase()
        self.broker.kill()
        self.proxy.heal()
        self.offline("flush", "t")
        self.assertIn(f"{self.place}/t/t.metadata/holes.json", self.store.keys("tables", f"{self.place}/t/"))

    def test_the_files_of_purges_that_fail_do_not_pile_up(self):
        self.proxy.fail("deny", method="PUT", path="/data/compacted/")
        self.erase()
        until(lambda: len(set(self.proxy.struck)) >= 3, "the purge is not tried three times")
        # The fourth attempt is due after two seconds.
        time.sleep(5)
        self.assertEqual((len(set(self.proxy.struck)), len(list(self.broker.root.rglob("compacted/*.parquet")))), (3, 3))

    def test_what_a_failed_purge_of_a_finished_log_has_written_is_deleted(self):
        self.broker.stop()
        self.api.close()
        migrate(self.broker, "more")
        self.broker.start()
        self.proxy.fail("deny", method="PUT", path="/data/compacted/")
        self.erase()
        until(lambda: "purging failed" in self.broker.log(), "the purge does not fail", 150)
        self.proxy.heal()
        until(self.is_rewritten, "it is not tried again", 150)
        # The process that wrote a file keeps it for two minutes, in case the table comes to know it.
        self.api.close()
        self.broker.stop()
        self.broker.start()
        until(lambda: self.api.get("/v1/streams/t/erasures").json["erasures"][0]["purgedAt"], "it is not purged", 150)

    def test_nothing_is_restored_where_its_deletion_is_going_to_go_on(self):
        self.api.close()
        self.broker.stop()
        self.broker.config.write_text(self.broker.config.read_text().split("[[stream]]")[0])
        self.broker.start()
        self.proxy.fail("refuse")
        self.assertEqual(self.api.call("DELETE", "/v1/streams/t").status, 202)
        self.broker.kill()
        self.proxy.heal()
        self.assertIn("another data root", self.offline("restore", "t", "--published", f"s3://tables/{self.place}", status=2))

    def test_a_table_that_has_lost_its_hint_goes_on_and_can_be_deleted(self):
        hint = "t/metadata/version-hint.text"
        self.broker.stop()
        self.offline("flush", "t", "--evict")
        self.broker.start()
        self.lose(hint)
        self.api.insert("t", [{"id": 20, "note": None}])
        until(lambda: self.broker.metrics()["streamcast_stream_published_end_offset"] > 21, "it does not go on")
        self.api.close()
        self.broker.stop()
        self.assertEqual(offsets_of(f"s3://tables/{self.place}/t/t", self.store.pyiceberg()), list(range(1, 22)))
        self.broker.config.write_text(self.broker.config.read_text().split("[[stream]]")[0])
        self.proxy.fail("refuse")
        self.broker.start()
        gone = f"/v1/streams/{self.api.call('DELETE', '/v1/streams/t').json['id']}"
        self.broker.kill()
        self.api.close()
        self.lose(hint)
        self.proxy.heal()
        self.broker.start()
        until(lambda: self.api.get(gone).json["error"]["details"]["state"] == "deleted", "it is not deleted")
        self.assertEqual(self.store.keys("tables", f"{self.place}/t/"), [])

    def test_the_bucket_knows_of_an_erasure_for_as_long_as_it_has_its_rows(self):
        self.proxy.fail("deny", method="PUT", path="/data/")
        self.erase()
        is_known = lambda: f"{self.place}/t/t.metadata/holes.json" in self.store.keys("tables", f"{self.place}/t/")  # noqa: E731
        until(is_known, "it is not told")
        self.lose("t.metadata/holes.json")
        until(is_known, "a restore would bring the row back")

    def lose(self, name: str) -> None:
        self.store.client().delete_object(Bucket="tables", Key=f"{self.place}/t/{name}")

    def test_a_retention_that_was_refused_does_not_stay_in_the_bucket(self):
        until(lambda: f"{self.place}/t/t.metadata.json" in self.store.keys("tables", f"{self.place}/t/"), "the bucket has no document")
        self.proxy.fail("deny", method="PUT", path=r"t\.metadata\.json")
        self.assertEqual(self.api.call("PUT", "/v1/streams/t/retention", {"maxAgeS": 1}).status, 503)
        self.proxy.heal()
        until(lambda: self.document().get("retention") is None, "a restore would cut off every row", 150)

    def test_commands_complete_what_another_could_not_write_to_the_bucket(self):
        self.broker.stop()
        (self.broker.home / "rows.ndjson").write_text('{"id":1}\n')
        for words, status in (
            (("revive", "t"), 2), (("flush", "t"), 0), (("maintain",), 0), (("ingest", "t", str(self.broker.home / "rows.ndjson")), 0),
        ):
            with self.subTest(words[0]):
                self.offline("retire", "t")
                self.proxy.fail("deny", method="PUT", path=r"t\.metadata/\d")
                self.offline("revive", "t", status=4)
                self.proxy.heal()
                self.assertTrue(self.document().get("retirement"))
                self.offline(*words, status=status)
                self.assertFalse(self.document().get("retirement"))

    def document(self) -> dict:
        """The current one of the bucket."""
        def read(name: str) -> bytes:
            return self.store.client().get_object(Bucket="tables", Key=f"{self.place}/t/t.metadata/{name}")["Body"].read()

        return json.loads(read(read("version-hint.text").decode().strip()))

    def is_rewritten(self) -> bool:
        return bool(query(self.broker.root / "lake.db", "SELECT * FROM condemned"))


class Deleted(Case):
    def test_no_byte_of_it_is_left_in_the_data_root(self):
        secret = "S" + secrets.token_hex(7) + "x"
        with Served() as broker, contextlib.closing(Api(broker.port)) as api:
            api.insert("t", [{"id": 1, "note": secret}])
            broker.stop()
            broker.config.write_text(broker.config.read_text().split("[[stream]]")[0])
            api.close()
            broker.start()
            api.insert("t", [{"id": 2, "note": secret}])
            until(lambda: broker.metrics()["streamcast_stream_published_end_offset"] > 2, "it is not published")
            self.assertIn(str(broker.root / "lake.db-wal"), holders(secret.encode(), below(broker.root)), "the test would find nothing")
            gone = f"/v1/streams/{api.call('DELETE', '/v1/streams/t').json['id']}"
            until(lambda: api.get(gone).json["error"]["details"]["state"] == "deleted", "it is not deleted")
            self.assertEqual(holders(secret.encode(), below(broker.root)), [])

    async def test_a_deleted_stream_leaves_the_bucket_and_nothing_else_does(self):
        """The deletion is cut off by a kill at an arbitrary line, and goes on."""
        await asyncio.to_thread(self.delete)

    def delete(self) -> None:
        store = s3.shared()
        head = f'[s3]\nendpoint = "{store.endpoint}"\nregion = "us-east-1"\npath_style = true\n'
        declared = "".join(self.declaration(name) for name in ("gone", "gone-v2"))
        with Served(lake=EAGER, head=head + declared, env=s3_env()) as broker:
            api = Api(broker.port)
            for name in ("gone", "gone-v2"):
                until(lambda: api.get(f"/v1/streams/{name}").status == 200, "it is not served")
                for part in range(3):
                    self.assertEqual(api.insert(name, [{"id": i, "note": None} for i in range(600)]).status, 200)
                api.erase(name, where={"id": 3})
                keys = [f"pre/{name}/{name}/metadata/version-hint.text", f"pre/{name}/{name}.metadata/holes.json"]
                until(lambda: set(keys) <= set(store.keys("tables", f"pre/{name}/")), "it is not published")
            store.client().put_object(Bucket="tables", Key="pre/gone/other.txt", Body=b"mine")
            # Out of the configuration it is served as it is recorded, and may be deleted.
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
            until(lambda: api.get(gone).json["error"]["details"]["state"] == "deleted", "it is not deleted")
            self.assertEqual(store.keys("tables", "pre/gone/"), ["pre/gone/other.txt"])
            self.assertFalse(list(broker.root.glob("**/gone")), "its directory is still there")
            self.assertIn("pre/gone-v2/gone-v2/metadata/version-hint.text", store.keys("tables", "pre/gone-v2/"))
            self.assertEqual(len(api.everything("gone-v2")), 1797)
            api.close()

    @staticmethod
    def declaration(name: str) -> str:
        schema = {"type": "object", "properties": {"id": {"type": "integer"}, "note": {"type": ["string", "null"]}}, "required": ["id"]}
        return f"""[[stream]]\nname = "{name}"\nschema = '{json.dumps(schema)}'\npublished = "s3://tables/pre"\n"""


if __name__ == "__main__":
    unittest.main()

"""Tables on a disk of their own have a copy of the stream's documents beside them, as those in a bucket have."""

import itertools
import json
import re
import shutil
import tempfile
import unittest
from contextlib import closing
from pathlib import Path

import streamcast
from api import Api
from every_reader import EveryReader
from served import Served, offsets_of, until
from test_mover import WithBucket, s3_env, s3_head
from test_older import OLDER, Ended, backed_up, call, command, put_back, ways_to_end


def document(broker: Served) -> dict:
    return json.loads((broker.root / "t/t.metadata.json").read_text())


async def ids(broker: Served) -> list[int]:
    async with await streamcast.Stream.snapshot(f"file://{broker.root}/t/t.metadata/version-hint.text") as snapshot:
        return (await snapshot.scan().read_all()).column("id").to_pylist()


class Anywhere:
    """What holds wherever the tables are. `served` gives a broker that publishes there."""

    async def migrated(self, broker: Served) -> None:
        """A backup with three rows, and two more in a second log."""
        broker.config.write_text(re.sub("schema = .*", "durable = true", broker.config.read_text()))
        await backed_up(broker)
        self.done(broker, *ways_to_end(broker)["migrate"])
        broker.start()
        await broker.publish(3, 2)

    async def test_a_backup_whose_last_log_was_deleted_since_gives_out_no_offset_again(self):
        with self.served() as broker:
            await self.migrated(broker)
            broker.stop()
            self.delete_first_log()
            put_back(broker)
            with self.assertRaisesRegex(AssertionError, OLDER):
                broker.start()
            away = broker.root.rename(broker.home / "away")
            self.assertIn("t-v2 has 2 rows", command(broker, "restore", "t", "--published", f"file://{away}").stdout)

    async def test_a_backup_from_before_a_restore_is_refused_and_the_original_is_not(self):
        with self.served() as broker:
            await backed_up(broker)
            original = broker.root.rename(broker.home / "original")
            self.done(broker, "restore", "t", "--published", f"file://{original}")
            shutil.rmtree(broker.root)
            original.rename(broker.root)
            broker.start()
            broker.kill()
            put_back(broker)
            with self.assertRaisesRegex(AssertionError, OLDER):
                broker.start()

    async def test_a_backup_that_is_revived_brings_back_no_retention(self):
        with self.served() as broker:
            await broker.publish(0, 3)
            broker.stop()
            self.done(broker, "retain", "t", "--max-age", "1h")
            self.done(broker, "retire", "t")
            shutil.copytree(broker.root, broker.home / "backup")
            self.done(broker, "retain", "t", "--max-age", "none")
            put_back(broker)
            self.done(broker, "revive", "t")
            self.assertNotIn("retention", document(broker))

    async def test_no_loss_is_accepted_over_an_erasure_that_a_backup_lacks(self):
        with self.served() as broker:
            await backed_up(broker)
            broker.start()
            self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": 1}}), 200)
            broker.stop()
            shutil.copy(broker.root / "journal.ends", broker.home / "backup")
            put_back(broker)
            self.refused(broker, "accept-loss")

    async def test_a_backup_takes_back_no_erasure_that_the_table_does_not_know_of_yet(self):
        with self.served() as broker:
            await backed_up(broker)
            self.put_holes({"streamcast_holes": 1, "stream_id": document(broker)["stream_id"], "holes": [[2, 3, 4], [4, 5, 4]], "erasures": [[4, 1, 1]]})
            put_back(broker)
            with self.assertRaisesRegex(AssertionError, OLDER):
                broker.start()

    async def test_holes_of_a_later_version_are_not_taken_for_damaged(self):
        with self.served() as broker:
            await backed_up(broker)
            self.put_holes({"streamcast_holes": 2, "ranges": []})
            broker.start()
            until(lambda: "holes.json was written by a later version" in broker.log(), "nothing is said")

    async def test_a_backup_brings_back_no_retention_that_was_changed_since(self):
        for was, now in (3600, None), (None, 3600):
            with self.subTest(was=was), self.served() as broker:
                self.assertEqual(call(broker, "PUT", "/v1/streams/t/retention", {"maxAgeS": was}), 200)
                await backed_up(broker)
                self.done(broker, "retain", "t", "--max-age", f"{now}s" if now else "none")
                put_back(broker)
                broker.start()
                with closing(Api(broker.port)) as api:
                    self.assertEqual(api.get("/v1/streams/t/retention").json["maxAgeS"], now)


class BucketPlaces(WithBucket):
    """Gives each broker a place of its own in one bucket."""

    prefixes = map(str, itertools.count())

    def served(self) -> Served:
        self.prefix = next(self.prefixes)
        self.published = f"s3://tables/{self.prefix}"
        return Served(head=s3_head(self.store.endpoint), stream=f'published = "{self.published}"', env=s3_env())

    def put(self, name: str, text: str) -> None:
        self.store.client().put_object(Bucket="tables", Key=f"{self.prefix}/t/{name}", Body=text)


class InBucket(BucketPlaces, Anywhere, EveryReader, Ended):
    def put_holes(self, holes: dict) -> None:
        self.put("t.metadata/holes.json", json.dumps(holes))

    def delete_first_log(self) -> None:
        for key in self.store.keys("tables", f"{self.prefix}/t/t/"):
            self.store.client().delete_object(Bucket="tables", Key=key)


class OnDisk(Anywhere, EveryReader, Ended):
    def served(self) -> Served:
        self.tables = Path(self.enterContext(tempfile.TemporaryDirectory()))
        return Served(stream=f'published = "file://{self.tables}"')

    def put_holes(self, holes: dict) -> None:
        (self.copy() / "t.metadata/holes.json").write_text(json.dumps(holes))

    def delete_first_log(self) -> None:
        shutil.rmtree(self.tables / "t/t")

    async def test_a_stream_outlives_its_data_root_with_its_id_logs_retention_and_erasures(self):
        for source in "tables", "backup":
            with self.subTest(source), self.served() as broker:
                await self.migrated(broker)
                self.assertEqual(call(broker, "PUT", "/v1/streams/t/retention", {"maxAgeS": 3600}), 200)
                self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": 1}}), 200)
                broker.stop()
                self.done(broker, "maintain")
                self.assertEqual(offsets_of(self.tables / "t/t"), [1, 3])
                before = document(broker)
                shutil.rmtree(broker.root)
                self.done(broker, "restore", "t", "--published", f"file://{self.tables if source == 'tables' else broker.home / source}")
                for key in "stream_id", "retention", "sealed_logs":
                    self.assertEqual(document(broker)[key], before[key])
                self.assertEqual(await ids(broker), [0, 2, 3, 4])
                broker.start()
                with closing(Api(broker.port)) as api:
                    self.assertEqual(len(api.get("/v1/streams/t/erasures").json["erasures"]), 1)

    async def test_documents_that_the_data_root_has_lost_come_back(self):
        with self.served() as broker:
            await self.migrated(broker)
            broker.stop()
            shutil.rmtree(broker.root / "t/t.metadata")
            (broker.root / "t/t.metadata.json").unlink()
            (broker.root / "t/note").write_text("an empty directory would be taken for a disk that is not mounted")
            broker.start()
            self.assertEqual(await ids(broker), [0, 1, 2, 3, 4])

    async def test_so_do_those_of_a_retired_stream_whose_end_an_erasure_has_moved(self):
        with self.served() as broker:
            await backed_up(broker)
            self.done(broker, "retire", "t")
            broker.start()
            self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": 1}}), 200)
            broker.stop()
            shutil.rmtree(broker.root / "t/t.metadata")
            (broker.root / "t/t.metadata.json").rename(broker.root / "t/any")
            broker.start()
            self.assertEqual(document(broker)["retirement"]["end_offset"], 4)

    async def test_damaged_holes_of_a_data_root_are_not_given_up_with_the_documents_beside_a_table(self):
        with self.served() as broker:
            await backed_up(broker)
            (broker.home / "backup/t/t.metadata/holes.json").write_text("{")
            shutil.rmtree(broker.root)
            told = command(broker, "restore", "t", "--published", f"file://{broker.home}/backup", "--table-alone")
            self.assertRegex(told.stderr, "error: .*holes.json")
            self.assertNotEqual(told.returncode, 0)

    def copy(self) -> Path:
        (copy,) = self.tables.glob("t/.documents-*")
        return copy

    async def test_a_copy_that_is_missing_or_damaged_is_written_anew(self):
        with self.served() as broker:
            hint = self.copy() / "t.metadata/version-hint.text"
            for spoil in lambda: shutil.rmtree(self.copy()), lambda: hint.write_text(""):
                broker.stop()
                spoil()
                broker.start()
                until(lambda: hint.exists() and hint.read_text(), "there is no copy")

    async def test_a_copy_of_a_later_version_is_not(self):
        with self.served() as broker:
            broker.stop()
            hint = self.copy() / "t.metadata/version-hint.text"
            version = hint.read_text()
            hint.with_name(version.strip()).write_text('{"streamcast_metadata": 4}')
            broker.start()
            until(lambda: "written by a later version: its format is 4" in broker.log(), "nothing is said")
            broker.stop()
            self.assertEqual(hint.read_text(), version)

    async def test_neither_retention_nor_a_purge_waits_for_a_copy_that_cannot_be_written(self):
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
            until(lambda: offsets_of(self.tables / "t/t") == [1, 3], "the row is not purged")
            copy.unlink()
            until((copy / "t.metadata/holes.json").exists, "the copy does not follow")
            self.assertEqual(json.loads((copy / "t.metadata.json").read_text())["retention"], 3600 * 10**6)

    async def test_a_revival_takes_no_table_that_has_rows(self):
        with self.served() as broker:
            await broker.publish(0, 1)
            broker.stop()
            self.done(broker, "retire", "t")
            with tempfile.TemporaryDirectory() as aside:
                for kept in broker.root, self.copy():
                    shutil.copytree(kept, Path(aside, kept.name))
                self.done(broker, "revive", "t")
                broker.start()
                await broker.publish(1, 1)
                broker.stop()
                self.done(broker, "flush", "t")
                # All but the tables is set back.
                for kept in broker.root, self.copy():
                    shutil.rmtree(kept)
                    shutil.move(Path(aside, kept.name), kept)
            self.refused(broker, "revive", "t", why="t-v2 cannot be taken up: it has rows")
            restore = "restore", "t", "--revive", "--published", f"file://{self.tables}"
            self.assertIn("t-v2 has 1 row", command(broker, *restore, root=broker.home / "new").stdout)

    async def test_no_table_is_made_while_the_copy_cannot_be_written(self):
        with self.served() as broker:
            broker.stop()
            copy = self.copy()
            shutil.rmtree(copy)
            copy.write_text("in the way")
            # Nor for a log that is to end without rows: it goes on, and would publish to that table.
            self.refused(broker, "retire", "t", why=copy.name)
            broker.start()
            await broker.publish(0, 1)
            broker.kill()
            self.refused(broker, "flush", "t", why=copy.name)
            self.assertEqual(list(self.tables.glob("t/t/metadata/*")), [])
            copy.unlink()
            self.done(broker, "flush", "t")
            shutil.rmtree(broker.root)
            self.assertIn("t has 1 row", command(broker, "restore", "t", "--published", f"file://{self.tables}").stdout)

    async def test_its_own_erasure_does_not_make_a_data_root_old_whose_table_was_damaged_at_the_start(self):
        with self.served() as broker:
            await broker.publish(0, 3)
            broker.stop()
            hint = self.tables / "t/t/metadata/version-hint.text"
            intact = hint.read_text()
            hint.write_text("99999-nothing")
            broker.start()
            self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": 1}}), 200)
            until((self.copy() / "t.metadata/holes.json").exists, "the copy does not follow")
            hint.write_text(intact)
            await broker.publish(3, 1)
            until(lambda: offsets_of(self.tables / "t/t") == [1, 3, 5], "nothing is published")

    async def test_a_copy_that_is_older_than_the_data_root_changes_no_retention(self):
        with self.served() as broker:
            self.assertEqual(call(broker, "PUT", "/v1/streams/t/retention", {"maxAgeS": 3600}), 200)
            broker.stop()
            copy = self.copy()
            shutil.copytree(copy, broker.home / "older")
            self.done(broker, "retain", "t", "--max-age", "none")
            shutil.copytree(broker.root, broker.home / "backup")
            for way in "start", "restore":
                shutil.rmtree(copy)
                shutil.copytree(broker.home / "older", copy)
                shutil.rmtree(broker.root)
                if way == "start":
                    shutil.copytree(broker.home / "backup", broker.root)
                else:
                    self.done(broker, "restore", "t", "--published", f"file://{broker.home}/backup")
                broker.start()
                broker.stop()
                self.assertNotIn("retention", document(broker), way)

    async def test_nothing_is_taken_from_a_broker_that_runs_nor_from_a_copy_of_its_tables(self):
        with self.served() as broker:
            await broker.publish(0, 3)
            restore, new = ("restore", "t", "--published"), broker.home / "new"
            self.refused(broker, *restore, f"file://{self.tables}", root=new, why=str(broker.root))
            broker.stop()
            shutil.copytree(self.tables, broker.home / "copy")
            self.refused(broker, *restore, f"file://{broker.home}/copy", root=new, why=f"{self.tables}/t/t")


if __name__ == "__main__":
    unittest.main()

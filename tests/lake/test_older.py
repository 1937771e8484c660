"""A data root that was put back from a backup gives out no offset again, and takes nothing from the tables' readers."""

import json
import re
import shutil
import sqlite3
import subprocess
import tempfile
import unittest
from contextlib import closing
from pathlib import Path

import s3
from api import Api
from served import BINARY, PATIENCE, Served, offsets_of, until
from test_mover import Case, WithBucket, s3_env, s3_head

OLDER = "put back from an older copy"


def command(broker: Served, *words, root=None) -> subprocess.CompletedProcess:
    words = BINARY, *words, "--config", broker.config, "--root", root or broker.root
    return subprocess.run(words, capture_output=True, text=True, env=broker.env, timeout=PATIENCE)


def killed_at(broker: Served, step: str, *words, root=None) -> None:
    """Runs a command that is killed after a step. A first run, which is undone, tells its number."""
    env = broker.env
    with tempfile.TemporaryDirectory() as before:
        shutil.copytree(broker.home, before, dirs_exist_ok=True)
        broker.env = env | {"STREAMCAST_STEPS": "print"}
        number = re.search(rf"step (\d+): {step}", command(broker, *words, root=root).stderr)[1]
        shutil.rmtree(broker.home)
        shutil.copytree(before, broker.home)
    broker.env = env | {"STREAMCAST_STEPS": number}
    assert command(broker, *words, root=root).returncode == -9
    broker.env = env


def ways_to_end(broker: Served) -> dict[str, tuple]:
    wider = broker.home / "wider.json"
    columns = {"id": {"type": "integer"}} | {name: {"type": ["string", "null"]} for name in ("note", "more")}
    wider.write_text(json.dumps({"type": "object", "required": ["id"], "properties": columns}))
    return {"migrate": ("migrate", "t", "--schema", wider), "retire": ("retire", "t")}


async def backed_up(broker: Served) -> None:
    await broker.publish(0, 3)
    broker.stop()
    shutil.copytree(broker.root, broker.home / "backup")


def put_back(broker: Served) -> None:
    shutil.rmtree(broker.root)
    (broker.home / "backup").rename(broker.root)


def undeclare(broker: Served) -> None:
    broker.config.write_text(broker.config.read_text().partition("[[stream]]")[0])


def delete(broker: Served, stream: str) -> None:
    """Returns when nothing of it is left."""
    with closing(Api(broker.port)) as api:
        gone = api.call("DELETE", f"/v1/streams/{stream}", None, {}).json["id"]
        until(lambda: api.get(f"/v1/streams/{gone}").json["error"].get("details", {}).get("state") == "deleted", "it is not deleted")


async def made_again(broker: Served) -> None:
    """Puts back a copy whose stream was deleted since. Another of its name has as many rows."""
    await backed_up(broker)
    declared = broker.config.read_text()
    undeclare(broker)
    broker.start()
    delete(broker, "t")
    broker.stop()
    broker.config.write_text(declared)
    broker.start()
    await broker.publish(100, 3)
    broker.stop()
    put_back(broker)


def call(broker: Served, method: str, path: str, body: dict | None) -> int:
    with closing(Api(broker.port)) as api:
        return api.call(method, path, body, {}).status


def is_purged(broker: Served) -> bool:
    with closing(Api(broker.port)) as api:
        return bool(api.get("/v1/streams/t/erasures").json["erasures"][0]["purgedAt"])


class Foreign(Case):
    """The directory of a stream of the control API is exchanged while that is stopped."""

    def with_rows(self, count: int) -> Served:
        broker = self.enterContext(Served("maintain = false", "[registry]"))
        self.assertEqual(broker.remote("create", "s", "--schema", broker.id_schema()), 0)
        broker.publish_to("s", count, "--window", "1")
        self.assertEqual(broker.remote("stop", "s"), 0)
        return broker

    def fails_with(self, broker: Served, directory, verb: str) -> None:
        """And goes well when its own is back."""
        (broker.root / "s").rename(broker.home / "own")
        shutil.copytree(directory, broker.root / "s")
        self.assertEqual(broker.remote(verb, "s"), 3)
        shutil.rmtree(broker.root / "s")
        (broker.home / "own").rename(broker.root / "s")
        self.assertEqual(broker.remote(verb, "s"), 0, broker.log())

    def test_that_of_another_stream_takes_no_row_out_of_the_journal(self):
        other, broker = self.with_rows(3), self.with_rows(5)
        self.assertEqual(other.remote("retire", "s"), 0)
        self.fails_with(broker, other.root / "s", "retire")
        self.assertEqual(offsets_of(broker.root / "s/s/published/s"), [1, 2, 3, 4, 5])

    def test_one_from_before_a_migration_is_not_served(self):
        broker = self.with_rows(3)
        shutil.copytree(broker.root / "s", broker.home / "earlier")
        (broker.home / "schema").write_text('{"properties":{"id":{"type":"integer"},"x":{"type":["string","null"]}},"required":["id"]}')
        self.assertEqual(broker.remote("migrate", "s", "--schema", broker.home / "schema"), 0)
        self.fails_with(broker, broker.home / "earlier", "serve")


class Ended(Case):
    def done(self, broker: Served, *words, **how) -> None:
        done = command(broker, *words, **how)
        self.assertEqual(done.returncode, 0, done.stderr)

    def refused(self, broker: Served, *words, why: str = OLDER, **how) -> None:
        done = command(broker, *words, **how)
        self.assertTrue(done.returncode != 0 and why in done.stderr, (words, done))

    async def leaves_the_place_alone(self, former: Served, published: str, listed, heir: Served, is_made_again: bool) -> None:
        """The stream of a broker that was cut off is restored by another, and deleted there. `listed()` are the files in its place."""
        heir.stop()
        shutil.rmtree(heir.root)
        undeclare(heir)
        with former.cut_off(former.root / "t/t.metadata"):
            self.done(heir, "restore", "t", "--published", published)
            heir.start()
            delete(heir, "t")
            heir.stop()
            self.assertEqual([Path(name).name[:9] for name in listed()], [".deleted-"])
            if is_made_again:
                heir.config.write_text(heir.config.read_text() + "".join(former.config.read_text().partition("[[stream]]")[1:]))
                heir.start()
                await heir.publish(100, 1)
                heir.stop()
            left = listed()
        why = "another stream of the same name" if is_made_again else "was deleted by the data root"
        await former.publish(0, 3)
        until(lambda: why in former.log(), "nothing is refused")
        former.stop()
        if not is_made_again:
            # As in a copy of the data root, whose start asks the place.
            ends = former.root / "journal.ends"
            shutil.move(shutil.copy(ends, former.home), ends)
            former.start()
            self.assertNotIn("cannot be asked", former.log())
            await former.publish(3, 3)
            former.stop()
            self.refused(former, "flush", "t", why=why)
        self.assertEqual(listed(), left)


class OnDisk(Ended):
    async def test_a_former_data_root_leaves_the_place_of_a_deleted_stream_alone(self):
        with tempfile.TemporaryDirectory() as tables, Served(stream=f'published = "file://{tables}"') as former, Served() as heir:
            listed = lambda: sorted(path for path in Path(tables).rglob("*") if path.is_file())
            await self.leaves_the_place_alone(former, f"file://{tables}", listed, heir, False)

    async def test_it_is_refused_if_its_log_has_ended_since_and_a_restore_finds_the_next(self):
        import streamcast  # It takes seconds, and the tests of purges import this file too.

        for way, later in ("migrate", 2), ("migrate", 0), ("retire", 0):
            with (self.subTest(way, later=later), tempfile.TemporaryDirectory() as tables,
                  Served(stream=f'published = "file://{tables}"') as broker):
                broker.config.write_text(re.sub("schema = .*", "durable = true", broker.config.read_text()))
                await backed_up(broker)
                self.done(broker, *ways_to_end(broker)[way])
                if later:
                    broker.start()
                    await broker.publish(3, later)
                    broker.stop()
                put_back(broker)
                with self.assertRaisesRegex(AssertionError, OLDER):
                    broker.start()
                away = broker.root.rename(broker.home / "away")
                self.done(broker, "restore", "t", "--published", f"file://{away}", *["--revive"] * (way == "retire"))
                broker.start()
                await broker.publish(3 + later, 1)
                broker.stop()
                self.assertEqual(offsets_of(f"{tables}/t/t"), [1, 2, 3])
                self.assertEqual(offsets_of(f"{tables}/t/t-v2"), [*range(4, 4 + later), 4 + later + 2**40 * (way == "migrate")])
                async with await streamcast.Stream.snapshot(f"file://{broker.root}/t/t.metadata/version-hint.text") as snapshot:
                    self.assertEqual((await snapshot.scan().read_all()).column("id").to_pylist(), list(range(4 + later)))

    async def test_it_takes_nothing_from_a_stream_that_was_made_again(self):
        with tempfile.TemporaryDirectory() as tables, Served(stream=f'published = "file://{tables}"') as broker:
            await made_again(broker)
            with self.assertRaisesRegex(AssertionError, "another stream of the same name"):
                broker.start()
            away = broker.root.rename(broker.home / "away")
            self.refused(broker, "restore", "t", "--published", f"file://{away}", why=f"--published file://{tables}/t")
            self.done(broker, "restore", "t", "--published", f"file://{tables}/t")
            self.assertEqual(offsets_of(f"{tables}/t/t"), [1, 2, 3])

    async def test_a_restore_from_it_finds_later_logs_in_the_data_root(self):
        with Served() as broker:
            broker.config.write_text(re.sub("schema = .*", "durable = true", broker.config.read_text()))
            await backed_up(broker)
            self.done(broker, *ways_to_end(broker)["migrate"])
            broker.start()
            await broker.publish(3, 2)
            broker.stop()
            done = command(broker, "restore", "t", "--published", f"file://{broker.home}/backup", root=broker.home / "new")
            self.assertIn("t-v2 has 2 rows", done.stdout, done)

    async def test_a_restore_from_it_finds_the_log_of_a_migration_that_was_killed_before_its_mark(self):
        with Served() as broker:
            broker.config.write_text(re.sub("schema = .*", "durable = true", broker.config.read_text()))
            await backed_up(broker)
            killed_at(broker, "document committed", *ways_to_end(broker)["migrate"])
            broker.start()
            await broker.publish(3, 2)
            broker.stop()
            done = command(broker, "restore", "t", "--published", f"file://{broker.home}/backup", root=broker.home / "new")
            self.assertIn("t-v2 has 2 rows", done.stdout, done)

    async def test_a_data_root_whose_tables_were_taken_changes_nothing_that_a_restore_goes_by(self):
        with Served() as broker:
            await broker.publish(0, 3)
            broker.stop()
            self.done(broker, "restore", "t", "--published", f"file://{broker.root}", root=broker.home / "new")
            self.refused(broker, "retain", "t", "--max-age", "1s", why="belongs to")
            broker.start()
            self.assertEqual(call(broker, "PUT", "/v1/streams/t/retention", {"maxAgeS": 1}), 503)
            self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": 1}}), 200)
            broker.stop()
            self.assertFalse((broker.root / "t/t.metadata/holes.json").exists())
            broker.config.write_text(broker.config.read_text() + "migrate = true")
            broker.start()
            broker.stop()
            self.done(broker, "restore", "t", "--published", f"file://{broker.root}", root=broker.home / "third")
            self.refused(broker, "retain", "t", "--max-age", "1s", root=broker.home / "new", why="belongs to")

    async def test_a_restore_makes_no_second_table_for_a_log(self):
        with Served() as broker:
            await broker.publish(0, 3)
            broker.stop()
            self.done(broker, "retire", "t")
            shutil.copytree(broker.root, broker.home / "backup")
            self.done(broker, "revive", "t")
            (broker.home / "rows.ndjson").write_text('{"id":9}\n')
            restore = "restore", "t", "--revive", "--published", f"file://{broker.home}/backup"
            for words in restore, ("ingest", "t", broker.home / "rows.ndjson"), ("flush", "t"):
                self.done(broker, *words, root=broker.home / "new")
            done = command(broker, "restore", "t", "--published", f"file://{broker.root}", root=broker.home / "third")
            self.assertIn("t-v2 has 1 row", done.stdout, done)

    async def test_a_restore_finds_the_log_that_another_has_begun_after_its_own(self):
        with Served() as broker:
            await broker.publish(0, 3)
            broker.stop()
            broker.config.write_text(re.sub("schema = .*", "durable = true", broker.config.read_text()))
            (broker.home / "rows.ndjson").write_text('{"id":9}\n')
            restore = "restore", "t", "--published", f"file://{broker.root}"
            for words in restore, ways_to_end(broker)["migrate"], ("ingest", "t", broker.home / "rows.ndjson"), ("flush", "t"):
                self.done(broker, *words, root=broker.home / "new")
            done = command(broker, *restore, root=broker.home / "third")
            self.assertIn("t-v2 has 1 row", done.stdout, done)
            self.refused(broker, "flush", "t", root=broker.home / "new", why="belongs to")

    async def test_a_stream_that_is_revived_from_it_has_the_rows_of_an_earlier_revival(self):
        with Served() as broker:
            await broker.publish(0, 3)
            broker.stop()
            self.done(broker, "retire", "t")
            shutil.copytree(broker.root, broker.home / "backup")
            self.done(broker, "revive", "t")
            broker.start()
            await broker.publish(3, 2)
            broker.stop()
            done = command(broker, "restore", "t", "--revive", "--published", f"file://{broker.home}/backup", root=broker.home / "new")
            self.assertIn("t-v2 has 2 rows", done.stdout, done)
            self.refused(broker, "flush", "t", why="belongs to")

    async def test_no_stream_is_revived_whose_next_table_a_restore_has_taken(self):
        broker = Served()
        tables = broker.home / "tables"
        broker.config.write_text(broker.config.read_text() + f'published = "file://{tables}"')
        with broker:
            await broker.publish(0, 3)
            broker.stop()
            self.done(broker, "retire", "t")
            killed_at(broker, "table taken over", "restore", "t", "--revive", "--published", f"file://{tables}", root=broker.home / "new")
            self.refused(broker, "revive", "t", why="belongs to")

    async def test_a_restore_from_it_goes_on_in_a_log_that_has_no_table_yet(self):
        with Served() as broker:
            await broker.publish(0, 3)
            broker.stop()
            self.done(broker, *ways_to_end(broker)["migrate"])
            shutil.copytree(broker.root, broker.home / "backup")
            broker.config.write_text(re.sub("schema = .*", "durable = true", broker.config.read_text()))
            self.done(broker, "restore", "t", "--published", f"file://{broker.home}/backup", root=broker.home / "new")

    async def test_a_restore_from_it_leaves_no_rows_behind_that_only_it_has(self):
        with Served() as broker:
            await broker.publish(0, 3)
            broker.stop()
            self.done(broker, *ways_to_end(broker)["migrate"])
            broker.config.write_text(re.sub("schema = .*", "durable = true", broker.config.read_text()))
            broker.start()
            await backed_up(broker)
            shutil.rmtree(broker.root / "t/t-v2")
            self.refused(broker, "restore", "t", "--published", f"file://{broker.home}/backup", root=broker.home / "new", why="put it back")

    async def test_a_stream_that_is_revived_from_it_gives_no_row_the_offset_of_an_erasure(self):
        with Served() as broker:
            await broker.publish(0, 3)
            broker.stop()
            self.done(broker, "retire", "t")
            shutil.copytree(broker.root, broker.home / "backup")
            self.done(broker, "revive", "t")
            broker.start()
            self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": 1}}), 200)
            broker.stop()
            done = command(broker, "restore", "t", "--revive", "--published", f"file://{broker.home}/backup", root=broker.home / "new")
            self.assertIn(f"the next row gets offset {4 + 2**40}\n", done.stdout, done)

    async def test_no_erasure_counts_as_purged_while_the_table_has_the_row_in_a_file_of_later_times(self):
        # Rows that were sealed at the turn of a minute would be in a file that the catalog knows.
        lake = "flush_every_s = 2000000, clean_every_s = 0.2, snapshot_retention_s = 1"
        with tempfile.TemporaryDirectory() as tables, Served(lake, stream=f'published = "file://{tables}"') as broker:
            await broker.publish(0, 3)
            broker.kill()
            shutil.copytree(broker.root, broker.home / "backup")
            self.done(broker, "flush", "t")
            put_back(broker)
            broker.start()
            self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": 1}}), 200)
            until(lambda: OLDER in broker.log() or is_purged(broker), "nothing comes of the erasure")
            self.assertFalse(is_purged(broker), f"the table has {offsets_of(f'{tables}/t/t')}")
            broker.stop()
            broker.root.rename(broker.home / "away")
            self.done(broker, "restore", "t", "--published", f"file://{tables}/t")
            broker.start()
            until(lambda: is_purged(broker), "it is not purged")
            self.assertEqual(offsets_of(f"{tables}/t/t"), [1, 3])

    async def test_one_without_documents_does_not_take_those_of_a_stream_that_was_restored_since(self):
        for way, in_its_place in (None, False), ("retire", True), ("migrate", True):
            with (self.subTest(way), tempfile.TemporaryDirectory() as tables,
                  Served("flush_every_s = 0", stream=f'published = "file://{tables}"') as broker):
                broker.config.write_text(re.sub("schema = .*", "durable = true", broker.config.read_text()))
                await broker.publish(0, 3)
                broker.stop()
                broker.root.rename(broker.home / "backup")
                new = broker.root if in_its_place else broker.home / "new"
                self.done(broker, "restore", "t", "--published", f"file://{tables}/t", root=new)
                if way:
                    self.done(broker, *ways_to_end(broker)[way], root=new)
                new.rename(broker.home / "away")
                (broker.home / "backup").rename(broker.root)
                shutil.rmtree(broker.root / "t/t.metadata")
                # An empty directory is refused for itself.
                (broker.root / "t/t.metadata.json").rename(broker.root / "t/any")
                # As a service manager does it.
                for _ in range(2):
                    with self.assertRaisesRegex(AssertionError, "is not taken"):
                        broker.start()
                with closing(sqlite3.connect(broker.root / "journal.db")) as journal:
                    self.assertEqual(journal.execute("SELECT sum(count) FROM batches_1").fetchone(), (3,))

    async def test_a_copy_stays_one_that_was_started_while_the_original_was_away_with_the_tables(self):
        with tempfile.TemporaryDirectory() as home:
            disk = Path(home) / "disk"
            with Served(root=disk / "root", stream=f'published = "file://{disk}/tables"') as broker:
                await backed_up(broker)
                away = disk.rename(Path(home) / "away")
                for words in ("flush", "t"), ():
                    self.refused(broker, *words, root=broker.home / "backup", why="mount its disk")
                away.rename(disk)
                self.refused(broker, "flush", "t", root=broker.home / "backup", why="a copy cannot go on beside the original")

    async def test_a_start_without_a_database_leaves_its_log_alone(self):
        with Served("flush_every_s = 0", "[registry]") as broker:
            for number, name in enumerate(("journal.db", "lake.db", "registry.db")):
                # Each of the logs has a commit.
                self.assertEqual(broker.remote("create", f"s{number}", "--schema", broker.id_schema()), 0)
                await broker.publish(number, 1)
                broker.kill()
                aside = (broker.root / name).rename(broker.home / name)
                with self.assertRaisesRegex(AssertionError, f"Only if it is lost, delete .*/{name}-wal"):
                    broker.start()
                aside.rename(broker.root / name)
                broker.start()
            self.assertEqual(broker.remote("stop", "s2"), 0)
            broker.stop()
            self.done(broker, "flush", "t")
            self.assertEqual(offsets_of(broker.root / "t/t/published/t"), [1, 2, 3])

    async def test_it_is_taken_for_a_copy_also_by_a_stream_that_had_no_row_yet(self):
        with tempfile.TemporaryDirectory() as home:
            disk = Path(home) / "disk"
            with Served(head=f'[registry.profiles.p]\nrevision = "1"\npublished = "file://{disk}/tables"') as broker:
                self.assertEqual(broker.remote("create", "s", "--schema", broker.id_schema(), "--profile", "p"), 0)
                await backed_up(broker)
                broker.start()
                broker.publish_to("s", 2)
                broker.stop()
                put_back(broker)
                disk.rename(Path(home) / "away")
                broker.start()
                until(lambda: "this data root may be a copy" in broker.log(), "it is not refused")
                self.assertNotEqual(call(broker, "POST", "/v1/streams/s/entries", {"entries": [{"id": 1}]}), 200)

    async def test_an_older_journal_has_no_files_forgotten_of_the_stream_that_followed_a_deleted_one(self):
        with Served() as broker:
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

    async def test_a_stream_waits_for_the_directory_that_has_its_files(self):
        for is_declared in False, True:
            broker = Served()
            broker.config.write_text(broker.config.read_text() + f'published = "file://{broker.root}"' * is_declared)
            with self.subTest(is_declared=is_declared), broker:
                await backed_up(broker)
                self.done(broker, "flush", "t")
                away = (broker.root / "t").rename(broker.home / "away")
                with self.assertRaisesRegex(AssertionError, "is missing .* put it back"):
                    broker.start()
                away.rename(broker.root / "t")
                broker.start()

    async def test_a_stream_whose_documents_are_lost_can_be_retired_again(self):
        with Served() as broker:
            await backed_up(broker)
            self.done(broker, "retire", "t")
            shutil.rmtree(broker.root / "t/t.metadata")
            (broker.root / "t/t.metadata.json").unlink()
            self.done(broker, "retire", "t")


class InBucket(WithBucket, Ended):
    def served(self, prefix: str, endpoint: str | None = None) -> Served:
        return Served(head=s3_head(endpoint or self.store.endpoint), stream=f'published = "s3://tables/{prefix}"', env=s3_env())

    def body(self, key: str) -> bytes:
        return self.store.client().get_object(Bucket="tables", Key=key)["Body"].read()

    def hint(self, prefix: str, name: str = "version-hint.text") -> bytes:
        return self.body(f"{prefix}/t/t.metadata/{name}")

    async def test_a_former_data_root_leaves_the_place_of_a_deleted_stream_alone(self):
        for place, is_made_again in ("vacant", False), ("retaken", True):
            with self.subTest(place), self.served(place) as former, Served(head=s3_head(self.store.endpoint), env=s3_env()) as heir:
                listed = lambda: self.store.keys("tables", f"{place}/")
                await self.leaves_the_place_alone(former, f"s3://tables/{place}", listed, heir, is_made_again)

    async def test_a_deletion_leaves_all_to_a_restore_that_was_cut_off(self):
        with self.served("halfway") as broker:
            await broker.publish(0, 3)
            broker.stop()
            self.done(broker, *ways_to_end(broker)["migrate"])
            undeclare(broker)
            restore, heir, env = ("restore", "t", "--published", "s3://tables/halfway"), broker.home / "heir", broker.env
            # The bucket cannot be set back after a first run, so the step is sought.
            for number in range(1, 20):
                broker.env = env | {"STREAMCAST_STEPS": str(number)}
                self.assertEqual(command(broker, *restore, root=heir).returncode, -9)
                if any(b"streamcast.owner" in self.body(key) for key in self.store.keys("tables", "halfway/t/t-v2/metadata/")):
                    break
            broker.env, before = env, self.store.keys("tables", "halfway/")
            broker.start()
            delete(broker, "t")
            broker.stop()
            self.assertEqual(self.store.keys("tables", "halfway/"), before)
            self.done(broker, *restore, root=heir)

    async def test_it_is_refused_if_its_log_has_ended_since_and_changes_no_document(self):
        for way in "migrate", "retire":
            with self.subTest(way), self.served(way) as broker:
                await backed_up(broker)
                self.done(broker, *ways_to_end(broker)[way])
                hint = self.hint(way)
                put_back(broker)
                with self.assertRaisesRegex(AssertionError, OLDER):
                    broker.start()
                for words in *ways_to_end(broker).values(), ("flush", "t"), ("retain", "t", "--max-age", "1d"):
                    self.refused(broker, *words)
                self.assertEqual(self.hint(way), hint)

    async def test_it_changes_no_document_when_the_bucket_answers_only_after_the_start(self):
        with s3.FaultProxy(self.store.endpoint) as proxy, self.served("late", proxy.endpoint) as broker:
            await backed_up(broker)
            self.done(broker, *ways_to_end(broker)["migrate"])
            hint = self.hint("late")
            put_back(broker)
            proxy.fail("deny")
            broker.start()
            proxy.heal()
            await broker.publish(3, 1)
            until(lambda: broker.metrics()["streamcast_stream_sealed_end_offset"] == 5, "the row is not sealed")
            broker.process.terminate()
            broker.process.wait(2 * PATIENCE)
            self.assertIn(OLDER, broker.log())
            self.assertEqual(self.hint("late"), hint)

    async def test_it_takes_nothing_from_a_stream_that_was_made_again(self):
        with s3.FaultProxy(self.store.endpoint) as proxy, self.served("again", proxy.endpoint) as broker:
            await made_again(broker)
            hint = self.hint("again")
            # A start that cannot tell leaves the question to the next.
            proxy.fail("deny", path="/t.metadata/")
            broker.start()
            broker.kill()
            proxy.heal()
            with self.assertRaisesRegex(AssertionError, "another stream of the same name"):
                broker.start()
            self.refused(broker, "flush", "t")
            self.assertEqual(self.hint("again"), hint)

    async def test_it_brings_back_no_erased_row_and_no_retention_however_many_rows_it_takes(self):
        with s3.FaultProxy(self.store.endpoint) as proxy, self.served("erased", proxy.endpoint) as broker:
            await broker.publish(10, 1)
            self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": 10}}), 200)
            self.assertEqual(call(broker, "PUT", "/v1/streams/t/retention", {"maxAgeS": 3600}), 200)
            await backed_up(broker)
            broker.start()
            self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": 2}}), 200)
            broker.stop()
            before = self.hint("erased"), self.hint("erased", "holes.json"), self.store.keys("tables", "erased/")
            put_back(broker)
            for words in ("flush", "t"), ("retain", "t", "--max-age", "1s"):
                self.refused(broker, *words)
            proxy.fail("deny")
            broker.start()
            await broker.publish(3, 10)
            proxy.heal()
            self.assertEqual(call(broker, "PUT", "/v1/streams/t/retention", {"maxAgeS": 1}), 503)
            broker.process.terminate()
            broker.process.wait(2 * PATIENCE)
            self.assertIn(OLDER, broker.log())
            self.assertEqual((self.hint("erased"), self.hint("erased", "holes.json"), self.store.keys("tables", "erased/")), before)

    async def test_no_command_goes_on_from_its_end_if_the_table_has_more_rows(self):
        with self.served("more") as broker:
            await backed_up(broker)
            broker.start()
            await broker.publish(3, 3)
            broker.stop()
            put_back(broker)
            (broker.home / "rows.ndjson").write_text('{"id":9}\n')
            for words in *ways_to_end(broker).values(), ("ingest", "t", broker.home / "rows.ndjson"):
                self.refused(broker, *words)
            self.assertEqual(json.loads(command(broker, "show", "t", "--json").stdout)["end_offset"], 4)

    async def test_a_restore_takes_the_place_of_nothing_that_is_not_the_stream(self):
        with self.served("taken") as broker, Served() as other:
            for each in broker, other:
                await each.publish(0, 3)
                each.stop()
            restore = "restore", "t", "--published", "s3://tables/taken"
            theirs = broker.home / "new/t/t/data/sealed/theirs.parquet"
            theirs.parent.mkdir(parents=True)
            theirs.write_text("rows")
            self.refused(broker, *restore, root=broker.home / "new", why="theirs.parquet is where it would keep its rows")
            for lost in *other.root.glob("journal.*"), *other.root.glob("lake.db*"):
                lost.unlink()
            self.refused(broker, *restore, root=other.root, why="that the journal does not have")
            theirs.unlink()
            self.done(broker, *restore, root=broker.home / "new")


if __name__ == "__main__":
    unittest.main()

"""What keeps rows from being deleted, or from coming back, holds also where the file that it goes by is damaged."""

import asyncio
import json
import shutil
import tempfile
from contextlib import closing
from pathlib import Path

import crafted
import s3
from api import Api
from disks import locked, unmounted
from served import EAGER, Served, offsets_of, until
from test_copies import BucketPlaces, document
from test_mover import s3_env, s3_head
from test_older import OLDER, Ended, backed_up, call, command, delete, put_back, undeclare

HINT = "t.metadata/version-hint.text"


async def deletable(broker: Served) -> None:
    """Leaves the stream served, with a table, and no longer declared."""
    await broker.publish(0, 3)
    broker.stop()
    undeclare(broker)
    broker.start()


def asked_to_delete(broker: Served) -> int:
    return call(broker, "DELETE", "/v1/streams/t", None)


def newest_version(table: Path) -> Path:
    return max(table.glob("metadata/*.metadata.json"))


def lose_documents(broker: Served) -> None:
    """At one stroke for a broker that runs: one that has read them would write the plain copy again."""
    versions = broker.root / "t/t.metadata"
    with locked(versions):
        (broker.root / "t/t.metadata.json").unlink()
        versions.rename(broker.home / "lost")


class Guards(Ended):
    def other(self, like: Served) -> Served:
        """A broker with the same streams and a data root of its own, which is not started."""
        other = Served()
        self.addCleanup(other.__exit__, None)
        other.env = like.env
        other.config.write_text(like.config.read_text().replace(f':{like.port}"', f':{other.port}"', 1))
        return other


class InDataRoot(Guards):
    async def taken_over(self) -> Served:
        """A broker that serves a stream whose table, in its data root, another one has restored and added to."""
        former = self.enterContext(Served())
        await former.publish(0, 3)
        former.stop()
        undeclare(former)
        heir = self.heir = self.other(former)
        self.done(heir, "restore", "t", "--published", f"file://{former.root}")
        heir.start()
        await heir.publish(3, 2)
        heir.stop()
        former.start()
        return former

    async def test_a_damaged_table_of_another_data_root_is_not_deleted(self):
        spoils = {
            "nothing": lambda table: None,
            "hint": lambda table: (table / "metadata/version-hint.text").write_text(""),
            "version": lambda table: newest_version(table).write_text(""),
            "format": lambda table: (last := newest_version(table)).write_text(json.dumps(json.loads(last.read_text()) | {"format-version": 4})),
        }
        for name, spoil in spoils.items():
            with self.subTest(name):
                former = await self.taken_over()
                spoil(former.table())
                self.assertEqual(asked_to_delete(former), 409)

    async def test_nor_is_a_sound_one_where_no_document_tells_of_it(self):
        spoils = {
            "lost": lose_documents,
            "damaged": lambda broker: [(broker.root / "t" / name).write_text("") for name in (HINT, "t.metadata.json")],
            "later": lambda broker: max(broker.root.glob("t/t.metadata/*.metadata.json")).write_text('{"streamcast_metadata": 4}'),
        }
        for name, spoil in spoils.items():
            with self.subTest(name):
                former = await self.taken_over()
                spoil(former)
                self.assertEqual(asked_to_delete(former), 503)

    async def test_a_damaged_table_of_its_own_is_deleted(self):
        with Served() as broker:
            await deletable(broker)
            newest_version(broker.table()).write_text("")
            delete(broker, "t")

    async def test_so_is_one_that_it_has_taken_back(self):
        broker = await self.taken_over()
        broker.stop()
        lose_documents(broker)
        for file in filter(Path.is_file, broker.root.iterdir()):
            file.unlink()
        self.done(broker, "restore", "t", "--published", f"file://{self.heir.root}")
        broker.start()
        newest_version(broker.table()).write_text("")
        self.assertEqual(asked_to_delete(broker), 202)

    async def test_a_stream_whose_directory_is_lost_is_deleted_in_the_way_that_is_told(self):
        with Served() as broker:
            await deletable(broker)
            (broker.root / "t").rename(broker.home / "lost")
            with closing(Api(broker.port)) as api:
                self.assertIn("start the broker again", api.call("DELETE", "/v1/streams/t", None, {}).json["error"]["message"])
            broker.kill()
            (broker.root / "t").mkdir(exist_ok=True)
            (broker.root / "t/any").touch()
            broker.start()
            delete(broker, "t")

    async def test_nothing_is_made_where_the_disk_of_a_stream_is_away(self):
        tables = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for published in "", f'published = "file://{tables}"':
            with self.subTest(published), Served(f"{EAGER}, snapshot_retention_s = 1", stream=published) as broker:
                await broker.publish(0, 3)
                await broker.comes_to("published", 4)
                mount, table = broker.root / "t", tables / "t/t" if published else broker.table()
                with unmounted(broker, mount, mount / "t.metadata", table / "metadata"):
                    # States expire, and the copy of the documents follows, every second.
                    await asyncio.sleep(2.5)

    async def test_a_damaged_hint_is_mended_in_the_way_that_is_told(self):
        with Served() as broker:
            await broker.publish(0, 3)
            broker.stop()
            hint = broker.table() / "metadata/version-hint.text"
            for text in "", hint.read_text()[:20], "00000-expired":
                hint.write_text(text)
                self.assertRegex(command(broker, "retire", "t").stderr, "version-hint.text is damaged: .*; delete it")
            hint.unlink()
            self.done(broker, "retire", "t")
            self.assertEqual(broker.published(), [1, 2, 3])


class Anywhere:
    """`served` gives a broker that publishes to `self.published`; `put` writes a file of the copy of its documents."""

    async def test_a_former_data_root_deletes_no_table_of_the_next_stream_whose_place_is_not_told(self):
        for is_damaged in False, True:
            with self.subTest(is_damaged=is_damaged), self.served() as former:
                await former.publish(0, 3)
                former.stop()
                heir, successor = self.other(former), self.other(former)
                undeclare(former)
                undeclare(heir)
                former.start()
                with former.cut_off(former.root / "t/t.metadata", *self.lockable_tables()):
                    self.done(heir, "restore", "t", "--published", self.published)
                    heir.start()
                    delete(heir, "t")
                    heir.stop()
                    successor.start()
                    await successor.publish(100, 2)
                    successor.stop()
                    if is_damaged:
                        self.spoil_claim(former)
                    before = self.files()
                delete(former, "t")
                self.assertEqual(self.files(), before)

    async def with_erasure_behind(self, broker: Served, hint: bool) -> None:
        """The copy knows of an erasure that the backup and the table lack. Without `hint`, that is empty."""
        await backed_up(broker)
        holes = {"streamcast_holes": 1, "stream_id": document(broker)["stream_id"], "holes": [[2, 3, 4], [4, 5, 4]], "erasures": [[4, 1, 1]]}
        self.put("t.metadata/holes.json", json.dumps(holes))
        if not hint:
            self.put(HINT, "")

    async def test_a_backup_takes_back_no_erasure_beside_a_damaged_hint(self):
        for hint in True, False:
            with self.subTest(hint=hint), self.served() as broker:
                await self.with_erasure_behind(broker, hint)
                put_back(broker)
                with self.assertRaisesRegex(AssertionError, OLDER):
                    broker.start()

    async def test_nor_does_a_restore_from_it(self):
        for hint in True, False:
            with self.subTest(hint=hint), self.served() as broker:
                await self.with_erasure_behind(broker, hint)
                shutil.rmtree(broker.root)
                self.done(broker, "restore", "t", "--published", f"file://{broker.home}/backup")
                broker.start()
                with closing(Api(broker.port)) as api:
                    self.assertEqual(api.get("/v1/streams/t").json["entryCount"], 2)

    async def test_a_backup_brings_back_no_retention_beside_a_damaged_hint(self):
        with self.served() as broker:
            self.assertEqual(call(broker, "PUT", "/v1/streams/t/retention", {"maxAgeS": 3600}), 200)
            await backed_up(broker)
            self.done(broker, "retain", "t", "--max-age", "none")
            self.put(HINT, "")
            put_back(broker)
            broker.start()
            self.assertNotIn("retention", document(broker))


class OnDisk(Anywhere, Guards):
    def served(self) -> Served:
        self.tables = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.published = f"file://{self.tables}"
        return Served(stream=f'published = "{self.published}"')

    def put(self, name: str, text: str) -> None:
        (copy,) = self.tables.glob("t/.documents-*")
        (copy / name).write_text(text)

    def spoil_claim(self, former: Served) -> None:
        (self.tables / "t/.claim").write_text("")
        # As the former data root leaves it if it is stopped just as it is about to write its copy.
        (tombstone,) = self.tables.glob("t/.deleted-*")
        shutil.copytree(former.home / "away/t/t.metadata", f"{tombstone}/t.metadata".replace(".deleted-", ".documents-"))

    def lockable_tables(self) -> list[Path]:
        return [self.tables / "t/t/metadata"]

    def files(self) -> list[Path]:
        return sorted(self.tables.glob("t/t/**/*"))

    async def test_a_stream_whose_documents_are_lost_does_not_count_as_deleted_while_it_has_a_table(self):
        with self.served() as broker:
            await deletable(broker)
            lose_documents(broker)
            self.assertEqual(asked_to_delete(broker), 503)
            broker.kill()
            (broker.root / "t/any").touch()
            away = (self.tables / "t").rename(self.tables / "away")
            self.refused(broker, "retain", "t", "--max-age", "none", why="mount it")
            away.rename(self.tables / "t")
            broker.start()
            delete(broker, "t")
            self.assertEqual(self.files(), [])

    async def test_a_restore_from_a_backup_gives_up_damaged_holes_beside_the_tables_only_when_told_to(self):
        with self.served() as broker:
            await backed_up(broker)
            self.put("t.metadata/holes.json", "")
            shutil.rmtree(broker.root)
            words = "restore", "t", "--published", f"file://{broker.home}/backup"
            self.assertRegex(command(broker, *words).stderr, "error: .*holes.json")
            self.done(broker, *words, "--table-alone")

    async def test_a_restore_makes_no_holes_of_rows_whose_list_of_manifests_is_cut(self):
        with self.served() as broker:
            await broker.publish(0, 3)
            broker.stop()
            shutil.rmtree(broker.root)
            (listed,) = self.tables.glob("t/t/metadata/snap-*")
            whole = listed.read_bytes()
            # The header and every block end with the same 16 bytes.
            listed.write_bytes(whole[: whole.index(whole[-16:]) + 16])
            words = "restore", "t", "--published", self.published
            self.refused(broker, *words, why=f"{listed.name} is damaged")
            # One bit, at which the library panics.
            listed.write_bytes(whole.replace(b'"manifest_file"', b'"manifest_fi,e"'))
            self.refused(broker, *words, why=f"{listed.name} is damaged")
            listed.write_bytes(whole)
            for path in listed, *self.tables.glob("t/t/metadata/*-m0.avro"):
                sound = path.read_bytes()
                for why, content in crafted.avro_files():
                    with self.subTest(why, file=path.name):
                        path.write_bytes(content)
                        self.refused(broker, *words, why=f"{path.name} is damaged: {why}")
                # As other programs write them.
                path.write_bytes(crafted.deflated(sound))
            self.assertIn("has 3 rows", command(broker, *words).stdout)

    async def test_a_footer_that_is_made_to_mislead_is_refused(self):
        with self.served() as broker:
            await broker.publish(0, 3)
            broker.stop()
            source, why = broker.home / "rows.parquet", "its footer is malformed, or nested too deeply"
            for content in crafted.parquet_files():
                with self.subTest(bytes=len(content)):
                    source.write_bytes(content)
                    self.refused(broker, "ingest", "t", source, why=why)
            # Nothing need be wrong with one that cannot be read without a key.
            source.write_bytes(b"PARE" + b"\xff" * 8 + (8).to_bytes(4, "little") + b"PARE")
            self.refused(broker, "ingest", "t", source, "--format", "parquet", why="it is encrypted")


class InBucket(BucketPlaces, Anywhere, Guards):
    def spoil_claim(self, former: Served) -> None:
        self.put(HINT, "")

    def lockable_tables(self) -> list[Path]:
        return []

    def files(self) -> list[str]:
        return sorted(self.store.keys("tables", f"{self.prefix}/"))

    async def test_a_plain_copy_that_a_former_data_root_writes_late_gives_it_no_place_back(self):
        for is_made_again in False, True:
            with self.subTest(is_made_again=is_made_again), self.served() as former:
                await former.publish(0, 3)
                former.stop()
                heir, successor = self.other(former), self.other(former)
                undeclare(former)
                undeclare(heir)
                late = (former.root / "t/t.metadata.json").read_text()
                with former.cut_off():
                    self.done(heir, "restore", "t", "--published", self.published)
                    heir.start()
                    delete(heir, "t")
                    heir.stop()
                    if is_made_again:
                        successor.start()
                        await successor.publish(100, 2)
                        successor.stop()
                        self.spoil_claim(former)
                    self.put("t.metadata.json", late)
                    before = self.files()
                # Only now: with a table that it has open it would upload a file before it finds out.
                former.start()
                if is_made_again:
                    delete(former, "t")
                else:
                    await former.publish(3, 1)
                    former.stop()
                    self.refused(former, "flush", "t", why="was deleted by the data root")
                self.assertEqual(self.files(), before)

    async def test_no_file_of_the_bucket_is_purged_by_way_of_a_disk_that_is_away(self):
        with self.served() as broker:
            await broker.publish(0, 3)
            broker.stop()
            self.done(broker, "flush", "t", "--evict")
            broker.start()
            mount = broker.root / "t"
            with unmounted(broker, mount, mount / "t.metadata"):
                self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": 1}}), 200)
                until(lambda: "mount its disk" in broker.log() or any(mount.iterdir()), "nothing comes of the erasure")
            until(lambda: offsets_of(f"{self.published}/t/t", self.store.pyiceberg()) == [1, 3], "the row stays in the table")

    async def test_a_listing_that_does_not_come_to_its_end_fails(self):
        with self.served() as former, s3.FaultProxy(self.store.endpoint) as proxy:
            await former.publish(0, 3)
            former.stop()
            heir = self.other(former)
            heir.config.write_text(heir.config.read_text().replace(self.store.endpoint, proxy.endpoint))
            for fault, why in [("circle", "token has come twice"), ("dead_end", "without a continuation token")]:
                with self.subTest(fault):
                    proxy.heal()
                    proxy.fail(fault, path="list-type=2")
                    self.refused(heir, "restore", "t", "--published", self.published, why=why)


class Answers(Guards):
    async def test_an_answer_of_a_bucket_is_not_believed_how_long_it_is(self):
        with s3.FaultProxy("http://127.0.0.1:1") as proxy:
            proxy.fail("boast")
            broker = Served(head=s3_head(proxy.endpoint), env=s3_env())
            self.addCleanup(broker.__exit__, None)
            self.refused(broker, "restore", "t", "--published", "s3://tables/p", why="the answer has over 8 MiB")

"""A data root that was found to be an older copy stays one, though it has given out as many offsets as it lacked."""

import json
import re
import shutil
import sqlite3
import tempfile
import unittest
from contextlib import closing
from pathlib import Path

import s3
from disks import unmounted
from served import EAGER, PATIENCE, Served, failing, offsets_of, received, until
from test_copies import document
from test_mover import Case, WithBucket, s3_env, s3_head
from test_older import OLDER, backed_up, call, command, killed_at, put_back, ways_to_end

ONLY_SEALING = "flush_every_s = 0.2, seal_every_s = 0.05, publish_every_s = 3600"


def end(broker: Served) -> None:
    """Whatever it could not publish."""
    broker.process.terminate()
    broker.process.wait(2 * PATIENCE)


async def sealed_later(broker: Served) -> None:
    """After the backup the row at offset 4 is sealed, and the broker is killed."""
    await backed_up(broker)
    broker.start()
    await broker.publish(3, 1)
    await broker.comes_to("sealed", 5)
    broker.kill()


async def set_back_in_place(broker: Served) -> None:
    """The table has the rows at offsets 4 and 5. The data root lacks them, and its files are still the same ones."""
    await backed_up(broker)
    broker.start()
    await broker.publish(3, 2)
    broker.stop()
    shutil.copytree(broker.home / "backup", broker.root, dirs_exist_ok=True)


async def without_logs(broker: Served) -> None:
    """Both databases lose the row at offset 4, which is sealed."""
    await sealed_later(broker)
    for name in "journal.db", "lake.db":
        (broker.root / f"{name}-wal").unlink()
        shutil.copy(broker.home / "backup" / name, broker.root)


class FoundOlder(WithBucket, Case):
    def published(self) -> tuple:
        """The offsets in the table, and the holes."""
        holes = self.store.client().get_object(Bucket="tables", Key="older/t/t.metadata/holes.json")["Body"].read()
        return offsets_of("s3://tables/older/t/t", self.store.pyiceberg()), holes

    async def test_it_brings_back_no_erased_row_when_it_is_started_again(self):
        with s3.FaultProxy(self.store.endpoint) as proxy:
            with Served(head=s3_head(proxy.endpoint), stream='published = "s3://tables/older"', env=s3_env()) as broker:
                await backed_up(broker)
                broker.start()
                self.assertEqual(call(broker, "POST", "/v1/streams/t/erasures", {"where": {"id": [0, 1, 2]}}), 200)
                broker.stop()
                before = self.published()
                put_back(broker)
                proxy.fail("deny")
                broker.start()
                await broker.publish(3, 10)
                proxy.heal()
                end(broker)
                self.assertIn(OLDER, broker.log())
                told = broker.log().count(OLDER)
                with self.assertRaises(AssertionError):
                    broker.start()
                self.assertGreater(broker.log().count(OLDER), told)
                # Nor when the note of that cannot be read, as for want of a descriptor.
                note = broker.root / "t/t.behind"
                note.unlink()
                note.symlink_to(note.name)
                self.assertRaisesRegex(AssertionError, "cannot read .*t.behind", broker.start)
                self.assertEqual(self.published(), before)

    async def test_a_start_that_was_refused_is_refused_again_while_the_bucket_is_away(self):
        with s3.FaultProxy(self.store.endpoint) as proxy:
            with Served(head=s3_head(proxy.endpoint), stream='published = "s3://tables/away"', env=s3_env()) as broker:
                await backed_up(broker)
                broker.start()
                await broker.publish(3, 2)
                broker.stop()
                shutil.copytree(broker.root, broker.home / "later")
                put_back(broker)
                with self.assertRaisesRegex(AssertionError, OLDER):
                    broker.start()
                proxy.fail("deny")
                with self.assertRaisesRegex(AssertionError, "cannot be asked now"):
                    broker.start()
                # Also when the disk does not tell whether that is noted.
                self.assertRaises(AssertionError, broker.start, failing(broker.root / "t/t.behind"))
                proxy.heal()
                shutil.copytree(broker.home / "later", broker.root, dirs_exist_ok=True)
                broker.start()
                self.assertFalse((broker.root / "t/t.behind").exists())

    async def test_a_refusal_by_the_wrong_bucket_is_forgotten_also_by_a_stream_that_has_no_table_yet(self):
        served = lambda endpoint: Served(head=s3_head(endpoint), stream='published = "s3://tables/moved"', env=s3_env())
        with s3.Server("tables") as wrong, s3.FaultProxy(self.store.endpoint) as proxy:
            with served(wrong.endpoint), served(proxy.endpoint) as broker:
                broker.stop()
                # As on another machine.
                shutil.copytree(broker.root, broker.home / "backup")
                put_back(broker)
                right = broker.config.read_text()
                broker.config.write_text(right.replace(proxy.endpoint, wrong.endpoint))
                with self.assertRaisesRegex(AssertionError, "another stream of the same name"):
                    broker.start()
                broker.config.write_text(right)
                broker.start()
                await broker.publish(0, 3)
                broker.stop()
                proxy.fail("deny")
                broker.start()

    async def test_one_that_is_copied_over_the_data_root_deletes_no_later_file(self):
        with Served(ONLY_SEALING, s3_head(self.store.endpoint), 'published = "s3://tables/over"', s3_env()) as broker:
            await sealed_later(broker)
            (later,) = broker.root.glob("t/t/data/sealed/4-*.parquet")
            shutil.copytree(broker.home / "backup", broker.root, dirs_exist_ok=True)
            self.assertRaisesRegex(AssertionError, f"{later.name} has offsets up to 4.*{OLDER}", broker.start)
            self.assertIn(OLDER, command(broker, "flush", "t").stderr)
            # The name of a merged one does not tell, and it may not be readable just then.
            later = later.rename(later.with_name("1-00000000.parquet"))
            self.assertRaisesRegex(AssertionError, later.name, broker.start, failing(later, "openat", "EMFILE"))
            # As a load leaves it that is cut off.
            unfinished = later.rename(f"{later}.tmp")
            broker.start()
            self.assertFalse(unfinished.exists())

    async def test_accepting_a_loss_deletes_no_sealed_file_of_a_stream_that_was_restored_elsewhere(self):
        with Served(ONLY_SEALING, s3_head(self.store.endpoint), 'published = "s3://tables/elsewhere"', s3_env()) as broker:
            await without_logs(broker)
            (later,) = broker.root.glob("t/t/data/sealed/4-*.parquet")
            restored = command(broker, "restore", "t", "--published", "s3://tables/elsewhere", root=broker.home / "new")
            self.assertEqual(restored.returncode, 0, restored)
            self.assertIn(f"{later.name} has rows", command(broker, "accept-loss").stderr)

    async def test_a_restore_in_its_place_ends_that(self):
        with s3.FaultProxy(self.store.endpoint) as proxy:
            with Served(head=s3_head(proxy.endpoint), stream='published = "s3://tables/empty"', env=s3_env()) as broker:
                broker.stop()
                shutil.copytree(broker.root, broker.home / "backup")
                broker.start()
                await broker.publish(0, 3)
                broker.stop()
                put_back(broker)
                proxy.fail("deny")
                broker.start()
                proxy.heal()
                until((broker.root / "t/t.behind").exists, "it is not found out")
                # The note is not written again where the disk of the stream is away.
                with unmounted(broker, broker.root / "t"):
                    failures = lambda: broker.metrics()["streamcast_stream_table_errors_total"]
                    before = failures()
                    # One of each of two tasks may have been under way.
                    until(lambda: failures() >= before + 3, "it is not found out again")
                end(broker)
                self.assertEqual(command(broker, "restore", "t", "--published", "s3://tables/empty").returncode, 0)
                broker.start()
                await broker.publish(3, 1)
                broker.stop()
                self.assertEqual(len(offsets_of("s3://tables/empty/t/t", self.store.pyiceberg())), 4)

    async def test_a_copy_stays_one_that_has_taken_a_row_while_its_bucket_was_away(self):
        with s3.FaultProxy(self.store.endpoint) as proxy:
            with Served(head=s3_head(proxy.endpoint), stream='published = "s3://tables/still"', env=s3_env()) as broker:
                self.assertEqual(call(broker, "PUT", "/v1/streams/t/retention", {"maxAgeS": 3600}), 200)
                await backed_up(broker)
                self.assertEqual(command(broker, "retain", "t", "--max-age", "none").returncode, 0)
                put_back(broker)
                proxy.fail("deny")
                broker.start()
                await broker.publish(3, 1)
                broker.kill()
                proxy.heal()
                broker.start()
                broker.stop()
                self.assertNotIn("retention", document(broker))


class CopiedOver(Case):
    """A backup is copied over a data root that has its tables in it."""

    async def test_it_is_refused_over_rows_that_are_sealed_and_not_published(self):
        with Served(ONLY_SEALING) as broker:
            await sealed_later(broker)
            (later,) = broker.table().glob("data/sealed/4-*.parquet")
            shutil.copytree(broker.home / "backup", broker.root, dirs_exist_ok=True)
            self.assertRaisesRegex(AssertionError, f"{later.name} has offsets up to 4.*{OLDER}", broker.start)
            new = broker.home / "new"
            self.assertEqual(command(broker, "restore", "t", "--published", f"file://{broker.root}", root=new).returncode, 0)
            self.assertEqual(command(broker, "flush", "t", root=new).returncode, 0)
            # Files beside a table that is another's by now tell nothing of the former data root.
            broker.start()

    async def test_it_is_refused_after_a_migration_and_a_restore_finds_the_later_log(self):
        # Only the mark on the old table tells, or only the new table.
        for step, later in (None, 0), ("document committed", 2):
            with self.subTest(step), Served() as broker:
                broker.config.write_text(re.sub("schema = .*", "durable = true", broker.config.read_text()))
                await backed_up(broker)
                migrate = ways_to_end(broker)["migrate"]
                if step:
                    killed_at(broker, step, *migrate)
                    broker.start()
                    await broker.publish(3, later)
                    broker.stop()
                else:
                    # The version that this leaves is not to be taken for a migration.
                    killed_at(broker, "document: version written", *migrate)
                    self.assertEqual(command(broker, *migrate).returncode, 0)
                shutil.copytree(broker.home / "backup", broker.root, dirs_exist_ok=True)
                self.assertRaisesRegex(AssertionError, OLDER, broker.start)
                self.assertIn(OLDER, command(broker, *migrate).stderr)
                done = command(broker, "restore", "t", "--published", f"file://{broker.root}", root=broker.home / "new")
                self.assertIn(f"t-v2 has {later} rows", done.stdout, done)

    async def test_what_was_erased_in_the_later_log_stays_erased(self):
        with Served() as broker:
            broker.config.write_text(re.sub("schema = .*", "durable = true", broker.config.read_text()))
            await backed_up(broker)
            self.assertEqual(command(broker, *ways_to_end(broker)["migrate"]).returncode, 0)
            broker.start()
            await broker.publish(3, 3)
            broker.stop()
            # As an erasure leaves it that is not purged yet. The backup has no such file.
            holes = {"streamcast_holes": 1, "stream_id": document(broker)["stream_id"], "holes": [[5, 6, 7], [7, 8, 7]], "erasures": [[7, 1, 1]]}
            (broker.root / "t/t.metadata/holes.json").write_text(json.dumps(holes))
            shutil.copytree(broker.home / "backup", broker.root, dirs_exist_ok=True)
            done = command(broker, "restore", "t", "--published", f"file://{broker.root}", root=broker.home / "new")
            self.assertIn("t-v2 has 3 rows", done.stdout, done)
            broker.config.write_text(broker.config.read_text().replace('root = "root"', 'root = "new"'))
            broker.start()
            async with broker.subscriber("?offset=4") as (peer, _):
                self.assertEqual(await received(peer, 2), [(4, 3), (6, 5)])


class WithoutLogs(Case):
    async def test_accepting_the_loss_deletes_no_sealed_file_that_the_catalog_has_lost(self):
        with Served(ONLY_SEALING) as broker:
            await without_logs(broker)
            (later,) = broker.table().glob("data/sealed/4-*.parquet")
            self.assertIn(f"{later.name} has rows", command(broker, "accept-loss").stderr)
            later.rename(broker.home / later.name)
            self.assertIn(f"the next row gets {5 + 2**40}", command(broker, "accept-loss").stdout)


class CutOff(Case):
    async def test_the_file_of_a_load_is_no_later_one_after_a_start_without_its_disk(self):
        with tempfile.TemporaryDirectory() as mount, Served(stream=f'published = "file://{mount}"') as broker:
            await broker.publish(0, 3)
            broker.stop()
            (broker.home / "rows.ndjson").write_text('{"id":3}\n')
            env, broker.env = broker.env, broker.env | {"STREAMCAST_STEPS": "1"}
            self.assertEqual(command(broker, "ingest", "t", broker.home / "rows.ndjson").returncode, -9)
            broker.env = env
            (left,) = Path(mount).glob("t/t/data/ingested/4-*.parquet")
            away = Path(mount, "t").rename(broker.home / "away")
            broker.start()
            broker.kill()
            away.rename(Path(mount, "t"))
            broker.start()
            self.assertFalse(left.exists())


class Snapshot(Case):
    async def test_one_that_starts_without_the_disk_of_its_tables_is_found_out_when_that_comes(self):
        with tempfile.TemporaryDirectory() as tables, Served(stream=f'published = "file://{tables}"') as broker:
            await set_back_in_place(broker)
            with unmounted(broker, Path(tables)):
                broker.start()
                await broker.publish(5, 3)
            until((broker.root / "t/t.behind").exists, "it is not found out")
            broker.kill()
            self.assertRaisesRegex(AssertionError, OLDER, broker.start)
            self.assertEqual(offsets_of(f"{tables}/t/t"), [1, 2, 3, 4, 5])

    async def test_it_is_found_out_by_rows_that_were_only_sealed_as_well(self):
        with tempfile.TemporaryDirectory() as tables, Served(ONLY_SEALING, stream=f'published = "file://{tables}"') as broker:
            await sealed_later(broker)
            (later,) = Path(tables).glob("t/t/data/sealed/4-*.parquet")
            shutil.copytree(broker.home / "backup", broker.root, dirs_exist_ok=True)
            broker.config.write_text(broker.config.read_text().replace(ONLY_SEALING, EAGER))
            with unmounted(broker, Path(tables)):
                broker.start()
                await broker.publish(4, 3)
            until((broker.root / "t/t.behind").exists, "it is not found out")
            broker.kill()
            (broker.home / "log").unlink()
            self.assertRaisesRegex(AssertionError, f"{later.name} has offsets up to 4.*{OLDER}", broker.start)
            self.assertEqual(offsets_of(f"{tables}/t/t"), [1, 2, 3])

    async def test_one_that_such_rows_have_refused_does_not_start_without_their_disk(self):
        with tempfile.TemporaryDirectory() as tables, Served(ONLY_SEALING, stream=f'published = "file://{tables}"') as broker:
            await sealed_later(broker)
            (later,) = Path(tables).glob("t/t/data/sealed/4-*.parquet")
            put_back(broker)
            self.assertRaisesRegex(AssertionError, OLDER, broker.start)
            with unmounted(broker, Path(tables)):
                self.assertRaisesRegex(AssertionError, "may be a copy.*mount its disk", broker.start)
            later.rename(broker.home / later.name)
            broker.start()
            self.assertFalse((broker.root / "t/t.behind").exists())

    async def test_files_that_are_gathered_before_the_table_can_be_read_are_no_later_ones(self):
        with Served() as broker:
            await broker.publish(0, 3)
            broker.stop()
            versions = {path: path.read_bytes() for path in broker.table().glob("metadata/*.json")}
            for path in versions:
                path.write_bytes(b"{")
            broker.start()
            for first in 3, 4:
                await broker.publish(first, 1)
                await broker.comes_to("sealed", first + 2)
            until(lambda: broker.metrics()["streamcast_stream_merged_files_total"], "nothing is gathered")
            for path, whole in versions.items():
                path.write_bytes(whole)
            broker.stop()
            self.assertEqual(offsets_of(str(broker.table())), [1, 2, 3, 4, 5])

    async def test_one_whose_file_of_ends_is_replaced_by_a_copy_waits_for_that_disk(self):
        with tempfile.TemporaryDirectory() as tables, Served(stream=f'published = "file://{tables}"') as broker:
            await set_back_in_place(broker)
            shutil.copy2(broker.root / "journal.ends", broker.root / "ends").rename(broker.root / "journal.ends")
            with unmounted(broker, Path(tables)):
                for _ in "by hand", "by the service manager":
                    self.assertRaisesRegex(AssertionError, "may be a copy.*mount its disk", broker.start)
            self.assertRaisesRegex(AssertionError, OLDER, broker.start)

    async def test_one_from_the_middle_of_a_seal_deletes_no_file_that_the_table_names_by_now(self):
        with tempfile.TemporaryDirectory() as tables, Served("flush_every_s = 0", stream=f'published = "file://{tables}"') as broker:
            await backed_up(broker)
            self.assertEqual(command(broker, "flush", "t").returncode, 0)
            put_back(broker)
            (named,) = Path(tables).glob("t/t/data/sealed/*.parquet")
            left = shutil.copy(named, named.with_name("1-4-left.parquet"))
            with closing(sqlite3.connect(broker.root / "lake.db")) as catalog, catalog:
                catalog.executemany("INSERT INTO intents VALUES (?, 1, 'sealed', 1, 4, NULL, 0)", [(str(named),), (str(left),)])
            # Nor does a broker that seals while the table cannot be asked.
            manifests = {path: path.read_bytes() for path in Path(tables).glob("t/t/metadata/*.avro")}
            for path in manifests:
                path.write_bytes(b"damaged")
            broker.config.write_text(broker.config.read_text().replace("flush_every_s = 0", "flush_every_s = 0.2, seal_every_s = 0.05"))
            broker.start()
            await broker.comes_to("sealed", 4)
            broker.kill()
            self.assertEqual(command(broker, "retain", "t", "--max-age", "none").returncode, 0)
            self.assertTrue(named.exists())
            for path, whole in manifests.items():
                path.write_bytes(whole)
            self.assertEqual(command(broker, "flush", "t").returncode, 0)
            self.assertEqual((named.exists(), Path(left).exists()), (True, False))
            self.assertEqual(offsets_of(f"{tables}/t/t"), [1, 2, 3])


class Exchanged(Case):
    async def test_a_file_that_is_no_database_does_not_get_the_log_of_a_crash(self):
        for name in "lake.db", "registry.db":
            with self.subTest(name), Served("flush_every_s = 0", "[registry]") as broker:
                # So that the log does not have the first page, by which the file is judged.
                broker.stop()
                broker.start()
                self.assertEqual(broker.remote("create", "s", "--schema", broker.id_schema()), 0)
                broker.kill()
                log = broker.root / f"{name}-wal"
                commits = log.read_bytes()
                self.assertTrue(commits)
                (broker.root / name).write_bytes(b"junk" * 10)
                self.assertRaisesRegex(AssertionError, f"{name}.* (no|not a) database", broker.start)
                self.assertTrue(log.read_bytes() == commits, "the log is not as the crash has left it")


class Former(Case):
    async def test_nothing_fails_for_a_retired_stream_whose_table_another_data_root_has_taken(self):
        with Served() as broker:
            await broker.publish(0, 3)
            broker.stop()
            self.assertEqual(command(broker, "retire", "t").returncode, 0)
            restore = "restore", "t", "--revive", "--published", f"file://{broker.root}"
            self.assertEqual(command(broker, *restore, root=broker.home / "new").returncode, 0)
            due = broker.root / "t/due.parquet"
            due.touch()
            with closing(sqlite3.connect(broker.root / "lake.db")) as catalog, catalog:
                catalog.execute("INSERT INTO trash VALUES (?, 1, 0)", (due.as_uri(),))
            broker.start()
            # Of a retired stream only the pass that purges deletes it, and a stop waits for that to end.
            until(lambda: not due.exists(), "no pass has begun")
            broker.stop()
            self.assertNotIn("purging failed", broker.log())


if __name__ == "__main__":
    unittest.main()

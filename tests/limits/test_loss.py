"""A journal that has lost acknowledged rows: the start is refused, and `accept-loss` goes on behind them."""

import asyncio
import itertools
import json
import os
import re
import shutil
import signal
import sqlite3
import subprocess
import unittest
from contextlib import closing, suppress

from broker import ADAPTER, PATIENCE_S, A, Broker, Case, Closed, StartFailed, eventually, http, row, rows, stream
from test_commands import declare
from test_places import WIDER, schema_file

FENCE = 1 << 40


async def flushed(broker: Broker) -> None:
    await broker.stop()
    broker.tool("flush", "r")


def cleaning_often(**more) -> Broker:
    broker = Broker(stream("r", A))
    broker.config["maintenance"] = {"clean_every": 0.05} | more
    return broker


def remote(broker: Broker, *words) -> str:
    command = [ADAPTER.program(), "remote", "--broker", f"http://127.0.0.1:{broker.port}", *words]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


async def purged(broker: Broker, within_s: float) -> bool:
    """Whether the last erasure is said to be purged in that time."""
    for _ in range(int(within_s * 20)):
        if json.loads((await http(broker.port, "GET", "/v1/streams/r/erasures")).text)["erasures"][0]["purgedAt"]:
            return True
        await asyncio.sleep(0.05)
    return False


async def erase(broker: Broker, number: int) -> None:
    await http(broker.port, "POST", "/v1/streams/r/erasures", body=json.dumps({"where": {"id": number}}).encode())
    await eventually(lambda: list(broker.root.glob("r/**/*holes.json")), "the document of holes")


async def kept(broker: Broker) -> list:
    return [(offset, found["id"]) for offset, _, found in await broker.log_of("r")]


class Loss(Case):
    async def test_a_stream_that_was_made_within_the_lost_commits_is_told_of(self):
        async with Broker(stream("r", A)) as broker:
            await broker.stop()
            earlier = shutil.copy(broker.root / "journal.db", broker.home)
            await broker.start()
            self.assertEqual((await http(broker.port, "POST", "/v1/streams", body=b'{"name":"notes"}')).code, 201)
            self.assertNotIn("that the journal does not have", broker.log_path.read_text())
            await broker.stop()
            shutil.copy(earlier, broker.root)
            told = subprocess.run([ADAPTER.program(), "accept-loss", "--root", broker.root], capture_output=True, text=True, check=True)
            self.assertRegex(told.stderr, "notes.* that the journal does not have")
            await broker.start()
            await eventually(lambda: re.search("notes.* that the journal does not have", broker.log_path.read_text()), "the warning")

    async def test_a_journal_of_an_earlier_stream_of_the_name_takes_no_files_from_the_later_one(self):
        async with Broker(stream("r", A)) as broker:
            broker.config["streams"] = [stream("r", WIDER, migrate=True)]
            await broker.restart()
            await broker.stop()
            earlier = shutil.copy(broker.root / "journal.db", broker.home / "earlier")
            shutil.rmtree(broker.root)
            await broker.start()
            await broker.publish("r", rows(1, 3))
            await flushed(broker)
            right = shutil.copy(broker.root / "journal.db", broker.home / "right")
            shutil.copy(earlier, broker.root / "journal.db")
            broker.config["streams"] = []
            with self.assertRaisesRegex(StartFailed, "stream_id"):
                await broker.start()
            shutil.copy(right, broker.root / "journal.db")
            await broker.start()
            self.assertEqual(await kept(broker), [(1, 1), (2, 2), (3, 3)])

    async def test_offsets_of_lost_rows_are_not_given_out_again(self):
        async with Broker(stream("r", A), stream("whole", A)) as broker:
            await broker.publish("r", rows(1, 3))
            await broker.publish("whole", row(1))
            await broker.stop()
            earlier = shutil.copy(broker.root / "journal.db", broker.home)
            with closing(sqlite3.connect(earlier)) as journal:
                journal.executescript("ALTER TABLE marks DROP run; PRAGMA user_version = 6")
            # These get into a file, and the next are in the journal alone.
            await broker.start()
            await broker.publish("r", rows(4, 2))
            await flushed(broker)
            await broker.start()
            await broker.publish("r", rows(6, 4))
            broker.kill()
            (broker.root / "journal.db-wal").unlink()
            shutil.copy(earlier, broker.root)

            with self.assertRaisesRegex(StartFailed, r"offsets 4 to 9 of stream .*accept-loss"):
                await broker.start()
            # Not even its format is raised: that commit would be laid over the right file, if that were put back.
            self.assertEqual([log.name for log in broker.root.glob("journal.db-wal") if log.stat().st_size], [])
            self.assertEqual(broker.tool("accept-loss"), f"r: offsets 6 to 9 are given up; the next row gets {10 + FENCE}\n")
            self.assertEqual(broker.tool("accept-loss"), "no stream that the journal knows has lost rows\n")

            await broker.start()
            self.assertEqual((await broker.metrics())['streamcast_stream_unpublished_rows{stream="r"}'], 0)
            self.assertEqual(await broker.publish("r", row(10)), [{"ok": [10 + FENCE]}])
            self.assertEqual(await broker.publish("whole", row(2)), [{"ok": [2]}])
            with self.assertRaisesRegex(Closed, f'evicted.*"earliest":{10 + FENCE}'):
                await broker.attach("r", "?offset=8")
            await broker.restart()
            self.assertEqual(await kept(broker), [(1, 1), (2, 2), (3, 3), (4, 4), (5, 5), (10 + FENCE, 10)])
            await broker.stop()
            self.assertIn("6 rows are published", broker.tool("flush", "r"))

    async def test_a_loss_is_noticed_though_the_ends_could_not_be_noted_for_a_while(self):
        async with Broker(stream("r", A)) as broker:
            await broker.stop()
            earlier, ends = shutil.copy(broker.root / "journal.db", broker.home), broker.root / "journal.ends"
            # As when there is no room, or no descriptor.
            aside = ends.rename(broker.home / "ends")
            ends.mkdir()
            await broker.start()
            await broker.publish("r", row(1))
            ends.rmdir()
            aside.rename(ends)
            # It is tried again after a second.
            await asyncio.sleep(1.1)
            await broker.publish("r", row(2))
            broker.kill()
            (broker.root / "journal.db-wal").unlink()
            shutil.copy(earlier, broker.root)
            with self.assertRaisesRegex(StartFailed, r"offsets 1 to 2 of stream .*accept-loss"):
                await broker.start()

    async def test_an_orderly_stop_leaves_every_database_whole_in_its_file(self):
        async with Broker(stream("r", A), registry={}) as broker:
            await broker.publish("r", rows(1, 3))
            remote(broker, "create", "m", "--schema", schema_file(broker, A))
            await broker.stop()
            self.assertEqual([log.name for log in broker.root.glob("*-wal") if log.stat().st_size], [])

            # A backup of it gets nothing from the logs that a crash has left where it is put back.
            backup = shutil.copytree(broker.root, broker.home / "backup")
            await broker.start()
            await broker.publish("r", rows(4, 3))
            remote(broker, "create", "n", "--schema", schema_file(broker, A))
            broker.kill()
            shutil.copytree(backup, broker.root, dirs_exist_ok=True)
            self.assertEqual([log.name for log in broker.root.glob("*-wal") if log.stat().st_size], [])
            await broker.start()
            self.assertEqual(await kept(broker), [(1, 1), (2, 2), (3, 3)])

            # Nor does a command leave commits that would be laid over a file that is put back.
            await broker.stop()
            broker.tool("migrate", "r", "--schema", schema_file(broker, WIDER))
            self.assertEqual([log.name for log in broker.root.glob("*-wal") if log.stat().st_size], [])

    async def test_a_log_that_is_deleted_under_a_broker_is_saved_by_a_stop(self):
        for name in "journal.db-wal", "lake.db-wal", "registry.db-wal":
            with self.subTest(name):
                async with Broker(stream("r", A), registry={}) as broker:
                    self.assertEqual(await broker.publish("r", rows(1, 3)), [{"ok": [1, 2, 3]}])
                    (broker.root / name).unlink()
                    await eventually(lambda: broker.process.poll() is not None, "it serves on")
                    self.assertEqual(broker.process.returncode, 1)
                    self.assertIn(f"{name} was deleted, emptied or replaced", broker.log_path.read_text())
                    await broker.start()
                    self.assertEqual(await kept(broker), [(1, 1), (2, 2), (3, 3)])

    async def test_a_file_that_is_emptied_under_a_broker_ends_it_and_does_not_spoil_the_other(self):
        for name, refusal in ("journal.db-wal", "offsets 4 to .*accept-loss"), ("journal.db", "missing or empty"):
            with self.subTest(name):
                async with Broker(stream("r", A)) as broker:
                    await broker.publish("r", rows(1, 3))
                    await broker.restart()
                    # Keeps the log out of the file, however slow the test is.
                    with closing(sqlite3.connect(f"file:{broker.root}/journal.db?mode=ro", uri=True)) as reader:
                        reader.executescript("BEGIN; SELECT * FROM sqlite_schema")
                        await broker.publish("r", rows(4, 300))
                        os.truncate(broker.root / name, 0)
                    # Each pause in the commits has the log moved, unless that is still under way.
                    async with asyncio.timeout(PATIENCE_S):
                        while broker.process.poll() is None:
                            with suppress(Closed, OSError):
                                await broker.publish("r", row(304))
                            await asyncio.sleep(0.5)
                    self.assertEqual(broker.process.returncode, 1)
                    self.assertIn(f"{name} was emptied", broker.log_path.read_text())
                    with self.assertRaisesRegex(StartFailed, refusal):
                        await broker.start()

    async def test_nothing_is_committed_to_a_log_that_was_emptied_and_its_database_stays_whole(self):
        for name in "journal.db", "lake.db", "registry.db":
            with self.subTest(name):
                async with Broker(stream("r", A), registry={}) as broker:
                    with closing(sqlite3.connect(f"file:{broker.root / name}?mode=ro", uri=True)) as reader:
                        reader.executescript("BEGIN; SELECT * FROM sqlite_schema")
                        # This takes commits in each of the three.
                        remote(broker, "create", "m", "--schema", schema_file(broker, A))
                        os.truncate(broker.root / f"{name}-wal", 0)
                        await asyncio.sleep(0.02)  # Longer than the journal goes without a look.
                        with self.assertRaises((OSError, EOFError)):
                            await declare(broker, "n", A)
                            await http(broker.port, "POST", "/v1/streams", body=b'{"name":"o"}')
                    await eventually(lambda: broker.process.poll() is not None, "it serves on")
                    self.assertEqual(broker.process.returncode, 1)
                    self.assertIn(f"{name}-wal was emptied", broker.log_path.read_text())
                    with closing(sqlite3.connect(broker.root / name)) as database:
                        self.assertEqual(database.execute("PRAGMA integrity_check").fetchall(), [("ok",)])

    async def test_a_catalog_that_is_emptied_under_a_broker_stops_it_with_all_rows_in_their_table(self):
        broker = cleaning_often()
        tables = broker.config["streams"][0]["published"] = f"file://{broker.home}/tables"
        async with broker:
            await broker.publish("r", rows(1, 3))
            os.truncate(broker.root / "lake.db", 0)
            await eventually(lambda: broker.process.poll() is not None, "it serves on")
            self.assertEqual(broker.process.returncode, 1)
            self.assertIn("lake.db was deleted, emptied or replaced", broker.log_path.read_text())
            self.assertIn("if the next start is refused", broker.log_path.read_text())
            shutil.rmtree(broker.root)
            self.assertIn("has 3 rows", broker.tool("restore", "r", "--published", tables))

    async def test_a_damaged_catalog_is_refused_with_the_way_out(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", rows(1, 3))
            await broker.stop()
            (broker.root / "lake.db").write_bytes(bytes(4096))
            with self.assertRaisesRegex(StartFailed, "lake.db: .* move the file and its -wal away"):
                await broker.start()
            for name in "lake.db", "lake.db-wal":
                (broker.root / name).unlink(missing_ok=True)
            await broker.start()
            self.assertEqual(await kept(broker), [(1, 1), (2, 2), (3, 3)])

    async def test_a_start_without_the_catalog_takes_no_later_row_for_the_first(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", row(1))
            await flushed(broker)
            versions = broker.root / "r/r.metadata"
            unstamped = shutil.copytree(versions, broker.home / "versions")
            await broker.start()
            await broker.publish("r", row(2))
            await broker.stop()
            # As if both rows had come in the first run.
            shutil.rmtree(versions)
            unstamped.rename(versions)
            right = (broker.root / "lake.db").rename(broker.home / "lake.db")
            with self.assertRaisesRegex(StartFailed, "that lake.db does not know"):
                await broker.start()
            right.replace(broker.root / "lake.db")
            await broker.start()
            document = json.loads((broker.root / "r/r.metadata.json").read_text())
            self.assertEqual(document["live_log"]["start_ts"], (await broker.log_of("r"))[0][1])

            # Nor does a command that writes a lost document anew.
            await broker.stop()
            shutil.rmtree(versions)
            (broker.root / "r/r.metadata.json").unlink()
            broker.tool("flush", "r")
            anew = json.loads((broker.root / "r/r.metadata.json").read_text())
            self.assertEqual(anew["live_log"]["start_ts"], document["live_log"]["start_ts"])

    async def test_a_deleted_log_is_saved_though_somebody_reads_or_the_stop_comes_first(self):
        for name, way in itertools.product(("journal.db", "lake.db", "registry.db"), ("read", "stopped")):
            with self.subTest(name, way=way):
                async with Broker(stream("r", A), registry={}) as broker:
                    reader = self.enterContext(closing(sqlite3.connect(f"file:{broker.root / name}?mode=ro", uri=True)))
                    if way == "read":
                        reader.executescript("BEGIN; SELECT * FROM sqlite_schema")
                    await broker.publish("r", rows(1, 3))
                    remote(broker, "create", "m", "--schema", schema_file(broker, A))
                    (broker.root / f"{name}-wal").unlink()
                    if way == "read":
                        await eventually(lambda: "cannot be saved until" in broker.log_path.read_text(), "it does not wait")
                    else:
                        broker.signal(signal.SIGTERM)
                    reader.close()
                    await eventually(lambda: broker.process.poll() is not None, "it serves on")
                    await broker.start()
                    self.assertEqual(await kept(broker), [(1, 1), (2, 2), (3, 3)])
                    self.assertRegex(remote(broker, "streams"), "^m .*revision 2")

    async def test_nothing_is_called_purged_while_a_reader_keeps_the_log_of_the_catalog(self):
        # A flush at the full minute could put the row into a file, which would be kept for an hour.
        async with cleaning_often(flush_every=0) as broker:
            with closing(sqlite3.connect(f"file:{broker.root}/lake.db?mode=ro", uri=True)) as reader:
                reader.executescript("BEGIN; SELECT * FROM sqlite_schema")
                await broker.publish("r", rows(1, 3))
                await erase(broker, 2)
                self.assertFalse(await purged(broker, 8))
            self.assertTrue(await purged(broker, PATIENCE_S))

    async def test_no_erasure_is_taken_while_the_documents_of_earlier_logs_are_away(self):
        async with cleaning_often() as broker:
            await broker.publish("r", rows(1, 3))
            await broker.stop()
            broker.tool("migrate", "r", "--schema", schema_file(broker, WIDER))
            broker.config["streams"] = []
            await broker.start()
            shutil.rmtree(broker.root / "r" / "r.metadata")
            (broker.root / "r" / "r.metadata.json").unlink()
            answer = await http(broker.port, "POST", "/v1/streams/r/erasures", body=b'{"where":{"id":2}}')
            self.assertEqual(answer.code, 503)
            self.assertIn("nothing else tells of its earlier logs", answer.text)

    async def test_a_restore_knows_of_offsets_that_were_left_out(self):
        broker = Broker(stream("r", A))
        tables = broker.config["streams"][0]["published"] = f"file://{broker.home}/tables"
        async with broker:
            await broker.publish("r", rows(1, 3))
            await flushed(broker)
            earlier = shutil.copy(broker.root / "journal.db", broker.home)
            await broker.start()
            await broker.publish("r", row(4))
            broker.kill()
            (broker.root / "journal.db-wal").unlink()
            shutil.copy(earlier, broker.root)
            self.assertIn(f"the next row gets {5 + FENCE}", broker.tool("accept-loss"))
            shutil.rmtree(broker.root)
            broker.tool("restore", "r", "--published", tables, "--table-alone")
            await broker.start()
            self.assertEqual(await broker.publish("r", row(5)), [{"ok": [5 + 2 * FENCE]}])

    async def test_a_stream_without_a_schema_comes_back_from_its_table_as_one(self):
        broker = Broker(stream("r", None, durable=True))
        tables = broker.config["streams"][0]["published"] = f"file://{broker.home}/tables"
        async with broker:
            await broker.publish("r", '{"any":1}')
            await flushed(broker)
            shutil.rmtree(broker.root)
            broker.tool("restore", "r", "--published", tables, "--table-alone")
            await broker.start()
            self.assertIn("ok", (await broker.publish("r", '{"other":2}'))[0])
            self.assertEqual([row for _, _, row in await broker.log_of("r")], [{"any": 1}, {"other": 2}])

    async def test_what_files_and_documents_know_is_kept(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", rows(1, 3))
            await broker.stop()
            earlier = shutil.copy(broker.root / "journal.db", broker.home)
            await broker.start()
            await erase(broker, 2)
            await broker.publish("r", rows(5, 2))
            await flushed(broker)
            shutil.copy(earlier, broker.root)

            self.assertEqual(broker.tool("accept-loss"), "r: files and documents account for its offsets; the next row gets 7\n")
            await broker.start()
            self.assertEqual(await kept(broker), [(1, 1), (3, 3), (5, 5), (6, 6)])

    async def test_and_so_is_an_erasure_that_only_a_file_knows_of(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", rows(1, 3))
            broker.kill()
            for file in broker.root.glob("journal.db*"):
                shutil.copy(file, broker.home)
            await broker.start()
            await erase(broker, 2)
            await flushed(broker)
            for file in broker.home.glob("journal.db*"):
                shutil.copy(file, broker.root)
            (broker.root / "r/r.metadata/holes.json").unlink()
            broker.tool("accept-loss")
            await broker.start()
            await broker.publish("r", row(9))
            self.assertEqual([number for _, number in await kept(broker)], [1, 3, 9])

    async def test_files_of_a_later_journal_are_not_taken_for_a_bulk_load(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", rows(1, 3))
            await flushed(broker)
            earlier = [shutil.copy(broker.root / name, broker.home) for name in ("journal.db", "journal.ends")]
            await broker.start()
            await broker.publish("r", rows(4, 2))
            await flushed(broker)
            for file in earlier:
                shutil.copy(file, broker.root)
            with self.assertRaisesRegex(StartFailed, "of different times"):
                await broker.start()
            self.assertIn(f"the next row gets {6 + FENCE}", broker.tool("accept-loss"))
            await broker.start()

    async def test_rows_before_an_erasure_are_told(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", rows(1, 3))
            await broker.stop()
            earlier = shutil.copy(broker.root / "journal.db", broker.home)
            await broker.start()
            await broker.publish("r", rows(4, 3))
            await erase(broker, 2)
            await broker.stop()
            shutil.copy(earlier, broker.root)
            self.assertEqual(broker.tool("accept-loss"), f"r: offsets 4 to 6 are given up; the next row gets {8 + FENCE}\n")

    async def test_rows_in_a_table_are_not_given_up(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", rows(1, 3))
            await flushed(broker)
            earlier = [shutil.copy(broker.root / name, broker.home) for name in ("journal.db", "lake.db")]
            await broker.start()
            await broker.publish("r", rows(4, 2))
            await flushed(broker)
            for file in earlier:
                shutil.copy(file, broker.root)
            with self.assertRaisesRegex(AssertionError, "rows up to offset 5, and lake.db knows of none from 4 on"):
                broker.tool("accept-loss")

    async def test_a_catalog_from_before_a_merge_is_told_of(self):
        async with Broker(stream("r", A)) as broker:
            for number in range(1, 9):
                await broker.publish("r", row(number))
                await flushed(broker)
                await broker.start()
            await broker.stop()
            earlier, parts = shutil.copy(broker.root / "lake.db", broker.home), list(broker.root.glob("r/**/sealed/*.parquet"))
            broker.tool("maintain", "r")
            self.assertTrue(list(broker.root.glob("r/**/compacted/*.parquet")))
            # As it is done when no state of the table has them any more.
            for part in parts:
                part.unlink(missing_ok=True)
            await broker.start()
            await broker.stop()
            self.assertNotIn("are missing", broker.log_path.read_text())
            shutil.copy(earlier, broker.root)
            await broker.start()
            await eventually(lambda: "files that lake.db names are missing" in broker.log_path.read_text(), "the warning")

    async def test_a_start_that_is_refused_records_no_stream(self):
        async with Broker(stream("r", A)) as broker:
            await broker.stop()
            (broker.home / "file").touch()
            broker.config["streams"].append(stream("new", A, published=f"file://{broker.home}/file/tables"))
            with self.assertRaisesRegex(StartFailed, "the directory for tables lies below something that is no directory"):
                await broker.start()
            broker.config["streams"][-1]["published"] = f"file://{broker.home}/tables"
            await broker.start()


if __name__ == "__main__":
    unittest.main()

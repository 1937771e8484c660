"""Lost or damaged database files: startup detects the loss of acknowledged rows, and `accept-loss` continues past them."""

import asyncio
import itertools
import json
import os
import re
import shutil
import signal
import sqlite3
import subprocess
from contextlib import closing, suppress

from support.broker import ADAPTER, TIMEOUT_S, A, AsyncTestCase, Broker, Closed, StartFailed, eventually, http, row, rows, stream
from support.cli_case import declare
from support.control_api import control
from support.disks import copy_root
from support.table_fixtures import WIDER, schema_file

FENCE = 1 << 40


async def flushed(broker: Broker) -> None:
    await broker.stop()
    broker.tool("flush", "r")


def cleaning_often(**more) -> Broker:
    broker = Broker(stream("r", A))
    broker.config["maintenance"] = {"clean_every": 0.05} | more
    return broker


async def purged(broker: Broker, within_s: float) -> bool:
    """Returns whether the latest erasure is reported as purged within `within_s` seconds."""
    for _ in range(int(within_s * 20)):
        if json.loads((await http(broker.port, "GET", "/v1/streams/r/erasures")).text)["erasures"][0]["purgedAt"]:
            return True
        await asyncio.sleep(0.05)
    return False


async def erase(broker: Broker, number: int) -> None:
    await http(broker.port, "POST", "/v1/streams/r/erasures", body=json.dumps({"where": {"id": number}}).encode())
    await eventually(lambda: list(broker.root.glob("r/**/*holes.json")), "holes.json was not written")


async def kept(broker: Broker) -> list:
    return [(offset, found["id"]) for offset, _, found in await broker.log_of("r")]


class DataLoss(AsyncTestCase):
    async def test_stream_created_in_lost_commits_is_reported(self):
        async with Broker(stream("r", A)) as broker:
            await broker.stop()
            earlier = shutil.copy(broker.root / "journal.db", broker.home)
            await broker.start()
            self.assertEqual((await http(broker.port, "POST", "/v1/streams", body=b'{"name":"notes"}')).code, 201)
            self.assertNotIn("which is not in the journal", broker.log_path.read_text())
            await broker.stop()
            shutil.copy(earlier, broker.root)
            output = subprocess.run([ADAPTER.program(), "accept-loss", "--yes", "--root", broker.root], capture_output=True, text=True, check=True)
            self.assertRegex(output.stderr, "notes.* which is not in the journal")
            await broker.start()
            await eventually(lambda: re.search("notes.* which is not in the journal", broker.log_path.read_text()), "the warning was not logged")

    async def test_journal_of_an_earlier_stream_with_the_same_name_deletes_no_files(self):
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

    async def test_offsets_of_lost_rows_are_not_reused(self):
        async with Broker(stream("r", A), stream("whole", A)) as broker:
            await broker.publish("r", rows(1, 3))
            await broker.publish("whole", row(1))
            await broker.stop()
            earlier = shutil.copy(broker.root / "journal.db", broker.home)
            with closing(sqlite3.connect(earlier)) as journal:
                journal.executescript("ALTER TABLE marks DROP run; DROP INDEX marks_by_owner; ALTER TABLE marks DROP owner; ALTER TABLE streams DROP unique_key; ALTER TABLE streams DROP is_stable; DROP TABLE unique_keys; DROP TABLE loads; DROP TABLE view_progress; ALTER TABLE streams DROP view; PRAGMA user_version = 6")
            # These rows reach a Parquet file; the next ones exist only in the journal.
            await broker.start()
            await broker.publish("r", rows(4, 2))
            await flushed(broker)
            await broker.start()
            await broker.publish("r", rows(6, 4))
            broker.kill()
            (broker.root / "journal.db-wal").unlink()
            shutil.copy(earlier, broker.root)

            with self.assertRaisesRegex(StartFailed, r"(?s)offsets 4 to 9 of stream .*journal_rows_lost.*accept-loss"):
                await broker.start()
            # Not even the format upgrade may commit: its WAL would be applied to the correct database if that were restored.
            self.assertEqual([log.name for log in broker.root.glob("journal.db-wal") if log.stat().st_size], [])
            self.assertEqual(broker.tool("accept-loss", "--yes"), f"r: offsets 6 to 9 are lost; next offset {10 + FENCE}\n")
            self.assertEqual(broker.tool("accept-loss", "--yes"), "no stream in the journal has lost rows\n")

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

    async def test_loss_is_detected_after_the_high_watermark_file_was_temporarily_unwritable(self):
        async with Broker(stream("r", A)) as broker:
            await broker.stop()
            earlier, ends = shutil.copy(broker.root / "journal.db", broker.home), broker.root / "journal.ends"
            # Make the open fail, as it would without disk space or file descriptors.
            moved = ends.rename(broker.home / "ends")
            ends.mkdir()
            await broker.start()
            await broker.publish("r", row(1))
            ends.rmdir()
            moved.rename(ends)
            # The broker retries after one second.
            await asyncio.sleep(1.1)
            await broker.publish("r", row(2))
            broker.kill()
            (broker.root / "journal.db-wal").unlink()
            shutil.copy(earlier, broker.root)
            with self.assertRaisesRegex(StartFailed, r"(?s)offsets 1 to 2 of stream .*journal_rows_lost.*accept-loss"):
                await broker.start()

    async def test_clean_shutdown_leaves_every_wal_empty(self):
        async with Broker(stream("r", A), registry={}) as broker:
            await broker.publish("r", rows(1, 3))
            control(broker.port, "create", "m", "--schema", schema_file(broker, A))
            await broker.stop()
            self.assertEqual([log.name for log in broker.root.glob("*-wal") if log.stat().st_size], [])

            # Restoring the backup over a crashed data root also overwrites the stale WALs.
            backup = copy_root(broker.root, broker.home / "backup")
            await broker.start()
            await broker.publish("r", rows(4, 3))
            control(broker.port, "create", "n", "--schema", schema_file(broker, A))
            broker.kill()
            shutil.copytree(backup, broker.root, dirs_exist_ok=True)
            self.assertEqual([log.name for log in broker.root.glob("*-wal") if log.stat().st_size], [])
            await broker.start()
            self.assertEqual(await kept(broker), [(1, 1), (2, 2), (3, 3)])

            # Offline commands also leave no WAL frames that could be applied to a restored database.
            await broker.stop()
            broker.tool("migrate", "r", "--schema", schema_file(broker, WIDER))
            self.assertEqual([log.name for log in broker.root.glob("*-wal") if log.stat().st_size], [])

    async def test_deleted_wal_is_checkpointed_before_the_broker_exits(self):
        for name in "journal.db-wal", "lake.db-wal":
            with self.subTest(name):
                async with Broker(stream("r", A), registry={}) as broker:
                    self.assertEqual(await broker.publish("r", rows(1, 3)), [{"ok": [1, 2, 3]}])
                    (broker.root / name).unlink()
                    await eventually(lambda: broker.process.poll() is not None, "the broker did not exit")
                    self.assertEqual(broker.process.returncode, 1)
                    self.assertIn(f"{name} was deleted, truncated or replaced", broker.log_path.read_text())
                    await broker.start()
                    self.assertEqual(await kept(broker), [(1, 1), (2, 2), (3, 3)])

    async def test_truncated_journal_or_wal_stops_the_broker_and_blocks_the_next_startup(self):
        for name, refusal in ("journal.db-wal", "(?s)offsets 4 to .*journal_rows_lost.*accept-loss"), ("journal.db", "missing or empty"):
            with self.subTest(name):
                async with Broker(stream("r", A)) as broker:
                    await broker.publish("r", rows(1, 3))
                    await broker.restart()
                    # An open read transaction blocks checkpoints, however slowly the test runs.
                    with closing(sqlite3.connect(f"file:{broker.root}/journal.db?mode=ro", uri=True)) as reader:
                        reader.executescript("BEGIN; SELECT * FROM sqlite_schema")
                        await broker.publish("r", rows(4, 300))
                        os.truncate(broker.root / name, 0)
                    # Each pause between commits starts a checkpoint, unless one is still running.
                    async with asyncio.timeout(TIMEOUT_S):
                        while broker.process.poll() is None:
                            with suppress(Closed, OSError):
                                await broker.publish("r", row(304))
                            await asyncio.sleep(0.5)
                    self.assertEqual(broker.process.returncode, 1)
                    self.assertIn(f"{name} was truncated while in use", broker.log_path.read_text())
                    with self.assertRaisesRegex(StartFailed, refusal):
                        await broker.start()

    async def test_truncated_wal_accepts_no_commit_and_its_database_stays_intact(self):
        for name in "journal.db", "lake.db":
            with self.subTest(name):
                async with Broker(stream("r", A), registry={}) as broker:
                    with closing(sqlite3.connect(f"file:{broker.root / name}?mode=ro", uri=True)) as reader:
                        reader.executescript("BEGIN; SELECT * FROM sqlite_schema")
                        # Creating a stream commits to both databases.
                        control(broker.port, "create", "m", "--schema", schema_file(broker, A))
                        os.truncate(broker.root / f"{name}-wal", 0)
                        await asyncio.sleep(0.02)  # Longer than the interval between the journal's WAL checks.
                        with self.assertRaises((OSError, EOFError)):
                            await declare(broker, "n", A)
                            await http(broker.port, "POST", "/v1/streams", body=b'{"name":"o"}')
                    await eventually(lambda: broker.process.poll() is not None, "the broker did not exit")
                    self.assertEqual(broker.process.returncode, 1)
                    self.assertIn(f"{name}-wal was truncated while in use", broker.log_path.read_text())
                    with closing(sqlite3.connect(broker.root / name)) as database:
                        self.assertEqual(database.execute("PRAGMA integrity_check").fetchall(), [("ok",)])

    async def test_truncated_catalog_stops_the_broker_with_all_rows_in_the_table(self):
        broker = cleaning_often()
        tables = broker.config["streams"][0]["published"] = f"file://{broker.home}/tables"
        async with broker:
            await broker.publish("r", rows(1, 3))
            os.truncate(broker.root / "lake.db", 0)
            await eventually(lambda: broker.process.poll() is not None, "the broker did not exit")
            self.assertEqual(broker.process.returncode, 1)
            self.assertIn("lake.db was deleted, truncated or replaced", broker.log_path.read_text())
            self.assertIn("help: Restart the broker, which reports any loss", broker.log_path.read_text())
            shutil.rmtree(broker.root)
            self.assertIn("has 3 rows", broker.tool("restore", "r", "--take-over", "--yes", "--published", tables))

    async def test_corrupt_catalog_fails_startup_with_a_remedy(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", rows(1, 3))
            await broker.stop()
            (broker.root / "lake.db").write_bytes(bytes(4096))
            with self.assertRaisesRegex(StartFailed, r"lake.db: .*\[catalog_corrupt\]"):
                await broker.start()
            for name in "lake.db", "lake.db-wal":
                (broker.root / name).unlink(missing_ok=True)
            await broker.start()
            self.assertEqual(await kept(broker), [(1, 1), (2, 2), (3, 3)])

    async def test_startup_without_the_catalog_does_not_record_a_wrong_start_timestamp(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", row(1))
            await flushed(broker)
            versions = broker.root / "r/r.metadata"
            unstamped = shutil.copytree(versions, broker.home / "versions")
            await broker.start()
            await broker.publish("r", row(2))
            await broker.stop()
            # Roll the stream metadata back, as if both rows had arrived in the first run.
            shutil.rmtree(versions)
            unstamped.rename(versions)
            right = (broker.root / "lake.db").rename(broker.home / "lake.db")
            with self.assertRaisesRegex(StartFailed, r"\[catalog_behind_journal\]"):
                await broker.start()
            right.replace(broker.root / "lake.db")
            await broker.start()
            metadata = json.loads((broker.root / "r/r.metadata.json").read_text())
            self.assertEqual(metadata["live_log"]["start_ts"], (await broker.log_of("r"))[0][1])

            # A command that recreates lost stream metadata records the same timestamp.
            await broker.stop()
            shutil.rmtree(versions)
            (broker.root / "r/r.metadata.json").unlink()
            broker.tool("flush", "r")
            recreated = json.loads((broker.root / "r/r.metadata.json").read_text())
            self.assertEqual(recreated["live_log"]["start_ts"], metadata["live_log"]["start_ts"])

    async def test_deleted_wal_is_recovered_despite_an_open_reader_or_an_early_shutdown(self):
        for name, way in itertools.product(("journal.db", "lake.db"), ("read", "stopped")):
            with self.subTest(name, way=way):
                async with Broker(stream("r", A), registry={}) as broker:
                    reader = self.enterContext(closing(sqlite3.connect(f"file:{broker.root / name}?mode=ro", uri=True)))
                    if way == "read":
                        reader.executescript("BEGIN; SELECT * FROM sqlite_schema")
                    await broker.publish("r", rows(1, 3))
                    control(broker.port, "create", "m", "--schema", schema_file(broker, A))
                    (broker.root / f"{name}-wal").unlink()
                    if way == "read":
                        await eventually(lambda: "before checkpointing the deleted WAL" in broker.log_path.read_text(), "the broker did not log that it is waiting")
                    else:
                        broker.signal(signal.SIGTERM)
                    reader.close()
                    await eventually(lambda: broker.process.poll() is not None, "the broker did not exit")
                    await broker.start()
                    self.assertEqual(await kept(broker), [(1, 1), (2, 2), (3, 3)])
                    self.assertEqual(control(broker.port, "show", "m")["revision"], 2)

    async def test_erasure_is_not_reported_purged_while_a_reader_pins_the_catalog_wal(self):
        # Disable periodic flushes: one could write the row to a file that is retained for an hour.
        async with cleaning_often(flush_every=0) as broker:
            with closing(sqlite3.connect(f"file:{broker.root}/lake.db?mode=ro", uri=True)) as reader:
                reader.executescript("BEGIN; SELECT * FROM sqlite_schema")
                await broker.publish("r", rows(1, 3))
                await erase(broker, 2)
                self.assertFalse(await purged(broker, 8))
            self.assertTrue(await purged(broker, TIMEOUT_S))

    async def test_erasure_is_rejected_while_the_metadata_of_earlier_logs_is_missing(self):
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
            self.assertIn("its earlier logs are unknown", answer.text)

    async def test_restore_accounts_for_offsets_skipped_by_accept_loss(self):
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
            self.assertIn(f"next offset {5 + FENCE}", broker.tool("accept-loss", "--yes"))
            shutil.rmtree(broker.root)
            broker.tool("restore", "r", "--published", tables, "--table-only")
            await broker.start()
            self.assertEqual(await broker.publish("r", row(5)), [{"ok": [5 + FENCE]}])

    async def test_schemaless_stream_is_restored_from_its_table_as_schemaless(self):
        broker = Broker(stream("r", None, durable=True))
        tables = broker.config["streams"][0]["published"] = f"file://{broker.home}/tables"
        async with broker:
            await broker.publish("r", '{"any":1}')
            await flushed(broker)
            shutil.rmtree(broker.root)
            broker.tool("restore", "r", "--published", tables, "--table-only")
            await broker.start()
            self.assertIn("ok", (await broker.publish("r", '{"other":2}'))[0])
            self.assertEqual([row for _, _, row in await broker.log_of("r")], [{"any": 1}, {"other": 2}])

    async def test_accept_loss_keeps_rows_and_erasures_recorded_in_files_and_metadata(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", rows(1, 3))
            await broker.stop()
            earlier = shutil.copy(broker.root / "journal.db", broker.home)
            await broker.start()
            await erase(broker, 2)
            await broker.publish("r", rows(5, 2))
            await flushed(broker)
            shutil.copy(earlier, broker.root)

            self.assertEqual(broker.tool("accept-loss", "--yes"), "r: files and stream metadata account for all offsets; next offset 7\n")
            await broker.start()
            self.assertEqual(await kept(broker), [(1, 1), (3, 3), (5, 5), (6, 6)])

    async def test_accept_loss_keeps_an_erasure_recorded_only_in_a_parquet_file(self):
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
            broker.tool("accept-loss", "--yes")
            await broker.start()
            await broker.publish("r", row(9))
            self.assertEqual([number for _, number in await kept(broker)], [1, 3, 9])

    async def test_files_newer_than_the_journal_are_not_mistaken_for_a_bulk_load(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", rows(1, 3))
            await flushed(broker)
            earlier = [shutil.copy(broker.root / name, broker.home) for name in ("journal.db", "journal.ends")]
            await broker.start()
            await broker.publish("r", rows(4, 2))
            await flushed(broker)
            for file in earlier:
                shutil.copy(file, broker.root)
            with self.assertRaisesRegex(StartFailed, r"\[catalog_ahead_of_journal\]"):
                await broker.start()
            self.assertIn(f"next offset {6 + FENCE}", broker.tool("accept-loss", "--yes"))
            await broker.start()

    async def test_accept_loss_reports_rows_lost_before_an_erasure(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", rows(1, 3))
            await broker.stop()
            earlier = shutil.copy(broker.root / "journal.db", broker.home)
            await broker.start()
            await broker.publish("r", rows(4, 3))
            await erase(broker, 2)
            await broker.stop()
            shutil.copy(earlier, broker.root)
            self.assertEqual(broker.tool("accept-loss", "--yes"), f"r: offsets 4 to 6 are lost; next offset {8 + FENCE}\n")

    async def test_accept_loss_refuses_to_discard_rows_that_are_in_the_table(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", rows(1, 3))
            await flushed(broker)
            earlier = [shutil.copy(broker.root / name, broker.home) for name in ("journal.db", "lake.db")]
            await broker.start()
            await broker.publish("r", rows(4, 2))
            await flushed(broker)
            for file in earlier:
                shutil.copy(file, broker.root)
            with self.assertRaisesRegex(AssertionError, r"rows up to offset 5, but lake.db has none from 4 on \[accept_loss_catalog_behind\]"):
                broker.tool("accept-loss", "--yes")

    async def test_catalog_from_before_a_compaction_is_reported(self):
        async with Broker(stream("r", A)) as broker:
            for number in range(1, 9):
                await broker.publish("r", row(number))
                await flushed(broker)
                await broker.start()
            await broker.stop()
            earlier, parts = shutil.copy(broker.root / "lake.db", broker.home), list(broker.root.glob("r/**/sealed/*.parquet"))
            broker.tool("maintain", "r")
            self.assertTrue(list(broker.root.glob("r/**/compacted/*.parquet")))
            # Delete the inputs, as garbage collection does once no snapshot references them.
            for part in parts:
                part.unlink(missing_ok=True)
            await broker.start()
            await broker.stop()
            self.assertNotIn("are missing", broker.log_path.read_text())
            shutil.copy(earlier, broker.root)
            await broker.start()
            await eventually(lambda: "files listed in lake.db are missing" in broker.log_path.read_text(), "the warning was not logged")

    async def test_failed_startup_records_no_stream(self):
        async with Broker(stream("r", A)) as broker:
            await broker.stop()
            (broker.home / "file").touch()
            broker.config["streams"].append(stream("new", A, published=f"file://{broker.home}/file/tables"))
            with self.assertRaisesRegex(StartFailed, r"a parent of the table directory is not a directory.*\[invalid_directory\]"):
                await broker.start()
            broker.config["streams"][-1]["published"] = f"file://{broker.home}/tables"
            await broker.start()

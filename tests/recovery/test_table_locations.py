"""Table locations: unmounted disks, overlapping directories, claims, and takeover by another data root."""

import asyncio
import os
import re
import shutil
import signal
import subprocess
from pathlib import Path

from support.broker import ADAPTER, A, AsyncTestCase, Broker, StartFailed, eventually, http, row, rows, stream, wait_for_metric
from support.control_api import control
from support.disks import copy_root, unmounted
from support.table_fixtures import (
    FAST_MAINTENANCE,
    WIDER,
    edit_stream_metadata,
    expire_retention_grace,
    has_any,
    ids,
    publishing,
    schema_file,
)


def on(root: Path, *args) -> subprocess.CompletedProcess:
    return subprocess.run([str(ADAPTER.program()), *map(str, args), "--root", root], capture_output=True, text=True, timeout=60)


def files(broker: Broker) -> list[Path]:
    return sorted(path for path in (broker.home / "tables").rglob("*") if path.is_file())


class UnmountedTableDirectory(AsyncTestCase):
    async def test_rows_stay_in_the_journal_until_the_directory_is_mounted(self):
        broker = publishing()
        broker.config["maintenance"] = FAST_MAINTENANCE
        async with broker:
            await broker.publish("r", rows(1, 3))
            await eventually(lambda: list(broker.home.glob("tables/r/r/metadata/00001-*")), "the first rows were not published")
            await broker.stop()
            await broker.start()
            with unmounted(broker):
                await broker.publish("r", rows(4, 2))
                await eventually(lambda: "tables/r is missing [table_directory_missing]" in broker.log_path.read_text(), "the warning was not logged")
                await broker.restart(kill=True)
                await broker.publish("r", row(6))
                broker.kill()
            self.assertIn("6 rows are published", broker.tool("flush", "r"))
            await broker.start()
            self.assertEqual(await ids(broker), [1, 2, 3, 4, 5, 6])

    async def test_commands_fail_instead_of_treating_the_table_as_absent(self):
        async with publishing() as broker:
            await broker.publish("r", rows(1, 3))
            await broker.stop()
            (broker.home / "rows.json").write_text(row(4))
            commands = [
                (broker.root, "flush", "r"),
                (broker.root, "retire", "r", "--yes"),
                (broker.root, "migrate", "r", "--schema", schema_file(broker, WIDER)),
                (broker.root, "ingest", "r", broker.home / "rows.json"),
            ]
            for _ in "with rows in the journal", "with all in the table":
                with unmounted(broker):
                    for command in commands:
                        self.assertIn("[table_directory_missing]", on(*command).stderr, command)
                self.assertIn("3 rows are published", broker.tool("flush", "r"))

    async def test_no_stream_is_created_where_other_streams_tables_are_missing(self):
        async with publishing() as broker:
            await broker.stop()
            broker.config["streams"].append(broker.config["streams"][0] | {"name": "new"})
            with unmounted(broker), self.assertRaisesRegex(StartFailed, "tables/r is missing.*table_directory_missing"):
                await broker.start()
            await broker.start()

    async def test_copied_data_root_does_not_start_without_its_tables(self):
        async with publishing() as broker:
            await broker.publish("r", rows(1, 3))
            await broker.stop()
            copy_root(broker.root, broker.home / "copy")
            shutil.rmtree(broker.root)
            (broker.home / "copy").rename(broker.root)
            with unmounted(broker), self.assertRaisesRegex(StartFailed, r"\[table_directory_missing\]"):
                await broker.start()
            # Once the tables confirm that the copy is not stale, it is treated as the original.
            await broker.start()
            await broker.stop()
            with unmounted(broker):
                await broker.start()


class TableDirectoryConflicts(AsyncTestCase):
    async def test_deleting_a_stream_keeps_other_streams_tables_under_its_name(self):
        broker = Broker(stream("r", A))
        broker.config["streams"][0]["published"] = f"file://{broker.root}/tables"
        broker.config["maintenance"] = FAST_MAINTENANCE
        async with broker:
            await broker.publish("r", rows(1, 3))
            await broker.restart()
            for _ in "the first", "the next of its name":
                self.assertEqual((await http(broker.port, "POST", "/v1/streams", body=b'{"name":"tables"}')).code, 201)
                self.assertEqual((await http(broker.port, "DELETE", "/v1/streams/tables")).code, 202)
                await eventually(lambda: not has_any(broker, "tables.metadata"), "the deletion did not finish")
            self.assertTrue(list(broker.root.glob("tables/r/r/data/*/*.parquet")))
            self.assertEqual(await ids(broker), [1, 2, 3])

    async def test_deleting_a_stream_deletes_its_own_tables(self):
        broker = Broker(stream("r", A))
        broker.config["streams"][0]["published"] = f"file://{broker.root}/r/tables"
        broker.config["maintenance"] = FAST_MAINTENANCE
        async with broker:
            await broker.publish("r", rows(1, 3))
            await broker.stop()
            self.assertTrue(list(broker.root.glob("r/tables/**/*.parquet")))
            broker.config["streams"] = []
            await broker.start()
            self.assertEqual((await http(broker.port, "DELETE", "/v1/streams/r")).code, 202)
            await eventually(lambda: not has_any(broker, "*.parquet"), "the Parquet files were not deleted")

    async def test_stream_is_not_created_over_unrelated_files_named_like_its_logs(self):
        async with Broker(stream("r", A)) as broker:
            (broker.root / "backup/backup-v2024").mkdir(parents=True)
            (broker.root / "backup/backup-v2024/notes").write_text("mine")
            self.assertEqual((await http(broker.port, "POST", "/v1/streams", body=b'{"name":"backup"}')).code, 409)
            self.assertEqual((await http(broker.port, "DELETE", "/v1/streams/backup")).code, 404)
            self.assertIn("backup-v2024/notes already exists", broker.log_path.read_text())

    async def test_stream_is_not_created_where_its_table_would_contain_unrelated_files(self):
        broker = publishing()
        self.addAsyncCleanup(broker.__aexit__)
        theirs = broker.home / "tables/r/r/data/day=1/theirs.parquet"
        theirs.parent.mkdir(parents=True)
        theirs.write_text("rows")
        with self.assertRaisesRegex(StartFailed, r"theirs.parquet already exists.*\[stream_path_occupied\]"):
            await broker.start()

    async def test_stream_is_not_created_inside_another_streams_log_directory(self):
        broker = Broker(stream("r", A), stream("s", A))
        self.addAsyncCleanup(broker.__aexit__)
        # This is the table location in the metadata of `r`.
        broker.config["streams"][1]["published"] = f"file://{broker.root}/r/r/published"
        with self.assertRaisesRegex(StartFailed, "is inside the directory of another stream's log"):
            await broker.start()

    async def test_stream_is_not_created_inside_or_around_another_table(self):
        # The table of stream `data` under `tables/data` is the `data` directory of the table under `tables`.
        locations = {"data": ("tables", "tables/data"), "metadata": ("tables/metadata", "tables")}
        first = Broker(*(stream(name, A) for name in locations))
        for declared, (at, _) in zip(first.config["streams"], locations.values()):
            declared["published"] = f"file://{first.home}/{at}"
        async with first:
            for name, (_, at) in locations.items():
                second = Broker(stream(name, A) | {"published": f"file://{first.home}/{at}"})
                self.addAsyncCleanup(second.__aexit__)
                with self.subTest(name), self.assertRaisesRegex(StartFailed, r"\[published_location_in_use\]"):
                    await second.start()

    async def test_rows_stay_in_the_journal_while_the_symlink_to_a_moved_root_is_missing(self):
        for is_replaced, warning in (False, "[table_directory_missing]"), (True, "[table_directory_replaced]"):
            broker = Broker(stream("r", A))
            broker.config["maintenance"] = FAST_MAINTENANCE
            with self.subTest(is_replaced=is_replaced):
                async with broker:
                    await broker.publish("r", rows(1, 3))
                    await broker.stop()
                    old, broker.root = broker.root, broker.root.rename(broker.home / "moved")
                    old.symlink_to(broker.root)
                    await broker.start()
                    old.unlink()
                    if is_replaced:
                        old.mkdir()
                    await broker.publish("r", rows(4, 2))
                    await eventually(lambda: warning in broker.log_path.read_text() or (old / "r").exists(), "sealing was not attempted")
                    await broker.stop()
                    if is_replaced:
                        old.rmdir()
                    old.symlink_to(broker.root)
                    await broker.start()
                    self.assertEqual(await ids(broker), [1, 2, 3, 4, 5])

    async def test_purge_writes_nothing_into_a_directory_that_replaced_the_symlink(self):
        broker = Broker(stream("r", A))
        broker.config["maintenance"] = FAST_MAINTENANCE
        async with broker:
            await broker.publish("r", rows(1, 3))
            await broker.stop()
            old, broker.root = broker.root, broker.root.rename(broker.home / "moved")
            old.symlink_to(broker.root)
            await broker.start()
            old.unlink()
            old.mkdir()
            self.assertEqual((await http(broker.port, "POST", "/v1/streams/r/erasures", body=b'{"where":{"id":2}}')).code, 200)
            await broker.stop()
            self.assertEqual(list(old.iterdir()), [])

    async def test_empty_stream_directory_fails_the_stream_until_it_is_mounted(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", rows(1, 3))
            await broker.stop()
            with unmounted(broker, broker.root / "r"):
                await broker.start()
                self.assertIn("[stream_directory_missing]", (await http(broker.port, "GET", "/v1/streams/r")).text)
                self.assertEqual(list((broker.root / "r").iterdir()), [])
            await wait_for_metric(broker, "streamcast_failed_streams", lambda count: count == 0)
            self.assertEqual(await ids(broker), [1, 2, 3])

    async def test_empty_stream_directory_fails_the_stream_even_without_rows(self):
        async with Broker(stream("r", A)) as broker:
            await broker.stop()
            with unmounted(broker, broker.root / "r"):
                await broker.start()
                self.assertIn("[stream_directory_missing]", (await http(broker.port, "GET", "/v1/streams/r")).text)
                self.assertEqual(list((broker.root / "r").iterdir()), [])
            await wait_for_metric(broker, "streamcast_failed_streams", lambda count: count == 0)

    async def test_rows_stay_in_the_journal_when_the_stream_directory_disappears(self):
        for is_mount_point in True, False:
            broker = Broker(stream("r", A))
            broker.config["maintenance"] = FAST_MAINTENANCE
            with self.subTest(is_mount_point=is_mount_point):
                async with broker:
                    await broker.publish("r", rows(1, 3))
                    await broker.stop()
                    broker.tool("flush", "r")
                    await broker.start()
                    mount = broker.root / "r"
                    disk = mount.rename(broker.home / "disk")
                    if is_mount_point:
                        mount.mkdir()
                    await broker.publish("r", row(4))
                    await eventually(lambda: "[stream_directory_missing]" in broker.log_path.read_text() or (mount / "r").exists(), "sealing was not attempted")
                    await broker.stop()
                    self.assertEqual(list(mount.rglob("*.parquet")), [])
                    disk.rename(mount)
                    await broker.start()
                    self.assertEqual(await ids(broker), [1, 2, 3, 4])

    async def test_unreadable_directory_is_reported_as_permission_denied(self):
        broker = Broker(stream("r", A), prefix=[] if os.getuid() else ["setpriv", "--bounding-set=-dac_override,-dac_read_search"])
        broker.config["maintenance"] = FAST_MAINTENANCE
        async with broker:
            await broker.publish("r", row(1))
            await eventually(lambda: list(broker.root.glob("**/metadata/00001-*")), "the row was not published")
            broker.root.chmod(0)
            try:
                await broker.publish("r", row(2))
                [log_line, *_] = await eventually(lambda: re.findall("sealing failed.*", broker.log_path.read_text()), "sealing was not attempted")
            finally:
                broker.root.chmod(0o700)
            self.assertIn("Permission denied", log_line)


class TableTakeover(AsyncTestCase):
    def restore(self, broker: Broker) -> None:
        done = on(broker.home / "new", "restore", "r", "--published", f"file://{broker.home}/tables")
        self.assertEqual(done.returncode, 0, done.stderr)

    async def test_former_root_cannot_retire_migrate_or_flush(self):
        async with publishing() as broker:
            await broker.publish("r", rows(1, 3))
            await broker.stop()
            broker.tool("flush", "r")
            self.restore(broker)
            before = files(broker)
            for command in ("retire", "r", "--yes"), ("migrate", "r", "--schema", schema_file(broker, WIDER)):
                self.assertIn("belongs to", on(broker.root, *command).stderr)
            await broker.start()
            self.assertEqual((await http(broker.port, "POST", "/v1/streams/r/entries", body=b'{"entries":[%s]}' % row(4).encode())).code, 503)
            await broker.stop()
            self.assertIn("belongs to", on(broker.root, "flush", "r").stderr)
            self.assertEqual(files(broker), before)

    async def test_former_root_does_not_garbage_collect_unpublished_files_of_the_new_owner(self):
        async with publishing() as broker:
            await broker.publish("r", rows(1, 3))
            await broker.stop()
            broker.tool("flush", "r")
            self.restore(broker)
            former, broker.root = broker.root, broker.home / "new"
            broker.config["maintenance"] = {"flush_every": 0.1, "publish_every": 3600}
            await broker.start()
            await broker.publish("r", row(4))
            await eventually(lambda: len(list((broker.home / "tables").rglob("*.parquet"))) == 2, "no file was sealed")
            broker.kill()
            before = files(broker)
            for path in before:
                os.utime(path, (0, 0))
            self.assertIn("belongs to", on(former, "maintain", "r").stderr)
            self.assertEqual(files(broker), before)
            self.assertIn("belongs to", on(former, "maintain", "r", "--dry-run").stderr)

    async def test_retention_in_the_former_root_deletes_no_table(self):
        async with publishing() as broker:
            await broker.publish("r", rows(1, 3))
            await broker.stop()
            broker.tool("migrate", "r", "--schema", schema_file(broker, WIDER))
            self.restore(broker)
            self.assertIn("belongs to", on(broker.root, "retain", "r", "--max-age", "1ms", "--yes").stderr)
            # Without the metadata copy and the ownership record, the tables themselves still record their owner.
            shutil.rmtree(*broker.home.glob("tables/r/.documents-*"))
            (broker.home / "tables/r/.ownership").unlink()
            tables = lambda: [path for path in files(broker) if "/." not in str(path.relative_to(broker.home))]
            before = tables()
            self.assertIn("belongs to", on(broker.root, "retain", "r", "--max-age", "1ms", "--yes").stderr)
            self.assertEqual(tables(), before)

    async def test_retention_in_the_former_root_spares_a_recreated_stream(self):
        async with publishing() as former, Broker() as new_owner:
            await former.publish("r", rows(1, 3))
            await asyncio.gather(former.stop(), new_owner.stop())
            former.tool("migrate", "r", "--schema", schema_file(former, WIDER))
            former.tool("retain", "r", "--max-age", "1ms", "--yes")
            former.tool("maintain", "r")
            new_owner.tool("restore", "r", "--published", f"file://{former.home}/tables")
            declared, former.config["streams"] = former.config["streams"], []
            former.config["maintenance"] = FAST_MAINTENANCE | {"snapshot_retention": 1}
            await asyncio.gather(former.start(), new_owner.start())
            self.assertEqual((await http(new_owner.port, "DELETE", "/v1/streams/r")).code, 202)
            await eventually(lambda: not has_any(new_owner, "r.metadata"), "the deletion did not finish")
            await new_owner.stop()
            new_owner.config["streams"] = declared
            await new_owner.start()
            await new_owner.publish("r", row(7))
            await new_owner.stop()
            new_owner.tool("flush", "r")
            before, failures_before = files(former), former.log_path.read_text().count("retention failed")
            expire_retention_grace(former.root)
            await eventually(lambda: former.log_path.read_text().count("retention failed") > failures_before + 1, "the retention failure was not logged")
            self.assertEqual(files(former), before)

    async def test_running_former_broker_writes_nothing_into_a_recreated_stream(self):
        async with publishing() as former, Broker() as new_owner:
            former.config["maintenance"] = FAST_MAINTENANCE
            await asyncio.gather(former.restart(), new_owner.stop())
            # Simulate a network partition of the former broker's machine.
            former.freeze()
            moved = former.root.rename(former.home / "away")
            new_owner.tool("restore", "r", "--take-over", "--yes", "--published", f"file://{former.home}/tables")
            await new_owner.start()
            self.assertEqual((await http(new_owner.port, "DELETE", "/v1/streams/r")).code, 202)
            await eventually(lambda: not has_any(new_owner, "r.metadata"), "the deletion did not finish")
            new_owner.config["streams"] = former.config["streams"]
            await new_owner.restart()
            await new_owner.stop()
            moved.rename(former.root)
            former.signal(signal.SIGCONT)
            await http(former.port, "POST", "/v1/streams/r/entries", body=b'{"entries":[%s]}' % row(1).encode())
            await former.stop()
            self.assertEqual([path for path in files(former) if path.suffix == ".parquet"], [])

    async def test_dropped_log_is_deleted_by_the_data_root_that_restores_the_stream(self):
        async with publishing() as broker:
            await broker.publish("r", rows(1, 3))
            await broker.stop()
            broker.tool("migrate", "r", "--schema", schema_file(broker, WIDER))
            self.restore(broker)
            broker.root = broker.home / "new"
            broker.tool("retain", "r", "--max-age", "1ms", "--yes")
            broker.tool("maintain", "r")
            broker.root = broker.home / "newer"
            broker.tool("restore", "r", "--published", f"file://{broker.home}/tables")
            expire_retention_grace(broker.root)
            broker.tool("maintain", "r")
            self.assertFalse((broker.home / "tables/r/r").exists())


class TableLocationClaim(AsyncTestCase):
    async def deleted(self, broker: Broker) -> None:
        declared, broker.config["streams"] = broker.config["streams"], []
        await broker.start()
        self.assertEqual((await http(broker.port, "DELETE", "/v1/streams/r")).code, 202)
        await eventually(lambda: not has_any(broker, "r.metadata"), "the deletion did not finish")
        await broker.stop()
        broker.config["streams"] = declared

    async def test_second_data_root_cannot_create_a_stream_at_a_claimed_empty_location(self):
        """This holds even if the second data root has the path that the first one had."""
        async with publishing() as broker:
            await broker.stop()
            second, first = broker.root, broker.root.rename(broker.home / "moved")
            with self.assertRaisesRegex(StartFailed, r"\[published_location_in_use\]"):
                await broker.start()
            self.assertNotIn("no rows", broker.tool("streams"))
            broker.root = first
            await self.deleted(broker)
            self.assertEqual(files(broker), [])
            broker.root = second
            await broker.start()

    async def test_owner_rewrites_a_missing_ownership_record(self):
        async with publishing() as broker:
            record = broker.home / "tables/r/.ownership"
            before = record.read_text()
            record.unlink()
            await eventually(record.exists, "the record was not written")
            self.assertEqual(record.read_text(), before)

    async def test_declaring_a_name_whose_deletion_is_pending_fails_with_a_remedy(self):
        async with publishing() as broker:
            declared, broker.config["streams"] = broker.config["streams"], []
            await broker.restart()
            await broker.publish("r", row(1))
            await broker.restart()
            with unmounted(broker):
                self.assertEqual((await http(broker.port, "DELETE", "/v1/streams/r")).code, 202)
                await broker.stop()
                broker.config["streams"] = declared
                # The stream would otherwise be created in the empty mount point.
                with self.assertRaisesRegex(StartFailed, r"(?s)\[deletion_pending\].*start once without"):
                    await broker.start()
            with self.assertRaisesRegex(StartFailed, r"(?s)\[deletion_pending\].*start once without"):
                await broker.start()
            broker.config["streams"] = []
            await broker.start()
            await eventually(lambda: not has_any(broker, "r.metadata"), "the deletion did not finish")
            broker.config["streams"] = declared
            await broker.restart()


class IgnoredRegistry(AsyncTestCase):
    async def test_startup_warns_when_an_existing_registry_is_not_enabled(self):
        async with Broker(stream("r", A), registry={}) as broker:
            control(broker.port, "create", "m", "--schema", schema_file(broker, A))
            await broker.restart()
            await broker.stop()
            self.assertNotIn("ignoring the control API's declarations", broker.log_path.read_text())
            del broker.adapter.settings["registry"]
            await broker.start()
            await eventually(lambda: "ignoring the control API's declarations" in broker.log_path.read_text(), "the warning was not logged")


async def stale_backup(broker):
    """Returns a copy of the data root that lacks a row present in the table of `r`. Leaves the broker stopped."""
    await broker.stop()
    backup = copy_root(broker.root, broker.home / "backup")
    await broker.start()
    await broker.publish("r", row(1))
    await broker.stop()
    broker.tool("flush", "r")
    return backup


class RejectedStartup(AsyncTestCase):
    async def test_rejected_startup_migrates_and_records_nothing(self):
        before = [stream("first", A), stream("second", A)]
        async with Broker(*before) as broker:
            await broker.publish("first", row(1))
            await broker.stop()
            for first in stream("first", WIDER, migrate=True), stream("first", A):
                broker.config["streams"] = [stream("new", A), first, stream("second", WIDER)]
                with self.assertRaisesRegex(StartFailed, 'stream "second" is declared with schema'):
                    await broker.start()
            broker.config["streams"] = [stream("new", A), stream("first", A, published=f"file://{broker.home}/tables")]
            with self.assertRaisesRegex(StartFailed, r"\[published_location_changed\]"):
                await broker.start()
            broker.config["streams"] = [*before, stream("new", WIDER)]
            await broker.start()

    async def test_rejected_stale_copy_closes_no_log_of_the_current_data_root(self):
        async with publishing() as broker:
            await broker.stop()
            quiet = broker.config["streams"][0] | {"name": "quiet"}
            broker.config["streams"].insert(0, quiet)
            await broker.start()
            backup = await stale_backup(broker)
            later = broker.root.rename(broker.home / "later")
            backup.rename(broker.root)
            broker.config["streams"][0] = quiet | stream("quiet", WIDER, migrate=True)
            with self.assertRaisesRegex(StartFailed, r"has offsets up to 1,.*\[stale_data_root\]"):
                await broker.start()
            shutil.rmtree(broker.root)
            later.rename(broker.root)
            await broker.start()
            self.assertEqual(await broker.publish("quiet", row(1)), [{"ok": [1]}])

    async def test_rejected_stale_copy_claims_no_location_for_a_new_stream(self):
        async with publishing() as broker:
            backup = await stale_backup(broker)
            shutil.rmtree(broker.root)
            shutil.copytree(backup, broker.root)
            broker.config["streams"].insert(0, stream("new", A, published=f"file://{broker.home}/tables"))
            with self.assertRaisesRegex(StartFailed, "restore"):
                await broker.start()
            broker.root = broker.home / "restored"
            broker.tool("restore", "r", "--published", f"file://{broker.home}/tables")
            await broker.start()
            await broker.publish("r", row(2))
            self.assertEqual(await ids(broker), [1, 2])

    async def test_table_of_a_lost_data_root_fails_startup_and_suggests_restore(self):
        async with publishing() as broker:
            await broker.publish("r", row(1))
            await broker.stop()
            broker.tool("flush", "r")
            broker.root = broker.home / "new"
            with self.assertRaisesRegex(StartFailed, r"\[published_location_in_use\]"):
                await broker.start()
            self.assertNotIn("no rows", broker.tool("streams"))

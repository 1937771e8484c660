"""Tables inside a data root that was moved, symlinked, or restored into another data root, while they keep their absolute paths."""

import json
import shutil
from pathlib import Path

from support.broker import A, AsyncTestCase, Broker, eventually, http, row, rows, stream
from support.disks import copy_root
from support.stored import execute
from support.table_fixtures import WIDER, edit_stream_metadata, expire_retention_grace, has_any, schema_file


def move_and_link(broker: Broker) -> None:
    broker.root.symlink_to(broker.root.rename(broker.home / "disk"))


def load(broker: Broker, number: int) -> None:
    (broker.home / "rows.json").write_text(row(number))
    broker.tool("ingest", "r", str(broker.home / "rows.json"))


def drop_the_first_log(broker: Broker) -> None:
    broker.tool("retain", "r", "--max-age", "1ms", "--yes")
    broker.tool("maintain", "r")
    broker.tool("retain", "r", "--max-age", "1d", "--yes")
    expire_retention_grace(broker.root)
    broker.tool("maintain", "r")


def published(broker: Broker) -> list[int]:
    """Returns the ids in all Iceberg tables of stream `r`, read with PyIceberg."""
    from pyiceberg.table import StaticTable

    metadata, found = json.loads((broker.root / "r/r.metadata.json").read_text()), []
    for log in *metadata["sealed_logs"], metadata["live_log"]:
        hint = Path(log["published"].removeprefix("file://"), log["name"], "metadata/version-hint.text")
        if hint.exists():
            table = StaticTable.from_metadata(f"{hint.parent}/{hint.read_text().strip()}.metadata.json")
            found += table.scan().to_arrow().column("id").to_pylist()
    return sorted(found)


class MovedDataRoot(AsyncTestCase):
    async def with_rows(self) -> Broker:
        """Returns a stopped broker with three rows in the table of `r`, and `r` removed from its configuration."""
        broker = await self.enterAsyncContext(Broker(stream("r", A)))
        await broker.publish("r", rows(1, 3))
        await broker.stop()
        broker.tool("flush", "r")
        broker.config["streams"] = []
        return broker

    async def test_table_files_behind_a_symlink_are_not_deleted_as_local_copies(self):
        for verb in "migrate", "retire", "flush":
            with self.subTest(verb):
                broker = await self.with_rows()
                move_and_link(broker)
                broker.tool(verb, "r", *{"migrate": ["--schema", schema_file(broker, WIDER)], "retire": ["--yes"], "flush": ["--evict"]}[verb])
                broker.tool("maintain")
                self.assertEqual(execute(broker.root / "lake.db", "SELECT uri FROM trash"), [])
                self.assertEqual(published(broker), [1, 2, 3])

    async def test_files_sealed_before_a_move_are_published_at_the_new_path(self):
        broker = Broker(stream("r", A))
        broker.config["maintenance"] = {"flush_every": 0.1, "publish_every": 3600}
        async with broker:
            await broker.publish("r", row(1))
            await eventually(lambda: execute(broker.root / "lake.db", "SELECT uri FROM files"), "no file was sealed")
            broker.kill()
            old, broker.root = broker.root, broker.root.rename(broker.home / "disk")
            broker.tool("flush", "r")
            self.assertEqual((published(broker), old.exists()), ([1], False))

    async def test_dropping_a_log_does_not_delete_a_later_table(self):
        for is_nested in False, True:
            with self.subTest(is_nested=is_nested):
                broker = await self.with_rows()
                move_and_link(broker)
                broker.tool("migrate", "r", "--schema", schema_file(broker, WIDER))
                with edit_stream_metadata(broker.root) as metadata:
                    self.assertEqual(metadata["live_log"]["published"], f"file://{broker.root}/r/r-v2/published")
                    if is_nested:
                        metadata["live_log"]["published"] = metadata["sealed_logs"][0]["published"]
                # Simulate mounting the new disk at the old path.
                broker.root.unlink()
                (broker.home / "disk").rename(broker.root)
                broker.tool("retain", "r", "--max-age", "1ms", "--yes")
                broker.tool("maintain", "r")
                broker.tool("retain", "r", "--max-age", "1d", "--yes")
                load(broker, 4)
                expire_retention_grace(broker.root)
                broker.tool("maintain", "r")
                self.assertFalse((broker.root / "r/r/published/r/metadata/version-hint.text").exists())
                self.assertEqual(published(broker), [4])

    async def taken_over(self) -> tuple[Broker, Path, Path]:
        """Retires a stream, revives it in a second data root and drops its first log. Returns the broker and both roots."""
        broker = await self.with_rows()
        former, new_owner = broker.root, broker.home / "new"
        broker.tool("retire", "r", "--yes")
        broker.root = new_owner
        broker.tool("restore", "r", "--published", f"file://{former}", "--revive")
        drop_the_first_log(broker)
        load(broker, 4)
        return broker, former, new_owner

    async def test_stream_revived_by_another_data_root_cannot_be_revived_again(self):
        broker, broker.root, _ = await self.taken_over()
        with self.assertRaisesRegex(AssertionError, "belongs to"):
            broker.tool("revive", "r")

    async def recreate_in_former_root(self, broker: Broker, former: Path) -> None:
        """Deletes the stream in the former data root, recreates it and loads a row with id 7."""
        broker.root = former
        await broker.start()
        self.assertEqual((await http(broker.port, "DELETE", "/v1/streams/r")).code, 202)
        await broker.stop()
        broker.tool("create", "r", "--schema", schema_file(broker, A))
        load(broker, 7)

    async def test_resumed_deletion_spares_a_stream_recreated_in_the_former_root(self):
        broker = await self.with_rows()
        former, new_owner = broker.root, broker.home / "new"
        broker.root = new_owner
        broker.tool("restore", "r", "--published", f"file://{former}")
        with edit_stream_metadata(new_owner) as metadata:
            remains = new_owner / ".deleted" / metadata["stream_id"]
        # Block the cleanup so that the stream metadata outlives the table, as after a crash.
        remains.mkdir(parents=True)
        (remains / ".doomed").touch()
        await broker.start()
        self.assertEqual((await http(broker.port, "DELETE", "/v1/streams/r")).code, 202)
        await eventually(lambda: "cannot purge deleted stream" in broker.log_path.read_text(), "the cleanup failure was not logged")
        broker.kill()
        (remains / ".doomed").unlink()
        await self.recreate_in_former_root(broker, former)
        broker.root = new_owner
        await broker.start()
        await eventually(lambda: not remains.exists(), "the deletion did not finish")
        broker.root = former
        self.assertEqual(published(broker), [7])

    async def test_retried_log_drop_spares_a_stream_recreated_in_the_former_root(self):
        broker = await self.with_rows()
        former, new_owner = broker.root, broker.home / "new"
        broker.root = new_owner
        broker.tool("restore", "r", "--published", f"file://{former}")
        broker.tool("migrate", "r", "--schema", schema_file(broker, WIDER))
        broker.tool("retain", "r", "--max-age", "1ms", "--yes")
        broker.tool("maintain", "r")
        expire_retention_grace(new_owner)
        # Simulate a crash between deleting the table and updating the stream metadata.
        shutil.rmtree(former / "r/r/published/r")
        await self.recreate_in_former_root(broker, former)
        broker.root = new_owner
        broker.tool("maintain", "r")
        broker.root = former
        self.assertEqual(published(broker), [7])

    async def test_unmounted_former_root_blocks_writes_until_it_is_mounted(self):
        for name, is_link in ("", False), ("r", False), ("r", True):
            with self.subTest(name, is_link=is_link):
                broker = await self.with_rows()
                broker.tool("migrate", "r", "--schema", schema_file(broker, WIDER))
                former, broker.root = broker.root, broker.home / "new"
                broker.tool("restore", "r", "--published", f"file://{former}")
                await broker.start()
                await broker.stop()
                mount = former / name
                disk = mount.rename(broker.home / "disk")
                mount.symlink_to(broker.home / "away/r") if is_link else mount.mkdir()
                await broker.start()
                await broker.publish("r", row(4))
                self.assertEqual((await http(broker.port, "POST", "/v1/streams/r/erasures", body=b'{"where":{"id":2}}')).code, 503)
                await broker.stop()
                with self.assertRaisesRegex(AssertionError, "table_directory_missing"):
                    broker.tool("flush", "r")
                mount.unlink() if is_link else mount.rmdir()
                disk.rename(mount)
                broker.tool("flush", "r")
                self.assertEqual(published(broker), [1, 2, 3, 4])

    async def test_journal_created_in_the_empty_mount_point_is_not_mistaken_for_the_former_root(self):
        broker = await self.with_rows()
        former, new_owner = broker.root, broker.home / "new"
        broker.root = new_owner
        broker.tool("restore", "r", "--published", f"file://{former}")
        await broker.start()
        await broker.stop()
        disk = former.rename(broker.home / "disk")
        former.mkdir()
        broker.root = former
        with self.assertRaisesRegex(AssertionError, r"\[restore_metadata_not_found\]"):
            broker.tool("restore", "other", "--published", f"file://{broker.home}/nowhere")
        broker.root = new_owner
        await broker.start()
        await broker.publish("r", row(4))
        await broker.stop()
        with self.assertRaisesRegex(AssertionError, "table_directory_missing"):
            broker.tool("flush", "r")
        self.assertEqual(list(former.rglob("*.parquet")), [])
        shutil.rmtree(former)
        disk.rename(former)
        broker.tool("flush", "r")
        self.assertEqual(published(broker), [1, 2, 3, 4])

    async def test_move_while_the_former_root_is_unmounted_keeps_the_table_location(self):
        broker = await self.with_rows()
        former, broker.root = broker.root, broker.home / "new"
        broker.tool("restore", "r", "--published", f"file://{former}")
        await broker.start()
        await broker.stop()
        broker.root, disk = broker.root.rename(broker.home / "moved"), former.rename(broker.home / "disk")
        await broker.start()
        await broker.stop()
        disk.rename(former)
        self.assertEqual(published(broker), [1, 2, 3])

    async def test_a_deletion_waits_for_the_former_root_after_a_migration_and_a_move(self):
        broker = await self.with_rows()
        former, broker.root = broker.root, broker.home / "new"
        broker.tool("restore", "r", "--published", f"file://{former}")
        broker.tool("migrate", "r", "--schema", schema_file(broker, WIDER))
        broker.root = broker.root.rename(broker.home / "moved")
        await broker.start()
        disk = former.rename(broker.home / "disk")
        self.assertEqual((await http(broker.port, "DELETE", "/v1/streams/r")).code, 202)
        await eventually(lambda: "[table_directory_missing]" in broker.log_path.read_text() or not has_any(broker, "r.metadata"), "the deletion was not attempted")
        await broker.stop()
        disk.rename(former)
        await broker.start()
        await eventually(lambda: not has_any(broker, "r.metadata"), "the deletion did not finish")
        self.assertEqual(list(former.rglob("*.parquet")), [])

    async def test_copied_data_root_with_tables_needs_a_symlink_at_the_original_path(self):
        broker = await self.with_rows()
        original, broker.root = broker.root, copy_root(broker.root, broker.home / "copy")
        (original / "journal.db").unlink()
        with self.assertRaisesRegex(AssertionError, r"\[data_root_moved\]"):
            broker.tool("flush", "r")
        shutil.rmtree(original)
        original.symlink_to(broker.root)
        load(broker, 4)
        self.assertEqual(published(broker), [1, 2, 3, 4])

    async def test_resumed_deletion_spares_a_stream_restored_in_the_meantime(self):
        broker = await self.with_rows()
        former, new_owner = broker.root, broker.home / "new"
        await broker.start()
        # Block the deletion, as if the broker had crashed before moving any file.
        (former / ".deleted").touch()
        self.assertEqual((await http(broker.port, "DELETE", "/v1/streams/r")).code, 202)
        broker.kill()
        (former / ".deleted").unlink()
        broker.root = new_owner
        broker.tool("restore", "r", "--take-over", "--yes", "--published", f"file://{former}")
        load(broker, 4)
        broker.root = former
        await broker.start()
        await broker.stop()
        broker.root = new_owner
        self.assertEqual(published(broker), [1, 2, 3, 4])
        broker.root = former
        with self.assertRaisesRegex(AssertionError, "belongs to"):
            broker.tool("create", "r", "--schema", schema_file(broker, A))
        # The first deletion finishes once the other data root has deleted the stream too.
        broker.root = new_owner
        await broker.start()
        self.assertEqual((await http(broker.port, "DELETE", "/v1/streams/r")).code, 202)
        await eventually(lambda: not has_any(broker, "r.metadata"), "the deletion did not finish")
        await broker.stop()
        broker.root = former
        await broker.start()
        await eventually(lambda: not has_any(broker, "r.metadata"), "the first deletion did not finish")

    async def test_deletion_falls_back_to_the_plain_copy_of_corrupt_stream_metadata(self):
        broker = await self.with_rows()
        former, new_owner = broker.root, broker.home / "new"
        broker.root = new_owner
        broker.tool("restore", "r", "--published", f"file://{former}")
        for broker.root, code in (former, 409), (new_owner, 202):
            await broker.start()
            versions = broker.root / "r/r.metadata"
            (versions / (versions / "version-hint.text").read_text()).write_text("{")
            self.assertEqual((await http(broker.port, "DELETE", "/v1/streams/r")).code, code)
            if code == 409:
                await broker.stop()
        await eventually(lambda: not has_any(broker, "r.metadata"), "the deletion did not finish")
        self.assertEqual(list(former.rglob("*.parquet")), [])

    async def test_deletion_behind_a_symlink_spares_a_recreated_stream(self):
        broker = await self.with_rows()
        move_and_link(broker)
        shutil.copytree(broker.root / "r", broker.home / "kept")
        with edit_stream_metadata(broker.root) as metadata:
            remains = broker.root / ".deleted" / metadata["stream_id"]
        await broker.start()
        self.assertEqual((await http(broker.port, "DELETE", "/v1/streams/r")).code, 202)
        await broker.stop()
        # Simulate a shutdown before any cleanup.
        shutil.rmtree(remains, ignore_errors=True)
        shutil.copytree(broker.home / "kept", broker.root / "r", dirs_exist_ok=True)
        execute(broker.root / "journal.db", "UPDATE deleted SET purged_us = NULL")
        broker.tool("create", "r", "--schema", schema_file(broker, A))
        self.assertTrue(remains.exists())
        load(broker, 7)
        await broker.start()
        await eventually(lambda: not remains.exists(), "the deletion did not finish")
        self.assertEqual(published(broker), [7])

    async def test_rows_cut_off_by_retention_stay_hidden_and_can_be_erased_after_a_restore(self):
        broker = await self.with_rows()
        broker.tool("migrate", "r", "--schema", schema_file(broker, WIDER))
        await broker.start()
        await broker.publish("r", rows(4, 4))
        await broker.stop()
        broker.tool("flush", "r")
        with edit_stream_metadata(broker.root) as metadata:
            metadata |= {"sealed_logs": [], "manifest": None}
            metadata["live_log"]["start_offset"] = 6
        former, broker.root = broker.root, broker.home / "new"
        broker.tool("restore", "r", "--published", f"file://{former}")
        await broker.start()
        peer, greeting = await broker.attach("r", "?offset=0")
        peer.close()
        self.assertEqual(greeting["replay"][0], 6)
        answer = await http(broker.port, "POST", "/v1/streams/r/erasures", body=b'{"where":{"id":4}}')
        self.assertEqual(json.loads(answer.text)["erased"], 1)
        self.assertEqual(json.loads((await http(broker.port, "GET", "/v1/streams/r")).text)["entryCount"], 3)

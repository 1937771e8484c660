"""Long-lasting faults: snapshot expiry and orphan sweeps never delete a file that may hold the only copy of its rows."""

import asyncio
import json
import os
import shutil
import tempfile
from pathlib import Path

import pytest

from support.lake_broker import LakeBroker, until
from support.lake_case import AsyncCase
from support.lake_commands import SEAL_ONLY, command, publish_and_back_up

pytestmark = pytest.mark.extended


class PersistentFaultTests(AsyncCase):
    async def test_sweep_keeps_files_missing_from_stale_catalog_after_late_mount(self):
        mount = Path(self.enterContext(tempfile.TemporaryDirectory()))
        with LakeBroker(SEAL_ONLY + ", clean_every_s = 0.1", stream=f'published = "file://{mount}"') as broker:
            await publish_and_back_up(broker)
            broker.start()
            await broker.publish(3, 1)
            await broker.wait_for_end_offset("evicted", 5)
            broker.kill()
            (broker.root / "lake.db-wal").unlink()
            shutil.copy(broker.home / "backup/lake.db", broker.root)
            (later,) = mount.glob("t/t/data/sealed/4-*.parquet")
            leftover = later.with_name("9-00000000.parquet")
            leftover.write_text("no rows")
            for path in later, leftover:
                os.utime(path, (0, 0))
            moved = (mount / "t").rename(broker.home / "away")
            broker.start()
            moved.rename(mount / "t")
            await asyncio.to_thread(until, lambda: not leftover.exists(), "the orphan file was not swept")
            broker.stop()
            self.assertTrue(later.exists(), "the only file containing the row was deleted")
            self.assertRaisesRegex(AssertionError, r"\[catalog_behind_journal\]", broker.start)

    async def test_restore_warns_about_missing_data_file(self):
        mount = Path(self.enterContext(tempfile.TemporaryDirectory()))
        with LakeBroker(stream=f'published = "file://{mount}"') as broker:
            await broker.publish(0, 1)
            broker.stop()
            shutil.rmtree(broker.root)
            (lost,) = mount.glob("t/t/data/*/*.parquet")
            lost.unlink()
            restored = command(broker, "restore", "t", "--published", f"file://{mount}")
            self.assertEqual(restored.returncode, 0)
            self.assertRegex(restored.stderr, f"missing or corrupt.*{lost.name}")

    async def test_restore_refuses_stream_with_exhausted_offsets(self):
        mount = Path(self.enterContext(tempfile.TemporaryDirectory()))
        with LakeBroker(stream=f'published = "file://{mount}"') as broker:
            await broker.publish(0, 1)
            broker.stop()
            shutil.rmtree(broker.root)
            version = max(mount.glob("t/t/metadata/*.metadata.json"))
            table, last = json.loads(version.read_text()), 2**63 - 1
            for key, value in ("litelink.issued_through", last), ("litelink.retired", {"through": last, "at": ""}):
                with self.subTest(key):
                    version.write_text(json.dumps(table | {"properties": table["properties"] | {key: json.dumps(value)}}))
                    refused = command(broker, "restore", "t", "--take-over", "--yes", "--published", f"file://{mount}")
                    self.assertIn("[stream_offsets_exhausted]", refused.stderr)

    async def test_first_start_after_table_only_restore_requires_table_disk(self):
        mount = Path(self.enterContext(tempfile.TemporaryDirectory()))
        with LakeBroker(stream=f'published = "file://{mount}"') as broker:
            await broker.publish(0, 3)
            broker.stop()
            for lost in broker.root, *mount.glob("t/.documents-*"):
                shutil.rmtree(lost)
            self.assertEqual(command(broker, "restore", "t", "--published", f"file://{mount}", "--table-only").returncode, 0)
            moved = (mount / "t").rename(broker.home / "away")
            broker.start()
            broker.stop()
            self.assertEqual(list(mount.iterdir()), [])
            moved.rename(mount / "t")
            broker.start()

    async def test_compaction_inputs_do_not_expire_while_output_is_missing(self):
        lake = "seal_every_s = 0.05, publish_every_s = 0.1, clean_every_s = 0.1, compact_every_s = 3600, compact_min_files = 3"
        with LakeBroker(lake + ", target_seal_rows = 1, snapshot_retention_s = 3600") as broker:
            for row in range(3):
                await broker.publish(row, 1)
                await broker.wait_for_end_offset("published", row + 2)
            broker.stop()
            parts = list(broker.table().glob("data/sealed/*.parquet"))
            self.assertEqual(command(broker, "maintain").returncode, 0)
            (merged,) = broker.table().glob("data/compacted/*.parquet")
            moved = merged.rename(broker.home / "away")
            broker.config.write_text(broker.config.read_text().replace("retention_s = 3600", "retention_s = 1"))
            broker.start()
            await asyncio.to_thread(until, lambda: len(list(broker.table().glob("metadata/snap-*"))) == 1, "no snapshot expired")
            broker.stop()
            self.assertEqual([part.exists() for part in parts], [True] * 3)
            moved.rename(merged)
            for part in parts:
                os.utime(part, (0, 0))
            broker.start()
            await asyncio.to_thread(until, lambda: not any(part.exists() for part in parts), "the compaction inputs were not deleted")

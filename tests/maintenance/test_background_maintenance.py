"""Background maintenance: every acknowledged row is stored exactly once, and the Iceberg table is always readable."""

import asyncio
import contextlib
import http.client
import json
import os
import random
import re
import shutil
import sqlite3
import subprocess
import tempfile
import threading
import time
from pathlib import Path

from support import lake_broker as served
from support.broker import TIMEOUT_S
from support.disks import copy_root
from support.lake_broker import LakeBroker, offsets_of, received, until
from support.lake_case import AsyncCase, SharedBucketMixin, s3_env, s3_head
from support.settings import size

KILLS = size("KILLS", short=4, full=12)


def is_contiguous(offsets: list[int]) -> bool:
    return offsets == list(range(1, len(offsets) + 1))


class MaintenanceDisabledTests(AsyncCase):
    async def test_journal_size_and_unpublished_age_grow_without_maintenance(self):
        with LakeBroker("maintain = false, clean_every_s = 0.1") as broker:
            await broker.publish(1, 200_000, per_frame=5_000)
            until(lambda: broker.metrics()["streamcast_journal_bytes"] > 1 << 20, "the journal did not grow")
            until(lambda: broker.metrics()["streamcast_stream_unpublished_seconds"] > 0, "the age of unpublished rows stayed at zero")


class OrphanSweepTests(AsyncCase):
    async def test_sweep_continues_until_all_orphans_are_deleted(self):
        with LakeBroker() as broker:
            await broker.publish(0, 1)
            await asyncio.to_thread(broker.stop)
            left = [broker.table() / f"metadata/left-{number}.avro" for number in range(2_500)]
            for path in left:
                path.touch()
                os.utime(path, (0, 0))
            await asyncio.to_thread(broker.start)
            await asyncio.to_thread(until, lambda: not any(path.exists() for path in left), "the orphan files were not deleted")
            self.assertEqual(broker.published(), [1])

    async def test_sweep_keeps_compacted_file_unknown_to_stale_catalog_and_table(self):
        lake = "seal_every_s = 0.05, publish_every_s = 0.1, clean_every_s = 0.1, compact_every_s = 3600, compact_min_files = 3"
        with LakeBroker(lake + ", target_seal_rows = 1") as broker:
            for row in range(3):
                await broker.publish(row, 1)
                await broker.wait_for_end_offset("published", row + 2)
            broker.stop()
            # Simulate a slow backup: metadata from before the compaction, data files from after its inputs were deleted.
            copy = copy_root(broker.root, broker.home / "copy", skip=("sealed",))
            subprocess.run([served.BINARY, "maintain", "--config", broker.config], check=True, capture_output=True)
            (merged,) = broker.table().glob("data/compacted/*.parquet")
            shutil.copytree(merged.parent, copy / merged.parent.relative_to(broker.root), dirs_exist_ok=True)
            shutil.rmtree(broker.root)
            copy.rename(broker.root)
            leftover = merged.with_name("1-00000000.parquet")
            leftover.write_text("no rows")
            for path in (merged, leftover):
                os.utime(path, (0, 0))
            broker.start()
            until(lambda: not leftover.exists(), "the orphan file was not swept")
            broker.stop()
            self.assertTrue(merged.exists(), "the only file containing the rows was deleted")
            self.assertRegex(broker.log(), f"may hold the rows of a missing file.*{merged.name}")


class CorruptBatchTests(AsyncCase):
    async def test_replay_delivers_all_rows_before_corrupt_batch(self):
        for damaged in (301, 401):
            with self.subTest(damaged), LakeBroker("flush_every_s = 0") as broker:
                await broker.publish(0, 300)
                broker.stop()
                subprocess.run([served.BINARY, "flush", "t", "--config", broker.config], check=True, capture_output=True)
                broker.start()
                await broker.publish(300, 300)
                with contextlib.closing(sqlite3.connect(broker.root / "journal.db")) as journal, journal:
                    journal.execute("UPDATE batches_1 SET ts_us = 1 WHERE first_offset = ?", [damaged])
                offsets = []
                async with asyncio.timeout(TIMEOUT_S), served.websockets.connect(f"ws://127.0.0.1:{broker.port}/t?offset=1") as socket:
                    await socket.recv()
                    with self.assertRaisesRegex(served.websockets.ConnectionClosed, "1011"):
                        async for frame in socket:
                            offsets.append(json.loads(frame)[0])
                self.assertEqual(offsets, list(range(1, damaged)))


class StaleDataRootTests(AsyncCase):
    async def test_data_root_older_than_its_table_never_appends_to_it(self):
        """The data root is restored from a backup, so its next rows would get offsets that the table already has."""
        with tempfile.TemporaryDirectory(prefix="tables-") as tables:
            with LakeBroker(stream=f'published = "file://{tables}"') as broker:
                table = f"{tables}/t/t"
                await broker.publish(0, 300)
                broker.stop()
                backup = broker.home / "backup"
                copy_root(broker.root, backup)
                broker.start()
                await broker.publish(300, 300)
                broker.stop()
                self.assertEqual(offsets_of(table), list(range(1, 601)))
                shutil.rmtree(broker.root)
                backup.rename(broker.root)
                with self.assertRaisesRegex(AssertionError, "stale data root"):
                    broker.start()
                # The ownership record shows it even if the table is unreadable.
                versions = {path: path.read_bytes() for path in Path(table).glob("metadata/*.json")}
                for path in versions:
                    path.write_bytes(b"{")
                (broker.home / "log").unlink()
                with self.assertRaisesRegex(AssertionError, "stale data root"):
                    broker.start()
                for path, text in versions.items():
                    path.write_bytes(text)
                self.assertEqual(offsets_of(table), list(range(1, 601)))
                # Follow the advice in the error.
                broker.root.rename(broker.home / "away")
                command = [served.BINARY, "restore", "t", "--published", f"file://{tables}", "--config", broker.config]
                done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
                self.assertEqual(done.returncode, 0, done.stderr)
                broker.start()
                uri = f"ws://127.0.0.1:{broker.port}/t?offset=1"
                async with served.websockets.connect(uri, max_size=None) as socket:
                    await socket.recv()
                    self.assertEqual([json.loads(await socket.recv())[2]["id"] for _ in range(600)], list(range(600)))


class MaintenanceCrashTests(AsyncCase):
    async def test_sigkill_during_maintenance_loses_and_duplicates_no_rows(self):
        """Repeatedly kills the broker while it seals, compacts and publishes."""
        broker = LakeBroker()
        with broker:
            await self.kill_repeatedly(broker, broker.published, KILLS)

    async def test_sigkill_during_bucket_maintenance_loses_and_duplicates_no_rows(self):
        """Repeatedly kills the broker while it seals, compacts and publishes to S3."""
        from support import s3

        store = s3.shared()
        with LakeBroker(head=s3_head(store.endpoint), stream='published = "s3://tables/killed"', env=s3_env()) as broker:
            published = lambda: offsets_of("s3://tables/killed/t/t", store.pyiceberg())  # noqa: E731
            await self.kill_repeatedly(broker, published, KILLS // 2)

    async def kill_repeatedly(self, broker, published_now, kills):
        chance = random.Random(int.from_bytes(os.urandom(4), "big"))
        acknowledged = 0
        for _ in range(kills):
            async def flood():
                nonlocal acknowledged
                try:
                    while True:
                        acknowledged = await broker.publish(acknowledged, 50, 50)
                except (OSError, served.websockets.WebSocketException):
                    pass

            flooding = asyncio.create_task(flood())
            await asyncio.sleep(chance.uniform(0.3, 2.5))
            broker.kill()
            await flooding
            published = await asyncio.to_thread(published_now)
            self.assertTrue(is_contiguous(published), "the table has a missing or duplicate offset")
            await asyncio.to_thread(broker.start)
            rows = await broker.replay()
            self.assertTrue(is_contiguous([offset for offset, _ in rows]), "the replay has a missing or duplicate offset")
            ids = [each for _, each in rows]
            self.assertTrue(ids == list(range(len(ids))), "a row is missing, out of order or duplicated")
            # The last frame may have been committed without being acknowledged.
            self.assertIn(len(ids) - acknowledged, (0, 50))
            self.assertLessEqual(len(published), len(rows))
            acknowledged = len(ids)
        await asyncio.to_thread(broker.stop)
        published = await asyncio.to_thread(published_now)
        self.assertEqual([offset for offset, _ in rows], published[: len(rows)])
        self.assertTrue(is_contiguous(published))


class ConcurrentTableReadTests(AsyncCase):
    async def test_table_is_readable_and_contiguous_during_maintenance(self):
        """A reader that keeps reopening the table never sees a gap or a shrinking row count."""
        with LakeBroker() as broker:
            wrong, lengths, done = [], [], threading.Event()

            def watch():
                while not done.is_set():
                    offsets = broker.published()
                    if not is_contiguous(offsets) or (lengths and len(offsets) < lengths[-1]):
                        wrong.append(offsets[-5:])
                    lengths.append(len(offsets))

            watcher = threading.Thread(target=watch)
            watcher.start()
            # Synchronize so that the reader sees an empty, a partial and a complete table at any speed.
            await asyncio.to_thread(until, lambda: lengths, "the table was not read")
            half = await broker.publish(0, 10_000)
            await asyncio.to_thread(until, lambda: lengths[-1], "no row was published")
            last = await broker.publish(half, 10_000)
            await asyncio.to_thread(until, lambda: lengths and lengths[-1] == last, "some rows were not published")
            done.set()
            watcher.join()
            self.assertEqual(wrong, [])
            self.assertGreater(len(set(lengths)), 2)
            until(lambda: broker.metrics()["streamcast_evicted_batches_total"] > 0, "no batch was evicted from the journal")
            rows = await broker.replay()
            self.assertEqual(rows, [(each + 1, each) for each in range(last)])
            self.assertEqual(await broker.replay(15_001), rows[15_000:])

    async def test_table_lag_file_count_and_journal_size_are_bounded_under_load(self):
        """Every row reaches the table within `flush_every_s` plus 20 s."""
        lake = "flush_every_s = 2, publish_every_s = 1, compact_every_s = 1, clean_every_s = 1, compact_min_files = 4, " \
               "target_seal_rows = 20000"
        with LakeBroker(lake) as broker:
            started_at, last, worst, files, journal = time.monotonic(), 0, 0.0, 0, 0
            while time.monotonic() - started_at < 12:
                last = await broker.publish(last, 10_000, 1_000)
                # Limit the rate to 100,000 rows, or five sealed files, per second.
                await asyncio.sleep(max(0.0, started_at + last / 100_000 - time.monotonic()))
                now = await asyncio.to_thread(broker.metrics)
                worst = max(worst, now["streamcast_stream_unpublished_seconds"])
                files = max(files, now["streamcast_stream_sealed_files"])
                journal = max(journal, now["streamcast_journal_bytes"])
            self.assertLess(worst, 22)
            self.assertLess(files, 40)
            self.assertLess(journal, 64 << 20)
            await asyncio.to_thread(broker.stop)
            self.assertEqual(len(await asyncio.to_thread(broker.published)), last)


OUTAGE_S = float(os.environ.get("OUTAGE_S", "10"))


class BucketOutageTests(SharedBucketMixin, AsyncCase):
    def proxied(self):
        from support import s3

        return s3.FaultProxy(self.store.endpoint)

    async def test_broker_serves_during_outage_and_catches_up_afterwards(self):
        """During the outage, publishing, fan-out and replay work, metrics show the lag, and disk use stays bounded. Shutdown respects
        its timeout and logs the number of unpublished rows.
        """
        with self.proxied() as proxy:
            with LakeBroker(head=s3_head(proxy.endpoint, 5), stream=f'published = "s3://tables/{self.bucket_prefix}"', env=s3_env()) as broker:
                last = await broker.publish(0, 3_000)
                published = "streamcast_stream_published_end_offset"
                await asyncio.to_thread(until, lambda: broker.metrics()[published] == last + 1, "the rows were not published")
                proxy.fail("refuse")
                async with broker.subscriber() as (live, _):
                    went, started_at, lag = last, time.monotonic(), 0
                    while time.monotonic() - started_at < OUTAGE_S:
                        last = await broker.publish(last, 1_000)
                        now = await asyncio.to_thread(broker.metrics)
                        lag = max(lag, now["streamcast_stream_unpublished_seconds"])
                        # The subscriber shares this thread.
                        await asyncio.sleep(max(0.0, started_at + (last - went) / 8_000 - time.monotonic()))
                    self.assertEqual(await received(live, last - went), [(each + 1, each) for each in range(went, last)])
                self.assertGreater(lag, OUTAGE_S / 2)
                # Rows are still sealed, compacted and evicted from the journal, although the table is unreachable.
                few = lambda now: now["streamcast_stream_sealed_files"] < 60 and now["streamcast_journal_bytes"] < 64 << 20  # noqa: E731
                await asyncio.to_thread(until, lambda: few(broker.metrics()), "local files or the journal keep growing")
                failing = lambda: broker.metrics()["streamcast_stream_table_failing"] == 1  # noqa: E731
                await asyncio.to_thread(until, failing, "the outage was not reported", 120)
                self.assertEqual(await broker.replay(), [(each + 1, each) for each in range(last)])
                stopping = time.monotonic()
                await asyncio.to_thread(broker.stop)
                self.assertLess(time.monotonic() - stopping, 5 + 15)
                left = re.search(r'unpublished rows stay in the data root.*"unsealed_rows":(\d+),"unpublished_rows":(\d+)', broker.log())
                self.assertTrue(left, broker.log()[-2000:])
                self.assertEqual((int(left[1]), int(left[2])), (0, last - went))
                # The broker also starts during the outage.
                await asyncio.to_thread(broker.start)
                last = await broker.publish(last, 100)
                # Simulate hours passing; the store responds but rejects uploads. The sweep must delete only the orphan.
                stray = broker.root / "t/t/data/sealed/stray.parquet"
                stray.touch()
                for path in list(stray.parents[1].glob("*/*.parquet")):
                    with contextlib.suppress(FileNotFoundError):
                        os.utime(path, (0, 0))
                proxy.heal()
                proxy.fail("deny", method="PUT", path="/data/")
                await asyncio.to_thread(until, lambda: not stray.exists(), "the orphan file was not swept", 120)
                proxy.heal()
                await asyncio.to_thread(until, lambda: broker.metrics()[published] == last + 1, "publishing did not catch up", 120)
                properties = self.store.pyiceberg()
                offsets = await asyncio.to_thread(offsets_of, f"s3://tables/{self.bucket_prefix}/t/t", properties)
                self.assertEqual(offsets, list(range(1, last + 1)))
                self.assertNotIn(broker.env["AWS_SECRET_ACCESS_KEY"], broker.log())

    async def test_disk_that_filled_during_outage_is_freed_afterwards(self):
        from support.disks import fill, small_disk

        with self.proxied() as proxy, small_disk(64) as disk:
            # No compaction here: it would queue its inputs for deletion.
            lake = "seal_every_s = 0.05, publish_every_s = 0.1, clean_every_s = 0.2, target_seal_rows = 500, local_max_bytes = 1"
            with LakeBroker(lake, s3_head(proxy.endpoint), f'published = "s3://tables/{self.bucket_prefix}"', s3_env(), disk / "root") as broker:
                # Send each file's rows in one frame, so that a periodic flush cannot split them.
                await broker.wait_for_end_offset("published", await broker.publish(0, 500, per_frame=500) + 1)
                proxy.fail("refuse")
                await broker.wait_for_end_offset("sealed", await broker.publish(500, 500, per_frame=500) + 1)
                await asyncio.to_thread(until, lambda: (broker.root / "journal.db-wal").stat().st_size >= 20 << 20, "the WAL was not fully preallocated")
                fill(disk, leave=0)
                proxy.heal()
                await broker.wait_for_end_offset("published", 1_001)
                # Evicted files are deleted a minute later, because replays may still open them.
                with contextlib.closing(sqlite3.connect(f"file:{broker.root}/lake.db?mode=ro", uri=True)) as catalog:
                    queued_for_deletion = lambda: catalog.execute("SELECT count(*) FROM trash").fetchone()[0]  # noqa: E731
                    until(lambda: queued_for_deletion() == 2, "the files were not queued for deletion")

    async def test_startup_does_not_wait_for_bucket(self):
        """Local data is served while the bucket stalls or rejects the credentials."""
        with self.proxied() as proxy:
            with LakeBroker(head=s3_head(proxy.endpoint, 5), stream=f'published = "s3://tables/{self.bucket_prefix}"', env=s3_env()) as broker:
                last = await broker.publish(0, 100)
                await asyncio.to_thread(broker.stop)
                # Stall for longer than the test's startup timeout.
                proxy.fail("stall", seconds=10 * TIMEOUT_S)
                await asyncio.to_thread(broker.start)
                last = await broker.publish(last, 100)
                broker.kill()
                proxy.heal()
                broker.env |= {"AWS_SECRET_ACCESS_KEY": "expired"}
                await asyncio.to_thread(broker.start)
                await asyncio.to_thread(until, lambda: f"access denied to s3://tables/{self.bucket_prefix}/t" in broker.log(), "the error was not logged")
                await asyncio.to_thread(broker.stop)
                broker.env |= s3_env()
                await asyncio.to_thread(broker.start)
                table = f"s3://tables/{self.bucket_prefix}/t/t"
                await asyncio.to_thread(until, lambda: len(offsets_of(table, self.store.pyiceberg())) == last, "publishing did not catch up")

    def test_stalled_bucket_does_not_block_local_streams_or_responses(self):
        schema = '{"type":"object","properties":{"id":{"type":"integer"}},"required":["id"]}'
        far = [f"far{number}" for number in range(20)]
        others = "".join(f"[[stream]]\nname = '{name}'\nschema = '{schema}'\npublished = 's3://tables/{self.bucket_prefix}'\n" for name in far)
        with self.proxied() as proxy:
            with LakeBroker("flush_every_s = 600", s3_head(proxy.endpoint, 5) + others, env=s3_env()) as broker:

                def ask(method: str, path: str, body: dict) -> http.client.HTTPConnection:
                    connection = self.enterContext(contextlib.closing(http.client.HTTPConnection("127.0.0.1", broker.port, 2 * TIMEOUT_S)))
                    connection.request(method, f"/v1/streams/{path}", json.dumps(body))
                    return connection

                proxy.fail("stall", seconds=10 * TIMEOUT_S)
                waiting = [ask("PUT", f"{name}/retention", {"maxAgeS": 1000}) for name in far[:4]]
                for name in [*far, "t"]:
                    self.assertEqual(ask("POST", f"{name}/entries", {"entries": [{"id": 1}]}).getresponse().status, 200)
                self.assertEqual(ask("PUT", "t/retention", {"maxAgeS": 1000}).getresponse().status, 200)
                self.assertEqual([each.getresponse().status for each in waiting], [503] * 4)
                broker.stop()
                self.assertEqual(broker.published(), [1])
                self.assertNotIn("panicked", broker.log())

    async def test_compaction_commit_arriving_after_restart_references_no_deleted_file(self):
        unmerged = served.EAGER.replace("compact_min_files = 3", "compact_min_files = 64")
        with self.proxied() as proxy:
            with LakeBroker(unmerged, s3_head(proxy.endpoint), f'published = "s3://tables/{self.bucket_prefix}"', s3_env()) as broker:
                # Publish one file at a time: pending files are compacted before upload, which would leave too few.
                for first in range(0, 2_000, 500):
                    last = await broker.publish(first, 500, per_frame=500)
                    await broker.wait_for_end_offset("published", last + 1)
                await asyncio.to_thread(broker.stop)
                broker.config.write_text(broker.config.read_text().replace(unmerged, served.EAGER))
                proxy.fail("hold", method="PUT", path=rf"{self.bucket_prefix}/t/t/metadata/.*metadata\.json$", times=1)
                await asyncio.to_thread(broker.start)
                await asyncio.to_thread(until, lambda: proxy.struck, "no compaction started")
                broker.kill()
                # Prevent a new compaction from replacing the interrupted one.
                broker.config.write_text(broker.config.read_text().replace(served.EAGER, unmerged))
                await asyncio.to_thread(broker.start)
                await asyncio.to_thread(until, lambda: "deleted a leftover file" in broker.log(), "the leftover file was not deleted")
                proxy.heal()
                await asyncio.to_thread(until, lambda: proxy.late, "the delayed request was not delivered")
                last = await broker.publish(last, 10)
                await asyncio.to_thread(broker.stop)
                offsets = await asyncio.to_thread(offsets_of, f"s3://tables/{self.bucket_prefix}/t/t", self.store.pyiceberg())
                self.assertEqual(offsets, list(range(1, last + 1)))

    async def test_objects_missing_from_bucket_are_reuploaded_before_local_eviction(self):
        for prefix, to_delete in ("no_files", "t/t/data/"), ("no_table", "t/t/"):
            with self.subTest(to_delete):
                with LakeBroker(head=s3_head(self.store.endpoint), stream=f'published = "s3://tables/{prefix}"', env=s3_env()) as broker:
                    last = await broker.publish(0, 300)
                    await asyncio.to_thread(broker.stop)
                    for key in self.store.keys("tables", f"{prefix}/{to_delete}"):
                        self.store.client().delete_object(Bucket="tables", Key=key)
                    broker.config.write_text(broker.config.read_text().replace("lake = { ", "lake = { local_retention_s = 1, "))
                    await asyncio.sleep(1)
                    await asyncio.to_thread(broker.start)
                    with contextlib.closing(sqlite3.connect(broker.root / "lake.db", check_same_thread=False)) as catalog:
                        await asyncio.to_thread(until, lambda: not catalog.execute("SELECT 1 FROM files WHERE local").fetchall(), "the local copies were not evicted")
                    offsets = await asyncio.to_thread(offsets_of, f"s3://tables/{prefix}/t/t", self.store.pyiceberg())
                    self.assertEqual(offsets, list(range(1, last + 1)))

    async def test_emptied_bucket_is_fully_republished(self):
        """The loss of the table is detected both at startup and while the broker runs."""
        # Disable compaction: one in progress would rewrite the whole table and hide the loss of the stream metadata.
        unmerged = served.EAGER.replace("compact_min_files = 3", "compact_min_files = 64")
        with LakeBroker(unmerged, s3_head(self.store.endpoint), f'published = "s3://tables/{self.bucket_prefix}"', s3_env()) as broker:
            last = await broker.publish(0, 1_000)
            for stops in (True, False):
                if stops:
                    await asyncio.to_thread(broker.stop)
                else:
                    published = "streamcast_stream_published_end_offset"
                    everything = lambda: broker.metrics()[published] == last + 1  # noqa: E731
                    await asyncio.to_thread(until, everything, "the rows were not published")
                client = self.store.client()
                # Delete the stream metadata first: it is rewritten as soon as the broker finds the table missing.
                for key in sorted(self.store.keys("tables", f"{self.bucket_prefix}/")):
                    client.delete_object(Bucket="tables", Key=key)
                if stops:
                    await asyncio.to_thread(broker.start)
                last = await broker.publish(last, 10)
                published_offsets = lambda: offsets_of(f"s3://tables/{self.bucket_prefix}/t/t", self.store.pyiceberg())  # noqa: E731
                await asyncio.to_thread(until, lambda: published_offsets() == list(range(1, last + 1)), "rows are missing")
            has_metadata = lambda: f"{self.bucket_prefix}/t/t.metadata/version-hint.text" in self.store.keys("tables", f"{self.bucket_prefix}/")  # noqa: E731
            await asyncio.to_thread(until, has_metadata, "the stream metadata is missing")

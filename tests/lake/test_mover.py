"""What is acknowledged is in the journal or in a file, once; the table is readable at every moment."""

import asyncio
import contextlib
import http.client
import json
import os
import random
import re
import shutil
import subprocess
import sys
import sqlite3
import tempfile
import threading
import time
import unittest
from pathlib import Path

import served
from served import PATIENCE, Served, offsets_of, received, until

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "support"))

KILLS = int(os.environ.get("KILLS", "12"))


def dense(offsets: list[int]) -> bool:
    return offsets == list(range(1, len(offsets) + 1))


def s3_head(endpoint: str, stop_timeout_s: int = 60) -> str:
    """Top-level keys first: the rest is a table."""
    return f'stop_timeout_s = {stop_timeout_s}\n[s3]\nendpoint = "{endpoint}"\nregion = "us-east-1"\npath_style = true\n'


def s3_env() -> dict:
    import s3

    return {"AWS_ACCESS_KEY_ID": s3.ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": s3.SECRET_KEY}


class Case(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        # Debugging the loop would cost more than what is tested. It ends with the present step.
        asyncio.get_running_loop().set_debug(False)
        await asyncio.sleep(0)


class WithBucket:
    """The tests of all such classes share `store`. Each has a `place` of its own in the bucket `tables`."""

    @classmethod
    def setUpClass(cls):
        import s3

        cls.store = s3.shared()

    @property
    def place(self) -> str:
        return self._testMethodName[5:40]


class Unmaintained(Case):
    async def test_a_journal_that_nothing_leaves_is_seen_to_grow_and_to_age(self):
        with Served("maintain = false, clean_every_s = 0.1") as broker:
            await broker.publish(1, 200_000, per_frame=5_000)
            until(lambda: broker.metrics()["streamcast_journal_bytes"] > 1 << 20, "the journal does not grow")
            until(lambda: broker.metrics()["streamcast_stream_unpublished_seconds"] > 0, "its rows do not age")


class Orphans(Case):
    async def test_more_than_one_sweep_takes_do_not_wait_for_the_next(self):
        with Served() as broker:
            await broker.publish(0, 1)
            await asyncio.to_thread(broker.stop)
            left = [broker.table() / f"metadata/left-{number}.avro" for number in range(2_500)]
            for path in left:
                path.touch()
                os.utime(path, (0, 0))
            await asyncio.to_thread(broker.start)
            await asyncio.to_thread(until, lambda: not any(path.exists() for path in left), "orphans stay")
            self.assertEqual(broker.published(), [1])

    async def test_a_catalog_and_a_table_from_before_a_merge_do_not_cost_the_merged_file(self):
        lake = "seal_every_s = 0.05, publish_every_s = 0.1, clean_every_s = 0.1, compact_every_s = 3600, compact_min_files = 3"
        with Served(lake + ", target_seal_rows = 1") as broker:
            for row in range(3):
                await broker.publish(row, 1)
                await broker.comes_to("published", row + 2)
            broker.stop()
            # A copy that comes to the files when the parts have gone.
            copy = shutil.copytree(broker.root, broker.home / "copy", ignore=shutil.ignore_patterns("sealed"))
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
            until(lambda: not leftover.exists(), "nothing is swept")
            broker.stop()
            self.assertTrue(merged.exists(), "the only file with the rows is deleted")
            self.assertRegex(broker.log(), f"is kept for the rows.*{merged.name}")


class Damaged(Case):
    async def test_a_replay_gets_all_that_is_before_a_damaged_batch(self):
        for damaged in (301, 401):
            with self.subTest(damaged), Served("flush_every_s = 0") as broker:
                await broker.publish(0, 300)
                broker.stop()
                subprocess.run([served.BINARY, "flush", "t", "--config", broker.config], check=True, capture_output=True)
                broker.start()
                await broker.publish(300, 300)
                with contextlib.closing(sqlite3.connect(broker.root / "journal.db")) as journal, journal:
                    journal.execute("UPDATE batches_1 SET ts_us = 1 WHERE first_offset = ?", [damaged])
                offsets = []
                async with asyncio.timeout(PATIENCE), served.websockets.connect(f"ws://127.0.0.1:{broker.port}/t?offset=1") as socket:
                    await socket.recv()
                    with self.assertRaisesRegex(served.websockets.ConnectionClosed, "1011"):
                        async for frame in socket:
                            offsets.append(json.loads(frame)[0])
                self.assertEqual(offsets, list(range(1, damaged)))


class Older(Case):
    async def test_a_root_that_is_older_than_its_table_adds_nothing_to_it(self):
        """A backup of the data root is put back, and its next rows get offsets that the table has."""
        with tempfile.TemporaryDirectory(prefix="tables-") as tables:
            with Served(stream=f'published = "file://{tables}"') as broker:
                table = f"{tables}/t/t"
                await broker.publish(0, 300)
                broker.stop()
                backup = broker.home / "backup"
                shutil.copytree(broker.root, backup)
                broker.start()
                await broker.publish(300, 300)
                broker.stop()
                self.assertEqual(offsets_of(table), list(range(1, 601)))
                shutil.rmtree(broker.root)
                backup.rename(broker.root)
                with self.assertRaisesRegex(AssertionError, "put back from an older copy"):
                    broker.start()
                # A table that cannot be read at the start, as one in a bucket, is looked at when rows are to go there.
                versions = {path: path.read_bytes() for path in Path(table).glob("metadata/*.json")}
                for path in versions:
                    path.write_bytes(b"{")
                with self.assertRaisesRegex(AssertionError, "cannot be asked now"):
                    broker.start()
                # Unless a start was refused before; from here on, none was.
                (broker.root / "t/t.behind").unlink()
                (broker.home / "log").unlink()
                broker.start()
                for path, text in versions.items():
                    path.write_bytes(text)
                await broker.publish(1000, 100)
                until(lambda: "put back from an older copy" in broker.log(), "the warning")
                # Also when its offsets are beyond those of the table.
                await broker.publish(1100, 900)
                time.sleep(2)
                self.assertEqual(offsets_of(table), list(range(1, 601)))
                broker.kill()
                # What the warning advises.
                away = broker.root.rename(broker.home / "away")
                command = [served.BINARY, "restore", "t", "--published", f"file://{away}", "--config", broker.config]
                done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE)
                self.assertEqual(done.returncode, 0, done.stderr)
                broker.start()
                uri = f"ws://127.0.0.1:{broker.port}/t?offset=1"
                async with served.websockets.connect(uri, max_size=None) as socket:
                    await socket.recv()
                    self.assertEqual([json.loads(await socket.recv())[2]["id"] for _ in range(600)], list(range(600)))


class Kills(Case):
    async def test_killed_while_rows_move(self):
        """kill -9 in the middle of sealing, merging and publishing, again and again."""
        broker = Served()
        with broker:
            await self.killed(broker, broker.published, KILLS)

    async def test_killed_while_rows_go_to_a_bucket(self):
        """The same with the table in a bucket."""
        import s3

        store = s3.shared()
        with Served(head=s3_head(store.endpoint), stream='published = "s3://tables/killed"', env=s3_env()) as broker:
            published = lambda: offsets_of("s3://tables/killed/t/t", store.pyiceberg())  # noqa: E731
            await self.killed(broker, published, KILLS // 2)

    async def killed(self, broker, published_now, kills):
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
            self.assertTrue(dense(published), "the table has a hole, or an offset twice")
            await asyncio.to_thread(broker.start)
            rows = await broker.replay()
            self.assertTrue(dense([offset for offset, _ in rows]), "a replay has a hole, or an offset twice")
            ids = [each for _, each in rows]
            self.assertTrue(ids == list(range(len(ids))), "a row is missing, out of order or there twice")
            # A frame whose answer was lost may be there.
            self.assertIn(len(ids) - acknowledged, (0, 50))
            self.assertLessEqual(len(published), len(rows))
            acknowledged = len(ids)
        await asyncio.to_thread(broker.stop)
        published = await asyncio.to_thread(published_now)
        self.assertEqual([offset for offset, _ in rows], published[: len(rows)])
        self.assertTrue(dense(published))


class Reading(Case):
    async def test_readable_at_every_moment(self):
        """A reader that opens the table again and again never sees a hole, and it only grows."""
        with Served() as broker:
            wrong, lengths, done = [], [], threading.Event()

            def watch():
                while not done.is_set():
                    offsets = broker.published()
                    if not dense(offsets) or (lengths and len(offsets) < lengths[-1]):
                        wrong.append(offsets[-5:])
                    lengths.append(len(offsets))

            watcher = threading.Thread(target=watch)
            watcher.start()
            # However slow the reader or the mover is, it sees no rows, some, and all.
            await asyncio.to_thread(until, lambda: lengths, "nothing is read")
            half = await broker.publish(0, 10_000)
            await asyncio.to_thread(until, lambda: lengths[-1], "no row is in the table")
            last = await broker.publish(half, 10_000)
            await asyncio.to_thread(until, lambda: lengths and lengths[-1] == last, "rows are not in the table")
            done.set()
            watcher.join()
            self.assertEqual(wrong, [])
            self.assertGreater(len(set(lengths)), 2)
            until(lambda: broker.metrics()["streamcast_evicted_batches_total"] > 0, "nothing has left the journal")
            rows = await broker.replay()
            self.assertEqual(rows, [(each + 1, each) for each in range(last)])
            self.assertEqual(await broker.replay(15_001), rows[15_000:])

    async def test_the_table_trails_by_little_and_files_stay_few(self):
        """Under load the table has every row after `flush_every` and 20 s; journal and files are bounded."""
        lake = "flush_every_s = 2, publish_every_s = 1, compact_every_s = 1, clean_every_s = 1, compact_min_files = 4, " \
               "target_seal_rows = 20000"
        with Served(lake) as broker:
            began, last, worst, files, journal = time.monotonic(), 0, 0.0, 0, 0
            while time.monotonic() - began < 12:
                last = await broker.publish(last, 10_000, 1_000)
                # At most 100,000 rows a second: five files, as a stream of the usual settings has in ten.
                await asyncio.sleep(max(0.0, began + last / 100_000 - time.monotonic()))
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


class Outage(WithBucket, Case):
    def proxied(self):
        import s3

        return s3.FaultProxy(self.store.endpoint)

    async def test_the_store_is_away_and_comes_back(self):
        """Capture, fan-out and replay go on without the store, the lag shows, nothing piles up, and everything follows. A
        stop meanwhile keeps to its time and says what is left."""
        with self.proxied() as proxy:
            with Served(head=s3_head(proxy.endpoint, 5), stream=f'published = "s3://tables/{self.place}"', env=s3_env()) as broker:
                last = await broker.publish(0, 3_000)
                published = "streamcast_stream_published_end_offset"
                await asyncio.to_thread(until, lambda: broker.metrics()[published] == last + 1, "nothing is published")
                proxy.fail("refuse")
                async with broker.subscriber() as (live, _):
                    went, began, lag = last, time.monotonic(), 0
                    while time.monotonic() - began < OUTAGE_S:
                        last = await broker.publish(last, 1_000)
                        now = await asyncio.to_thread(broker.metrics)
                        lag = max(lag, now["streamcast_stream_unpublished_seconds"])
                        # The subscriber shares this thread.
                        await asyncio.sleep(max(0.0, began + (last - went) / 8_000 - time.monotonic()))
                    self.assertEqual(await received(live, last - went), [(each + 1, each) for each in range(went, last)])
                self.assertGreater(lag, OUTAGE_S / 2)
                # Sealed and merged here, and out of the journal, although the table gets nothing.
                few = lambda now: now["streamcast_stream_sealed_files"] < 60 and now["streamcast_journal_bytes"] < 64 << 20  # noqa: E731
                await asyncio.to_thread(until, lambda: few(broker.metrics()), "files or journal pile up")
                failing = lambda: broker.metrics()["streamcast_stream_table_failing"] == 1  # noqa: E731
                await asyncio.to_thread(until, failing, "the outage does not show", 120)
                self.assertEqual(await broker.replay(), [(each + 1, each) for each in range(last)])
                stopping = time.monotonic()
                await asyncio.to_thread(broker.stop)
                self.assertLess(time.monotonic() - stopping, 5 + 15)
                left = re.search(r'not in the table yet; they are left.*"unsealed_rows":(\d+),"unpublished_rows":(\d+)', broker.log())
                self.assertTrue(left, broker.log()[-2000:])
                self.assertEqual((int(left[1]), int(left[2])), (0, last - went))
                # It starts without the store as well.
                await asyncio.to_thread(broker.start)
                last = await broker.publish(last, 100)
                # After hours the store answers, and takes no rows yet. The sweep deletes only the file that is nobody's.
                stray = broker.root / "t/t/data/sealed/stray.parquet"
                stray.touch()
                for path in list(stray.parents[1].glob("*/*.parquet")):
                    with contextlib.suppress(FileNotFoundError):
                        os.utime(path, (0, 0))
                proxy.heal()
                proxy.fail("deny", method="PUT", path="/data/")
                await asyncio.to_thread(until, lambda: not stray.exists(), "nothing is swept", 120)
                proxy.heal()
                await asyncio.to_thread(until, lambda: broker.metrics()[published] == last + 1, "it does not catch up", 120)
                properties = self.store.pyiceberg()
                offsets = await asyncio.to_thread(offsets_of, f"s3://tables/{self.place}/t/t", properties)
                self.assertEqual(offsets, list(range(1, last + 1)))
                self.assertNotIn(broker.env["AWS_SECRET_ACCESS_KEY"], broker.log())

    async def test_a_disk_that_has_filled_meanwhile_is_made_room_on(self):
        from disks import fill, small_disk

        with self.proxied() as proxy, small_disk(64) as disk:
            # Nothing is merged, which would leave files to be deleted.
            lake = "seal_every_s = 0.05, publish_every_s = 0.1, clean_every_s = 0.2, target_seal_rows = 500, local_max_bytes = 1"
            with Served(lake, s3_head(proxy.endpoint), f'published = "s3://tables/{self.place}"', s3_env(), disk / "root") as broker:
                # Each file in one frame: the flush of a full minute would cut it in two.
                await broker.comes_to("published", await broker.publish(0, 500, per_frame=500) + 1)
                proxy.fail("refuse")
                await broker.comes_to("sealed", await broker.publish(500, 500, per_frame=500) + 1)
                await asyncio.to_thread(until, lambda: (broker.root / "journal.db-wal").stat().st_size >= 20 << 20, "no whole log")
                fill(disk, leave=0)
                proxy.heal()
                await broker.comes_to("published", 1_001)
                # They go a minute later, which is as long as replays may still open them.
                with contextlib.closing(sqlite3.connect(f"file:{broker.root}/lake.db?mode=ro", uri=True)) as catalog:
                    going = lambda: catalog.execute("SELECT count(*) FROM trash").fetchone()[0]  # noqa: E731
                    until(lambda: going() == 2, "its files stay")

    async def test_a_start_waits_for_no_bucket(self):
        """What the data root has is served while the bucket is silent or refuses the keys."""
        with self.proxied() as proxy:
            with Served(head=s3_head(proxy.endpoint, 5), stream=f'published = "s3://tables/{self.place}"', env=s3_env()) as broker:
                last = await broker.publish(0, 100)
                await asyncio.to_thread(broker.stop)
                # Longer than the test waits for a start.
                proxy.fail("stall", seconds=10 * PATIENCE)
                await asyncio.to_thread(broker.start)
                last = await broker.publish(last, 100)
                broker.kill()
                proxy.heal()
                broker.env |= {"AWS_SECRET_ACCESS_KEY": "expired"}
                await asyncio.to_thread(broker.start)
                await asyncio.to_thread(until, lambda: f"no access to s3://tables/{self.place}/t" in broker.log(), "nobody is told")
                await asyncio.to_thread(broker.stop)
                broker.env |= s3_env()
                await asyncio.to_thread(broker.start)
                published = "streamcast_stream_published_end_offset"
                await asyncio.to_thread(until, lambda: broker.metrics()[published] == last + 1, "it does not catch up")

    def test_a_silent_bucket_holds_up_no_local_stream_and_requests_get_an_answer(self):
        schema = '{"type":"object","properties":{"id":{"type":"integer"}},"required":["id"]}'
        far = [f"far{number}" for number in range(20)]
        others = "".join(f"[[stream]]\nname = '{name}'\nschema = '{schema}'\npublished = 's3://tables/{self.place}'\n" for name in far)
        with self.proxied() as proxy:
            with Served("flush_every_s = 600", s3_head(proxy.endpoint, 5) + others, env=s3_env()) as broker:

                def ask(method: str, path: str, body: dict) -> http.client.HTTPConnection:
                    connection = self.enterContext(contextlib.closing(http.client.HTTPConnection("127.0.0.1", broker.port, 2 * PATIENCE)))
                    connection.request(method, f"/v1/streams/{path}", json.dumps(body))
                    return connection

                proxy.fail("stall", seconds=10 * PATIENCE)
                waiting = [ask("PUT", f"{name}/retention", {"maxAgeS": 1000}) for name in far[:4]]
                for name in [*far, "t"]:
                    self.assertEqual(ask("POST", f"{name}/entries", {"entries": [{"id": 1}]}).getresponse().status, 200)
                self.assertEqual(ask("PUT", "t/retention", {"maxAgeS": 1000}).getresponse().status, 200)
                self.assertEqual([each.getresponse().status for each in waiting], [503] * 4)
                broker.stop()
                self.assertEqual(broker.published(), [1])
                self.assertNotIn("panicked", broker.log())

    async def test_a_merge_that_reaches_the_bucket_after_a_restart_names_no_deleted_file(self):
        unmerged = served.EAGER.replace("compact_min_files = 3", "compact_min_files = 64")
        with self.proxied() as proxy:
            with Served(unmerged, s3_head(proxy.endpoint), f'published = "s3://tables/{self.place}"', s3_env()) as broker:
                # One at a time: files that wait together are gathered, and too few would be left for a merge.
                for first in range(0, 2_000, 500):
                    last = await broker.publish(first, 500, per_frame=500)
                    await broker.comes_to("published", last + 1)
                await asyncio.to_thread(broker.stop)
                broker.config.write_text(broker.config.read_text().replace(unmerged, served.EAGER))
                proxy.fail("hold", method="PUT", path=rf"{self.place}/t/t/metadata/.*metadata\.json$", times=1)
                await asyncio.to_thread(broker.start)
                await asyncio.to_thread(until, lambda: proxy.struck, "nothing is merged")
                broker.kill()
                # No other merge takes its place.
                broker.config.write_text(broker.config.read_text().replace(served.EAGER, unmerged))
                await asyncio.to_thread(broker.start)
                await asyncio.to_thread(until, lambda: "left over is deleted" in broker.log(), "the merged file stays")
                proxy.heal()
                await asyncio.to_thread(until, lambda: proxy.late, "the request does not arrive")
                last = await broker.publish(last, 10)
                await asyncio.to_thread(broker.stop)
                offsets = await asyncio.to_thread(offsets_of, f"s3://tables/{self.place}/t/t", self.store.pyiceberg())
                self.assertEqual(offsets, list(range(1, last + 1)))

    async def test_no_copy_is_let_go_of_that_the_bucket_lacks(self):
        for place, doomed in ("no_files", "t/t/data/"), ("no_table", "t/t/"):
            with self.subTest(doomed):
                with Served(head=s3_head(self.store.endpoint), stream=f'published = "s3://tables/{place}"', env=s3_env()) as broker:
                    last = await broker.publish(0, 300)
                    await asyncio.to_thread(broker.stop)
                    for key in self.store.keys("tables", f"{place}/{doomed}"):
                        self.store.client().delete_object(Bucket="tables", Key=key)
                    broker.config.write_text(broker.config.read_text().replace("lake = { ", "lake = { local_retention_s = 1, "))
                    await asyncio.sleep(1)
                    await asyncio.to_thread(broker.start)
                    with contextlib.closing(sqlite3.connect(broker.root / "lake.db", check_same_thread=False)) as catalog:
                        await asyncio.to_thread(until, lambda: not catalog.execute("SELECT 1 FROM files WHERE local").fetchall(), "copies stay")
                    offsets = await asyncio.to_thread(offsets_of, f"s3://tables/{place}/t/t", self.store.pyiceberg())
                    self.assertEqual(offsets, list(range(1, last + 1)))

    async def test_a_bucket_that_was_emptied_gets_everything_again(self):
        """Nothing counts as published that no table has, while the broker runs and when it starts."""
        # A merge that is under way meanwhile would write the whole table anew, and nobody would notice that the documents have gone.
        unmerged = served.EAGER.replace("compact_min_files = 3", "compact_min_files = 64")
        with Served(unmerged, s3_head(self.store.endpoint), f'published = "s3://tables/{self.place}"', s3_env()) as broker:
            last = await broker.publish(0, 1_000)
            for stops in (True, False):
                if stops:
                    await asyncio.to_thread(broker.stop)
                else:
                    published = "streamcast_stream_published_end_offset"
                    everything = lambda: broker.metrics()[published] == last + 1  # noqa: E731
                    await asyncio.to_thread(until, everything, "nothing is published")
                client = self.store.client()
                # The documents first: they are written again as soon as the table is missed.
                for key in sorted(self.store.keys("tables", f"{self.place}/")):
                    client.delete_object(Bucket="tables", Key=key)
                if stops:
                    await asyncio.to_thread(broker.start)
                last = await broker.publish(last, 10)
                there = lambda: offsets_of(f"s3://tables/{self.place}/t/t", self.store.pyiceberg())  # noqa: E731
                await asyncio.to_thread(until, lambda: there() == list(range(1, last + 1)), "rows are missing")
            documents = lambda: f"{self.place}/t/t.metadata/version-hint.text" in self.store.keys("tables", f"{self.place}/")  # noqa: E731
            await asyncio.to_thread(until, documents, "the documents are missing")


if __name__ == "__main__":
    unittest.main()

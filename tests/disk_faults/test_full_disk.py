"""Full disk: commits fail atomically with `commit_failed`, no acknowledged row is lost, and freeing space recovers.

The disk guard is off, so that writes fail as they do when the disk fills between two of its samples.
"""

import asyncio
import contextlib
import json
import os
import resource
import sqlite3
from pathlib import Path

from support.broker import TIMEOUT_S, A, AsyncTestCase, Broker, eventually, http, rows, stream, wait_for_metric
from support.disk_faults import UNGUARDED, fill_all
from support.disks import fill, keep_full, small_disk


async def is_inserted(broker: Broker, count: int) -> bool:
    """Inserts `count` entries of 10 KB into stream `h` and returns whether that succeeded."""
    body = {"idempotencyKey": os.urandom(8).hex(), "entries": [{"text": os.urandom(5000).hex()} for _ in range(count)]}
    return (await http(broker.port, "POST", "/v1/streams/h/entries", body=json.dumps(body).encode())).code == 200


async def is_deleted(broker: Broker) -> bool:
    return (await http(broker.port, "DELETE", "/v1/streams/h")).code == 202


def has_files(disk: Path) -> bool:
    return any(name.endswith(".parquet") for *_, names in os.walk(disk) for name in names)


class FullDisk(AsyncTestCase):
    # The large backlog keeps slow subscribers from being dropped.
    STREAMS = (stream("r", A, max_replay=None, max_backlog=1_000_000), stream("x", A, max_replay=None, exactly_once=True))

    async def test_wal_that_cannot_grow_is_reset_when_idle(self):
        async def is_stored() -> bool:
            peer.send(rows(0, 1).encode())
            return "ok" in json.loads(await peer.first())

        async with Broker(stream("r", A)) as broker:
            peer, _ = await broker.attach("r", "?publish")
            resource.prlimit(broker.process.pid, resource.RLIMIT_FSIZE, (600_000, resource.RLIM_INFINITY))
            async with asyncio.timeout(TIMEOUT_S):
                while await is_stored():
                    pass
                while not await is_stored():
                    await asyncio.sleep(1)

    async def until_failed(self, broker: Broker, query: str, name: str) -> tuple[list[int], int]:
        """Publishes until a commit fails. Returns the acknowledged offsets and the first failed sequence number."""
        peer, greeting = await broker.attach(name, query)
        acked, seq = [], (greeting.get("publisher") or {"last_seq": 0})["last_seq"] + 1
        for _ in range(4000):
            batch = rows(seq, 100, "x" * 200)
            peer.send((f"[{seq},{batch}]" if "publisher" in query else batch).encode())
            reply = json.loads(await asyncio.wait_for(peer.first(), TIMEOUT_S))
            if "ok" not in reply:
                self.assertEqual(reply["error"], "commit_failed")
                peer.close()
                return acked, seq
            acked += reply["ok"]
            seq += 100
        self.fail("the disk never filled")

    async def check(self, broker: Broker, name: str, acked: list[int]) -> None:
        log = await broker.log_of(name)
        self.assertEqual([offset for offset, _, _ in log], list(range(1, len(log) + 1)))
        self.assertEqual(len(log), len(acked), "the stored and acknowledged row counts differ")

    async def test_commits_fail_on_a_full_disk_and_recover_without_a_restart(self):
        with small_disk(64) as disk:
            async with Broker(*self.STREAMS, root=disk / "root", **UNGUARDED) as broker:
                watcher, _ = await broker.attach("r")
                await broker.publish("r", rows(0, 100))
                ballast = fill(disk, leave=1 << 20)
                acked, _ = await self.until_failed(broker, "?publish", "r")
                marked, failed = await self.until_failed(broker, "?publish&publisher=p", "x")
                acked = [*range(1, 101), *acked]
                # Reads still work and return exactly the acknowledged rows.
                await self.check(broker, "r", acked)
                await self.check(broker, "x", marked)
                _, greeting = await broker.attach("x", "?publish&publisher=p")
                self.assertEqual(greeting["publisher"]["last_seq"], failed - 1, "the mark advanced although its rows were not stored")
                # After space is freed, the sequence continues without a restart.
                ballast.unlink()
                peer, _ = await broker.attach("x", "?publish&publisher=p")
                for _ in range(300):
                    peer.send(f"[{failed},{rows(failed, 10)}]".encode())
                    reply = json.loads(await asyncio.wait_for(peer.first(), TIMEOUT_S))
                    if "ok" in reply:
                        break
                    self.assertEqual(reply["error"], "commit_failed")
                    await asyncio.sleep(0.1)
                self.assertEqual(reply.get("ok"), list(range(len(marked) + 1, len(marked) + 11)), reply)
                marked += reply["ok"]
                for _ in range(300):
                    reply = (await broker.publish("r", rows(0, 100)))[0]
                    if "ok" in reply:
                        break
                    await asyncio.sleep(0.1)
                self.assertIn("ok", reply)
                acked += reply["ok"]
                seen: list[int] = []
                while len(seen) < len(acked):
                    seen += [json.loads(payload)[0] for payload in await asyncio.wait_for(watcher.take(), TIMEOUT_S)]
                self.assertEqual(seen, acked, "a subscriber's rows differ from the acknowledged ones")
                await broker.restart(kill=True)
                await self.check(broker, "r", acked)
                await self.check(broker, "x", marked)

    @contextlib.asynccontextmanager
    async def full_with_files(self):
        """Yields a full disk and a broker on it whose stream `h` has 200 rows in its table."""
        with small_disk(96) as disk:
            broker = Broker(root=disk / "root", **UNGUARDED)
            broker.config["maintenance"] = {"flush_every": 0.1, "seal_every": 0.02, "publish_every": 0.05}
            async with broker:
                await http(broker.port, "POST", "/v1/streams", body=b'{"name":"h"}')
                self.assertTrue(await is_inserted(broker, 200))
                await wait_for_metric(broker, "stream_published_end_offset", lambda end: end > 200)
                self.assertTrue(has_files(disk))
                await fill_all(disk, broker)
                yield disk, broker

    async def test_deleting_a_stream_frees_disk_space(self):
        async with self.full_with_files() as (disk, broker):
            self.assertTrue(await is_deleted(broker))
            await eventually(lambda: not has_files(disk), "the stream's files were not deleted")

    async def test_deletion_frees_files_when_the_journal_accepts_no_other_commit(self):
        async with self.full_with_files() as (disk, broker):
            for count in 200, 5, 1:
                while await is_inserted(broker, count):
                    pass
            # Free space in small steps: the broker may use it for something else first.
            while not await is_deleted(broker):
                os.truncate(disk / "ballast", (disk / "ballast").stat().st_size - (128 << 10))
                os.sync()
            await eventually(lambda: not has_files(disk), "the stream's files were not deleted")

    async def test_wal_is_preallocated_once_space_is_available(self):
        with small_disk(64) as disk:
            ballast = fill(disk, leave=8 << 20)
            async with Broker(*self.STREAMS, root=disk / "root", **UNGUARDED) as broker:
                is_whole = lambda: (broker.root / "journal.db-wal").stat().st_size >= 20 << 20  # noqa: E731
                self.assertFalse(is_whole())
                ballast.unlink()
                os.sync()
                await broker.publish("r", rows(0, 1))
                await eventually(is_whole, "the WAL was not fully preallocated")

    async def test_acknowledged_rows_survive_sigkill_on_a_full_disk(self):
        """The next startup serves them whether or not space has been freed."""
        with small_disk(64) as disk:
            async with Broker(*self.STREAMS, root=disk / "root", **UNGUARDED) as broker:
                await broker.publish("r", rows(0, 100))
                ballast = fill(disk, leave=1 << 20)
                acked, _ = await self.until_failed(broker, "?publish", "r")
                acked = [*range(1, 101), *acked]
                broker.kill()
                await broker.start()
                await self.check(broker, "r", acked)
                broker.kill()
                ballast.unlink()
                await broker.start()
                await self.check(broker, "r", acked)
                self.assertIn("ok", (await broker.publish("r", rows(0, 10)))[0])

    async def test_broker_restarts_on_a_disk_that_filled_while_it_was_stopped(self):
        with small_disk(64) as disk:
            async with Broker(*self.STREAMS, root=disk / "root") as broker:
                await broker.publish("r", rows(0, 100))
                await broker.stop()
                with keep_full(disk):
                    for _ in range(2):
                        await broker.start()
                        await self.check(broker, "r", [*range(1, 101)])
                        await broker.stop()

    async def test_broker_starts_with_no_free_space_and_failed_rows_do_not_reappear(self):
        with small_disk(64) as disk:
            async with Broker(*self.STREAMS, root=disk / "root", **UNGUARDED) as broker:
                await fill_all(disk, broker)
                acked, _ = await self.until_failed(broker, "?publish", "r")
                while more := (await broker.publish("r", rows(0, 1)))[0].get("ok"):
                    acked += more
                await broker.restart(kill=True)
                await self.check(broker, "r", acked)
                # Also start without the lock file, as if an operator had removed it and its space had been reused.
                broker.kill()
                (broker.root / "journal.lock").rename(disk / "stale")
                with contextlib.suppress(OSError), open(disk / "crumbs", "wb", buffering=0) as out:
                    while out.write(b"\0" * 512):
                        os.fsync(out.fileno())
                await broker.start()
                await self.check(broker, "r", acked)

    async def test_startup_does_not_release_preallocated_space(self):
        """A competing writer takes every freed block. The first WAL checkpoint needs no extra space."""
        with small_disk(64) as disk:
            async with Broker(*self.STREAMS, root=disk / "root", **UNGUARDED) as broker:
                await broker.restart(kill=True)
                await broker.publish("x", rows(0, 1))
                await fill_all(disk, broker)
                salts = lambda: (broker.root / "journal.db-wal").read_bytes()[16:24]  # noqa: E731
                with keep_full(disk):
                    before = salts()
                    await broker.restart(kill=True)
                    self.assertNotEqual(salts(), before, "WAL salts are unchanged, so recovery could reapply checkpointed pages")
                    acked, _ = await self.until_failed(broker, "?publish", "r")
                    self.assertGreater(len(acked), 50_000, "the WAL lost its preallocated space")
                    for _ in range(10):
                        await broker.restart(kill=True)
                    await self.check(broker, "r", acked)

    async def test_retired_or_half_created_stream_does_not_block_startup_on_a_full_disk(self):
        with small_disk(64) as disk:
            async with Broker(*self.STREAMS, root=disk / "root", **UNGUARDED) as broker:
                await broker.stop()
                broker.tool("retire", "x", "--yes")
                await broker.start()
                self.assertEqual((await http(broker.port, "POST", "/v1/streams", body=b'{"name":"h"}')).code, 201)
                await fill_all(disk, broker)
                acked, _ = await self.until_failed(broker, "?publish", "r")
                broker.kill()
                # Simulate a crash between the journal record and the stream metadata write.
                (broker.root / "h").rename(disk / "h")
                with keep_full(disk):
                    await broker.start()
                    await self.check(broker, "r", acked)
                (disk / "ballast").unlink()
                async with asyncio.timeout(2 * TIMEOUT_S):
                    while (await http(broker.port, "GET", "/v1/streams/h")).code != 200:
                        await asyncio.sleep(0.5)

    async def test_leftover_seal_intent_does_not_block_startup_when_the_catalog_is_full(self):
        with small_disk(64) as disk:
            broker = Broker(*self.STREAMS, root=disk / "root", **UNGUARDED)
            broker.config["maintenance"] = {"flush_every": 3600}
            async with broker:
                acked = (await broker.publish("r", rows(0, 10)))[0]["ok"]
                await fill_all(disk, broker)
                with keep_full(disk):
                    with contextlib.closing(sqlite3.connect(broker.root / "lake.db", TIMEOUT_S, isolation_level=None)) as catalog:
                        catalog.executescript("PRAGMA synchronous = OFF; PRAGMA wal_autocheckpoint = 0")
                        note = "INSERT INTO intents SELECT ?, id, 'sealed', 1, 11, NULL, 0 FROM logs WHERE stream = 'r'"
                        self.assertEqual(catalog.execute(note, ["r/r/data/sealed/1-11-left.parquet"]).rowcount, 1)
                        with self.assertRaisesRegex(sqlite3.OperationalError, "full"):
                            while True:
                                catalog.execute("UPDATE logs SET created_us = created_us + 1")
                    await broker.restart(kill=True)
                    await self.check(broker, "r", acked)

    async def test_catalog_wal_stays_preallocated_after_truncation(self):
        with small_disk(64) as disk:
            async with Broker(root=disk / "root", **UNGUARDED) as broker:
                await http(broker.port, "POST", "/v1/streams", body=b'{"name":"h"}')
                await fill_all(disk, broker, leave=4 << 20)
                log = broker.root / "lake.db-wal"
                length = log.stat().st_size
                await http(broker.port, "DELETE", "/v1/streams/h")
                await eventually(lambda: (found := log.stat()).st_size < length and found.st_blocks * 512 >= 8 << 20, "the WAL was not shrunk and preallocated again")

    async def test_failed_commits_are_neither_acknowledged_nor_delivered(self):
        """Frames pipelined onto a full disk each get one reply, and subscribers see only committed rows."""
        with small_disk(64) as disk:
            async with Broker(*self.STREAMS, root=disk / "root", **UNGUARDED) as broker:
                watcher, _ = await broker.attach("r")
                fill(disk, leave=512 << 10)
                # Publish more than the whole disk holds, so that the preallocated WAL fills up too.
                replies = await broker.publish("r", *(rows(i * 100, 100, "x" * 200) for i in range(3000)))
                self.assertEqual(len(replies), 3000)
                acked = [offset for reply in replies if "ok" in reply for offset in reply["ok"]]
                self.assertEqual({reply.get("error") for reply in replies} - {None}, {"commit_failed"})
                self.assertEqual(acked, list(range(1, len(acked) + 1)), "a failed frame consumed an offset")
                seen: list[int] = []
                while len(seen) < len(acked):
                    seen += [json.loads(payload)[0] for payload in await asyncio.wait_for(watcher.take(), TIMEOUT_S)]
                with contextlib.suppress(TimeoutError):
                    seen += [json.loads(payload)[0] for payload in await asyncio.wait_for(watcher.take(), 1)]
                self.assertEqual(seen, acked)
                await self.check(broker, "r", acked)

"""Startup on a full disk after a migration or retirement that reached the stream metadata but not the journal."""

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

from support.broker import ADAPTER, TIMEOUT_S, A, Broker, http, row, stream
from support.cli_case import CliTestCase, declare, wait_for_operations
from support.disks import keep_full, small_disk
from support.table_fixtures import WIDER, ids, schema_file

#: Truncates the WAL so that a commit needs new disk space. Exits without closing, which would delete the WAL index.
TRUNCATE_WAL = "import os, sqlite3, sys; db = sqlite3.connect(sys.argv[1]); db.execute('PRAGMA wal_checkpoint(TRUNCATE)'); os._exit(0)"


def run_with_failpoints(broker: Broker, steps: str, *args) -> subprocess.CompletedProcess:
    command = [ADAPTER.program(), *args, "--root", broker.root]
    return subprocess.run(command, env=os.environ | {"STREAMCAST_STEPS": steps}, capture_output=True, text=True, timeout=TIMEOUT_S)


async def status(broker: Broker, name: str) -> int:
    return (await http(broker.port, "GET", f"/v1/streams/{name}")).code


class InterruptedLifecycleOnFullDisk(CliTestCase):
    STREAMS = (stream("r", A), stream("x", A, exactly_once=True))

    async def kill_after_metadata_commit(self, broker: Broker, *args) -> None:
        """Kills a command on `x` just after its metadata commit. A run on a second broker finds the failpoint number."""
        async with Broker(*self.STREAMS) as twin:
            for each in (twin, broker):
                for name in "rx":
                    await each.publish(name, row(0))
                await each.stop()
            [step] = re.findall(r"step (\d+): metadata committed", run_with_failpoints(twin, "print", *args).stderr)
        self.assertEqual(run_with_failpoints(broker, step, *args).returncode, -signal.SIGKILL)
        subprocess.run([sys.executable, "-c", TRUNCATE_WAL, broker.root / "journal.db"], check=True, timeout=TIMEOUT_S)
        # Unlike the broker, Python's SQLite leaves the WAL index sparse, and then the journal cannot open on a full disk.
        index = broker.root / "journal.db-shm"
        index.write_bytes(index.read_bytes())

    async def test_half_retired_stream_is_served(self):
        with small_disk(64) as disk:
            async with Broker(*self.STREAMS, root=disk / "root") as broker:
                await self.kill_after_metadata_commit(broker, "retire", "x", "--yes")
                with keep_full(disk):
                    await broker.start()
                    self.assertEqual(await ids(broker), [0])
                    self.assertEqual([found[0] for found in await broker.log_of("x")], [1])
                    self.assertIn("evicted from the journal at a later startup", broker.log_path.read_text())

    async def check_half_migrated(self, *declared: dict) -> None:
        with small_disk(64) as disk:
            async with Broker(*self.STREAMS, root=disk / "root") as broker:
                await self.kill_after_metadata_commit(broker, "migrate", "x", "--schema", schema_file(broker, WIDER))
                broker.config["streams"] = [self.STREAMS[0], *declared]
                await self.check_unavailable_until_space_is_freed(broker, disk)

    async def check_unavailable_until_space_is_freed(self, broker: Broker, disk: Path) -> None:
        with keep_full(disk):
            await broker.start()
            self.assertEqual(await ids(broker), [0])
            self.assertEqual(await status(broker, "x"), 503)
            self.assertEqual((await broker.metrics())["streamcast_failed_streams"], 1)
        (disk / "greedy").unlink()
        os.sync()
        async with asyncio.timeout(2 * TIMEOUT_S):
            while await status(broker, "x") != 200 or (await broker.metrics())["streamcast_failed_streams"]:
                await asyncio.sleep(0.5)
        wider = json.dumps(json.loads(row(1)) | {"venue": "v"})
        self.assertEqual(await broker.publish("x", wider), [{"ok": [2]}])

    async def test_half_migrated_stream_is_unavailable_until_space_is_freed(self):
        # Each case takes 30 s, so run them in parallel. They block, so each needs its own event loop to avoid handshake timeouts.
        async with asyncio.TaskGroup() as cases:
            for declared in [stream("x", WIDER)], [stream("x", WIDER, migrate=True)], []:
                cases.create_task(asyncio.to_thread(asyncio.run, self.check_half_migrated(*declared)))

    async def test_declaration_is_checked_against_the_schema_of_the_pending_migration(self):
        with small_disk(64) as disk:
            async with Broker(*self.STREAMS, root=disk / "root", registry={}) as broker:
                await self.kill_after_metadata_commit(broker, "migrate", "x", "--schema", schema_file(broker, WIDER))
                broker.config["streams"] = [self.STREAMS[0]]
                with keep_full(disk):
                    await broker.start()
                    self.assertEqual(await status(broker, "x"), 503)
                (disk / "greedy").unlink()
                os.sync()
                self.assertEqual([(await declare(broker, "x", schema)).code for schema in (A, WIDER)], [409, 202])
                await wait_for_operations(broker, "x")
                await self.control(broker, "serve", "x")
                self.assertEqual(await status(broker, "x"), 200)

    async def test_migrated_stream_is_unavailable_until_the_catalog_has_space_for_its_log(self):
        with small_disk(64) as disk:
            async with Broker(*self.STREAMS, root=disk / "root") as broker:
                for name in "rx":
                    await broker.publish(name, row(0))
                await broker.stop()
                broker.tool("migrate", "x", "--schema", schema_file(broker, WIDER))
                subprocess.run([sys.executable, "-c", TRUNCATE_WAL, broker.root / "lake.db"], check=True, timeout=TIMEOUT_S)
                broker.config["streams"] = [self.STREAMS[0], stream("x", WIDER, exactly_once=True)]
                await self.check_unavailable_until_space_is_freed(broker, disk)

"""A migration or a retirement that its document has and the journal lacks, at a start without room (operations.md)."""

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
import unittest
from pathlib import Path

from broker import A, ADAPTER, PATIENCE_S, Broker, http, row, stream
from disks import greedy, small_disk
from test_commands import Commands, carried_out, declare
from test_places import WIDER, ids, schema_file

#: Leaves the write-ahead log no room for a commit. Closing would delete its index as well.
WITHOUT_LOG = "import os, sqlite3, sys; db = sqlite3.connect(sys.argv[1]); db.execute('PRAGMA wal_checkpoint(TRUNCATE)'); os._exit(0)"


def with_steps(broker: Broker, steps: str, *words) -> subprocess.CompletedProcess:
    command = [ADAPTER.program(), *words, "--root", broker.root]
    return subprocess.run(command, env=os.environ | {"STREAMCAST_STEPS": steps}, capture_output=True, text=True, timeout=PATIENCE_S)


async def status(broker: Broker, name: str) -> int:
    return (await http(broker.port, "GET", f"/v1/streams/{name}")).code


class HalfWay(Commands):
    STREAMS = (stream("r", A), stream("x", A, exactly_once=True))

    async def cut_off(self, broker: Broker, *words) -> None:
        """Kills a command on `x` when its document is written. A twin tells which step that is."""
        async with Broker(*self.STREAMS) as twin:
            for each in (twin, broker):
                for name in "rx":
                    await each.publish(name, row(0))
                await each.stop()
            [step] = re.findall(r"step (\d+): document committed", with_steps(twin, "print", *words).stderr)
        self.assertEqual(with_steps(broker, step, *words).returncode, -signal.SIGKILL)
        subprocess.run([sys.executable, "-c", WITHOUT_LOG, broker.root / "journal.db"], check=True, timeout=PATIENCE_S)

    async def test_a_retired_stream_is_served(self):
        with small_disk(64) as disk:
            async with Broker(*self.STREAMS, root=disk / "root") as broker:
                await self.cut_off(broker, "retire", "x")
                with greedy(disk):
                    await broker.start()
                    self.assertEqual(await ids(broker), [0])
                    self.assertEqual([found[0] for found in await broker.log_of("x")], [1])
                    self.assertIn("leaves the journal at a later start", broker.log_path.read_text())

    async def comes_back(self, *declared: dict) -> None:
        with small_disk(64) as disk:
            async with Broker(*self.STREAMS, root=disk / "root") as broker:
                await self.cut_off(broker, "migrate", "x", "--schema", schema_file(broker, WIDER))
                broker.config["streams"] = [self.STREAMS[0], *declared]
                await self.waits_for_room(broker, disk)

    async def waits_for_room(self, broker: Broker, disk: Path) -> None:
        with greedy(disk):
            await broker.start()
            self.assertEqual(await ids(broker), [0])
            self.assertEqual(await status(broker, "x"), 503)
            self.assertEqual((await broker.metrics())["streamcast_failed_streams"], 1)
        (disk / "greedy").unlink()
        os.sync()
        async with asyncio.timeout(2 * PATIENCE_S):
            while await status(broker, "x") != 200 or (await broker.metrics())["streamcast_failed_streams"]:
                await asyncio.sleep(0.5)
        wider = json.dumps(json.loads(row(1)) | {"venue": "v"})
        self.assertEqual(await broker.publish("x", wider), [{"ok": [2]}])

    async def test_a_migrated_stream_waits_for_room(self):
        # Side by side, for each takes half a minute. In loops of their own: they block, and a handshake has only seconds.
        async with asyncio.TaskGroup() as cases:
            for declared in [stream("x", WIDER)], [stream("x", WIDER, migrate=True)], []:
                cases.create_task(asyncio.to_thread(asyncio.run, self.comes_back(*declared)))

    async def test_a_declaration_is_compared_with_the_columns_that_it_is_going_to_have(self):
        with small_disk(64) as disk:
            async with Broker(*self.STREAMS, root=disk / "root", registry={}) as broker:
                await self.cut_off(broker, "migrate", "x", "--schema", schema_file(broker, WIDER))
                broker.config["streams"] = [self.STREAMS[0]]
                with greedy(disk):
                    await broker.start()
                    self.assertEqual(await status(broker, "x"), 503)
                (disk / "greedy").unlink()
                os.sync()
                self.assertEqual([(await declare(broker, "x", schema)).code for schema in (A, WIDER)], [409, 202])
                await carried_out(broker, "x")
                await self.remote(broker, "serve", "x")
                self.assertEqual(await status(broker, "x"), 200)

    async def test_one_whose_log_the_catalog_has_no_room_for(self):
        with small_disk(64) as disk:
            async with Broker(*self.STREAMS, root=disk / "root") as broker:
                for name in "rx":
                    await broker.publish(name, row(0))
                await broker.stop()
                broker.tool("migrate", "x", "--schema", schema_file(broker, WIDER))
                subprocess.run([sys.executable, "-c", WITHOUT_LOG, broker.root / "lake.db"], check=True, timeout=PATIENCE_S)
                broker.config["streams"] = [self.STREAMS[0], stream("x", WIDER, exactly_once=True)]
                await self.waits_for_room(broker, disk)


if __name__ == "__main__":
    unittest.main()

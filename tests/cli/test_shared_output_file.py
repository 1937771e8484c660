"""`subscribe` rolling back its output in a file that other processes also modify."""

import asyncio
import os

from support.broker import A, Broker, eventually, rows, stream
from support.cli_case import CliTestCase


class SharedOutputFile(CliTestCase):
    async def test_rollback_keeps_rows_written_by_another_process_to_the_same_descriptor(self):
        """As in `{ subscribe a & subscribe b; } >> rows`, where both share one file offset."""
        async with Broker(stream("r", A)) as broker:
            path, cursor = broker.home / "rows", broker.home / "cursor"
            with open(path, "ab", buffering=0) as shared:
                process = await self.begin("subscribe", broker.uri("r"), "--offset", 1, "--cursor", cursor, stdout=shared)
                await eventually(cursor.exists, "the cursor file was not written")
                # The FIFO blocks the next cursor save until it is read, and then makes the fsync fail.
                os.mkfifo(cursor.with_suffix(".new"))
                await broker.publish("r", rows(0, 1))
                await eventually(path.read_bytes, "no output was written")
                other = await self.begin("subscribe", broker.uri("r"), "--offset", 1, "--limit", 1, "--rows", stdout=shared)
                self.assertEqual(await other.wait(), 0)
            printed = path.read_bytes()
            await asyncio.to_thread(cursor.with_suffix(".new").read_bytes)
            self.assertIn("cannot write cursor file", await self.end(process, 4))
            self.assertEqual(path.read_bytes(), printed)

    async def test_rollback_works_after_the_file_was_truncated(self):
        """Simulates logrotate's `copytruncate`, with both `>` and `>>`."""
        async with Broker(stream("r", A)) as broker:
            for mode in "wb", "ab":
                path, cursor = broker.home / f"rows-{mode}", broker.home / f"cursor-{mode}"
                with self.subTest(mode), open(path, mode, buffering=0) as output:
                    output.write(b"earlier\n")
                    process = await self.begin("subscribe", broker.uri("r"), "--cursor", cursor, stdout=output)
                    await eventually(cursor.exists, "the cursor file was not written")
                    os.truncate(path, 0)
                    cursor.with_suffix(".new").mkdir()
                    await broker.publish("r", rows(0, 1))
                    self.assertIn("cannot write cursor file", await self.end(process, 4))
                    self.assertEqual(path.read_bytes().strip(b"\0"), b"")

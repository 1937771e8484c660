"""A stream that exists but is temporarily unavailable is never reported as not found."""

import asyncio
import contextlib
import json
import os
import sqlite3

from support.broker import TIMEOUT_S, AsyncTestCase, Broker, Closed, http
from support.disk_faults import create, fill_all, use_up_inodes
from support.disks import keep_full, small_disk

STREAMS = "/v1/streams"


async def access_codes(broker: Broker, name: str) -> set[int]:
    """Returns the status or close codes that HTTP, a subscriber and a publisher get. 200 means accepted."""
    codes = {(await http(broker.port, "GET", f"{STREAMS}/{name}")).code}
    for query in "", "?publish":
        try:
            (await broker.attach(name, query))[0].close()
            codes.add(200)
        except Closed as closed:
            codes.add(closed.code)
    return codes


@contextlib.contextmanager
def journal_locked(broker: Broker):
    """Holds the journal's write lock so that the broker cannot commit."""
    with contextlib.closing(sqlite3.connect(broker.root / "journal.db", TIMEOUT_S, isolation_level=None)) as other:
        other.execute("BEGIN IMMEDIATE")
        yield


class TemporarilyUnavailableStream(AsyncTestCase):
    async def served(self, broker: Broker, name: str) -> None:
        async with asyncio.timeout(2 * TIMEOUT_S):
            while await access_codes(broker, name) != {200}:
                await asyncio.sleep(0.5)

    async def test_stream_is_not_404_until_its_deletion_is_committed(self):
        async with Broker() as broker:
            self.assertEqual(await create(broker, "h"), 201)
            codes = set()
            with journal_locked(broker):
                deletion = asyncio.create_task(http(broker.port, "DELETE", f"{STREAMS}/h"))
                while not deletion.done():
                    codes |= await access_codes(broker, "h")
            self.assertEqual((deletion.result().code, codes - {200, 503, 1001}), (503, set()))
            await self.served(broker, "h")
            self.assertEqual((await http(broker.port, "DELETE", f"{STREAMS}/h")).code, 202)
            self.assertEqual(await access_codes(broker, "h"), {404, 4404})
            self.assertEqual(await create(broker, "h"), 201)

    async def test_requests_queued_behind_a_failed_deletion_get_503(self):
        async with Broker() as broker:
            self.assertEqual(await create(broker, "h"), 201)
            created = json.loads((await http(broker.port, "GET", f"{STREAMS}/h")).text)["id"]
            with journal_locked(broker):
                answers = await asyncio.gather(*(http(broker.port, "DELETE", f"{STREAMS}/{created}") for _ in range(8)))
            self.assertEqual({answer.code for answer in answers}, {503})

    async def test_half_created_stream_is_503_not_404(self):
        with small_disk(64) as disk:
            async with Broker(root=disk / "root") as broker:
                use_up_inodes(disk)
                fillers, kept = list((disk / "crumbs").iterdir()), []
                # Free one more inode per attempt, until the stream is recorded.
                for number in range(20):
                    while os.statvfs(disk).f_ffree < number:
                        fillers.pop().unlink()
                    if await create(broker, f"n{number}") == 201:
                        break
                    with contextlib.closing(sqlite3.connect(broker.root / "journal.db", TIMEOUT_S)) as journal:
                        if kept := journal.execute("SELECT name FROM streams").fetchall():
                            break
                self.assertTrue(kept, "no stream creation failed at its last file")
                self.assertEqual(await access_codes(broker, kept[0][0]), {503, 1001})
                for filler in fillers:
                    filler.unlink()
                await self.served(broker, kept[0][0])

    async def test_stream_that_cannot_be_opened_on_a_full_disk_is_503_not_404(self):
        with small_disk(64) as disk:
            async with Broker(root=disk / "root") as broker:
                self.assertEqual(await create(broker, "h"), 201)
                created = json.loads((await http(broker.port, "GET", f"{STREAMS}/h")).text)["id"]
                await fill_all(disk, broker)
                broker.kill()
                # Simulate a crash between the journal record and the stream metadata write.
                (broker.root / "h").rename(disk / "h")
                with keep_full(disk):
                    await broker.start()
                    self.assertEqual((await create(broker, "h"), await access_codes(broker, "h")), (409, {503, 1001}))
                    self.assertEqual((await http(broker.port, "GET", f"{STREAMS}/{created}")).code, 503)

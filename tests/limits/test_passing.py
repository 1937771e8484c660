"""A stream that is recorded and out of service for a while is not said to be unknown."""

import asyncio
import contextlib
import json
import os
import sqlite3

from broker import Broker, Case, Closed, PATIENCE_S, http
from disks import greedy, small_disk
from test_disk import fill_all
from test_unwritable import create, use_up_inodes

STREAMS = "/v1/streams"


async def doors(broker: Broker, name: str) -> set[int]:
    """What HTTP, a subscriber and a publisher are told; 200 for whoever is let in."""
    codes = {(await http(broker.port, "GET", f"{STREAMS}/{name}")).code}
    for query in "", "?publish":
        try:
            (await broker.attach(name, query))[0].close()
            codes.add(200)
        except Closed as closed:
            codes.add(closed.code)
    return codes


@contextlib.contextmanager
def refusing(broker: Broker):
    """Nothing is recorded as long as somebody else writes."""
    with contextlib.closing(sqlite3.connect(broker.root / "journal.db", PATIENCE_S, isolation_level=None)) as other:
        other.execute("BEGIN IMMEDIATE")
        yield


class Passing(Case):
    async def served(self, broker: Broker, name: str) -> None:
        async with asyncio.timeout(2 * PATIENCE_S):
            while await doors(broker, name) != {200}:
                await asyncio.sleep(0.5)

    async def test_a_stream_is_not_unknown_before_its_deletion_is_recorded(self):
        async with Broker() as broker:
            self.assertEqual(await create(broker, "h"), 201)
            told = set()
            with refusing(broker):
                deletion = asyncio.create_task(http(broker.port, "DELETE", f"{STREAMS}/h"))
                while not deletion.done():
                    told |= await doors(broker, "h")
            self.assertEqual((deletion.result().code, told - {200, 503, 1001}), (503, set()))
            await self.served(broker, "h")
            self.assertEqual((await http(broker.port, "DELETE", f"{STREAMS}/h")).code, 202)
            self.assertEqual(await doors(broker, "h"), {404, 4404})
            self.assertEqual(await create(broker, "h"), 201)

    async def test_who_has_waited_for_a_deletion_that_failed_is_not_told_that_it_is_gone(self):
        async with Broker() as broker:
            self.assertEqual(await create(broker, "h"), 201)
            made = json.loads((await http(broker.port, "GET", f"{STREAMS}/h")).text)["id"]
            with refusing(broker):
                answers = await asyncio.gather(*(http(broker.port, "DELETE", f"{STREAMS}/{made}") for _ in range(8)))
            self.assertEqual({answer.code for answer in answers}, {503})

    async def test_a_stream_that_stays_half_made_is_not_unknown(self):
        with small_disk(64) as disk:
            async with Broker(root=disk / "root") as broker:
                use_up_inodes(disk)
                crumbs, kept = list((disk / "crumbs").iterdir()), []
                # One more inode each time, until it is made.
                for number in range(20):
                    while os.statvfs(disk).f_ffree < number:
                        crumbs.pop().unlink()
                    if await create(broker, f"n{number}") == 201:
                        break
                    with contextlib.closing(sqlite3.connect(broker.root / "journal.db", PATIENCE_S)) as journal:
                        if kept := journal.execute("SELECT name FROM streams").fetchall():
                            break
                self.assertTrue(kept, "no creation has failed at its last file")
                self.assertEqual(await doors(broker, kept[0][0]), {503, 1001})
                for crumb in crumbs:
                    crumb.unlink()
                await self.served(broker, kept[0][0])

    async def test_a_stream_that_a_start_has_no_room_for_is_not_unknown(self):
        with small_disk(64) as disk:
            async with Broker(root=disk / "root") as broker:
                self.assertEqual(await create(broker, "h"), 201)
                made = json.loads((await http(broker.port, "GET", f"{STREAMS}/h")).text)["id"]
                await fill_all(disk, broker)
                broker.kill()
                # As if the kill had come between its record and its documents.
                (broker.root / "h").rename(disk / "h")
                with greedy(disk):
                    await broker.start()
                    self.assertEqual((await create(broker, "h"), await doors(broker, "h")), (409, {503, 1001}))
                    self.assertEqual((await http(broker.port, "GET", f"{STREAMS}/{made}")).code, 503)

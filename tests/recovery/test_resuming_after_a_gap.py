"""Consumers resume across skipped offsets, unless they have received rows that were lost."""

import shutil

import streamcast as sc

from batch_api.batch_api_case import ApiCase
from support.broker import A, Closed, stream, with_timeout

GAP_END = 6 + 2**40


class OffsetGapTests(ApiCase):
    streams = (stream("t", A, max_replay=4),)

    def insert(self, *ids: int) -> list[str]:
        """Inserts rows and returns the cursor after each."""
        return [one["cursor"] for one in self.api.insert("t", [{"id": number, "price": 1} for number in ids]).json["entries"]]

    async def asyncSetUp(self):
        """Keeps the rows at offsets 1 to 3, and loses those at 4 and 5."""
        await super().asyncSetUp()
        broker = self.broker
        self.cursors = self.insert(1, 2, 3)
        self.api.close()
        await broker.stop()
        earlier = shutil.copy(broker.root / "journal.db", broker.home)
        await broker.start()
        self.cursors += self.insert(4, 5)
        self.api.close()
        broker.kill()
        (broker.root / "journal.db-wal").unlink()
        shutil.copy(earlier, broker.root)
        broker.tool("accept-loss", "--yes")
        await broker.start()

    async def test_inbox_that_missed_no_row_resumes(self):
        self.insert(6)
        for first, wanted in (1, [1, 2, 3, GAP_END]), (4, [GAP_END]):
            store = await sc.SqliteStore.open(str(self.broker.home / f"inbox-{first}.db"))
            async with sc.inbox(self.broker.uri("t"), subscriber="s", store=store, offset=first) as inbox:
                self.assertEqual([(await with_timeout(inbox.recv()))[0] for _ in wanted], wanted)
            await store.close()
        self.assertEqual([one["offset"] for one in self.api.everything("t", after=self.cursors[2])], [GAP_END])

    async def test_max_replay_counts_rows_and_spares_a_consumer_at_the_gap(self):
        self.insert(6, 7, 8, 9, 10)
        with self.assertRaisesRegex(Closed, 'too_old.*"behind":6'):
            await self.broker.attach("t", "?offset=3")
        # The official client could not catch up from the table, which has no row at this offset.
        peer, greeting = await self.broker.attach("t", "?offset=4")
        peer.close()
        self.assertEqual(greeting["replay"], [4, GAP_END + 5])

    async def test_consumer_that_received_lost_rows_is_refused(self):
        for new_rows in (), (6,):
            for number in new_rows:
                self.insert(number)
            for last in 4, 5:
                with self.assertRaisesRegex(Closed, f'evicted.*"earliest":{GAP_END}'):
                    await self.broker.attach("t", f"?offset={last + 1}")
                expired = self.api.read("t", after=self.cursors[last - 1])
                self.assertEqual((expired.code, expired.json["error"]["details"]["earliestOffset"]), ((410, "cursor_expired"), GAP_END))
        self.assertEqual([one["offset"] for one in self.api.read("t", offset=5).json["entries"]], [GAP_END], "an offset only seeks")

"""What a broker has acknowledged is what DuckDB, PyIceberg and the official client find, wherever the tables are."""

import asyncio
import json
import os
import re
from unittest import mock

import readers
import s3
import streamcast
from served import EAGER, PATIENCE, Served, version_of
from test_older import command, ways_to_end

SUMS = "SELECT count(*) AS n, sum(id)::BIGINT AS ids FROM log"


def due(offsets, first_id: int) -> list[tuple]:
    """What `Served.publish` has sent."""
    return [(offset, each, f"n{each}") for each, offset in enumerate(offsets, first_id)]


def plain(rows: list[dict]) -> list[tuple]:
    return [(row["litelink_offset"], row["id"], row["note"]) for row in rows]


async def greeted(broker: Served) -> str:
    """Where the greeting sends readers."""
    async with streamcast.connect(f"ws://127.0.0.1:{broker.port}/t") as subscription:
        return subscription.info.metadata


async def sums(view) -> tuple:
    return tuple((await view.sql(SUMS).read_all()).to_pylist()[0].values())


class EveryReader:
    """For a class whose `served` gives a broker that publishes elsewhere, and which has a `store` if that is in a bucket."""

    store = None

    def keyed(self) -> None:
        """The official client takes its keys from the environment."""
        self.enterContext(mock.patch.dict(os.environ, self.store.environment() if self.store else {}))

    async def test_every_reader_has_every_row_after_each_change(self):
        self.keyed()
        keys = self.store and {"endpoint": self.store.endpoint, "access_key": s3.ACCESS_KEY, "secret_key": s3.SECRET_KEY}
        db, properties = self.enterContext(readers.connect(keys)), self.store.pyiceberg() if self.store else {}

        async def all_find(wanted: list[tuple]) -> None:
            document = json.loads((broker.root / "t/t.metadata.json").read_text())
            found = []
            for log in *document["sealed_logs"], document["live_log"]:
                table = f"{log['published'].removeprefix('file://')}/{log['name']}"
                file = f"{table}/metadata/{version_of(table, properties)}.metadata.json"
                rows = plain(readers.by_pyiceberg(file, properties))
                self.assertEqual([plain(readers.by_duckdb(db, each)) for each in (file, table)], [rows, rows])
                found += [row for row in rows if row[0] >= log["start_offset"]]
            self.assertEqual(found, wanted)
            async with await streamcast.Stream.snapshot(hint) as snapshot:
                self.assertEqual(plain((await snapshot.scan().read_all()).to_pylist()), wanted)

        async def takes(first: int) -> None:
            broker.start()
            await broker.publish(first, 3)
            broker.stop()

        with self.served() as broker:
            broker.stop()
            config = re.sub("schema = .*", "durable = true", broker.config.read_text())
            broker.config.write_text(config.replace("compact_min_files = 3", "compact_min_files = 64"))
            broker.start()
            hint = await greeted(broker)
            for row in range(3):
                await broker.publish(row, 1)
                await broker.comes_to("published", row + 2)
            broker.stop()
            await all_find(due(range(1, 4), 0))
            broker.config.write_text(config)
            self.done(broker, "maintain")
            self.assertEqual(json.loads(command(broker, "show", "t", "--json").stdout)["logs"][0]["files"]["files"], 1)
            await all_find(due(range(1, 4), 0))
            self.done(broker, *ways_to_end(broker)["migrate"])
            await takes(3)
            await all_find(due(range(1, 7), 0))
            for words in ("retain", "t", "--max-age", "1ms"), ("maintain",), ("retain", "t", "--max-age", "none"):
                self.done(broker, *words)
            await takes(6)
            await all_find(due(range(7, 10), 6))
            broker.root.rename(broker.home / "lost")
            self.done(broker, "restore", "t", "--published", re.search('published = "(.*)"', config)[1])
            await takes(9)
            await all_find(due([7, 8, 9, *range(10 + 2**40, 13 + 2**40)], 6))

    async def test_every_way_of_the_official_client_to_read_leads_through_the_tables(self):
        self.keyed()
        with self.served() as broker:
            uri = f"ws://127.0.0.1:{broker.port}/t"
            for first in 0, 10:
                await broker.publish(first, 10)
            broker.stop()
            # Twenty rows that only the table has, and three that only the broker has.
            self.done(broker, "flush", "t", "--evict")
            broker.config.write_text(broker.config.read_text().replace(EAGER, "flush_every_s = 0, target_seal_rows = 5, publish_every_s = 0.1"))
            broker.start()
            await broker.publish(20, 3)
            async with asyncio.timeout(2 * PATIENCE):
                hint = await greeted(broker)
                async with await streamcast.Stream.snapshot(hint) as snapshot:
                    self.assertEqual(await sums(snapshot), (20, 190))
                    self.assertEqual(plain((await snapshot.scan(filters=[("id", ">", 17)]).read_all()).to_pylist()), due([19, 20], 18))
                    rows = [row async for row in snapshot.rows(1)]
                    self.assertEqual([(offset, row["id"], row["note"]) for offset, _, row in rows], due(range(1, 21), 0))
                for count, as_of in (5, {"as_of_offset": 5}), (10, {"as_of_ts": rows[9][1]}), (23, {"as_of_offset": streamcast.LATEST, "broker": uri}):
                    async with await streamcast.Stream.snapshot(hint, **as_of) as snapshot:
                        self.assertEqual(await sums(snapshot), (count, sum(range(count))))
                with self.assertRaises(streamcast.NotReplayable):
                    await streamcast.connect(uri, offset=1)
                store = await streamcast.SqliteStore.open(broker.home / "inbox.db")
                self.addAsyncCleanup(store.close)
                inbox = streamcast.inbox(uri, subscriber="s", store=store, offset=1, catch_up=True)
                # It fails if it has to hold a sixth row that its tables lack.
                async with inbox as box, await streamcast.Stream.live(uri, rebase_every=3600, max_tail=5) as live:
                    for first, count in (23, 2), (25, 5):
                        end = await broker.publish(first, count)
                        await live.wait_for(end)
                        self.assertEqual(await sums(live), (end, sum(range(end))))
                        await broker.comes_to("published", end + 1)
                        await live.rebase()
                        self.assertEqual(await sums(live), (end, sum(range(end))))
                    for wanted in due(range(1, 31), 0):
                        offset, _, row, _ = await box.recv()
                        await box.commit()
                        self.assertEqual((offset, row["id"], row["note"]), wanted)

"""Shared tests: DuckDB, PyIceberg and the official Python client read exactly the rows that the broker acknowledged."""

import asyncio
import json
import os
import re
from unittest import mock

import streamcast

from support import s3
from support import table_readers as readers
from support.broker import TIMEOUT_S
from support.lake_broker import EAGER, LakeBroker, version_of
from support.lake_commands import command, log_ending_commands

SUMS = "SELECT count(*) AS n, sum(id)::BIGINT AS ids FROM log"


def expected_rows(offsets, first_id: int) -> list[tuple]:
    """Returns the (offset, id, note) rows expected after `LakeBroker.publish`."""
    return [(offset, each, f"n{each}") for each, offset in enumerate(offsets, first_id)]


def plain(rows: list[dict]) -> list[tuple]:
    return [(row["litelink_offset"], row["id"], row["note"]) for row in rows]


async def metadata_uri(broker: LakeBroker) -> str:
    """Returns the stream metadata URI from the greeting."""
    async with streamcast.connect(f"ws://127.0.0.1:{broker.port}/t") as subscription:
        return subscription.info.metadata


async def sums(view) -> tuple:
    return tuple((await view.sql(SUMS).read_all()).to_pylist()[0].values())


class TableReaderMixin:
    """Table reader tests. Subclasses provide `served()`, a broker with tables outside its data root, and `store` for S3."""

    store = None

    def export_credentials(self) -> None:
        """Puts the S3 credentials into the environment, where the official client reads them."""
        self.enterContext(mock.patch.dict(os.environ, self.store.environment() if self.store else {}))

    async def test_readers_agree_after_compaction_migration_retention_and_restore(self):
        self.export_credentials()
        keys = self.store and {"endpoint": self.store.endpoint, "access_key": s3.ACCESS_KEY, "secret_key": s3.SECRET_KEY}
        db, properties = self.enterContext(readers.connect(keys)), self.store.pyiceberg() if self.store else {}

        async def assert_readers_find(wanted: list[tuple]) -> None:
            metadata = json.loads((broker.root / "t/t.metadata.json").read_text())
            found = []
            for log in *metadata["sealed_logs"], metadata["live_log"]:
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
            hint = await metadata_uri(broker)
            for row in range(3):
                await broker.publish(row, 1)
                await broker.wait_for_end_offset("published", row + 2)
            broker.stop()
            await assert_readers_find(expected_rows(range(1, 4), 0))
            broker.config.write_text(config)
            self.assert_succeeds(broker, "maintain")
            self.assertEqual(json.loads(command(broker, "show", "t", "--json").stdout)["logs"][0]["files"]["files"], 1)
            await assert_readers_find(expected_rows(range(1, 4), 0))
            self.assert_succeeds(broker, *log_ending_commands(broker)["migrate"])
            await takes(3)
            await assert_readers_find(expected_rows(range(1, 7), 0))
            for args in ("retain", "t", "--max-age", "1ms", "--yes"), ("maintain",), ("retain", "t", "--max-age", "none"):
                self.assert_succeeds(broker, *args)
            await takes(6)
            await assert_readers_find(expected_rows(range(7, 10), 6))
            broker.root.rename(broker.home / "lost")
            self.assert_succeeds(broker, "restore", "t", "--published", re.search('published = "(.*)"', config)[1])
            await takes(9)
            await assert_readers_find(expected_rows(range(7, 13), 6))

    async def test_official_client_reads_tables_by_snapshot_catch_up_and_live_view(self):
        self.export_credentials()
        with self.served() as broker:
            uri = f"ws://127.0.0.1:{broker.port}/t"
            for first in 0, 10:
                await broker.publish(first, 10)
            broker.stop()
            # Afterwards 20 rows are only in the table and 3 only in the journal.
            self.assert_succeeds(broker, "flush", "t", "--evict")
            broker.config.write_text(broker.config.read_text().replace(EAGER, "flush_every_s = 0, target_seal_rows = 5, publish_every_s = 0.1"))
            broker.config.write_text(broker.config.read_text().replace("[[stream]]", "[[stream]]\nreplay_published = false"))
            broker.start()
            await broker.publish(20, 3)
            async with asyncio.timeout(2 * TIMEOUT_S):
                hint = await metadata_uri(broker)
                async with await streamcast.Stream.snapshot(hint) as snapshot:
                    self.assertEqual(await sums(snapshot), (20, 190))
                    self.assertEqual(plain((await snapshot.scan(filters=[("id", ">", 17)]).read_all()).to_pylist()), expected_rows([19, 20], 18))
                    rows = [row async for row in snapshot.rows(1)]
                    self.assertEqual([(offset, row["id"], row["note"]) for offset, _, row in rows], expected_rows(range(1, 21), 0))
                for count, as_of in (5, {"as_of_offset": 5}), (10, {"as_of_ts": rows[9][1]}), (23, {"as_of_offset": streamcast.LATEST, "broker": uri}):
                    async with await streamcast.Stream.snapshot(hint, **as_of) as snapshot:
                        self.assertEqual(await sums(snapshot), (count, sum(range(count))))
                with self.assertRaises(streamcast.NotReplayable):
                    await streamcast.connect(uri, offset=1)
                store = await streamcast.SqliteStore.open(broker.home / "inbox.db")
                self.addAsyncCleanup(store.close)
                inbox = streamcast.inbox(uri, subscriber="s", store=store, offset=1, catch_up=True)
                # With max_tail=5, the live view fails if it must buffer a sixth row that is not in the table.
                async with inbox as box, await streamcast.Stream.live(uri, rebase_every=3600, max_tail=5) as live:
                    for first, count in (23, 2), (25, 5):
                        end = await broker.publish(first, count)
                        await live.wait_for(end)
                        self.assertEqual(await sums(live), (end, sum(range(end))))
                        await broker.wait_for_end_offset("published", end + 1)
                        await live.rebase()
                        self.assertEqual(await sums(live), (end, sum(range(end))))
                    for wanted in expected_rows(range(1, 31), 0):
                        offset, _, row, _ = await box.recv()
                        await box.commit()
                        self.assertEqual((offset, row["id"], row["note"]), wanted)

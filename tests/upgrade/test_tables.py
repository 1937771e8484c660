"""Neither an upgrade nor a stop waits for the tables of many streams."""

import sqlite3
from contextlib import closing

from support.batch_api_client import Api
from support.lake_broker import LakeBroker
from support.lake_case import AsyncCase
from upgrade.fixtures import run_upgrade


def published_streams(broker: LakeBroker) -> int:
    with closing(sqlite3.connect(f"file:{broker.root}/lake.db?mode=ro", uri=True)) as catalog:
        return catalog.execute("SELECT count(DISTINCT log) FROM files WHERE published").fetchone()[0]


class Tables(AsyncCase):
    async def test_an_upgrade_flushes_nothing_and_a_stop_keeps_to_the_flush_budget(self) -> None:
        names = [f"s{number}" for number in range(5)]
        with LakeBroker(lake="flush_every_s = 2_592_000, max_flush_streams = 2", head="stop_timeout_s = 60") as broker:
            with closing(Api(broker.port)) as api:
                for name in names:
                    api.create(name)
                    self.assertEqual(api.insert(name, [{"id": 1}]).status, 200)
            self.assertEqual((await run_upgrade(broker)).returncode, 0)
            self.assertEqual(list(broker.root.rglob("*.parquet")), [])
            for expected in 2, 4, 5:
                broker.stop()
                self.assertEqual(published_streams(broker), expected)
                broker.start()
            with closing(Api(broker.port)) as api:
                self.assertEqual([len(api.everything(name)) for name in names], [1] * 5)

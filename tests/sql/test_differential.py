"""Generated queries give the same answers as DuckDB gives over the acknowledged rows, wherever those rows are stored."""

import random
import sqlite3
import unittest
from collections import Counter
from contextlib import closing
from datetime import datetime

import duckdb
import pyarrow as pa

from sql import generated
from sql.sql_broker import SqlBroker
from support.lake_broker import until
from support.lake_case import SharedBucketMixin, s3_env, s3_head
from support.settings import seed, size

QUERIES = size("SQL_QUERIES", short=60, full=2000)
SEAL_ROWS = 200
LAKE = f"flush_every_s = 3600, seal_every_s = 0.02, publish_every_s = 0.1, compact_every_s = 0.1, clean_every_s = 0.1, " \
       f"target_seal_rows = {SEAL_ROWS}, target_compact_bytes = 32768, compact_min_files = 3, local_max_bytes = 40000, snapshot_retention_s = 1"


def multiset(table: pa.Table) -> Counter:
    """Counts the rows of `table`. All its timestamps are in UTC, with or without a time zone."""
    def naive(value):
        return value.replace(tzinfo=None) if isinstance(value, datetime) else value

    return Counter(tuple(map(naive, row)) for row in zip(*(column.to_pylist() for column in table.columns)))


class DifferentialTests(SharedBucketMixin, unittest.TestCase):
    def setUp(self):
        self.rng, self.model, self.published_rows, self.is_migrated = random.Random(seed()), [], 0, False
        self.broker = self.enterContext(SqlBroker(LAKE, head=s3_head(self.store.endpoint), env=s3_env()))
        self.location = f"s3://tables/{self.bucket_prefix}"
        self.duckdb = self.enterContext(duckdb.connect())

    def publish(self, count: int) -> None:
        trades = [generated.trade(self.rng, self.published_rows + index, self.is_migrated) for index in range(count)]
        self.broker.insert([published for published, _ in trades], "trades")
        self.published_rows += count
        self.end = self.broker.call("GET", "/v1/streams/trades").json["endOffset"]
        self.model += [row | {"litelink_offset": self.end - count + index} for index, (_, row) in enumerate(trades)]

    def erase(self) -> None:
        """Erases a few rows of every age, including the newest."""
        ids = {row["id"] for row in [*self.rng.sample(self.model, 8), self.model[-1]]}
        self.broker.erase({"id": sorted(ids)}, "trades")
        self.model = [row for row in self.model if row["id"] not in ids]

    def tiers(self) -> tuple[frozenset, int]:
        """Returns where the rows are stored, according to the catalog, and the end offset of the published rows."""
        with closing(sqlite3.connect(f"file:{self.broker.root}/lake.db?mode=ro", uri=True)) as catalog:
            files = catalog.execute("SELECT name, path IS NOT NULL, sealed_end, published_end FROM files JOIN logs ON logs.id = log "
                                    "WHERE stream = 'trades'").fetchall()
        tiers = {(log, "local" if is_local else "bucket") for log, is_local, _, _ in files}
        if max(sealed_end for _, _, sealed_end, _ in files) <= self.model[-1]["litelink_offset"]:
            tiers.add("journal")
        return frozenset(tiers), max(published_end for *_, published_end in files)

    def assert_same(self, sql: str, ipc: bytes, as_of: int | None = None) -> None:
        rows = [row for row in self.model if as_of is None or row["litelink_offset"] <= as_of]
        self.duckdb.register("trades", pa.Table.from_pylist(rows, generated.MODEL_SCHEMA))
        expected = multiset(pa.table(self.duckdb.sql(generated.for_duckdb(sql))))
        found = multiset(pa.ipc.open_stream(ipc).read_all())
        self.assertEqual((list(found - expected)[:5], list(expected - found)[:5]), ([], []), f"{sql} as of {as_of}")

    def test_generated_queries_match_duckdb(self):
        broker, rng = self.broker, self.rng
        schema = broker.schema_file(generated.BEFORE_MIGRATION, generated.REQUIRED)
        broker.output("create", "trades", "--schema", schema, "--published", self.location)
        self.publish(700)
        self.erase()
        broker.output("migrate", "trades", "--yes", "--schema", broker.schema_file(generated.AFTER_MIGRATION, generated.REQUIRED), "--sort-by", "symbol")
        self.is_migrated = True
        self.publish(1300)
        everywhere = {("trades", "bucket"), ("trades-v2", "bucket"), ("trades-v2", "local"), "journal"}
        # A seal may take all unsealed rows, and compaction may shrink the files below the local limit.
        until(lambda: self.publish(30) or self.tiers()[0] >= everywhere, "the rows were not spread")

        spread, published_ends = 0, set()
        for number in range(QUERIES):
            self.publish(rng.randint(1, SEAL_ROWS // 2))
            if number % 15 == 7:
                self.erase()
            sql, as_of = generated.query(rng, self.end), rng.randrange(1, self.end) if rng.random() < 0.15 else None
            tiers, published_end = self.tiers()
            answer = broker.query(sql, format="arrow", asOfOffset=as_of)
            self.assertEqual(answer.status, 200, (sql, answer.body))
            self.assert_same(sql, answer.body, as_of)
            spread += tiers >= everywhere
            published_ends.add(published_end)
        self.assertGreater(spread, QUERIES // 3, "too few queries ran on rows in every tier")
        self.assertGreater(len(published_ends), 2, "sealing and publishing did not run between the queries")

        everything = f"SELECT {', '.join(generated.COLUMNS)} FROM trades"
        self.assert_same(everything, broker.query(everything, format="arrow").body)
        with self.assertRaises(AssertionError, msg="the comparison does not notice one missing row"):
            self.assert_same(everything, broker.query(everything, format="arrow", asOfOffset=self.model[-2]["litelink_offset"]).body)
        broker.stop()
        with self.subTest("a stopped data root"):
            self.assert_same(everything, broker.output("query", everything, "--format", "arrow"))
        with self.subTest("the published location"):
            self.assert_same(everything, broker.output("query", everything, "--format", "arrow", "--published", self.location))
        with self.subTest("a restored data root, whose catalog lacks the finished log"):
            elsewhere = "--config", broker.config, "--root", "restored"
            broker.output("restore", "trades", "--published", self.location, *elsewhere)
            self.assert_same(everything, broker.output("query", everything, "--format", "arrow", *elsewhere))

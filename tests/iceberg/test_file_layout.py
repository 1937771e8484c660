"""Sorted files, page indexes and escaped column names, as other engines and replays see them."""

import json
import urllib.request

import pyarrow as pa
import pyarrow.parquet as pq
import streamcast
from pyiceberg.expressions import EqualTo, GreaterThan
from pyiceberg.table import StaticTable

from support.lake_broker import LakeBroker
from support.lake_case import AsyncCase
from support.lake_commands import command
from support.table_readers import by_duckdb, connect


def record(columns: dict) -> dict:
    return {"type": "object", "properties": columns, "required": list(columns)}


class FileLayout(AsyncCase):
    def run_command(self, broker: LakeBroker, *args) -> None:
        done = command(broker, *args)
        self.assertEqual(done.returncode, 0, done.stderr)

    def create(self, columns: dict, *args, **settings) -> LakeBroker:
        """Creates the stream `s` in the data root of a stopped broker."""
        broker = LakeBroker(**settings)
        self.addCleanup(broker.__exit__, None)
        (broker.home / "schema.json").write_text(json.dumps(record(columns)))
        self.run_command(broker, "create", "s", "--schema", broker.home / "schema.json", *args)
        return broker

    def ingest(self, broker: LakeBroker, rows: pa.Table) -> None:
        pq.write_table(rows, broker.home / "rows.parquet")
        self.run_command(broker, "ingest", "s", broker.home / "rows.parquet", "--again")

    def table(self, broker: LakeBroker) -> StaticTable:
        self.run_command(broker, "maintain", "s")
        return StaticTable.from_metadata(str(broker.root / "s/s/published/s"))

    def files(self, table: StaticTable) -> list[str]:
        return [task.file.file_path.removeprefix("file://") for task in table.scan().plan_files()]

    def assert_sorted(self, path: str) -> None:
        rows = pq.read_table(path, columns=["symbol", "litelink_offset"])
        self.assertTrue(rows.equals(rows.sort_by([("symbol", "ascending"), ("litelink_offset", "ascending")])))

    async def test_files_have_only_encodings_that_every_spark_reads(self):
        columns = {"id": {"type": "integer"}, "small": {"type": "integer", "format": "int32"}, "at": {"type": "string", "format": "date-time"}}
        columns |= {"price": {"type": "number"}, "name": {"type": "string"}, "even": {"type": "boolean"}}
        broker = self.create(columns)
        ids = range(2000)
        values = [ids, pa.array(ids, pa.int32()), pa.array(ids, pa.timestamp("us", "UTC"))]
        values += [[i / 7 for i in ids], list(map(str, ids)), [i % 2 == 0 for i in ids]]
        self.ingest(broker, pa.table(dict(zip(columns, values, strict=True))))
        [path] = self.files(self.table(broker))
        group = pq.read_metadata(path).row_group(0)
        # RLE is that of the definition levels.
        self.assertLessEqual({name for i in range(group.num_columns) for name in group.column(i).encodings}, {"PLAIN", "RLE", "RLE_DICTIONARY"})

    async def test_compaction_sorts_across_row_groups(self):
        broker = self.create({"id": {"type": "integer"}, "symbol": {"type": "string"}}, "--sort-by", "symbol", lake="compact_min_files = 3")
        for first in range(0, 90_000, 30_000):
            ids = range(first, first + 30_000)
            self.ingest(broker, pa.table({"id": ids, "symbol": [f"S{100 + i * 7919 % 200}" for i in ids]}))
        table = self.table(broker)
        [path] = self.files(table)
        self.assert_sorted(path)
        footer = pq.read_metadata(path)
        groups = [footer.row_group(index) for index in range(footer.num_row_groups)]
        admitted = [group for group in groups if group.column(2).statistics.min <= "S200" <= group.column(2).statistics.max]
        self.assertLess(sum(group.num_rows for group in admitted), 90_000 / 4)
        for group in groups:
            self.assertEqual(group.sorting_columns, (pq.SortingColumn(2),))
            self.assertTrue(all(group.column(i).has_column_index and group.column(i).has_offset_index for i in range(4)))
        self.assertEqual(table.scan(row_filter="symbol = 'S200'").to_arrow().num_rows, 450)
        async with await streamcast.Stream.snapshot(f"file://{broker.root}/s/s.metadata.json") as snapshot:
            rows = await snapshot.scan().read_all()
        self.assertEqual(rows["id"].to_pylist(), list(range(90_000)))
        broker.start()
        with urllib.request.urlopen(f"http://127.0.0.1:{broker.port}/v1/streams/s/entries?offset=45001&limit=1000") as answer:
            self.assertEqual([entry["entry"]["id"] for entry in json.load(answer)["entries"]], list(range(45_000, 46_000)))

    def test_sorted_files_stop_growing_at_their_arrow_size_limit(self):
        # The repeated note takes 20 MB per load in memory, and almost nothing on disk.
        columns = {"symbol": {"type": "string"}, "note": {"type": "string"}}
        broker = self.create(columns, "--sort-by", "symbol", lake="compact_min_files = 2")
        for count in [2_000] * 8 + [16_000]:
            self.ingest(broker, pa.table({"symbol": [f"S{i % 200}" for i in range(count)], "note": ["n" * 10_000] * count}))
        files = self.files(self.table(broker))
        sizes = [pq.read_metadata(path).num_rows * 10_000 for path in files]
        self.assertEqual(sum(sizes), 320_000_000)
        self.assertLess(len(files), 9)
        self.assertLess(max(sizes), 128 << 20)
        for path in files:
            self.assert_sorted(path)

    async def test_unusual_names_are_readable_and_filterable(self):
        names = ["bids[0].price", "last price", "last_x20price", "1st", "größe", "€", ".a", "a-b"]
        nested = record({"x.y": {"type": "integer"}, "2 z": {"type": "integer"}})
        broker = self.create({name: {"type": "integer"} for name in names} | {"the book": nested, "l.": {"type": "array", "items": nested}})
        rows = [
            {name: 10 * row + at for at, name in enumerate(names)} | {"the book": {"x.y": row, "2 z": -row}, "l.": [{"x.y": row, "2 z": 7}]}
            for row in (1, 2)
        ]
        self.ingest(broker, pa.Table.from_pylist(rows))
        table = self.table(broker)

        def declared(found: list[dict]) -> list[dict]:
            return [{name: row[name] for name in rows[0]} for row in found]

        for name in names:
            self.assertEqual(declared(table.scan(row_filter=GreaterThan(name, 19)).to_arrow().to_pylist()), rows[1:], name)
        self.assertEqual(declared(table.scan(row_filter=EqualTo("the book.x.y", 1)).to_arrow().to_pylist()), rows[:1])
        db = connect()
        self.assertEqual(declared(by_duckdb(db, table.metadata_location)), rows)
        query = f"""SELECT "1st" FROM iceberg_scan('{table.metadata_location}') WHERE "bids[0].price" > 10 AND "the book"."x.y" = 2"""
        self.assertEqual(db.sql(query).fetchall(), [(23,)])
        async with await streamcast.Stream.snapshot(f"file://{broker.root}/s/s.metadata.json") as snapshot:
            self.assertEqual(declared((await snapshot.scan().read_all()).to_pylist()), rows)

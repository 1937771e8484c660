"""`streams.NAME` in the REST catalog has all rows of a migrated stream, for PyIceberg and DuckDB."""

import json
import shutil
from contextlib import closing
from datetime import date
from decimal import Decimal
from pathlib import Path

import pyarrow.parquet
import streamcast as sc
from pyiceberg.catalog.rest import RestCatalog
from pyiceberg.exceptions import NoSuchTableError, ServiceUnavailableError

from column_types.test_dates import DATE, TEXT_DATE
from column_types.test_time_and_decimals import decimal, record
from harness.lake import with_iceberg
from harness.server import Adapter, Server
from iceberg.test_rest_catalog import CatalogCase, attach, endpoint, request
from support import s3
from support.batch_api_client import Api
from support.lake_broker import EAGER, LakeBroker, until
from support.lake_case import SharedBucketMixin, s3_env, s3_head
from support.lake_commands import delete
from support.settings import REFERENCE_ADAPTER
from support.table_readers import connect

TEXT, NOTE = {"type": "string"}, {"type": ["string", "null"]}
INT, LONG = {"type": "integer", "format": "int32"}, {"type": "integer"}
FLOAT, DOUBLE = {"type": "number", "format": "float"}, {"type": "number"}


class StreamTableCase(CatalogCase):
    """Works on the stream `trades` of `self.broker`."""

    storage: dict | None = None

    def start(self, columns: dict | None, *options, **settings) -> None:
        self.broker = self.enterContext(LakeBroker(**{"lake": ""} | settings))
        self.run_command(self.broker, "create", "trades", *(self.schema_option(columns) if columns else ()), *options)

    def schema_option(self, columns: dict) -> tuple:
        path = self.broker.home / "schema.json"
        path.write_text(json.dumps(record(**columns)))
        return "--schema", path

    def migrate(self, columns: dict, *options) -> None:
        self.run_command(self.broker, "migrate", "trades", *self.schema_option(columns), "--yes", *options)

    def store_rows(self, *rows: dict) -> None:
        with closing(Api(self.broker.port)) as api:
            answer = api.insert("trades", list(rows))
        self.assertLess(answer.status, 300, answer.body)
        self.run_command(self.broker, "flush", "trades")

    def catalog(self) -> RestCatalog:
        return RestCatalog("broker", uri=endpoint(self.broker), **self.storage or {})

    def database(self):
        return with_iceberg("httpfs")

    def assert_rows(self, expected: list[tuple], condition: str = "true") -> None:
        """Asserts the declared columns of the rows that both readers find for `condition`."""
        rows = self.catalog().load_table("streams.trades").scan(row_filter=condition).to_arrow().sort_by("litelink_offset")
        self.assertEqual([tuple(row.values())[1:-1] for row in rows.to_pylist()], expected, condition)
        with closing(attach(self.database(), self.broker)) as db:
            query = f"SELECT * EXCLUDE (litelink_offset, streamcast_ts) FROM broker.streams.trades WHERE {condition} ORDER BY litelink_offset"
            self.assertEqual(db.sql(query).fetchall(), expected, condition)
            self.assertEqual(db.sql(f"SELECT count(*) FROM broker.streams.trades WHERE {condition}").fetchall(), [(len(expected),)])

    def erase(self, condition: dict) -> None:
        with closing(Api(self.broker.port)) as api:
            self.assertLess(api.erase("trades", where=condition).status, 300)
            until(lambda: all(it["purgedAt"] for it in api.get("/v1/streams/trades/erasures").json["erasures"]), "not purged")


class LocalStreamTable(StreamTableCase):
    def test_a_column_is_added_and_others_are_widened(self):
        self.start({"symbol": TEXT, "size": INT, "rate": FLOAT, "price": decimal(9, 2)})
        self.store_rows({"symbol": "A", "size": -1, "rate": 0.1, "price": "1.25"})
        held = self.catalog().load_table("streams.trades")
        self.migrate({"symbol": TEXT, "venue": TEXT, "size": LONG, "rate": DOUBLE, "price": decimal(30, 2)})
        old = ("A", None, -1, 0.10000000149011612, Decimal("1.25"))
        self.assert_rows([old])
        new = ("B", "X", 2**40, 0.05, Decimal(10**20))
        self.store_rows({"symbol": "B", "venue": "X", "size": 2**40, "rate": 0.05, "price": 10**20})
        self.assert_rows([old, new])
        for condition in "size = -1", "rate > 0.07", "price = 1.25", "venue IS NULL":
            self.assert_rows([old], condition)
        for condition in f"size = {2**40}", "rate = 0.05", "price > 2.00", "venue = 'X'":
            self.assert_rows([new], condition)
        self.assert_rows([old, new], f"streamcast_ts > {2**50} AND size < {2**41}")
        self.assertEqual(held.refresh().scan().to_arrow().num_rows, 2)
        self.assertEqual(len(held.scan(row_filter="size > 0").plan_files()), 1)
        self.assertFalse(held.schema().find_field("venue").required)
        self.assertEqual(list(self.broker.root.rglob("_stream/copies")), [])

    def test_columns_are_dropped_reordered_renamed_in_case_and_added_again(self):
        def book(size: dict) -> dict:
            return record(levels={"type": "array", "items": record(size=size)})

        self.start({"a": TEXT, "b": TEXT, "Qty": LONG, "book": book(INT)})
        self.store_rows({"a": "a1", "b": "b1", "Qty": 1, "book": {"levels": [{"size": 1}]}})
        self.migrate({"book": book({"type": ["integer", "null"]}), "qty": LONG, "c": TEXT, "a": TEXT}, "--sort-by", "c")
        self.store_rows({"a": "a2", "c": "c2", "qty": 2, "book": {"levels": [{"size": None}]}})
        books = {"levels": [{"size": 1}]}, {"levels": [{"size": None}]}
        self.assert_rows([(books[0], 1, None, "a1"), (books[1], 2, "c2", "a2")])
        self.migrate({"c": NOTE, "b": NOTE}, "--drop", "qty")
        self.store_rows({"b": "b3"})
        self.run_command(self.broker, "retire", "trades", "--yes")
        self.run_command(self.broker, "revive", "trades")
        self.store_rows({"c": "c4"})
        self.assert_rows([(None, "b1"), ("c2", None), (None, "b3"), ("c4", None)])

    def test_a_greater_scale_and_dates_are_read_from_copies(self):
        self.start({"price": decimal(9, 2), "day": TEXT_DATE}, lake="clean_every_s = 0.2, snapshot_retention_s = 1")
        self.store_rows({"price": "1.25", "day": "2025-01-02"})
        rows = [(Decimal("1.25"), date(2025, 1, 2))]
        for scale in 4, 6:
            self.migrate({"price": decimal(16 + scale, scale), "day": DATE})
            rows.append((Decimal(1).scaleb(-scale), date(2025, 1, scale)))
            self.store_rows({"price": str(rows[-1][0]), "day": str(rows[-1][1])})
            self.assert_rows(rows)
            self.assert_rows(rows[:1], f"price = {Decimal('1.25'):.{scale}f} AND day = '2025-01-02'")
        copies = self.broker.root / "trades/trades/published/trades/_stream/copies"
        until(lambda: len(list(copies.glob("*/*.parquet"))) == 1, "the copy with the superseded scale was not deleted")

    def test_a_large_file_is_converted_in_the_background(self):
        count = 2**20 + 1
        self.start({"price": decimal(9, 2)})
        self.broker.stop()
        pyarrow.parquet.write_table(pyarrow.table({"price": pyarrow.repeat(Decimal("0.25"), count)}), self.broker.home / "rows.parquet")
        self.run_command(self.broker, "ingest", "trades", self.broker.home / "rows.parquet")
        self.broker.start()
        self.migrate({"price": decimal(12, 4)})
        self.assertRaisesRegex(ServiceUnavailableError, "conversion_pending", self.catalog().load_table, "streams.trades")
        until(lambda: request(self.broker, "GET", "namespaces/streams/tables/trades")[0] == 200, "the file was not converted")
        with closing(attach(self.database(), self.broker)) as db:
            self.assertEqual(db.sql("SELECT count(*), sum(price) FROM broker.streams.trades").fetchall(), [(count, Decimal(count) / 4)])

    def test_a_purge_reaches_the_copies(self):
        self.start({"user": TEXT, "price": decimal(9, 2)}, lake="clean_every_s = 0.2, snapshot_retention_s = 1")
        self.store_rows({"user": "ann", "price": 1}, {"user": "bob", "price": 2})
        self.migrate({"venue": NOTE, "user": TEXT, "price": decimal(12, 4)})
        self.store_rows({"user": "ann", "price": 3}, {"user": "cy", "price": 4})
        self.assert_rows([(None, "ann", 1), (None, "bob", 2), (None, "ann", 3), (None, "cy", 4)])
        self.erase({"user": "ann"})
        tables = [path for path in self.broker.root.rglob("*.parquet") if "published" in path.parts]
        self.assertEqual(sorted(user for path in tables for user in pyarrow.parquet.read_table(path)["user"].to_pylist()), ["bob", "cy"])
        self.assertEqual(list(self.broker.root.rglob("_stream/copies/*/*")), [])
        self.assert_rows([(None, "bob", 2), (None, "cy", 4)])

    def test_compaction_and_garbage_collection_keep_every_row(self):
        self.start({"id": INT}, lake=EAGER + ", snapshot_retention_s = 1")
        self.store_rows({"id": 0})
        self.migrate({"venue": NOTE, "id": LONG})
        directory = self.broker.root / "trades/trades-v2/published/trades-v2"
        for number in range(1, 7):
            self.store_rows({"id": number})
            self.catalog().load_table("streams.trades")
        until(lambda: len(list(directory.glob("data/*/*.parquet"))) <= 3, "the files were not compacted")
        self.broker.stop()
        self.broker.config.write_text(self.broker.config.read_text().replace(EAGER, "maintain = false"))
        self.broker.start()
        self.assert_rows([(None, number) for number in range(7)])
        self.assertLess(len(list(directory.glob("_stream/metadata/*.json"))), 7)

    def test_retention_drops_a_log(self):
        self.start({"id": INT})
        self.store_rows({"id": 0})
        self.migrate({"venue": NOTE, "id": LONG})
        held = self.catalog().load_table("streams.trades")

        def is_dropped() -> bool:
            self.run_command(self.broker, "retain", "trades", "--max-age", "1s", "--yes")
            return held.refresh().scan().to_arrow().num_rows == 0

        until(is_dropped, "the first log did not expire")
        self.run_command(self.broker, "retain", "trades", "--max-age", "1d", "--yes")
        self.store_rows({"id": 1})
        self.migrate({"side": NOTE, "venue": NOTE, "id": LONG})
        self.store_rows({"id": 2, "side": "buy"})
        self.assert_rows([(None, None, 1), ("buy", None, 2)])

    def test_a_restored_backup_has_the_whole_table(self):
        self.start({"a.b": INT, "price": decimal(9, 2)})
        self.store_rows({"a.b": 1, "price": 1})
        self.migrate({"venue": NOTE, "a.b": LONG, "price": decimal(12, 4)})
        self.store_rows({"a.b": 2, "price": 2})
        self.assert_rows([(None, 1, 1), (None, 2, 2)])
        self.run_command(self.broker, "backup", self.broker.home / "backup")
        self.broker.stop()
        shutil.rmtree(self.broker.root)
        self.run_command(self.broker, "restore", "--backup", self.broker.home / "backup")
        self.broker.start()
        self.store_rows({"a.b": 3, "price": 3})
        self.assert_rows([(None, number, number) for number in (1, 2, 3)])

    async def test_files_of_the_python_server_are_matched_by_name(self):
        self.broker = self.enterContext(LakeBroker(lake=""))
        reference, columns = Adapter(REFERENCE_ADAPTER), {"Size": INT, "dropped": TEXT, "symbol": TEXT}
        server = Server(reference, self.broker.home / "python", {"streams": [{"name": "trades", "schema": record(**columns), "durable": True}]})
        await server.start()
        try:
            async with sc.publish(f"ws://127.0.0.1:{server.port}/trades") as publisher:
                await publisher.send({"Size": 1, "dropped": "x", "symbol": "A"})
        finally:
            await server.stop()
        reference.call("publish", "--root", str(server.root), "--stream", "trades")
        self.run_command(self.broker, "restore", "trades", "--published", f"file://{server.root}", "--yes")
        self.migrate({"venue": NOTE, "symbol": TEXT, "size": LONG})
        self.store_rows({"venue": "X", "symbol": "B", "size": 2})
        self.assert_rows([(None, "A", 1), ("X", "B", 2)])

    def test_the_field_ids_outlive_the_stream_metadata(self):
        self.start({"id": LONG})
        self.migrate({"size": LONG, "id": LONG})
        self.store_rows({"size": 10, "id": 1})
        self.broker.stop()
        shutil.rmtree(self.broker.root / "trades/trades.metadata")
        (self.broker.root / "trades/trades.metadata.json").unlink()
        self.broker.start()
        self.store_rows({"size": 20, "id": 2})
        self.assert_rows([(10, 1), (20, 2)])

    def assert_absent(self) -> None:
        self.assertEqual(self.catalog().list_tables("streams"), [("streams", "t")])
        self.assertRaisesRegex(NoSuchTableError, '"trades-v1" to "trades-v2" in the namespace "logs"', self.catalog().load_table, "streams.trades")

    def test_rows_without_a_schema_fit_no_table(self):
        self.start(None)
        self.store_rows({"id": 1})
        self.migrate({"id": LONG})
        self.assert_absent()

    def test_logs_that_each_number_their_fields_from_one_fit_no_table(self):
        self.start({"id": LONG})
        self.store_rows({"id": 1})
        self.migrate({"id": LONG, "size": LONG})
        self.broker.stop()
        for path in (self.broker.root / "trades").glob("**/*.metadata.json"):
            document = json.loads(path.read_text())
            if document.get("live_log", {}).get("system_schema", {}).pop("field_ids", None):
                path.write_text(json.dumps(document))
        self.broker.start()
        self.store_rows({"id": 2, "size": 3})
        self.assert_absent()
        self.assertEqual(self.catalog().load_table("logs.trades-v2").scan().to_arrow()["size"].to_pylist(), [3])

    def test_a_lost_log_is_an_error_and_not_a_shorter_table(self):
        self.start({"id": INT})
        self.store_rows({"id": 1})
        self.migrate({"id": LONG})
        self.store_rows({"id": 2})
        shutil.rmtree(self.broker.root / "trades/trades/published/trades/metadata")
        self.assertRaises(ServiceUnavailableError, self.catalog().load_table, "streams.trades")


class BucketStreamTable(SharedBucketMixin, StreamTableCase):
    def database(self):
        return connect({"endpoint": self.store.endpoint, "access_key": s3.ACCESS_KEY, "secret_key": s3.SECRET_KEY})

    def test_the_table_is_restored_and_deleted_with_its_stream(self):
        self.storage, published = self.store.pyiceberg(), f"s3://tables/{self.bucket_prefix}"
        self.start({"size": INT, "price": decimal(9, 2)}, "--published", published, head=s3_head(self.store.endpoint), env=s3_env())
        self.store_rows({"size": 1, "price": "1.25"})
        self.migrate({"venue": NOTE, "size": LONG, "price": decimal(12, 4)})
        self.store_rows({"size": 2, "price": "0.0001"})
        rows = [(None, 1, Decimal("1.25")), (None, 2, Decimal("0.0001"))]
        self.assert_rows(rows)
        self.broker.stop()
        shutil.rmtree(self.broker.root)
        self.run_command(self.broker, "restore", "trades", "--published", published, "--take-over", "--yes")
        self.broker.start()
        self.store_rows({"venue": "X", "size": 3, "price": 3})
        self.assert_rows([*rows, ("X", 3, 3)])
        delete(self.broker, "trades")
        self.assertEqual([Path(key).name for key in self.store.keys("tables", self.bucket_prefix)], [".ownership"])

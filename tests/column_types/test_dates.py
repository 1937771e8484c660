"""Dates are `YYYY-MM-DD` in JSON, and have their own type in Arrow, SQL and the table."""

import json
from datetime import date, datetime

import pyarrow as pa
from pyiceberg.table import StaticTable

from batch_api.batch_api_case import ApiCase
from column_types.test_time_and_decimals import record
from harness.lake import duck
from subscriptions.test_arrow import MEDIA_TYPE, write
from support.broker import stream

DATE = {"type": "string", "format": "date"}
TEXT_DATE = {"type": "string", "textFormat": "date"}
DAYS = ["0001-01-01", "1969-12-31", "2024-02-29", "9999-12-31"]
ROWS = [{"day": day, "legs": [day]} for day in DAYS]


class ColumnCase(ApiCase):
    def entries(self, name: str, **query) -> list[dict]:
        answer = self.api.read(name, **query)
        self.assertEqual(answer.status, 200, answer.body)
        return [entry["entry"] for entry in answer.json["entries"]]

    def arrow(self, name: str) -> pa.Table:
        answer = self.api.get(f"/v1/streams/{name}/entries", {"Accept": MEDIA_TYPE})
        self.assertEqual(answer.status, 200, answer.body)
        return pa.ipc.open_stream(answer.body).read_all()

    def sql(self, text: str) -> list[list]:
        answer = self.api.call("POST", "/v1/query", {"sql": text})
        self.assertEqual(answer.status, 200, answer.body)
        return answer.json["rows"]


class DateTests(ColumnCase):
    streams = (
        stream("t", record(day=DATE, legs={"type": "array", "items": DATE}), sort_by=["day"], replay_published=True),
        stream("d", record(day=DATE)), stream("text", record(day=TEXT_DATE)),
    )

    async def test_every_reader_gets_the_dates_from_the_journal_and_from_the_table(self):
        await self.broker.publish("t", *map(json.dumps, ROWS))
        for _ in "journal", "table":
            self.assertEqual(self.entries("t"), ROWS)
            self.assertEqual(self.arrow("t")["day"].to_pylist(), [date.fromisoformat(day) for day in DAYS])
            for condition, rows in (DAYS[2], ROWS[2:3]), ({"gt": DAYS[0], "lte": DAYS[2]}, ROWS[1:3]), ({"prefix": "1969"}, ROWS[1:2]):
                self.assertEqual(self.entries("t", where=json.dumps({"day": condition})), rows)
            self.assertEqual(self.sql("SELECT day + 1, legs[1] FROM t WHERE day = '2024-02-29'"), [["2024-03-01", DAYS[2]]])
            self.assertEqual(self.sql("SELECT min(day), max(day) FROM t WHERE day < TIMESTAMP '2024-02-29 00:00:01'"), [[DAYS[0], DAYS[2]]])
            await self.offline("flush", "t", "--evict")

    async def test_table_readers_prune_by_the_bounds(self):
        for day in DAYS:
            self.api.insert("d", [{"day": day}])
            self.broker.tool("flush", "d")
        path = self.broker.root / "d/d/published/d"
        table = StaticTable.from_metadata(str(path))
        self.assertEqual(str(table.schema().find_type("day")), "date")
        for day in DAYS:
            scan, value = table.scan(row_filter=f"day = '{day}'"), date.fromisoformat(day)
            self.assertEqual((len(scan.plan_files()), scan.to_arrow()["day"].to_pylist()), (1, [value]))
            self.assertEqual(duck(path, f"SELECT day FROM log WHERE day = DATE '{day}'"), [{"day": value}])

    async def test_other_values_are_refused(self):
        for value in "2025-02-29", "2025-3-4", "2025-03-04T00:00:00Z", "0000-01-01", 20250304:
            (reply,) = await self.broker.publish("d", json.dumps({"day": value}))
            self.assertRegex(reply["detail"], "column day .*date")
            for condition in str(value), {"gte": value}:
                self.assertIn(b"expected a date", self.api.read("d", where=json.dumps({"day": condition})).body)
        self.assertEqual(self.entries("d"), [])

    async def test_arrow_and_files_load_only_whole_days(self):
        def insert(values: pa.Array) -> int:
            return self.api.call("POST", "/v1/streams/d/entries", write(pa.table({"day": values})), {"Content-Type": MEDIA_TYPE}).status // 100

        day, midnight = date(2024, 2, 29), datetime.fromisoformat(DAYS[2])
        accepted = pa.array([day]), pa.array([day], pa.date64()), pa.array([midnight]), pa.array([DAYS[2]])
        refused = pa.array([midnight.replace(hour=1)]), pa.array([2**30], pa.date32()), pa.array([19782])
        self.assertEqual([insert(values) for values in accepted + refused], [2] * 4 + [4] * 3)
        (self.broker.home / "days.csv").write_text("day\n2024-02-29\n")
        await self.offline("ingest", "d", self.broker.home / "days.csv")
        self.assertEqual(self.entries("d"), [{"day": DAYS[2]}] * 5)

    async def test_dates_that_a_stream_stores_as_text_stay_text_when_it_is_declared_with_dates(self):
        self.api.insert("text", [{"day": DAYS[2]}])
        self.broker.config["streams"] = [stream("text", record(day=DATE))]
        await self.offline("flush", "text")
        self.api.insert("text", [{"day": DAYS[3]}])
        self.assertEqual(self.arrow("text")["day"].to_pylist(), DAYS[2:])
        self.assertIn("not enforced until the stream is migrated", self.broker.log_path.read_text())

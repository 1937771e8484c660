"""A migration widens a column's type, and every reader gets the same values for earlier rows."""

import json
import subprocess
from datetime import date
from decimal import Decimal

import streamcast as sc

from column_types.test_dates import DATE, TEXT_DATE, ColumnCase
from column_types.test_time_and_decimals import decimal, record
from support.broker import ADAPTER

INT, LONG = {"type": "integer", "format": "int32"}, {"type": "integer"}
FLOAT, DOUBLE = {"type": "number", "format": "float"}, {"type": "number"}


def nullable(column: dict) -> dict:
    return column | {"type": [column["type"], "null"]}


def fills(**fields) -> dict:
    return {"type": "array", "items": record(**fields)}


NARROW = record(size=INT, rate=FLOAT, price=decimal(9, 2), day=TEXT_DATE, fills=fills(size=INT, fee=decimal(4, 1)))
WIDE = record(size=nullable(LONG), rate=DOUBLE, price=decimal(20, 4), day=DATE, fills=fills(size=nullable(LONG), fee=decimal(6, 3)))
FIRST = {"size": -7, "rate": 0.1, "price": "9999999.5", "day": "2025-01-02", "fills": [{"size": 1, "fee": "0.5"}]}
#: `FIRST` as it is read after the migration.
OLD = FIRST | {"rate": 0.10000000149011612, "price": "9999999.5000", "fills": [{"size": 1, "fee": "0.500"}]}
NEW = {"size": 2**40, "rate": 0.1, "price": "0.0001", "day": "2025-01-03", "fills": [{"size": None, "fee": "0.001"}]}


class WideningTests(ColumnCase):
    def migrate(self, name: str, schema: dict) -> None:
        path = self.broker.home / "schema.json"
        path.write_text(json.dumps(schema))
        # Without --yes, which a schema that rejects no row does not need.
        self.broker.tool("migrate", name, "--schema", path)

    def widened(self, **members) -> None:
        self.assertEqual(self.api.create("t", schema=NARROW, **members).status, 201)
        self.api.insert("t", [FIRST])
        self.migrate("t", WIDE)
        self.assertLess(self.api.insert("t", [NEW]).status, 300)

    async def test_replays_filters_and_sql_use_the_wider_types(self):
        self.widened()
        for _ in "journal", "table":
            self.assertEqual([row for _, _, row in await self.broker.log_of("t")], [OLD, NEW])
            self.assertEqual(self.entries("t"), [OLD, NEW])
            batch = self.arrow("t").to_pydict()
            self.assertEqual((batch["size"], batch["rate"]), ([-7, 2**40], [OLD["rate"], 0.1]))
            self.assertEqual((batch["price"], batch["day"]), ([Decimal("9999999.5"), Decimal("0.0001")], [date(2025, 1, 2), date(2025, 1, 3)]))
            self.assertEqual(batch["fills"][0], [{"size": 1, "fee": Decimal("0.5")}])
            for column, value in ("size", -7), ("rate", OLD["rate"]), ("price", 9999999.5), ("day", "2025-01-02"):
                self.assertEqual(self.entries("t", where=json.dumps({column: value})), [OLD])
                query = f"SELECT litelink_offset FROM t WHERE {column} = {value!r}"
                self.assertEqual(self.sql(query), [[1]])
                self.broker.tool("flush", "t")
                command = [ADAPTER.program(), "query", "--published", f"file://{self.broker.root}", "--format", "csv", query]
                self.assertEqual(subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout.split()[1:], ["1"])
            self.assertEqual(self.sql("SELECT sum(price), sum(fills[1].fee), sum(size) FROM t"), [["9999999.5001", "0.501", 2**40 - 7]])
            await self.offline("flush", "t")

    async def test_a_key_and_an_erasure_find_a_decimal_at_either_scale(self):
        self.widened(key=["price"])
        self.api.insert("t", [OLD | {"size": 3}])
        self.assertEqual(sorted(row["size"] for row in self.entries("t", snapshot="latest")), [3, 2**40])
        self.api.erase("t", where={"price": "9999999.50"})
        self.assertEqual(self.entries("t"), [NEW])

    async def test_official_client_reads_across_the_change(self):
        self.api.create("t", schema=record(size=INT, rate=FLOAT))
        self.api.insert("t", [{"size": -7, "rate": 0.1}])
        self.migrate("t", record(venue=nullable({"type": "string"}), size=LONG, rate=DOUBLE))
        self.api.insert("t", [{"size": 2**40, "rate": 0.1}])
        self.migrate("t", record(venue=nullable({"type": "string"}), size=nullable(LONG), rate=DOUBLE))
        peer, greeting = await self.broker.attach("t")
        peer.close()
        old, new = (-7, OLD["rate"]), (2**40, 0.1)
        for filters, rows in ([], [old, new]), ([("size", "==", 2**40)], [new]), ([("size", "<", 0)], [old]):
            found = await sc.Stream.scan(greeting["metadata_hint"], filters=filters).read_all()
            self.assertEqual([(row["size"], row["rate"]) for row in found.to_pylist()], rows)

    async def test_a_decimal_trades_digits_for_scale_only_if_its_values_fit(self):
        def columns(low: int, high: int) -> dict:
            return record(low=decimal(38, low), high=decimal(38, high))

        row = {"low": "-" + "9" * 28, "high": "1" + "0" * 28}
        self.api.create("t", schema=columns(8, 8))
        self.api.insert("t", [row])
        for _ in "journal", "table":
            with self.assertRaisesRegex(AssertionError, "high.* cannot become"):
                self.migrate("t", columns(8, 10))
        self.migrate("t", columns(9, 9))
        self.migrate("t", columns(10, 9))
        with self.assertRaisesRegex(AssertionError, "low.* cannot become"):
            self.migrate("t", columns(11, 9))
        self.api.insert("t", [{"low": "0.0000000001", "high": "0"}])
        expected = [[row["low"] + "." + "0" * 10, row["high"] + "." + "0" * 9], ["0.0000000001", "0." + "0" * 9]]
        self.assertEqual([list(entry.values()) for entry in self.entries("t")], expected)
        self.assertEqual(self.sql("SELECT low, high FROM t ORDER BY 1"), expected)
        self.assertEqual(self.sql("SELECT litelink_offset FROM t WHERE low < -1"), [[1]])

    async def test_a_type_that_does_not_hold_every_value_is_refused(self):
        changes = [
            (LONG, INT), (DOUBLE, FLOAT), (LONG, DOUBLE), (decimal(9, 2), decimal(8, 3)), (decimal(9, 2), decimal(20, 1)),
            ({"type": "string"}, DATE), (DATE, {"type": "string"}), (fills(size=nullable(LONG)), fills(size=LONG)),
        ]
        self.api.create("t", schema=record(**{f"c{index}": old for index, (old, _) in enumerate(changes)}))
        schema = self.api.get("/v1/streams/t").json["schema"]
        for index, (_, new) in enumerate(changes):
            with self.assertRaisesRegex(AssertionError, f"c{index}.* cannot become"):
                self.migrate("t", schema | {"properties": schema["properties"] | {f"c{index}": new}})
        self.assertEqual(self.api.get("/v1/streams/t").json["schema"], schema)

"""A schema's constraints are enforced on every way in, or the schema is refused."""

import json
import subprocess
from decimal import Decimal
from typing import Literal

import pyarrow as pa
import pyarrow.parquet
import pydantic

from batch_api.batch_api_case import ApiCase
from column_types.test_time_and_decimals import decimal, record
from subscriptions.test_arrow import MEDIA_TYPE, write
from support.broker import ADAPTER, StartFailed, stream

TEXT = {"type": "string"}
SYMBOL = TEXT | {"pattern": "^[A-Z]+$"}
UNENFORCEABLE = TEXT | {"not": {"const": "x"}}

#: For each keyword that the error names: a column, a valid value and an invalid one.
CONSTRAINTS = {
    "minimum": (decimal(10, 2) | {"minimum": 0}, "0", "-0.01"),
    "maximum": ({"type": "number", "format": "float", "maximum": 0.1}, 0.1, 0.11),
    "multipleOf": ({"type": "number", "multipleOf": 0.1}, 0.3, 0.35),
    "pattern": (SYMBOL, "ES", "ES\n"),
    "format": (TEXT | {"format": "time"}, "05:06:07", "25:00:00"),
    "uniqueItems": ({"type": "array", "items": TEXT, "uniqueItems": True}, ["a", "b"], ["a", "a"]),
}


class Order(pydantic.BaseModel):
    size: Decimal = pydantic.Field(gt=0, multiple_of=Decimal("0.25"), max_digits=8, decimal_places=2)
    symbol: str = pydantic.Field(pattern=r"^\w{1,5}$")
    venues: set[str]
    fees: dict[Literal["maker", "taker"], float] = pydantic.Field(max_length=1)


class ConstraintTests(ApiCase):
    streams = (stream("old", record(a=TEXT | {"maxLength": 5}, b=TEXT)),)

    def ingest(self, name: str, value, suffix: str) -> subprocess.CompletedProcess:
        path = self.broker.home / f"rows.{suffix}"
        if suffix == "parquet":
            pyarrow.parquet.write_table(pa.table({"x": [value]}), path)
        else:
            path.write_text(json.dumps({"x": value}) + "\n")
        command = [ADAPTER.program(), "ingest", name, path, "--root", self.broker.root]
        return subprocess.run(command, capture_output=True, text=True, timeout=60)

    def schema_file(self, schema: dict):
        path = self.broker.home / "schema.json"
        path.write_text(json.dumps(schema))
        return path

    async def test_every_way_of_publishing_checks_them_after_a_restart(self):
        for keyword, (column, _, _) in CONSTRAINTS.items():
            answer = self.api.create(keyword, schema=record(x=column))
            self.assertEqual((answer.status, answer.json.get("warnings", [])), (201, []), answer.body)
        await self.offline("flush", "old")
        for keyword, (_, valid, invalid) in CONSTRAINTS.items():
            path = f"/v1/streams/{keyword}/entries"
            for value in valid, invalid:
                row = json.dumps({"x": value})
                outcomes = [
                    json.dumps(await self.broker.publish(keyword, row)),
                    self.api.insert(keyword, [{"x": value}]).body.decode(),
                    self.api.call("POST", path, write(pa.table({"x": [value]})), {"Content-Type": MEDIA_TYPE}).body.decode(),
                ]
                self.assertEqual([f'violates \\"{keyword}' in text for text in outcomes], [value is invalid] * 3, outcomes)
            self.assertEqual(len(self.api.everything(keyword)), 3)

    async def test_ingest_checks_them_with_and_without_a_broker(self):
        for keyword, (column, _, _) in CONSTRAINTS.items():
            self.api.create(keyword, schema=record(x=column))
        for running in True, False:
            for keyword, (_, valid, invalid) in CONSTRAINTS.items():
                for suffix in "parquet", "ndjson":
                    self.assertIn(f'violates "{keyword}"', self.ingest(keyword, invalid, suffix).stderr)
                self.assertEqual(self.ingest(keyword, valid, "ndjson").returncode, 0, keyword)
            await (self.broker.stop() if running else self.broker.start())
        self.assertEqual([len(await self.broker.log_of(keyword)) for keyword in CONSTRAINTS], [2] * len(CONSTRAINTS))

    async def test_constraints_of_a_pydantic_model_hold(self):
        answer = self.api.create("orders", schema=Order.model_json_schema())
        self.assertEqual(answer.status, 201, answer.body)
        row = {"size": "1.25", "symbol": "ES", "venues": ["a"], "fees": {"maker": 1}}
        self.assertEqual(await self.broker.publish("orders", json.dumps(row)), [{"ok": [1]}])
        fees = [{"fees": {"other": 1}}, {"fees": {"maker": 1, "taker": 1}}]
        for change in {"size": 0}, {"size": "1.1"}, {"symbol": "E S"}, {"venues": ["a", "a"]}, *fees:
            (reply,) = await self.broker.publish("orders", json.dumps(row | change))
            self.assertIn(f"column {next(iter(change))}", reply["detail"])

    async def test_schema_with_a_constraint_that_cannot_be_enforced_is_refused(self):
        for column in UNENFORCEABLE, TEXT | {"pattern": r"(a)\1"}, TEXT | {"pattern": "[ab]*a[ab]{40}$"}, TEXT | {"minimum": 0}:
            answer = self.api.create("new", schema=record(b=column))
            self.assertEqual(answer.status, 422, answer.body)
            self.assertIn("cannot be enforced", answer.json["error"]["message"])
        with self.assertRaisesRegex(AssertionError, "cannot be enforced"):
            self.broker.tool("migrate", "old", "--schema", self.schema_file(record(b=UNENFORCEABLE)))
        await self.broker.stop()
        for durable in True, False:
            self.broker.config["streams"] = [stream("new", record(b=UNENFORCEABLE), durable=durable)]
            with self.assertRaisesRegex(StartFailed, "cannot be enforced"):
                await self.broker.start()

    async def test_stream_that_stored_only_some_constraints_opens_and_keeps_its_rows(self):
        rows = [{"a": "es", "b": "x"}] * 2
        await self.broker.publish("old", json.dumps(rows[0]))
        self.broker.config["streams"] = [stream("old", record(a=SYMBOL | {"maxLength": 5}, b=UNENFORCEABLE))]
        await self.broker.restart()
        self.assertIn("not enforced until the stream is migrated", self.broker.log_path.read_text())
        self.assertEqual(await self.broker.publish("old", json.dumps(rows[1])), [{"ok": [2]}])
        self.broker.tool("migrate", "old", "--schema", self.schema_file(record(a=SYMBOL, b=TEXT)))
        (reply,) = await self.broker.publish("old", json.dumps(rows[0]))
        self.assertIn('violates "pattern"', reply["detail"])
        self.assertEqual([row for _, _, row in await self.broker.log_of("old")], rows)
        self.assertEqual(self.broker.tool("query", "--format", "csv", "SELECT a FROM old").split(), ["a", "es", "es"])

    async def test_migration_may_change_the_constraints_on_keys(self):
        fees = {"type": "object", "additionalProperties": {"type": "number"}}
        self.api.create("fees", schema=record(x=fees))
        self.broker.tool("migrate", "fees", "--schema", self.schema_file(record(x=fees | {"propertyNames": SYMBOL})))
        (reply,) = await self.broker.publish("fees", '{"x":{"es":1}}')
        self.assertIn('column x.es has a key that violates "pattern"', reply["detail"])

"""Schemas from pydantic, msgspec and zod are accepted, and rows from the same models can be published."""

import json
import subprocess
from datetime import date, datetime, timezone
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Annotated, Literal
from uuid import UUID

import msgspec
import pydantic
import streamcast as sc

from batch_api.batch_api_case import ApiCase
from support.broker import ADAPTER, StartFailed, stream


class Side(str, Enum):
    BUY = "buy"
    SELL = "sell"


class PydanticLevel(pydantic.BaseModel):
    price: float = pydantic.Field(gt=0)


class PydanticTrade(pydantic.BaseModel):
    id: UUID
    at: datetime
    side: Side
    size: Decimal
    price: Decimal | None = pydantic.Field(None, json_schema_extra={"format": "decimal(10,2)"})
    kind: Literal["trade"] = "trade"
    bid: PydanticLevel | None = None
    depth: list[tuple[float, float]] = []


class MsgspecLevel(msgspec.Struct):
    price: Annotated[float, msgspec.Meta(gt=0)]


class MsgspecTrade(msgspec.Struct, tag=True, forbid_unknown_fields=True):
    id: UUID
    at: Annotated[datetime, msgspec.Meta(tz=True)]
    side: Side
    size: Decimal
    bid: MsgspecLevel | None = None
    day: date | None = None
    raw: bytes = b"\0"


#: One model as zod 4.7.2 (`z.toJSONSchema`) and zod-to-json-schema 3.25.2 describe it, each with and without definitions.
ZOD = json.loads((Path(__file__).parent.parent / "fixtures/zod_schemas.json").read_text())

COMMON = {"id": UUID(int=1, version=4), "at": datetime(2025, 3, 4, tzinfo=timezone.utc), "side": Side.BUY}
LEVEL = {"price": 1.5, "size": 2}
ZOD_ROW = COMMON | {"kind": "trade", "venue": None, "lots": 1, "flag": "a", "tier": 2, "bid": LEVEL, "ask": None, "depth": [LEVEL], "tags": {}}

#: For each generator, a schema and the JSON text of a valid row.
MODELS = {
    "pydantic": (PydanticTrade.model_json_schema(), PydanticTrade(**COMMON, size="1E-7", price="9.5", depth=[(1, 2)]).model_dump_json()),
    "msgspec": (msgspec.json.schema(MsgspecTrade), msgspec.json.encode(MsgspecTrade(**COMMON, size=Decimal("0.1")))),
} | {f"zod{index}": (schema, msgspec.json.encode(ZOD_ROW)) for index, schema in enumerate(ZOD.values())}

DECIMAL_WARNING = "column size: stored as decimal(38,18)"


def counter(**keywords) -> dict:
    return {"properties": {"n": {"type": "integer", **keywords}}, "required": ["n"]}


class GeneratedSchemaTests(ApiCase):
    streams = (stream("configured", MODELS["pydantic"][0]), stream("old", counter()))

    def command(self, *args, schema=None) -> subprocess.CompletedProcess:
        """Runs a command on the broker's data root, with the file that holds `schema` as the last argument."""
        path = self.broker.home / "schema.json"
        path.write_text(json.dumps(schema))
        command = [ADAPTER.program(), *args, *([] if schema is None else [path])]
        command += [] if args[0] == "schema" else ["--root", self.broker.root]
        return subprocess.run(command, capture_output=True, text=True, timeout=60)

    async def test_rows_are_checked_against_the_model_after_a_restart(self):
        for name, (schema, _) in MODELS.items():
            answer = self.api.create(name, schema=schema)
            self.assertEqual(answer.status, 201, answer.body)
            self.assertNotIn("not enforced", answer.body.decode())
        await self.offline("flush", "pydantic")
        for name, (_, text) in (MODELS | {"configured": MODELS["pydantic"]}).items():
            row = json.loads(text)
            frames = row, row | {"id": "1"}, row | {"side": "hold"}, row | {"bid": (row["bid"] or {}) | {"price": 0}}
            accepted, uuid, side, price = await self.broker.publish(name, *map(json.dumps, frames))
            self.assertEqual(accepted, {"ok": [1]}, name)
            self.assertIn('column id violates "format": "uuid"', uuid["detail"])
            self.assertIn('column side is "hold", expected one of ["buy","sell"]', side["detail"])
            self.assertIn('column bid.price violates "exclusiveMinimum"', price["detail"])
        ((_, _, stored),) = await self.broker.log_of("pydantic")
        self.assertEqual((stored["at"], stored["price"], stored["size"]), ("2025-03-04T00:00:00.000000Z", "9.50", "0.000000100000000000"))

    async def test_commands_and_the_configuration_warn_of_what_is_stored_in_another_way(self):
        self.assertIn(DECIMAL_WARNING, self.broker.log_path.read_text())
        for args in ("schema", "--source"), ("create", "new", "--schema"), ("migrate", "old", "--schema"):
            done = self.command(*args, schema=MODELS["msgspec"][0])
            self.assertEqual((done.returncode, done.stderr.count(DECIMAL_WARNING)), (0, 1), done.stderr)

    async def test_existing_stream_gets_constraints_by_migration(self):
        self.broker.config["streams"] = [stream("old", counter(minimum=0))]
        await self.broker.restart()
        self.assertIn("not enforced until the stream is migrated", self.broker.log_path.read_text())
        self.assertEqual(await self.broker.publish("old", '{"n":-1}'), [{"ok": [1]}])
        self.broker.config["streams"] = [stream("old", counter(minimum=0), migrate=True)]
        await self.broker.restart()
        (reply,) = await self.broker.publish("old", '{"n":-1}')
        self.assertIn('violates "minimum"', reply["detail"])
        self.assertEqual([row for _, _, row in await self.broker.log_of("old")], [{"n": -1}])

    async def test_ingest_checks_constraints(self):
        self.api.create("checked", schema=counter(enum=[1, 2]))
        for running in True, False:
            for name, text in ("rows.csv", "n\n1\n3\n"), ("rows.ndjson", '{"n":1}\n{"n":3}\n'):
                (self.broker.home / name).write_text(text)
                done = self.command("ingest", "checked", self.broker.home / name)
                self.assertIn("column n is 3, expected one of [1,2]", done.stderr)
            await (self.broker.stop() if running else self.broker.start())
        self.assertEqual(await self.broker.publish("checked", '{"n":2}'), [{"ok": [1]}])

    async def test_names_that_differ_only_by_case_are_refused_except_in_an_existing_stream(self):
        number = {"type": "number"}
        quote = {"type": "object", "properties": {"b": number, "B": number}, "required": ["b", "B"]}
        schema = {"type": "object", "properties": {"quote": quote}, "required": ["quote"]}
        reason = 'column quote.B: differs from "b" only by case'
        self.assertIn(reason, self.api.create("new", schema=schema).json["error"]["message"])
        for args in ("schema", "--source"), ("create", "new", "--schema"), ("migrate", "old", "--schema"):
            done = self.command(*args, schema=schema)
            self.assertEqual((done.returncode != 0, reason in done.stderr), (True, True), done.stderr)
        await self.broker.stop()
        self.broker.config["streams"] = [stream("quotes", schema)]
        with self.assertRaisesRegex(StartFailed, "only by case"):
            await self.broker.start()
        # The Python server accepts such names.
        existing = sc.Stream.open("quotes", root=self.broker.home / "python", schema=schema, create=True)
        existing.ensure_metadata()
        await existing.aclose()
        self.broker.tool("restore", "quotes", "--published", f"file://{self.broker.home}/python")
        await self.broker.start()
        self.assertIn("ambiguous field names", self.broker.log_path.read_text())
        (reply,) = await self.broker.publish("quotes", '{"quote":{"b":1,"B":2}}')
        self.assertIn("ok", reply)

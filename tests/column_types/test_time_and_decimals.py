"""Timestamps, decimals and epoch times keep their exact values in frames, replays and tables."""

import json
from datetime import datetime, timezone
from decimal import Decimal

import streamcast as sc
from harness.lake import duck
from pyiceberg.expressions import EqualTo, GreaterThan, LessThan
from pyiceberg.table import StaticTable

from batch_api.batch_api_case import ApiCase
from support.broker import stream, with_timeout

TIME = {"type": "string", "format": "date-time"}


def decimal(precision: int, scale: int) -> dict:
    return {"type": "string", "format": f"decimal({precision},{scale})"}


def record(**columns) -> dict:
    return {"type": "object", "properties": columns, "required": list(columns)}


#: One decimal column for each Parquet physical type, and the smallest precision.
TRADES = record(
    at=TIME, ns={"type": "integer", "format": "epoch-ns"}, d1=decimal(1, 0), d9=decimal(9, 2), d18=decimal(18, 8),
    d38=decimal(38, 9), fills={"type": "array", "items": record(at=TIME, size=decimal(20, 1))},
)
SENT = [
    '{"at":"2025-03-04T06:06:07.5+01:00","ns":1741064767123456789,"d1":9,"d9":1.28,"d18":"1e-8","d38":"10.25","fills":[]}',
    '{"d38":-12345678901234567890.123456789,"at":"0001-01-01 00:00:00Z","ns":-1,"d1":"-9","d9":"-1.29","d18":-2,'
    '"fills":[{"size":0.5,"at":"9999-12-31T23:59:59.999999000Z"}]}',
]
STORED = [
    '{"at":"2025-03-04T05:06:07.500000Z","ns":1741064767123456789,"d1":"9","d9":"1.28","d18":"0.00000001","d38":"10.250000000","fills":[]}',
    '{"at":"0001-01-01T00:00:00.000000Z","ns":-1,"d1":"-9","d9":"-1.29","d18":"-2.00000000","d38":"-12345678901234567890.123456789",'
    '"fills":[{"at":"9999-12-31T23:59:59.999999Z","size":"0.5"}]}',
]
ROWS = [json.loads(text) for text in STORED]


class TimeAndDecimalTests(ApiCase):
    streams = (stream("t", TRADES, sort_by=["d38", "at"], replay_published=True), stream("short", TRADES, max_replay=1))

    async def replayed(self) -> list[str]:
        return [json.dumps(row, separators=(",", ":")) for _, _, row in await self.broker.log_of("t")]

    async def test_replays_are_the_same_from_the_journal_the_table_and_an_earlier_log(self):
        self.assertEqual(await self.broker.publish("t", *SENT), [{"ok": [1]}, {"ok": [2]}])
        self.assertEqual(await self.replayed(), STORED)
        await self.offline("flush", "t", "--evict")
        self.assertEqual(await self.replayed(), STORED)
        path = self.broker.home / "v2.json"
        path.write_text(json.dumps(record(**TRADES["properties"] | {"d9": decimal(9, 1)})))
        with self.assertRaisesRegex(AssertionError, r"decimal\(9,2\).*decimal\(9,1\)"):
            self.broker.tool("migrate", "t", "--schema", path)
        path.write_text(json.dumps(TRADES | {"required": ["fills"]}))
        await self.offline("migrate", "t", "--schema", path)
        self.assertEqual(await self.replayed(), STORED)

    async def test_values_that_do_not_fit_are_refused(self):
        for column, value, reason in [
            ("at", "2025-03-04T05:06:07", "no UTC offset"),
            ("at", "2025-03-04T05:06:07.1234567Z", "more than 6 digits after"),
            ("at", 1741064767, "RFC 3339"),
            ("ns", 2**63, "out of range"),
            ("d9", 0.001, "more than 2 digits after"),
            ("d9", "10000000", "more than 7 digits before"),
            ("d38", "NaN", "expected a decimal"),
        ]:
            (reply,) = await self.broker.publish("t", json.dumps(ROWS[0] | {column: value}))
            self.assertRegex(reply["detail"], f"column {column} .*{reason}")
        self.assertEqual(self.api.everything("t"), [])

    async def test_table_readers_prune_by_the_bounds(self):
        for text in SENT:
            await self.broker.publish("t", text)
            self.broker.tool("flush", "t")
        path = self.broker.root / "t/t/published/t"
        table = StaticTable.from_metadata(str(path))
        types = [str(field.field_type) for field in table.schema().fields[1:7]]
        self.assertEqual(types, ["timestamptz", "long", "decimal(1, 0)", "decimal(9, 2)", "decimal(18, 8)", "decimal(38, 9)"])
        filters = [(GreaterThan("at", "2025-03-04T05:06:07.499999+00:00"), 1), (LessThan("at", "1970-01-01T00:00:00+00:00"), 2)]
        conditions = [("\"at\" = TIMESTAMPTZ '2025-03-04 05:06:07.5+00'", 1), ("\"at\" < TIMESTAMPTZ '1970-01-01 00:00:00+00'", 2)]
        for offset, row in enumerate(ROWS, 1):
            filters += [(EqualTo(name, Decimal(row[name])), offset) for name in ("d1", "d9", "d18", "d38")]
            conditions += [(f"{name} = '{row[name]}'", offset) for name in ("d1", "d9", "d18", "d38")]
        for condition, offset in filters:
            scan = table.scan(row_filter=condition)
            self.assertEqual((len(scan.plan_files()), scan.to_arrow()["litelink_offset"].to_pylist()), (1, [offset]), condition)
        for condition, offset in conditions:
            self.assertEqual(duck(path, f"SELECT litelink_offset AS n FROM log WHERE {condition}"), [{"n": offset}], condition)
        self.assertEqual(duck(path, "SELECT max(d38) AS d, max(fills[1].size) AS s FROM log"), [{"d": Decimal("10.25"), "s": Decimal("0.5")}])

    async def test_validators_and_erasures_compare_values(self):
        validator = "timestamp(entry.at) > timestamp('2020-01-01T00:00:00Z') && double(entry.d38) > 9.5"
        self.assertEqual(self.api.create("checked", schema=TRADES, validator=validator).status, 201)
        self.assertEqual([self.api.insert("checked", [row]).status // 100 for row in ROWS], [2, 4])
        self.api.insert("t", ROWS)
        self.api.erase("t", where={"at": "2025-03-04T06:06:07.5+01:00", "d38": 10.25})
        self.assertEqual([entry["entry"] for entry in self.api.everything("t")], ROWS[1:])

    async def test_official_client_publishes_and_subscribes(self):
        sent = ROWS[0] | {"at": datetime(2025, 3, 4, 5, 6, 7, 500_000, timezone.utc), "d38": Decimal("10.25")}
        async with sc.publish(self.broker.uri("t")) as publisher:
            await publisher.send(sent)
        async with sc.connect(self.broker.uri("t"), offset=1) as subscription:
            self.assertEqual((await with_timeout(anext(aiter(subscription))))[-1], ROWS[0])

    async def test_official_client_reads_the_table_but_cannot_add_rows_of_the_broker(self):
        uri = self.broker.uri("short")
        await self.broker.publish("short", *SENT)
        self.broker.tool("flush", "short")
        await self.broker.publish("short", SENT[0])
        peer, greeting = await self.broker.attach("short")
        peer.close()
        typed = (datetime(2025, 3, 4, 5, 6, 7, 500_000, timezone.utc), Decimal("10.25"))
        async with sc.connect(uri, offset=1, catch_up=True) as subscription:
            rows = aiter(subscription)
            from_table, _, from_broker = [(await with_timeout(anext(rows)))[-1] for _ in range(3)]
        self.assertEqual(((from_table["at"], from_table["d38"]), from_broker), (typed, ROWS[0]))
        scanned = (await sc.Stream.scan(greeting["metadata_hint"]).read_all()).to_pylist()[0]
        self.assertEqual((scanned["at"], scanned["d38"]), typed)
        with self.assertRaisesRegex(TypeError, "date-time"):
            async with await sc.Stream.snapshot(greeting["metadata_hint"], as_of_offset=sc.LATEST, broker=uri) as snapshot:
                await snapshot.scan().read_all()

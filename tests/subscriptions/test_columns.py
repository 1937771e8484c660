"""The `columns` parameter: projected rows live, in replays and in every HTTP format."""

import http.client
import json

import pyarrow.ipc
import streamcast as sc

from subscriptions.filter_case import TRADES, FilterCase, record, trade
from support.broker import TIMEOUT_S, stream

COLUMNS = "price,data.symbol,id"
ENTRIES = "/v1/streams/t/entries"


def projected(n: int) -> dict:
    return {"price": trade(n)["price"], "data.symbol": trade(n)["data"]["symbol"], "id": n}


class Columns(FilterCase):
    async def test_live_and_replayed_frames_are_identical(self):
        for name in ("t", "any"):
            live, greeting = await self.attach(name, columns=COLUMNS)
            self.assertEqual(greeting["columns"], COLUMNS.split(","))
            self.insert(name, map(trade, range(1, 21)))
            frames = await self.frames(live, 20)
            self.assertEqual([list(json.loads(frame)[2].items()) for frame in frames], [list(projected(n).items()) for n in range(1, 21)])
            # Replays in quick succession are served from the page cache.
            for _ in range(2):
                self.assertEqual(await self.frames((await self.attach(name, offset=0, columns=COLUMNS))[0], 20), frames)
                self.assertEqual(await self.replay(name, 20), [trade(n) for n in range(1, 21)])
                self.assertEqual(await self.replay(name, 20, columns="id"), [{"id": n} for n in range(1, 21)])
            await self.offline("flush", name)
            self.assertEqual(await self.frames((await self.attach(name, offset=0, columns=COLUMNS))[0], 20), frames)

    async def test_greeting_describes_the_projected_rows(self):
        _, greeting = await self.attach("t", columns="data.symbol,price")
        price = {"type": ["number", "null"], "format": "double"}
        self.assertEqual(greeting["schema"], record(**{"data.symbol": "string", "price": price}))
        self.assertIsNone((await self.attach("any", columns="a"))[1]["schema"])
        self.assertNotIn("columns", (await self.attach("t"))[1])
        async with sc.connect(self.broker.uri("t", "?columns=id")) as official:
            self.insert("t", [trade(1)])
            self.assertEqual((await official.recv())[2], {"id": 1})

    async def test_filter_and_conflation_key_need_not_be_projected(self):
        query = {"columns": "id", "where": '{"price":{"lt":30}}', "conflate": "data.symbol"}
        live, _ = await self.attach("t", **query)
        self.insert("t", map(trade, range(1, 21)))
        expected = [{"id": 9}, {"id": 10}, {"id": 11}]
        self.assertEqual(await self.rows(live, 3), expected)
        self.assertEqual(await self.replay("t", 3, **query), expected)
        self.assertEqual(self.read("t", columns="id", where='{"price":{"gte":22,"lt":30}}'), expected)

    async def test_every_http_format_is_projected(self):
        self.insert("t", map(trade, range(1, 21)))
        expected = [projected(n) for n in range(1, 21)]
        # Reads near the head are served from the read cache.
        for _ in range(2):
            self.assertEqual(self.read("t", offset=1), [trade(n) for n in range(1, 21)])
            self.assertEqual(self.read("t", offset=1, columns=COLUMNS), expected)
        for query in {}, {"limit": 20}:
            lines = self.api.get(ENTRIES, {"Accept": "application/x-ndjson"}, columns=COLUMNS, **query).body.splitlines()
            self.assertEqual([json.loads(line)["entry"] for line in lines], expected)
            arrow = self.api.get(ENTRIES, {"Accept": "application/vnd.apache.arrow.stream"}, columns=COLUMNS, **query)
            table = pyarrow.ipc.open_stream(arrow.body).read_all().drop_columns(["litelink_offset", "streamcast_ts"])
            self.assertEqual((table.column_names, table.to_pylist()), (COLUMNS.split(","), expected))
        events = http.client.HTTPConnection("127.0.0.1", self.broker.port, timeout=TIMEOUT_S)
        self.addCleanup(events.close)
        events.request("GET", f"{ENTRIES}?offset=20&columns={COLUMNS}", headers={"Accept": "text/event-stream"})
        entries = (json.loads(line[6:])["entry"] for line in events.getresponse() if line.startswith(b"data: "))
        self.assertEqual(next(entries), projected(20))
        self.insert("t", [trade(21)])
        self.assertEqual(next(entries), projected(21))

    async def test_column_that_a_migration_added_is_null_in_earlier_rows(self):
        self.insert("t", [trade(1)])
        await self.migrate("t", record(note={"type": ["string", "null"]}, **TRADES["properties"]))
        self.insert("t", [trade(2) | {"note": "new"}])
        expected = [{"id": 1, "note": None}, {"id": 2, "note": "new"}]
        self.assertEqual(await self.replay("t", 2, columns="id,note"), expected)
        self.assertEqual(self.read("t", columns="id,note"), expected)
        arrow = self.api.get(ENTRIES, {"Accept": "application/vnd.apache.arrow.stream"}, columns="id,note")
        self.assertEqual(pyarrow.ipc.open_stream(arrow.body).read_all().select(["id", "note"]).to_pylist(), expected)

    async def test_projection_larger_than_its_rows_spans_pages(self):
        name = "x" * 8_000
        self.insert("any", ({"id": n} for n in range(1_000)))
        expected = [{"id": n, name: None} for n in range(1_000)]
        self.assertEqual(await self.replay("any", 1_000, columns=f"id,{name}"), expected)
        found = []
        while len(found) < 1_000:
            found += self.read("any", offset=len(found) + 1, columns=f"id,{name}")
        self.assertEqual(found, expected)

    async def test_invalid_list_is_refused(self):
        for columns, detail in [("id,nope", 'columns: the stream has no column "nope"'), ("id,id", "distinct"), ("", "distinct")]:
            self.assertIn(detail, await self.refusal("t", columns=columns))
            answer = self.api.read("t", columns=columns)
            self.assertEqual(answer.status, 400)
            self.assertIn(detail, answer.json["error"]["message"])
        self.assertEqual(await self.refusal("t", publish="", columns="id"), "publish cannot be combined with columns")


class SubscribeCommand(FilterCase):
    streams = (stream("t", TRADES, max_replay=10),)

    async def test_rows_beyond_the_replay_limit_are_projected_too(self):
        self.insert("t", map(trade, range(1, 31)))
        rows, notes = self.subscribe(self.broker.uri("t"), 30, "--columns", COLUMNS)
        self.assertIn("over HTTP", notes)
        self.assertEqual(rows, [projected(n) for n in range(1, 31)])
        # The client cannot conflate by a key that it does not receive, and must not drop rows instead.
        rows, _ = self.subscribe(self.broker.uri("t", "?conflate=data.symbol&columns=id"), 30)
        self.assertEqual(rows, [{"id": n} for n in range(1, 31)])

"""`format=arrow`: Arrow IPC for replay, live rows and publishing."""

import asyncio
import datetime
import decimal
import io
import json
import signal
import subprocess
import time

import polars
import pyarrow as pa
import websockets

from subscriptions.filter_case import TRADES, FilterCase, record, trade
from support.broker import ADAPTER, TIMEOUT_S, Closed, stream, wait_for_metric, with_timeout

OFFSET, STAMP = "litelink_offset", "streamcast_ts"
MEDIA_TYPE = "application/vnd.apache.arrow.stream"
TEXT = record(id="integer", text="string")
NESTED = record(id="integer", tags={"type": "array", "items": {"type": "string"}}, note={"type": ["string", "null"]})


def read(message: bytes) -> pa.Table:
    return pa.ipc.open_stream(message).read_all()


def write(table: pa.Table, seq=None, **options) -> bytes:
    table = table if seq is None else table.replace_schema_metadata({"streamcast.seq": str(seq)})
    sink = io.BytesIO()
    with pa.ipc.new_stream(sink, table.schema, options=pa.ipc.IpcWriteOptions(**options)) as writer:
        writer.write_table(table, max_chunksize=2)
    return sink.getvalue()


def typed(n: int) -> dict:
    """`trade(n)` as pyarrow returns it."""
    return trade(n) | {"size": decimal.Decimal(trade(n)["size"]), "at": datetime.datetime.fromisoformat(trade(n)["at"])}


def rfc3339(us: int) -> str:
    return (datetime.datetime(1970, 1, 1) + datetime.timedelta(microseconds=us)).isoformat() + "Z"


def values(table: pa.Table) -> list[dict]:
    return table.drop_columns([OFFSET, STAMP]).to_pylist()


class ArrowCase(FilterCase):
    async def arrow(self, name: str, **query):
        peer, greeting = await self.attach(name, format="arrow", **query)
        self.assertEqual(greeting["format"], "arrow")
        return peer

    async def table(self, peer, rows: int) -> pa.Table:
        tables = []
        while sum(map(len, tables)) < rows:
            tables.append(read(await with_timeout(peer.first())))
        return pa.concat_tables(tables)

    async def table_through(self, peer, last: int) -> pa.Table:
        tables = [await self.table(peer, 1)]
        while tables[-1][OFFSET][-1].as_py() < last:
            tables.append(await self.table(peer, 1))
        return pa.concat_tables(tables)

    def download(self, name: str, **query) -> pa.Table:
        answer = self.api.read(name, format="arrow", **query)
        self.assertEqual((answer.status, answer.headers["content-type"]), (200, MEDIA_TYPE), answer.body[:200])
        return read(answer.body)

    def erase(self, name: str, ids: list[int]) -> None:
        self.assertEqual(self.api.erase(name, where={"id": ids}).status, 200)


class Subscribing(ArrowCase):
    settings = {"max_backlog_bytes": 2 << 20, "compression": True}
    streams = (
        stream("t", TRADES),
        stream("sorted", NESTED, sort_by=["note"]),
        stream("text", TEXT, slow="replay"),
        stream("live", TEXT, durable=False),
    )

    async def test_live_journal_and_parquet_rows_are_equal(self):
        queries = [{}, {"columns": "size,id"}, {"columns": "id,data.symbol"}, {"where": '{"price":{"gte":25}}'}]
        peers = [await self.arrow("t", **query) for query in queries]
        self.insert("t", map(trade, range(1, 21)))
        live = [await self.table_through(peer, 20) for peer in peers]
        self.assertEqual(live[0].column_names, [OFFSET, *TRADES["properties"], STAMP])
        self.assertEqual(values(live[0]), [typed(n) for n in range(1, 21)])
        self.assertEqual(values(live[1]), [{"size": typed(n)["size"], "id": n} for n in range(1, 21)])
        self.assertEqual(live[2]["data.symbol"].to_pylist(), [trade(n)["data"]["symbol"] for n in range(1, 21)])
        self.assertEqual(live[3][OFFSET].to_pylist(), [n for n in range(10, 21) if n != 14])
        frames = await self.frames((await self.attach("t", offset=0))[0], 20)
        self.assertEqual(live[0][STAMP].to_pylist(), [json.loads(frame)[1] for frame in frames])
        for is_flushed in (False, True):
            if is_flushed:
                await self.offline("flush", "t")
            for query, expected in zip(queries, live):
                self.assertEqual(await self.table_through(await self.arrow("t", offset=0, **query), 20), expected)
                self.assertEqual(self.download("t", **query), expected)
                self.assertEqual(self.download("t", limit=3, **query), expected[:3])

    async def test_sorted_files_with_erased_rows_are_replayed_in_offset_order(self):
        rows = [{"id": n, "tags": ["x" * 20] * (n % 4), "note": str(n * 7919 % 1000)} for n in range(1, 12_001)]
        for start in range(0, len(rows), 1_000):
            self.insert("sorted", rows[start : start + 1_000])
        await self.offline("flush", "sorted")
        erased = [1, 2, 4_096, 4_097, 9_000]
        self.erase("sorted", erased)
        self.insert("sorted", rows[-1:])
        expected = [row for row in rows if row["id"] not in erased] + rows[-1:]
        for offset, skipped in (0, 0), (5_001, 4_996):
            self.assertEqual(values(await self.table(await self.arrow("sorted", offset=offset), len(expected) - skipped)), expected[skipped:])
            self.assertEqual(values(self.download("sorted", offset=offset)), expected[skipped:])

    async def test_replay_joins_live_rows_and_messages_suit_a_default_client(self):
        def insert(batch: int) -> None:
            self.insert("text", ({"id": batch * 100 + n, "text": "x" * 15_000} for n in range(1, 101)))

        insert(0)
        async with websockets.connect(self.broker.uri("text", "?format=arrow&offset=0"), max_queue=1) as socket:
            self.assertIsInstance(await socket.recv(), str)
            # The client reads nothing meanwhile, so it exceeds its backlog and falls back to replay.
            for batch in range(1, 12):
                insert(batch)
            await wait_for_metric(self.broker, "streamcast_demoted_subscribers_total", lambda count: count > 0)
            self.erase("text", [1_100])
            ids = []
            while ids[-1:] != [1_200]:
                ids += read(await with_timeout(socket.recv()))["id"].to_pylist()
            self.assertEqual(ids, [n for n in range(1, 1_201) if n != 1_100])
            insert(12)
            while ids[-1] != 1_300:
                ids += read(await with_timeout(socket.recv()))["id"].to_pylist()
            self.assertEqual(ids[-101:], list(range(1_200, 1_301)))

    async def test_equal_subscriptions_share_a_feed(self):
        peers = [await self.arrow("t") for _ in range(5)]
        plain, _ = await self.attach("t")
        self.insert("t", [trade(1)])
        self.assertEqual(len({await with_timeout(peer.first()) for peer in peers}), 1)
        self.assertEqual(await self.rows(plain, 1), [trade(1)])
        await wait_for_metric(self.broker, "streamcast_feeds", lambda feeds: feeds == 2)

    async def test_conflation_and_ranges(self):
        live = await self.arrow("t", conflate="data.symbol", columns="id")
        self.insert("t", map(trade, range(1, 21)))
        self.assertEqual((await self.table(live, 3))["id"].to_pylist(), [18, 19, 20])
        for query in {"offset": 0, "conflate": "data.symbol"}, {"last": 3}:
            self.assertEqual(values(await self.table(await self.arrow("t", **query), 3)), [typed(n) for n in (18, 19, 20)])
        self.assertEqual(self.api.call("PATCH", "/v1/streams/any", {"key": ["k"]}).status, 200)
        self.insert("any", [{"k": 1}, {"k": 2}, {"k": 1}])
        self.assertEqual((await self.table(await self.arrow("any", snapshot="latest"), 2))[OFFSET].to_pylist(), [2, 3])

    async def until_closed(self, peer) -> pa.Table:
        tables = []
        with self.assertRaises(Closed) as closed:
            while True:
                tables.append(await self.table(peer, 1))
        self.assertEqual(closed.exception.code, 1000)
        return pa.concat_tables(tables)

    async def test_ranges_combine_with_filters_and_projections(self):
        for first in 1, 11, 21:
            self.insert("t", map(trade, range(first, first + 10)))
        whole = self.download("t")
        second, third = (rfc3339(whole[STAMP][at].as_py()) for at in (10, 20))
        eth = '{"data.symbol":"ETH-USD"}'
        cases = [
            ({"offset": 0, "until": "now"}, range(1, 31)),
            ({"since": second, "until": third}, range(11, 21)),
            ({"since": second, "until": third, "where": eth}, [13, 16, 19]),
            ({"last": 4, "until": "now"}, range(27, 31)),
            ({"last": 2, "until": "now", "where": eth}, [25, 28]),
        ]
        for is_flushed in False, True:
            if is_flushed:
                await self.offline("flush", "t")
            for query, offsets in cases:
                expected = whole.take([offset - 1 for offset in offsets])
                for columns, table in ({}, expected), ({"columns": "size"}, expected.select([OFFSET, "size", STAMP])):
                    self.assertEqual(await self.until_closed(await self.arrow("t", **query, **columns)), table, query)
                    self.assertEqual(self.download("t", **query, **columns), table, query)
            conflated = await self.arrow("t", since=second, until=third, conflate="data.symbol")
            self.assertEqual(await self.until_closed(conflated), whole[17:20])

    async def test_live_rows_end_at_a_future_time(self):
        self.insert("t", [trade(1)])
        until_us = time.time_ns() // 1_000 + 1_000_000
        peer = await self.arrow("t", offset=0, until=rfc3339(until_us))
        while time.time_ns() // 1_000 < until_us + 100_000:
            self.insert("t", [trade(2)])
            await asyncio.sleep(0.02)
        whole = self.download("t")
        self.assertEqual(await self.until_closed(peer), whole[: sum(stamp < until_us for stamp in whole[STAMP].to_pylist())])

    async def test_snapshot_of_several_pages_has_only_the_latest_rows_and_goes_on_live(self):
        self.assertEqual(self.api.call("PATCH", "/v1/streams/any", {"key": ["k"]}).status, 200)
        for first in range(0, 12_000, 1_000):
            self.insert("any", ({"k": k, "v": v} for k in range(first, first + 500) for v in (0, 1)))
            self.insert("any", ({"k": k, "v": v} for k in range(first + 500, first + 1_000) for v in (0, 1)))
        latest = list(range(2, 24_001, 2))
        self.assertEqual(self.download("any", snapshot="latest")[OFFSET].to_pylist(), latest)
        peer = await self.arrow("any", snapshot="latest")
        query = {"snapshot": "latest", "where": '{"k":[3,5]}', "columns": "k"}
        selected = await self.arrow("any", **query)
        self.assertEqual(self.download("any", **query)[1].to_pylist(), ['{"k":3}', '{"k":5}'])
        self.insert("any", [{"k": 3, "v": 2}])
        self.assertEqual((await self.table_through(peer, 24_001))[OFFSET].to_pylist(), [*latest, 24_001])
        self.assertEqual((await self.table(selected, 3))[1].to_pylist(), ['{"k":3}', '{"k":5}', '{"k":3}'])

    async def test_schemaless_and_live_only_streams(self):
        self.insert("any", [{"a": [1], "b": 2}])
        for query, text in ({}, '{"a":[1],"b":2}'), ({"columns": "b"}, '{"b":2}'):
            table = await self.table(await self.arrow("any", offset=0, **query), 1)
            self.assertEqual((table.num_columns, table[1].to_pylist()), (3, [text]))
            self.assertEqual(self.download("any", **query), table)
        peer = await self.arrow("live")
        await self.broker.publish("live", '{"id":1,"text":"a"}')
        table = await self.table(peer, 1)
        self.assertEqual((table[OFFSET].to_pylist(), values(table)), ([None], [{"id": 1, "text": "a"}]))

    async def test_rows_from_before_a_migration_have_the_current_columns_or_are_refused(self):
        self.insert("text", [{"id": 1, "text": "dropped"}])
        await self.migrate("text", record(note={"type": ["string", "null"]}, id="integer"))
        self.insert("text", [{"id": 2, "note": "new"}])
        for query in {}, {"where": '{"id":[1,2]}'}:
            table = await self.table(await self.arrow("text", offset=0, **query), 2)
            self.assertEqual(values(table), [{"note": None, "id": 1}, {"note": "new", "id": 2}])
        await self.migrate("text", record(id="integer", size="integer"))
        self.assertIn("below offset 3", await self.refusal("text", format="arrow", offset=2))
        await self.arrow("text", offset=3)

    async def test_unknown_format_is_refused(self):
        self.assertEqual(await self.refusal("t", format="csv"), "format must be json or arrow")
        self.assertEqual(self.api.read("t", format="csv").status, 400)
        self.assertNotIn("format", (await self.attach("t", format="json"))[1])


class Publishing(ArrowCase):
    streams = (stream("t", TRADES, exactly_once=True), stream("text", TEXT), stream("live", TEXT, durable=False))

    async def send(self, name: str, *messages, query: str = "") -> list[dict]:
        async with websockets.connect(self.broker.uri(name, "?publish&format=arrow" + query)) as socket:
            self.assertEqual(json.loads(await socket.recv())["format"], "arrow")
            for message in messages:
                await socket.send(message)
            return [json.loads(await with_timeout(socket.recv())) for _ in messages]

    async def test_published_rows_equal_their_json(self):
        table = pa.Table.from_pylist([typed(n) for n in range(1, 8)])
        from_polars = polars.from_arrow(table).write_ipc_stream(None).getvalue()
        replies = await self.send("t", write(table), write(table.select(table.column_names[::-1])), from_polars)
        self.assertEqual(replies, [{"ok": list(range(first, first + 7))} for first in (1, 8, 15)])
        answer = self.api.call("POST", "/v1/streams/t/entries", write(table), {"Content-Type": MEDIA_TYPE})
        self.assertEqual((answer.status, answer.json["offset"], answer.json["inserted"]), (200, 22, 7))
        self.assertEqual(await self.replay("t", 28), [trade(n) for n in range(1, 8)] * 4)

    async def test_invalid_message_changes_nothing(self):
        good = pa.table({"id": [1, 2, 3], "text": ["a", "b", "c"]})
        cases = [
            (write(good.set_column(0, "id", [[1.0, 2.0, 2.5]])), "rejected", 'row 2: column "id"'),
            (write(good.set_column(1, "text", [["a", None, "c"]])), "rejected", 'row 1: column "text"'),
            (write(good.select(["id"])), "rejected", '"text" is missing'),
            (write(good.append_column("extra", [[1, 2, 3]])), "rejected", 'no column "extra"'),
            (write(good[:0]), "bad_frame", "no rows"),
            (write(good, compression="zstd"), "bad_frame", "compression"),
            (write(good)[:-20], "bad_frame", "truncated"),
            (write(good, seq=1), "bad_frame", "streamcast.seq"),
            ('{"id":1,"text":"a"}', "bad_frame", "Arrow"),
        ]
        *replies, last = await self.send("text", *(message for message, _, _ in cases), write(good))
        for (message, error, detail), reply in zip(cases, replies):
            self.assertEqual(reply["error"], error, reply)
            self.assertIn(detail, reply["detail"])
            answer = self.api.call("POST", "/v1/streams/text/entries", message, {"Content-Type": MEDIA_TYPE})
            self.assertEqual(answer.status, 422 if error == "rejected" else 400, detail)
        self.assertEqual((last, self.read("text")), ({"ok": [1, 2, 3]}, good.to_pylist()))

    async def test_exactly_once(self):
        def message(first: int, end: int) -> bytes:
            return write(pa.Table.from_pylist([typed(n) for n in range(first, end)]), seq=first)

        unnumbered = write(pa.Table.from_pylist([typed(1)]))
        replies = await self.send("t", message(1, 4), message(2, 6), message(9, 10), unnumbered, query="&publisher=p")
        self.assertEqual([reply.get("ok") or reply["error"] for reply in replies], [[1, 2, 3], [2, 3, 4, 5], "gap", "bad_frame"])
        self.assertEqual(self.read("t"), [trade(n) for n in range(1, 6)])

    async def test_validators_schemaless_and_live_only_streams(self):
        self.api.create("checked", validator="entry.n > 0")
        column = self.download("checked").column_names[1]
        replies = await self.send("checked", *(write(pa.table({column: rows})) for rows in (['{"n": 1}', '{"n":0}'], ["[]"], ['{"n": 2}'])))
        self.assertEqual([reply.get("ok") or reply["error"] for reply in replies], ["rejected", "rejected", [1]])
        self.assertEqual(self.read("checked"), [{"n": 2}])
        peer, _ = await self.attach("live")
        await self.send("live", write(pa.table({"id": [1], "text": ["a"]})))
        self.assertEqual(await self.rows(peer, 1), [{"id": 1, "text": "a"}])


class Commands(ArrowCase):
    streams = (stream("t", TRADES, max_replay=10, exactly_once=True),)

    def command(self, *args) -> list:
        return [ADAPTER.program(), "subscribe", self.broker.uri("t"), "--format", "arrow", *map(str, args)]

    def subscribe(self, *args) -> pa.Table:
        done = subprocess.run(self.command(*args), capture_output=True, timeout=TIMEOUT_S)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertTrue(done.stdout.endswith(b"\xff\xff\xff\xff\0\0\0\0"))
        return read(done.stdout)

    async def test_cursor_resumes_inside_a_batch_and_beyond_the_replay_limit(self):
        self.insert("t", map(trade, range(1, 31)))
        cursor = self.broker.home / "cursor"
        tables = [self.subscribe("--offset", "earliest", "--cursor", cursor, "--limit", limit) for limit in (22, 3, 5)]
        self.assertEqual(list(map(len, tables)), [22, 3, 5])
        self.assertEqual(pa.concat_tables(tables), self.download("t"))
        self.assertEqual(self.subscribe("--offset", 1, "--limit", 30, "--columns", "id,data.symbol"), self.download("t", columns="id,data.symbol"))
        self.assertEqual(self.subscribe("--last", 4, "--until", "now"), self.download("t")[26:])
        self.assertEqual(self.subscribe("--last", 0, "--until", "now"), self.download("t")[:0])

    async def test_earlier_rows_get_the_current_columns_and_a_later_migration_ends_the_output(self):
        self.insert("t", [trade(1)])
        await self.migrate("t", record(note={"type": ["string", "null"]}, id="integer"))
        process = subprocess.Popen(self.command("--offset", "earliest", "--quiet"), stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        self.enterContext(process)
        self.addCleanup(process.kill)
        reader = await with_timeout(asyncio.to_thread(pa.ipc.open_stream, process.stdout))
        batch = await with_timeout(asyncio.to_thread(reader.read_next_batch))
        self.assertEqual(values(pa.Table.from_batches([batch])), [{"note": None, "id": 1}])
        await self.migrate("t", record(id="integer"))
        self.assertEqual(process.wait(TIMEOUT_S), 1)
        self.assertIn(b"columns changed", process.stderr.read())

    async def test_output_is_one_stream_across_a_restart(self):
        self.insert("t", map(trade, range(1, 4)))
        process = subprocess.Popen(self.command("--offset", "earliest", "--quiet"), stdout=subprocess.PIPE)
        self.enterContext(process)
        self.addCleanup(process.kill)
        reader = await with_timeout(asyncio.to_thread(pa.ipc.open_stream, process.stdout))
        first = await with_timeout(asyncio.to_thread(reader.read_next_batch))
        await self.broker.restart()
        self.api.close()
        self.insert("t", map(trade, range(4, 7)))
        second = await with_timeout(asyncio.to_thread(reader.read_next_batch))
        process.send_signal(signal.SIGINT)
        self.assertEqual((len(reader.read_all()), process.wait(TIMEOUT_S)), (0, 0))
        self.assertEqual(values(pa.Table.from_batches([first, second])), [typed(n) for n in range(1, 7)])

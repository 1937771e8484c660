"""`max_row_bytes`: a row that a default subscriber could not receive is refused on every publish path."""

import io
import json
import subprocess

import pyarrow as pa
import pyarrow.parquet
import websockets

from support.batch_api_client import Api
from support.broker import ADAPTER, TIMEOUT_S, AsyncTestCase, Broker, stream, with_timeout

LIMIT = 1 << 20
ENVELOPE_BYTES = 42
SCHEMA = {"type": "object", "properties": {"s": {"type": "string"}, "omitted": {"type": ["string", "null"]}}, "required": ["s"]}
#: The longest `s` that is accepted. The omitted column counts, because subscribers receive it.
LONGEST = "x" * (LIMIT - ENVELOPE_BYTES - len('{"s":"","omitted":null}'))
#: Control characters, which take six bytes each in a frame.
ESCAPED = "\x01" * (LIMIT // 6)


def arrow(*texts: str) -> bytes:
    table, sink = pa.table({"s": texts}), io.BytesIO()
    with pa.ipc.new_stream(sink, table.schema) as writer:
        writer.write_table(table)
    return sink.getvalue()


class RowSize(AsyncTestCase):
    async def test_default_client_receives_the_largest_row_and_a_larger_one_is_rejected(self):
        async with Broker(stream("r", SCHEMA), stream("live", SCHEMA, durable=False)) as broker:
            for name in "r", "live":
                async with websockets.connect(broker.uri(name), open_timeout=TIMEOUT_S, max_size=LIMIT) as subscriber:
                    await subscriber.recv()
                    replies = await broker.publish(name, *map(json.dumps, ([{"s": ""}, {"s": LONGEST + "x"}], {"s": LONGEST})))
                    self.assertEqual([reply.get("error") for reply in replies], ["rejected", None])
                    self.assertRegex(replies[0]["detail"], "row 1: .* max_row_bytes")
                    self.assertEqual(json.loads(await with_timeout(subscriber.recv()))[2]["s"], LONGEST)

    async def test_arrow_and_http_rows_are_rejected_unless_the_limit_is_raised(self):
        for settings, error, status in ({}, "rejected", 422), ({"max_row_bytes": "2MiB"}, None, 200):
            async with Broker(stream("r", SCHEMA), **settings) as broker:
                async with websockets.connect(broker.uri("r", "?publish&format=arrow"), open_timeout=TIMEOUT_S) as publisher:
                    await publisher.recv()
                    await publisher.send(arrow(ESCAPED))
                    self.assertEqual(json.loads(await with_timeout(publisher.recv())).get("error"), error)
                api = Api(broker.port)
                self.addCleanup(api.close)
                self.assertEqual(api.insert("r", [{"s": LONGEST + "x"}]).status, status)
                as_arrow = {"Content-Type": "application/vnd.apache.arrow.stream"}
                self.assertEqual(api.call("POST", "/v1/streams/r/entries", arrow(LONGEST + "x"), as_arrow).status, status)
                self.assertEqual(len(await broker.log_of("r")), 0 if error else 3)

    async def test_ingest_loads_nothing_from_a_file_with_an_oversized_row(self):
        async with Broker(stream("r", SCHEMA)) as broker:
            pa.parquet.write_table(pa.table({"s": ["a", ESCAPED]}), broker.home / "large.parquet")
            (broker.home / "large.csv").write_text(f"s\na\n{LONGEST}x\n")
            (broker.home / "large.ndjson").write_text(f'{{"s":"a"}}\n{{"s":"{LONGEST}x"}}\n')
            (broker.home / "largest.csv").write_text(f"s\n{LONGEST}\n")
            for is_online in True, False:
                await (broker.ready() if is_online else broker.stop())
                for name in "large.parquet", "large.csv", "large.ndjson":
                    command = [ADAPTER.program(), "ingest", "r", broker.home / name, "--root", broker.root]
                    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
                    self.assertNotEqual(done.returncode, 0)
                    self.assertIn("max_row_bytes", done.stderr)
                broker.tool("ingest", "r", broker.home / "largest.csv", "--again")
            await broker.start()
            self.assertEqual([row["s"] for _, _, row in await broker.log_of("r")], [LONGEST] * 2)

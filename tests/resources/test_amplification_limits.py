"""Amplification limits: small rows, filters and schemas that would need a lot of memory or CPU time."""

import asyncio
import json
import re
import urllib.parse
import urllib.request
from pathlib import Path

import pyarrow.ipc

from support.broker import TIMEOUT_S, AsyncTestCase, Broker, Closed, http, stream

NUMBER = {"type": ["integer", "null"]}
MEBIBYTE = {"type": ["string", "null"], "contentEncoding": "base64", "format": f"bytes{1 << 20}"}


def of(**columns) -> dict:
    return {"type": "object", "properties": columns, "required": []}


def many(count: int, kind: dict) -> dict:
    return of(**{f"column{number}": kind for number in range(count)})


def peak_bytes(broker: Broker) -> int:
    return int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{broker.process.pid}/status").read_text())[1]) << 10


async def post(broker: Broker, path: str, **body):
    return await http(broker.port, "POST", f"/v1/streams{path}", body=json.dumps(body).encode())


class AmplificationLimits(AsyncTestCase):
    async def test_nulls_in_a_fixed_width_list_count_at_full_width(self):
        async with Broker(stream("r", of(l={"type": ["array", "null"], "items": MEBIBYTE}))) as broker:
            few, more = await broker.publish("r", *(json.dumps({"l": [None] * count}) for count in (15, 17)))
            self.assertEqual((few, more.get("error")), ({"ok": [1]}, "rejected"))

    async def test_arrow_record_batches_are_split_by_decoded_size(self):
        async with Broker(stream("r", of(b=MEBIBYTE))) as broker:
            await broker.publish("r", json.dumps([{}] * 20))
            accept = {"Accept": "application/vnd.apache.arrow.stream"}
            for query in "", "?limit=20":
                request = urllib.request.Request(f"http://127.0.0.1:{broker.port}/v1/streams/r/entries{query}", headers=accept)
                with urllib.request.urlopen(request, timeout=TIMEOUT_S) as answer:
                    found = [batch[0].to_pylist() for batch in pyarrow.ipc.open_stream(answer.read())]
                self.assertEqual(found, [[*range(1, 9)], [*range(9, 17)], [*range(17, 21)]])

    async def test_insert_that_expands_past_its_limit_gets_413_with_bounded_memory(self):
        async with Broker(stream("r", of(**{"n" * 100_000: NUMBER}))) as broker:
            self.assertEqual((await post(broker, "/r/entries", entries=[{}] * 10_000)).code, 413)
            self.assertLess(peak_bytes(broker), 400 << 20)

    async def test_backpressured_sparse_frames_are_stored_complete_and_in_order(self):
        async with Broker(stream("r", many(50, NUMBER), max_inbound=2, max_in_flight=3)) as broker:
            frames = [[json.dumps({"column0": client_id, "column1": n}) for n in range(100)] for client_id in range(4)]
            replies = await asyncio.gather(*(broker.publish("r", *texts) for texts in frames))
            log = await broker.log_of("r")
            for client_id, answers in enumerate(replies):
                stored = [(offset, row["column1"], len(row)) for offset, _, row in log if row["column0"] == client_id]
                self.assertEqual(stored, [(answer["ok"][0], n, 50) for n, answer in enumerate(answers)])

    async def test_oversized_filter_is_rejected(self):
        async with Broker(stream("r", None, durable=False)) as broker:
            for most, where in (2048, lambda count: dict.fromkeys(range(count))), (64, lambda count: {"n": [1e300] * count}):
                await broker.attach("r", "?where=" + urllib.parse.quote(json.dumps(where(most))))
                with self.assertRaisesRegex(Closed, f"4400.*{most}"):
                    await broker.attach("r", "?where=" + urllib.parse.quote(json.dumps(where(most + 1))))

    async def test_schema_with_excessive_widths_or_invalid_paths_is_rejected(self):
        nested = of(**{"n" * 50_000: many(100, NUMBER) | {"type": ["object", "null"]}})
        async with Broker() as broker:
            cut = of(s={"type": ["array", "null"], "items": {"type": "object", "properties": {"a\0": {"type": ["integer", "null"]}}}})
            for schema, args in (many(65, MEBIBYTE), "total column width"), (nested, "length of the field paths"), (cut, "contains NUL"):
                answer = await post(broker, "", name="r", schema=schema)
                self.assertEqual((answer.code, args in answer.text), (422, True), answer.text[:300])

    async def test_regular_expression_taken_from_an_entry_has_a_length_limit(self):
        async with Broker() as broker:
            await post(broker, "", name="r", validator="entry.s.matches(entry.s)")
            codes = [(await post(broker, "/r/entries", entries=[{"s": "a" * length}])).code for length in (512, 513)]
            self.assertEqual(codes, [200, 422])

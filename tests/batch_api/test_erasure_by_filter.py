"""Erasure by filter finds rows in the journal, in the Iceberg table and in finished logs."""

import base64
import json
import time

import streamcast

from batch_api.batch_api_case import ApiCase
from support.broker import TIMEOUT_S, A, stream

WIDER = A | {"properties": A["properties"] | {"more": {"type": ["string", "null"]}}}


class FilterErasureTests(ApiCase):
    streams = (stream("t", A, replay_published=False),)

    def insert(self, *names):
        entries = [{"id": self.next + i, "price": 1, "name": name} for i, name in enumerate(names)]
        self.assertEqual(self.api.insert("t", entries).status, 200)
        self.next += len(names)

    def erase(self, expected, **where):
        answer = self.api.erase("t", where=where)
        self.assertEqual((answer.status, answer.json.get("erased")), (200, expected), answer.body)

    async def in_tables(self, wanted) -> None:
        """Waits until the tables contain exactly the ids in `wanted`."""
        hint = f"file://{self.broker.root}/t/t.metadata/version-hint.text"
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            try:
                async with await streamcast.Stream.snapshot(hint, memory_cache=False) as snapshot:
                    found = sorted((await snapshot.scan(columns=["id"]).read_all())["id"].to_pylist())
            except streamcast.SnapshotUnavailable as changed:
                # The purge committed between reading the stream metadata and the table; the client asks for a retry.
                found = str(changed)
            if found == wanted or time.monotonic() > deadline:
                return self.assertEqual(found, wanted)

    async def test_filter_erases_rows_in_journal_table_and_finished_logs(self):
        self.next = 0
        self.insert("a", "b", "a", None)
        await self.offline("flush", "t", "--evict")
        self.insert("a", "b")
        # Rows 0 to 3 are only in the table and cannot be replayed.
        self.erase(3, name="a")
        self.erase(0, name="a")
        await self.offline("flush", "t")
        await self.in_tables([1, 3, 5])
        wider = self.broker.home / "wider.json"
        wider.write_text(json.dumps(WIDER))
        self.broker.config["streams"] = [stream("t", WIDER)]
        await self.offline("migrate", "t", "--schema", str(wider))
        self.insert("b", "c")
        self.assertEqual([entry["entry"]["id"] for entry in self.api.everything("t")], [1, 3, 5, 6, 7])
        # The finished log lacks this column, so it counts as null there.
        self.erase(1, more=None, id=[3, 99])
        self.erase(3, name="b")
        self.erase(0, name="b", more="x")
        await self.offline("flush", "t")
        await self.in_tables([7])
        self.assertEqual(self.api.get("/v1/streams/t").json["entryCount"], 1)
        # The remaining row is then only in the table, which this stream does not replay.
        await self.offline("flush", "t", "--evict")
        self.assertEqual(self.api.read("t").code, (410, "cursor_expired"))
        self.erase(1, name="c")
        await self.offline("flush", "t")
        await self.in_tables([])


def hashes(encoding: str) -> dict:
    return {"type": "object", "properties": {"h": {"type": "string", "contentEncoding": encoding}}, "required": ["h"]}


class StreamLifecycleErasureTests(ApiCase):
    async def migrate(self, schema: dict) -> None:
        (self.broker.home / "next.json").write_text(json.dumps(schema))
        await self.offline("migrate", "t", "--schema", str(self.broker.home / "next.json"))

    def insert(self, *texts: str) -> None:
        self.assertEqual(self.api.insert("t", [{"h": text} for text in texts]).status, 200)

    async def test_filter_matches_bytes_across_encoding_migrations(self):
        self.api.create("t")
        self.insert("DEADBEEF", "deadbeef", "00")
        await self.migrate(hashes("base16"))
        self.insert("deadbeef", "11112222", "0102")
        self.assertEqual(self.api.erase("t", where={"h": "deadbeef"}).json["erased"], 3)
        await self.migrate(hashes("base64"))
        self.insert("AQI=")
        # This text is also valid base64, but decodes to different bytes.
        self.assertEqual(self.api.erase("t", where={"h": "11112222"}).json["erased"], 0)
        self.assertEqual(self.api.erase("t", where={"h": "AQI="}).json["erased"], 2)

    async def test_multi_value_filter_matches_when_encodings_sort_differently(self):
        values = [bytes([first, 1, 2]) for first in range(0, 256, 8)]
        self.api.create("t", schema=hashes("base16"))
        self.insert(*(value.hex() for value in values))
        await self.migrate(hashes("base64"))
        texts = [base64.b64encode(value).decode() for value in values]
        self.assertEqual(self.api.erase("t", where={"h": texts[1:]}).json["erased"], len(values) - 1)

    async def test_entry_count_after_restore_ignores_holes_below_retention_floor(self):
        self.api.create("t", schema=hashes("base16"))
        self.insert(*["00"] * 8, "01")
        self.assertEqual(self.api.erase("t", where={"h": "00"}).json["erased"], 8)
        await self.migrate(hashes("base64"))
        self.api.close()
        await self.broker.stop()
        self.broker.tool("retain", "t", "--max-age", "1s", "--yes")
        time.sleep(1.1)
        self.broker.tool("maintain")
        self.broker.tool("retain", "t", "--max-age", "none")
        lost, self.broker.root = self.broker.root, self.broker.home / "new"
        self.broker.tool("restore", "t", "--published", f"file://{lost}")
        await self.broker.start()
        self.insert("AQI=", "AQI=")
        self.assertEqual(self.api.get("/v1/streams/t").json["entryCount"], 2)

    async def test_create_is_refused_when_table_path_contains_uri_delimiter(self):
        self.api.close()
        await self.broker.stop()
        self.broker.root = self.broker.home / "job#1"
        await self.broker.start()
        self.assertGreaterEqual(self.api.create("t").status, 500)
        self.assertRegex(self.broker.log_path.read_text(), r"job#1.*\[invalid_published_location\]")
        self.assertEqual(self.api.get("/v1/streams/t").status, 404)

"""The batch API at its limits, with another process reading the journal, and with corrupt journal batches."""

import asyncio
import json
import os
import random
import re
import sqlite3
import subprocess
import time
from contextlib import closing, suppress
from http.client import IncompleteRead
from pathlib import Path
from unittest import mock
from urllib.request import urlopen

from batch_api.batch_api_case import ApiCase
from support.batch_api_client import ENTRIES, Api, in_thread, until
from support.broker import Closed, metrics
from support.stored import query

MAX_ERASED = 100_000
#: Including the reserve for streams with few receipts.
MAX_RECEIPTS = 6_000_000
TOO_LARGE, TOO_MANY, UNAVAILABLE = (413, "request_too_large"), (429, "too_many_requests"), (503, "unavailable")


class BatchLimitTests(ApiCase):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.api.create("s")
        self.journal = self.broker.root / "journal.db"

    async def change_journal(self, script: str) -> None:
        self.api.close()
        self.assertEqual(await self.broker.stop(), 0)
        with closing(sqlite3.connect(self.journal)) as journal:
            journal.executescript(script)
        await self.broker.start()

    def has(self, text: str) -> bool:
        """Searches the data root in a subprocess: closing the journal file in this process would release its SQLite locks."""
        return subprocess.run(["grep", "-rqF", text, self.broker.root]).returncode == 0

    def purged_at(self):
        return self.api.get("/v1/streams/s/erasures").json["erasures"][0]["purgedAt"]

    def read_by(self, name: str) -> int:
        """Returns the bytes read by threads whose name starts with `name`. Waits for them, since a thread sets its name when it first
        runs.
        """

        def counts():
            for thread in Path(f"/proc/{self.broker.process.pid}/task").iterdir():
                with suppress(FileNotFoundError, ProcessLookupError):
                    if (thread / "comm").read_text().startswith(name):
                        yield int(re.search(r"rchar: (\d+)", (thread / "io").read_text())[1])

        return sum(until(lambda: list(counts())))

    def unpurged_s(self) -> float:
        return metrics(self.api.get("/metrics").body.decode())["streamcast_unpurged_seconds"]

    async def test_oversized_erasure_erases_nothing_and_does_not_consume_key(self):
        api = self.api
        api.insert("s", [{"a": 1, "b": 1}] * MAX_ERASED, returnEntryIds=False)
        last = api.insert("s", [{"a": 1}]).json["entries"][0]["id"]
        self.assertEqual(api.erase("s", entryIds=[last] * (MAX_ERASED + 1), idempotencyKey="k").code, TOO_LARGE)
        self.assertEqual(api.erase("s", where={"a": 1}, idempotencyKey="k").code, TOO_LARGE)
        self.assertRegex(self.broker.log_path.read_text(), "erasure failed after it started.*request_too_large")
        self.assertEqual(api.erase("s", where={"a": 1}, entryIds=[last]).code, (400, "invalid_request"))
        self.assertEqual(api.erase("s", where={"b": 1}, idempotencyKey="k").json["erased"], MAX_ERASED)
        self.assertEqual([one["id"] for one in api.everything("s")], [last])

    async def test_concurrent_retries_of_erasure_scan_once(self):
        self.api.insert("s", [{"a": 1}] * 50_000 + [{"a": 2}, {"a": 3}], returnEntryIds=False)

        def erase(value: int) -> bool:
            with closing(Api(self.broker.port)) as api:
                return api.erase("s", where={"a": value}, idempotencyKey=str(value)).json["duplicate"]

        async def pages() -> float:
            return (await self.broker.metrics())["streamcast_replay_pages_total"]

        await in_thread(erase, 2)
        once = await pages()
        self.assertEqual(sorted(await asyncio.gather(*(in_thread(erase, 3) for _ in range(4)))), [False, True, True, True])
        self.assertLess(await pages(), 3 * once)

    async def test_idempotency_key_header_is_rejected(self):
        for path, body in ("entries", {"entries": [{"a": 1}]}), ("erasures", {"where": {"a": 1}}):
            self.assertEqual(self.api.call("POST", f"/v1/streams/s/{path}", body, {"Idempotency-Key": "k"}).code, (400, "invalid_request"))
        self.assertIsNone(self.api.get("/v1/streams/s").json["cursor"])

    async def test_new_idempotency_key_is_rejected_at_receipt_limit(self):
        api = self.api
        api.insert("s", [{"a": 1}], idempotencyKey="first")
        until(lambda: metrics(api.get("/metrics").body.decode())["streamcast_receipts"] == 1)
        # Millions of real receipts are slow to write. These synthetic ones are counted but never match or expire.
        await self.change_journal(f"""
            CREATE TABLE thousand AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1000) SELECT i FROM n;
            ALTER TABLE receipts RENAME TO kept;
            CREATE VIEW receipts AS SELECT * FROM kept UNION ALL
                SELECT 0, 0, '', x'', 0, 0, 0, {int(time.time() + 7 * 86400) * 10**6}
                FROM thousand a, thousand b, thousand c WHERE a.i <= {MAX_RECEIPTS // 10**6};
            CREATE TRIGGER written INSTEAD OF INSERT ON receipts BEGIN INSERT INTO kept VALUES
                (new.stream, new.operation, new.key, new.body_hash, new.first_offset, new.count, new.ts_us, new.kept_until_us); END;
            CREATE TRIGGER forgotten INSTEAD OF DELETE ON receipts BEGIN DELETE FROM kept WHERE key = old.key; END;""")
        self.assertEqual((await self.broker.metrics())["streamcast_receipts"], MAX_RECEIPTS + 1)
        self.assertEqual(api.insert("s", [{"a": 2}], idempotencyKey="new").code, TOO_MANY)
        self.assertTrue(api.insert("s", [{"a": 1}], idempotencyKey="first").json["duplicate"])
        self.assertEqual(api.insert("s", [{"a": 3}]).json["offset"], 2)
        self.assertEqual(api.erase("s", where={"a": 3}).json["erased"], 1)
        self.assertEqual(api.erase("s", where={"a": 1}, idempotencyKey="new").code, TOO_MANY)

    async def test_new_key_and_stream_deletion_do_not_scan_all_receipts(self):
        # Receipts of another stream, exceeding the writer's page cache. The first one has expired.
        await self.change_journal(f"""
            WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n LIMIT 50000)
            INSERT INTO receipts SELECT 0, 1, printf('%0400d', i), x'', 0, 0, 0, min(i, 1) * {int(time.time() + 86400) * 10**6} FROM n""")
        before = self.read_by("sc-writer")
        self.assertEqual(self.api.insert("s", [{"a": 1}], idempotencyKey="new").status, 200)
        with self.subTest("a new key"):
            self.assertLess(self.read_by("sc-writer") - before, 4 << 20)
        before = self.read_by("sc-writer")
        self.api.call("DELETE", "/v1/streams/s")
        await in_thread(until, lambda: query(self.journal, "SELECT 1 FROM sqlite_schema WHERE name GLOB 'batches_*'") == [])
        self.assertLess(self.read_by("sc-writer") - before, 4 << 20)
        self.assertEqual(query(self.journal, "SELECT count(*) FROM receipts"), [(49_999,)])

    async def test_purge_does_not_scan_already_purged_erasures(self):
        # Pad the rows so that they exceed the writer's page cache.
        await self.change_journal("""
            ALTER TABLE erasures ADD COLUMN filling BLOB;
            WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 50000)
            INSERT INTO erasures SELECT 1, i, 0, 1, 1, zeroblob(400) FROM n;
            INSERT INTO skipped VALUES (1, 1, 50001, 50000);
            UPDATE streams SET end_offset = 50001""")
        self.api.insert("s", [{"a": 1}, {"a": 2}])
        before = self.read_by("sc-writer")
        self.assertEqual(self.api.erase("s", where={"a": 1}).json["erased"], 1)
        await in_thread(until, self.purged_at)
        self.assertLess(self.read_by("sc-writer") - before, 4 << 20)

    async def test_stale_sqlite_statistics_do_not_cause_full_scan(self):
        self.api.insert("s", [{"a": 1}])
        await self.change_journal("""
            ANALYZE;
            WITH RECURSIVE n(i) AS (SELECT 2 UNION ALL SELECT i + 1 FROM n LIMIT 9999)
            INSERT INTO batches_1 SELECT i, 1, ts_us, NULL, printf('{"a":"%0400d"}', i) || char(10), NULL FROM n, batches_1""")
        before = self.read_by("sc-reader")
        self.assertEqual(self.api.read("s", offset=10_000).json["entries"][-1]["offset"], 10_000)
        self.assertLess(self.read_by("sc-reader") - before, 1 << 20)

    async def test_serde_raw_value_key_cannot_bypass_nesting_limit(self):
        opening, body = '{"$serde_json::private::RawValue":"', "1"
        for _ in range(300):
            body = "[" * 120 + opening + body.replace("\\", "\\u005c").replace('"', "\\u0022") + '"'
        body = opening + body.replace("\\", "\\u005c").replace('"', "\\u0022") + '"}'
        answer = self.api.call("POST", "/v1/streams", body)
        self.assertEqual(answer.code, (400, "invalid_request"))
        self.assertIn("reserved", answer.json["error"]["message"])
        row = {"$serde_json::private::RawValue": "1"}
        self.assertEqual(self.api.insert("s", [row]).status, 200)
        self.assertIn(json.dumps(row, separators=(",", ":")).encode(), self.api.read("s").body)

    async def test_error_and_list_responses_are_bounded_in_size(self):
        columns = {f"{number:03}" + "x" * 997: {"type": "string"} for number in range(200)}
        for name in "abcd":
            self.assertEqual(self.api.create(name, schema={"properties": columns, "required": list(columns)}).status, 201)
        for body, status, most in ({"entries": [{}] * 100}, 422, 250_000), ({"x" * 100_000: 1}, 400, 2_500):
            answer = self.api.call("POST", ENTRIES.format("a"), body)
            self.assertEqual(answer.status, status)
            self.assertLess(len(answer.body), most)
        first = self.api.get("/v1/streams").json
        pages = first, self.api.get("/v1/streams", after=first["next"]).json
        self.assertEqual([[stream["name"] for stream in page["streams"]] for page in pages], [["a", "b", "c"], ["d", "s"]])

    async def test_longest_validator_expressions_do_not_overflow_stack(self):
        with mock.patch.dict(os.environ, RUST_MIN_STACK="1000000"):
            await self.change_journal("")
        for source in "1" + "<1" * 2047, "[" * 2000 + "]" * 2000, "[-(" * 600 + "1" + ")]" * 600, "[" * 94 + "entry" + ".a" * 1950 + "]" * 94:
            self.assertEqual(self.api.create("v", validator=source).code, (400, "invalid_validator"))
        self.assertEqual(self.api.create("v", validator="entry" + ".size()" * 510).status, 201)
        refused = 'streamcast_http_answers_total{route="batches",status="422"}'
        self.assertEqual((await self.broker.metrics()).get(refused), 0, "the counter must be exported as 0 before its first increment")
        self.assertEqual(self.api.insert("v", [{}]).code, (422, "validation_failed"))
        self.assertEqual((await self.broker.metrics())[refused], 1)

    async def test_purge_waits_for_external_journal_reader(self):
        self.api.insert("s", [{"a": 1, "text": "SECRET"}, {"a": 2}])
        with closing(sqlite3.connect(self.journal, isolation_level=None)) as reader:
            reader.execute("BEGIN")
            reader.execute("SELECT * FROM streams").fetchall()
            self.assertEqual(self.api.erase("s", where={"a": 1}).json["erased"], 1)
            for _ in range(20):
                await asyncio.sleep(0.05)
                self.assertEqual(self.api.insert("s", [{"a": 3}]).status, 200)
                self.assertIsNone(self.purged_at())
            self.assertTrue(self.has("SECRET"))
            until(lambda: "open transaction on journal.db" in self.broker.log_path.read_text())
            self.assertGreater(self.unpurged_s(), 0)
        until(self.purged_at)
        self.assertFalse(self.has("SECRET"))
        until(lambda: self.unpurged_s() == 0)

    async def test_filtered_long_poll_keeps_waiting_past_non_matching_rows(self):
        with closing(Api(self.broker.port)) as other:
            waiting = asyncio.create_task(in_thread(other.read, "s", where='{"a":1}', wait=30))
            for a in 0, 0, 1:
                await asyncio.sleep(0.1)
                self.api.insert("s", [{"a": a}])
            self.assertEqual([one["offset"] for one in (await waiting).json["entries"]], [3])

    def failing(self, validator: str, values: list) -> dict:
        """Sets `validator`, inserts `values` and returns the failure reasons by entry index."""
        self.assertEqual(self.api.call("PATCH", "/v1/streams/s", {"validator": validator}).status, 200)
        failures = self.api.insert("s", [{"v": value} for value in values]).json["error"]["details"]["failures"]
        return {one["index"]: one["reason"] for one in failures}

    async def test_validator_handles_booleans_and_big_numbers(self):
        self.assertEqual(list(self.failing("entry.v", [True, False, 1])), [1, 2])
        self.assertEqual(list(self.failing("entry.v < 100", [2**63, 2**64, 10**400, -(2**64), -(10**400)])), [0, 1, 2])

    async def test_regex_too_complex_for_dfa_is_matched_or_rejected(self):
        text = "".join(random.Random(1).choices("ab", k=200_000))
        found = self.failing("entry.v.matches('a[ab]{20}c')", [text + "a" * 21 + "c", text + "b" * 21 + "c", "a" * 21 + "c"])
        self.assertEqual(found, {1: "the validator returned false"})
        found = self.failing("entry.v.matches('a[ab]{900}c')", [text, "a" * 901 + "c"])
        self.assertEqual(list(found), [0])
        self.assertIn("too long", found[0])

    async def corrupt_second_batch(self, body: str) -> list[str]:
        """Inserts three batches of three rows, sets the second batch's body to the SQL expression `body` and returns the entry ids."""
        batches = [self.api.insert("s", [{"v": f"row-{first + n}"} for n in range(3)]) for first in (1, 4, 7)]
        await self.change_journal(f"UPDATE batches_1 SET body = {body} WHERE first_offset = 4")
        return [one["id"] for batch in batches for one in batch.json["entries"]]

    async def test_corrupt_batch_is_never_skipped(self):
        api, ids = self.api, await self.corrupt_second_batch("replace(body, 'row-6', 'row-0')")
        page = api.read("s").json
        self.assertEqual([one["id"] for one in page["entries"]], ids[:3])
        self.assertEqual(api.read("s", after=page["cursor"]).code, UNAVAILABLE)
        with self.assertRaises(IncompleteRead):
            api.get(ENTRIES.format("s"), {"Accept": "application/x-ndjson"})
        with self.assertRaisesRegex(Closed, "1011"):
            await self.broker.log_of("s")
        failed = re.compile(r'cause="failed"\} [1-9]')
        await in_thread(until, lambda: failed.search(urlopen(f"http://127.0.0.1:{self.broker.port}/metrics").read().decode()))
        self.assertEqual(api.erase("s", where={"v": "row-1"}).code, UNAVAILABLE)
        # A purge rewrites the batch but must not hide the corruption.
        api.erase("s", entryIds=[ids[4]])
        await asyncio.sleep(0.5)
        self.assertEqual(api.read("s", offset=4).code, UNAVAILABLE)
        self.assertEqual(api.insert("s", [{}]).status, 200)
        await self.broker.stop()
        with self.assertRaisesRegex(AssertionError, "journal batch at offset 4 is corrupt"):
            self.broker.tool("flush", "s")

    async def test_purge_removes_no_wrong_row_when_line_separator_is_corrupt(self):
        ids = await self.corrupt_second_batch("""replace(body, 'row-4"}' || char(10), 'row-4"}*')""")
        self.assertEqual(self.api.erase("s", entryIds=[ids[4]]).json["erased"], 1)
        until(lambda: self.purged_at() or "is corrupt: expected 3 rows" in self.broker.log_path.read_text())
        self.assertIsNone(self.purged_at())
        await self.change_journal("UPDATE batches_1 SET body = replace(body, '*', char(10))")
        until(self.purged_at)
        self.assertEqual([one["id"] for one in self.api.everything("s")], ids[:4] + ids[5:])
        self.assertFalse(self.has("row-5"))

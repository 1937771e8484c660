"""A read returns every row that it asks for or is refused, and never returns an expired row."""

import asyncio
import json
from functools import partial

import pyarrow
import streamcast

from subscriptions.range_case import EVENTS, NDJSON, RangeTestCase, now_us, offsets, parse_events, rfc3339, take, take_until_closed
from support.broker import TIMEOUT_S
from support.control_api import change
from support.lake_broker import until

FAST_CLEANUP = "clean_every_s = 0.1"


class ReadCase(RangeTestCase):
    def reads(self, name: str = "t", **query) -> list[list[int]]:
        """Returns the offsets that each interface delivers up to now."""
        query["until"] = "now"
        frames, code = take_until_closed(self.subscribe(name, **query)[0])
        self.assertEqual(code, 1000)
        arrow = pyarrow.ipc.open_stream(self.api.read(name, format="arrow", **query).body).read_all()
        events = parse_events(self.api.read(name, headers=EVENTS, **query).body)
        return [
            offsets(frames),
            offsets(self.download(name, **query)),
            [entry["offset"] for entry in self.api.read(name, **query).json["entries"]],
            arrow["litelink_offset"].to_pylist(),
            [json.loads(event["data"])["offset"] for event in events if "entry" in json.loads(event["data"])],
        ]

    def assert_reads(self, expected, name: str = "t", **query) -> None:
        self.assertEqual(self.reads(name, **query), [list(expected)] * 5, query)

    def assert_refused(self, earliest: int, **query) -> None:
        code, reason = self.refusal(**query)
        self.assertEqual((code, reason["why"], reason["earliest"]), (4416, "evicted", earliest), query)
        for form in {}, {"headers": NDJSON}, {"headers": EVENTS}, {"format": "arrow"}:
            answer = self.api.read("t", **form, **query)
            self.assertEqual(answer.code, (410, "cursor_expired"), (form, query))
            self.assertEqual(answer.json["error"]["details"]["earliestOffset"], earliest)


class RowsOnlyInTheTableTests(ReadCase):
    def five_evicted_and_two_local(self, name: str = "t") -> str:
        """Returns a time between the two groups of rows."""
        self.insert("rare", "a", "a", "a", "a", name=name)
        self.command("flush", name, "--evict")
        between = rfc3339(now_us())
        self.insert("rare", "a", name=name)
        return between

    def test_streams_replay_their_table_however_they_were_created(self):
        self.serve(head='[registry]\nbroker_id = "b"\n[registry.profiles.local]\nrevision = "1"')
        schema = self.subscribe()[1]["schema"]
        self.api.create("http", schema=schema)
        self.command("create", "cli")
        declaration = {"schema": schema, "storage_profile": "local", "initialization": "create_if_absent"}
        change(self.broker.port, "PUT", "streams/declared", None, declaration)
        change(self.broker.port, "PUT", "streams/declared/desired", 1, {"state": "serving"})
        for name in "t", "http", "cli", "declared":
            self.five_evicted_and_two_local(name)
            for query in {"offset": 0}, {"since": "1h"}, {"last": 9}:
                self.assert_reads(range(1, 8), name, **query)

    def test_read_that_needs_them_is_refused_without_replay_published(self):
        self.serve("replay_published = false")
        between, rare = self.five_evicted_and_two_local(), '{"note":"rare"}'
        for query in {"offset": 0}, {"since": "1h"}, {"since": "1h", "until": between}, {"last": 3}, {"last": 2, "where": rare}:
            self.assert_refused(6, **query)
        self.assertEqual(self.api.read("t").code, (410, "cursor_expired"))
        self.assertIn("replay_evicted", self.command("subscribe", self.url(), "--since", "1h", code=3))
        for query in {"offset": 6}, {"since": between}, {"last": 2}:
            self.assert_reads([6, 7], **query)
        self.assert_reads([6], last=1, where=rare)

    def test_read_is_complete_if_they_are_erased(self):
        self.serve("replay_published = false")
        self.five_evicted_and_two_local()
        self.assertEqual(self.api.erase("t", where={"id": [1, 2, 3, 4]}).json["erased"], 5)
        self.assert_refused(6, offset=0)
        self.assertEqual(self.api.erase("t", where={"id": 0}).json["erased"], 2)
        self.insert("b")
        self.assert_reads([10], offset=0)

    def test_python_client_catches_up_from_the_earliest_row(self):
        self.serve("replay_published = false")
        self.five_evicted_and_two_local()

        async def read() -> list[int]:
            async with asyncio.timeout(2 * TIMEOUT_S), streamcast.connect(self.url(), offset=streamcast.EARLIEST, catch_up=True) as rows:
                return [(await rows.recv())[0] for _ in range(7)]

        self.assertEqual(asyncio.run(read()), list(range(1, 8)))


class ExpiredRowsTests(ReadCase):
    def expire_below(self, floor: int) -> None:
        self.assertEqual(self.api.call("PUT", "/v1/streams/t/retention", {"maxAgeS": 1}).status, 200)
        until(lambda: self.api.get("/v1/streams/t/retention").json["firstOffset"] == floor, "the rows have not expired")

    def insert_old(self, *notes: str) -> None:
        self.insert(*notes)
        expired_us = now_us() + 1_000_000
        self.command("flush", "t")
        until(lambda: now_us() > expired_us, "the clock stands still")

    def count(self) -> int:
        return json.loads(self.command("query", "--format", "ndjson", "SELECT count(*) AS n FROM t"))["n"]

    def test_expired_rows_leave_every_read_at_once_and_stay_gone(self):
        self.serve('key = ["note"]', lake=FAST_CLEANUP)
        self.insert_old("old", "both", "old")
        self.insert("both", "new")
        self.assertEqual(offsets(self.download(snapshot="latest")), [3, 4, 5])
        self.expire_below(4)
        for restart in lambda: None, partial(self.restart, kill=True):
            restart()
            self.assert_refused(4, offset=3)
            for query in {"offset": 0}, {"since": "1h"}, {"last": 9}:
                self.assert_reads([4, 5], **query)
            self.assert_reads([], last=1, where='{"note":"old"}')
            self.assertEqual((offsets(self.download(snapshot="latest")), self.count()), ([4, 5], 2))

    def test_expired_rows_that_are_still_stored_can_be_erased(self):
        self.serve(lake=FAST_CLEANUP)
        self.insert_old("ann", "bob")
        self.insert("ann")
        self.expire_below(3)
        self.assertEqual(self.api.erase("t", where={"note": "ann"}).json["erased"], 2)

    def test_replay_that_retention_overtakes_is_refused(self):
        self.serve(lake=FAST_CLEANUP)
        for _ in range(7):
            self.insert(*["x" * 40_000] * 100)
        self.insert_old("last")
        socket, _ = self.subscribe(options={"max_queue": 1, "compression": None}, offset=0)
        frames = take(socket, 1)
        self.expire_below(702)
        rest, code = take_until_closed(socket)
        self.assertEqual((code, offsets(frames + rest)), (4416, list(range(1, len(rest) + 2))))

    def test_retired_stream_expires_its_rows_and_can_be_revived(self):
        self.serve(lake=FAST_CLEANUP)
        self.insert_old("a", "b", "c")
        self.command("retire", "t", "--yes")
        self.erase(2)
        self.expire_below(4)
        self.assertEqual((self.download(), self.count(), self.api.read("t", offset=1).status), ([], 0, 410))
        self.command("revive", "t")
        self.insert("d")
        self.assert_reads([5], offset=0)

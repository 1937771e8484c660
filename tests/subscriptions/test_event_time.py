"""Snapshots, time ranges and retention on streams with an event-time column."""

import json
import random

import pyarrow.ipc

from subscriptions.event_time_case import COLUMNS, EventTimeTestCase, schema
from subscriptions.range_case import EVENTS, now_us, offsets, parse_events, rfc3339, take, take_until_closed
from support.lake_broker import until

DAY_US = 86_400_000_000
MARCH_US = 1_740_787_200_000_000


def day(number: float) -> str:
    """The time `number` days after 1 March 2025."""
    return rfc3339(MARCH_US + int(number * DAY_US))


class EventTime(EventTimeTestCase):
    def serve(self, settings: str = "", **options) -> None:
        """Serves stream `s`, whose key is `note`. `settings` are lines of its `[[stream]]` section."""
        super().serve(**options)
        self.create("s", "--key", "note", "--time", "at")
        if settings:
            with self.broker.config.open("a") as config:
                config.write(f'\n[[stream]]\nname = "s"\n{settings}\n')
            self.restart()

    def add(self, *days: float | None, note: str = "a") -> None:
        rows = [{"id": 0, "note": note, "at": None if number is None else day(number)} for number in days]
        self.assertEqual(self.api.insert("s", rows, returnEntryIds=False).status, 200)

    def load(self, *days: float, note: str = "a") -> None:
        """Loads a file into the stopped broker, so that its rows pass no feed."""
        (self.broker.home / "rows.csv").write_text("id,note,at\n" + "".join(f"0,{note},{day(number)}\n" for number in days))
        self.broker.stop()
        self.command("ingest", "s", "rows.csv")
        self.restart(kill=True)

    def erase(self, *erased: int) -> None:
        ids = [self.api.read("s", offset=offset, limit=1).json["entries"][0]["id"] for offset in erased]
        self.assertLess(self.api.erase("s", entryIds=ids).status, 300)

    def snapshot(self) -> list[int]:
        socket, greeting = self.subscribe("s", snapshot="latest")
        frames = take(socket, greeting["snapshot"]["rows"])
        self.assertEqual(self.download("s", snapshot="latest"), frames)
        return offsets(frames)

    def pages(self, name: str = "s", limit: int = 7, **query) -> list[int]:
        """Reads page by page, and repeats every parameter but the start."""
        found = []
        while True:
            page = self.api.read(name, limit=limit, **query).json
            found += [entry["offset"] for entry in page["entries"]]
            if page["cursor"] == page["head"]:
                return found
            query = {key: value for key, value in query.items() if key not in ("since", "offset", "last")} | {"after": page["cursor"]}

    def between(self, name: str = "s", **query) -> list[int]:
        """Returns the offsets of a range, which must be the same on every interface."""
        frames, code = take_until_closed(self.subscribe(name, **query)[0])
        self.assertEqual(code, 1000)
        self.assertEqual(self.download(name, **query), frames)
        self.assertEqual(self.pages(name, **query), offsets(frames))
        table = pyarrow.ipc.open_stream(self.api.read(name, format="arrow", **query).body).read_all()
        self.assertEqual(table.column(0).to_pylist(), offsets(frames))
        return offsets(frames)

    def test_a_snapshot_has_the_greatest_event_time_of_each_key(self):
        self.serve()
        self.add(5, 9, 9, 2, None)
        self.add(None, None, note="untimed")
        self.assertEqual(self.snapshot(), [3, 7])
        self.load(-400, 8)
        self.load(-400, -500, note="old")
        self.assertEqual(self.snapshot(), [3, 7, 10])
        self.command("alter", "s", "--no-time")
        self.assertEqual(self.snapshot(), [7, 9, 11])
        self.command("alter", "s", "--time", "at")
        self.assertEqual(self.snapshot(), [3, 7, 10])

    def test_an_erased_row_is_replaced_by_the_next_latest_at_any_offset(self):
        self.serve()
        self.add(3, 100, None, 99.9999, -900, 99.5, 80)
        self.command("flush", "s", "--evict")
        until(lambda: (self.broker.root / "s/key-index").exists(), "no checkpoint")
        self.restart()
        for latest in 2, 4, 6, 7, 1, 5, 3:
            self.assertEqual(self.snapshot(), [latest])
            self.erase(latest)
            if latest == 7:
                self.restart(kill=True)
        self.assertEqual(self.snapshot(), [])

    def test_an_expired_row_is_replaced_by_one_that_was_loaded_later(self):
        self.serve(lake="clean_every_s = 0.1")
        self.add(9)
        self.migrate(dict(reversed(COLUMNS.items())), name="s")
        self.add(2, 1)
        self.assertEqual(self.snapshot(), [1])
        self.command("retain", "s", "--max-age", "1ms", "--yes")
        until(lambda: offsets(self.download("s", snapshot="latest")) == [2], "the expired row is not replaced")

    def test_ranges_are_complete_in_any_order_and_storage(self):
        self.serve()
        days: list = []
        for store in "migrate", "load", "evict", "load", "journal":
            start = random.randrange(20)
            added = [start + random.randrange(40) / 4 for _ in range(30)]
            days += added
            self.load(*added) if store == "load" else self.add(*added)
            if store == "migrate":
                self.migrate(dict(reversed(COLUMNS.items())), name="s")
            elif store == "evict":
                self.command("flush", "s", "--evict")
        self.add(None)
        self.erase(5, 70, 140)
        stored = {offset: number for offset, number in enumerate(days, 1) if offset not in (5, 70, 140)}
        for since, end in (-9, 99), (-9, -1), (50, 60), *((start, start + 3) for start in range(0, 30, 4)):
            expected = [offset for offset, number in stored.items() if since <= number < end]
            self.assertEqual(self.between(since=day(since), until=day(end)), expected, (since, end, days))
            self.assertEqual(self.between(offset=65, since=day(since), until=day(end)), [offset for offset in expected if offset >= 65])
        early = [offset for offset, number in stored.items() if number < 20]
        self.assertEqual(self.between(offset=0, until=day(20)), early)
        self.assertEqual(self.between(last=3, until=day(20)), early[-3:])
        self.assertEqual(self.between(since=day(0), until=day(20), where='{"note":"b"}'), [])

    def test_new_rows_are_selected_too(self):
        self.serve()
        self.add(1, 5)
        socket, greeting = self.subscribe("s", since=day(4))
        self.assertEqual((greeting["time"], greeting["since"], greeting["replay"]), ("at", MARCH_US + 4 * DAY_US, [2, 3]))
        self.add(3, None, 4)
        self.assertEqual(offsets(take(socket, 2)), [2, 5])
        ending, _ = self.subscribe("s", offset=0, until=rfc3339(now_us() + 1_000_000))
        frames, code = take_until_closed(ending)
        self.assertEqual((offsets(frames), code), ([1, 2, 3, 5], 1000))

    def test_readers_resume_within_their_range(self):
        self.serve()
        self.add(5, 1, 6, 2, 7)
        query = {"since": day(4), "until": day(9)}
        first = parse_events(self.api.read("s", headers=EVENTS, **query).body)[0]
        rest = parse_events(self.api.read("s", headers=EVENTS | {"Last-Event-ID": first["id"]}, **query).body)
        self.assertEqual([json.loads(event["data"]).get("offset") for event in (first, *rest)], [1, 3, 5, None])
        subscribe = ["subscribe", self.url("s"), "--since", day(4), "--until", day(9), "--cursor", "saved"]
        printed = self.command(*subscribe, "--limit", 1) + self.command(*subscribe)
        self.assertEqual(offsets(map(json.loads, printed.splitlines())), [1, 3, 5])

    def test_max_replay_counts_the_rows_in_the_range(self):
        self.serve("max_replay = 3")
        self.add(*[5, 1, 1, 1, 1] * 3)
        self.assertEqual(self.between(since=day(4), until=day(9)), [1, 6, 11])
        self.add(1, 5)
        self.assertEqual(self.refusal("s", since=day(4))[1]["why"], "too_old")
        printed = self.command("subscribe", self.url("s"), "--since", day(4), "--until", day(9))
        self.assertEqual(offsets(map(json.loads, printed.splitlines())), [1, 6, 11, 17])

    def test_files_outside_the_range_are_not_decoded(self):
        self.serve()
        for number in 9, 1, 5:
            self.load(*(number + step / 1000 for step in range(100)))
        self.broker.stop()
        files = sorted((self.broker.root / "s").rglob("ingested/*.parquet"), key=lambda path: path.stat().st_mtime_ns)
        for path in files[0], files[-1]:
            with path.open("r+b") as file:
                file.seek(20)
                file.write(b"corrupt!")
        self.restart(kill=True)
        self.assertEqual(self.between(since=day(0), until=day(2)), list(range(101, 201)))
        self.assertEqual(self.api.read("s", since=day(9)).status, 503)

    def test_epoch_times_are_compared_exactly(self):
        self.serve()
        for unit, values, since, end in [
            ("ns", [1_501, 1_499, 1_500, 1_502], "00.0000015", "00.000001502"),
            ("ms", [3, 1, 2, 4], "00.0015", "00.004"),
        ]:
            self.create(unit, "--time", "at", at={"type": ["integer", "null"], "format": f"epoch-{unit}"})
            self.api.insert(unit, [{"id": 0, "at": value} for value in values])
            self.command("flush", unit, "--evict")
            self.assertEqual(self.between(unit, since=f"1970-01-01T00:00:{since}Z", until=f"1970-01-01T00:00:{end}Z"), [1, 3])

    def test_retention_goes_by_event_time_only_on_request(self):
        self.serve(lake="clean_every_s = 0.1")
        today = (now_us() - MARCH_US) / DAY_US
        self.add(today - 50, today - 40)
        self.command("flush", "s")
        self.add(today - 60, today, today - 70)
        self.command("flush", "s")
        self.command("retain", "s", "--max-age", "30d", "--yes")
        self.assertIn("nothing would expire", self.command("retain", "s", "--dry-run"))
        self.assertIn("no event-time column", self.command("retain", "t", "--age-by", "event-time", "--yes", code=2))
        self.assertIn("30d by event time", self.command("retain", "s", "--age-by", "event-time", "--yes"))
        until(lambda: offsets(self.download("s")) == [4, 5], "the old rows have not expired")
        self.assertTrue(self.api.call("GET", "/v1/streams/s/retention").json["ageByEventTime"])
        self.assertNotIn("ageByEventTime", self.api.call("PUT", "/v1/streams/s/retention", {"ageByEventTime": False}).json)

    def test_create_proposes_a_time_column(self):
        self.serve()
        (self.broker.home / "rows.csv").write_text(f"price,traded at\n1,{day(0)}\n")
        _, errors = self.begin("create", "new", "--from", "rows.csv").communicate()
        self.assertIn("alter new --time 'traded at'", errors)
        self.assertIsNone(json.loads(self.command("show", "new", "--json"))["time"])

    def test_pages_of_a_large_snapshot_follow_its_changes(self):
        self.serve()
        self.api.create("wide", schema=schema(), key=["id"])
        for step in 1, 3:
            self.api.insert("wide", [{"id": key, "note": str(key % 700)} for key in range(0, 3_000, step)], returnEntryIds=False)
        expected = [key + 1 for key in range(3_000) if key % 3] + list(range(3_001, 4_001))
        self.assertEqual(len(self.api.read("wide", snapshot="latest").json["entries"]), 1_000)
        self.assertEqual(self.pages("wide", 450, snapshot="latest"), expected)
        self.assertEqual(self.pages("wide", 2, snapshot="latest", where='{"note":"1"}'), [2, 702, 2_102, 2_802, 3_468])

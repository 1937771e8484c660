"""`since`, `until` and `last` on WebSocket, HTTP and the command line."""

import json
import random
import threading

from subscriptions.range_case import EVENTS, RangeTestCase, now_us, offsets, parse_events, rfc3339, take, take_until_closed
from support.broker import TIMEOUT_S

COLUMNS = {"id": {"type": "integer"}, "note": {"type": ["string", "null"]}, "extra": {"type": ["string", "null"]}}


class TimeRanges(RangeTestCase):
    def between(self, **query) -> list:
        socket, greeting = self.subscribe(**query)
        frames, code = take_until_closed(socket)
        self.assertEqual(code, 1000)
        if frames and "where" not in query:
            self.assertEqual(greeting["replay"][0], frames[0][0])
            self.assertGreater(greeting["replay"][1], frames[-1][0])
        self.assertEqual(self.download(**query), frames)
        return frames

    def test_ranges_match_a_model_across_logs_files_and_the_journal(self):
        self.serve()
        for step in range(3):
            for _ in range(8):
                self.insert(*["common"] * 499, "rare")
            if step == 0:
                self.migrate(COLUMNS)
            elif step == 1:
                self.command("flush", "t", "--evict")
        self.erase(1, 4_500, 4_501, 11_999, 12_000)
        log = self.download()
        stamps = sorted({ts for _, ts, _ in log})
        for at in [0, 7, 8, 15, len(stamps) - 1]:
            for shift in (0, 1):
                since, until = stamps[at] + shift, stamps[min(at + 1, len(stamps) - 1)] + 1
                expected = [frame for frame in log if since <= frame[1] < until]
                self.assertEqual(self.between(since=rfc3339(since), until=rfc3339(until)), expected, (at, shift))
        self.assertEqual(self.between(since="52w", until=rfc3339(stamps[1])), log[:499])
        self.assertEqual(self.between(offset=0, until=rfc3339(stamps[0])), [])
        self.assertEqual(self.between(offset=9_000, until=rfc3339(stamps[1])), [])
        self.assertEqual(self.between(last=3, until="now"), log[-3:])
        self.assertEqual(self.between(last=0, until="now"), [])
        self.assertEqual(self.between(last=4, until=rfc3339(stamps[9])), [frame for frame in log if frame[1] < stamps[9]][-4:])
        self.assertEqual(self.api.read("t", last=10**18, limit=1).json["entries"][0]["offset"], 2)
        rare = [frame for frame in log if frame[2]["note"] == "rare"]
        for count in (1, 10, 100):
            self.assertEqual(self.between(last=count, where='{"note":"rare"}', until="now"), rare[-count:])

    def test_since_and_last_continue_with_live_rows(self):
        self.serve()
        self.insert("a", "b")
        self.insert("c")
        since = rfc3339(self.download()[-1][1])
        subscribers = [self.subscribe(since=since), self.subscribe(last=1), self.subscribe(since=since.replace("+", " "))]
        self.insert("d")
        for socket, greeting in subscribers:
            self.assertEqual((greeting["replay"], offsets(take(socket, 2))), ([3, 4], [3, 4]))

    def test_a_future_until_ends_a_quiet_stream(self):
        self.serve()
        until = rfc3339(now_us() + 1_500_000)
        socket, greeting = self.subscribe(until=until)
        self.assertEqual(rfc3339(greeting["until"]), until)
        self.insert("a")
        events = parse_events(self.api.read("t", headers=EVENTS, since="1h", until=until).body)
        self.assertGreaterEqual(now_us(), greeting["until"])
        expected = self.download(until=until)
        self.assertEqual(take_until_closed(socket), (expected, 1000))
        self.assertEqual([event.get("event") for event in events], [None] * len(expected) + ["end"])
        cursor = self.api.read("t").json["cursor"]
        self.assertEqual(self.api.read("t", headers=EVENTS | {"Last-Event-ID": cursor}, since="1h", until=until).status, 204)
        page = self.api.read("t", after=cursor, until=until, wait=30).json
        self.assertEqual((page["entries"], page["cursor"]), ([], page["head"]))

    def test_a_future_until_splits_a_busy_stream_exactly(self):
        self.serve()
        self.insert("0")
        stop = threading.Event()

        def publish():
            socket, _ = self.subscribe(publish=1)
            while not stop.is_set():
                for _ in range(3):
                    socket.send(json.dumps({"id": 1, "note": str(random.randrange(2))}))
                take(socket, 3)

        publishers = [threading.Thread(target=publish) for _ in range(2)]
        [publisher.start() for publisher in publishers]
        try:
            filters = [{}, {"where": '{"note":"1"}'}] * 4
            queries = [{"offset": 0, "until": rfc3339(now_us() + 500_000 + 90_000 * at)} | more for at, more in enumerate(filters)]
            sockets = [self.subscribe(options={"max_queue": None}, **query)[0] for query in queries]
            events = parse_events(self.api.read("t", headers=EVENTS, **queries[0]).body)
            received = [take_until_closed(socket) for socket in sockets]
        finally:
            stop.set()
            [publisher.join() for publisher in publishers]
        log = self.download()
        for query, found in zip(queries, received):
            expected = [it for it in log if rfc3339(it[1]) < query["until"] and ("where" not in query or it[2]["note"] == "1")]
            self.assertEqual(found, (expected, 1000))
        self.assertEqual([json.loads(event["data"])["offset"] for event in events[:-1]], offsets(received[0][0]))

    def test_conflicts_and_limits_are_refused(self):
        self.serve('[[stream]]\nname = "live"\n[[stream]]\nname = "short"\ndurable = true\nmax_replay = 2')
        self.insert("a", "b", "c", name="short")
        conflicts = [
            {"since": "5m", "offset": 1}, {"since": "5m", "last": 1}, {"last": 1, "snapshot": "latest"}, {"since": "1m", "until": "2m"},
            {"since": "yesterday"}, {"until": "5"}, {"last": -1}, {"snapshot": "all"}, {"snapshot": "latest"},
        ]
        for query in conflicts:
            self.assertEqual(self.refusal(**query)[0], 4400, query)
            self.assertEqual(self.api.read("t", **query).code, (400, "invalid_request"), query)
        self.assertEqual(self.api.read("t", since="5m", after="head").status, 400)
        self.assertEqual(self.refusal(publish=1, last=1)[0], 4400)
        self.assertIn("in the past", self.refusal(until="5m")[1]["detail"])
        self.assertEqual(self.refusal("live", last=1)[1]["why"], "not_durable")
        for query in ({"since": "5m"}, {"last": 3}):
            self.assertEqual(self.refusal("short", **query)[1]["why"], "too_old")
        # The command reads rows beyond the replay limit over HTTP.
        printed = self.command("subscribe", self.url("short"), "--since", "5m", "--until", "now")
        self.assertEqual(offsets(map(json.loads, printed.splitlines())), [1, 2, 3])
        self.command("subscribe", self.url() + "?last=1", "--since", "5m", code=2)

    def test_the_command_resumes_by_offset(self):
        self.serve()
        self.insert("a", "b")
        process = self.begin("subscribe", self.url(), "--last", 1, "--limit", 4, "--cursor", "cursor")
        self.assertEqual(json.loads(process.stdout.readline())[0], 2)
        self.restart(kill=True)
        self.insert("c", "d", "e", "f")
        self.assertEqual(offsets(map(json.loads, process.communicate(timeout=TIMEOUT_S)[0].splitlines())), [3, 4, 5])
        self.insert("g")
        printed = self.command("subscribe", self.url(), "--last", 1, "--until", "now", "--cursor", "cursor")
        self.assertEqual(offsets(map(json.loads, printed.splitlines())), [6, 7])

"""Stream keys and `snapshot=latest`."""

import json
import random
import socket as sockets
import threading

import pyarrow.ipc

from subscriptions.range_case import EVENTS, RangeTestCase, offsets, parse_events, take, take_until_closed
from support.batch_api_client import Api
from support.broker import TIMEOUT_S
from support.control_api import change, request
from support.lake_broker import until
from support.paused_threads import paused_thread

KEY = 'key = ["note"]\n'
ID = {"id": {"type": "integer"}}
NOTE = {"note": {"type": ["string", "null"]}}


def latest(log: list) -> list:
    return sorted({frame[2]["note"]: frame for frame in log}.values())


class LatestValues(RangeTestCase):
    def snapshot(self, name: str = "t", **query) -> list:
        """Returns the snapshot, which must be the same on WebSocket and HTTP."""
        socket, greeting = self.subscribe(name, snapshot="latest", **query)
        frames = take(socket, greeting["snapshot"]["rows"])
        socket.close()
        self.assertEqual(self.download(name, snapshot="latest", **query), frames)
        return frames

    def slow_subscriber(self):
        """Returns a subscriber that cannot have received a snapshot of many megabytes."""
        sock = sockets.socket()
        sock.setsockopt(sockets.SOL_SOCKET, sockets.SO_RCVBUF, 4096)
        sock.connect(("127.0.0.1", self.broker.port))
        return self.subscribe(snapshot="latest", options={"sock": sock, "max_queue": 1})

    def insert_large(self) -> None:
        """Inserts 16 MB in 400 rows of distinct keys."""
        for batch in range(4):
            self.insert(*[f"{batch}-{at}".ljust(40_000) for at in range(100)])

    def test_snapshots_join_concurrent_publishing_without_gap_or_duplicate(self):
        self.serve(KEY)
        stop = threading.Event()

        def publish():
            api = Api(self.broker.port)
            while not stop.is_set():
                api.insert("t", [{"id": 1, "note": str(random.randrange(300))} for _ in range(5)])
            api.close()

        publisher = threading.Thread(target=publish)
        publisher.start()
        try:
            received = []
            for _ in range(15):
                socket, greeting = self.subscribe(snapshot="latest")
                received.append((greeting["snapshot"], take(socket, greeting["snapshot"]["rows"] + 40)))
                socket.close()
        finally:
            stop.set()
            publisher.join()
        log = self.download()
        for summary, frames in received:
            end = summary["end_offset"] - 1
            self.assertEqual(frames, latest(log[:end]) + log[end : end + 40])

    def test_snapshots_combine_with_other_parameters(self):
        self.serve(KEY)
        self.assertEqual(self.snapshot(), [])
        self.insert("a", "b", "a", None)
        self.assertEqual(offsets(self.snapshot()), [2, 3, 4])
        self.assertEqual(offsets(self.snapshot(where='{"id":[0,1]}')), [2], "an older row of `a` matches, but not its latest")
        self.assertEqual([row for _, _, row in self.snapshot(columns="id")], [{"id": 1}, {"id": 2}, {"id": 3}])
        socket, _ = self.subscribe(snapshot="latest", conflate="note")
        self.insert("c", "c")
        self.assertEqual(offsets(take(socket, 4)), [2, 3, 4, 6])
        table = pyarrow.ipc.open_stream(self.api.read("t", format="arrow", snapshot="latest").body).read_all()
        self.assertEqual(table["note"].to_pylist(), ["b", "a", None, "c"])
        first = self.api.read("t", snapshot="latest", limit=3).json
        rest = self.api.read("t", snapshot="latest", after=first["cursor"]).json
        self.assertEqual([entry["offset"] for entry in first["entries"] + rest["entries"]], [2, 3, 4, 6])
        self.assertEqual(rest["cursor"], rest["head"])

    def test_searches_do_not_wait_for_snapshots(self):
        self.serve(KEY)
        self.insert("a", "b")
        self.assertEqual(offsets(self.snapshot()), [1, 2])
        with paused_thread(self.broker, "sc-snapshot"):
            self.assertEqual(offsets(take(self.subscribe(since="1h")[0], 2)), [1, 2])

    def test_an_event_stream_has_ids_only_after_the_snapshot(self):
        self.serve(KEY)
        self.insert("a", "b", "a")
        follower = Api(self.broker.port)
        follower.read("t")
        self.addCleanup(follower.close)
        follower.connection.request("GET", "/v1/streams/t/entries?snapshot=latest", headers=EVENTS)
        response, body = follower.connection.getresponse(), b""
        self.insert("a")
        while len(events := parse_events(body[: body.rfind(b"\n\n") + 1])) < 4:
            body += response.read1()
        found = [(event.get("event"), "id" in event, json.loads(event["data"]).get("offset")) for event in events]
        self.assertEqual(found, [(None, False, 2), (None, False, 3), ("snapshot_end", True, None), (None, True, 4)])

    def test_erased_rows_are_replaced_by_previous_rows(self):
        self.serve(KEY)
        self.insert("a", "only", "b", "a")
        self.insert(*["b"] * 3_000, "a")
        self.command("flush", "t", "--evict")
        self.assertEqual(offsets(self.snapshot()), [2, 3_004, 3_005])
        until(lambda: (self.broker.root / "t/key-index").exists(), "no checkpoint")
        self.erase(2, 3_004, 3_005)
        self.assertEqual(offsets(self.snapshot()), [4, 3_003])
        self.erase(4)
        self.restart(kill=True)
        self.assertEqual(offsets(self.snapshot()), [1, 3_003])

    def test_a_restart_reads_only_the_rows_that_the_checkpoint_lacks(self):
        self.serve()
        self.insert("rare", *["busy"] * 9_000)
        self.configure("max_replay", KEY + "max_replay")
        self.restart()
        checkpoint = self.broker.root / "t/key-index"
        until(checkpoint.exists, "no checkpoint")
        self.assertNotIn(b"rare", checkpoint.read_bytes())
        self.insert("new")
        self.restart(kill=True)
        self.assertEqual(offsets(self.snapshot()), [1, 9_001, 9_002])
        self.assertLess(self.broker.metrics()["streamcast_replay_rows_total"], 100)
        self.broker.kill()
        checkpoint.write_bytes(checkpoint.read_bytes()[:-9] + b"corrupted")
        self.restart(kill=True)
        self.assertEqual(offsets(self.snapshot()), [1, 9_001, 9_002])

    def test_the_key_survives_migration_backup_and_restore(self):
        self.serve(KEY, lake="local_max_bytes = 1")
        self.insert("old", "both")
        self.assertIn('key column "note"', self.migrate(ID, code=2))
        self.migrate(NOTE | ID)
        (self.broker.home / "rows.csv").write_text("id,note\n7,loaded\n8,both\n")
        self.command("ingest", "t", "rows.csv")
        self.command("flush", "t", "--evict")
        self.insert("fresh")
        expected = latest(self.download())
        self.assertEqual([row["note"] for _, _, row in expected], ["old", "loaded", "both", "fresh"])
        self.assertEqual(self.snapshot(), expected)
        self.command("backup", "backup")
        self.broker.stop()
        self.broker.config.write_text(f'listen = "127.0.0.1:{self.broker.port}"\nroot = "restored"\n')
        self.command("restore", "--backup", "backup")
        self.assertIn("key note", self.command("show", "t"))
        self.restart(kill=True)
        self.assertEqual(self.snapshot(), expected)

    def test_expired_rows_disappear(self):
        self.serve(KEY, lake="clean_every_s = 0.1")
        self.insert("old", "both")
        self.migrate(NOTE | ID)
        self.assertEqual(offsets(self.snapshot()), [1, 2])
        self.insert("both")
        self.command("retain", "t", "--max-age", "1ms", "--yes")
        until(lambda: offsets(self.download(snapshot="latest")) == [3], "the expired row is in the snapshot")

    def test_every_interface_sets_the_key(self):
        self.serve(KEY, head='[registry]\nbroker_id = "b"\n[registry.profiles.local]\nrevision = "1"')
        schema = {"type": "object", "properties": ID | NOTE, "required": ["id"]}
        self.assertEqual(self.api.create("http", schema=schema, key=["absent"]).code, (400, "invalid_key"))
        self.assertEqual(self.api.create("http", schema=schema, key=["note"]).json["key"], ["note"])
        self.command("create", "cli", "--key", "note")
        self.command("create", "later")
        self.command("alter", "later", "--key", "note")
        change(self.broker.port, "PUT", "streams/declared", None, {"schema": schema, "storage_profile": "local", "initialization": "create_if_absent", "key": ["note"]})
        view = request(self.broker.port, "GET", "streams/declared")
        self.assertEqual(view["definition"]["key"], ["note"])
        change(self.broker.port, "PUT", "streams/declared/desired", view["revision"], {"state": "serving"})
        self.restart()
        for name in ("http", "cli", "later", "declared"):
            self.insert("a", "a", name=name)
            self.assertEqual(offsets(self.snapshot(name)), [2], name)
        patch = lambda name, key: self.api.call("PATCH", f"/v1/streams/{name}", {"key": key})
        self.assertEqual([patch(name, ["id"]).status for name in ("t", "declared", "http")], [409, 409, 200])
        self.assertEqual(offsets(self.snapshot("http")), [1, 2])
        self.assertEqual(patch("http", None).json["key"], [])
        self.assertIn("no key", self.refusal("http", snapshot="latest")[1]["detail"])
        self.assertEqual(patch("cli", ["data.symbol"]).status, 200)
        self.api.insert("cli", [{"data": {"symbol": symbol}} for symbol in "xyx"])
        self.assertEqual(offsets(self.snapshot("cli")), [2, 4, 5])

    def test_a_snapshot_beyond_a_limit_is_refused(self):
        self.serve(KEY + "limits = { max_keys = 2, max_snapshot_bytes = 5000 }")
        self.insert("a", "b")
        self.assertEqual(offsets(self.snapshot()), [1, 2])
        self.assertEqual(self.broker.metrics()["streamcast_stream_keys"], 2)
        self.insert("c")
        self.assertIn("max_keys = 2", self.refusal(snapshot="latest")[1]["detail"])
        self.assertEqual(self.api.read("t", snapshot="latest").code, (400, "snapshot_too_large"))
        self.assertEqual(self.broker.metrics()["streamcast_stream_snapshot_refused"], 1)
        self.erase(1, 2)
        self.assertEqual(offsets(self.snapshot()), [3])
        self.insert("x" * 5_000)
        self.assertIn("max_snapshot_bytes", self.refusal(snapshot="latest")[1]["detail"])

    def test_a_slow_subscriber_gets_the_whole_snapshot_but_no_erased_row(self):
        self.serve(KEY)
        self.insert_large()
        socket, _ = self.slow_subscriber()
        self.insert("live")
        self.assertEqual(offsets(take(socket, 401)), list(range(1, 402)))
        socket, _ = self.slow_subscriber()
        self.erase(400)
        frames, code = take_until_closed(socket)
        self.assertEqual((offsets(frames), code), (list(range(1, len(frames) + 1)), 1013))
        self.assertLess(len(frames), 400)

    def test_the_command_loses_no_part_of_a_snapshot(self):
        self.serve(KEY)
        self.insert_large()
        self.command("subscribe", self.url(), "--snapshot", "latest", "--cursor", "cursor", "--limit", 1)
        process = self.begin("subscribe", self.url(), "--snapshot", "latest", "--cursor", "cursor", "--limit", 400)
        lines = [process.stdout.readline()]
        self.restart(kill=True)
        lines += process.stdout.readlines()
        self.assertEqual((offsets(map(json.loads, lines)), process.wait(TIMEOUT_S)), (list(range(1, 401)), 0))
        self.insert("a", "a")
        printed = self.command("subscribe", self.url(), "--snapshot", "latest", "--cursor", "cursor", "--limit", 2)
        self.assertEqual(offsets(map(json.loads, printed.splitlines())), [401, 402])

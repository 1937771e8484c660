"""Operations run to completion when the client disconnects before the response; cleanup of deleted streams."""

import json
import socket
import sqlite3
import time
from contextlib import asynccontextmanager, closing

from batch_api.batch_api_case import ApiCase
from support.batch_api_client import until
from support.broker import TIMEOUT_S, metrics

# Disconnect delays, ranging from before the request is read to after it is answered.
DISCONNECT_DELAYS_S = [step * 0.0004 for step in range(25)]


def send_and_disconnect(port: int, method: str, path: str, body=None, after_s: float = 0) -> None:
    """Sends a request and closes the connection without reading an answer."""
    body = b"" if body is None else json.dumps(body).encode()
    head = f"{method} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n".encode()
    with socket.create_connection(("127.0.0.1", port)) as peer:
        peer.sendall(head + body)
        time.sleep(after_s)


class DisconnectAndDeletionTests(ApiCase):
    @asynccontextmanager
    async def stopped(self):
        """Stops the broker, yields a connection to its journal, then restarts it."""
        self.api.close()
        await self.broker.stop()
        with closing(sqlite3.connect(self.broker.root / "journal.db")) as journal, journal:
            yield journal
        await self.broker.start()

    async def test_active_validator_matches_journal_after_disconnect(self):
        self.api.create("v")
        for number, after_s in enumerate(DISCONNECT_DELAYS_S):
            send_and_disconnect(self.broker.port, "PATCH", "/v1/streams/v", {"validator": f"entry.n > {number}"}, after_s)
            # Both the old and the new validator accept this row; the insert must not fail on a version mismatch.
            self.assertEqual(self.api.insert("v", [{"n": 1000}]).status, 200, (number, after_s))
        # A new connection is accepted after the abandoned ones, whose changes may still be in progress.
        self.api.close()
        until(self.is_only_connection)
        self.assertEqual(self.api.call("PATCH", "/v1/streams/v", {"validator": "entry.n > 5"}).status, 200)
        known = self.api.get("/v1/streams/v").json["validatorVersion"]
        self.assertEqual(self.api.insert("v", [{"n": 5}]).code, (422, "validation_failed"))
        await self.broker.restart()
        self.api.close()
        self.assertEqual(self.api.get("/v1/streams/v").json["validatorVersion"], known)

    def is_only_connection(self) -> bool:
        """Returns whether this client has the broker's only open connection."""
        found = metrics(self.api.get("/metrics").body.decode())
        return sum(count for name, count in found.items() if name.startswith(("streamcast_connections{", "streamcast_http_connections"))) == 1

    async def test_stored_validator_that_no_longer_compiles_can_be_replaced(self):
        self.api.create("v", validator="entry.n > 1")
        self.assertEqual(self.api.insert("v", [{"n": 2}]).status, 200)
        async with self.stopped() as journal:
            journal.execute("UPDATE validators SET source = 'entry.n.isOld()'")
        self.assertEqual(self.api.get("/v1/streams/v").json["validator"], "entry.n.isOld()")
        self.assertEqual(len(self.api.everything("v")), 1)
        self.assertEqual(self.api.get("/v1/streams").json["streams"][0]["validatorVersion"], 1)
        # Validators are compiled lazily, on the first insert, because compilation can be slow.
        self.assertNotIn("no longer compiles", self.broker.log_path.read_text())
        refused = self.api.insert("v", [{"n": 2}])
        self.assertEqual(refused.status, 503)
        self.assertIn("replace or remove it", refused.json["error"]["message"])
        self.assertEqual(self.api.call("PATCH", "/v1/streams/v", {"validator": "entry.n > 2"}).status, 200)
        self.assertEqual((self.api.insert("v", [{"n": 2}]).status, self.api.insert("v", [{"n": 3}]).status), (422, 200))

    async def test_entry_count_matches_erasures_after_disconnect(self):
        self.api.create("e")
        ids = [one["id"] for one in self.api.insert("e", [{"n": n} for n in range(len(DISCONNECT_DELAYS_S))]).json["entries"]]
        for entry, after_s in zip(ids, DISCONNECT_DELAYS_S):
            send_and_disconnect(self.broker.port, "POST", "/v1/streams/e/erasures", {"entryIds": [entry]}, after_s)

        # An abandoned request may be processed late or not at all.
        time.sleep(0.5)
        until(lambda: self.recorded() > 0)
        until(lambda: len({len(ids) - self.recorded(), self.api.get("/v1/streams/e").json["entryCount"], len(self.api.everything("e"))}) == 1)

    def recorded(self) -> int:
        return sum(one["erased"] for one in self.api.get("/v1/streams/e/erasures").json["erasures"])

    async def test_deletion_completes_after_disconnect(self):
        streams = []
        for number, after_s in enumerate(DISCONNECT_DELAYS_S[::3]):
            streams.append(self.api.create(f"d{number}").json)
            send_and_disconnect(self.broker.port, "DELETE", f"/v1/streams/d{number}", None, after_s)
            time.sleep(0.03)
        # Journal scrubbing is rate limited, so start all deletions before waiting for any.
        deleted = [until(lambda: self.settled(created)) for created in streams].count("deleted")
        # On a slow machine, increase the delay until a request is read before the disconnect.
        after_s = DISCONNECT_DELAYS_S[-1]
        while not deleted:
            after_s *= 2
            self.assertLess(after_s, TIMEOUT_S, "no deletion took effect")
            created = self.api.create("later").json
            send_and_disconnect(self.broker.port, "DELETE", f"/v1/streams/{created['id']}", None, after_s)
            deleted += until(lambda: self.settled(created)) == "deleted"
            self.api.call("DELETE", f"/v1/streams/{created['id']}")

    async def test_deleted_stream_leaves_no_row_data_on_disk(self):
        created = self.api.create("d").json
        for _ in range(5):
            self.assertEqual(self.api.insert("d", [{"n": "GONE" * 100}] * 200).status, 200)
        self.assertTrue(self.files_with(b"GONE"))
        self.assertEqual(self.api.call("DELETE", "/v1/streams/d").status, 202)
        until(lambda: self.settled(created) == "deleted")
        self.assertEqual(self.files_with(b"GONE"), [])

    async def test_marks_of_deleted_stream_are_removed_in_multiple_transactions(self):
        created = self.api.create("m").json
        async with self.stopped() as journal:
            journal.executemany("INSERT INTO marks SELECT id, ?, 1, 0, 0, NULL FROM streams WHERE name = 'm'", [(f"p{n:05}",) for n in range(20_000)])
            # Abort the transaction that deletes the last mark.
            journal.execute("CREATE TRIGGER last BEFORE DELETE ON marks WHEN old.publisher = 'p19999' BEGIN SELECT raise(ABORT, 'kept'); END")
        self.assertEqual(self.api.call("DELETE", "/v1/streams/m").status, 202)
        until(lambda: "cannot purge deleted stream" in self.broker.log_path.read_text())
        async with self.stopped() as journal:
            self.assertLess(journal.execute("SELECT count(*) FROM marks").fetchone()[0], 5_000)
            journal.execute("DROP TRIGGER last")
        until(lambda: self.settled(created) == "deleted")
        async with self.stopped() as journal:
            self.assertEqual(journal.execute("SELECT count(*) FROM marks").fetchone(), (0,))

    async def test_holes_and_erasures_of_deleted_stream_are_removed_in_multiple_transactions(self):
        created = self.api.create("h").json
        async with self.stopped() as journal:
            markers = [(marker,) for marker in range(1, 20_001)]
            journal.executemany("INSERT INTO skipped SELECT id, ?1, ?1 + 1, ?1 FROM streams WHERE name = 'h'", markers)
            journal.executemany("INSERT INTO erasures SELECT id, ?, 0, 1, 2 FROM streams WHERE name = 'h'", markers)
            journal.execute("UPDATE streams SET end_offset = 20001 WHERE name = 'h'")
            for table in ("erasures", "skipped"):
                # Abort the transaction that deletes the last row.
                journal.execute(f"CREATE TRIGGER last_{table} BEFORE DELETE ON {table} WHEN old.marker = 20000 BEGIN SELECT raise(ABORT, 'kept {table}'); END")
        self.assertEqual(self.api.call("DELETE", "/v1/streams/h").status, 202)
        for table in ("erasures", "skipped"):
            until(lambda: f"kept {table}" in self.broker.log_path.read_text())
            async with self.stopped() as journal:
                self.assertLess(journal.execute(f"SELECT count(*) FROM {table}").fetchone()[0], 5_000)
                journal.execute(f"DROP TRIGGER last_{table}")
        until(lambda: self.settled(created) == "deleted")
        async with self.stopped() as journal:
            self.assertEqual(journal.execute("SELECT stream FROM erasures UNION SELECT stream FROM skipped").fetchall(), [])

    def files_with(self, text: bytes) -> list:
        return [path.name for path in self.broker.root.rglob("*") if path.is_file() and text in path.read_bytes()]

    def settled(self, created: dict):
        """Returns "active" if no deletion has begun, "deleted" if it is complete, and None otherwise."""
        answer = self.api.get(f"/v1/streams/{created['id']}")
        match answer.status:
            case 200:
                return "active"
            case 410 if answer.json["error"]["details"]["state"] == "deleted":
                return "deleted"

    async def test_request_for_deleted_stream_does_not_affect_recreated_stream(self):
        for method, path, body in [("PUT", "/retention", b'{"maxAgeS":1}'), ("PATCH", "", b'{"validator":"false"}'),
                                   ("POST", "/erasures", b'{"where":{"a":1}}'), ("POST", "/entries", b'{"entries":[{"a":9}]}')]:
            old = self.api.create("again").json["id"]
            with socket.create_connection(("127.0.0.1", self.broker.port), TIMEOUT_S) as peer:
                head = f"{method} /v1/streams/{old}{path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n"
                peer.sendall(head.encode() + b"Expect: 100-continue\r\n\r\n")
                self.assertIn(b" 100 ", peer.recv(4096), "no 100 Continue after the stream lookup")
                self.api.call("DELETE", f"/v1/streams/{old}")
                until(lambda: self.api.create("again").status == 201)
                self.api.insert("again", [{"a": 1}])
                peer.sendall(body)
                self.assertEqual(peer.recv(4096)[9:12], b"410", path)
            new = self.api.get("/v1/streams/again").json
            self.assertEqual((new["validator"], new["entryCount"], self.api.get("/v1/streams/again/retention").json["maxAgeS"]), (None, 1, None))
            self.api.call("DELETE", "/v1/streams/again")
            until(lambda: self.api.get(f"/v1/streams/{new['id']}").json["error"]["details"]["state"] == "deleted")

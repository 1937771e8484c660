"""Readers of a stream that is deleted or stopped, and of a broker that stops."""

import asyncio
import contextlib
import http.client
import json
import select
import signal
import socket
import sqlite3
import threading
import time

from api import Answer, Api, apart, until
from api_case import ApiCase
from broker import A, PATIENCE_S, eventually, metrics
from peer import upgrade

ENTRIES = "/v1/streams/s/entries?after=head"


class Readers(ApiCase):
    def poll(self, reached: threading.Event):
        """A read that waits for half a minute."""
        api = Api(self.broker.port)
        # The broker has the connection then: what follows on it is read at once.
        self.assertEqual(api.get("/healthz").status, 200)
        api.connection.request("GET", f"{ENTRIES}&wait=30")
        reached.set()
        response = api.connection.getresponse()
        answer = Answer(response.status, response.headers, response.read())
        api.close()
        return answer.code

    def follow(self, reached: threading.Event) -> str:
        """Server-sent events to their end, which is clean or not."""
        connection = http.client.HTTPConnection("127.0.0.1", self.broker.port, timeout=PATIENCE_S)
        connection.request("GET", ENTRIES, headers={"Accept": "text/event-stream"})
        answer = connection.getresponse()
        self.assertEqual(answer.getheader("X-Accel-Buffering"), "no")
        first = b""
        try:
            first = answer.readline()
            reached.set()
            return (first + answer.read()).decode()
        except http.client.IncompleteRead as cut:
            return (first + cut.partial).decode()
        finally:
            connection.close()

    async def told(self, status: int, code: str, ending):
        """What readers hear who wait while `ending` ends the stream."""
        there = [threading.Event(), threading.Event()]
        readers = [asyncio.create_task(apart(work, reached)) for work, reached in zip((self.poll, self.follow), there)]
        for reached in there:
            self.assertTrue(await apart(reached.wait, PATIENCE_S), "not answered")
        await asyncio.sleep(0.5)
        began = time.monotonic()
        await apart(ending)
        polled, followed = await asyncio.gather(*readers)
        # Not with the comment that comes every 15 s, and before the half minute is over.
        self.assertNotIn("\n:", followed)
        self.assertLess(time.monotonic() - began, 25)
        self.assertEqual(polled, (status, code))
        self.assertTrue(followed.startswith(": follows\n"), followed)
        self.assertIn(f'event: error\ndata: {{"error":{{"code":"{code}"', followed)


class Gone(ApiCase):
    async def test_who_shuts_its_side_is_answered_and_who_follows_may_leave(self):
        self.api.create("s")

        def open_connections() -> float:
            return metrics(self.api.get("/metrics").body.decode())["streamcast_http_connections"]

        def ask(fields: str, more: str = "") -> socket.socket:
            peer = socket.create_connection(("127.0.0.1", self.broker.port), timeout=PATIENCE_S)
            peer.sendall(f"GET {ENTRIES}{more} HTTP/1.1\r\nHost: x\r\n{fields}\r\n".encode())
            return peer

        with ask("") as peer:
            peer.shutdown(socket.SHUT_WR)
            self.assertIn(b'"entries":[]', b"".join(iter(lambda: peer.recv(65_536), b"")))
        self.assertEqual(self.api.insert("s", [{"a": 1}]).status, 200)
        for wait in 0, 20:
            # There is something to say, so nobody waits.
            with socket.create_connection(("127.0.0.1", self.broker.port), timeout=PATIENCE_S) as peer:
                peer.sendall(f"GET /v1/streams/s/entries?wait={wait} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
                peer.shutdown(socket.SHUT_WR)
                self.assertIn(b'"a":1', b"".join(iter(lambda: peer.recv(65_536), b"")))
        before = open_connections()
        for fields, more in ("Accept: text/event-stream\r\n", ""), ("", "&wait=30"):
            with ask(fields, more) as reader:
                if not more:
                    self.assertTrue(reader.recv(65_536).startswith(b"HTTP/1.1 200"))
                until(lambda: open_connections() == before + 1)
            left = time.monotonic()
            until(lambda: open_connections() == before)
            # Not only when the second comment finds nobody, of which there is one every 15 s, or when the wait is over.
            self.assertLess(time.monotonic() - left, 14)


class Lines(ApiCase):
    async def test_they_are_waited_for_without_a_limit_too(self):
        self.api.create("s")
        cursor = self.api.insert("s", [{"a": 1}]).json["entries"][0]["cursor"]
        reader = Api(self.broker.port)
        self.addCleanup(reader.close)
        asked = asyncio.create_task(apart(reader.get, "/v1/streams/s/entries", {"Accept": "application/x-ndjson"}, after=cursor, wait=30))
        await asyncio.sleep(0.3)
        self.api.insert("s", [{"a": 2}, {"a": 3}])
        self.assertEqual([json.loads(line)["entry"]["a"] for line in (await asked).body.splitlines()], [2, 3])


class Deleted(Readers):
    async def test_they_are_told_at_once(self):
        self.api.create("s")
        await self.told(410, "stream_deleted", lambda: self.assertEqual(self.api.call("DELETE", "/v1/streams/s").status, 202))


    async def test_its_id_is_never_that_of_nobody(self):
        made = f"/v1/streams/{self.api.create('s').json['id']}"
        with contextlib.closing(sqlite3.connect(self.broker.root / "journal.db", isolation_level=None, timeout=30)) as other:
            # It cannot be recorded that the stream is deleted as long as somebody else writes.
            other.execute("BEGIN IMMEDIATE")
            deletion = asyncio.create_task(apart(Api(self.broker.port).call, "DELETE", "/v1/streams/s"))
            await apart(until, lambda: self.api.get("/v1/streams/s").status == 503)
            # On a slow machine it is given up by now, and the stream is back.
            self.assertIn(self.api.get(made).code, [(503, "unavailable"), (200, None)])
            other.execute("ROLLBACK")
        deleted = (await deletion).status == 202
        self.assertEqual(self.api.get(made).code, (410, "stream_deleted") if deleted else (200, None))

    async def test_who_reads_meanwhile_learns_it(self):
        for number in range(10):
            made = self.api.create("s").json["id"]
            for _ in range(5):
                self.api.insert("s", [{"a": "x" * 100_000}] * 10, returnEntryIds=False)

            def read():
                api = Api(self.broker.port)
                while (answer := api.read(made, limit=20)).status == 200:
                    pass
                while answer.code == (503, "unavailable") and "out of service" in answer.json["error"]["message"]:
                    answer = api.read(made, limit=20)
                api.close()
                return answer.code

            readers = [asyncio.create_task(apart(read)) for _ in range(3)]
            await asyncio.sleep(0.01 * number)
            self.assertEqual((await apart(self.api.call, "DELETE", "/v1/streams/s")).status, 202)
            self.assertEqual(await asyncio.gather(*readers), [(410, "stream_deleted")] * 3)
        self.assertNotIn("cannot be read", self.broker.log_path.read_text())


class Ended(Readers):
    async def test_they_are_told_in_order(self):
        self.api.create("s")
        await self.told(503, "unavailable", lambda: self.broker.signal(signal.SIGTERM))
        # A second signal would end it at once.
        await eventually(lambda: not self.broker.alive, "it still runs")
        self.assertEqual(self.broker.process.returncode, 0)
        self.assertNotIn("ERROR", self.broker.log_path.read_text())


class Stopped(Readers):
    settings = {"registry.profiles.local.revision": "1"}

    async def test_they_are_told_at_once(self):
        declaration = {"schema": A, "storage_profile": "local", "initialization": "create_if_absent"}
        self.control("s", declaration, If_None_Match="*")
        self.control("s", {"state": "serving"}, "desired", If_Match='"1"')
        self.assertEqual(self.api.insert("s", [{"id": 1, "price": 1}]).status, 200)
        await self.told(503, "unavailable", lambda: self.control("s", {"state": "stopped"}, "desired", If_Match='"2"'))
        # Whoever comes back finds it again, once it is served.
        self.assertEqual(self.api.get("/v1/streams/s/entries").code, (404, "stream_not_found"))
        self.control("s", {"state": "serving"}, "desired", If_Match='"3"')
        self.assertEqual(len(self.api.everything("s")), 1)

    async def test_an_insert_whose_body_comes_after_the_subscribers_have_gone_is_refused(self):
        declaration = {"schema": A, "storage_profile": "local", "initialization": "create_if_absent"}
        self.control("s", declaration, If_None_Match="*")
        self.control("s", {"state": "serving"}, "desired", If_Match='"1"')
        body = b'{"entries":[{"id":1,"price":1}]}'
        with socket.create_connection(("127.0.0.1", self.broker.port), PATIENCE_S) as inserter:
            inserter.sendall(b"POST /v1/streams/s/entries HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nContent-Length: %d\r\n\r\n" % len(body))
            self.assertIn(b" 100 ", inserter.recv(4096))
            # One that does not answer the close keeps the stop waiting.
            with socket.create_connection(("127.0.0.1", self.broker.port), PATIENCE_S) as subscriber:
                subscriber.sendall(upgrade("/s", self.broker.port))
                heard = subscriber.recv(4096)
                stop = asyncio.create_task(apart(self.control, "s", {"state": "stopped"}, "desired", If_Match='"2"'))
                while b"\x03\xe9" not in heard:
                    heard += await apart(subscriber.recv, 4096) or self.fail(heard)
                inserter.sendall(body)
                self.assertIn(b" 503 ", inserter.recv(4096))
            await stop
        self.assertNotIn("ERROR", self.broker.log_path.read_text())

    async def test_who_reads_meanwhile_is_never_sent_behind_the_files(self):
        declaration = {"schema": A, "storage_profile": "local", "initialization": "create_if_absent"}
        self.control("s", declaration, If_None_Match="*")
        self.control("s", {"state": "serving"}, "desired", If_Match='"1"')
        self.assertEqual(self.api.insert("s", [{"id": 1, "price": 1}] * 100).status, 200)
        await self.offline("flush", "s")
        over = threading.Event()

        def read(**start) -> set:
            api, seen = Api(self.broker.port), set()
            while not over.is_set():
                answer = api.read("s", limit=1, **start)
                seen.add(len(answer.json["entries"]) if answer.status == 200 else answer.status)
            api.close()
            return seen - {404, 503}

        readers = [asyncio.create_task(apart(read, **start)) for start in [{}, {"offset": 5}] * 2]
        try:
            for revision in range(2, 82):
                await apart(self.control, "s", {"state": ("stopped", "serving")[revision % 2]}, "desired", If_Match=f'"{revision}"')
        finally:
            over.set()
        self.assertEqual(await asyncio.gather(*readers), [{1}] * 4)

    async def test_answers_that_nobody_reads_have_a_bound(self):
        api = self.api
        api.create("large")
        for _ in range(10):
            self.assertEqual(api.insert("large", [{"text": "x" * 800}] * 1_000, returnEntryIds=False).status, 200)
        with self.nobody_reads("GET /v1/streams/large/entries?limit=10000"):
            # The others have shorter pages meanwhile, and all that is there.
            page = api.get("/v1/streams/large/entries?limit=10000").json
            self.assertLess(len(page["entries"]), 1_000)
            self.assertEqual(len(api.everything("large")), 10_000)
            lines = api.get("/v1/streams/large/entries?limit=10000", {"Accept": "application/x-ndjson"})
            self.assertEqual(lines.status, 200)
            self.assertLess(len(lines.body.splitlines()), 1_000)
        until(lambda: len(api.get("/v1/streams/large/entries?limit=10000").json["entries"]) > 5_000)

    async def test_answers_to_inserts_that_nobody_reads_take_nothing(self):
        self.api.create("many")
        body = {"idempotencyKey": "k", "entries": [{}] * 100_000}
        answer = self.api.call("POST", "/v1/streams/many/entries", body)
        self.assertEqual([entry["offset"] for entry in answer.json["entries"]], list(range(1, 100_001)))
        before = self.broker.resident_bytes()
        with self.nobody_reads("POST /v1/streams/many/entries", json.dumps(body).encode()):
            self.assertLess(self.broker.resident_bytes() - before, 300 << 20)

    @contextlib.contextmanager
    def nobody_reads(self, call: str, body: bytes = b""):
        """80 answers to a call, which lie there."""
        with contextlib.ExitStack() as stack:
            peers = [stack.enter_context(socket.socket()) for _ in range(80)]
            for peer in peers:
                # Or the kernel would take most of an answer.
                peer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
                peer.connect(("127.0.0.1", self.broker.port))
                peer.sendall(f"{call} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body)

            def statuses() -> list[bytes]:
                ready, _, _ = select.select(peers, [], [], 0)
                return [peer.recv(12, socket.MSG_PEEK)[9:] for peer in ready]

            until(lambda: len(statuses()) == len(peers))
            self.assertEqual(set(statuses()), {b"200"})
            self.assertLess(self.broker.resident_bytes(), 700 << 20)
            yield

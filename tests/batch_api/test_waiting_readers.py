"""Long-poll and SSE readers when they disconnect or stall, their stream is deleted or stopped, or the broker shuts down."""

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

from batch_api.batch_api_case import ApiCase
from harness.ws import upgrade
from support.batch_api_client import Answer, Api, in_thread, until
from support.broker import TIMEOUT_S, A, eventually, metrics

ENTRIES = "/v1/streams/s/entries?after=head"


class WaitingReaderCase(ApiCase):
    def poll(self, reached: threading.Event):
        """Long-polls for up to 30 s and returns the status and error code."""
        api = Api(self.broker.port)
        # After this request the connection is accepted, so the next one is read immediately.
        self.assertEqual(api.get("/healthz").status, 200)
        api.connection.request("GET", f"{ENTRIES}&wait=30")
        reached.set()
        response = api.connection.getresponse()
        answer = Answer(response.status, response.headers, response.read())
        api.close()
        return answer.code

    def follow(self, reached: threading.Event) -> str:
        """Reads server-sent events until the response ends, cleanly or not."""
        connection = http.client.HTTPConnection("127.0.0.1", self.broker.port, timeout=TIMEOUT_S)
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

    async def assert_readers_get(self, status: int, code: str, ending):
        """Asserts that waiting long-poll and SSE readers promptly get `status` and `code` when `ending` is called."""
        ready = [threading.Event(), threading.Event()]
        readers = [asyncio.create_task(in_thread(work, reached)) for work, reached in zip((self.poll, self.follow), ready)]
        for reached in ready:
            self.assertTrue(await in_thread(reached.wait, TIMEOUT_S), "the request got no response")
        await asyncio.sleep(0.5)
        started_at = time.monotonic()
        await in_thread(ending)
        polled, followed = await asyncio.gather(*readers)
        # The error must arrive before the 15 s keep-alive comment and before the 30 s wait ends.
        self.assertNotIn("\n:", followed)
        self.assertLess(time.monotonic() - started_at, 25)
        self.assertEqual(polled, (status, code))
        self.assertTrue(followed.startswith(": follows\n"), followed)
        self.assertIn(f'event: error\ndata: {{"error":{{"code":"{code}"', followed)


class ReaderDisconnectTests(ApiCase):
    async def test_half_closed_reader_gets_response_and_disconnect_is_detected(self):
        self.api.create("s")

        def open_connections() -> float:
            return metrics(self.api.get("/metrics").body.decode())["streamcast_http_connections"]

        def ask(fields: str, more: str = "") -> socket.socket:
            peer = socket.create_connection(("127.0.0.1", self.broker.port), timeout=TIMEOUT_S)
            peer.sendall(f"GET {ENTRIES}{more} HTTP/1.1\r\nHost: x\r\n{fields}\r\n".encode())
            return peer

        with ask("") as peer:
            peer.shutdown(socket.SHUT_WR)
            self.assertIn(b'"entries":[]', b"".join(iter(lambda: peer.recv(65_536), b"")))
        self.assertEqual(self.api.insert("s", [{"a": 1}]).status, 200)
        for wait in 0, 20:
            # Entries are available, so the request does not wait.
            with socket.create_connection(("127.0.0.1", self.broker.port), timeout=TIMEOUT_S) as peer:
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
            # The disconnect must be noticed before a keep-alive write (every 15 s) fails or the wait ends.
            self.assertLess(time.monotonic() - left, 14)


class NdjsonLongPollTests(ApiCase):
    async def test_ndjson_read_without_limit_waits_for_entries(self):
        self.api.create("s")
        cursor = self.api.insert("s", [{"a": 1}]).json["entries"][0]["cursor"]
        reader = Api(self.broker.port)
        self.addCleanup(reader.close)
        pending = asyncio.create_task(in_thread(reader.get, "/v1/streams/s/entries", {"Accept": "application/x-ndjson"}, after=cursor, wait=30))
        await asyncio.sleep(0.3)
        self.api.insert("s", [{"a": 2}, {"a": 3}])
        self.assertEqual([json.loads(line)["entry"]["a"] for line in (await pending).body.splitlines()], [2, 3])


class StreamDeletionReaderTests(WaitingReaderCase):
    async def test_waiting_readers_get_410_immediately(self):
        self.api.create("s")
        await self.assert_readers_get(410, "stream_deleted", lambda: self.assertEqual(self.api.call("DELETE", "/v1/streams/s").status, 202))

    async def test_stream_id_never_returns_404_during_deletion(self):
        created = f"/v1/streams/{self.api.create('s').json['id']}"
        with contextlib.closing(sqlite3.connect(self.broker.root / "journal.db", isolation_level=None, timeout=30)) as other:
            # Holding the journal's write lock keeps the deletion from being recorded.
            other.execute("BEGIN IMMEDIATE")
            deletion = asyncio.create_task(in_thread(Api(self.broker.port).call, "DELETE", "/v1/streams/s"))
            await in_thread(until, lambda: self.api.get("/v1/streams/s").status == 503)
            # On a slow machine the deletion may have timed out, which puts the stream back in service.
            self.assertIn(self.api.get(created).code, [(503, "unavailable"), (200, None)])
            other.execute("ROLLBACK")
        deleted = (await deletion).status == 202
        self.assertEqual(self.api.get(created).code, (410, "stream_deleted") if deleted else (200, None))

    async def test_concurrent_readers_end_with_410(self):
        for number in range(10):
            created = self.api.create("s").json["id"]
            for _ in range(5):
                self.api.insert("s", [{"a": "x" * 100_000}] * 10, returnEntryIds=False)

            def read():
                api = Api(self.broker.port)
                while (answer := api.read(created, limit=20)).status == 200:
                    pass
                while answer.code == (503, "unavailable") and "not being served" in answer.json["error"]["message"]:
                    answer = api.read(created, limit=20)
                api.close()
                return answer.code

            readers = [asyncio.create_task(in_thread(read)) for _ in range(3)]
            await asyncio.sleep(0.01 * number)
            self.assertEqual((await in_thread(self.api.call, "DELETE", "/v1/streams/s")).status, 202)
            self.assertEqual(await asyncio.gather(*readers), [(410, "stream_deleted")] * 3)
        self.assertNotRegex(self.broker.log_path.read_text(), "cannot read|cannot access|replay read failed")


class BrokerShutdownReaderTests(WaitingReaderCase):
    async def test_waiting_readers_get_503_on_graceful_shutdown(self):
        self.api.create("s")
        await self.assert_readers_get(503, "unavailable", lambda: self.broker.signal(signal.SIGTERM))
        # Only wait here: a second signal would force an immediate exit.
        await eventually(lambda: not self.broker.alive, "the broker did not exit")
        self.assertEqual(self.broker.process.returncode, 0)
        self.assertNotIn("ERROR", self.broker.log_path.read_text())


class StreamStopAndSlowReaderTests(WaitingReaderCase):
    settings = {"registry.profiles.local.revision": "1"}

    async def test_waiting_readers_get_503_immediately(self):
        declaration = {"schema": A, "storage_profile": "local", "initialization": "create_if_absent"}
        self.control("s", declaration, If_None_Match="*")
        self.control("s", {"state": "serving"}, "desired", If_Match='"1"')
        self.assertEqual(self.api.insert("s", [{"id": 1, "price": 1}]).status, 200)
        await self.assert_readers_get(503, "unavailable", lambda: self.control("s", {"state": "stopped"}, "desired", If_Match='"2"'))
        # The stream is not found while stopped, and readable again once it is served.
        self.assertEqual(self.api.get("/v1/streams/s/entries").code, (404, "stream_not_found"))
        self.control("s", {"state": "serving"}, "desired", If_Match='"3"')
        self.assertEqual(len(self.api.everything("s")), 1)

    async def test_insert_completed_after_subscribers_are_closed_is_rejected(self):
        declaration = {"schema": A, "storage_profile": "local", "initialization": "create_if_absent"}
        self.control("s", declaration, If_None_Match="*")
        self.control("s", {"state": "serving"}, "desired", If_Match='"1"')
        body = b'{"entries":[{"id":1,"price":1}]}'
        with socket.create_connection(("127.0.0.1", self.broker.port), TIMEOUT_S) as inserter:
            inserter.sendall(b"POST /v1/streams/s/entries HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nContent-Length: %d\r\n\r\n" % len(body))
            self.assertIn(b" 100 ", inserter.recv(4096))
            # A subscriber that ignores the close frame keeps the stop in progress.
            with socket.create_connection(("127.0.0.1", self.broker.port), TIMEOUT_S) as subscriber:
                subscriber.sendall(upgrade("/s", self.broker.port))
                received = subscriber.recv(4096)
                stop = asyncio.create_task(in_thread(self.control, "s", {"state": "stopped"}, "desired", If_Match='"2"'))
                while b"\x03\xe9" not in received:
                    received += await in_thread(subscriber.recv, 4096) or self.fail(received)
                inserter.sendall(body)
                self.assertIn(b" 503 ", inserter.recv(4096))
            await stop
        self.assertNotIn("ERROR", self.broker.log_path.read_text())

    async def test_reads_during_stop_and_serve_never_skip_sealed_rows(self):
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

        readers = [asyncio.create_task(in_thread(read, **start)) for start in [{}, {"offset": 5}] * 2]
        try:
            for revision in range(2, 82):
                await in_thread(self.control, "s", {"state": ("stopped", "serving")[revision % 2]}, "desired", If_Match=f'"{revision}"')
        finally:
            over.set()
        self.assertEqual(await asyncio.gather(*readers), [{1}] * 4)

    async def test_unread_read_responses_use_bounded_memory(self):
        api = self.api
        api.create("large")
        for _ in range(10):
            self.assertEqual(api.insert("large", [{"text": "x" * 800}] * 1_000, returnEntryIds=False).status, 200)
        with self.unread_responses("GET /v1/streams/large/entries?limit=10000"):
            # Meanwhile other clients get shorter pages but can still read everything.
            page = api.get("/v1/streams/large/entries?limit=10000").json
            self.assertLess(len(page["entries"]), 1_000)
            self.assertEqual(len(api.everything("large")), 10_000)
            lines = api.get("/v1/streams/large/entries?limit=10000", {"Accept": "application/x-ndjson"})
            self.assertEqual(lines.status, 200)
            self.assertLess(len(lines.body.splitlines()), 1_000)
        until(lambda: len(api.get("/v1/streams/large/entries?limit=10000").json["entries"]) > 5_000)

    async def test_unread_insert_responses_use_little_memory(self):
        self.api.create("many")
        body = {"idempotencyKey": "k", "entries": [{}] * 100_000}
        answer = self.api.call("POST", "/v1/streams/many/entries", body)
        self.assertEqual([entry["offset"] for entry in answer.json["entries"]], list(range(1, 100_001)))
        before = self.broker.resident_bytes()
        with self.unread_responses("POST /v1/streams/many/entries", json.dumps(body).encode()):
            self.assertLess(self.broker.resident_bytes() - before, 300 << 20)

    @contextlib.contextmanager
    def unread_responses(self, call: str, body: bytes = b""):
        """Sends the request on 80 connections and leaves the responses unread."""
        with contextlib.ExitStack() as stack:
            peers = [stack.enter_context(socket.socket()) for _ in range(80)]
            for peer in peers:
                # With the default buffer size the kernel would absorb most of a response.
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

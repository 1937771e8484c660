"""Every endpoint of the HTTP batch API, with its success and error responses."""

import asyncio
import json
import select
import signal
import socket
import sqlite3
import time

import pyarrow.ipc

from batch_api.batch_api_case import ApiCase
from support.batch_api_client import Api, in_thread, until
from support.broker import A, stream

try:
    import streamcast as sc
except ImportError:
    sc = None

ARROW = "application/vnd.apache.arrow.stream"


class BatchEndpointTests(ApiCase):
    streams = (stream("t", A), stream("live", None), stream("once", A, exactly_once=True))

    async def test_stream_lifecycle_from_creation_to_deletion(self):
        api = self.api
        created = api.create("events", validator='entry.user_id != ""')
        self.assertEqual(created.status, 201, created.body)
        created = created.json
        self.assertRegex(created["id"], "^str_[0-9a-f]{32}$")
        self.assertEqual((created["cursor"], created["entryCount"], created["validatorVersion"], created["schema"]), (None, 0, 1, None))
        self.assertIn("events", [one["name"] for one in api.get("/v1/streams").json["streams"]])
        answer = api.insert("events", [{"user_id": "u1", "amount": 100}, {"user_id": "u2", "amount": 200}], idempotencyKey="req-1")
        self.assertEqual(answer.status, 200, answer.body)
        first = answer.json
        self.assertEqual((first["inserted"], first["duplicate"], len(first["entries"])), (2, False, 2))
        self.assertEqual(first["entries"][1]["cursor"], first["committedCursor"])
        again = api.insert("events", [{"user_id": "u1", "amount": 100}, {"user_id": "u2", "amount": 200}], idempotencyKey="req-1")
        self.assertEqual(again.json, first | {"duplicate": True})
        refused = api.insert("events", [{"user_id": "u3"}, {"user_id": ""}, {"amount": 1}])
        self.assertEqual(refused.code, (422, "validation_failed"))
        self.assertEqual([one["index"] for one in refused.json["error"]["details"]["failures"]], [1, 2])
        self.assertEqual(api.call("PATCH", "/v1/streams/events", {"validator": None}).json["validatorVersion"], 2)
        self.assertEqual(api.insert(created["id"], [{"user_id": ""}], returnEntryIds=False).status, 200)
        page = api.read("events").json
        self.assertEqual([one["entry"] for one in page["entries"]],
                         [{"user_id": "u1", "amount": 100}, {"user_id": "u2", "amount": 200}, {"user_id": ""}])
        self.assertEqual(page["cursor"], page["head"])
        now = api.get("/v1/streams/events").json
        self.assertEqual((now["cursor"], now["entryCount"]), (page["head"], 3))
        # Schemaless rows are returned unchanged over both HTTP and WebSocket.
        self.assertEqual([row for _, _, row in await self.broker.log_of("events")], [one["entry"] for one in page["entries"]])
        self.assertEqual((await self.broker.publish("events", '{"any":[1,{"b":null}]}'))[0], {"ok": [4]})
        self.assertEqual(api.read("events", after=page["head"]).json["entries"][0]["entry"], {"any": [1, {"b": None}]})
        await self.broker.restart()
        api.close()
        self.assertEqual(api.get("/v1/streams/events").json["validatorVersion"], 2)
        self.assertEqual(len(api.everything(created["id"])), 4)
        gone = api.call("DELETE", "/v1/streams/events")
        self.assertEqual((gone.status, gone.json["state"]), (202, "deleting"))
        self.assertEqual(api.get("/v1/streams/events").code, (404, "stream_not_found"))
        for answer in (api.read(created["id"]), api.insert(created["id"], [{}]), api.get(f"/v1/streams/{created['id']}")):
            self.assertEqual(answer.code, (410, "stream_deleted"))
        other = api.create("events").json
        self.assertNotEqual(other["id"], created["id"])
        self.assertEqual(api.read("events").json, {"entries": [], "cursor": None, "head": None})
        until(lambda: api.get(f"/v1/streams/{created['id']}").json["error"]["details"]["state"] == "deleted")
        await self.broker.restart(kill=True)
        api.close()
        self.assertEqual(api.get(f"/v1/streams/{created['id']}").code, (410, "stream_deleted"))
        self.assertEqual(api.get("/v1/streams/events").json["id"], other["id"])
        left = sqlite3.connect(self.broker.root / "journal.db")
        tables = [name for (name,) in left.execute("SELECT name FROM sqlite_schema WHERE name LIKE 'batches_%'")]
        left.close()
        self.assertEqual(len(tables), 3, tables)

    async def test_http_and_websocket_share_same_rows(self):
        live, _ = await self.broker.attach("t")
        answer = self.api.insert("t", [{"id": 1, "price": 2}, {"id": 2, "price": 3, "name": "x"}]).json
        seen = []
        while len(seen) < 2:
            seen += map(json.loads, await live.take())
        self.assertEqual([row for _, _, row in seen],
                         [{"id": 1, "price": 2.0, "name": None}, {"id": 2, "price": 3.0, "name": "x"}])
        self.assertEqual([offset for offset, _, _ in seen], [one["offset"] for one in answer["entries"]])
        waiting = in_thread(Api(self.broker.port).read, "t", after=answer["committedCursor"], wait=30)
        follower = SseClient(self.broker.port, "t", answer["committedCursor"])
        waiting = asyncio.create_task(waiting)
        await asyncio.sleep(0.3)
        started_at = time.monotonic()
        await self.broker.publish("t", '{"id":3,"price":1}')
        page = (await waiting).json
        self.assertLess(time.monotonic() - started_at, 20)
        self.assertEqual([(one["offset"], one["entry"]["id"]) for one in page["entries"]], [(3, 3)])
        event = await in_thread(follower.event)
        self.assertEqual(event["data"]["offset"], 3)
        self.assertEqual(event["id"], page["cursor"])
        follower.close()
        self.assertEqual([(offset, ts, row) for offset, ts, row in await self.broker.log_of("t")],
                         [(one["offset"], one["ts"], one["entry"]) for one in self.api.everything("t")])

    async def test_official_client_receives_inserted_rows(self):
        if not sc:
            self.skipTest("the streamcast package is not installed")
        self.api.create("any")
        for name, entry in (("t", {"id": 7, "price": 1.5, "name": None}), ("any", {"deep": {"list": [1, 2.5, "x"]}})):
            async with sc.connect(self.broker.uri(name)) as live:
                self.api.insert(name, [entry])
                self.assertEqual((await live.recv())[2], entry)
            async with sc.connect(self.broker.uri(name), offset=sc.EARLIEST) as replay:
                self.assertEqual((await replay.recv())[2], entry)
            async with sc.publish(self.broker.uri(name)) as publisher:
                self.assertEqual(await publisher.send(entry), 2)
            self.assertEqual([one["entry"] for one in self.api.everything(name)], [entry, entry])

    async def test_read_as_pages_ndjson_long_poll_and_sse(self):
        api = self.api
        api.insert("t", [{"id": i, "price": i % 3} for i in range(2500)], returnEntryIds=False)
        want = list(range(2500))
        self.assertEqual([one["entry"]["id"] for one in api.everything("t", limit=999)], want)
        self.assertEqual(len(api.read("t").json["entries"]), 1000)
        self.assertEqual(len(api.read("t", limit=10000).json["entries"]), 2500)
        page = api.read("t", where='{"price":1}', limit=10).json
        self.assertEqual([one["entry"]["id"] for one in page["entries"]], list(range(1, 30, 3)))
        rest = api.read("t", where='{"price":1}', limit=10000, after=page["cursor"]).json
        self.assertEqual([one["entry"]["id"] for one in rest["entries"]], list(range(31, 2500, 3)))
        lines = api.get("/v1/streams/t/entries", {"Accept": "application/x-ndjson"})
        self.assertEqual([json.loads(line)["entry"]["id"] for line in lines.body.splitlines()], want)
        self.assertEqual(lines.headers["Streamcast-Cursor"], rest["head"])
        some = api.get("/v1/streams/t/entries", {"Accept": "application/x-ndjson"}, limit=5)
        self.assertEqual(len(some.body.splitlines()), 5)
        self.assertEqual(some.headers["Streamcast-Cursor"], json.loads(some.body.splitlines()[-1])["cursor"])
        started_at = time.monotonic()
        empty = api.read("t", after="head", wait=0.3).json
        self.assertGreater(time.monotonic() - started_at, 0.25)
        self.assertEqual((empty["entries"], empty["cursor"]), ([], empty["head"]))
        follower = SseClient(self.broker.port, "t", None)
        events = [follower.event() for _ in range(10)]
        follower.close()
        self.assertEqual([one["data"]["entry"]["id"] for one in events], want[:10])
        follower = SseClient(self.broker.port, "t", None, last_event_id=events[-1]["id"])
        self.assertEqual(follower.event()["data"]["entry"]["id"], 10)
        follower.close()

    async def test_arrow_response_matches_json_page(self):
        api = self.api
        api.create("any")
        for name in "t", "any":
            created = api.insert(name, [{"id": i, "price": i % 3, "name": f"é{i}" if i % 2 else None} for i in range(12)]).json["entries"]
            api.erase(name, entryIds=[created[4]["id"]])
            for query, count in ({}, 11), ({"limit": 5}, 5), ({"after": created[2]["cursor"], "where": '{"price":1}'}, 2), ({"after": "head"}, 0):
                with self.subTest(name, **query):
                    page = api.read(name, **query).json
                    answer = api.get(f"/v1/streams/{name}/entries", {"Accept": ARROW}, **query)
                    self.assertEqual((answer.headers["Content-Type"], answer.headers["Streamcast-Cursor"]), (ARROW, page["cursor"]))
                    table = pyarrow.ipc.open_stream(answer.body).read_all()
                    columns = [*A["properties"]] if name == "t" else ["entry"]
                    self.assertEqual((table.column_names, len(table)), (["litelink_offset", *columns, "streamcast_ts"], count))
                    found = [
                        (one.pop("litelink_offset"), one.pop("streamcast_ts"), one if name == "t" else json.loads(one["entry"]))
                        for one in table.to_pylist()
                    ]
                    self.assertEqual(found, [(one["offset"], one["ts"], one["entry"]) for one in page["entries"]])

    async def test_stream_list_paginates_by_name(self):
        for name in "b", "a", "B":
            self.api.create(name)
        for query, names, following in [
            ({"limit": 2}, ["B", "a"], "a"), ({"limit": 2, "after": "a"}, ["b", "once"], "once"),
            ({"limit": 2, "after": "once"}, ["t"], None), ({"after": "c"}, ["once", "t"], None),
        ]:
            page = self.api.get("/v1/streams", **query).json
            self.assertEqual(([one["name"] for one in page["streams"]], page["next"]), (names, following), query)

    async def test_requests_exactly_at_limits_are_accepted(self):
        self.broker.adapter.settings["max_row_bytes"] = "2MiB"
        await self.broker.restart()
        name = "n" * 128
        self.assertEqual(self.api.create(name).status, 201)
        self.assertEqual(self.api.insert(name, [{}], idempotencyKey="é" * 256).status, 200)
        entry = '{"a":"' + "x" * ((1 << 20) - 8) + '"}'
        self.assertEqual(self.api.call("POST", f"/v1/streams/{name}/entries", f'{{"entries":[{entry}]}}'.ljust(8 << 20)).status, 200)
        self.assertEqual([one["entry"] for one in self.api.everything(name)], [{}, json.loads(entry)])

    async def test_sse_from_head_is_resumable_before_first_entry(self):
        self.api.create("h")
        # In the first iteration the stream is empty and has no head.
        for number in range(2):
            follower = SseClient(self.broker.port, "h", "head")
            event = follower.event()
            follower.close()
            self.assertEqual(list(event), ["id"])
            self.api.insert("h", [{"n": number}])
            follower = SseClient(self.broker.port, "h", "head", last_event_id=event["id"])
            self.assertEqual(follower.event()["data"]["entry"], {"n": number})
            follower.close()

    async def test_page_size_is_limited_to_8_mib(self):
        api = self.api
        api.create("wide")
        for size, count in ((1_000_000, 12), (850, 10_000)):
            entries = [{"n": n, "text": "x" * size} for n in range(count)]
            for begin in range(0, count, 6 if size > 1000 else 5_000):
                self.assertEqual(api.insert("wide", entries[begin : begin + (6 if size > 1000 else 5_000)]).status, 200)
        for headers in ({}, {"Accept": "application/x-ndjson"}):
            after, found, pages = "", [], 0
            while True:
                answer = api.get("/v1/streams/wide/entries", headers, limit=10_000, after=after)
                self.assertLessEqual(len(answer.body), 8 << 20)
                page = [json.loads(line) for line in answer.body.splitlines()] if headers else answer.json["entries"]
                if not page:
                    break
                found, pages, after = found + page, pages + 1, answer.headers["streamcast-cursor"] if headers else answer.json["cursor"]
            self.assertEqual([one["offset"] for one in found], list(range(1, 10_013)))
            # Pages are also nearly full: 12 MB plus 9 MB of rows take three.
            self.assertEqual(pages, 3)

    async def test_readers_can_wait_on_empty_stream(self):
        api = self.api
        api.create("new")
        for query in ({}, {"offset": 0}, {"offset": 1}, {"after": "head"}):
            # Cursor and head are both null, so a client that pages until they are equal stops here.
            self.assertEqual(api.read("new", **query).json, {"entries": [], "cursor": None, "head": None}, query)
        self.assertEqual(api.read("new", offset=2).code, (400, "invalid_request"))
        follow = SseClient(self.broker.port, "new", None, offset=1)
        other = Api(self.broker.port)
        waiting = asyncio.create_task(in_thread(other.read, "new", offset=1, wait=30))
        await asyncio.sleep(0.3)
        # Other requests are served while the readers wait.
        api.close()
        api.timeout = 15
        self.assertEqual(api.get("/healthz").status, 200)
        self.assertEqual(api.insert("new", [{"n": 1}]).status, 200)
        self.assertEqual([one["entry"] for one in (await waiting).json["entries"]], [{"n": 1}])
        self.assertEqual(follow.event()["data"]["entry"], {"n": 1})
        follow.close()
        other.close()

    async def test_invalid_requests_get_expected_status_and_error_code(self):
        api = self.api
        api.create("any")
        one = api.insert("t", [{"id": 1, "price": 1}], idempotencyKey="k").json
        foreign = api.insert("any", [{}]).json["committedCursor"]
        path = "/v1/streams/t/entries"
        deep = '{"a":' * 33 + "1" + "}" * 33
        for want, answer in [
            ((400, "invalid_json"), api.call("POST", path, "{")),
            ((400, "invalid_request"), api.call("POST", path, "[]")),
            ((400, "invalid_request"), api.insert("t", [])),
            ((400, "invalid_request"), api.insert("t", [{"id": 1, "price": 1}], idempotencyKey="x" * 257)),
            ((400, "invalid_request"), api.insert("t", [{"id": 1, "price": 1}], what=1)),
            ((400, "invalid_cursor"), api.read("t", after="cur_x")),
            ((400, "invalid_cursor"), api.read("t", after=foreign)),
            ((400, "invalid_cursor"), api.get(path, {"Accept": "text/event-stream", "Last-Event-ID": foreign})),
            ((400, "invalid_request"), api.read("t", limit=0)),
            ((400, "invalid_request"), api.read("t", limit=10001)),
            ((400, "invalid_request"), api.read("t", wait=31)),
            ((400, "invalid_request"), api.read("t", x=1)),
            ((400, "invalid_where"), api.read("t", where="{")),
            ((400, "invalid_where"), api.read("t", where='{"nope":1}')),
            ((400, "invalid_name"), api.create("a b")),
            ((400, "invalid_name"), api.create("n" * 129)),
            ((400, "invalid_validator"), api.create("v", validator="entry.")),
            ((400, "invalid_validator"), api.create("v", validator="other == 1")),
            ((400, "invalid_validator"), api.create("v", validator=5)),
            ((400, "invalid_validator"), api.call("PATCH", "/v1/streams/any", {"validator": "("})),
            ((400, "invalid_request"), api.call("PATCH", "/v1/streams/any", {})),
            ((400, "invalid_request"), api.call("POST", "/v1/streams", {})),
            ((400, "invalid_entry_id"), api.erase("t", entryIds=["ent_x"])),
            ((400, "invalid_request"), api.erase("t")),
            ((400, "invalid_request"), api.erase("t", entryIds=[])),
            ((403, "forbidden"), api.call("POST", "/v1/streams", {"name": "x"}, {"Origin": "http://evil.example"})),
            *(((403, "forbidden"), api.call("POST", "/v1/streams", {"name": "x"}, {field: value})) for field, value in [
                ("Host", "broker.example"), ("X-Forwarded-For", "203.0.113.9"), ("Forwarded", "for=203.0.113.9"), ("Via", "1.1 proxy"), ("X-Real-IP", "203.0.113.9"),
            ]),
            ((404, "stream_not_found"), api.read("nope")),
            ((404, "stream_not_found"), api.get("/v1/streams/str_" + "0" * 32)),
            ((404, "stream_not_found"), api.call("DELETE", "/v1/streams/nope")),
            ((409, "stream_exists"), api.create("any")),
            ((409, "stream_exists"), api.create("t")),
            ((409, "stream_not_durable"), api.read("live")),
            ((409, "stream_is_configured"), api.call("DELETE", "/v1/streams/t")),
            ((409, "idempotency_key_reused"), api.insert("t", [{"id": 2, "price": 1}], idempotencyKey="k")),
            ((413, "request_too_large"), api.insert("any", [{"a": "x" * (1 << 20)}])),
            ((413, "request_too_large"), api.call("POST", "/v1/streams/any/entries", '{"entries":[' + "{}," * 100000 + "{}]}")),
            # This client sends the whole body before it reads the response.
            ((413, "request_too_large"), api.call("POST", path, b" " * ((8 << 20) + 1))),
            ((413, "request_too_large"), api.call("POST", path, b" " * (20 << 20))),
            ((413, "request_too_large"), api.call("PUT", "/v1/streams/t/retention", b" " * (8 << 20))),
            ((422, "validation_failed"), api.insert("t", [{"id": "x", "price": 1}])),
            ((422, "validation_failed"), api.insert("t", [{"id": 1, "price": 1}, 7])),
            ((422, "validation_failed"), api.call("POST", "/v1/streams/any/entries", '{"entries":[' + deep + "]}")),
            ((422, "invalid_schema"), api.create("s", schema={"properties": {"a": {"type": "nope"}}})),
            ((405, None), api.call("PUT", path, "{}")),
        ]:
            with self.subTest(want=want, body=answer.body[:200]):
                self.assertEqual(answer.code, want)
        # An oversized body is rejected up front by its Content-Length, or during a chunked upload.
        for head in (f"Content-Length: {(8 << 20) + 1}", "Transfer-Encoding: chunked"):
            with socket.create_connection(("127.0.0.1", self.broker.port), timeout=60) as raw:
                raw.sendall(f"POST {path} HTTP/1.1\r\nHost: x\r\n{head}\r\n\r\n".encode())
                try:
                    for _ in range(9 if "chunked" in head else 1):
                        raw.sendall(b"100000\r\n" + b" " * 0x100000 + b"\r\n")
                except OSError:
                    pass
                self.assertTrue(raw.recv(4096).startswith(b"HTTP/1.1 413"), head)
        # None of the rejected requests stored a row.
        self.assertEqual([entry["cursor"] for entry in api.everything("t")], [one["committedCursor"]])

    async def test_maximum_size_batch_is_accepted(self):
        self.api.create("any")
        entries = [{"n": i, "text": "x" * 50} for i in range(100_000)]
        started_at = time.monotonic()
        answer = self.api.insert("any", entries, idempotencyKey="big")
        took = time.monotonic() - started_at
        self.assertEqual(answer.status, 200)
        self.assertEqual((answer.json["inserted"], len(answer.json["entries"])), (100_000, 100_000))
        print(f"({100_000 / took:,.0f} entries/s with ids)", end=" ")
        self.assertEqual(self.api.insert("any", entries, idempotencyKey="big").json["duplicate"], True)
        self.assertEqual(self.api.get("/v1/streams/any").json["entryCount"], 100_000)
        lines = self.api.get("/v1/streams/any/entries", {"Accept": "application/x-ndjson"})
        self.assertEqual(lines.body.count(b"\n"), 100_000)

    async def test_validator_applies_from_moment_of_stream_creation(self):
        names = [f"v{number}" for number in range(20)]

        def insert() -> int:
            """Inserts an invalid entry into each stream as soon as it exists; returns how many were not rejected."""
            api, taken = Api(self.broker.port), 0
            for name in names:
                while (answer := api.insert(name, [{"n": 0}])).status == 404:
                    pass
                taken += answer.status != 422
            api.close()
            return taken

        trying = [asyncio.create_task(in_thread(insert)) for _ in range(3)]
        for name in names:
            self.assertEqual((await in_thread(self.api.create, name, validator="entry.n > 0")).status, 201)
        self.assertEqual(await asyncio.gather(*trying), [0, 0, 0])

    def send_without_reading(self, count: int, call: bytes, body: bytes) -> list[socket.socket]:
        """Sends the same request on `count` connections without reading the responses."""
        peers = [self.enterContext(socket.create_connection(("127.0.0.1", self.broker.port))) for _ in range(count)]
        for peer in peers:
            peer.sendall(b"%s HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s" % (call, len(body), body))
        return peers

    def large_batches_beside(self, count: int, call: bytes, body: bytes) -> list[socket.socket]:
        """Sends `count` requests for the stream `slow`, then asserts that another stream accepts batches that need a worker thread."""
        self.api.create("slow")
        self.api.create("other")
        slow = self.send_without_reading(count, call, body)
        for _ in range(3):
            self.assertEqual(self.api.insert("other", [{"t": "x" * 100_000}]).status, 200)
        return slow

    async def test_slow_validator_does_not_block_other_streams(self):
        for name in ("slow", "other"):
            self.api.create(name, validator="entry.l.all(a, entry.l.all(b, a <= b))")
        # Each of these batches uses its full validation time limit of 10 s.
        body = json.dumps({"entries": [{"l": [0] * 500}] * 1_000}).encode()
        slow = self.send_without_reading(6, b"POST /v1/streams/slow/entries", body)
        for _ in range(10):
            self.assertEqual(self.api.insert("other", [{"l": [0]}]).status, 200)
            time.sleep(0.05)
        self.assertEqual(select.select(slow, [], [], 0)[0], [], "the request waited for a slow request to finish")

    async def test_slow_validator_compilation_does_not_block_large_batches(self):
        # The first regex needs the maximum allowed amount of case folding; the second is invalid.
        source = "entry.t.matches(r'(?i)" + r"[\Wa]" * 31 + "') || entry.t.matches('(')"
        slow = self.large_batches_beside(40, b"PATCH /v1/streams/slow", json.dumps({"validator": source}).encode())
        ended = select.select(slow, [], [], 0)[0]
        self.assertLess(len(ended), 36, "the request waited for the slow requests queued before it")
        self.assertIn(b"invalid_validator", slow[0].recv(4096))

    async def test_erasures_with_long_filters_do_not_block_large_batches(self):
        # The unknown field makes each request fail right after its filter is parsed.
        body = b'{"where":{"n":[%s1]},"unknown":1}' % (b"1," * 500_000)
        slow = self.large_batches_beside(20, b"POST /v1/streams/slow/erasures", body)
        self.assertLess(len(select.select(slow, [], [], 0)[0]), 16, "the request waited for the slow requests queued before it")

    async def test_insert_queued_too_long_for_validation_gets_429(self):
        self.api.create("slow", validator="entry.l.all(a, entry.l.all(b, a <= b))")
        body = json.dumps({"entries": [{"l": [0] * 500}] * 1_000}).encode()
        waiting = [self.enterContext(socket.create_connection(("127.0.0.1", self.broker.port), 60)) for _ in range(12)]
        for peer in waiting:
            peer.sendall(b"POST /v1/streams/slow/entries HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
        time.sleep(2)
        # Suspend the broker so that the timeout elapses without using CPU.
        self.broker.process.send_signal(signal.SIGSTOP)
        time.sleep(20)
        self.broker.process.send_signal(signal.SIGCONT)
        self.assertIn(b"429", (peer.recv(12)[9:] for peer in reversed(waiting)))

    async def test_queued_insert_is_not_rejected_by_removed_validator(self):
        self.api.create("slow", validator="entry.l.all(a, entry.l.all(b, a <= b))")
        body = json.dumps({"entries": [{"l": [0] * 500}] * 4 + [{"l": [1, 0]}]}).encode()
        waiting = [self.enterContext(socket.create_connection(("127.0.0.1", self.broker.port), 60)) for _ in range(30)]
        for peer in waiting:
            peer.sendall(b"POST /v1/streams/slow/entries HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
        select.select(waiting, [], [], 60)
        self.assertEqual(self.api.call("PATCH", "/v1/streams/slow", {"validator": None}).status, 200)
        self.assertEqual({peer.recv(12)[9:] for peer in waiting}, {b"422", b"200"})

    async def test_concurrent_validator_updates_each_return_own_version(self):
        self.api.create("v")

        def change(part: int) -> list:
            api, answers = Api(self.broker.port), []
            for number in range(50):
                validator = f"entry.n > {part * 100 + number}"
                answer = api.call("PATCH", "/v1/streams/v", {"validator": validator}).json
                answers.append((validator, answer["validator"], answer["validatorVersion"]))
            api.close()
            return answers

        answers = sum(await asyncio.gather(*(in_thread(change, part) for part in range(8))), [])
        self.assertEqual([given for given, _, _ in answers], [shown for _, shown, _ in answers])
        self.assertEqual(sorted(version for _, _, version in answers), list(range(1, 401)))

    async def test_validator_change_is_atomic_with_respect_to_inserts(self):
        api = self.api
        api.create("v", validator="entry.n > 0")
        stop = False

        def inserting():
            other, accepted = Api(self.broker.port), []
            while not stop:
                answer = other.insert("v", [{"n": -1}])
                if answer.status == 200:
                    accepted.append(answer.json["offset"])
                else:
                    assert answer.status == 422, answer.body
            return accepted

        tasks = [asyncio.create_task(in_thread(inserting)) for _ in range(4)]
        # A change applies to every batch committed after it, so the strict validator admits nothing.
        for round in range(6):
            await asyncio.sleep(0.1)
            validator = "entry.n > 0" if round % 2 else None
            changed = await in_thread(api.call, "PATCH", "/v1/streams/v", {"validator": validator})
            self.assertEqual(changed.json["validatorVersion"], round + 2)
            if validator:
                before = (await in_thread(api.get, "/v1/streams/v")).json["cursor"]
                await asyncio.sleep(0.15)
                self.assertEqual((await in_thread(api.get, "/v1/streams/v")).json["cursor"], before)
        stop = True
        accepted = [offset for task in tasks for offset in await task]
        self.assertEqual(sorted(accepted), [one["offset"] for one in api.everything("v")])


class SseClient:
    """Minimal client for server-sent events."""

    def __init__(self, port: int, name: str, after: str | None, last_event_id: str | None = None, offset: int | None = None):
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=60)
        query = f"?after={after}" if after else f"?offset={offset}" if offset is not None else ""
        last = f"Last-Event-ID: {last_event_id}\r\n" if last_event_id else ""
        self.socket.sendall(
            f"GET /v1/streams/{name}/entries{query} HTTP/1.1\r\nHost: x\r\nAccept: text/event-stream\r\n{last}\r\n".encode()
        )
        self.file = self.socket.makefile("rb")
        assert b" 200 " in self.file.readline()

    def event(self) -> dict:
        event = {}
        while True:
            line = self.file.readline().decode().rstrip("\r\n")
            if not line and event:
                return event
            key, _, value = line.partition(": ")
            if key in ("id", "data"):
                event[key] = json.loads(value) if key == "data" else value

    def close(self):
        self.file.close()
        self.socket.close()

"""Batch API: retention, reading from an offset, and streams declared through the control API."""

import asyncio
import json
import socket
import time
from contextlib import contextmanager

import streamcast

from batch_api.batch_api_case import ApiCase
from support.batch_api_client import until
from support.broker import A, Closed, row, stream

RETENTION = "/v1/streams/{}/retention"


class RetentionAndOffsetTests(ApiCase):
    streams = (stream("t", A), stream("live", None))
    config = {"maintenance": {"clean_every": 0.5, "flush_every": 1, "publish_every": 0.5}}

    def set(self, name, body, **headers):
        return self.api.call("PUT", RETENTION.format(name), body, headers)

    async def test_retention_is_validated_and_survives_restart(self):
        api, kept = self.api, RETENTION.format("t")
        nothing = {"maxAgeS": None, "firstOffset": 1, "pendingFloor": None, "pendingSince": None}
        self.assertEqual(api.get(kept).json, nothing)
        self.assertEqual(self.set("t", {"maxAgeS": 86_400}).json, nothing | {"maxAgeS": 86_400})
        for body in ({}, {"maxAgeS": 0}, {"maxAgeS": -1}, {"maxAgeS": 1.5}, {"maxAgeS": "30d"}, {"maxAgeS": 10**10}, {"maxAgeS": 9, "x": 1}, [], 7):
            self.assertEqual(self.set("t", body).status, 400, body)
        self.assertEqual(self.set("t", "{").code, (400, "invalid_json"))
        self.assertEqual(self.set("t", " " * 5_000).code, (413, "request_too_large"))
        self.assertEqual(self.set("live", {"maxAgeS": 9}).code, (409, "stream_not_durable"))
        self.assertEqual(self.set("nope", {"maxAgeS": 9}).code, (404, "stream_not_found"))
        self.assertEqual(api.get(RETENTION.format("nope")).code, (404, "stream_not_found"))
        # Cross-origin requests are forbidden.
        self.assertEqual(self.set("t", {"maxAgeS": 9}, Origin="http://elsewhere.example").code, (403, "forbidden"))
        self.assertEqual((api.call("DELETE", kept).status, api.call("DELETE", kept).headers["allow"]), (405, "GET, HEAD, PUT"))
        await self.broker.restart(kill=True)
        api.close()
        self.assertEqual(api.get(kept).json["maxAgeS"], 86_400)
        self.assertIsNone(self.set("t", {"maxAgeS": None}).json["maxAgeS"])

    async def test_write_with_unsupported_query_or_precondition_is_rejected(self):
        api, path = self.api, "/v1/streams/e"
        api.create("e")
        api.insert("e", [{"user": "a"}, {"user": "b"}])
        before, some = api.get(path).json, {"where": {"user": "a"}}
        for method, target, body in [
            ("POST", "/v1/streams", {"name": "f"}), ("PATCH", path, {"validator": "false"}), ("POST", f"{path}/entries", {"entries": [{}]}),
            ("POST", f"{path}/erasures", some), ("PUT", f"{path}/retention", {"maxAgeS": 1}), ("DELETE", path, None),
        ]:
            for query, headers in ("?dryRun=true", {}), ("", {"If-Match": '"7"'}), ("", {"If-None-Match": "*"}):
                self.assertEqual(api.call(method, target + query, body, headers).code, (400, "invalid_request"), (method, target, query, headers))
        self.assertEqual(api.call("DELETE", path, some).code, (400, "invalid_request"))
        self.assertEqual((api.get(path).json, api.get(RETENTION.format("e")).json["maxAgeS"], api.get("/v1/streams/f").status), (before, None, 404))
        # An empty query, an empty JSON object and `If-Match: *` have no effect and are accepted.
        self.assertEqual(api.call("DELETE", path + "?", b"2\r\n{}\r\n0\r\n\r\n", {"Transfer-Encoding": "chunked", "If-Match": "*"}).status, 202)

    async def test_retention_advances_first_offset_past_old_rows(self):
        api = self.api
        row = {"id": 1, "price": 1.5, "name": None}
        self.assertEqual(api.insert("t", [row] * 5).status, 200)
        until(lambda: b'published_end_offset{stream="t"} 6' in api.get("/metrics").body)
        time.sleep(2)
        self.assertEqual(self.set("t", {"maxAgeS": 1}).status, 200)
        until(lambda: api.get(RETENTION.format("t")).json["pendingFloor"] == 6)
        kept = api.get(RETENTION.format("t")).json
        self.assertEqual(kept["firstOffset"], 6)
        self.assertLess(abs(time.time() - time.mktime(time.strptime(kept["pendingSince"][:19], "%Y-%m-%dT%H:%M:%S")) + time.timezone), 120)
        self.assertEqual(api.insert("t", [row]).json["offset"], 6)

    async def test_cursor_expires_on_stream_restored_without_rows(self):
        api, lost = self.api, self.broker.root
        created = api.insert("t", [{"id": 1, "price": 1.5}] * 5).json
        api.close()
        self.assertEqual(await self.broker.stop(), 0)
        for args in ("retain", "t", "--max-age", "1ms", "--yes"), ("maintain", "t"), ("retire", "t", "--yes"):
            self.broker.tool(*args)
        self.broker.root = self.broker.home / "other"
        self.broker.tool("restore", "t", "--published", f"file://{lost}", "--revive")
        await self.broker.start()
        self.assertEqual(api.read("t", after=created["committedCursor"]).json, {"entries": [], "cursor": None, "head": None})
        expired = api.read("t", after=created["startCursor"])
        self.assertEqual(expired.code, (410, "cursor_expired"))
        self.assertEqual(expired.json["error"]["details"]["earliest"], created["committedCursor"])

    async def test_read_starts_at_given_offset(self):
        api = self.api
        api.create("events")
        created = api.insert("events", [{"n": number} for number in range(1, 11)]).json
        offsets = lambda **query: [entry["offset"] for entry in api.read("events", **query).json["entries"]]
        self.assertEqual(offsets(offset=4), list(range(4, 11)))
        self.assertEqual(offsets(offset=0), list(range(1, 11)))
        self.assertEqual(offsets(offset=4, limit=2), [4, 5])
        self.assertEqual(offsets(offset=11), [])
        self.assertEqual(api.read("events", offset=4, limit=2).json["cursor"], created["entries"][4]["cursor"])
        api.erase("events", entryIds=[created["entries"][number - 1]["id"] for number in (4, 5)])
        self.assertEqual(offsets(offset=4, limit=2), [6, 7])
        for query in ({"offset": 13}, {"offset": "x"}, {"offset": -1}, {"offset": ""}, {"offset": 2**63}, {"offset": 1, "after": "head"}):
            self.assertEqual(api.read("events", **query).code, (400, "invalid_request"), query)
        answer = await asyncio.to_thread(lambda: api.get("/v1/streams/events/entries", {"accept": "application/x-ndjson"}, offset=9))
        self.assertEqual([json.loads(line)["offset"] for line in answer.body.splitlines()], [9, 10])


class IdLikeStreamNameTests(ApiCase):
    """A configured stream whose name has the form of a stream id."""

    streams = (stream("str_" + "0" * 32, A),)

    async def test_stream_is_found_by_name_that_looks_like_id(self):
        (listed,) = self.api.get("/v1/streams").json["streams"]
        self.assertEqual(self.api.insert(listed["name"], [{"id": 1, "price": 1.5}]).status, 200)
        self.assertEqual([len(self.api.everything(listed[by])) for by in ("name", "id")], [1, 1])


class DeclaredStreamTests(ApiCase):
    """The batch API on streams declared through the control API."""

    settings = {"registry.profiles.local.revision": "1"}
    declaration = {"schema": A, "storage_profile": "local", "initialization": "create_if_absent"}

    async def test_declared_replay_and_size_limits_apply(self):
        for name, more in ("near", {"max_replay": 2, "limits": {"max_message_bytes": 200}}), ("far", {"replay_published": True}):
            self.control(name, self.declaration | more, If_None_Match="*")
            self.control(name, {"state": "serving"}, "desired", If_Match='"1"')
            await self.broker.publish(name, *(row(number) for number in range(5)))
        with self.assertRaises(Closed) as too_far:
            await self.broker.attach("near", "?offset=1")
        with self.assertRaises(Closed) as too_long:
            await self.broker.publish("near", row(1, "x" * 200))
        self.assertEqual((too_far.exception.code, too_long.exception.code), (4416, 1009))
        await self.offline("flush", "far", "--evict")
        self.assertEqual(len(await self.broker.log_of("far")), 5)

    async def test_guarded_history_survives_restarts_and_rejects_erasure_and_retention(self):
        whole = {"exactly_once": True, "replay_published": True, "max_replay": None}
        self.control("g", self.declaration | whole, If_None_Match="*")
        self.control("g", {"state": "serving"}, "desired", If_Match='"1"')
        rows = [{"id": number, "price": 1.5, "name": None} for number in range(5)]
        self.assertEqual(self.api.insert("g", rows).status, 200)
        guard = {"stream_id": self.api.get("/control/v1/streams/g").json["stream_id"], "known_offset": 3, "known_row.id": 2,
                 "known_row.price": 1.5}
        self.broker.adapter.settings |= {f"registry.history_guards.g.{key}": value for key, value in guard.items()}
        # After a graceful shutdown the rows are in Parquet files instead of the journal.
        for kill in False, True, False:
            self.api.close()
            await self.broker.restart(kill=kill)
            until(lambda: self.api.get("/control/v1/streams/g").json["observed"]["state"] == "serving")
            self.assertEqual([one["entry"]["id"] for one in self.api.everything("g")], list(range(5)))
            refused = (409, "history_is_guarded")
            self.assertEqual(self.api.erase("g", where={"id": 2}).code, refused)
            self.assertEqual(self.api.call("PUT", RETENTION.format("g"), {"maxAgeS": 1}, {}).code, refused)
        self.api.close()
        await self.broker.stop()
        with self.assertRaisesRegex(AssertionError, "stream_has_history_guard"):
            self.broker.tool("retain", "g", "--max-age", "1s", "--yes", "--config", str(self.broker.home / "streamcast.toml"))

    async def test_insert_spanning_stream_restart_is_rejected(self):
        self.control("s", self.declaration, If_None_Match="*")
        self.control("s", {"state": "serving"}, "desired", If_Match='"1"')
        entries = [{"id": 1, "price": 1.5}]
        self.assertEqual(self.api.insert("s", entries).status, 200)
        with self.partial_request("/v1/streams/s/entries", {"entries": entries}) as answer:
            self.control("s", {"state": "stopped"}, "desired", If_Match='"2"')
            self.control("s", {"state": "serving"}, "desired", If_Match='"3"')
            self.assertEqual(self.api.insert("s", entries).status, 200)
        self.assertIn(b" 503 ", answer[0])
        self.assertEqual(len(self.api.everything("s")), 2)

    async def test_erasure_spanning_stream_restart_updates_entry_count(self):
        self.control("s", self.declaration, If_None_Match="*")
        self.control("s", {"state": "serving"}, "desired", If_Match='"1"')
        ids = [one["id"] for one in self.api.insert("s", [{"id": number, "price": 1.5} for number in range(3)]).json["entries"]]
        with self.partial_request("/v1/streams/s/erasures", {"entryIds": ids[:2]}) as answer:
            self.control("s", {"state": "stopped"}, "desired", If_Match='"2"')
            self.control("s", {"state": "serving"}, "desired", If_Match='"3"')
            self.assertEqual(self.api.get("/v1/streams/s").json["entryCount"], 3)
        self.assertIn(b" 200 ", answer[0])
        self.assertEqual((self.api.get("/v1/streams/s").json["entryCount"], len(self.api.everything("s"))), (1, 1))

    async def test_stopping_stream_removes_erased_rows_from_table(self):
        self.api.close()
        self.broker.config |= {"maintenance": {"clean_every": 3600}}
        await self.broker.restart()
        self.control("s", self.declaration, If_None_Match="*")
        self.control("s", {"state": "serving"}, "desired", If_Match='"1"')
        self.api.insert("s", [{"id": number, "price": 1.5} for number in range(3)])
        self.control("s", {"state": "stopped"}, "desired", If_Match='"2"')
        self.control("s", {"state": "serving"}, "desired", If_Match='"3"')
        # The first erasure is purged immediately; the second would wait for up to an hour.
        self.assertEqual(self.api.erase("s", where={"id": 0}).json["erased"], 1)
        until(lambda: list(self.broker.root.glob("s/s/**/compacted/*.parquet")))
        self.assertEqual(self.api.erase("s", where={"id": 1}).json["erased"], 1)
        self.control("s", {"state": "stopped"}, "desired", If_Match='"4"')
        async with await streamcast.Stream.snapshot(f"file://{self.broker.root}/s/s.metadata/version-hint.text") as snapshot:
            self.assertEqual((await snapshot.scan(columns=["id"]).read_all())["id"].to_pylist(), [2])

    @contextmanager
    def partial_request(self, path: str, body: dict):
        """Sends a request up to the start of its body, and the rest when the block exits. The yielded list then gets the status line."""
        text, answer = json.dumps(body).encode(), []
        head = f"POST {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nExpect: 100-continue\r\nContent-Length: {len(text)}\r\n\r\n"
        with socket.create_connection(("127.0.0.1", self.broker.port), timeout=60) as slow:
            slow.sendall(head.encode())
            self.assertIn(b" 100 ", slow.recv(4096), "no 100 Continue after the stream lookup")
            slow.sendall(text[:5])
            yield answer
            slow.sendall(text[5:])
            answer.append(slow.recv(4096).split(b"\r\n")[0])

    async def test_declaration_with_different_schema_is_rejected_without_effect(self):
        self.assertEqual(self.api.create("q", schema=A).status, 201)
        other = {"type": "object", "properties": {"b": {"type": "string"}}, "required": ["b"]}
        fields = {"Content-Type": "application/json", "Idempotency-Key": "1", "If-None-Match": "*"}
        refused = self.api.call("PUT", "/control/v1/streams/q", self.declaration | {"schema": other}, fields)
        self.assertEqual(refused.code, (409, "migration_required"))
        self.assertEqual(self.api.insert("q", [{"id": 1, "price": 1.5, "name": None}]).status, 200)
        self.control("q", self.declaration, If_None_Match="*")
        self.control("q", {"state": "serving"}, "desired", If_Match='"1"')
        self.assertEqual(len(self.api.everything("q")), 1)

"""Scenarios that trigger every error and response format of the batch API."""

import asyncio
import contextlib
import json
import sqlite3

from openapi.recording_broker import ONE_ROW, DelayedBodyRequest, RecordingBroker
from support.broker import TIMEOUT_S, A, stream

S = "/v1/streams"
FORMS = ("text/event-stream", "application/x-ndjson", "application/vnd.apache.arrow.stream")
LARGE = 8 << 20
FREE = 64 << 10
ROOM = 256 << 20

#: Every per-stream operation, with a valid body.
CALLS = [
    ("GET", S + "/{}", None), ("PATCH", S + "/{}", {"validator": None}), ("DELETE", S + "/{}", None),
    ("POST", S + "/{}/entries", {"entries": [ONE_ROW]}), ("GET", S + "/{}/entries", None),
    ("POST", S + "/{}/erasures", {"where": {"id": 1}}), ("GET", S + "/{}/erasures", None),
    ("GET", S + "/{}/retention", None), ("PUT", S + "/{}/retention", {"maxAgeS": None}), ("GET", S + "/{}/forming", None),
    ("GET", S + "/{}/cursors", None), ("PUT", S + "/{}/cursors/c", {"offset": 1}), ("DELETE", S + "/{}/cursors/c", None),
]
VIEW = {"name": "v", "view": {"sql": "SELECT date_bin('1 hour', streamcast_ts) AS time, max(id) AS id FROM t GROUP BY 1"}}


async def invalid_requests() -> None:
    async with RecordingBroker() as broker:
        for method, target, body in CALLS:
            await broker.wants(404, "stream_not_found", method, target.format("nope"), body)
            await broker.wants(409, "stream_not_durable", method, target.format("live"), body)
            await broker.wants(400, "invalid_request", method, target.format("%ff"), body)
            if body is not None:
                await assert_gzip_rejected(broker, method, target.format("t"), body)
        await assert_gzip_rejected(broker, "POST", S, {"name": "coded"})
        await broker.wants(409, "stream_is_configured", "DELETE", f"{S}/t")
        await broker.wants(409, "stream_exists", "POST", S, {"name": "t"})
        created = (await broker.wants(201, None, "POST", S, {"name": "e"})).json
        foreign = (await broker.wants(200, None, "POST", f"{S}/e/entries", {"entries": [{}]})).json
        for body, status, code in [
            (b"{", 400, "invalid_json"), (b"[]", 400, "invalid_request"), (b'{"name":"a b"}', 400, "invalid_name"),
            (b'{"name":"v","validator":"("}', 400, "invalid_validator"), (b'{"name":"s","schema":{}}', 422, "invalid_schema"),
            (b" " * (1 << 20) + b"{}", 413, "request_too_large"),
        ]:
            await broker.wants(status, code, "POST", S, raw=body)
        for body, status, code in [
            (b"{", 400, "invalid_json"), (b"{}", 400, "invalid_request"), (b'{"validator":"("}', 400, "invalid_validator"),
            (b" " * (1 << 20) + b"{}", 413, "request_too_large"),
        ]:
            await broker.wants(status, code, "PATCH", f"{S}/t", raw=body)
        await broker.wants(200, None, "PATCH", f"{S}/e", {"validator": "has(entry.a) == false"})
        await broker.wants(200, None, "GET", f"{S}/e")
        await broker.wants(200, None, "GET", S)
        await broker.wants(400, "invalid_request", "GET", f"{S}?limit=0")
        for body, status, code in [
            (b"{", 400, "invalid_json"), (b"{}", 400, "invalid_request"), (b'{"entries":[{"id":"x"}]}', 422, "validation_failed"),
        ]:
            await broker.wants(status, code, "POST", f"{S}/t/entries", raw=body)
        for body, status, code in [
            (b"{", 400, "invalid_json"), (b"{}", 400, "invalid_request"), (b'{"entryIds":["x"]}', 400, "invalid_entry_id"),
            (b'{"where":{"nope":1}}', 400, "invalid_where"), (b'{"where":{}}', 400, "invalid_where"),
            (b'{"where":{"id":1,"id":2}}', 400, "invalid_where"),
        ]:
            await broker.wants(status, code, "POST", f"{S}/t/erasures", raw=body)
        for target in (f"{S}/t/entries", f"{S}/t/erasures"):
            # Rejected by its Content-Length; the body is never sent.
            late = await DelayedBodyRequest(broker, "POST", target, {}, length=LARGE + 1).open()
            answer = await late.answer()
            assert (answer.status, answer.code) == (413, "request_too_large")
            late.close()
        for body in ({"entries": [ONE_ROW]}, {"where": {"id": 1}}):
            target = f"{S}/t/entries" if "entries" in body else f"{S}/t/erasures"
            await broker.wants(200, None, "POST", target, body | {"idempotencyKey": "k"})
            other = body | {"idempotencyKey": "k"} | ({"entries": [ONE_ROW] * 2} if "entries" in body else {"where": {"id": 2}})
            await broker.wants(409, "idempotency_key_reused", "POST", target, other)
        for query, status, code in [
            ("?limit=0", 400, "invalid_request"), ("?after=cur_x", 400, "invalid_cursor"), (f"?after={foreign['committedCursor']}", 400, "invalid_cursor"),
            ("?where=%7B", 400, "invalid_where"), ("?wait=0.1&after=head", 200, None), ("", 200, None),
        ]:
            await broker.wants(status, code, "GET", f"{S}/t/entries{query}")
        for body, status, code in [
            (b"{", 400, "invalid_json"), (b'{"maxAgeS":0}', 400, "invalid_request"), (b" " * 5_000, 413, "request_too_large"),
            (b'{"maxAgeS":86400}', 200, None),
        ]:
            await broker.wants(status, code, "PUT", f"{S}/t/retention", raw=body)
        # The value is echoed as an integer, not as 86400.0.
        assert '"maxAgeS":86400,' in (await broker.wants(200, None, "GET", f"{S}/t/retention")).body
        await broker.wants(400, "invalid_request", "GET", f"{S}/t/erasures?limit=x")
        await broker.wants(200, None, "GET", f"{S}/t/erasures")
        # A deleted stream, addressed by id.
        gone = (await broker.wants(202, None, "DELETE", f"{S}/e")).json
        assert gone["state"] == "deleting" and gone["id"] == created["id"]
        for method, target, body in CALLS:
            await broker.wants(410, "stream_deleted", method, target.format(created["id"]), body)
        # A declared stream, which is retired further down.
        await broker.declare("r")
        await broker.wants(409, "stream_exists", "POST", S, {"name": "r"})
        await broker.desire("r", "serving", 1)
        await broker.wants(409, "stream_is_declared", "DELETE", f"{S}/r")
        # A stopped stream is only temporarily unavailable.
        stopped = (await broker.wants(200, None, "GET", f"{S}/r")).json["id"]
        await broker.desire("r", "stopped", 2)
        for method, target, body in CALLS:
            await broker.wants(503, "unavailable", method, target.format(stopped), body)
        await broker.desire("r", "retired", 3)
        await broker.wants(409, "stream_is_declared", "DELETE", f"{S}/r")
        await broker.wants(409, "stream_retired", "POST", f"{S}/r/entries", {"entries": [ONE_ROW]})
        await broker.wants(200, None, "GET", f"{S}/r/entries")


async def assert_gzip_rejected(broker: RecordingBroker, method: str, target: str, body: dict) -> None:
    """Asserts that a body with `Content-Encoding: gzip` is rejected with 415."""
    answer = await broker.wants(415, "identity_encoding_required", method, target, body, headers={"Content-Encoding": "gzip"})
    assert answer.headers["accept-encoding"] == "identity" and "Content-Encoding" in answer.json["error"]["message"], answer.body


async def views() -> None:
    async with RecordingBroker() as broker:
        await broker.wants(400, "invalid_view", "POST", S, {"name": "v", "view": {"sql": "SELECT * FROM t LIMIT 1"}})
        await broker.wants(201, None, "POST", S, VIEW)
        await broker.wants(201, None, "POST", S, {"name": "latest", "view": {"sql": "SELECT max(id) AS id FROM t"}})
        await broker.wants(200, None, "GET", f"{S}/v")
        await broker.wants(200, None, "GET", f"{S}/v/forming")
        await broker.wants(400, "invalid_where", "GET", f"{S}/v/forming?where=%7B")
        await broker.wants(409, "no_windows", "GET", f"{S}/t/forming")
        await broker.wants(409, "stream_is_view", "PATCH", f"{S}/v", {"validator": "true"})
        await broker.wants(409, "stream_is_view", "POST", f"{S}/v/entries", {"entries": [{"id": 1}]})
        await broker.wants(409, "stream_is_view", "POST", f"{S}/latest/erasures", {"where": {"id": 1}})


async def named_cursors() -> None:
    async with RecordingBroker() as broker:
        for body, status, code in (b"{", 400, "invalid_json"), (b'{"offset":2}', 400, "invalid_request"), (b" " * 5_000, 413, "request_too_large"):
            await broker.wants(status, code, "PUT", f"{S}/t/cursors/c", raw=body)
        for hundred in range(10):
            await asyncio.gather(*(broker.wants(200, None, "PUT", f"{S}/t/cursors/c{hundred}.{n}", {"offset": 1}) for n in range(100)))
        await broker.wants(409, "too_many_cursors", "PUT", f"{S}/t/cursors/c", {"offset": 1})
        await broker.wants(200, None, "DELETE", f"{S}/t/cursors/c0.0")
        assert len((await broker.wants(200, None, "GET", f"{S}/t/cursors")).json["cursors"]) == 999


async def taken_over() -> None:
    """A stream whose table was taken over by another data root cannot be deleted until that root deletes it."""
    async with RecordingBroker() as former, RecordingBroker() as new_owner:
        await former.wants(201, None, "POST", S, {"name": "e"})
        await former.wants(200, None, "POST", f"{S}/e/entries", {"entries": [ONE_ROW]})
        await asyncio.gather(former.stop(), new_owner.stop())
        former.tool("flush", "e")
        new_owner.tool("restore", "e", "--published", f"file://{former.root}")
        await asyncio.gather(former.start(), new_owner.start())
        await former.wants(409, "stream_is_taken_over", "DELETE", f"{S}/e")
        # Deletion also fails while the table's owner cannot be read.
        [hint] = former.root.glob("e/*/published/*/metadata/version-hint.text")
        moved = hint.rename(hint.with_name("aside"))
        hint.symlink_to(hint.name)
        await former.wants(503, "unavailable", "DELETE", f"{S}/e")
        moved.rename(hint)
        assert len((await new_owner.wants(200, None, "GET", f"{S}/e/entries")).json["entries"]) == 1
        gone = (await new_owner.wants(202, None, "DELETE", f"{S}/e")).json["id"]
        async with asyncio.timeout(TIMEOUT_S):
            while (await new_owner.wants(410, "stream_deleted", "GET", f"{S}/{gone}")).json["error"]["details"]["state"] != "deleted":
                await asyncio.sleep(0.02)
        await former.wants(202, None, "DELETE", f"{S}/e")


async def evicted_rows() -> None:
    """Reads rows that exist only in the published table, before and after its files are deleted."""
    async with RecordingBroker(stream("t", A), stream("p", A, replay_published=True)) as broker:
        cursors = {}
        for name in ("t", "p"):
            body = {"entries": [{"id": n, "price": 1} for n in range(50)]}
            cursors[name] = (await broker.wants(200, None, "POST", f"{S}/{name}/entries", body)).json["entries"][3]["cursor"]
        await broker.stop()
        for name in ("t", "p"):
            broker.tool("flush", name, "--evict")
        await broker.start()
        for accept in (None, *FORMS):
            headers = {"Accept": accept} if accept else {}
            expired = await broker.wants(410, "cursor_expired", "GET", f"{S}/t/entries?after={cursors['t']}", headers=headers)
            earliest = expired.json["error"]["details"]["earliest"]
            await broker.wants(200, None, "GET", f"{S}/t/entries?after={earliest}")
            page = await broker.wants(200, None, "GET", f"{S}/p/entries?after={cursors['p']}")
            assert [one["entry"]["id"] for one in page.json["entries"]] == list(range(4, 50))
        for files in broker.root.rglob("p/**/*.parquet"):
            files.unlink()
        # Wait for the page that was just read to leave the replay cache.
        await asyncio.sleep(0.2)
        await broker.wants(503, "unavailable", "GET", f"{S}/p/entries?after={cursors['p']}")


async def retention_errors() -> None:
    """Retention errors: a history guard, and unreadable stream metadata."""
    guard = {"registry.history_guards.t.stream_id": "00000000-0000-4000-8000-000000000000",
             "registry.history_guards.t.known_offset": 1, "registry.history_guards.t.known_row.id": 1}
    target = f"{S}/t/retention"
    async with RecordingBroker(**guard) as broker:
        before = (await broker.wants(200, None, "GET", target)).json
        await broker.wants(409, "history_is_guarded", "PUT", target, {"maxAgeS": 60})
        assert (await broker.ask("GET", target)).json == before
        await broker.wants(409, "history_is_guarded", "POST", f"{S}/t/erasures", {"where": {"id": 1}})
    async with RecordingBroker() as broker:
        [versions] = broker.root.rglob("t.metadata")
        moved = versions.rename(versions.with_name("away"))
        versions.write_text("not a directory")
        await broker.wants(503, "unavailable", "GET", target)
        await broker.wants(503, "unavailable", "PUT", target, {"maxAgeS": 60})
        versions.unlink()
        moved.rename(versions)
        assert (await broker.wants(200, None, "GET", target)).json == before


async def locked_journal() -> None:
    async with RecordingBroker() as broker:
        await broker.wants(201, None, "POST", S, {"name": "e"})
        await broker.wants(200, None, "POST", f"{S}/t/entries", {"entries": [ONE_ROW]})
        before = (await broker.ask("GET", f"{S}/t/entries")).json
        with contextlib.closing(sqlite3.connect(broker.root / "journal.db", isolation_level=None, timeout=30)) as other:
            # Another connection holds the write lock.
            other.execute("BEGIN IMMEDIATE")
            for method, target, body in CALLS:
                if method in ("POST", "PATCH"):
                    answer = await broker.wants(503, "unavailable", method, target.format("t"), body)
                    assert "database is locked" in answer.body, answer.body
            await broker.wants(503, "unavailable", "POST", S, {"name": "never"})
            await broker.wants(503, "unavailable", "DELETE", f"{S}/e")
            other.execute("ROLLBACK")
        assert (await broker.ask("GET", f"{S}/t/entries")).json == before
        await broker.wants(404, "stream_not_found", "GET", f"{S}/never")
        await broker.wants(200, None, "POST", f"{S}/t/entries", {"entries": [ONE_ROW]})


async def overload() -> None:
    async with RecordingBroker() as broker:
        # Fill the memory budget with unfinished bodies. Each reserves its full length once more than `FREE` bytes have arrived.
        held = [await DelayedBodyRequest(broker, "POST", f"{S}/t/entries", {}, length=LARGE).open() for _ in range(ROOM // LARGE)]
        for one in held:
            one.writer.write(b" " * (FREE + 1))
        long = lambda target, body: broker.ask("POST", target.format("t"), raw=json.dumps(body).encode() + b" " * FREE)
        async with asyncio.timeout(TIMEOUT_S):
            while (await long(f"{S}/t/entries", {"entries": [ONE_ROW]})).code != "too_many_requests":
                await asyncio.sleep(0.05)
        answers = await asyncio.gather(*(long(target, body) for method, target, body in CALLS if method == "POST"))
        assert {answer.code for answer in answers} == {"too_many_requests"}, answers
        # A small body needs no reservation.
        await broker.wants(200, None, "POST", f"{S}/t/entries", {"entries": [ONE_ROW]})
        for one in held:
            one.close()
    async with RecordingBroker(max_memory_bytes=64 << 20) as broker:
        await broker.wants(201, None, "POST", S, VIEW)
        # Waiting readers hold their filters, until one no longer fits the budget.
        target = f"{S}/t/entries?after=head&wait=30&where=%7B%22id%22:[{','.join(map(str, range(4_000)))}]%7D"
        polls = [asyncio.create_task(broker.ask("GET", target)) for _ in range(40)]
        (refused, *_), _ = await asyncio.wait(polls, return_when=asyncio.FIRST_COMPLETED)
        assert refused.result().code == "too_many_requests"
        await broker.wants(429, "too_many_requests", "GET", f"{S}/v/forming?{target.rpartition('&')[2]}")
        for poll in polls:
            poll.cancel()

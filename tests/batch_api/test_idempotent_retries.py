"""An idempotent retry returns the original result, even after the stream's validator, schema or state has changed."""

import json

from batch_api.batch_api_case import ApiCase
from support.broker import A, stream

NARROWER = {"type": "object", "properties": {key: A["properties"][key] for key in ("id", "price")}, "required": ["id", "price"]}


class IdempotentRetryTests(ApiCase):
    streams = (stream("t", A),)

    def assert_duplicate_response(self, first, again) -> None:
        self.assertEqual((first.status, again.status), (200, 200), (first.body, again.body))
        self.assertEqual(again.json | {"purgedAt": None}, first.json | {"duplicate": True, "purgedAt": None})

    async def test_retry_is_not_checked_against_newer_validator(self):
        api = self.api
        api.create("v")
        created = [api.insert("v", [{"n": 1}], idempotencyKey="all"), api.insert("v", [{"n": 1}], idempotencyKey="few", returnEntryIds=False)]
        self.assertNotIn("entries", created[1].json)
        api.call("PATCH", "/v1/streams/v", {"validator": "entry.n > 5"})
        self.assert_duplicate_response(created[0], api.insert("v", [{"n": 1}], idempotencyKey="all"))
        self.assert_duplicate_response(created[1], api.insert("v", [{"n": 1}], idempotencyKey="few", returnEntryIds=False))
        # Key reuse with a different body is reported before validation, whether or not the body is valid.
        for n in (2, 7):
            self.assertEqual(api.insert("v", [{"n": n}], idempotencyKey="all").code, (409, "idempotency_key_reused"))
        self.assertEqual(api.insert("v", [{"n": 1}], idempotencyKey="new").code, (422, "validation_failed"))
        # Large bodies are hashed on a different code path.
        large = [{"n": 6, "text": "x" * 1000} for _ in range(100)]
        first = api.insert("v", large, idempotencyKey="large")
        api.call("PATCH", "/v1/streams/v", {"validator": "entry.n > 6"})
        self.assert_duplicate_response(first, api.insert("v", large, idempotencyKey="large"))
        self.assertEqual(len(api.everything("v")), 102)

    async def test_retry_succeeds_when_wider_schema_would_exceed_size_limit(self):
        entries = [{"id": 1, "price": 1}] * 1000
        created = self.api.insert("t", entries, idempotencyKey="k")
        wider = A | {"properties": A["properties"] | {"x" * 70_000: {"type": ["string", "null"]}}}
        (self.broker.home / "wider.json").write_text(json.dumps(wider))
        self.broker.config["streams"] = [stream("t", wider)]
        await self.offline("migrate", "t", "--schema", str(self.broker.home / "wider.json"))
        self.assertEqual(self.api.insert("t", entries, idempotencyKey="new").code, (413, "request_too_large"))
        self.assert_duplicate_response(created, self.api.insert("t", entries, idempotencyKey="k"))

    async def test_retry_succeeds_after_migration_and_retirement(self):
        api, row = self.api, {"id": 1, "price": 1, "name": "a"}
        created = api.insert("t", [row], idempotencyKey="k")
        erased = api.erase("t", where={"name": "a"}, idempotencyKey="k")
        narrower = self.broker.home / "narrower.json"
        narrower.write_text(json.dumps(NARROWER))
        self.broker.config["streams"] = [stream("t", NARROWER)]
        await self.offline("migrate", "t", "--schema", str(narrower))
        for state in ("migrated", "retired"):
            with self.subTest(state):
                self.assert_duplicate_response(created, api.insert("t", [row], idempotencyKey="k"))
                self.assert_duplicate_response(erased, api.erase("t", where={"name": "a"}, idempotencyKey="k"))
                self.assertEqual(api.erase("t", where={"name": "b"}, idempotencyKey="k").code, (409, "idempotency_key_reused"))
                self.assertEqual(api.erase("t", where={"absent": "b"}, idempotencyKey="new").code, (400, "invalid_where"))
                fits = {"id": 2, "price": 1}
                refused = (422, "validation_failed") if state == "migrated" else (409, "stream_retired")
                self.assertEqual(api.insert("t", [row], idempotencyKey="new").code, refused)
                self.assertEqual(api.insert("t", [fits], idempotencyKey="k").code, (409, "idempotency_key_reused"))
            if state == "migrated":
                await self.offline("retire", "t", "--yes")

"""The rules for creating, altering and migrating a stream, which are the same on every interface."""

import asyncio
import json

from admin.admin_case import AdminTestCase
from cli.terminal import on_terminal
from support.broker import Broker, http
from support.cli_case import declare, revise, wait_for_operations


def schema(*optional: str, required=("id",), **constraints) -> dict:
    columns = {name: {"type": "integer"} | constraints for name in required} | {name: {"type": ["integer", "null"]} for name in optional}
    return {"type": "object", "properties": columns, "required": list(required)}


class StreamChanges(AdminTestCase):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.broker = await self.enterAsyncContext(Broker())
        await self.admin(self.broker, "create", "s", "--schema", self.file(schema("a")), "--key", "id")

    def file(self, document: dict):
        path = self.broker.home / f"schema-{len(list(self.broker.home.iterdir()))}.json"
        path.write_text(json.dumps(document))
        return path

    async def call(self, method: str, path: str, body: dict | None = None) -> tuple[int, dict]:
        answer = await http(self.broker.port, method, f"/v1/{path}", body=json.dumps(body).encode() if body else b"")
        return answer.code, json.loads(answer.text)

    async def settings(self) -> tuple:
        _, described = await self.call("GET", "streams/s")
        return described["key"], described["validator"], list(described["schema"]["properties"])

    async def insert(self, row: dict, name: str = "s") -> int:
        return (await self.call("POST", f"streams/{name}/entries", {"entries": [row]}))[0]

    async def test_create_never_changes_an_existing_stream(self):
        before = await self.settings()
        for other in {"key": ["a"]}, {"key": []}, {"validator": "entry.id > 0"}:
            self.assertEqual((await self.call("POST", "admin/create", {"stream": "s", "schema": schema("a")} | other))[0], 400, other)
            self.assertEqual((await self.call("POST", "streams", {"name": "s", "schema": schema("a")} | other))[0], 409, other)
        await self.broker.stop()
        await self.admin(self.broker, "create", "s", "--schema", self.file(schema("a")), "--key", "a", code=2)
        await self.admin(self.broker, "create", "s", "--schema", self.file(schema("a")), "--key", "id")
        await self.broker.start()
        self.assertEqual(await self.settings(), before)

    async def test_configured_retention_cannot_be_lifted(self):
        self.broker.sections = "[[stream]]\nname = 'c'\ndurable = true\nmax_age = '1d'\n"
        await self.broker.restart()
        self.assertIn("with another max_age", await self.admin(self.broker, "retain", "c", "--max-age", "none", code=2))
        self.assertEqual((await self.call("PUT", "streams/c/retention", {"maxAgeS": 99_999_999}))[0], 409)
        await self.admin(self.broker, "retain", "c", "--max-age", "1d", "--max-bytes", "1GiB", "--yes")

    async def test_retain_says_when_rows_have_yet_to_expire(self):
        await self.insert({"id": 1})
        await self.broker.stop()
        await self.admin(self.broker, "flush", "s")
        process = await self.begin("retain", "s", "--max-age", "1ms", "--yes", *self.location(self.broker))
        self.assertIn(b"rows below offset 2 expire at the next maintenance pass", (await process.communicate())[1])

    async def test_names_have_one_rule(self):
        for name in "a?b", "a#b", "..", "a\nb":
            self.assertEqual((await self.call("POST", "admin/create", {"stream": name}))[0], 400, name)
            self.assertEqual((await self.call("POST", "streams", {"name": name}))[0], 400, name)
            await self.admin(self.broker, "create", name, code=2)
        self.assertEqual(list(await self.states(self.broker)), ["s"])

    async def test_alter_with_and_without_a_broker(self):
        await self.admin(self.broker, "alter", "s", "--key", "a", "--validator", "entry.id > 0")
        self.assertEqual(await self.settings(), (["a"], "entry.id > 0", ["id", "a"]))
        self.assertEqual([await self.insert({"id": 0}), await self.insert({"id": 1})], [422, 200])
        await self.broker.stop()
        await self.admin(self.broker, "alter", "s", "--no-key", "--validator", "entry.id < 0")
        await self.broker.start()
        self.assertEqual((await self.settings())[:2], ([], "entry.id < 0"))
        self.assertEqual(await self.insert({"id": 1}), 422)
        await self.admin(self.broker, "alter", "s", "--no-validator")
        self.assertEqual(await self.insert({"id": 1}), 200)

    async def test_invalid_alter_changes_neither_setting(self):
        before = await self.settings()
        for key, validator in ("a", "entry.id >"), ("a", "entry.missing > 0"), ("missing", "entry.id > 0"):
            await self.admin(self.broker, "alter", "s", "--key", key, "--validator", validator, code=2)
        self.assertEqual(await self.settings(), before)

    async def test_validator_may_use_only_columns(self):
        for source in "entry.missing > 0", "entry['missing'] > 0", "has(entry.missing)", "[1].all(x, x < entry.missing)":
            self.assertEqual((await self.call("PATCH", "streams/s", {"validator": source}))[0], 400, source)
            self.assertEqual((await self.call("POST", "streams", {"name": "new", "schema": schema(), "validator": source}))[0], 400, source)
        await self.admin(self.broker, "create", "any", "--validator", "entry.missing > 0")
        self.assertEqual([await self.insert({"missing": n}, "any") for n in (0, 1)], [422, 200])

    async def test_validator_compares_decimals_as_numbers(self):
        price = {"type": "string", "format": "decimal(10,2)"}
        levels = {"type": "array", "items": {"type": "object", "properties": {"size": price}, "required": ["size"]}}
        columns = {"bid": price, "ask": price, "levels": levels}
        validator = "entry.bid > 0 && entry.bid < entry.ask && entry.levels.all(level, level.size < 20)"
        quote = self.file({"properties": columns, "required": list(columns)})
        await self.admin(self.broker, "create", "q", "--schema", quote, "--validator", validator)
        for bid, ask, size, is_valid in ("9.99", "10", "3", True), ("10", "9", "3", False), ("1", "2", "100", False):
            row = {"levels": [{"size": size}], "ask": ask, "bid": bid}
            self.assertEqual(await self.insert(row, "q"), 200 if is_valid else 422, row)
            self.assertEqual("ok" in (await self.broker.publish("q", json.dumps(row)))[0], is_valid, row)
            await self.admin(self.broker, "ingest", "q", "-", "--format", "ndjson", given=json.dumps(row).encode(), code=0 if is_valid else 1)

    async def test_migration_keeps_the_columns_of_the_validator(self):
        await self.admin(self.broker, "alter", "s", "--validator", "entry.a > 0")
        self.assertIn("validator", await self.admin(self.broker, "migrate", "s", "--schema", self.file(schema()), "--yes", code=2))
        self.assertEqual(await self.insert({"id": 1, "a": 1}), 200)

    async def test_declared_stream_that_is_stopped_names_its_obstacles(self):
        broker = await self.enterAsyncContext(Broker(registry={}))
        await declare(broker, "d", schema("a"))
        for revision, state in enumerate(("serving", "stopped"), 1):
            await wait_for_operations(broker, "d")
            await revise(broker, "d/desired", revision, {"state": state})
        await wait_for_operations(broker, "d")
        await self.admin(broker, "alter", "d", "--validator", "entry.a > 0")
        self.assertIn("[erase_stream_stopped]", await self.admin(broker, "erase", "d", "--offset", 1, "--yes", code=1))
        body = {"stream_id": (await self.result(broker, "show", "d"))["stream_id"], "schema": schema(), "sort_by": []}
        headers = {"If-Match": '"3"', "Idempotency-Key": "m", "Content-Type": "application/json"}
        answer = await http(broker.port, "POST", "/control/v1/streams/d/migrations", headers=headers, body=json.dumps(body).encode())
        self.assertEqual((answer.code, "validator" in answer.text), (422, True), answer.text)

    async def test_concurrent_migrations_keep_each_others_columns(self):
        added = "b", "c", "d"
        answers = await asyncio.gather(*(self.call("POST", "admin/migrate", {"stream": "s", "schema": schema("a", it)}) for it in added))
        (winner,) = [name for name, (status, _) in zip(added, answers, strict=True) if status == 200]
        self.assertEqual([body["error"]["code"] for status, body in answers if status != 200], ["migration_outdated"] * 2)
        self.assertEqual((await self.settings())[2], ["id", "a", winner])
        await self.admin(self.broker, "migrate", "s", "--schema", self.file(schema("a", "e")), "--drop", winner)
        self.assertEqual((await self.settings())[2], ["id", "a", "e"])

    async def test_migration_that_rejects_rows_asks(self):
        publisher, _ = await self.broker.attach("s", "?publish")
        self.addCleanup(publisher.close)
        stricter = schema("a", required=("id", "b")), schema(required=("id", "a")), schema("a", minimum=1), schema()
        for document in stricter:
            refusal = await self.admin(self.broker, "migrate", "s", "--schema", self.file(document), code=2)
            self.assertRegex(refusal, r"(?s)1 active publisher.*not_confirmed")
        migrate = "migrate", "s", "--schema", self.file(stricter[2]), *self.location(self.broker)
        self.assertEqual((on_terminal(*migrate, typed=b"n\n")[0], await self.insert({"id": 0})), (2, 200))
        self.assertEqual((on_terminal(*migrate, typed=b"y\n")[0], await self.insert({"id": 0})), (0, 422))

    async def test_recent_insert_counts_as_a_publisher(self):
        await self.insert({"id": 0})
        await self.admin(self.broker, "migrate", "s", "--schema", self.file(schema("a", minimum=1)), code=2)
        self.assertEqual(await self.insert({"id": 0}), 200)

    async def test_migration_without_a_broker_warns_and_goes_ahead(self):
        await self.broker.stop()
        process = await self.begin("migrate", "s", "--schema", self.file(schema("a", minimum=1)), *self.location(self.broker))
        self.assertIn(b"s now rejects", (await process.communicate())[1])
        self.assertEqual(process.returncode, 0)

    async def test_first_schema_asks_and_a_new_optional_column_does_not(self):
        await self.admin(self.broker, "create", "any")
        for name in "any", "s":
            self.addCleanup((await self.broker.attach(name, "?publish"))[0].close)
        await self.admin(self.broker, "migrate", "any", "--schema", self.file(schema()), code=2)
        await self.admin(self.broker, "migrate", "s", "--schema", self.file(schema("a", "b")))

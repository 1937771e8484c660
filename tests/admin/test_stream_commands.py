"""Each stream command gives the same result on a stopped data root, through the Unix socket and with `--url`."""

import json
import os
import stat

from admin.admin_case import AdminTestCase
from support.broker import A, Broker, eventually, http, row, stream
from support.cli_case import lines
from support.table_fixtures import WIDER, schema_file


class CommandScenarios:
    is_running = True

    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.broker = await self.enterAsyncContext(Broker(stream("configured", A), stream("live", A, durable=False), registry={}))
        await self.settle()

    async def settle(self) -> None:
        """Puts the broker into the state in which this class runs commands."""
        if not self.is_running:
            await self.broker.stop()

    async def serving(self) -> Broker:
        if not self.is_running:
            await self.broker.start()
        return self.broker

    async def create(self, name: str, *more) -> dict:
        return await self.result(self.broker, "create", name, "--schema", schema_file(self.broker, A), *more)

    async def ingest(self, name: str, count: int, **options):
        (self.broker.home / "rows.ndjson").write_bytes(lines(count))
        return await self.admin(self.broker, "ingest", name, self.broker.home / "rows.ndjson", "--json", **options)

    async def test_stream_lifecycle(self):
        broker = self.broker
        created = await self.create("r", "--exactly-once", "--sort-by", "id")
        self.assertEqual((created["created"], created["end_offset"]), (True, 1))
        self.assertEqual(await self.create("r", "--exactly-once", "--sort-by", "id"), created | {"created": False})
        self.assertEqual(await self.states(broker), {"configured": "active", "live": "live_only", "r": "active"})
        self.assertEqual(json.loads(await self.ingest("r", 3)), {"rows": 3, "first_offset": 1, "end_offset": 4})
        flushed = await self.result(broker, "flush", "r")
        self.assertEqual((flushed["rows"], flushed["table"]), (3, f"file://{broker.root}/r/r/published/r"))

        migrated = await self.result(broker, "migrate", "r", "--schema", schema_file(broker, WIDER))
        self.assertEqual((migrated["changed"], migrated["start_offset"]), (True, 4))
        self.assertIn(migrated["table"], await self.admin(broker, "migrate", "r", "--schema", schema_file(broker, WIDER)))
        await self.admin(broker, "retain", "r", "--max-age", "30d", "--max-bytes", "1GiB", "--yes")
        await self.admin(broker, "retain", "r", "--max-bytes", "none")
        self.assertEqual((await self.result(broker, "retire", "r", "--yes"))["end_offset"], 4)
        self.assertEqual((await self.states(broker))["r"], "retired")
        await self.ingest("r", 1, code=2)
        self.assertEqual((await self.result(broker, "revive", "r"))["log"], "r-v3")
        shown = await self.result(broker, "show", "r")
        self.assertEqual((shown["state"], shown["retention_us"], shown["retention_bytes"]), ("active", 30 * 86_400 * 10**6, None))
        self.assertEqual([(log["name"], log["sort_by"]) for log in shown["logs"]], [(name, ["id"]) for name in ("r", "r-v2", "r-v3")])
        self.assertEqual(await (await self.serving()).publish("r", '{"id":3,"price":1.0,"venue":"x"}'), [{"ok": [4]}])

    async def test_rejected_commands_change_nothing(self):
        broker = self.broker
        await self.create("r")
        await self.admin(broker, "flush", "r")
        before = await self.result(broker, "show", "r")
        retyped = {**A, "properties": A["properties"] | {"id": {"type": "string"}}}
        (broker.home / "bad.ndjson").write_bytes(lines(20_000) + b'{"id":"x"}\n')
        await self.admin(broker, "migrate", "r", "--schema", schema_file(broker, retyped), code=2)
        await self.admin(broker, "create", "r", "--schema", schema_file(broker, WIDER), code=2)
        await self.admin(broker, "create", "s", "--schema", schema_file(broker, A), "--sort-by", "no", code=2)
        await self.admin(broker, "create", "a/b", code=2)
        await self.admin(broker, "create", "live", code=2)
        await self.admin(broker, "revive", "r", code=2)
        self.assertIn("nothing was loaded", await self.admin(broker, "ingest", "r", broker.home / "bad.ndjson", code=4))
        self.assertIn("[stream_is_configured]", await self.admin(broker, "delete", "configured", "--yes", code=2))
        for args in ["show"], ["streams"], ["flush"], ["retire", "--yes"], ["revive"], ["retain", "--max-age", "1d"], ["delete", "--yes"]:
            self.assertIn("[stream_not_in_data_root]", await self.admin(broker, *args, "absent", code=1))
        self.assertEqual(await self.result(broker, "show", "r"), before)
        self.assertEqual(list(await self.states(broker)), ["configured", "live", "r"])

    async def test_ingest_applies_the_validator_before_loading_anything(self):
        await self.create("r")
        await http((await self.serving()).port, "PATCH", "/v1/streams/r", body=b'{"validator":"entry.id != 25"}')
        await self.settle()
        self.assertRegex(await self.ingest("r", 40, code=1), r"nothing was loaded\n.*row 26 .*\[ingest_row_rejected\]")
        loaded = await self.result(self.broker, "ingest", "r", self.broker.home / "rows.ndjson", "--skip-rows", 26)
        self.assertEqual(loaded, {"rows": 14, "first_offset": 1, "end_offset": 15})

    async def test_delete_needs_yes_then_removes_the_tables_and_frees_the_name(self):
        broker, tables = self.broker, self.broker.home / "tables"
        first = await self.create("r", "--published", f"file://{tables}")
        await self.ingest("r", 3)
        await self.admin(broker, "flush", "r")
        self.assertTrue(list(tables.glob("r/r/data/*/*.parquet")))
        for answer in b"", b"y\n":
            self.assertIn("[not_confirmed]", await self.admin(broker, "delete", "r", given=answer, code=2))
        self.assertIn("r is deleted", await self.admin(broker, "delete", "r", "--yes"))
        self.assertNotIn("r", await self.states(broker))
        await eventually(lambda: not (tables / "r/r").exists() and not (broker.root / "r").exists(), "the files were not removed")
        self.assertNotEqual((await self.create("r"))["stream_id"], first["stream_id"])
        gone = await http((await self.serving()).port, "GET", f"/v1/streams/str_{first['stream_id'].replace('-', '')}")
        self.assertEqual(gone.code, 410)

    async def test_restore_serves_the_stream_of_another_broker(self):
        async with Broker() as other:
            location = f"file://{other.home}/tables"
            await self.command("create", "r", "--published", location, "--root", other.root)
            await other.publish("r", row(0), row(1))
            await other.stop()
            other.tool("flush", "r")
            self.assertEqual((await self.result(self.broker, "restore", "r", "--published", location))["rows"], 2)
            page = json.loads((await http((await self.serving()).port, "GET", "/v1/streams/r/entries?limit=2")).text)
            self.assertEqual([entry["entry"]["id"] for entry in page["entries"]], [0, 1])
            self.assertIn("ok", (await self.broker.publish("r", row(2)))[0])

    async def test_outdated_schema_in_the_configuration_does_not_prevent_a_restart(self):
        await self.admin(self.broker, "migrate", "configured", "--schema", schema_file(self.broker, WIDER))
        await (await self.serving()).restart(kill=True)
        self.assertEqual(await self.broker.publish("configured", '{"id":1,"price":1.0,"venue":"x"}'), [{"ok": [1]}])
        self.assertIn("schema from before its migration", self.broker.log_path.read_text())


class WithoutBroker(CommandScenarios, AdminTestCase):
    is_running = False


class ThroughSocket(CommandScenarios, AdminTestCase):
    async def test_socket_is_private_and_replaced_after_a_crash(self):
        socket = self.broker.root / ".admin.sock"
        self.assertEqual(socket.stat().st_mode, stat.S_IFSOCK | 0o600)
        self.broker.kill()
        await self.create("r")
        await self.broker.start()
        await self.create("s")
        self.assertEqual(await self.broker.publish("s", row(0)), [{"ok": [1]}])
        await self.broker.stop()
        self.assertFalse(socket.exists())

    async def test_data_root_path_may_exceed_the_socket_address_limit(self):
        async with Broker(root=self.broker.home / ("x" * 200)) as broker:
            await self.admin(broker, "create", "r")
            self.assertEqual(await broker.publish("r", row(0)), [{"ok": [1]}])


class ThroughUrl(CommandScenarios, AdminTestCase):
    def location(self, broker: Broker) -> tuple:
        return "--url", f"http://127.0.0.1:{broker.port}"

    async def test_environment_variable_selects_the_broker_unless_a_data_root_is_named(self):
        env = os.environ | {"STREAMCAST_URL": f"ws://127.0.0.1:{self.broker.port}"}
        await self.command("create", "remote", env=env)
        await self.command("create", "local", "--root", self.broker.home / "other", env=env)
        self.assertEqual(list(await self.states(self.broker)), ["configured", "live", "remote"])
        await self.command("publish", "remote", given=lines(2), env=env)
        self.assertEqual(len((await self.command("subscribe", "remote?offset=0", "--limit", 2, env=env)).splitlines()), 2)


class BareStreamNames(AdminTestCase):
    async def test_publish_and_subscribe_find_the_port_through_the_data_root(self):
        async with Broker(stream("a b", A)) as broker:
            await self.admin(broker, "publish", "a b", given=lines(3))
            printed = await self.admin(broker, "subscribe", "a b", "--offset", 3, "--limit", 1, "--rows")
            self.assertEqual(json.loads(printed)["id"], 2)

"""SIGHUP applies the configuration file's streams to a running broker."""

import json
import signal

from admin.admin_case import AdminTestCase, receive_ids
from support.broker import A, Broker, Closed, eventually, row, stream
from support.table_fixtures import WIDER

APPLIED, REJECTED = "configuration reloaded", "cannot reload the configuration"


def section(name: str, schema: dict | None = None, more: str = "") -> str:
    declared = f"schema = '{json.dumps(schema)}'\n" if schema else ""
    return f'[[stream]]\nname = "{name}"\n{declared}{more}\n'


class Reload(AdminTestCase):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.broker = await self.enterAsyncContext(Broker())
        self.file = self.broker.home / "streamcast.toml"
        self.head = self.file.read_text()
        await self.reload(section("r", A) + section("live"))

    async def reload(self, streams: str, expected: str = APPLIED, head: str = "") -> None:
        before = self.broker.log_path.read_text().count(expected)
        self.file.write_text(head + self.head + streams)
        self.broker.signal(signal.SIGHUP)
        await eventually(lambda: self.broker.log_path.read_text().count(expected) > before, f"no {expected!r} in the log")

    async def test_streams_are_added_changed_and_removed_and_the_others_stay_connected(self):
        broker = self.broker
        unchanged, live = await self.subscribe(broker, "r"), await self.subscribe(broker, "live")
        await self.reload(section("r", A, 'max_age = "2d"') + section("new", A))
        await self.assert_closed(live, 1001)
        self.assertEqual(await self.states(broker), {"new": "active", "r": "active"})
        self.assertEqual((await self.result(broker, "show", "r"))["retention_us"], 2 * 86_400 * 10**6)
        await broker.publish("r", row(0), row(1))
        self.assertEqual(await receive_ids(unchanged, 2), [0, 1])

        await self.reload(section("r", A, "max_replay = 1"))
        await self.assert_closed(unchanged, 1001)
        with self.assertRaises(Closed):
            await broker.attach("r", "?offset=1")
        # A durable stream that is no longer declared keeps its rows, and can now be deleted.
        self.assertEqual(await broker.publish("new", row(0)), [{"ok": [1]}])
        await self.admin(broker, "delete", "new", "--yes")

    async def test_migrate_true_migrates_on_reload(self):
        await self.broker.publish("r", row(0))
        await self.reload(section("r", WIDER, "migrate = true"))
        self.assertEqual(await self.broker.publish("r", '{"id":1,"price":1.0,"venue":"x"}'), [{"ok": [2]}])

    async def test_bad_file_is_reported_and_changes_nothing(self):
        subscriber = await self.subscribe(self.broker, "r")
        for bad in "[[stream]\n", section("r", WIDER), section("r", A, "durable = false"), section("x", A, "max_age = 'soon'"):
            with self.subTest(bad):
                await self.reload(section("a", A) + bad, REJECTED)
                self.assertEqual((await self.broker.metrics())["streamcast_reload_unfinished"], 1)
                listed = await self.command("streams", "--root", self.broker.root)
                self.assertEqual([line.split()[0] for line in listed.splitlines()], ["live", "r"])
        await self.reload(section("r", A) + section("live"))
        self.assertEqual((await self.broker.metrics())["streamcast_reload_unfinished"], 0)
        await self.broker.publish("r", row(5))
        self.assertEqual(await receive_ids(subscriber, 1), [5])

    async def test_settings_that_need_a_restart_are_named(self):
        await self.reload(section("r", A), head="group_rows = 7\n")
        self.assertRegex(self.broker.log_path.read_text(), "need a restart.*group_rows")


class DeclaredTwice(AdminTestCase):
    async def test_configuration_and_control_api_cannot_declare_the_same_stream(self):
        async with Broker(stream("r", A), registry={}) as broker:
            file = broker.home / "streamcast.toml"
            before, schema = file.read_text(), broker.home / "a.json"
            schema.write_text(json.dumps(A))
            await self.control(broker, "create", "managed", "--schema", schema)
            for name, expected in ("managed", "stream_configured_and_declared"), ("new", APPLIED):
                file.write_text(before + section(name, A))
                broker.signal(signal.SIGHUP)
                await eventually(lambda: expected in broker.log_path.read_text(), f"no {expected!r} in the log")
            await self.control(broker, "create", "new", "--schema", schema, fails=True)

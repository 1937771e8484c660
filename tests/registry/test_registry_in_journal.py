"""The registry as part of the journal: its upgrade, its loss, history guards, and commands on declared streams."""

import json
import shutil
import sqlite3
from contextlib import closing

from support.broker import A, Broker, StartFailed, http, row
from support.cli_case import CliTestCase, declare, wait_for_operations
from support.stored import execute
from support.table_fixtures import WIDER, ids, schema_file

WHOLE_HISTORY = "--exactly-once", "--replay-published", "--max-replay", "unbounded"


def move_registry_out(root) -> None:
    """Moves the registry into `registry.db`, where earlier versions kept it."""
    with closing(sqlite3.connect(root / "registry.db")) as old:
        old.executescript(f"""
            PRAGMA journal_mode = WAL; PRAGMA application_id = 0x73637572; PRAGMA user_version = 1;
            ATTACH '{root}/journal.db' AS journal;
            CREATE TABLE main.broker AS SELECT * FROM journal.registry; DELETE FROM journal.registry;
            CREATE TABLE main.streams AS SELECT * FROM journal.declarations; DELETE FROM journal.declarations;
            CREATE TABLE main.operations AS SELECT * FROM journal.operations; DELETE FROM journal.operations;
        """)


class RegistryInJournal(CliTestCase):
    def operate(self, broker: Broker, *args, **options):
        return self.command(*args, "--config", broker.home / "streamcast.toml", "--root", broker.root, **options)

    async def state(self, broker: Broker, name: str = "r") -> str:
        observed = (await self.control(broker, "show", name))["observed"]
        return observed.get("error", observed["state"])

    async def test_upgrade_keeps_declarations_and_receipts(self):
        async with Broker(registry={}) as broker:
            await self.control(broker, "create", "r", "--schema", schema_file(broker, A))
            await broker.publish("r", row(0))
            accepted = await declare(broker, "idle", A)
            await wait_for_operations(broker, "idle")
            await broker.stop()
            move_registry_out(broker.root)
            await broker.start()
            self.assertEqual(list(broker.root.glob("registry.db*")), [])
            self.assertEqual((await self.state(broker), await self.state(broker, "idle"), await ids(broker)), ("serving", "stopped", [0]))
            self.assertEqual((await declare(broker, "idle", A)).text, accepted.text)

    async def test_lost_registry_is_not_recreated(self):
        async with Broker(registry={}) as broker:
            await self.control(broker, "create", "r", "--schema", schema_file(broker, A))
            await broker.stop()
            saved = shutil.move(broker.root / "journal.db", broker.home)
            for _ in range(2):
                with self.assertRaisesRegex(StartFailed, r"\[registry_missing\]"):
                    await broker.start()
            for file in broker.root.glob("journal.db*"):
                file.unlink()
            shutil.move(saved, broker.root)
            await broker.start()
            self.assertEqual(await self.state(broker), "serving")

    async def test_history_guard_finds_damage_anywhere_in_the_history(self):
        async with Broker(registry={}) as broker:
            await self.control(broker, "create", "r", "--schema", schema_file(broker, A), *WHOLE_HISTORY)
            guard = {"stream_id": (await self.control(broker, "show", "r"))["stream_id"], "known_offset": 1, "known_row.id": 0, "known_row.price": 0.5}
            files = []
            for number in range(3):
                await broker.publish("r", row(number))
                await self.operate(broker, "flush", "r")
                files += [file for file in (broker.root / "r").rglob("sealed/**/*.parquet") if file not in files]
            broker.adapter.settings = {f"registry.history_guards.r.{key}": value for key, value in guard.items()}
            await broker.restart()
            self.assertEqual((await self.state(broker), len(files)), ("serving", 3))
            await broker.stop()
            # Evicts the rows from the journal.
            await self.operate(broker, "flush", "r")
            intact = files[1].read_bytes()
            files[1].write_bytes(intact[:4] + bytes(32) + intact[36:])
            await broker.start()
            self.assertEqual(await self.state(broker), "recovery_failed")
            self.assertIn("[history_guard_unverifiable]", broker.log_path.read_text())
            files[1].write_bytes(intact)
            await self.control(broker, "serve", "r")
            self.assertEqual(await ids(broker), [0, 1, 2])

    async def test_commands_update_the_declaration_with_and_without_a_broker(self):
        for is_online in True, False:
            async with Broker(registry={}) as broker:
                await self.control(broker, "create", "r", "--schema", schema_file(broker, A))
                await broker.publish("r", row(0))
                steps = ("migrate", "--schema", schema_file(broker, WIDER)), ("retire", "--yes"), ("revive",)
                for revision, (verb, *options), state in zip((3, 4, 5), steps, ("serving", "retired", "serving")):
                    if not is_online:
                        await broker.stop()
                    await self.operate(broker, verb, "r", *options)
                    if not is_online:
                        await broker.start()
                    view = await self.control(broker, "show", "r")
                    observed = view["observed"]
                    self.assertEqual((view["revision"], view["desired"], observed["state"], observed["revision"]), (revision, state, state, revision))
                    self.assertEqual(list(view["definition"]["schema"]["properties"]), list(WIDER["properties"]))
                await self.control(broker, "stop", "r")
                await self.control(broker, "serve", "r")
                self.assertEqual(await ids(broker), [0])

    async def test_command_abandons_a_failed_operation_and_keeps_the_rows(self):
        async with Broker(registry={}) as broker:
            await self.control(broker, "create", "r", "--schema", schema_file(broker, A))
            await broker.publish("r", row(0))
            await self.control(broker, "stop", "r")
            # The migration fails without the stream metadata.
            (broker.root / "r").rename(broker.home / "away")
            await self.control(broker, "migrate", "r", "--schema", schema_file(broker, WIDER), fails=True)
            (broker.home / "away").rename(broker.root / "r")
            await self.control(broker, "serve", "r", fails=True)
            await self.operate(broker, "migrate", "r", "--schema", schema_file(broker, A))
            self.assertEqual(await self.state(broker), "stopped")
            await self.control(broker, "serve", "r")
            self.assertEqual(await ids(broker), [0])

    async def test_startup_updates_a_declaration_that_a_crash_left_behind(self):
        async with Broker(registry={}) as broker:
            await self.control(broker, "create", "r", "--schema", schema_file(broker, A))
            await broker.stop()
            journal = broker.root / "journal.db"
            execute(journal, "CREATE TABLE earlier AS SELECT * FROM declarations")
            await self.operate(broker, "migrate", "r", "--schema", schema_file(broker, WIDER))
            execute(journal, "REPLACE INTO declarations SELECT * FROM earlier")
            await broker.start()
            self.assertEqual((await self.state(broker), (await self.control(broker, "show", "r"))["revision"]), ("serving", 3))

    async def test_delete_removes_the_declaration_in_any_state(self):
        for is_online in True, False:
            async with Broker(registry={}) as broker:
                schema = "--schema", schema_file(broker, A)
                for name in "r", "stopped":
                    await self.control(broker, "create", name, *schema)
                await broker.publish("r", row(0))
                await self.control(broker, "stop", "stopped")
                await self.control(broker, "create", "typo", *schema, "--open-existing", fails=True)
                await declare(broker, "idle", A)
                await wait_for_operations(broker, "idle")
                if not is_online:
                    await broker.stop()
                for name in "r", "stopped", "typo", "idle":
                    await self.operate(broker, "delete", name, "--yes")
                if not is_online:
                    await broker.start()
                self.assertEqual(json.loads((await http(broker.port, "GET", "/control/v1/streams")).text)["streams"], [])
                for name in "r", "stopped", "typo":
                    await self.control(broker, "create", name, "--schema", schema_file(broker, WIDER))
                self.assertEqual(await broker.publish("r", row(1)), [{"ok": [1]}])
                # Reuses the idempotency key of the removed declaration.
                await declare(broker, "idle", A)
                await self.control(broker, "show", "idle")

"""Offline commands and startup against streams declared in the configuration or through the control API."""

import asyncio
import json
import re
import shutil

from support.broker import TIMEOUT_S, A, Broker, StartFailed, eventually, http, row, stream
from support.cli_case import CliTestCase, declare, lines, wait_for_operations
from support.disks import copy_root, unmounted
from support.stored import execute
from support.table_fixtures import WIDER, ids, publishing, schema_file

GUARD = {f"registry.history_guards.r.{key}": value for key, value in (("stream_id", "x"), ("known_offset", 1), ("known_row.id", 0))}


class DeclaredStreams(CliTestCase):
    def offline(self, broker: Broker, *args, **options):
        return self.command(*args, "--config", broker.home / "streamcast.toml", "--root", broker.root, **options)

    async def test_read_only_or_rejected_commands_do_not_fix_the_table_location(self):
        broker = publishing()
        self.addAsyncCleanup(broker.__aexit__)
        await self.command("create", "r", "--schema", schema_file(broker, A), "--root", broker.root)
        for args in ("show", "r"), ("maintain", "--dry-run"), ("retain", "r", "--dry-run", "--max-age", "1d"):
            await self.command(*args, "--root", broker.root)
        retyped = {**A, "properties": A["properties"] | {"id": {"type": "string"}}}
        for args, code in (("revive",), 2), (("migrate", "--schema", schema_file(broker, retyped)), 2), (("ingest", "no.csv"), 4):
            await self.command(args[0], "r", *args[1:], "--root", broker.root, code=code)
        await broker.start()
        self.assertEqual(await broker.publish("r", row(0)), [{"ok": [1]}])

    async def test_marks_survive_the_retirement_and_revival_of_a_declared_stream(self):
        async with Broker(registry={}) as broker:
            await self.control(broker, "create", "r", "--schema", schema_file(broker, A), "--exactly-once")
            await self.command("publish", broker.uri("r"), "--publisher", "z", given=lines(1))
            await self.control(broker, "retire", "r")
            await broker.stop()
            await self.offline(broker, "revive", "r")
            self.assertEqual(execute(broker.root / "journal.db", "SELECT publisher, last_seq FROM marks"), [("z", 1)])

    async def test_command_that_fails_after_its_commit_reports_that_the_change_took_effect(self):
        async with publishing() as broker:
            await broker.publish("r", row(0))
            await broker.stop()
            await self.offline(broker, "flush", "r")
            [plain] = (broker.home / "tables/r").glob(".documents-*/r.metadata.json")
            plain.unlink()
            plain.mkdir()
            self.assertIn("[change_partially_applied]", await self.offline(broker, "retire", "r", "--yes", code=4))
            self.assertNotIn("[change_partially_applied]", await self.offline(broker, "revive", "r", code=4))
            plain.rmdir()
            await broker.start()
            self.assertEqual(await ids(broker), [0])

    async def test_retried_migration_evicts_the_old_log_from_the_local_tier(self):
        broker = Broker(**{"registry.profiles.local.revision": "1"})
        broker.adapter.settings["registry.profiles.local.published"] = f"file://{broker.home}/tables"
        async with broker:
            await self.control(broker, "create", "r", "--schema", schema_file(broker, A))
            await broker.publish("r", row(0))
            await self.control(broker, "stop", "r")
            [plain] = (broker.home / "tables/r").glob(".documents-*/r.metadata.json")
            plain.unlink()
            plain.mkdir()
            await self.control(broker, "migrate", "r", "--schema", schema_file(broker, WIDER), fails=True)
            plain.rmdir()
            await self.control(broker, "migrate", "r", "--schema", schema_file(broker, WIDER))
            self.assertEqual(execute(broker.root / "lake.db", "SELECT local FROM files"), [(0,)])

    async def test_startup_rejected_by_the_registry_migrates_nothing(self):
        async with Broker(registry={}) as broker:
            await self.control(broker, "create", "r", "--schema", schema_file(broker, A))
            await broker.stop()
            broker.config["streams"] = [stream("r", WIDER, migrate=True)]
            with self.assertRaisesRegex(StartFailed, r"\[stream_configured_and_declared\]"):
                await broker.start()
            broker.config["streams"] = []
            await broker.start()
            self.assertEqual(await broker.publish("r", row(0)), [{"ok": [1]}])

    async def test_restore_rejects_an_unusable_data_root_path(self):
        async with publishing() as old:
            await old.publish("r", row(0))
            await old.stop()
            output = await self.command("restore", "r", "--published", f"file://{old.home}/tables", "--root", old.home / "a%20b", code=4)
            self.assertIn("percent sign", output)
            await self.offline(old, "flush", "r")

    async def test_corrupt_declaration_is_an_error_not_a_missing_one(self):
        async with Broker(registry={}) as broker:
            await self.control(broker, "create", "r", "--schema", schema_file(broker, A))
            await broker.stop()
            execute(broker.root / "journal.db", "UPDATE declarations SET definition = '{'")
            self.assertIn('invalid record of stream "r"', await self.offline(broker, "retire", "r", "--yes", code=4))

    async def test_ingest_writes_to_the_location_of_the_storage_profile(self):
        broker = Broker(**{"registry.profiles.far.revision": "1"})
        broker.adapter.settings["registry.profiles.far.published"] = f"file://{broker.home}/tables"
        async with broker:
            await self.control(broker, "create", "r", "--schema", schema_file(broker, A), "--profile", "far", "--stopped")
            await broker.stop()
            await self.offline(broker, "create", "r", "--schema", schema_file(broker, A))
            (broker.home / "rows.ndjson").write_bytes(lines(2))
            await self.offline(broker, "ingest", "r", broker.home / "rows.ndjson")
            self.assertTrue((broker.home / "tables/r/r/metadata").is_dir())
            await broker.start()
            await self.control(broker, "serve", "r")
            self.assertEqual(await ids(broker), [0, 1])
            # The control API must not reveal the profile's location.
            for path in "/control/v1", "/control/v1/streams", "/control/v1/streams/r":
                output = (await http(broker.port, "GET", path)).text
                self.assertEqual(('"far"' in output, broker.home.name in output), (True, False), output)

    async def test_create_rejects_a_stream_that_conflicts_with_its_declaration(self):
        async with Broker(stream("live", A, durable=False), registry={}) as broker:
            await self.control(broker, "create", "r", "--schema", schema_file(broker, A), "--sort-by", "id", "--stopped")
            await broker.stop()
            for name, schema, reason in ("r", WIDER, "with other columns"), ("r", A, "with --sort-by id"), ("live", A, "[stream_configured_live_only]"):
                self.assertIn(reason, await self.offline(broker, "create", name, "--schema", schema_file(broker, schema), code=2))
            await broker.start()
            await self.control(broker, "serve", "r")

    async def test_history_guard_blocks_migrate_retire_and_delete_of_an_undeclared_stream(self):
        async with Broker(registry={}) as broker:
            await broker.stop()
            await self.offline(broker, "create", "g", "--schema", schema_file(broker, A))
            guard = '[registry.history_guards.g]\nstream_id = "x"\nknown_offset = 1\nknown_row = { id = 0 }\n'
            (broker.home / "streamcast.toml").write_text(guard)
            for args in ("migrate", "g", "--schema", schema_file(broker, WIDER)), ("retire", "g", "--yes"), ("delete", "g", "--yes"):
                self.assertIn("[stream_has_history_guard]", await self.offline(broker, *args, code=2))

    async def test_control_api_can_declare_the_settings_a_history_guard_requires(self):
        async with Broker(registry={}) as broker:
            created = await http(broker.port, "POST", "/v1/streams", body=json.dumps({"name": "r", "schema": A}).encode())
            self.assertEqual(created.code, 201)
            self.assertEqual(await broker.publish("r", row(0)), [{"ok": [1]}])
            await broker.stop()
            stream_id = json.loads((broker.root / "r/r.metadata.json").read_text())["stream_id"]
            broker.adapter.settings = GUARD | {"registry.history_guards.r.stream_id": stream_id, "registry.history_guards.r.known_row.price": 0.5}
            await broker.start()
            whole = "--open-existing", "--exactly-once", "--replay-published", "--max-replay", "unbounded"
            await self.control(broker, "create", "r", "--schema", schema_file(broker, A), *whole)
            self.assertEqual(await ids(broker), [0])

    async def test_stream_that_violates_its_history_guard_is_not_served(self):
        async with Broker(registry={}) as broker:
            whole = "--exactly-once", "--replay-published", "--max-replay", "unbounded"
            lacking = {"once": whole[1:], "published": whole[:1] + whole[2:], "bounded": whole[:2]}
            options = dict.fromkeys(["right", "other", "changed", "short", "migrated", "erased"], whole) | lacking
            guards = {}
            for name, declared in options.items():
                await self.control(broker, "create", name, "--schema", schema_file(broker, A), *declared)
                await broker.publish(name, row(0))
                stream_id = (await self.control(broker, "show", name))["stream_id"]
                guards[name] = {"stream_id": stream_id, "known_offset": 1, "known_row.id": 0, "known_row.price": 0.5}
            for verb, *more in ["stop"], ["migrate", "--schema", schema_file(broker, WIDER)], ["serve"]:
                await self.control(broker, verb, "migrated", *more)
            await broker.publish("erased", row(1))
            self.assertEqual((await http(broker.port, "POST", "/v1/streams/erased/erasures", body=b'{"where":{"id":1}}')).code, 200)
            guards["other"]["stream_id"] = guards["right"]["stream_id"]
            guards["changed"]["known_row.price"] = 1.5
            guards["short"]["known_offset"] = 2
            broker.adapter.settings = {
                f"registry.history_guards.{name}.{key}": value for name, guard in guards.items() for key, value in guard.items()
            }
            await broker.restart()
            listed = json.loads((await http(broker.port, "GET", "/control/v1/streams")).text)["streams"]
            states = {view["name"]: view["observed"].get("error", view["observed"]["state"]) for view in listed}
            self.assertEqual(states, dict.fromkeys(options, "recovery_failed") | {"right": "serving"})
            reasons = {"other": "has a different stream_id", "changed": "does not have the known row", "short": "does not have the known row"}
            reasons["erased"] = "has holes"
            for name, reason in (reasons | {"migrated": "does not begin at offset 1"} | dict.fromkeys(lacking, "needs exactly_once")).items():
                self.assertIn(f'\\"{name}\\" {reason}', broker.log_path.read_text())
                self.assertEqual((await http(broker.port, "GET", f"/v1/streams/{name}/entries")).code, 404)

    async def test_guarded_stream_is_not_served_after_a_restore_that_skipped_offsets(self):
        broker = Broker()
        tables = f"file://{broker.home}/tables"
        unguarded = broker.adapter.settings = {"registry.profiles.local.revision": "1", "registry.profiles.local.published": tables}
        async with broker:
            whole = "--schema", schema_file(broker, A), "--exactly-once", "--replay-published", "--max-replay", "unbounded"
            await self.control(broker, "create", "r", *whole)
            await broker.publish("r", row(0))
            stream_id = (await self.control(broker, "show", "r"))["stream_id"]
            broker.tool("flush", "r")
            broker.kill()
            shutil.rmtree(broker.root)
            await self.offline(broker, "restore", "r", "--take-over", "--yes", "--published", tables)
            known = {"registry.history_guards.r.stream_id": stream_id, "registry.history_guards.r.known_row.price": 0.5}
            broker.adapter.settings = unguarded | GUARD | known
            await broker.start()
            await self.control(broker, "create", "r", "--open-existing", *whole, fails=True)
            await eventually(lambda: "has holes" in broker.log_path.read_text(), "the reason was not logged")
            broker.adapter.settings = unguarded
            await broker.restart()
            await broker.publish("r", row(1))
            self.assertEqual(await ids(broker), [0, 1])

    async def test_history_guard_blocks_stream_creation_and_migration_at_startup(self):
        guards = {f"registry.history_guards.{name}.{key}": value for name in ("g", "r")
                  for key, value in (("stream_id", "x"), ("known_offset", 1), ("known_row.id", 0))}
        async with Broker(stream("r", A), **guards) as broker:
            answer = await http(broker.port, "POST", "/v1/streams", body=b'{"name":"g"}')
            self.assertEqual((answer.code, "history_is_guarded" in answer.text), (409, True))
            await broker.stop()
            self.assertEqual(broker.log_path.read_text().count("history guard has no effect"), 2)
            self.assertIn("[stream_has_history_guard]", await self.offline(broker, "create", "g", "--schema", schema_file(broker, A), code=2))
            config = broker.home / "streamcast.toml"
            before = config.read_text()
            wider = f"schema = {json.dumps(json.dumps(WIDER))}\nmigrate = true"
            config.write_text(re.sub("(?m)^schema(_file)? = .*$", lambda _: wider, before))
            self.assertIn("[migration_guarded]", await self.offline(broker, "serve", "--listen", "127.0.0.1:0", code=2))

    async def test_migrate_warns_about_an_outdated_declaration_in_the_configuration(self):
        async with Broker(stream("r", A)) as broker:
            await broker.stop()
            config = broker.home / "streamcast.toml"
            before = config.read_text()
            migrate = "migrate", "r", "--schema", schema_file(broker, WIDER), "--json"
            self.assertRegex(await self.offline(broker, *migrate), "still declares .* with other columns; update it or remove")
            config.write_text(re.sub("(?m)^schema(_file)? = .*$", r"\g<0>\nmigrate = true", before))
            self.assertIn("the next start migrates the stream back", await self.offline(broker, *migrate))
            config.write_text(re.sub("(?m)^schema(_file)? = .*$", 'schema_file = "schema.json"', before))
            self.assertNotIn("still declares", await self.offline(broker, *migrate))

    async def test_retention_set_before_a_history_guard_deletes_nothing_and_can_be_unset(self):
        async with Broker(registry={}) as broker:
            await http(broker.port, "POST", "/v1/streams", body=json.dumps({"name": "r", "schema": A}).encode())
            await broker.publish("r", row(0))
            await broker.stop()
            await self.offline(broker, "retain", "r", "--max-age", "1ms", "--yes")
            broker.adapter.settings = GUARD
            await broker.start()
            await broker.stop()
            self.assertNotIn("expired", await self.offline(broker, "maintain"))
            await broker.start()
            answer = await http(broker.port, "PUT", "/v1/streams/r/retention", body=b'{"maxAgeS":null}')
            self.assertEqual((answer.code, json.loads(answer.text).get("pendingFloor")), (200, None), answer.text)

    async def test_migrate_or_retire_accepted_before_a_history_guard_is_not_applied(self):
        for verb in "migrate", "retire":
            async with Broker(registry={}) as broker:
                await self.control(broker, "create", "r", "--schema", schema_file(broker, A))
                await broker.publish("r", row(0))
                await self.control(broker, "stop", "r")
                # The operation fails without the stream metadata and is retried at every startup.
                (broker.root / "r").rename(broker.home / "away")
                await self.control(broker, verb, "r", *["--schema", schema_file(broker, WIDER)] * (verb == "migrate"), fails=True)
                await broker.stop()
                (broker.home / "away").rename(broker.root / "r")
                broker.adapter.settings = GUARD
                await broker.start()
                async with asyncio.timeout(TIMEOUT_S):
                    while "[operation_guarded]" not in broker.log_path.read_text():
                        await asyncio.sleep(0.05)
                self.assertEqual(json.loads((broker.root / "r/r.metadata.json").read_text())["sealed_logs"], [])

    async def test_startup_without_the_registry_still_protects_declared_streams(self):
        async with Broker(registry={}) as broker:
            await self.control(broker, "create", "r", "--schema", schema_file(broker, A))
            await self.control(broker, "create", "s", "--schema", schema_file(broker, A), "--stopped")
            await broker.stop()
            broker.adapter.settings = {"stop_timeout_s": 60}
            await broker.start()
            self.assertEqual((await http(broker.port, "POST", "/v1/streams", body=b'{"name":"s"}')).code, 409)
            self.assertRegex((await http(broker.port, "DELETE", "/v1/streams/r")).text, "stream_is_declared")
            self.assertEqual((await http(broker.port, "POST", "/v1/streams", body=b'{"name":"u"}')).code, 201)
            await broker.stop()
            broker.config["streams"] = [stream("r", WIDER, migrate=True)]
            with self.assertRaisesRegex(StartFailed, "control API"):
                await broker.start()

    async def test_only_one_of_a_concurrent_create_and_conflicting_declaration_succeeds(self):
        async def created(name: str, after_s: float):
            await asyncio.sleep(after_s)
            return await http(broker.port, "POST", "/v1/streams", body=json.dumps({"name": name, "schema": A}).encode())

        async with Broker(registry={}) as broker:
            for iteration in range(24):
                answers = await asyncio.gather(created(f"s{iteration}", iteration % 8 * 0.0003), declare(broker, f"s{iteration}", WIDER))
                self.assertIn([answer.code for answer in answers], ([201, 409], [409, 202]))

    async def test_redeclaration_is_rejected_after_the_profile_location_changes(self):
        broker = Broker(**{"registry.profiles.far.revision": "1"})
        broker.adapter.settings["registry.profiles.far.published"] = f"file://{broker.home}/tables"
        async with broker:
            await self.control(broker, "create", "r", "--schema", schema_file(broker, A), "--profile", "far")
            view = json.loads((await http(broker.port, "GET", "/control/v1/streams/r")).text)
            await broker.stop()
            broker.adapter.settings = {"registry.profiles.far.revision": "2", "registry.profiles.far.published": f"file://{broker.home}/new"}
            await broker.start()
            headers = {"If-Match": f'"{view["revision"]}"', "Idempotency-Key": "again", "Content-Type": "application/json"}
            answer = await http(broker.port, "PUT", "/control/v1/streams/r", headers=headers, body=json.dumps(view["definition"]).encode())
            self.assertIn("immutable_storage", answer.text)

    async def test_stuck_deletion_reserves_the_name_only_at_its_own_location(self):
        async with publishing() as broker:
            await broker.stop()
            broker.config["streams"] = []
            broker.adapter.settings |= {"registry.profiles.far.revision": "1", "registry.profiles.far.published": f"file://{broker.home}/new"}
            with unmounted(broker):
                await broker.start()
                gone = json.loads((await http(broker.port, "DELETE", "/v1/streams/r")).text)
                await self.control(broker, "create", "r", "--schema", schema_file(broker, A), "--profile", "far")
                self.assertEqual(await broker.publish("r", row(0)), [{"ok": [1]}])
                self.assertIn('"deleting"', (await http(broker.port, "GET", f"/v1/streams/{gone['id']}")).text)

    async def test_table_is_not_created_inside_the_directory_of_a_pending_deletion(self):
        broker = Broker(stream("data", A))
        [declared] = broker.config["streams"]
        declared["published"] = f"file://{broker.home}/tables"
        # The new table would be the old table's `data` directory.
        within = f"{declared['published']}/data"
        async with broker:
            await broker.stop()
            broker.config["streams"] = []
            broker.adapter.settings |= {"registry.profiles.within.revision": "1", "registry.profiles.within.published": within}
            # The deletion cannot finish while its directory is missing.
            (broker.home / "tables/data").rename(broker.home / "away")
            await broker.start()
            await http(broker.port, "DELETE", "/v1/streams/data")
            await broker.stop()
            broker.config["streams"] = [declared | {"published": within}]
            with self.assertRaisesRegex(StartFailed, r"\[deletion_pending\]"):
                await broker.start()
            broker.config["streams"] = []
            await broker.start()
            await self.control(broker, "create", "data", "--schema", schema_file(broker, A), "--profile", "within", fails=True)
            self.assertFalse((broker.home / "tables/data").exists())

    async def test_stream_restored_from_a_backup_is_not_reported_as_deleted(self):
        async with Broker(registry={}) as broker:
            created = await http(broker.port, "POST", "/v1/streams", body=json.dumps({"name": "r", "schema": A}).encode())
            by_id = f"/v1/streams/{json.loads(created.text)['id']}"
            await broker.publish("r", row(0))
            await broker.stop()
            await self.offline(broker, "flush", "r")
            copy_root(broker.root, broker.home / "backup")
            await broker.start()
            await http(broker.port, "DELETE", by_id)
            async with asyncio.timeout(TIMEOUT_S):
                while json.loads((await http(broker.port, "GET", by_id)).text)["error"]["details"]["state"] != "deleted":
                    await asyncio.sleep(0.05)
            await broker.stop()
            shutil.copytree(broker.home / "backup/r", broker.root / "r")
            await self.offline(broker, "restore", "r", "--take-over", "--yes", "--published", f"file://{broker.home}/backup")
            await broker.start()
            await self.control(broker, "create", "r", "--schema", schema_file(broker, A), "--open-existing")
            self.assertIn("stream_is_declared", (await http(broker.port, "DELETE", by_id)).text)

    async def test_redeclaration_is_validated_like_the_first_declaration(self):
        broker = Broker(**{"registry.profiles.far.revision": "1", "registry.profiles.local.revision": "1"})
        broker.adapter.settings["registry.profiles.far.published"] = f"file://{broker.home}/tables"
        async with broker:
            await http(broker.port, "POST", "/v1/streams", body=json.dumps({"name": "r", "schema": A}).encode())
            for profile, headers, code in ("local", {"If-None-Match": "*"}, 202), ("far", {"If-Match": '"1"'}, 409):
                body = json.dumps({"schema": A, "storage_profile": profile, "initialization": "open_existing"})
                headers |= {"Idempotency-Key": profile, "Content-Type": "application/json"}
                answer = await http(broker.port, "PUT", "/control/v1/streams/r", headers=headers, body=body.encode())
                self.assertEqual(answer.code, code, answer.text)
                await wait_for_operations(broker, "r")
            self.assertIn("immutable_storage", answer.text)

    async def test_restore_rejects_a_stream_that_conflicts_with_its_declaration(self):
        async with publishing() as old, Broker(registry={}) as new:
            await old.publish("r", row(0))
            await old.stop()
            await self.control(new, "create", "r", "--schema", schema_file(new, WIDER), "--stopped")
            await new.stop()
            output = await self.offline(new, "restore", "r", "--published", f"file://{old.home}/tables", code=2)
            self.assertIn("with other columns", output)
            await self.offline(old, "flush", "r")

    async def test_restore_rejects_a_location_that_differs_from_the_storage_profile(self):
        new = Broker(**{"registry.profiles.far.revision": "1"})
        new.adapter.settings["registry.profiles.far.published"] = f"file://{new.home}/elsewhere"
        async with publishing() as old, new:
            await old.stop()
            await self.control(new, "create", "r", "--schema", schema_file(new, A), "--profile", "far", "--stopped")
            await new.stop()
            self.assertIn("elsewhere", await self.offline(new, "restore", "r", "--published", f"file://{old.home}/tables", code=4))

    async def test_restore_and_create_reject_conflicts_with_the_configuration(self):
        async with publishing() as old:
            await old.publish("r", row(0))
            await old.stop()
            config, tables = old.home / "other.toml", f"file://{old.home}/tables"
            root_args = "--config", config, "--root", old.home / "new"
            for keys, code, reason in ((f"schema = {json.dumps(json.dumps(WIDER))}", 2, "with other columns"), ("durable = false", 2, "[stream_configured_live_only]"),
                                    (f'durable = true\npublished = "{tables}-2"', 4, "tables-2")):
                config.write_text(f'[[stream]]\nname = "r"\n{keys}\n')
                self.assertIn(reason, await self.command("restore", "r", "--published", tables, *root_args, code=code))
                self.assertFalse((old.home / "new").exists())
            config.write_text(f'[[stream]]\nname = "r"\ndurable = true\npublished = "{tables}"\n')
            self.assertIn("[published_location_in_use]", await self.command("create", "r", "--schema", schema_file(old, A), *root_args, code=4))
            await self.offline(old, "flush", "r")
            await self.command("restore", "r", "--published", tables, *root_args)

    async def test_migration_succeeds_after_transport_max_bytes_is_lowered(self):
        async with Broker(registry={}) as broker:
            await self.control(broker, "create", "r", "--schema", schema_file(broker, A))
            await self.control(broker, "stop", "r")
            await broker.stop()
            broker.adapter.settings["transport_max_bytes"] = 65536
            await broker.start()
            await self.control(broker, "migrate", "r", "--schema", schema_file(broker, WIDER))

    async def test_schema_with_a_duplicate_column_name_is_rejected(self):
        async with Broker() as broker:
            body = b'{"name":"s","schema":{"properties":{"a":{"type":"integer"},"a":{"type":"string"}},"required":["a"]}}'
            answer = await http(broker.port, "POST", "/v1/streams", body=body)
            self.assertEqual((answer.code, "duplicate key" in answer.text), (400, True))
            self.assertEqual(json.loads((await http(broker.port, "GET", "/v1/streams")).text)["streams"], [])

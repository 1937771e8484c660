"""`backup`, `backup --verify` and `restore --backup`."""

import asyncio
import hashlib
import json
import os
import shutil
from contextlib import closing
from itertools import count

import pytest

from recovery.test_publisher_state import entries, mark, send
from support.batch_api_client import Api
from support.broker import A, Broker, Closed, StartFailed, eventually, http, rows, stream
from support.cli_case import CliTestCase, declare, wait_for_operations
from support.lake_broker import LakeBroker, offsets_of
from support.lake_case import SharedBucketMixin, s3_env, s3_head
from support.stored import files_containing, read_files
from support.table_fixtures import FAST_MAINTENANCE, WIDER, publishing, schema_file

GAP = 1 << 40


def stored(broker: Broker) -> list[tuple[int, dict]]:
    """Returns the offset and the value of every row of `r`."""
    with closing(Api(broker.port)) as api:
        return [(entry["offset"], entry["entry"]) for entry in api.everything("r")]


def ids(broker: Broker) -> list[int]:
    return [entry["id"] for _, entry in stored(broker)]


def steps(value) -> dict:
    return os.environ | {"STREAMCAST_STEPS": str(value)}


def flip_a_bit_of_a_row(path) -> None:
    """Damages the first row group of a Parquet file, and leaves its size and its footer."""
    content = bytearray(path.read_bytes())
    content[30] ^= 1
    path.write_bytes(content)


class BackupCase(CliTestCase):
    async def json(self, *args, **options) -> dict:
        return json.loads(await self.command(*args, "--json", **options))

    async def restore(self, broker: Broker, name: str, *options) -> dict[str, dict]:
        """Restores `<home>/backup` into the data root `<home>/<name>`, which the broker serves from its next start."""
        broker.root = broker.home / name
        restored = await self.json("restore", "--backup", broker.home / "backup", "--root", broker.root, *options)
        return {each["stream"]: each for each in restored["streams"]}


class Contents(BackupCase):
    async def test_restore_needs_nothing_of_the_original_and_changes_nothing(self):
        broker = publishing()
        broker.config["streams"] = [broker.config["streams"][0] | {"exactly_once": True, "schema": A}, stream("empty", A), stream("old", A)]
        async with broker:
            await send(broker, "p", 1, rows(1, 3))
            await broker.publish("old", rows(1, 2))
            broker.tool("migrate", "r", "--schema", schema_file(broker, WIDER))
            broker.tool("retire", "old", "--yes")
            broker.tool("retain", "r", "--max-age", "30d", "--yes")
            await send(broker, "p", 4, rows(4, 2))
            broker.tool("flush", "r")
            with closing(Api(broker.port)) as api:
                api.call("PATCH", "/v1/streams/r", {"validator": "entry.id > 0"})
                api.insert("r", entries(6, 2), idempotencyKey="k")
                await broker.publish("r", rows(8, 1, "to be erased"))
                api.erase("r", where={"id": 8})
                cursor = api.read("r").json["head"]
            before = stored(broker)
            written = await self.json("backup", broker.home / "backup", "--root", broker.root)
            self.assertEqual([(each["stream"], each["rows"]) for each in written["streams"]], [("empty", 0), ("old", 2), ("r", 7)])
            self.assertEqual(files_containing(b"to be erased", read_files(broker.home / "backup")), [])
            await broker.stop()
            (broker.home / "away").mkdir()
            for directory in ("root", "tables"):
                (broker.home / directory).rename(broker.home / "away" / directory)
            (broker.home / "backup").rename(broker.home / "away/backup")
            untouched = read_files(broker.home / "away")
            (broker.home / "backup").symlink_to("away/backup")
            self.assertEqual((await self.json("backup", "--verify", broker.home / "backup"))["streams"], written["streams"])

            restored = await self.restore(broker, "new")
            broker.config["streams"] = []
            await broker.start()
            self.assertEqual(stored(broker), before)
            self.assertEqual(await mark(broker, "p"), (5, 5))
            with closing(Api(broker.port)) as api:
                self.assertEqual(api.insert("r", entries(0, 1)).code, (422, "validation_failed"))
                self.assertTrue(api.insert("r", entries(6, 2), idempotencyKey="k").json["duplicate"])
                self.assertEqual(api.insert("r", entries(9, 1)).json["offset"], restored["r"]["next_offset"])
                self.assertEqual([entry["entry"]["id"] for entry in api.everything("r", after=cursor)], [9])
                self.assertEqual(len(api.get("/v1/streams/r/erasures").json["erasures"]), 1)
                self.assertEqual([entry["offset"] for entry in api.everything("old")], [1, 2])
            self.assertEqual(json.loads(broker.tool("show", "r", "--json"))["retention_us"], 30 * 86_400_000_000)
            broker.tool("revive", "old")
            for name in ("old", "empty"):
                self.assertGreater((await broker.publish(name, rows(3, 1)))[0]["ok"][0], GAP)
            broker.tool("flush", "r")
            self.assertEqual(offsets_of(broker.root / "r/r/published/r"), [1, 2, 3])
            self.assertEqual(offsets_of(broker.root / "r/r-v2/published/r-v2"), [4, 5, 6, 7, restored["r"]["next_offset"]])
            self.assertEqual(read_files(broker.home / "away"), untouched)
            self.assertFalse((broker.home / "root").exists() or (broker.home / "tables").exists())

    async def test_two_restores_of_one_backup_assign_different_offsets(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", rows(1, 2))
            await broker.stop()
            broker.tool("backup", str(broker.home / "backup"))
            assigned = []
            for name in ("first", "second"):
                await self.restore(broker, name)
                await broker.start()
                assigned += (await broker.publish("r", rows(3, 1_000)))[0]["ok"]
                await broker.stop()
            self.assertEqual(assigned, sorted(set(assigned)))
            self.assertGreater(assigned[0], GAP)

    async def test_expired_rows_stay_expired(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", rows(1, 2))
            await broker.stop()
            broker.tool("migrate", "r", "--schema", schema_file(broker, WIDER))
            broker.tool("retain", "r", "--max-age", "1ms", "--yes")
            broker.tool("maintain", "r")
            broker.tool("retain", "r", "--max-age", "none")
            broker.config["streams"] = []
            await broker.start()
            await broker.publish("r", rows(3, 1))
            broker.tool("backup", str(broker.home / "backup"))
            await broker.stop()
            await self.restore(broker, "new")
            await broker.start()
            self.assertEqual(ids(broker), [3])

    async def test_deleted_stream_returns_to_the_running_broker(self):
        async with Broker(stream("other", A)) as broker:
            with closing(Api(broker.port)) as api:
                api.create("r", schema=A, validator="entry.id > 0")
                api.insert("r", entries(1, 2))
                broker.tool("backup", str(broker.home / "backup"))
                restore = ("restore", "--backup", broker.home / "backup", "--root", broker.root)
                self.assertIn("[restore_target_exists]", await self.command(*restore, "r", code=2))
                broker.tool("delete", "r", "--yes")
                self.assertIn("[restore_target_exists]", await self.command(*restore, code=2))
                self.assertEqual(api.get("/v1/streams/r").status, 404)
                # `delete` returns before the stream's files are removed.
                for _ in range(100):
                    process = await self.begin(*restore, "r")
                    if b"[restore_deletion_pending]" not in (await process.communicate())[1]:
                        break
                    await asyncio.sleep(0.1)
                self.assertEqual(ids(broker), [1, 2])
                self.assertEqual(api.insert("r", entries(0, 1)).code, (422, "validation_failed"))
                self.assertGreater(api.insert("r", entries(3, 1)).json["offset"], GAP)

    async def test_declarations_return_with_their_revision_and_state(self):
        async with Broker(registry={}) as broker:
            for name in ("r", "stopped"):
                await self.control(broker, "create", name, "--schema", schema_file(broker, A), "--max-replay", "5")
            await broker.publish("r", rows(1, 2))
            await self.control(broker, "stop", "stopped")
            views = [await self.control(broker, "show", name) for name in ("r", "stopped")]
            broker.tool("backup", str(broker.home / "backup"))
            await broker.stop()
            await self.restore(broker, "new")
            await broker.start()
            for before in views:
                after = await self.control(broker, "show", before["name"])
                for member in ("definition", "revision", "stream_id", "desired"):
                    self.assertEqual(after[member], before[member])
            self.assertEqual(ids(broker), [1, 2])
            self.assertNotEqual((await http(broker.port, "GET", "/v1/streams/stopped/entries")).code, 200)
            await broker.stop()
            await self.restore(broker, "only-r", "r")
            await broker.start()
            await self.control(broker, "show", "stopped", fails=True)

    async def test_declarations_return_to_a_running_broker(self):
        async with Broker(registry={}) as broker:
            for name in ("r", "stopped", "retired"):
                await self.control(broker, "create", name, "--schema", schema_file(broker, A), "--max-replay", "5")
                await broker.publish(name, rows(1, 2))
            await self.control(broker, "stop", "stopped")
            broker.tool("retire", "retired", "--yes")
            await declare(broker, "unserved", A)
            await wait_for_operations(broker, "unserved")
            views = [await self.control(broker, "show", name) for name in ("r", "stopped", "retired", "unserved")]
            broker.tool("backup", str(broker.home / "backup"))
            await broker.stop()
            broker.root = broker.home / "new"
            await broker.start()
            for _ in "restore", "repeat":
                await self.restore(broker, "new")
                for before in views:
                    after = await self.control(broker, "show", before["name"])
                    for member in ("definition", "revision", "stream_id", "desired"):
                        self.assertEqual(after[member], before[member])
                    self.assertEqual(after["observed"]["state"], before["observed"]["state"])
                self.assertEqual(ids(broker), [1, 2])
                for name in ("stopped", "retired"):
                    with self.assertRaises(Closed):
                        await broker.attach(name, "?publish")
                await broker.restart()
            await self.control(broker, "serve", "stopped")
            self.assertGreater((await broker.publish("stopped", rows(3, 1)))[0]["ok"][0], GAP)
            async with Broker() as other:
                refusal = await self.command("restore", "--backup", broker.home / "backup", "--root", other.root, code=2)
                self.assertIn("[restore_declaration_refused]", refusal)
                self.assertEqual((await http(other.port, "GET", "/v1/streams/r")).code, 404)

    async def test_erased_rows_are_in_no_file_of_the_backup(self):
        async with Broker(stream("r", A, sort_by=["name"])) as broker:
            # One file loses its first row, one a row inside it, and one all its rows.
            await broker.publish("r", rows(1, 1, "secret"), rows(2, 2))
            broker.tool("migrate", "r", "--schema", schema_file(broker, WIDER))
            for frames in (rows(4, 1), rows(5, 1, "secret"), rows(6, 1)), (rows(7, 2, "secret"),):
                await broker.publish("r", *frames)
                broker.tool("flush", "r")
            await broker.publish("r", rows(9, 1, "secret"), rows(10, 1))
            with closing(Api(broker.port)) as api:
                api.erase("r", where={"name": "secret"})
            written = await self.json("backup", broker.home / "backup", "--root", broker.root)
            self.assertEqual(written["streams"][0]["rows"], 5)
            await self.command("backup", "--verify", broker.home / "backup")
            await broker.stop()
            await self.restore(broker, "new")
            broker.config["streams"] = []
            await broker.start()
            self.assertEqual(ids(broker), [2, 3, 4, 6, 10])
            self.assertEqual(broker.tool("query", "--format", "csv", "SELECT sum(id) AS n FROM r").split(), ["n", "25"])
            self.assertEqual(files_containing(b"secret", read_files(broker.home / "backup") | read_files(broker.root)), [])

    async def test_tables_go_only_to_an_unused_location(self):
        async with publishing() as broker:
            await broker.publish("r", rows(1, 2))
            broker.tool("flush", "r")
            broker.tool("backup", str(broker.home / "backup"))
            await broker.stop()
            original = read_files(broker.home / "tables") | read_files(broker.home / "backup")
            for taken in ("tables", "backup/tables"):
                restore = ("restore", "--backup", broker.home / "backup", "--root", broker.home / "new")
                process = await self.begin(*restore, "--publish-to", f"file://{broker.home}/{taken}")
                self.assertNotEqual(await process.wait(), 0)
                self.assertFalse((broker.home / "new").exists())
            await self.restore(broker, "new", "--publish-to", f"file://{broker.home}/elsewhere")
            broker.config["streams"][0]["published"] = f"file://{broker.home}/elsewhere"
            await broker.start()
            offsets = (await broker.publish("r", rows(3, 1)))[0]["ok"]
            broker.tool("flush", "r")
            self.assertEqual(offsets_of(broker.home / "elsewhere/r/r"), [1, 2, *offsets])
            self.assertEqual(read_files(broker.home / "tables") | read_files(broker.home / "backup"), original)


class Faults(BackupCase):
    async def prepared(self, broker: Broker) -> None:
        """Leaves the broker stopped, with rows of `r` in a finished log, a file and the journal, and one row in `s`."""
        await broker.publish("r", rows(1, 2))
        broker.tool("migrate", "r", "--schema", schema_file(broker, WIDER))
        await broker.publish("r", rows(3, 2))
        broker.tool("flush", "r")
        await broker.publish("r", rows(5, 1))
        await broker.publish("s", rows(1, 1))
        await broker.stop()
        broker.config["streams"][0]["schema"] = WIDER

    async def test_any_damaged_file_fails_verify_and_restore(self):
        async with Broker(stream("r", A), stream("s", A)) as broker:
            await self.prepared(broker)
            backup = broker.home / "backup"
            broker.tool("backup", str(backup))
            files = [path for path in backup.rglob("*") if path.is_file()]
            self.assertEqual(len(files), 7)
            for path in files:
                intact = path.read_bytes()
                middle = len(intact) // 2
                path.write_bytes(intact[:middle] + bytes([intact[middle] ^ 1]) + intact[middle + 1:])
                self.assertIn(f"{path} is corrupt", await self.command("backup", "--verify", backup, code=4))
                await self.command("restore", "--backup", backup, "--root", broker.home / "new", code=4)
                self.assertFalse((broker.home / "new").exists())
                path.write_bytes(intact)
            next(backup.glob("streams/r/*.parquet")).unlink()
            self.assertIn("it is missing", await self.command("backup", "--verify", backup, code=4))
            self.assertEqual(list(await self.restore(broker, "new", "s")), ["s"])

    async def test_backup_refuses_a_used_directory(self):
        async with Broker(stream("r", A), stream("s", A)) as broker:
            await self.prepared(broker)
            broker.tool("backup", str(broker.home / "backup"))
            for directory in (broker.home / "backup", broker.home, broker.root / "inside"):
                self.assertIn("[backup_directory_unusable]", await self.command("backup", directory, "--root", broker.root, code=2))
            self.assertFalse((broker.root / "inside").exists())

    async def test_damaged_stream_is_named_and_the_others_can_be_restored(self):
        def truncate(path):
            path.write_bytes(path.read_bytes()[:20])

        damages = [
            ("r/r-v2/**/*.parquet", os.unlink), ("r/r-v2/**/*.parquet", flip_a_bit_of_a_row),
            ("r/r/**/data/**/*.parquet", flip_a_bit_of_a_row), ("r/r/**/metadata/*.avro", truncate), ("r/r.metadata/*.json", truncate),
        ]
        async with Broker(stream("r", A), stream("s", A)) as broker:
            await self.prepared(broker)
            original, backup = broker.root, broker.home / "backup"
            for number, (pattern, damage) in enumerate(damages):
                intact = {path: path.read_bytes() for path in original.glob(pattern)}
                for path in intact:
                    damage(path)
                self.assertIn('stream "r"', await self.command("backup", backup, "--root", original, code=4), pattern)
                self.assertEqual([path.name for path in (backup / "streams").iterdir()], ["s"])
                restore = ("restore", "--backup", backup, "--root", broker.home / f"new-{number}")
                for args in ("backup", "--verify", backup), (*restore, "r"), restore:
                    self.assertRegex(await self.command(*args, code=4), r'(?s)lacks stream "r".*\[backup_partial\]')
                self.assertTrue((await self.restore(broker, f"new-{number}", "s"))["s"]["was_restored"])
                self.assertEqual(broker.tool("query", "--format", "csv", "SELECT id FROM s").split(), ["id", "1"])
                shutil.rmtree(backup)
                for path, content in intact.items():
                    path.write_bytes(content)

    async def test_backup_that_copied_nothing_can_be_repeated(self):
        async with Broker(stream("r", A), stream("s", A)) as broker:
            await self.prepared(broker)
            flip_a_bit_of_a_row(next(broker.root.glob("r/r-v2/**/*.parquet")))
            backup = ("backup", broker.home / "backup", "--root", broker.root)
            self.assertIn("[stream_not_backed_up]", await self.command(*backup, "r", code=4))
            await self.command(*backup, "s")

    async def test_verify_reads_the_rows_of_a_file_that_was_damaged_before_it_was_copied(self):
        async with Broker(stream("r", A), stream("s", A)) as broker:
            await self.prepared(broker)
            backup = broker.home / "backup"
            broker.tool("backup", str(backup))
            path = next(backup.glob("streams/r/*.parquet"))
            before = hashlib.sha256(path.read_bytes()).hexdigest()
            flip_a_bit_of_a_row(path)
            text = (backup / "backup.json").read_text().replace(before, hashlib.sha256(path.read_bytes()).hexdigest())
            manifest = json.loads(text)
            manifest["sha256"] = hashlib.sha256(json.dumps(manifest["contents"], separators=(",", ":")).encode()).hexdigest()
            (backup / "backup.json").write_text(json.dumps(manifest))
            self.assertIn(f"{path} is corrupt: checksum mismatch", await self.command("backup", "--verify", backup, code=4))

    async def test_killed_backup_is_refused_and_can_be_repeated(self):
        async with Broker(stream("r", A), stream("s", A)) as broker:
            await self.prepared(broker)
            backup = broker.home / "backup"
            for step in count(1):
                if await (await self.begin("backup", backup, "--root", broker.root, env=steps(step))).wait() == 0:
                    break
                self.assertIn("[backup_incomplete]", await self.command("backup", "--verify", backup, code=4))
            self.assertGreater(step, 4)
            self.assertEqual([each["rows"] for each in (await self.json("backup", "--verify", backup))["streams"]], [5, 1])

    @pytest.mark.extended
    async def test_killed_restore_is_not_served_and_can_be_repeated(self):
        async with Broker(stream("r", A), stream("s", A)) as broker:
            await self.prepared(broker)
            broker.tool("backup", str(broker.home / "backup"))
            broker.root, tables = broker.home / "new", broker.home / "tables"
            restore = ("restore", "--backup", broker.home / "backup", "--root", broker.root, "--publish-to", f"file://{tables}")
            for step in count(1):
                if await (await self.begin(*restore, env=steps(step))).wait() == 0:
                    break
                with self.assertRaisesRegex(StartFailed, "restore_incomplete"):
                    await broker.start()
                await self.command(*restore)
                await broker.start()
                self.assertEqual(ids(broker), [1, 2, 3, 4, 5], step)
                self.assertGreater((await broker.publish("s", rows(2, 1)))[0]["ok"][0], GAP)
                broker.tool("flush", "s")
                broker.kill()
                for directory in (broker.root, tables):
                    shutil.rmtree(directory)
            self.assertGreater(step, 10)


class UnderLoad(BackupCase):
    async def test_every_acknowledged_row_is_in_the_backup_exactly_once(self):
        broker = Broker()
        broker.config = {"streams": [], "maintenance": FAST_MAINTENANCE | {"snapshot_retention": 1, "target_seal_rows": 50}}
        async with broker:
            broker.tool("create", "r", "--schema", schema_file(broker, A), "--exactly-once")
            acknowledged, erased = 0, set()

            async def publish():
                nonlocal acknowledged
                while True:
                    try:
                        reply = await send(broker, "p", acknowledged + 1, rows(acknowledged + 1, 20))
                        acknowledged += 20 * ("ok" in reply)
                    except Exception:  # a migration closed the connection
                        await asyncio.sleep(0.05)
                    await asyncio.sleep(0.01)

            async def change(number: int):
                await http(broker.port, "POST", "/v1/streams/r/erasures", body=b'{"where":{"id":%d}}' % number)
                erased.add(number)
                wider = A | {"properties": A["properties"] | {f"c{i}": {"type": ["string", "null"]} for i in range(number)}}
                await self.command("migrate", "r", "--schema", schema_file(broker, wider), "--root", broker.root)

            publisher, backups = asyncio.create_task(publish()), []
            self.addCleanup(publisher.cancel)
            for number in range(1, 5):
                await eventually(lambda: acknowledged >= 400 * number, "too few rows are acknowledged")
                backups.append((broker.home / f"backup-{number}", acknowledged, set(erased)))
                await asyncio.gather(self.command("backup", backups[-1][0], "--root", broker.root), change(number))
            publisher.cancel()
            broker.kill()
            for number, (backup, before, erased_before) in enumerate(backups, 1):
                broker.root = broker.home / f"new-{number}"
                await self.command("restore", "--backup", backup, "--root", broker.root)
                await broker.start()
                last, _ = await mark(broker, "p")
                self.assertGreaterEqual(last, before)
                # The erasure that ran beside the backup may or may not be in it.
                self.assertEqual([i for i in ids(broker) if i != number], [i for i in range(1, last + 1) if i not in erased_before | {number}])
                broker.kill()


class InBucket(SharedBucketMixin, BackupCase):
    async def test_rows_that_are_only_in_a_bucket_move_to_another_prefix(self):
        old, new = (f"s3://tables/{self.bucket_prefix}/{name}" for name in ("old", "new"))
        with LakeBroker(head=s3_head(self.store.endpoint), stream=f'published = "{old}"\nreplay_published = true', env=s3_env()) as broker:
            options = ("--config", broker.config)
            await broker.publish(1, 1_200)
            await self.command("flush", "t", "--evict", *options)
            await self.command("backup", broker.home / "backup", *options)
            await http(broker.port, "POST", "/v1/streams/t/erasures", body=b'{"where":{"id":{"gt":1000}}}')
            after_erasure = await self.json("backup", broker.home / "erased", *options)
            self.assertEqual(after_erasure["streams"][0]["rows"], 1_000)
            broker.stop()
            original = self.store.keys("tables", f"{self.bucket_prefix}/old")
            shutil.rmtree(broker.root)
            broker.config.write_text(broker.config.read_text().replace(old, new))
            await self.command("restore", "--backup", broker.home / "backup", "--publish-to", new, *options, env=broker.env)
            broker.start()
            await broker.publish(1_201, 1)
            await self.command("flush", "t", *options)
            offsets = offsets_of(f"{new}/t/t", self.store.pyiceberg())
            self.assertEqual((offsets[:-1], offsets[-1] > GAP), (list(range(1, 1_201)), True))
            self.assertEqual(self.store.keys("tables", f"{self.bucket_prefix}/old"), original)

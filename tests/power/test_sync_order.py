"""Checks with strace that every change is synced, and synced before anything depends on it, under strict POSIX rules."""

import asyncio
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path

from power.sync_trace import STRACE, SyncTrace
from support import s3
from support.batch_api_client import Api, until
from support.broker import TIMEOUT_S, A, row
from support.lake_broker import EAGER, LakeBroker
from support.lake_case import s3_env
from support.settings import BINARY

OTHER = {"type": "object", "properties": {"id": {"type": "integer"}}, "required": ["id"]}


class SyncTraceCase(unittest.TestCase):
    maxDiff = None

    def setUp(self):
        self.home = Path(self.enterContext(tempfile.TemporaryDirectory())).resolve()
        self.top = self.home / "disk"
        self.top.mkdir()
        self.root, self.env = self.top / "root", {}

    def faults(self, *command, code: int = 0, **options) -> list[str]:
        trace = SyncTrace(self.top, self.home / "trace", in_sequence=True)
        options = {"stdout": subprocess.PIPE, "env": os.environ | self.env | {"STREAMCAST_STEPS": "print"}} | options
        done = subprocess.run([*trace.prefix, *map(str, command)], stderr=subprocess.PIPE, text=True, timeout=TIMEOUT_S, **options)
        self.assertEqual(done.returncode, code, done.stderr)
        self.printed = done.stdout
        return [*(f"the end before {unsynced}" for unsynced in trace.unsynced()), *dict.fromkeys(trace.faults)]

    def command(self, *args, **options) -> None:
        faults = self.faults(BINARY, *args, **options)
        with self.subTest(args[0]):
            self.assertEqual(faults, [])

    def file(self, name: str, text: str) -> Path:
        (self.home / name).write_text(text)
        return self.home / name


class SyncTraceSelfTests(SyncTraceCase):
    def test_trace_detects_each_omitted_fsync(self):
        work = ["os.mkdir(d)", "sync(top)", "Path(d, 'a.tmp').write_text('x')", "sync(d + '/a.tmp')", "os.rename(d + '/a.tmp', d + '/a')", "sync(d)"]
        work += ["os.link(d + '/a', d + '/b')", "sync(d)", "os.write(2, b'step ')", "shutil.rmtree(d)", "sync(top)"]
        head = f"import os, shutil; from pathlib import Path; top = '{self.top}'; d = top + '/d'; sync = lambda path: os.fsync(os.open(path, 0))"
        for without in [None, *(index for index, line in enumerate(work) if line.startswith("sync"))]:
            script = "\n".join([head, *(line for index, line in enumerate(work) if index != without)])
            self.assertEqual(self.faults(sys.executable, "-ISc", script) == [], without is None, without)


class CommandSyncTests(SyncTraceCase):
    def run_lifecycle(self, prefix: str) -> None:
        config = self.file("config", f'root = "{self.root}"\n[[stream]]\nname = "r"\ndurable = true\npublished = "{prefix}"\n')

        def on_stream(verb, *args):
            self.command(verb, "r", *args, "--config", config)

        on_stream("create", "--schema", self.file("a", json.dumps(A)))
        on_stream("ingest", self.file("rows", f"{row(1)}\n{row(2)}\n"))
        if prefix.startswith("s3:"):
            shutil.rmtree(self.root)
            on_stream("restore", "--published", prefix)
            self.assertTrue(list(self.root.rglob("data/*/*.parquet")), "no Parquet file was downloaded")
        on_stream("migrate", "--schema", self.file("b", json.dumps(OTHER)))
        on_stream("retain", "--max-age", "1ms", "--yes")
        on_stream("maintain")
        hint = self.root / "r/r.metadata/version-hint.text"
        metadata = hint.with_name(hint.read_text().strip())
        found = json.loads(metadata.read_text())
        found["pending"]["at"] -= 2 * 3600 * 10**6
        metadata.write_text(json.dumps(found))
        on_stream("maintain")
        self.assertEqual(list(self.top.rglob("data/*/*.parquet")), [])
        on_stream("retire", "--yes")
        on_stream("revive")

    def test_lifecycle_commands_sync_in_order_with_tables_on_disk(self):
        (self.top / "tables").mkdir()
        self.run_lifecycle(f"file://{self.top}/tables")

    def test_lifecycle_commands_sync_in_order_with_tables_in_bucket(self):
        with s3.Server("tables") as store:
            self.env = s3_env() | {"AWS_ENDPOINT_URL": store.endpoint, "AWS_REGION": "us-east-1"}
            self.run_lifecycle("s3://tables/sync-order")

    def test_keys_commands_sync_in_order(self):
        keys = "--file", self.top / "keys.json"
        self.command("keys", "add", "somebody", *keys)
        self.command("keys", "revoke", self.printed.split("_")[1], *keys)

    def test_publish_and_subscribe_sync_in_order(self):
        with LakeBroker(stream="exactly_once = true") as broker, open(self.top / "printed", "w") as printed:
            uri = f"ws://127.0.0.1:{broker.port}/t"
            self.command("publish", uri, self.file("rows", '{}\n{"id":1}\n'), "--publisher", "p", "--refused", self.top / "refused", code=1)
            self.command("subscribe", uri, "--offset", 1, "--limit", 1, "--cursor", self.top / "cursor", stdout=printed)
            # Some file systems do not support fsync on a directory.
            refusing = [*STRACE, "-o", os.devnull, "-e", "inject=fsync:error=EINVAL", BINARY]
            for args in ("publish", uri, "--refused", "other"), ("subscribe", uri, "--limit", "1", "--cursor", "cursor"):
                subprocess.run([*refusing, *args], input=b'{"id":2}\n', cwd=self.top, capture_output=True, timeout=TIMEOUT_S, check=True)

    def test_publish_syncs_dead_letter_file_left_by_killed_run(self):
        with LakeBroker(stream="exactly_once = true") as broker:
            rows = self.file("rows", '{}\n{"id":1}\n')
            publish = BINARY, "publish", f"ws://127.0.0.1:{broker.port}/t", rows, "--publisher", "p", "--refused", self.top / "refused"
            # The second run must also reach the fdatasync, where it is killed like the first.
            for _ in range(2):
                # No --seccomp-bpf here: with it, strace does not inject signals.
                killing = "strace", "-D", "-f", "-o", os.devnull, "-e", "inject=fdatasync:signal=KILL"
                done = subprocess.run([*killing, *publish], capture_output=True, text=True, timeout=TIMEOUT_S)
                self.assertEqual(len((self.top / "refused").read_text().splitlines()), 1)
                self.assertEqual(done.returncode, -9, done.stderr)

    def test_subscribe_output_matches_cursor_after_failed_fsync(self):
        with LakeBroker() as broker:
            asyncio.run(broker.publish(1, 3))
            subscribe = BINARY, "subscribe", f"ws://127.0.0.1:{broker.port}/t", "--offset", "1", "--limit", "1", "--cursor", "cursor"
            for failing in None, 1, 2:
                faults = [*STRACE, "-o", os.devnull, "-e", f"inject=fsync:error=EIO:when={failing}"] if failing else []
                with open(self.top / "printed", "a") as printed:
                    subprocess.run([*faults, *subscribe], cwd=self.top, stdout=printed, stderr=subprocess.DEVNULL, timeout=TIMEOUT_S)
                offsets = [json.loads(line)[0] for line in (self.top / "printed").read_text().splitlines()]
                self.assertEqual(offsets, list(range(1, int((self.top / "cursor").read_text()) + 1)))


class FailedFsyncTests(SyncTraceCase):
    """After a failed fsync a change is visible but not durable, so it must be reported or synced again."""

    def failing(self, directory: Path, iteration: int = 1) -> list:
        return [*STRACE, "-o", os.devnull, "-P", directory, "-e", f"inject=fsync:error=EIO:when={iteration}"]

    def stderr_of(self, *command, code: int = 4) -> str:
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
        self.assertEqual(done.returncode, code, done.stderr)
        return done.stderr

    def synced(self, *command) -> str:
        return self.stderr_of("strace", "-f", "-y", "-e", "trace=fsync", *command, code=0)

    def on_stream(self, verb: str, *args) -> tuple:
        return BINARY, verb, "r", *args, "--root", self.root

    def loaded(self) -> None:
        self.stderr_of(*self.on_stream("create", "--schema", self.file("a", json.dumps(A))), code=0)
        self.stderr_of(*self.on_stream("ingest", self.file("rows", f"{row(1)}\n")), code=0)

    def test_retried_create_syncs_parent_directory_again(self):
        create = BINARY, "create", "r", "--schema", self.file("a", json.dumps(A)), "--root", self.top / "above/root"
        self.stderr_of(*self.failing(self.top), *create)
        self.assertIn(f"<{self.top}>", self.synced(*create))

    def test_retried_migration_syncs_stream_metadata_again(self):
        self.loaded()
        versions, migrate = self.root / "r/r.metadata", self.on_stream("migrate", "--schema", self.file("b", json.dumps(OTHER)))
        self.stderr_of(*self.failing(versions, 3), *migrate)
        self.assertIn(f"<{versions}>", self.synced(*migrate))

    def test_retain_reports_change_in_force_despite_failed_fsync(self):
        self.loaded()
        retain = self.on_stream("retain", "--max-age", "1s", "--yes")
        self.assertIn("[change_partially_applied]", self.stderr_of(*self.failing(self.root / "r"), *retain))

    def test_retried_retain_syncs_stream_metadata_again(self):
        self.loaded()
        versions, retain = self.root / "r/r.metadata", self.on_stream("retain", "--max-age", "1h", "--yes")
        self.stderr_of(*self.failing(versions, 2), *retain)
        self.assertIn(f"<{versions}>", self.synced(*retain))
        unseen = "strace", "-f", "-P", versions, "-e", "trace=statx,fsync", "-e", "inject=statx:error=EIO:when=1"
        self.assertIn("fsync(", self.stderr_of(*unseen, *retain, code=0))

    def test_keys_add_reports_change_despite_failed_fsync(self):
        self.assertIn("key_file_not_synced", self.stderr_of(*self.failing(self.top), BINARY, "keys", "add", "somebody", "--file", self.top / "keys.json"))

    def test_new_stream_is_not_blocked_by_own_claim_after_failed_fsync(self):
        broker = LakeBroker(head=f'[registry.profiles.far]\nrevision = "1"\npublished = "file://{self.top}"')
        self.addCleanup(broker.__exit__, None)
        broker.start(self.failing(self.top / "r"))
        self.assertFalse(broker.control("create", "r", "--schema", self.file("a", json.dumps(A)), "--profile", "far"))
        broker.kill()
        broker.start()
        self.assertTrue(broker.control("serve", "r"))


class BrokerSyncTests(SyncTraceCase):
    def start(self, broker: LakeBroker) -> None:
        self.trace = SyncTrace(self.top, Path(tempfile.mkdtemp(dir=self.home), "trace"), in_sequence=False)
        broker.start(self.trace.prefix)

    def assert_eventually_synced(self, after: str) -> None:
        """Asserts that all changes are eventually synced without further requests. The order is not checked, as the broker is
        concurrent.
        """
        deadline = time.monotonic() + TIMEOUT_S
        while (unsynced := self.trace.unsynced()) and time.monotonic() < deadline:
            time.sleep(0.02)
        self.assertEqual(unsynced + self.trace.faults, [], f"after {after}")

    def test_broker_syncs_all_changes_from_first_start_to_stream_deletion(self):
        tables = self.top / "tables"
        tables.mkdir()
        broker = LakeBroker(EAGER + ", snapshot_retention_s = 1", head="registry = {}", stream=f'published = "file://{tables}"', root=self.root)
        self.addCleanup(broker.__exit__, None)
        api = self.enterContext(contextlib.closing(Api(broker.port)))

        def delete(name: str) -> None:
            stream_id = api.get(f"/v1/streams/{name}").json["id"]
            self.assertEqual(api.call("DELETE", f"/v1/streams/{name}").status, 202)
            until(lambda: api.get(f"/v1/streams/{stream_id}").json["error"]["details"]["state"] == "deleted")
            self.assert_eventually_synced(f"the deletion of {name}")

        self.start(broker)
        self.assert_eventually_synced("the first start")
        for first in 0, 500, 1000:
            stored = asyncio.run(broker.publish(first, 500, 500))
            until(lambda: broker.metrics()["streamcast_stream_published_end_offset"] > stored)
            self.assert_eventually_synced("a commit to the table")
        until(lambda: list(tables.rglob("compacted/*.parquet")) and not list(tables.rglob("sealed/*")))
        self.assert_eventually_synced("a merge")
        api.create("h")
        inserted = api.insert("h", [{"text": "first"}, {"text": "second"}]).json
        until(lambda: broker.metrics("h")["streamcast_stream_published_end_offset"] > 2)
        api.erase("h", entryIds=[inserted["entries"][1]["id"]])
        until(lambda: api.get("/v1/streams/h/erasures").json["erasures"][0]["purgedAt"])
        self.assert_eventually_synced("a purge")
        delete("h")
        broker.kill()
        broker.config.write_text(broker.config.read_text().split("[[stream]]")[0])
        # An unrelated file prevents moving the stream directory away with a single rename.
        (self.root / "t/foreign").touch()
        self.start(broker)
        self.trace.contents.add(self.root / "journal.db-wal")
        self.assert_eventually_synced("a start after a kill, which may have come between a write and its sync")
        delete("t")
        broker.stop()
        self.assert_eventually_synced("the stop")

    def test_purge_syncs_deletions_left_by_killed_broker(self):
        tables = self.top / "tables"
        tables.mkdir()
        broker = LakeBroker(EAGER + ", snapshot_retention_s = 3600", stream=f'published = "file://{tables}"', root=self.root)
        self.addCleanup(broker.__exit__, None)
        api = self.enterContext(contextlib.closing(Api(broker.port)))
        broker.start()
        inserted = api.insert("t", [{"id": 1}, {"id": 2}]).json
        until(lambda: broker.metrics()["streamcast_stream_published_end_offset"] > 2)
        [old] = tables.rglob("sealed/*.parquet")
        api.erase("t", entryIds=[inserted["entries"][1]["id"]])
        api.close()
        # By now the file is rewritten; the old one is retained for readers of its snapshot.
        broker.stop()
        broker.config.write_text(broker.config.read_text().replace("snapshot_retention_s = 3600", "snapshot_retention_s = 1"))
        old.unlink()
        self.start(broker)
        self.trace.names.add(old)
        until(lambda: api.get("/v1/streams/t/erasures").json["erasures"][0]["purgedAt"])
        self.assertNotIn(f"the name of {old}", self.trace.unsynced())

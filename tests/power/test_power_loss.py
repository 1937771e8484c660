"""Runs the crash tests with a simulated power loss at every kill, and checks the durability of acknowledged operations."""

import asyncio
import contextlib
import importlib.util
import itertools
import json
import os
import random
import signal
import subprocess
import unittest
from types import SimpleNamespace

import websockets
from api import Api, until
from broker import TESTS
from disk import Disk
from served import BINARY, EAGER, PATIENCE, LakeBroker, offsets_of
from stored import below, holders

CUTS = int(os.environ.get("CUTS", "25"))
SEED = int(os.environ.get("SEED") or random.randrange(1 << 30))
ADAPTER = str(TESTS / "conformance" / "adapter")
#: Short enough to seal, compact and publish within the 0.35 s between kills.
CADENCE = {"flush_every": 0.1, "seal_every": 0.02, "publish_every": 0.05, "compact_every": 0.05, "clean_every": 0.05}


def rig(path: str):
    spec = importlib.util.spec_from_file_location(path, TESTS / path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


crash, control, life = rig("crash/run.py"), rig("control/crash.py"), rig("life/run.py")


class PowerLossWorkspace(life.Place):
    """Lifecycle test workspace that loses power after each command, whether it was killed or has finished."""

    def __init__(self, disk: Disk):
        super().__init__(disk.path)
        self.disk = disk

    def attempt(self, work):
        self.disk.sync()
        done = work()
        self.disk.cut()
        return done


class PowerLossMixin:
    """Power loss tests; subclasses set `kind` to the file system type."""

    kind: str

    def setUp(self):
        self.disk = self.enterContext(Disk(self.kind))
        self.root = self.disk.path / "root"

    def with_power_loss(self, server):
        """Patches `server` so that every kill also causes a power loss."""
        kill = server.kill

        def cut():
            kill()
            self.disk.cut()

        server.kill, server.log_path = cut, self.disk.home / "log"
        self.addCleanup(kill)
        return server

    def served(self, lake: str, **more) -> LakeBroker:
        return self.with_power_loss(LakeBroker(lake, root=self.root, **more))

    def command(self, *words) -> str:
        """Runs a command, simulates a power loss right after it exits, and returns its stdout."""
        done = subprocess.run([BINARY, *words], capture_output=True, text=True, timeout=PATIENCE)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.disk.cut()
        return done.stdout

    def test_power_loss_discards_unsynced_changes(self):
        with open(self.disk.path / "synced", "w") as file:
            print("text", file=file, flush=True)
            os.fsync(file.fileno())
        (self.disk.path / "synced").rename(self.disk.path / "renamed")
        (self.disk.path / "written").write_text("text")
        self.disk.cut()
        self.assertEqual({path.name: path.read_text() for path in self.disk.path.iterdir() if path.is_file()}, {"synced": "text\n"})

    def test_acknowledged_rows_survive_power_loss_under_load(self):
        args = SimpleNamespace(kills=CUTS, seed=SEED, adapter=ADAPTER, life=0.35, start=0.1, go_on=False)
        storm = crash.Storm(args, self.disk.path)
        self.with_power_loss(storm.server).config["maintenance"] = CADENCE
        asyncio.run(storm.run())
        self.assertFalse(storm.failed, f"SEED={SEED}")
        self.disk.cut()
        for stream in storm.streams:
            table = self.root / stream.name / stream.name / "published" / stream.name
            self.assertEqual(offsets_of(table), list(range(1, stream.next)), f"SEED={SEED}")

    def test_control_api_operations_survive_power_loss(self):
        server = self.with_power_loss(control.Server(control.Adapter(ADAPTER), self.root, dict(control.OPTIONS)))
        with self.subTest(SEED=SEED):
            asyncio.run(control.run(SimpleNamespace(kills=CUTS // 2, seed=SEED, streams=3, life=0.4), server))

    def test_commands_recover_from_power_loss_at_each_failpoint(self):
        for name, case in life.CASES.items():
            with self.subTest(name):
                self.assertEqual(life.run(name, case, PowerLossWorkspace(self.disk), every=8)[1], [])

    def test_broker_recovers_from_power_loss_at_each_failpoint(self):
        for step in itertools.count(1):
            self.root, stored, status = self.disk.path / f"root-{step}", 0, None
            broker = self.served(EAGER, env={"STREAMCAST_STEPS": str(step)})
            with self.subTest(step=step), contextlib.ExitStack() as end:
                end.push(broker)
                with contextlib.suppress(AssertionError, OSError, websockets.WebSocketException):
                    broker.start()
                    for _ in range(3):
                        stored = asyncio.run(broker.publish(stored, 500, 500))
                        until(lambda: broker.metrics()["streamcast_stream_published_end_offset"] > stored)
                    until(lambda: broker.process.poll() is not None or "compacted" in str(data_files(broker)))
                    broker.stop()
                status = broker.process.wait(PATIENCE)
                broker.kill()
                published = broker.published()
                self.assertEqual(published, list(range(1, len(published) + 1)))
                del broker.env["STREAMCAST_STEPS"]
                broker.start()
                last = asyncio.run(broker.publish(10_000, 1))
                ids = [each for _, each in asyncio.run(broker.replay())]
                self.assertIn(ids, [[*range(count), last - 1] for count in (stored, stored + 500)])
                broker.stop()
                self.assertEqual(broker.published(), list(range(1, len(ids) + 1)))
            if status != -signal.SIGKILL:
                self.assertEqual((status, step > 10), (0, True))
                break

    def test_batch_api_changes_are_durable_once_acknowledged(self):
        with self.served(EAGER + ", snapshot_retention_s = 1") as broker, contextlib.closing(Api(broker.port)) as api:
            def cut(answer=None):
                broker.kill()
                self.assertLess(answer.status if answer else 0, 300, answer and answer.body)
                api.close()
                broker.start()
                return answer and answer.json

            made = cut(api.create("h"))
            self.assertEqual(api.get("/v1/streams/h").json["id"], made["id"])
            entries = [{"text": "first-text"}, {"text": "second-text"}]
            inserted = cut(api.insert("h", entries, idempotencyKey="k"))
            self.assertEqual(api.insert("h", entries, idempotencyKey="k").json["entries"], inserted["entries"])
            cut(api.call("PATCH", "/v1/streams/h", {"validator": "has(entry.text)"}))
            self.assertEqual(api.insert("h", [{}]).status, 422)
            cut(api.call("PUT", "/v1/streams/h/retention", {"maxAgeS": 86_400}))
            self.assertEqual(api.get("/v1/streams/h/retention").json["maxAgeS"], 86_400)
            until(lambda: broker.metrics("h")["streamcast_stream_published_end_offset"] > 2)
            self.assertTrue(holders(b"second-text", below(self.root)), "the test would find nothing")
            cut(api.erase("h", entryIds=[inserted["entries"][1]["id"]]))
            self.assertEqual([one["entry"] for one in api.everything("h")], entries[:1])
            until(lambda: api.get("/v1/streams/h/erasures").json["erasures"][0]["purgedAt"])
            broker.kill()
            self.assertEqual(holders(b"second-text", below(self.root)), [], "what was purged is back")
            cut()
            cut(api.call("DELETE", "/v1/streams/h"))
            self.assertEqual(api.get("/v1/streams/h").status, 404)
            until(lambda: api.get(f"/v1/streams/{made['id']}").json["error"]["details"]["state"] == "deleted")
            broker.kill()
            self.assertEqual(holders(b"first-text", below(self.root)), [], "what was deleted is back")

    def test_subscriber_cursor_survives_power_loss(self):
        with LakeBroker() as broker:
            asyncio.run(broker.publish(1, 9))
            words = "subscribe", f"ws://127.0.0.1:{broker.port}/t", "--offset", "1", "--limit", "3", "--cursor", self.disk.path / "cursor"
            printed = "".join(self.command(*words) for _ in range(3))
            self.assertEqual([json.loads(line)[0] for line in printed.splitlines()], list(range(1, 10)))

    def test_key_creation_and_revocation_survive_power_loss(self):
        keys = "--file", self.disk.path / "keys.json"
        key_id = self.command("keys", "add", "somebody", *keys).split("_")[1]
        self.assertIn(key_id, self.command("keys", "list", *keys))
        self.command("keys", "revoke", key_id, *keys)
        self.assertNotIn("no end", self.command("keys", "list", *keys))


def data_files(broker: LakeBroker) -> list:
    return list(broker.table().glob("data/*/*.parquet"))


class Ext4(PowerLossMixin, unittest.TestCase):
    kind = "ext4"


class Xfs(PowerLossMixin, unittest.TestCase):
    kind = "xfs"

"""Power loss during commands and API calls on ext4, and all power loss tests on XFS."""

import asyncio
import contextlib
import json
import unittest

import pytest

from control import crash_driver as control_driver
from control.model import OPTIONS
from harness.server import Adapter, Server
from lifecycle import driver as lifecycle
from power.power_loss_cases import CUTS, PowerLossFixture, PowerLossMixin
from power.power_loss_disk import Disk
from support.batch_api_client import Api, until
from support.lake_broker import EAGER, LakeBroker
from support.settings import BROKER_ADAPTER, seed
from support.stored import files_containing, read_files

pytestmark = pytest.mark.timeout(30 * 60)


class PowerLossWorkspace(lifecycle.Sandbox):
    """Lifecycle test workspace that loses power after each command, whether it was killed or has finished."""

    def __init__(self, disk: Disk):
        super().__init__(disk.path)
        self.disk = disk

    def attempt(self, work):
        self.disk.sync()
        done = work()
        self.disk.cut()
        return done


class OperationsMixin(PowerLossFixture):
    """Power loss tests of the lifecycle commands, the HTTP APIs and the client commands."""

    def test_control_api_operations_survive_power_loss(self):
        server = self.with_power_loss(Server(Adapter(BROKER_ADAPTER), self.root, dict(OPTIONS)))
        asyncio.run(control_driver.run(server, CUTS // 2, seed()))

    def test_commands_recover_from_power_loss_at_each_failpoint(self):
        for name, case in lifecycle.CASES.items():
            with self.subTest(name):
                self.assertEqual(lifecycle.run(name, case, PowerLossWorkspace(self.disk), every=8), [])

    def test_batch_api_changes_are_durable_once_acknowledged(self):
        with self.served(EAGER + ", snapshot_retention_s = 1") as broker, contextlib.closing(Api(broker.port)) as api:
            def cut(answer=None):
                broker.kill()
                self.assertLess(answer.status if answer else 0, 300, answer and answer.body)
                api.close()
                broker.start()
                return answer and answer.json

            created = cut(api.create("h"))
            self.assertEqual(api.get("/v1/streams/h").json["id"], created["id"])
            entries = [{"text": "first-text"}, {"text": "second-text"}]
            inserted = cut(api.insert("h", entries, idempotencyKey="k"))
            self.assertEqual(api.insert("h", entries, idempotencyKey="k").json["entries"], inserted["entries"])
            cut(api.call("PATCH", "/v1/streams/h", {"validator": "has(entry.text)"}))
            self.assertEqual(api.insert("h", [{}]).status, 422)
            cut(api.call("PUT", "/v1/streams/h/retention", {"maxAgeS": 86_400}))
            self.assertEqual(api.get("/v1/streams/h/retention").json["maxAgeS"], 86_400)
            until(lambda: broker.metrics("h")["streamcast_stream_published_end_offset"] > 2)
            self.assertTrue(files_containing(b"second-text", read_files(self.root)), "precondition failed: the text is not in the stored files")
            cut(api.erase("h", entryIds=[inserted["entries"][1]["id"]]))
            self.assertEqual([one["entry"] for one in api.everything("h")], entries[:1])
            until(lambda: api.get("/v1/streams/h/erasures").json["erasures"][0]["purgedAt"])
            broker.kill()
            self.assertEqual(files_containing(b"second-text", read_files(self.root)), [], "purged data reappeared")
            cut()
            cut(api.call("DELETE", "/v1/streams/h"))
            self.assertEqual(api.get("/v1/streams/h").status, 404)
            until(lambda: api.get(f"/v1/streams/{created['id']}").json["error"]["details"]["state"] == "deleted")
            broker.kill()
            self.assertEqual(files_containing(b"first-text", read_files(self.root)), [], "deleted data reappeared")

    def test_subscriber_cursor_survives_power_loss(self):
        with LakeBroker() as broker:
            asyncio.run(broker.publish(1, 9))
            args = "subscribe", f"ws://127.0.0.1:{broker.port}/t", "--offset", "1", "--limit", "3", "--cursor", self.disk.path / "cursor"
            printed = "".join(self.command(*args) for _ in range(3))
            self.assertEqual([json.loads(line)[0] for line in printed.splitlines()], list(range(1, 10)))

    def test_key_creation_and_revocation_survive_power_loss(self):
        keys = "--file", self.disk.path / "keys.json"
        key_id = self.command("keys", "add", "somebody", *keys).split("_")[1]
        self.assertIn(key_id, self.command("keys", "list", *keys))
        self.command("keys", "revoke", key_id, *keys)
        self.assertNotIn("no expiry", self.command("keys", "list", *keys))


class Ext4(OperationsMixin, unittest.TestCase):
    kind = "ext4"


class Xfs(OperationsMixin, PowerLossMixin, unittest.TestCase):
    kind = "xfs"

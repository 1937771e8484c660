"""Global and per-stream `lake` settings apply in the broker, in offline commands and in control API operations."""

import asyncio
import json
import subprocess

from maintenance.test_offline_commands import call
from support.broker import TIMEOUT_S
from support.lake_broker import LakeBroker
from support.lake_case import AsyncCase
from support.lake_commands import call as ask
from support.settings import BINARY

SMALL_FILES = "maintain = false, target_seal_rows = 10, target_compact_bytes = 1024"


def files(broker: LakeBroker, name: str) -> int:
    return json.loads(call("show", name, "--root", broker.root, "--json"))["logs"][0]["files"]["files"]


class LakeSettingsTests(AsyncCase):
    async def test_broker_applies_per_stream_lake_settings(self):
        with LakeBroker("publish_every_s = 3600", stream='lake = { acknowledge = "table" }') as broker:
            self.assertEqual(await asyncio.to_thread(ask, broker, "POST", "/v1/streams/t/entries", {"entries": [{"id": 1}]}), 200)
            self.assertEqual(broker.published(), [1])

    def test_flush_applies_per_stream_or_global_seal_size(self):
        with LakeBroker(SMALL_FILES, stream="lake = { target_seal_rows = 15 }") as broker:
            broker.stop()
            call("create", "u", "--schema", broker.id_schema(), "--config", broker.config)
            broker.start()
            for name in "tu":
                broker.publish_to(name, 30)
            broker.stop()
            for name in "tu":
                call("flush", name, "--config", broker.config)
            self.assertEqual([files(broker, name) for name in "tu"], [2, 3])

    def test_control_api_retire_applies_global_seal_size(self):
        with LakeBroker(SMALL_FILES, "[registry]") as broker:
            self.assertTrue(broker.control("create", "s", "--schema", broker.id_schema(), "--exactly-once"))
            broker.publish_to("s", 30, "--publisher", "p")
            self.assertTrue(broker.control("retire", "s"))
            broker.stop()
            self.assertEqual(files(broker, "s"), 3)

    def test_restore_checks_default_config_and_replica_buffer(self):
        with LakeBroker() as broker:
            broker.publish_to("t", 3)
            broker.stop()
            args = BINARY, "restore", "t", "--published", f"file://{broker.root}", "--root", broker.home / "new"
            restore = lambda *more: subprocess.run([*args, *more], cwd=broker.home, capture_output=True, text=True, timeout=TIMEOUT_S)  # noqa: E731
            declared = broker.config.read_text()
            broker.config.write_text(declared.replace('"integer"', '"string"'))
            self.assertIn("declared", restore().stderr)
            broker.config.unlink()
            broker.config.symlink_to("unmounted/streamcast.toml")
            self.assertIn("[config_unreadable]", restore().stderr)
            broker.config.unlink()
            broker.config.write_text(declared)
            buffer = broker.root / "t/t/buffer.db"
            buffer.symlink_to(buffer.name)
            self.assertIn("cannot be checked for unpublished rows", restore().stderr)
            buffer.unlink()
            buffer.write_text("no database")
            self.assertIn("cannot be checked for unpublished rows", restore().stderr)
            self.assertEqual(restore("--ignore-replica", "--yes").returncode, 0)

"""Turning replication on, and the settings and commands that it refuses."""

import json

from replication.nodes import GroupCase, Load
from support.broker import row


class SettingsTests(GroupCase):
    async def test_unsafe_settings_are_refused(self):
        for part, text, reason in [
            ("lake", "maintain = false", "maintain = false"),
            ("lake", "flush_every_s = 0", "flush_every_s = 0"),
            ("head", "[s3]\nconditional_put = false", "conditional_put = false"),
            ("head", "published = 'file:///tmp/tables'", "file://"),
            ("streams", "[[stream]]\nname = 'r'\ndurable = true\nmigrate = true", "migrate = true"),
            ("url", "file:///tmp/group", "s3://bucket/prefix"),
            ("mode", "etcd", "needs `endpoints`"),
        ]:
            node = self.node("bucket")
            setattr(node, part, text)
            await self.assert_refused(node, reason)
            self.assertFalse(node.root.exists())

    async def test_a_replicated_root_is_changed_only_by_its_leader(self):
        node = await self.started("bucket")
        self.assertIn(f"leader of {self.url} in bucket mode; leader ", node.tool("cluster", "status"))
        self.assertIn("concurrent conditional writes have one winner", node.run("doctor").stdout)
        self.assertIn("replication_local_table", node.run("create", "local", "--published", f"file://{node.home}/tables").stderr)
        self.assertEqual(await node.stop(), 0)
        for command in ["create", "other"], ["retire", "r", "--yes"], ["maintain"], ["accept-loss", "--yes"]:
            self.assertIn("data_root_replicated", node.run(*command).stderr, command)
        self.assertEqual([json.loads(line)["name"] for line in node.tool("streams", "--json").splitlines()], ["r"])
        node.mode = None
        await self.assert_refused(node, "data_root_replicated")
        node.mode = "bucket"
        await node.start()

    async def test_an_existing_root_keeps_its_streams_and_offsets(self):
        node, load = self.node(None, replication="", lake=""), Load()
        node.head = f"published = '{self.url}/tables'"
        await node.start()
        await load.connect(node)
        await load.publish()
        await node.stop()
        loaded = node.home / "rows.ndjson"
        loaded.write_text(row(100) + "\n")
        node.tool("ingest", "r", loaded)
        await node.start()
        await load.connect(node)
        await load.publish()
        node.kill()

        node.mode = "bucket"
        for restart in node.kill, node.lose_machine, lambda: None:
            await node.start()
            await load.connect(node)
            await load.publish()
            restart()
        self.assertEqual(node.ids(), dict(enumerate([1, 2, 3, 4, 5, 100, *range(6, 26)], 1)))

        other = self.node(None)
        other.head = f"published = '{self.url}-other'"
        await other.start()
        await other.stop()
        other.mode = "bucket"
        await self.assert_refused(other, "replication_root_diverged")
        other.mode = None
        await other.start()

    async def test_an_existing_root_with_local_tables_is_refused(self):
        node = await self.started(None)
        await node.stop()
        node.mode = "bucket"
        await self.assert_refused(node, "replication_local_table")
        node.mode = None
        await node.start()

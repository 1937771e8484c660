"""The secrets of a group, as a reader of its bucket sees them."""

import os

from replication.nodes import FAST_CHECKPOINTS, GroupCase, Load, Node
from replication.test_followers import NEVER_S
from replication.test_forwarding import policy_section, ticket
from security.auth_fixtures import PASSWORD, tool
from support import etcd
from support.broker import Refused, eventually

KEY_BYTES = 32


class SecretTests(GroupCase):
    def key_sized_objects(self) -> list[str]:
        """The objects outside the tables that could be a key in plain text."""
        listed = self.store.client().list_objects_v2(Bucket="tables", Prefix=f"{self.key_prefix}/")["Contents"]
        return [entry["Key"] for entry in listed if entry["Size"] == KEY_BYTES and "/tables/" not in entry["Key"]]

    def put(self, name: str, body: bytes) -> None:
        self.store.client().put_object(Bucket="tables", Key=f"{self.key_prefix}/{name}", Body=body)

    async def with_policy(self, name: str, password_hash: str, url: str | None = None) -> Node:
        node = self.node("bucket", replication=f"node = '{name}'")
        node.takeover_s, node.head, node.url = NEVER_S, policy_section(node, password_hash), url or self.url
        await node.start()
        return node

    async def test_only_nodes_that_can_write_to_the_group_are_trusted(self):
        password_hash = tool("keys", "password", input=PASSWORD)
        shared_secret = os.urandom(KEY_BYTES)
        self.put("secret", shared_secret)
        leader = await self.with_policy("a", password_hash)
        await eventually(lambda: f"{self.key_prefix}/secret" not in self.key_sized_objects(), "the shared secret remains")

        # An outsider starts a broker on its own copy of all that it could read.
        client = self.store.client()
        client.put_object(Bucket="tables", Key=f"{self.key_prefix}-copy/secret", Body=shared_secret)
        for key in self.keys("signers"):
            body = client.get_object(Bucket="tables", Key=key)["Body"].read()
            self.assertEqual(body, b"")
            client.put_object(Bucket="tables", Key=key.replace(self.key_prefix, f"{self.key_prefix}-copy"), Body=body)
        outsider = await self.with_policy("c", password_hash, f"{self.url}-copy")
        with self.assertRaisesRegex(Refused, "401"):
            await leader.attach("r", f"?ticket={ticket(outsider, 'ann')}")

        follower = await self.with_policy("b", password_hash)
        await leader.attach("r", f"?ticket={ticket(follower, 'ann')}")

    async def test_etcd_mode_stores_no_plain_key_and_replaces_an_earlier_one(self):
        cluster, load = self.enterContext(etcd.Cluster(size=1)), Load()
        node = await self.started("etcd", replication=f"endpoints = {cluster.endpoints}")
        await load.connect(node)
        await load.publish()
        self.assertTrue(self.keys("keys"))
        self.assertEqual(self.key_sized_objects(), [])
        node.lose_machine()

        # The next checkpoint adopts this key, as it would that of an earlier release.
        self.put(f"keys/{int(self.keys('keys')[-1][-20:]) + 1:020}", os.urandom(KEY_BYTES))
        node.replication += f"\n{FAST_CHECKPOINTS}"
        await node.start()
        await eventually(lambda: not self.key_sized_objects(), "a plain key remains")
        self.assertEqual(node.ids(), load.acknowledged)

    async def test_a_key_file_protects_an_existing_group(self):
        node, load = await self.started("bucket"), Load()
        await load.connect(node)
        await load.publish()
        await node.stop()
        self.assertTrue(self.key_sized_objects())

        path, secret = node.home / "log-key", os.urandom(32).hex()
        node.replication = f"{FAST_CHECKPOINTS}\nlog_key_file = 'log-key'"
        path.write_text("short\n")
        await self.assert_refused(node, "expected at least 32")
        path.write_text(secret)
        await node.start()
        await eventually(lambda: not self.key_sized_objects(), "a plain key remains")
        await load.connect(node)
        await load.publish()
        node.lose_machine()

        await self.assert_refused(self.node("bucket"), "replication_key_mismatch")
        path.write_text(secret[::-1])
        await self.assert_refused(node, "replication_key_mismatch")
        path.write_text(f"{secret}\n")
        await node.start()
        self.assertEqual(node.ids(), load.acknowledged)

"""In a replication group an upgrade keeps the listeners, and closes the connections as a stop does."""

import asyncio

from replication.nodes import GroupCase, Load, Node
from support.broker import TIMEOUT_S
from upgrade.fixtures import ending, upgrade


class Group(GroupCase):
    async def member(self, name: str) -> Node:
        node = self.node("bucket")
        # No stall of the machine reaches this time, so only a release lets a node lead again.
        node.replication, node.takeover_s = f"{node.replication}\nnode = '{name}'", 600
        await node.start()
        return node

    async def test_follower_and_then_leader(self):
        leader, follower, load = await self.member("a"), await self.member("b"), Load()
        publishing = await load.start(leader)
        subscriber, _ = await follower.attach("r")
        await upgrade(follower)
        self.assertEqual((await ending(subscriber)).code, 1013)
        self.assertFalse(publishing.done())
        await upgrade(leader)
        self.assertEqual((await publishing).code, 1013)
        async with asyncio.timeout(TIMEOUT_S):
            while not (await leader.metric("leader") or await follower.metric("leader")):
                await asyncio.sleep(0.05)
        await load.connect(leader)
        await load.publish()
        stored = follower.ids()
        self.assertLessEqual(load.acknowledged.items(), stored.items())
        self.assertEqual(list(stored.values()), list(range(1, len(stored) + 1)))

    async def test_single_node(self):
        for mode in "bucket", "async":
            with self.subTest(mode):
                self.url += mode
                node, load = await self.started(mode), Load()
                publishing = await load.start(node)
                await upgrade(node)
                await publishing
                await node.wait_for("leader", bool)
                await load.connect(node)
                await load.publish()
                stored = node.ids()
                self.assertLessEqual(load.acknowledged.items(), stored.items())
                self.assertEqual(list(stored.items()), [(id, id) for id in range(1, len(stored) + 1)])

"""A relay whose upstream servers are the nodes of a replication group."""

import asyncio

from connections.test_unix_socket import connect, socket_path
from relay.relay_case import RelayTestCase, offsets, take
from replication.nodes import GroupCase, Load, Node


class Group(RelayTestCase, GroupCase):
    async def member(self, name: str, head: str = "") -> Node:
        node = self.node("bucket")
        node.replication, node.takeover_s, node.head = f"{node.replication}\nnode = '{name}'", 5, head
        await node.start()
        return node

    async def test_subscribers_stay_through_a_handover_and_a_failover(self):
        path, load = socket_path(self), Load()
        first, second = await self.member("a", f"unix_socket = '{path}'"), await self.member("b")
        relay = await self.relay(first, second)
        peer, _ = await self.subscribe(relay)
        await load.connect(first)
        await load.publish()
        await asyncio.to_thread(first.tool, "cluster", "handover", "--to", "b")
        await second.wait_for("leader", bool)
        await load.connect(second)
        await load.publish()
        second.kill()
        await first.wait_for("leader", bool)
        await load.connect(first)
        await load.publish()
        frames = await take(peer, 15)
        self.assertEqual(offsets(frames), list(load.acknowledged))
        # The Unix socket outlives the changes of role.
        async with connect(path, "/r?offset=1") as local:
            self.assertEqual([await local.recv(decode=False) for _ in range(16)][1:], frames)

"""The replication log in a cluster of three etcd members."""

import asyncio
import os

from replication.nodes import FAST_CHECKPOINTS, GroupCase, Load
from support import etcd
from support.broker import eventually


class EtcdModeTests(GroupCase):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.cluster = self.enterContext(etcd.Cluster(size=3))
        self.endpoints = f"endpoints = {self.cluster.endpoints}\n"

    async def test_acknowledged_rows_survive_the_loss_of_the_node_and_of_an_etcd_member(self):
        node, load = await self.started("etcd", replication=self.endpoints + FAST_CHECKPOINTS), Load()
        for loses_member in True, False:
            await load.connect(node)
            publishing = asyncio.create_task(load.until_closed())
            await node.wait_for_trim()
            if loses_member:
                self.cluster.leader().kill()
            before = load.mark
            await eventually(lambda: load.mark > before + 50, "no rows are acknowledged")
            node.lose_machine()
            await publishing
            await node.start()
            ids = node.ids()
            self.assertEqual(ids, {offset: offset for offset in range(1, len(ids) + 1)})
            self.assertLessEqual(load.acknowledged.items(), ids.items())
        await load.connect(node)
        self.assertEqual(load.mark, len(ids))
        self.assertEqual(self.keys("log"), [])
        self.assertEqual(await node.stop(), 0)
        self.assertEqual(self.table_ids(), ids)

    async def test_a_full_log_delays_commits_until_the_bucket_returns(self):
        proxy = self.proxy()
        node, load = await self.started("etcd", proxy, replication=self.endpoints + "max_log_bytes = '64KiB'\ntrim_delay_s = 0"), Load()
        await load.connect(node)
        proxy.fail("refuse")
        await load.publish(1, name=os.urandom(100_000).hex())
        load.send()
        reply = asyncio.create_task(load.receive())
        position = await node.metric("position")
        await node.wait_for("position", lambda now: now >= position + 4)
        self.assertFalse(reply.done())
        proxy.heal()
        await reply
        self.assertEqual(node.ids(), {offset: offset for offset in range(1, 7)})

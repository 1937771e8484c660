"""The replication log in a cluster of three etcd members."""

import asyncio
import os

from replication.nodes import FAST_CHECKPOINTS, GroupCase, Load
from replication.test_loads import NO_PUBLISHING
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

    async def test_a_full_log_does_not_wait_for_the_lake_timers_or_the_trim_delay(self):
        replication = self.endpoints + "max_log_bytes = '256KiB'\ntrim_delay_s = 3600"
        node, load = await self.started("etcd", replication=replication, lake=NO_PUBLISHING), Load()
        await load.connect(node)
        for _ in range(20):
            await load.publish(1, name=os.urandom(50_000).hex())
        await eventually(lambda: any(key.endswith(".parquet") for key in self.keys("tables/r")), "no checkpoint asked for a flush")
        node.lose_machine()
        await node.start()
        self.assertEqual(node.ids(), load.acknowledged)

    async def test_checkpoints_carry_the_rows_of_a_stream_that_cannot_publish(self):
        for fault in "deny", "hold":
            with self.subTest(fault):
                self.url = f"{self.url}-{fault}"
                proxy = self.proxy()
                replication = self.endpoints + "max_log_bytes = '256KiB'\ntrim_delay_s = 0"
                node, load = await self.started("etcd", proxy, replication=replication), Load()
                node.tool("create", "side", "--published", f"{self.url}-side")
                node.call("insert", "side", [{"id": 1}])
                node.tool("flush", "side")
                proxy.fail(fault, path="-side")
                node.call("insert", "side", [{"id": 2, "text": os.urandom(50_000).hex()}, {"id": 3}, {"id": 4}])
                node.call("erase", "side", offsets=[3])
                await load.connect(node)
                for _ in range(20):
                    await load.publish(1, name=os.urandom(50_000).hex())
                node.lose_machine()
                proxy.heal()
                await node.start()
                self.assertIn("loaded the group's checkpoint", node.output())
                self.assertEqual((node.ids(), node.ids("side")), (load.acknowledged, {1: 1, 2: 2, 4: 4}))
                node.kill()

    async def test_commits_go_on_while_the_key_of_a_checkpoint_is_stored(self):
        proxy = self.proxy()
        node, load = await self.started("etcd", proxy, replication=self.endpoints + FAST_CHECKPOINTS), Load()
        await load.connect(node)
        await load.publish()
        proxy.fail("hold", method="PUT", path="/keys/")
        await eventually(lambda: proxy.struck, "no checkpoint began")
        position = await node.metric("position")
        await node.wait_for("position", lambda now: now >= position + 8)
        await load.publish()
        self.assertNotIn("no answer within 500 ms", "".join(line for line in node.output().splitlines() if "cannot checkpoint" in line))
        proxy.heal()
        await node.wait_for_trim()

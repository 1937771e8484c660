"""Outages of the log, and corrupt records."""

from replication.nodes import GroupCase, Load
from support.broker import Closed


class LogFaultTests(GroupCase):
    async def test_nothing_is_acknowledged_or_lost_while_the_log_is_unreachable(self):
        proxy = self.proxy()
        node, load = await self.started("bucket", proxy), Load()
        await load.connect(node)
        await load.publish()
        proxy.fail("refuse")
        load.send()
        await node.wait_for_readiness(503)
        with self.assertRaisesRegex(Closed, "1013"):
            await load.receive()
        self.assertGreater(await node.metric("lag_seconds"), 1)
        with self.assertRaisesRegex(Closed, "1013"):
            await node.attach("r")
        proxy.heal()
        await node.wait_for_readiness(200)
        peer = await load.connect(node)
        self.assertEqual(load.mark, 10)
        # The record is stored, but its answer is lost.
        proxy.fail("lose", method="PUT", path="/log/", times=2)
        await load.publish()
        peer.close()
        self.assertEqual(node.ids(), {offset: offset for offset in range(1, 16)})

    async def test_a_corrupt_record_stops_the_node(self):
        node, load = await self.started("bucket", replication="", lake=""), Load()
        await load.connect(node)
        await load.publish(200)
        await load.publish()
        node.lose_machine()
        client = self.store.client()
        records = {key: client.get_object(Bucket="tables", Key=key)["Body"].read() for key in self.keys("log")}
        key = max(records, key=lambda key: len(records[key]))
        client.put_object(Bucket="tables", Key=key, Body=records[key][:-1] + bytes([records[key][-1] ^ 1]))
        await self.assert_refused(node, "corrupt")
        client.put_object(Bucket="tables", Key=key, Body=records[key])
        await node.start()
        self.assertEqual(node.ids(), load.acknowledged)

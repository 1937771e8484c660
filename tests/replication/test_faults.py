"""Outages of the log, a second node, and corrupt records."""

import asyncio
import signal

from replication.nodes import GroupCase, Load
from support.broker import Closed, eventually, with_timeout


class LogFaultTests(GroupCase):
    async def test_nothing_is_acknowledged_or_lost_while_the_log_is_unreachable(self):
        proxy = self.proxy()
        node, load = await self.started("bucket", proxy), Load()
        peer = await load.connect(node)
        await load.publish()
        proxy.fail("refuse")
        load.send()
        reply = asyncio.create_task(load.receive())
        await node.wait_for_readiness(503)
        self.assertFalse(reply.done())
        self.assertGreater(await node.metric("lag_seconds"), 1)
        with self.assertRaisesRegex(Closed, "1013"):
            await node.attach("r")
        proxy.heal()
        await reply
        await node.wait_for_readiness(200)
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


class TwoNodeTests(GroupCase):
    async def test_a_second_node_waits_then_fences_a_frozen_leader(self):
        first, second, load = await self.started("bucket"), self.node("bucket"), Load()
        await load.connect(first)
        await load.publish()
        subscriber, _ = await first.attach("r")
        second.takeover_s = 600
        second.launch()
        await eventually(lambda: "waiting until its heartbeats stop" in second.output(), "the second node does not wait")
        await load.publish()
        await first.wait_for_trim()
        await load.publish()

        first.freeze()
        load.send()
        second.kill()
        second.takeover_s = 1
        await second.start()
        first.signal(signal.SIGCONT)
        for receive in load.receive, subscriber.take:
            with self.assertRaisesRegex(Closed, "1013"):
                while True:
                    await with_timeout(receive())
        await eventually(lambda: not first.alive, "the fenced leader keeps running")
        self.assertNotEqual(first.process.returncode, 0)
        self.assertIn("fenced", first.output())
        self.assertEqual(len(load.acknowledged), 15)

        await load.connect(second)
        await load.publish()
        # The first node returns with its outdated files, and leads once the second has stopped.
        first.takeover_s = 600
        first.launch()
        await eventually(lambda: "waiting until its heartbeats stop" in first.output(), "the first node does not wait")
        await load.publish()
        self.assertEqual(await second.stop(), 0)
        await first.ready()
        await load.connect(first)
        await load.publish()
        expected = {offset: offset for offset in range(1, 31)}
        self.assertEqual((first.ids(), load.acknowledged), (expected, expected))
        self.assertEqual(await first.stop(), 0)
        self.assertEqual(self.table_ids(), expected)

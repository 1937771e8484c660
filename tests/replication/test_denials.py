"""A bucket that refuses the credentials of a running node."""

from unittest import mock

from replication.nodes import FAST_CHECKPOINTS, GroupCase, Load
from support import etcd, s3
from support.broker import eventually


class DenialTests(GroupCase):
    async def test_a_follower_outlives_each_kind_of_refusal(self):
        self.enterContext(mock.patch.dict(s3.S3_ERRORS, expired=(400, "ExpiredToken"), no_bucket=(404, "NoSuchBucket")))
        proxy, load = self.proxy(), Load()
        leader, follower = self.node("bucket", replication="node = 'a'"), self.node("bucket", proxy, replication="node = 'b'")
        for node in leader, follower:
            node.takeover_s = 600
            await node.start()
        await load.connect(leader)
        for kind in "deny", "expired", "no_bucket":
            proxy.fail(kind, path="/log/", times=5)
            await load.publish()
            await eventually(lambda: proxy.faults[-1]["times"] == 0 or not follower.alive, "the follower stopped reading")
            self.assertTrue(follower.alive, follower.output())
        position = await leader.metric("position")
        await follower.wait_for("position", lambda now: now >= position)

    async def test_an_etcd_leader_commits_during_a_denial_and_trims_after_it(self):
        cluster, proxy, load = self.enterContext(etcd.Cluster(size=1)), self.proxy(), Load()
        node = await self.started("etcd", proxy, replication=f"endpoints = {cluster.endpoints}\n{FAST_CHECKPOINTS}")
        await load.connect(node)
        await load.publish()
        proxy.fail("deny", path="/keys/")
        await eventually(lambda: len(proxy.struck) > 1 or not node.alive, "no checkpoint began")
        await load.publish()
        proxy.heal()
        await node.wait_for_trim()
        self.assertEqual(node.ids(), load.acknowledged)

    async def test_a_denial_fails_the_first_start(self):
        proxy = self.proxy()
        proxy.fail("deny")
        await self.assert_refused(self.node("bucket", proxy), "s3_access_denied")

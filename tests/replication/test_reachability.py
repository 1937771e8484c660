"""Nodes that reach the log, but not the bucket or their leader."""

import asyncio
import contextlib
import itertools
import json
import os
import socket

from replication.nodes import Load, Node
from replication.test_followers import NEVER_S, status
from replication.test_forwarding import policy_section, ticket
from replication.test_progress import ProgressCase, readiness
from security.auth_fixtures import PASSWORD, tool
from support import etcd, s3
from support.batch_api_client import in_thread
from support.broker import ADAPTER, TIMEOUT_S, Closed, eventually, row


class BucketOutageTests(ProgressCase):
    async def asyncSetUp(self) -> None:
        await super().asyncSetUp()
        self.cluster = self.enterContext(etcd.Cluster(size=1))

    async def etcd_member(self, name: str, proxy: s3.FaultProxy | None = None, password_hash: str = "") -> Node:
        """Starts a node that never claims the log because of silence."""
        replication = f"endpoints = {self.cluster.endpoints}\nnode = '{name}'\nmax_log_bytes = '64KiB'\ntrim_delay_s = 0"
        node = self.node("etcd", proxy, replication=replication)
        node.takeover_s, node.head = NEVER_S, policy_section(node, password_hash) if password_hash else ""
        await node.start()
        return node

    async def test_a_leader_that_cannot_checkpoint_gives_way_only_to_a_node_that_can(self) -> None:
        proxies, load = (self.proxy(), self.proxy()), Load()
        first, second = await self.etcd_member("a", proxies[0]), await self.etcd_member("b", proxies[1])
        await load.connect(first)
        await load.publish(1)
        await self.wait_for_replica(second, 2)
        for proxy in proxies:
            proxy.fail("deny", method="PUT")
        await load.publish(1, name=os.urandom(100_000).hex())
        inserted = asyncio.create_task(self.insert(second, 3))
        await eventually(lambda: "cannot write to the bucket" in second.output(), "the follower does not test the bucket")
        await self.wait_for_status(second, "leader_unavailable")
        self.assertEqual((await first.metric("leader"), inserted.done()), (1, False))

        proxies[1].heal()
        await inserted
        self.assertEqual((await second.metric("leader"), second.ids()), (1, {1: 1, 2: 2, 3: 3}))
        proxies[0].heal()
        await self.wait_for_replica(first, 4)

    async def test_a_node_that_cannot_rejoin_answers_and_its_handover_succeeds(self) -> None:
        proxy = self.proxy()
        first, second = await self.etcd_member("a", proxy), await self.etcd_member("b")
        await self.insert(second, 1)
        proxy.fail("deny")
        handed_over = json.loads(await in_thread(first.tool, "cluster", "handover", "--to", "b", "--json"))
        self.assertEqual((handed_over["role"], handed_over["leader"]), ("rejoining", "b"))
        self.assertEqual((first.call("get", "/healthz").status, readiness(first)), (200, "starting"))
        self.assertEqual(first.call("insert", "r", [json.loads(row(0))]).status, 503)
        with self.assertRaises(Closed) as refused:
            await first.attach("r")
        self.assertEqual(refused.exception.code, 1013)
        self.assertIn("a restart of this node is in progress", first.run("upgrade").stderr)
        await self.insert(second, 2)
        proxy.heal()
        await self.wait_for_status(first, "ready")
        self.assertEqual((status(first)["role"], first.ids()), ("follower", {1: 1, 2: 2}))

    async def test_an_upgrade_reports_that_the_node_has_not_rejoined(self) -> None:
        proxy = self.proxy()
        _, follower = await self.etcd_member("a"), await self.etcd_member("b", proxy)
        proxy.fail("deny")
        # The new program tries for 30 s, so the time limit of `Node.run` would be too close.
        upgrade = await asyncio.create_subprocess_exec(ADAPTER.program(), "upgrade", "--root", follower.root, stderr=asyncio.subprocess.PIPE)
        _, error = await asyncio.wait_for(upgrade.communicate(), 3 * TIMEOUT_S)
        self.assertRegex(error.decode(), "(?s)the upgrade failed.*keeps trying to rejoin")
        self.assertEqual((follower.call("get", "/healthz").status, readiness(follower)), (200, "starting"))
        proxy.heal()
        await self.wait_for_status(follower, "ready")

    async def test_a_new_leader_trusts_a_node_that_it_has_not_seen_in_the_bucket(self) -> None:
        proxy, password_hash = self.proxy(), tool("keys", "password", input=PASSWORD)
        first, second = await self.etcd_member("a", None, password_hash), await self.etcd_member("b", proxy, password_hash)
        proxy.fail("deny", method="GET", path="signers")
        third = await self.etcd_member("c", None, password_hash)
        group = json.load(self.store.client().get_object(Bucket="tables", Key=f"{self.key_prefix}/group")["Body"])["id"]
        await eventually(lambda: len(self.cluster.range(f"streamcast/{group}/signers/").get("kvs", [])) == 3, "a key is not in etcd")
        await in_thread(first.tool, "cluster", "handover", "--to", "b")
        await eventually(lambda: status(third)["leader"] == "b", "the follower does not know the new leader")
        await self.wait_for_leadership(second)
        await third.attach("r", f"?publish&ticket={ticket(third, 'ops')}")
        await second.attach("r", f"?publish&ticket={ticket(third, 'ops')}")
        self.assertIn("r", [json.loads(line)["name"] for line in third.tool("streams", "--json").splitlines()])


class UnreachableLeaderTests(ProgressCase):
    async def test_a_follower_is_ready_only_while_it_reaches_the_leader(self) -> None:
        async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.closing(writer), contextlib.suppress(OSError):
                while data := await reader.read(65536):
                    writer.write(data)

        async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            upstream = await asyncio.open_connection("127.0.0.1", leader.port)
            await asyncio.gather(copy(reader, upstream[1]), copy(upstream[0], writer))

        # The advertised port refuses connections until it listens.
        advertised = self.enterContext(socket.socket())
        advertised.bind(("127.0.0.1", 0))
        leader = await self.member("a", replication=f"advertise = 'http://127.0.0.1:{advertised.getsockname()[1]}'")

        async def publish() -> None:
            for number in itertools.count():
                await self.insert(leader, number)
                await asyncio.sleep(0.2)

        # The leader serves a client, and none asks the follower, so the leader stays.
        publisher = asyncio.create_task(publish())
        self.addCleanup(publisher.cancel)
        follower = await self.member("b")
        await eventually(lambda: "the leader is unreachable or not ready" in follower.output(), "the leader is not probed")
        for _ in range(5):
            await self.wait_for_status(follower, "leader_unavailable")
            await asyncio.sleep(1)
        self.addCleanup((await asyncio.start_server(forward, sock=advertised)).close)
        await self.wait_for_status(follower, "ready")
        await self.insert(follower, -1)
        self.assertEqual(await leader.metric("leader"), 1)

    async def test_a_follower_replaces_a_leader_that_accepts_no_connections(self) -> None:
        advertised = self.enterContext(socket.socket())
        advertised.bind(("127.0.0.1", 0))
        leader = await self.member("a", replication=f"advertise = 'http://127.0.0.1:{advertised.getsockname()[1]}'")
        await self.insert(leader, 1)
        follower = await self.member("b")
        await eventually(lambda: "the leader is unreachable or not ready" in follower.output(), "the leader is not probed")
        await self.insert(follower, 2)
        self.assertEqual((await follower.metric("leader"), follower.ids()), (1, {1: 1, 2: 2}))
        await self.wait_for_replica(leader, 3)
        await self.insert(leader, 3)

"""A leader that cannot commit gives way, and one that was replaced answers no read."""

import asyncio
import contextlib
import json

from replication.nodes import Node
from replication.test_followers import NEVER_S, FollowerCase
from support.batch_api_client import in_thread
from support.broker import TIMEOUT_S, eventually, row
from support.disks import fill, small_disk
from support.faulty_disk import FaultyDisk

JSON = {"Content-Type": "application/json"}
COUNT = "call", "POST", "/v1/query", {"sql": "SELECT count(*) AS n FROM r"}, JSON


def readiness(node: Node) -> str | None:
    with contextlib.suppress(OSError):
        return node.call("get", "/readyz").json["status"]


class ProgressCase(FollowerCase):
    async def faulty_member(self, name: str, root=None) -> tuple[Node, FaultyDisk]:
        """Starts a node that never claims the log because of silence."""
        node = self.node("bucket", replication=f"node = '{name}'", lake="")
        disk = FaultyDisk(node.home / "disk")
        node.prefix, node.takeover_s, node.root = [*disk.prefix, *node.prefix], NEVER_S, root or node.root
        await node.start()
        return node, disk

    async def insert(self, node: Node, number: int) -> None:
        """Sends a row until it is acknowledged, and stores it once."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                with contextlib.suppress(OSError):
                    if (await in_thread(lambda: node.call("insert", "r", [json.loads(row(number))], idempotencyKey=str(number)))).status == 200:
                        return
                await asyncio.sleep(0.1)

    async def wait_for_status(self, node: Node, status: str) -> None:
        await eventually(lambda: readiness(node) == status, f"/readyz does not say {status}")


class SlowBucketTests(ProgressCase):
    async def test_an_append_that_outlasts_its_timeout_is_not_abandoned(self):
        proxy = self.proxy()
        node = await self.member("a", proxy)
        # Without reads, only the first attempt can succeed. On a busy machine it may be too late even so.
        for number in range(1, 9):
            proxy.fail("stall", "PUT", "/log/", seconds=2.1)
            proxy.fail("hold", "GET", "/log/")
            inserted = asyncio.create_task(self.insert(node, number))
            done, _ = await asyncio.wait([inserted], timeout=15)
            proxy.heal()
            await inserted
            if done:
                break
        self.assertTrue(done)


class BrokenDiskTests(ProgressCase):
    async def assert_gives_way(self, fault: str, status: str) -> None:
        (first, disk), (second, _) = await self.faulty_member("a"), await self.faulty_member("b")
        await self.insert(second, 1)
        disk.fail(fault)
        await self.insert(second, 2)
        await self.wait_for_leadership(second)
        await first.wait_for("leader", lambda leads: not leads)
        self.assertEqual(readiness(first), status)
        await self.insert(second, 3)
        disk.heal()
        await self.wait_for_replica(first, 4)
        await self.wait_for_status(first, "ready")
        self.assertEqual((first.ids(), await second.metric("leader")), ({1: 1, 2: 2, 3: 3}, 1))

    async def test_a_leader_whose_syncs_hang_gives_way(self):
        await self.assert_gives_way("hung_syncs", "commit_stalled")

    async def test_a_leader_whose_writes_hang_gives_way(self):
        await self.assert_gives_way("hung_writes", "commit_stalled")

    async def test_a_leader_whose_writes_fail_gives_way(self):
        await self.assert_gives_way("failing_writes", "commit_failing")

    async def test_a_hung_leader_is_replaced_while_its_writer_is_idle(self):
        (first, disk), (second, _) = await self.faulty_member("a"), await self.faulty_member("b")
        disk.fail("hung_syncs")
        await self.wait_for_leadership(second)
        await self.insert(second, 1)
        disk.heal()
        await self.wait_for_replica(first, 2)

    async def test_a_hung_leader_without_a_successor_serves_reads_and_continues(self):
        node, disk = await self.faulty_member("a")
        await self.insert(node, 1)
        epoch = await node.metric("epoch")
        disk.fail("hung_syncs")
        inserted = asyncio.create_task(self.insert(node, 2))
        await eventually(lambda: "hung or failing" in node.output(), "the hang is not detected")
        self.assertEqual((readiness(node), node.ids()), ("commit_stalled", {1: 1}))
        disk.heal()
        await inserted
        await self.insert(node, 3)
        self.assertEqual((node.ids(), await node.metric("epoch")), ({1: 1, 2: 2, 3: 3}, epoch))

    async def test_a_follower_whose_writes_fail_is_unready_and_then_catches_up(self):
        (leader, _), (follower, disk) = await self.faulty_member("a"), await self.faulty_member("b")
        disk.fail("failing_writes")
        await self.insert(leader, 1)
        await self.wait_for_status(follower, "commit_failing")
        disk.heal()
        await self.wait_for_replica(follower, 2)
        await self.wait_for_status(follower, "ready")

    async def test_a_slow_disk_causes_no_failover(self):
        (leader, disk), (follower, _) = await self.faulty_member("a"), await self.faulty_member("b")
        disk.fail("slow_syncs", seconds=1)
        for number in range(6):
            await self.insert(follower, number)
        self.assertEqual(await leader.metric("leader"), 1)
        self.assertNotIn("following a new leader", leader.output())

    async def test_a_follower_without_a_leader_is_unready(self):
        (leader, _), (follower, _) = await self.faulty_member("a"), await self.faulty_member("b")
        leader.kill()
        await self.wait_for_status(follower, "leader_unavailable")
        await leader.start()
        await self.wait_for_status(follower, "ready")


class FullDiskTests(ProgressCase):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.disk = self.enterContext(small_disk(160))

    async def test_a_full_leader_keeps_serving_until_a_node_with_space_arrives(self):
        first, _ = await self.faulty_member("a", self.disk / "root")
        await self.insert(first, 1)
        await eventually(lambda: (first.root / "journal.db-wal").stat().st_size >= 20 << 20, "the WAL is not preallocated")
        ballast = fill(self.disk, 0)
        await self.wait_for_status(first, "disk_full")
        self.assertEqual((first.call("insert", "r", [json.loads(row(0))]).status, first.ids()), (503, {1: 1}))
        second, _ = await self.faulty_member("b")
        await self.insert(second, 2)
        await self.wait_for_leadership(second)
        await self.wait_for_replica(first, 3)
        await self.insert(second, 3)
        self.assertEqual((await first.metric("leader"), await second.metric("leader")), (0, 1))
        ballast.unlink()
        await self.wait_for_status(first, "ready")
        self.assertEqual(first.ids(), {1: 1, 2: 2, 3: 3})


class StaleReadTests(ProgressCase):
    async def test_a_leader_that_was_replaced_answers_no_read(self):
        proxy = self.proxy()
        first = await self.member("a", proxy)
        await self.insert(first, 1)
        self.assertEqual(first.call(*COUNT).json["rows"], [[1]])
        proxy.fail("refuse")
        second = await self.member("b", takeover_s=1)
        await self.insert(second, 2)
        reads = [COUNT, ("read", "r"), ("get", "/v1/streams/r"), ("get", "/iceberg/v1/namespaces/streams/tables/r"),
                 ("call", "POST", "/v1/admin/show", {"stream": "r"}, JSON)]
        answers = [in_thread(first.call, *read) for read in reads]
        commands = [in_thread(first.run, "query", "SELECT count(*) FROM r"), in_thread(first.run, "backup", first.home / "backup")]
        results = await asyncio.gather(*answers, *commands)
        self.assertEqual([answer.status for answer in results[:len(reads)]], [503] * len(reads))
        for done in results[len(reads):]:
            self.assertIn("leader_unavailable", done.stderr)

    async def test_reads_write_nothing_to_the_log(self):
        proxy = self.proxy()
        node = await self.member("a", proxy, replication="", lake="")
        await self.insert(node, 1)
        began, position = asyncio.get_running_loop().time(), await node.metric("position")
        for _ in range(30):
            self.assertEqual(node.call("read", "r").status, 200)
        heartbeats = asyncio.get_running_loop().time() - began
        self.assertLess(await node.metric("position") - position, heartbeats + 5)

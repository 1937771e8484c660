"""A new leader accepts rows at once, and takes over the tables in the background."""

import asyncio
import json
import signal

from replication.nodes import Load, Node
from replication.test_followers import FollowerCase, journal_value, receive
from support.batch_api_client import in_thread
from support.broker import A, eventually, row
from support.control_api import control
from support.table_fixtures import WIDER


async def wait_until_stable(node: Node, count: int) -> None:
    await eventually(lambda: journal_value(node, "SELECT sum(is_stable) FROM streams") == count, "the streams are not marked as stable")


class FailoverTests(FollowerCase):
    def table_paths(self) -> str:
        return f"{self.key_prefix}/(tables|locations)/"

    async def test_rows_are_accepted_before_any_table_is_taken_over(self) -> None:
        proxy, load = self.proxy(), Load()
        leader = await self.member("a", head="[registry]")
        (leader.home / "a.json").write_text(json.dumps(A))
        control(leader.port, "create", "declared", "--schema", leader.home / "a.json")
        leader.call("create", "checked", validator="entry.id > 0")
        await load.connect(leader)
        await load.publish()
        await wait_until_stable(leader, 3)
        await leader.wait_for_trim()
        # It starts from the checkpoint, so that only the table has the first rows.
        follower = await self.member("b", proxy, head="[registry]")
        for name, end in ("r", 6), ("declared", 1), ("checked", 1):
            await self.wait_for_replica(follower, end, name)
        proxy.fail("hold", path=self.table_paths())
        self.assertEqual(await leader.stop(), 0)
        await self.wait_for_leadership(follower)

        live, _ = await follower.attach("r")
        await load.connect(follower)
        self.assertEqual(load.mark, 5)
        await load.publish()
        self.assertEqual(follower.call("insert", "declared", [json.loads(row(1))]).status, 200)
        self.assertEqual(follower.call("insert", "checked", [{"id": 0}]).code, (422, "validation_failed"))
        await follower.wait_for_trim()
        self.assertNotIn("took over the stream's tables", follower.output())

        proxy.heal()
        self.assertEqual(follower.ids(), load.acknowledged)
        self.assertEqual(follower.ids("declared"), {1: 1})
        await load.publish()
        self.assertEqual(await receive(live, 15), list(range(6, 16)))
        control(follower.port, "stop", "declared")
        self.assertEqual(await follower.stop(), 0)
        self.assertEqual(self.table_ids(), load.acknowledged)

    async def test_no_read_omits_the_rows_of_a_table_that_is_not_taken_over(self) -> None:
        proxy, load = self.proxy(), Load()
        leader = await self.member("a")
        await load.connect(leader)
        await load.publish()
        leader.tool("flush", "r")
        await wait_until_stable(leader, 1)
        await leader.wait_for_trim()
        follower = await self.member("b", proxy)
        await self.wait_for_replica(follower, 6)
        proxy.fail("deny", path=self.table_paths())
        self.assertEqual(await leader.stop(), 0)
        await self.wait_for_leadership(follower)
        await load.connect(follower)
        await load.publish()
        self.assertEqual(follower.call("read", "r").status, 503)
        self.assertEqual(follower.call("erase", "r", where={"id": 1}).status, 503)
        for command in ("query", "SELECT count(*) FROM r"), ("flush", "r"):
            self.assertIn("has not taken over", follower.run(*command).stderr)
        with self.assertRaisesRegex(Exception, "1013"):
            await follower.attach("r", "?offset=0")
        follower.lose_machine()
        leader.takeover_s = 0.5
        await leader.start()
        self.assertEqual(leader.ids(), load.acknowledged)

    async def test_a_stream_that_the_old_leader_is_migrating_waits_for_its_takeover(self) -> None:
        old_proxy, new_proxy = self.proxy(), self.proxy()
        old, new = await self.member("a", old_proxy), await self.member("b", new_proxy, takeover_s=8)
        await old.publish("r", row(1))
        await self.wait_for_replica(new, 2)
        await wait_until_stable(new, 1)
        (old.home / "wider.json").write_text(json.dumps(WIDER))
        old_proxy.fail("hold", path="/r-v2/")
        migration = asyncio.create_task(in_thread(old.run, "migrate", "r", "--schema", old.home / "wider.json"))
        await eventually(lambda: old_proxy.struck, "the migration did not look for its new table")
        new_proxy.fail("deny", path=self.table_paths())
        old.freeze()
        await self.wait_for_leadership(new)
        self.assertEqual(new.call("insert", "r", [json.loads(row(2))]).status, 503)
        # The deposed leader commits the migration to the bucket, where nothing fences it yet.
        old_proxy.heal()
        old.signal(signal.SIGCONT)
        await migration
        new_proxy.heal()
        await eventually(lambda: new.call("insert", "r", [json.loads(row(2))]).status == 200, "the stream did not return")
        self.assertEqual(new.ids(), {1: 1, 2: 2})

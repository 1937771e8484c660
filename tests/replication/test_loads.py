"""Loads, unique keys and amendments across a failover."""

import asyncio
import json

from replication.test_followers import FollowerCase, receive
from support.batch_api_client import in_thread
from support.broker import row

# The leader publishes only what a load makes it publish.
NO_PUBLISHING = "publish_every_s = 3600\nflush_every_s = 3600"


class LoadTests(FollowerCase):
    async def test_a_load_that_is_in_no_table_yet_survives_the_loss_of_its_leader(self):
        leader = await self.member("a", lake=NO_PUBLISHING)
        follower = await self.member("b", takeover_s=8)
        file = follower.home / "rows.ndjson"
        file.write_text("\n".join(row(number) for number in range(2, 6)))
        await leader.publish("r", row(1))
        await self.wait_for_replica(follower, 2)
        live, _ = await follower.attach("r")
        await in_thread(follower.tool, "ingest", "r", file, "--backfill")
        await leader.publish("r", row(6))
        self.assertEqual(await receive(live, 6), [6])
        self.assertEqual(await receive((await follower.attach("r", "?offset=2"))[0], 6), [2, 3, 4, 5, 6])
        leader.lose_machine()
        await self.wait_for_leadership(follower)
        self.assertEqual(json.loads(follower.tool("ingest", "r", file, "--json"))["rows"], 0)
        expected = {number: number for number in range(1, 7)}
        self.assertEqual(follower.ids(), expected)
        follower.tool("flush", "r")
        self.assertEqual(await asyncio.to_thread(self.table_ids), expected)

    async def test_a_checkpoint_has_the_unpublished_rows_loads_and_unique_keys(self):
        node = await self.member("a", takeover_s=0.5, lake=NO_PUBLISHING)
        node.tool("alter", "r", "--unique", "id")
        file = node.home / "rows.ndjson"
        file.write_text(row(2))
        await node.publish("r", row(1))
        node.tool("ingest", "r", file)
        await node.publish("r", row(3))
        await node.wait_for_trim()
        node.lose_machine()
        await node.start()
        inserted = node.call("insert", "r", [json.loads(row(number)) for number in range(1, 5)]).json
        self.assertEqual(inserted["droppedIndexes"], [0, 1, 2])
        node.tool("flush", "r")
        self.assertEqual(await asyncio.to_thread(self.table_ids), {number: number for number in range(1, 5)})

    async def test_unique_keys_and_amendments_reach_the_next_leader(self):
        leader = await self.member("a")
        leader.tool("alter", "r", "--unique", "id")
        await leader.publish("r", row(1))
        await leader.wait_for_trim()
        follower = await self.member("b", takeover_s=8)
        file = follower.home / "rows.ndjson"
        file.write_text(row(2))
        leader.tool("ingest", "r", file)
        await leader.publish("r", row(3))
        self.assertEqual(leader.call("erase", "r", offsets=[3], replacements=[json.loads(row(4))]).status, 200)
        leader.lose_machine()
        await self.wait_for_leadership(follower)
        inserted = follower.call("insert", "r", [json.loads(row(number)) for number in range(1, 5)]).json
        self.assertEqual(inserted["droppedIndexes"], [0, 1, 3])
        self.assertEqual(follower.ids(), {1: 1, 2: 2, 5: 4, 6: 3})

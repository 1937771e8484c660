"""A subscription through a follower, and its named cursor, outlive the leader."""

from streamcast_uring import AsyncClient

from python_client.market import SCHEMA, tick
from replication.test_followers import FollowerCase, status
from support.batch_api_client import in_thread, until
from support.broker import with_timeout


class Failover(FollowerCase):
    async def test_changed_keys_and_a_cursor_outlive_the_leader(self):
        leader, follower = [await self.member(name, takeover_s=3) for name in "ab"]
        client = AsyncClient(f"ws://127.0.0.1:{follower.port}", connect_timeout=60)
        await client.create_stream("trades", SCHEMA)
        async with await client.subscribe("trades", where={"symbol": ["A"]}, cursor="risk", auto_commit=False) as rows:
            await rows.add({"symbol": "B"})
            await client.publish("trades", tick(1, "B"))
            self.assertEqual((await with_timeout(anext(rows)))["size"], 1)
            await rows.commit()
            leader.lose_machine()
            await in_thread(until, lambda: status(follower)["role"] == "leader", 120)
            await client.publish("trades", [tick(2, "C"), tick(3, "B")])
            self.assertEqual((await with_timeout(anext(rows)))["size"], 3)
            self.assertEqual([cursor["offset"] for cursor in await client.cursors("trades")], [2])

"""Every kind of view equals its query in DuckDB after the losses of leaders."""

import asyncio

from replication.test_followers import FollowerCase, status
from support.batch_api_client import in_thread, until
from support.settings import seed, size
from views.market import Market
from views.view_api import ViewApi

FAILOVERS = size("VIEW_FAILOVERS", short=3, full=12)


class FailoverTests(FollowerCase):
    async def test_views_equal_their_queries_through_failovers(self):
        nodes = [await self.member(name, takeover_s=3) for name in "ab"]
        api, loop = ViewApi(), asyncio.get_running_loop()
        api.port = nodes[0].port
        api.create_source("trades")
        api.create_source("quotes")
        market = Market(api, lambda *args: nodes[0].tool(*args), nodes[0].home, seed())

        def fail_over() -> None:
            nodes[0].lose_machine()
            nodes.reverse()
            until(lambda: status(nodes[0])["role"] == "leader", 120)
            api.port = nodes[0].port
            asyncio.run_coroutine_threadsafe(nodes[1].start(), loop).result()

        await in_thread(market.run, FAILOVERS, fail_over)
        await in_thread(market.check)

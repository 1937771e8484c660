"""Every kind of view equals its query in DuckDB after kills, and its subscribers miss and repeat nothing."""

import pytest

from support.settings import seed, size
from views.market import Market
from views.view_api import ViewBroker

KILLS = size("VIEW_KILLS", short=12, full=100)


@pytest.mark.slow
@pytest.mark.timeout(max(900, 30 * KILLS))
def test_views_equal_their_queries_through_kills():
    with ViewBroker() as broker:
        broker.create_source("quotes")
        market = Market(broker, broker.output, broker.home, seed())

        def kill() -> None:
            broker.kill()
            broker.start()

        market.run(KILLS, kill)
        market.check()

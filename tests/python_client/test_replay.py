"""A merged replay has the order of event time, and runs the code of a live strategy."""

import random
import time

import polars
import pytest
from streamcast_uring import InvalidRequestError

from python_client.market import recreate, sizes, take, tick
from support.settings import seed


def test_rows_loaded_out_of_order_are_sorted_and_resume_from_a_cursor(client):
    rng, expected = random.Random(seed()), []
    for stream in "trades", "quotes":
        rows = [tick(number, rng.choice("AB"), rng.randrange(200)) for number in range(3000)]
        client.publish(stream, rows)
        expected += [(row["time"], stream, offset, row["symbol"]) for offset, row in enumerate(rows, 1)]
    expected.sort()

    def keys(rows):
        return [(row["time"], row.stream, row.offset, row["symbol"]) for row in rows]

    with client.replay(["trades", "quotes"]) as rows:
        first, cursor = take(rows, 1234), rows.cursor
    assert keys([*first, *client.replay(["trades", "quotes"], after=cursor)]) == expected
    since, until = tick(50)["time"], tick(60)["time"]
    selected = client.replay(["tr*", "quotes"], since=since, until=until, where={"symbol": "A"})
    assert keys(selected) == [key for key in expected if since <= key[0] < until and key[3] == "A"]
    frame = polars.concat(table.to_polars() for table in client.replay_tables(["trades", "quotes"]))
    assert frame.select("_time", "_stream", "litelink_offset").rows() == [key[:3] for key in expected]


def test_a_paced_replay_does_not_run_ahead(client):
    client.publish("trades", [tick(0), tick(10)])
    started = time.monotonic()
    assert sizes(client.replay("trades", speed=20), 3) == [0, 10]
    assert time.monotonic() - started >= 0.5


def test_a_strategy_that_changes_keys_gives_the_same_result_live_and_replayed(client):
    script = [("quotes", tick(1)), ("trades", tick(2, "B")), ("trades", tick(3)), ("quotes", tick(4, "B")), ("trades", tick(5))]

    def strategy(rows, before_row=lambda: None):
        seen = []
        for _ in range(3):
            before_row()
            seen.append((row := next(rows))["size"])
            if row["size"] == 3:
                rows.add({"symbol": "B"})
        return seen

    steps = iter([script[:1], script[1:3], script[3:]])
    with client.subscribe(["trades", "quotes"], where={"symbol": ["A"]}) as rows:
        live = strategy(rows, lambda: [client.publish(*step) for step in next(steps)])
    assert live == strategy(client.replay(["trades", "quotes"], where={"symbol": ["A"]})) == [1, 3, 4]


def test_a_resumed_replay_includes_the_replacement_of_an_amended_row(client, broker):
    client.publish("trades", map(tick, range(4)))
    with client.replay("trades", where={"symbol": ["A"]}) as rows:
        assert sizes(rows, 1) == [0]
        replacement = {"time": tick(2)["time"].isoformat(), "symbol": "A", "price": "1.00", "size": 20}
        assert broker.call("POST", "/v1/streams/trades/erasures", {"where": {"size": 2}, "replacements": [replacement]}).status < 300
        rows.add({"symbol": "B"})
        assert sizes(rows, 5) == [1, 20, 3]


@pytest.mark.parametrize("name", ["quotes", "copy"])
def test_a_replay_fails_if_its_stream_is_recreated_or_rebuilt(client, name):
    client.create_view("copy", "SELECT * FROM trades")
    for stream in "trades", "quotes":
        client.publish(stream, map(tick, range(4)))
    take(client.subscribe(name, offset=0), 4)
    with client.replay(name, where={"symbol": ["A"]}) as rows:
        assert sizes(rows, 1) == [0]
        recreate(client, name) if name == "quotes" else client.admin("rebuild", stream=name)
        with pytest.raises(InvalidRequestError, match="recreated or rebuilt"):
            rows.add({"symbol": "B"})
        with pytest.raises(InvalidRequestError, match="recreated or rebuilt"):
            next(rows)


def test_a_replay_of_running_totals_has_every_update(client):
    client.create_view("volume", "SELECT symbol, sum(size) AS size FROM trades GROUP BY 1")
    with client.subscribe("volume") as rows:
        live = [client.publish("trades", tick(number)) and next(rows)["size"] for number in (1, 2, 3)]
    assert sizes(client.replay("volume"), 4) == live == [1, 3, 6]

"""Erasures in a source reach its views in every state."""

import json

import pytest

from support.stored import files_containing, read_files
from views.view_api import BARS, IDS, TOTALS, poll, trade


def test_an_erased_value_leaves_every_file_of_its_views(broker):
    for name, sql in [("v", IDS), ("totals", TOTALS), ("bars", BARS)]:
        broker.create_view(name, sql)
    broker.add("trades", trade(1, 0, "CONFIDENTIAL"), trade(2, 0))
    assert broker.column("totals", "volume") == broker.column("bars", "volume") == [1, 1]
    broker.remove("trades", id=1)
    assert broker.column("totals", "symbol") == broker.column("bars", "symbol") == broker.column("v", "symbol") == ["A"]
    poll(lambda: files_containing(b"CONFIDENTIAL", read_files(broker.root)), lambda files: not files)


@pytest.mark.parametrize("state", ["paused", "failed"])
def test_an_erasure_reaches_a_stopped_view(broker, state):
    views = {"v": "SELECT symbol, 1 / size AS one FROM trades", "totals": TOTALS, "bars": BARS}
    for name, sql in views.items():
        broker.create_view(name, sql.replace("sum(size)", "sum(1 / size)"))
    broker.add("trades", trade(1, 0, "CONFIDENTIAL"), trade(2, 0))
    for name in views:
        broker.settled(name)
        if state == "paused":
            broker.output("pause", name)
    broker.add("trades", trade(3, 5, "B", size=int(state == "paused")))
    poll(lambda: {broker.status(name)["state"] for name in views}, lambda states: states == {state})
    broker.remove("trades", id=1)
    poll(lambda: [broker.result(name)["symbol"].to_pylist() for name in views], lambda symbols: symbols == [["A"]] * 3)
    poll(lambda: files_containing(b"CONFIDENTIAL", read_files(broker.root)), lambda files: not files)
    poll(lambda: {broker.status(name)["state"] for name in views}, lambda states: states == {state})


def test_an_erasure_reaches_a_window_whose_revision_fails(broker):
    broker.create_view("bars", BARS.replace("sum(size)", "sum(1 / size)"))
    broker.add("trades", trade(1, 0, "CONFIDENTIAL"), trade(2, 0))
    broker.settled("bars")
    broker.add("trades", trade(3, 0, "B", size=0), trade(4, 10), trade(5, 20))
    assert "fails on the window 20" in broker.failure("bars")
    broker.remove("trades", id=1)
    poll(lambda: broker.result("bars")["symbol"].to_pylist(), lambda symbols: "CONFIDENTIAL" not in symbols)
    broker.remove("trades", id=3)
    poll(lambda: sorted(broker.result("bars")["open"].to_pylist()), lambda opens: opens == [2, 4, 5])


@pytest.mark.parametrize("query", [
    "SELECT symbol, 1 / (size - lag(size) OVER (ORDER BY litelink_offset)) AS ratio FROM trades",
    "SELECT max(symbol) AS symbol, 1 / (max(size) - 1) AS ratio FROM trades",
])
def test_an_erasure_that_makes_the_query_fail_withdraws_its_rows(broker, query):
    broker.add("trades", trade(1, 0), trade(2, 1, "CONFIDENTIAL", size=2), trade(3, 2))
    broker.create_view("v", query)
    assert "CONFIDENTIAL" in broker.column("v", "symbol")
    broker.remove("trades", id=2)
    broker.failure("v")
    assert broker.result("v").num_rows == 0
    poll(lambda: files_containing(b"CONFIDENTIAL", read_files(broker.root)), lambda files: not files)
    broker.remove("trades", id=1)
    broker.remove("trades", id=3)
    broker.add("trades", trade(4, 3, "B", size=2))
    poll(lambda: broker.result("v")["symbol"].to_pylist(), lambda symbols: symbols[-1:] == ["B"])


def test_a_revision_keeps_the_latest_of_rows_with_one_time(broker):
    broker.create_view("v", "SELECT id, time, symbol, lag(id) OVER (PARTITION BY symbol ORDER BY litelink_offset) AS before FROM trades")
    broker.add("trades", trade(1, 0), trade(2, 1), trade(3, 1), trade(4, 1), trade(5, 1, "B"))
    broker.settled("v")
    broker.remove("trades", id=2)
    broker.settled("v")
    assert [row["id"] for row in broker.entries("v").values()] == [1, 5, 3, 4]
    latest = broker.output("subscribe", "v", "--snapshot", "latest", "--limit", "2").splitlines()
    assert sorted(json.loads(line)[2]["id"] for line in latest) == [4, 5]

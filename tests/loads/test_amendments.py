"""An amendment erases rows and appends their replacements in one transaction."""

import threading

import pytest
from pyiceberg.table import StaticTable

from loads.market import Market, trade
from support.lake_broker import until


@pytest.fixture
def market():
    with Market() as market:
        market.create("--unique", "id", "--validator", "entry.price > 0")
        market.send(*map(trade, [1, 2, 3]))
        yield market


def prices(market: Market) -> list[list]:
    return market.sql("SELECT id, price FROM s ORDER BY litelink_offset")


def test_replacements_may_have_the_keys_of_the_erased_rows(market):
    with market.socket() as live:
        request = {"where": {"id": 2}, "replacements": [trade(2, price=20), trade(4, price=40)], "idempotencyKey": "k"}
        assert [market.call("erase", "s", **request).json["duplicate"] for _ in range(2)] == [False, True]
        assert [live.next()[0] for _ in range(2)] == [5, 6]
    amended = market.tool("amend", "s", "--offset", "1", "--with", market.file("fix.csv", [trade(1, price=10)]), "--yes")
    assert amended == {"name": "s", "erased": 1, "appended": 1}
    market.kill()
    market.start()
    assert market.send(trade(1), trade(2), trade(4))["dropped"] == 3
    assert prices(market) == [[3, 1], [2, 20], [4, 40], [1, 10]]


@pytest.mark.parametrize(
    ("selection", "replacements", "code"),
    [
        ({"offsets": [1]}, [trade(1, price=0)], "validation_failed"),
        ({"offsets": [1]}, [{"id": 1}], "validation_failed"),
        ({"offsets": [1]}, [], "invalid_request"),
        ({"offsets": [1]}, [trade(2)], "duplicate_key"),
        ({"offsets": [1]}, [trade(1), trade(1)], "duplicate_key"),
        ({"where": {"id": 9}}, [trade(9)], "nothing_to_replace"),
    ],
)
def test_a_refused_amendment_changes_nothing(market, selection, replacements, code):
    assert market.call("erase", "s", **selection, replacements=replacements).code[1] == code
    assert prices(market) == [[1, 1], [2, 1], [3, 1]]
    assert market.send(trade(1), trade(9))["ok"] == [None, 4]


def test_the_command_needs_confirmation(market):
    refused = market.run("amend", "s", "--offset", "1", "--with", market.file("fix.csv", [trade(1, price=10)]))
    assert refused.returncode == 2 and "--yes" in refused.stderr
    assert prices(market)[0] == [1, 1]


def test_a_query_sees_the_old_row_or_the_new_one(market):
    answers = []

    def amend():
        answers.extend(market.call("erase", "s", where={"id": 2}, replacements=[trade(2, price=price)]).status for price in range(2, 60))

    thread = threading.Thread(target=amend)
    thread.start()
    counts = set()
    while thread.is_alive() or not counts:
        answer = market.call("call", "POST", "/v1/query", {"sql": "SELECT count(*) FROM s WHERE id = 2"})
        assert answer.status == 200, answer.json
        counts.add(answer.json["rows"][0][0])
    assert (counts, set(answers), prices(market)[-1]) == ({1}, {200}, [2, 59])


def test_the_command_converts_like_ingest(market):
    (market.home / "fix.csv").write_text("at,symbol,id,price,note\n2025-03-04 10:00:00,ABC,1,10,x\n")
    market.tool("amend", "s", "--offset", "1", "--with", "fix.csv", "--timezone", "America/New_York", "--ignore-extra-columns", "--yes")
    assert market.sql("SELECT extract(hour FROM at) FROM s WHERE id = 1") == [[15]]


def test_a_replacement_is_in_the_table_before_the_old_row_leaves():
    with Market("flush_every_s = 3600") as market:
        market.create()
        market.send(trade(1), trade(2))
        table = market.tool("flush", "s")["table"]
        market.call("erase", "s", where={"id": 1}, replacements=[trade(1, price=10)])

        def is_amended() -> bool:
            rows = StaticTable.from_metadata(table).scan("id = 1").to_arrow()["price"].to_pylist()
            assert rows
            return rows == [10]

        until(is_amended, "the table was not amended")

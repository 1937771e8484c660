"""Publishing, reading and querying DataFrames, and managing streams."""

import threading
import time
from decimal import Decimal

import pandas
import polars
import pyarrow
import pytest
from streamcast_uring import Client, ConflictError, InvalidRequestError, NotFoundError, RejectedError, UnavailableError

from python_client.market import COLUMNS, START, take, tick

TICKS = [tick(number, "AB"[number % 2]) for number in range(1, 101)]


def test_every_kind_of_input_reads_back_exactly(client):
    inputs = [TICKS, iter(TICKS), polars.DataFrame(TICKS), pandas.DataFrame(TICKS), pyarrow.Table.from_pylist(TICKS)]
    assert [client.publish("trades", data) for data in inputs] == [100] * 5
    table = client.read("trades")
    assert table.to_polars().select(*COLUMNS).to_dicts() == TICKS * 5
    assert table.to_arrow().select(list(COLUMNS)).to_pylist() == TICKS * 5
    assert table.to_pandas()[list(COLUMNS)].to_dict("records") == TICKS * 5
    assert client.read("trades", last=4, where={"symbol": "A"}).to_polars()["size"].to_list()[-2:] == [98, 100]
    assert set(COLUMNS) < set(client.read("quotes").column_names)
    with client.subscribe_tables("trades", offset=500) as tables:
        assert [(table.stream, len(table)) for table in take(tables, 1)] == [("trades", 1)]


def test_nanoseconds_and_large_integers_stay_exact(client):
    columns = {"at": {"type": "integer", "format": "epoch-ns"}, "id": {"type": ["integer", "null"]}}
    client.create_stream("exact", {"properties": columns, "required": ["at"]})
    at, large = pandas.Timestamp("2025-03-04T09:30:00.123456789Z"), 2**62 + 1
    client.publish("exact", [{"at": at, "id": large}])
    client.publish("exact", pandas.DataFrame({"at": [at], "id": pandas.array([None], "Int64")}))
    frame = client.query("SELECT * FROM exact").to_pandas()
    assert (list(frame["at"]), list(frame["id"])) == ([at, at], [large, None])


def test_query_parameters_keep_their_types(client):
    client.publish("trades", TICKS)
    sql = "SELECT sum(price) AS total FROM trades WHERE price > $1 AND time < $2 AND symbol = $3"
    expected = sum(row["price"] for row in TICKS[50:69] if row["symbol"] == "A")
    assert client.query(sql, Decimal("0.50"), TICKS[69]["time"], "A").to_polars().item() == expected
    assert len(client.query("SELECT * FROM trades WHERE symbol = $1 OR time < $2", "A' OR '1' = '1", START)) == 0


def test_a_dataframe_is_stored_once_through_a_kill_and_a_repeated_call(client, broker):
    frame = polars.DataFrame([tick(0)]).drop("size").join(polars.DataFrame({"size": range(120_000)}), how="cross")

    def kill():
        while client.describe("trades")["endOffset"] == 1:
            time.sleep(0.01)
        broker.kill()
        broker.start()

    killer, progress = threading.Thread(target=kill), []
    killer.start()
    assert client.publish("trades", frame, key="day-1", progress=progress.append) == progress[-1] == 120_000
    killer.join()
    client.publish("trades", frame, key="day-1")
    assert client.read("trades").to_polars()["size"].to_list() == list(range(120_000))


def test_a_publisher_reports_rejected_rows(client):
    with client.publisher("trades") as publisher:
        assert publisher.send_many(TICKS[:2]) == [1, 2]
        with pytest.raises(RejectedError):
            publisher.send({"symbol": "A"})
        publisher.submit(TICKS[2])
        publisher.submit({"symbol": "A"})
        with pytest.raises(RejectedError):
            publisher.flush()
    assert len(client.read("trades")) == 3


def test_streams_and_views_are_managed(client):
    client.create_view("volume", "SELECT symbol, sum(size) AS volume FROM trades GROUP BY 1")
    with client.subscribe("volume") as rows:
        client.publish("trades", tick(5))
        assert next(rows)["volume"] == 5
    client.admin("pause", stream="volume")
    assert client.describe("volume")["view"]["state"] == "paused"
    client.delete_stream("quotes")
    assert [stream["name"] for stream in client.streams()] == ["t", "trades", "volume"]


def test_errors_have_types(client, broker):
    for error, call in [
        (ConflictError, lambda: client.create_stream("trades")),
        (NotFoundError, lambda: client.read("missing")),
        (NotFoundError, lambda: client.publish("missing", TICKS)),
        (InvalidRequestError, lambda: client.query("SELEC 1")),
        (InvalidRequestError, lambda: client.subscribe("trades", where={"symbol": print})),
        (InvalidRequestError, lambda: client.delete_cursor("trades", "..")),
        (RejectedError, lambda: client.publish("trades", [tick(1), tick(2) | {"size": "two"}])),
        (TypeError, lambda: client.subscribe("trades", symbol="A")),
    ]:
        with pytest.raises(error):
            call()
    assert len(client.read("trades")) == 0
    broker.kill()
    with pytest.raises(UnavailableError):
        Client(f"ws://127.0.0.1:{broker.port}", connect_timeout=0).subscribe("trades")


def test_ctrl_c_leaves_a_publisher_whose_broker_is_down(client, broker):
    with pytest.raises(KeyboardInterrupt), client.publisher("trades") as publisher:
        broker.kill()
        publisher.submit(TICKS[0])
        raise KeyboardInterrupt

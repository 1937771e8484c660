"""Subscribing to several streams, changing keys, notices and named cursors."""

import asyncio
import os
import signal
import threading

import pytest
from streamcast_uring import AsyncClient, InvalidRequestError, NotFoundError

from python_client.market import create, recreate, sizes, take, tick
from views.view_api import poll


def test_several_streams_share_one_connection(client):
    client.publish("trades", [tick(1), tick(2, "B")])
    with client.subscribe(["trades", "quotes"], offset=0, where={"symbol": "A"}) as rows:
        first = next(rows)
        client.publish("quotes", [tick(3, "B"), tick(4)])
        second = next(rows)
        assert (first.stream, first.offset, first.data) == ("trades", 1, tick(1))
        assert (second.stream, second.offset, second.data) == ("quotes", 2, tick(4))
        assert len({connection["address"] for connection in client.admin("connections")["connections"] if connection["role"] == "subscriber"}) == 1
        with pytest.raises(NotFoundError):
            rows.subscribe("missing")
        rows.unsubscribe("quotes")
        client.publish("quotes", tick(5))
        client.publish("trades", tick(6))
        assert sizes(rows, 1) == [6]


def test_a_pattern_reads_a_new_stream_from_its_first_row(client):
    create(client, "bars.a")
    client.publish("bars.a", tick(1))
    with client.subscribe("bars.*") as rows:
        create(client, "bars.b")
        client.publish("trades", tick(2))
        client.publish("bars.b", tick(3))
        assert sizes(rows, 1) == [3]
        client.publish("bars.a", tick(4))
        assert sizes(rows, 1) == [4]


def test_added_keys_begin_with_their_latest_rows(client):
    client.publish("trades", [tick(1, "B"), tick(2, "B"), tick(3, "C")])
    with client.subscribe("trades", where={"symbol": ["A"]}) as rows:
        assert rows.add({"symbol": "B"}, snapshot=True) == {"trades": 4}
        client.publish("trades", [tick(4, "A"), tick(5, "B"), tick(6, "C")])
        assert sizes(rows, 3) == [2, 4, 5]
        with pytest.raises(InvalidRequestError):
            rows.add({"missing": [7]})
        assert rows.remove({"symbol": ["A"]}) == {"trades": 7}
        client.publish("trades", [tick(7, "A"), tick(8, "B")])
        assert sizes(rows, 1) == [8]


def test_notices_arrive_in_order_with_the_rows(client, broker):
    client.publish("trades", [tick(1), tick(2)])
    seen = []
    with client.subscribe("trades", offset=0, erasures=True, on_notice=seen.append) as rows:
        assert sizes(rows, 2) == [1, 2]
        assert [notice.kind for notice in seen] == ["subscribed"]
        broker.erase({"size": 2}, "trades")
        client.publish("trades", tick(3))
        assert sizes(rows, 1) == [3]
    assert [notice.kind for notice in seen] == ["subscribed", "replay_end", "erasure"]
    assert (seen[1].fields["offset"], seen[2].fields["erased"]) == (3, [[2, 3]])


def test_a_named_cursor_survives_a_kill_and_shows_its_lag(client, broker):
    client.publish("trades", map(tick, range(1, 11)))
    with client.subscribe("trades", offset=0, cursor="risk") as rows:
        assert sizes(rows, 3) == [1, 2, 3]
    broker.kill()
    broker.start()
    assert [(cursor["name"], cursor["offset"], cursor["lag"]) for cursor in client.cursors("trades")] == [("risk", 4, 7)]
    assert [(entry["role"], entry["lag"]) for entry in client.admin("connections")["connections"]] == [("cursor", 7)]
    assert 'streamcast_cursor_lag_rows{cursor="risk",principal="",stream="trades"} 7' in broker.call("GET", "/metrics").body.decode()
    with pytest.raises(ZeroDivisionError), client.subscribe("trades", offset=0, cursor="risk") as rows:
        assert sizes(rows, 2) == [4, 5]
        raise ZeroDivisionError
    assert client.cursors("trades")[0]["offset"] == 5
    client.delete_cursor("trades", "risk")
    assert client.cursors("trades") == []


def test_the_lag_of_a_consumer_counts_the_rows_in_its_socket(client):
    def lags():
        return [entry["lag"] for entry in client.admin("connections")["connections"] if entry["role"] == "subscriber"]

    with client.subscribe("trades") as rows:
        client.publish("trades", map(tick, range(20_000)))
        poll(lags, lambda lags: lags[0] > 15_000)
        assert len(take(rows, 20_000)) == 20_000
        poll(lags, lambda lags: lags == [0])


def test_ctrl_c_interrupts_a_wait_and_other_threads_run_meanwhile(client):
    with client.subscribe("trades") as rows:
        threading.Timer(0.2, os.kill, (os.getpid(), signal.SIGINT)).start()
        with pytest.raises(KeyboardInterrupt):
            next(rows)
        client.publish("trades", tick(1))
        assert sizes(rows, 1) == [1]


def test_a_cancelled_asyncio_wait_loses_no_row(client, broker):
    async def main():
        other = AsyncClient(f"ws://127.0.0.1:{broker.port}")
        async with await other.subscribe("trades") as rows, await other.publisher("trades") as publisher:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(rows), 0.1)
            assert await publisher.send(tick(1)) == 1
            assert (await anext(rows)).data == tick(1)

    asyncio.run(main())


def test_a_pattern_with_a_cursor_reads_streams_created_while_it_was_closed(client):
    client.subscribe("bars.*", cursor="c").close()
    create(client, "bars.a")
    client.publish("bars.a", tick(1))
    assert sizes(client.subscribe("bars.*", cursor="c"), 1) == [1]


def test_a_pattern_applies_earlier_changes_to_a_new_stream(client):
    with client.subscribe("bars.*", where={"symbol": ["A"]}) as rows:
        rows.add({"symbol": "B"})
        rows.remove({"symbol": "A"})
        create(client, "bars.a")
        client.publish("bars.a", [tick(1, "A"), tick(2, "B")])
        assert sizes(rows, 1) == [2]


def test_a_cursor_does_not_pass_to_a_recreated_stream(client):
    client.publish("trades", map(tick, range(3)))
    with client.subscribe("trades", offset=0, cursor="c", auto_commit=False) as rows:
        take(rows, 3)
        recreate(client, "trades")
        client.publish("trades", map(tick, range(5)))
        rows.commit()
    assert client.cursors("trades") == []


def test_a_pattern_follows_a_recreated_stream(client):
    with client.subscribe(["trades", "tr*"], offset=0) as rows:
        client.publish("trades", tick(1))
        assert sizes(rows, 1) == [1]
        recreate(client, "trades")
        client.publish("trades", [tick(2), tick(3)])
        assert sizes(rows, 2) == [2, 3]


def test_a_subscription_that_ends_stores_its_cursor(client):
    client.publish("trades", [tick(1), tick(2)])
    assert [sizes(client.subscribe("trades", offset=0, until="now", cursor="c"), 3) for _ in range(2)] == [[1, 2], []]

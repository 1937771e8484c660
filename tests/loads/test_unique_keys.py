"""A stream with `unique` stores each key once within its window, on every path."""

import contextlib
import json
import random
import threading
import time

import pytest
from websockets.exceptions import WebSocketException

from loads.market import Market, trade

UNIQUE = ("--unique", "symbol,id")


@pytest.fixture
def market():
    with Market() as market:
        market.create(*UNIQUE, "--exactly-once")
        yield market


def test_every_path_drops_duplicates_and_says_so(market):
    assert market.send(trade(1), trade(2), trade(1, price=9), trade(1, symbol="XYZ")) == {"ok": [1, 2, None, 3], "dropped": 1}
    assert market.send(trade(2)) == {"ok": [None], "dropped": 1}
    inserted = market.call("insert", "s", [trade(2), trade(3), trade(3)], idempotencyKey="k").json
    assert [inserted[name] for name in ("inserted", "dropped", "droppedIndexes", "offset")] == [1, 2, [0, 2], 4]
    repeated = market.call("insert", "s", [trade(2), trade(3), trade(3)], idempotencyKey="k").json
    assert [repeated[name] for name in ("inserted", "dropped", "duplicate", "offset")] == [1, 2, True, 4]
    nothing = market.call("insert", "s", [trade(1)]).json
    assert (nothing["inserted"], nothing["dropped"], nothing["entries"]) == (0, 1, [])
    loaded = market.tool("ingest", "s", market.file("a.csv", map(trade, [3, 4, 4, 5])))
    assert loaded == {"rows": 2, "first_offset": 5, "end_offset": 7, "dropped": 2}
    assert market.send(trade(5), trade(None), trade(None)) == {"ok": [None, 7, 8], "dropped": 1}
    assert market.metrics("s")["streamcast_stream_dropped_rows_total"] == 6
    market.kill()
    assert market.tool("ingest", "s", market.file("b.csv", map(trade, [1, 5, 6])))["dropped"] == 2
    market.start()
    assert market.send(*map(trade, range(1, 8)))["ok"] == [None] * 6 + [10]
    assert market.ids() == [1, 2, 1, 3, 4, 5, None, None, 6, 7]


def test_pipelined_frames_each_get_their_own_reply(market):
    generator = random.Random(1)
    frames = [[generator.randrange(600) for _ in range(generator.randint(1, 4))] for _ in range(400)]
    market.tool("alter", "s", "--validator", "entry.id != 13")
    offsets = {}
    with market.socket("?publish") as publisher:
        for frame in frames:
            publisher.connection.send(json.dumps([trade(number) for number in frame]))
        for frame in frames:
            reply = publisher.next()
            if 13 in frame:
                assert reply["error"] == "rejected"
                continue
            expected = [None if number in offsets else offsets.setdefault(number, len(offsets) + 1) for number in frame]
            assert (reply["ok"], reply.get("dropped", 0)) == (expected, expected.count(None))
    assert market.ids() == list(offsets)


def test_a_key_leaves_the_window_by_time_by_count_or_by_erasure():
    with Market(head="max_unique_keys = 10") as market:
        market.create(*UNIQUE)
        market.send(*map(trade, range(15)))
        assert market.send(trade(14), trade(5), trade(4))["ok"] == [None, None, 16]
        assert "max_unique_keys" in market.log()
        market.tool("erase", "s", "--where", '{"id":14}', "--yes")
        assert market.send(trade(14))["ok"] == [18]
        market.tool("erase", "s", "--where", '{"id":13}', "--yes")
        market.kill()
        market.start()
        assert market.send(trade(14), trade(13))["ok"] == [None, 20]
        market.tool("alter", "s", "--unique-window", "1s")
        time.sleep(1.1)
        assert market.send(trade(13), trade(13))["ok"] == [21, None]


def test_dropped_rows_advance_the_mark(market):
    market.send(trade(1), trade(2))
    with market.socket("?publish&publisher=p") as publisher:
        assert publisher.ask([1, [trade(1)]]) == {"ok": [None], "dropped": 1}
        assert publisher.ask([2, [trade(2)]]) == {"ok": [None], "dropped": 1}
        assert publisher.ask([2, [trade(2), trade(3), trade(1)]]) == {"ok": [None, 3, None], "dup": 1, "dropped": 1}
    market.kill()
    market.start()
    with market.socket("?publish&publisher=p") as publisher:
        assert publisher.greeting["publisher"]["last_seq"] == 4
        assert publisher.ask([5, [trade(4)]]) == {"ok": [4]}


def test_two_overlapping_feeds_give_each_trade_once_through_kills(market):
    trades = [trade(number, symbol=f"S{number % 7}") for number in range(6000)]
    progress = [0, 0]

    def feed(index: int, rows: list[dict], size: int):
        while progress[index] < len(rows):
            with contextlib.suppress(OSError, WebSocketException), market.socket("?publish") as publisher:
                while progress[index] < len(rows):
                    assert "ok" in publisher.ask(rows[progress[index] : progress[index] + size])
                    progress[index] += size
            time.sleep(0.02)

    feeds = [threading.Thread(target=feed, args=it, daemon=True) for it in [(0, trades[:5000], 7), (1, trades[300:], 11)]]
    for thread in feeds:
        thread.start()
    for kill in range(1, 9):
        while sum(progress) < kill * 1100:
            time.sleep(0.002)
        market.kill()
        market.start()
    for thread in feeds:
        thread.join(120)
    assert sorted(market.ids()) == list(range(6000))


def test_a_load_drops_keys_that_are_published_while_it_runs(market):
    file, is_loaded = market.file("a.csv", map(trade, range(30_000))), threading.Event()

    def publish():
        with market.socket("?publish") as publisher:
            for number in range(100):
                publisher.ask(trade(number * 300))
                if is_loaded.wait(0.01):
                    return

    thread = threading.Thread(target=publish)
    thread.start()
    market.tool("ingest", "s", file)
    is_loaded.set()
    thread.join()
    assert sorted(market.ids()) == list(range(30_000))


def test_keys_and_loads_outlive_a_migration():
    def declare(columns: dict) -> str:
        (market.home / "next.json").write_text(json.dumps({"type": "object", "properties": columns, "required": ["id"]}))
        return "next.json"

    def decimal(precision: int, scale: int) -> dict:
        return {"type": "string", "format": f"decimal({precision},{scale})"}

    venue = {"type": ["object", "null"], "properties": {"code": {"type": ["string", "null"]}}}
    with Market() as market:
        market.tool("create", "s", "--schema", declare({"id": decimal(5, 0)}), "--unique", "id")
        assert market.send({"id": "100"}, {"id": "1"})["ok"] == [1, 2]
        market.tool("migrate", "s", "--schema", declare({"venue": venue, "id": decimal(9, 2)}), "--yes")
        assert market.send({"id": "100.00"}, {"id": "10"}, {"id": "1.50"})["ok"] == [None, 3, 4]
        market.tool("migrate", "s", "--schema", declare({"venue": venue, "id": decimal(12, 4)}), "--yes")
        (market.home / "a.ndjson").write_text('{"id":"1.5"}\n{"id":"2.5","venue":{"code":"X"}}\n')
        assert market.tool("ingest", "s", "a.ndjson")["dropped"] == 1
        assert market.sql("SELECT litelink_offset FROM s WHERE id = 2.5 AND venue['code'] = 'X'") == [[5]]

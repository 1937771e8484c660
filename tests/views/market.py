"""A seeded market with ties, late rows, erasures and loads, and one view of each kind with its query for DuckDB."""

import json
import random
import time
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from itertools import pairwise
from pathlib import Path

import duckdb
import pyarrow as pa

from views.view_api import BARS, START, Subscriber, ViewApi

SYMBOLS = ["AAPL", "MSFT", "btc-usd", "É"]

#: For each view, its query, the same for DuckDB, and the columns that identify a row. `id` is the order of acceptance.
VIEWS = {
    "large": (
        "SELECT id, time, symbol, price * size AS notional FROM trades WHERE size > 20",
        "SELECT id, time, symbol, price * size AS notional FROM trades WHERE size > 20",
        ["id"],
    ),
    "bars": (
        BARS,
        """SELECT time_bucket(INTERVAL 1 second, time) AS time, symbol, first(price ORDER BY id), max(price), min(price),
            last(price ORDER BY id), sum(size) FROM trades GROUP BY 1, 2""",
        ["time", "symbol"],
    ),
    "long_bars": (
        """SELECT date_bin('5 seconds', time) AS time, symbol, first(open, time) AS open, last(close, time) AS close, sum(volume) AS volume
            FROM bars GROUP BY 1, 2""",
        """SELECT time_bucket(INTERVAL 5 seconds, time) AS time, symbol, first(price ORDER BY date_trunc('second', trades.time), id),
            last(price ORDER BY date_trunc('second', trades.time), id), sum(size) FROM trades GROUP BY 1, 2""",
        ["time", "symbol"],
    ),
    "spreads": (
        """SELECT date_bin('2 seconds', time) AS time, venue, median(CAST(ask - bid AS DOUBLE)) AS spread, count(DISTINCT symbol) AS symbols
            FROM quotes GROUP BY 1, 2 HAVING count(*) > 1""",
        """SELECT time_bucket(INTERVAL 2 seconds, time) AS time, venue, median((ask - bid)::DOUBLE), count(DISTINCT symbol)
            FROM quotes GROUP BY 1, 2 HAVING count(*) > 1""",
        ["time", "venue"],
    ),
    "daily": (
        """SELECT id, time, symbol, sum(size) OVER day AS volume, vwap(price, size) OVER day AS vwap FROM trades
            WINDOW day AS (PARTITION BY symbol, date_trunc('day', time) ORDER BY litelink_offset)""",
        """SELECT id, time, symbol, sum(size) OVER day, (sum(price * size) OVER day)::DOUBLE / sum(size) OVER day FROM trades
            WINDOW day AS (PARTITION BY symbol, date_trunc('day', time) ORDER BY id)""",
        ["id"],
    ),
    "moving": (
        "SELECT id, avg(size) OVER (PARTITION BY symbol ORDER BY litelink_offset ROWS 4 PRECEDING) AS mean FROM trades",
        "SELECT id, avg(size) OVER (PARTITION BY symbol ORDER BY id ROWS 4 PRECEDING) FROM trades",
        ["id"],
    ),
    "top": (
        """SELECT symbol, max(bid) AS bid, min(ask) AS ask
            FROM (SELECT symbol, venue, last(bid, time) AS bid, last(ask, time) AS ask FROM quotes GROUP BY 1, 2) GROUP BY 1""",
        """SELECT symbol, max(bid), min(ask) FROM
            (SELECT symbol, venue, last(bid ORDER BY time, id) AS bid, last(ask ORDER BY time, id) AS ask FROM quotes GROUP BY 1, 2) GROUP BY 1""",
        None,
    ),
    "quoted": (
        """SELECT t.id, t.symbol, t.price, q.bid FROM trades t
            ASOF JOIN quotes q MATCH_CONDITION (t.streamcast_ts >= q.streamcast_ts) ON t.symbol = q.symbol""",
        "SELECT t.id, t.symbol, t.price, q.bid FROM trades t ASOF LEFT JOIN quotes q ON t.symbol = q.symbol AND t.id > q.id",
        ["id"],
    ),
}


def comparable(table: pa.Table) -> Counter:
    """The rows as a multiset, without the differences between the types of two engines."""

    def plain(value):
        if isinstance(value, datetime):
            return value.replace(tzinfo=None)
        return float(f"{float(value):.9g}") if isinstance(value, Decimal | float) else value

    return Counter(zip(*([plain(value) for value in column.to_pylist()] for column in table.columns), strict=True))


def assert_same_rows(found: pa.Table, expected: pa.Table, name: str) -> None:
    ours, theirs = comparable(found), comparable(expected)
    assert theirs and ours == theirs, f"{name} has {list(ours - theirs)[:5]} and lacks {list(theirs - ours)[:5]}"


class Market:
    """Changes the sources through `api`, and remembers their rows. `command` runs a command against the leader."""

    def __init__(self, api: ViewApi, command: Callable, directory: Path, seed: int):
        self.api, self.command, self.directory, self.random = api, command, directory, random.Random(seed)
        self.rows: dict[str, list[dict]] = {"trades": [], "quotes": []}
        self.second, self.last_id = 0.0, 0
        self.subscribers: dict[str, Subscriber] = {}

    def create_views(self, suffix: str = "") -> None:
        for name, (sql, _, _) in VIEWS.items():
            self.api.create_view(name + suffix, sql, **({"latenessS": 0.3} if "date_bin" in sql else {}))
            self.subscribers[name + suffix] = Subscriber(self.api, name + suffix)

    def new_rows(self, stream: str, count: int, late_share: float) -> list[dict]:
        rng, rows = self.random, []
        for _ in range(count):
            self.last_id += 1
            self.second += rng.choice([0, 0, 0.05, 0.25, 0.5])
            delay = rng.choice([0.25, 1, 3, rng.randrange(60)]) if rng.random() < late_share else 0
            cents = rng.randrange(9_000, 11_000)
            row = {"id": self.last_id, "time": (START + timedelta(seconds=self.second - delay)).isoformat(), "symbol": rng.choice(SYMBOLS)}
            quote = {"venue": rng.choice("XYZ"), "bid": f"{cents / 100:.2f}", "ask": f"{cents / 100 + rng.randrange(1, 9):.2f}"}
            rows.append(row | (quote if stream == "quotes" else {"price": f"{cents / 100:.2f}", "size": rng.randrange(1, 100)}))
        self.rows[stream] += rows
        return rows

    def load(self, stream: str) -> None:
        """Loads a file of rows that are all late."""
        path = self.directory / "history.ndjson"
        path.write_text("".join(json.dumps(row) + "\n" for row in self.new_rows(stream, 100, late_share=1)))
        self.command("ingest", stream, str(path))

    def step(self) -> None:
        stream, draw = self.random.choice(list(self.rows)), self.random.random()
        if draw < 0.15 and self.rows[stream]:
            # Recent rows are in open windows and in the last saved state.
            candidates = self.rows[stream][self.random.choice([0, -10]):]
            erased = self.random.choice(candidates)
            self.api.remove(stream, id=erased["id"])
            self.rows[stream].remove(erased)
        else:
            self.api.add(stream, *self.new_rows(stream, self.random.choice([1, 5, 40]), late_share=0.1))
        time.sleep(self.random.choice([0, 0, 0.01, 0.1, 0.4]))

    def run(self, faults: int, fault: Callable[[], None]) -> None:
        """Calls `fault` between changes. A second set of views backfills from the middle of the run."""
        self.create_views()
        for number in range(faults):
            for _ in range(self.random.randrange(3, 9)):
                self.step()
            if number == faults // 2:
                self.create_views("_late")
            if number % 10 == 1:
                self.load(self.random.choice(list(self.rows)))
            fault()
        for _ in range(5):
            self.step()

    def database(self) -> duckdb.DuckDBPyConnection:
        database = duckdb.connect()
        for name, rows in self.rows.items():
            times = [datetime.fromisoformat(row["time"]).astimezone(UTC).replace(tzinfo=None) for row in rows]
            database.register("given", pa.Table.from_pylist([row | {"time": time} for row, time in zip(rows, times, strict=True)]))
            prices = ", ".join(f"{column}::DECIMAL(12, 2) AS {column}" for column in ("price", "bid", "ask") if column in rows[0])
            database.execute(f"CREATE TABLE {name} AS SELECT * REPLACE ({prices}) FROM given")
        return database

    def check(self) -> None:
        database = self.database()
        for name, subscriber in self.subscribers.items():
            _, oracle, identity = VIEWS[name.removesuffix("_late")]
            self.api.settled(name)
            assert_same_rows(self.api.result(name), pa.table(database.sql(oracle)), name)
            stored = self.api.entries(name)
            received = subscriber.finish(max(stored))
            assert all(before < after for (before, _), (after, _) in pairwise(received)), f"{name} repeats an offset"
            by_offset = dict(received)
            assert {offset: by_offset.get(offset) for offset in stored} == stored, f"the subscriber of {name} missed a row"
            if name.startswith("large"):
                assert len({row["id"] for _, row in received}) == len(received), f"{name} repeats a row"
            if identity:
                assert len({tuple(row[column] for column in identity) for row in stored.values()}) == len(stored), f"{name} stores a row twice"

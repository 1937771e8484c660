"""Random trades, and random queries that mean the same in DataFusion and DuckDB."""

import random
from datetime import datetime, timedelta
from decimal import Decimal

import pyarrow as pa

START = datetime(2025, 3, 4, 9, 30)
START_MS = 1_741_080_600_000
SPAN_S = 600
SYMBOLS = ["AAPL", "MSFT", "BRK.B", "btc-usd", "É", ""]
REQUIRED = ["id", "symbol", "price", "at", "sent"]
COMMON = {
    "id": {"type": "integer"},
    "symbol": {"type": "string"},
    "price": {"type": "string", "format": "decimal(12,4)"},
    "size": {"type": ["integer", "null"]},
    "ratio": {"type": ["number", "null"]},
    "buy": {"type": ["boolean", "null"]},
    "at": {"type": "string", "format": "date-time"},
    "sent": {"type": "integer", "format": "epoch-ms"},
}
#: The migration drops `legacy`, adds `venue` and moves the other columns.
BEFORE_MIGRATION = {"legacy": {"type": ["string", "null"]}} | COMMON
AFTER_MIGRATION = dict(reversed(COMMON.items())) | {"venue": {"type": ["string", "null"]}}

MODEL_SCHEMA = pa.schema({
    "litelink_offset": pa.int64(), "id": pa.int64(), "symbol": pa.string(), "price": pa.decimal128(12, 4), "size": pa.int64(),
    "ratio": pa.float64(), "buy": pa.bool_(), "at": pa.timestamp("us"), "sent": pa.timestamp("us"), "venue": pa.string(),
})
COLUMNS = [f'"{name}"' for name in MODEL_SCHEMA.names]


def trade(rng: random.Random, number: int, is_migrated: bool) -> tuple[dict, dict]:
    """Returns a row as it is published, and as SQL must show it."""
    def optional(value):
        return None if rng.random() < 0.2 else value

    at, sent_ms = START + timedelta(microseconds=rng.randrange(SPAN_S * 10**6)), rng.randrange(SPAN_S * 1000)
    price = Decimal(rng.randrange(-10**5, 10**7)).scaleb(-4)
    # Sums of quarters are exact in any order.
    row = {"id": number, "symbol": rng.choice(SYMBOLS), "size": optional(rng.randrange(-5, 100)),
           "ratio": optional(rng.randrange(-40, 400) / 4), "buy": optional(rng.random() < 0.5)}
    row |= {"venue": optional(rng.choice("XYZ"))} if is_migrated else {"legacy": "old"}
    published = row | {"price": str(price), "at": at.isoformat() + "Z", "sent": START_MS + sent_ms}
    return published, row | {"price": price, "at": at, "sent": START + timedelta(milliseconds=sent_ms)}


def predicate(rng: random.Random, end: int, depth: int = 0) -> str:
    if depth < 2 and rng.random() < 0.4:
        left, right = predicate(rng, end, depth + 1), predicate(rng, end, depth + 1)
        return rng.choice([f"({left} AND {right})", f"({left} OR {right})", f"(NOT {left})"])
    compare, low = rng.choice(["<", "<=", ">", ">=", "<>"]), rng.randrange(end)
    moment = f"TIMESTAMP '{START + timedelta(seconds=rng.randrange(SPAN_S))}'"
    return "(" + rng.choice([
        f"litelink_offset {compare} {low}", f"litelink_offset BETWEEN {low} AND {low + rng.randrange(500)}", f"id {compare} {low}",
        f"symbol = '{rng.choice(SYMBOLS)}'", f"symbol IN ('{rng.choice(SYMBOLS)}', 'MSFT')", "symbol LIKE '%B%'",
        f"price {compare} {rng.randrange(1000)}.25", f"size {compare} {rng.randrange(100)}", f"ratio {compare} {rng.randrange(100)}.5",
        f'"at" {compare} {moment}', f"sent {compare} {moment}", '"at" < sent', "buy", "size IS NULL",
        "venue IS NULL", f"venue {compare} 'Y'", "venue = 'X'",
    ]) + ")"


def aggregates(rng: random.Random) -> str:
    choices = ["count(*)", "count(size)", "count(venue)", "count(DISTINCT symbol)", "sum(size)", "sum(price)", "sum(ratio)",
               "sum(price * size)", "sum(litelink_offset)", *(f"{extreme}({column})" for extreme in ("min", "max") for column in COLUMNS)]
    return ", ".join(f"{choice} AS a{index}" for index, choice in enumerate(rng.sample(choices, rng.randint(1, 4))))


def query(rng: random.Random, end: int) -> str:
    """Returns a query on `trades` whose set of result rows is determined. `end` is the stream's end offset."""
    where, other = predicate(rng, end), predicate(rng, end)
    key = rng.choice(["symbol", "venue", "buy", "size % 3", "date_trunc('minute', \"at\")", "date_trunc('minute', sent)"])
    columns = ", ".join(rng.sample(COLUMNS, rng.randint(1, len(COLUMNS))))
    return rng.choice([
        f"SELECT {aggregates(rng)} FROM trades",
        f"SELECT {aggregates(rng)} FROM trades WHERE {where}",
        f"SELECT {key} AS k, {aggregates(rng)} FROM trades WHERE {where} GROUP BY 1",
        f"SELECT {columns} FROM trades WHERE {where}",
        f"SELECT DISTINCT {key} AS k, venue AS v FROM trades WHERE {where}",
        f"SELECT {columns} FROM trades WHERE {where} ORDER BY {rng.choice(COLUMNS[2:])} DESC NULLS LAST, id LIMIT {rng.randint(1, 50)}",
        f"SELECT {columns} FROM trades ORDER BY litelink_offset {rng.choice(['ASC', 'DESC'])} LIMIT {rng.randint(1, 400)}",
        f"SELECT symbol, date_trunc('minute', \"at\") AS bar, first_value(price ORDER BY \"at\", id) AS o, max(price) AS h, min(price) AS l, "
        f"last_value(price ORDER BY \"at\", id) AS c FROM trades WHERE {where} GROUP BY 1, 2",
        f"SELECT id, price - lag(price) OVER (PARTITION BY symbol ORDER BY litelink_offset) AS move FROM trades WHERE {where}",
        f"SELECT a.symbol, count(*) AS n, sum(b.size) AS s FROM (SELECT * FROM trades WHERE {where}) a JOIN trades b ON a.id = b.id + 1 GROUP BY 1",
        f"WITH top AS (SELECT max(id) AS id FROM trades WHERE {where} GROUP BY symbol) SELECT {columns} FROM trades WHERE id IN (SELECT id FROM top)",
        f"SELECT id FROM trades WHERE {where} EXCEPT SELECT id FROM trades WHERE {other}",
    ])


def for_duckdb(sql: str) -> str:
    """DuckDB has `first_value` and `last_value` only as window functions."""
    return sql.replace("first_value(", "first(").replace("last_value(", "last(")

"""Trades and quotes with the traits that SQL gets wrong: ties, nulls, flat prices, and files that span midnight."""

import random
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pyarrow as pa

#: New York changes to summer time on the next morning.
START = datetime(2025, 3, 8, 12, tzinfo=UTC)
SPAN = timedelta(days=3)
SYMBOLS = ["AAPL", "MSFT", "btc-usd", "É"]
TIME = {"type": "string", "format": "date-time"}

#: For each stream, the schema of each column, and its type in DuckDB.
COLUMNS = {
    "trades": {
        "symbol": ({"type": "string"}, pa.string()),
        "venue": ({"type": "string"}, pa.string()),
        "time": (TIME, pa.timestamp("us")),
        "sent": ({"type": "integer", "format": "epoch-ms"}, pa.timestamp("us")),
        "seen": ({"type": "integer", "format": "epoch-ns"}, pa.timestamp("ns")),
        "price": ({"type": "string", "format": "decimal(18,2)"}, pa.decimal128(20, 2)),
        "fee": ({"type": "string", "format": "decimal(38,18)"}, pa.decimal128(30, 18)),
        "size": ({"type": "integer"}, pa.int64()),
        "lot": ({"type": "integer", "format": "int32"}, pa.int64()),
        "ratio": ({"type": "number"}, pa.float64()),
        "mid": ({"type": "number"}, pa.float64()),
        "buy": ({"type": "boolean"}, pa.bool_()),
        "info": ({"type": "string"}, pa.string()),
    },
    "quotes": {
        "symbol": ({"type": "string"}, pa.string()),
        "time": (TIME, pa.timestamp("us")),
        "size": ({"type": "integer"}, pa.int64()),
        "bid": ({"type": "string", "format": "decimal(12,4)"}, pa.decimal128(24, 4)),
    },
}


def times(rng: random.Random, count: int) -> list[datetime]:
    """Nearly ascending times, of which many are equal or a few seconds apart."""
    result = [START]
    while len(result) < count:
        step = rng.choice([0, 0, 1, 2.5, -1, 0.000_250, 60, rng.randrange(int(SPAN.total_seconds()) * 16 // count)])
        result.append(result[-1] + timedelta(seconds=step))
    return result


def rows(rng: random.Random, stream: str, count: int) -> list[dict]:
    """Rows as SQL must show them, with `seen` in nanoseconds."""
    def optional(value, share=0.2):
        return None if rng.random() < share else value

    result, mid = [], 100.1
    for offset, time in enumerate(times(rng, count), 1):
        micros = (time - datetime.fromtimestamp(0, UTC)) // timedelta(microseconds=1)
        mid = rng.choice([mid, mid, mid, round(mid + rng.randrange(-50, 50) / 100, 2)])
        row = {
            "symbol": rng.choice(SYMBOLS),
            "venue": optional(rng.choice("XYZ")),
            "time": time,
            "sent": optional(time.replace(microsecond=0) + timedelta(milliseconds=rng.choice([0, 0, 500, -1500]))),
            "seen": micros * 1000 + rng.choice([0, 0, 1, 500]),
            "price": optional(Decimal(rng.randrange(9950, 10050)).scaleb(-2), 0.1),
            "fee": optional(Decimal(rng.choice(["0.1", "0.25", "64000.12", "-0.000000000000000001", "100.10", "0"]))),
            "size": optional(rng.randrange(-5, 40)),
            "lot": optional(rng.choice([1, 100, 5_000_000, -3])),
            # Sums of quarters are exact in any order.
            "ratio": optional(rng.randrange(-8, 40) / 4),
            "mid": optional(mid, 0.3),
            "buy": optional(rng.random() < 0.5),
            "info": optional(f'{{"n":{rng.randrange(-9, 9)},"px":"{mid}","legs":[{{"q":{rng.randrange(-8, 8) / 4}}},null]}}'),
            "bid": optional(Decimal(rng.randrange(19900, 20100) * 50).scaleb(-4)),
        }
        result.append({"litelink_offset": offset} | {name: row[name] for name in COLUMNS[stream]})
    return result


def schema(stream: str) -> dict:
    return {name: declared for name, (declared, _) in COLUMNS[stream].items()}


def published(row: dict) -> dict:
    """The JSON form of a row."""
    def encode(name, value):
        if isinstance(value, datetime):
            return round(value.timestamp() * 1000) if name == "sent" else value.isoformat()
        return f"{value:f}" if isinstance(value, Decimal) else value

    return {name: encode(name, value) for name, value in row.items() if name != "litelink_offset"}


def model(stream: str, stored: list[dict]) -> pa.Table:
    types = {"litelink_offset": pa.int64()} | {name: kind for name, (_, kind) in COLUMNS[stream].items()}
    return pa.Table.from_pylist(stored, pa.schema(types))

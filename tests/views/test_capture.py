"""A raw exchange capture becomes typed trades, and then bars, through two chained views."""

import json
import os
import random
from datetime import timedelta
from pathlib import Path

import duckdb
import pyarrow as pa

from support.settings import seed
from views.market import assert_same_rows
from views.view_api import START, ViewBroker

TYPED = """SELECT CAST(entry->>'time' AS TIMESTAMPTZ) AS time, entry->>'product_id' AS product,
    CAST(entry->>'price' AS DECIMAL(18, 8)) AS price, CAST(entry->>'size' AS DECIMAL(18, 8)) AS size FROM raw WHERE entry->>'type' = 'match'"""
BARS = """SELECT date_bin('1 second', time) AS time, product, first(price) AS open, max(price) AS high, min(price) AS low,
    last(price) AS close, sum(size) AS volume FROM matches GROUP BY 1, 2"""
LEVELS = """SELECT entry->>'product_id' AS product, json_get_str(change, 0) AS side, json_get_float(change, 1) AS price
    FROM (SELECT entry, unnest(json_items(entry->'changes')) AS change FROM raw)"""


def messages(rng: random.Random) -> list[str]:
    """The messages of the recording at $COINBASE_CAPTURE, whose lines are `SECONDS: JSON`, or else similar ones."""
    if path := os.environ.get("COINBASE_CAPTURE"):
        return [line.partition(": ")[2] for line in Path(path).read_text().splitlines() if line[:1].isdigit()]
    result = []
    for number in range(3000):
        time = (START + timedelta(milliseconds=number * 10 - rng.randrange(30))).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        # The second product stops trading early.
        common = {"product_id": rng.choice(["SKL-USD", "YFI-BTC"] if number < 1000 else ["SKL-USD"]), "time": time}
        price, size = f"{rng.uniform(0.00001, 2):.8f}", str(rng.randrange(1, 1000))
        match = {"type": "match", "price": price, "size": size}
        update = {"type": "l2update", "changes": [[rng.choice(["buy", "sell"]), price, size] for _ in range(rng.randrange(3))]}
        result.append(json.dumps(rng.choice([match, update, update, {"type": "ticker", "price": "none"}]) | common))
    return result


def test_chained_views_equal_duckdb_on_the_capture():
    lines = messages(random.Random(seed()))
    database = duckdb.connect()
    database.register("raw", pa.table({"number": range(len(lines)), "entry": lines}))
    database.execute("""CREATE TABLE matches AS SELECT number, (entry->>'time')::TIMESTAMP AS time, entry->>'product_id' AS product,
        (entry->>'price')::DECIMAL(18, 8) AS price, (entry->>'size')::DECIMAL(18, 8) AS size FROM raw WHERE (entry->>'type') = 'match'""")
    expected = {
        "matches": "SELECT * EXCLUDE (number) FROM matches",
        "bars": """SELECT date_trunc('second', time), product, first(price ORDER BY number), max(price), min(price), last(price ORDER BY number),
            sum(size) FROM matches GROUP BY 1, 2""",
        "levels": """SELECT entry->>'product_id' AS product, change->>0 AS side, (change->>1)::DOUBLE AS price
            FROM (SELECT entry, unnest(json_extract(entry, '$.changes[*]')) AS change FROM raw)""",
    }
    with ViewBroker(lake="") as broker:
        broker.output("create", "raw")
        for name, sql in [("matches", TYPED), ("bars", BARS), ("levels", LEVELS)]:
            broker.output("create", name, "--as", sql)
        broker.output("publish", f"ws://127.0.0.1:{broker.port}/raw", given="\n".join(lines).encode())
        for name, oracle in expected.items():
            broker.settled(name)
            assert_same_rows(broker.result(name), pa.table(database.sql(oracle)), name)

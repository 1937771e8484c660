"""As-of joins, windows and bars over more rows than fit the memory limit, compared with Polars."""

import numpy as np
import polars as pl
import pyarrow as pa
import pytest

from sql.sql_broker import NO_SEALING, SqlBroker
from support.settings import size

ROWS = size("SQL_SERIES_ROWS", short=400_000, full=20_000_000)
#: The short run has too little memory for either side as a whole.
MEMORY_MIB = size("SQL_SERIES_MEMORY_MIB", short=48, full=256)
SCHEMA = {"time": {"type": "integer", "format": "epoch-us"}, "symbol": {"type": "string"}, "id": {"type": "integer"},
          "note": {"type": "string"}}
START_US = 1_750_000_000_000_000
JOIN = "FROM trades t ASOF JOIN {} q MATCH_CONDITION (t.time {} q.time) ON t.symbol = q.symbol"

pytestmark = pytest.mark.timeout(ROWS // 1000)


def ticks(seed: int) -> pl.DataFrame:
    """Rows with ties and jitter. One symbol is rare, and a few rows are very late."""
    rng = np.random.default_rng(seed)
    time = START_US + (np.arange(ROWS) + rng.integers(-20, 20, ROWS)) // 4 * 4000
    symbol = np.where(rng.random(ROWS) < 1e-4, 200, rng.integers(0, 200, ROWS))
    time[rng.integers(ROWS // 2, ROWS, 3)] = START_US + 8000
    frame = pl.DataFrame({"time": time, "symbol": symbol, "id": np.arange(ROWS)})
    return frame.with_columns(symbol=pl.format("S{}", "symbol"), note=pl.format("a note that is too long for a view {}", pl.col("id") % 7))


@pytest.fixture(scope="module")
def market():
    frames = {"trades": ticks(1), "quotes": ticks(2)}
    frames["shuffled"] = frames["quotes"].sample(min(ROWS, 1_000_000), shuffle=True, seed=3)
    broker = SqlBroker(NO_SEALING, head=f'query = {{ max_memory_bytes = "{MEMORY_MIB}MiB", timeout_s = 3600 }}')
    for name, frame in frames.items():
        frame.write_parquet(broker.home / "rows.parquet")
        broker.output("create", name, "--schema", broker.schema_file(SCHEMA, list(SCHEMA)))
        broker.output("ingest", name, "rows.parquet")
    with broker:
        yield broker, frames


def query(broker: SqlBroker, sql: str) -> pl.DataFrame:
    answer = broker.query(sql, format="arrow")
    assert answer.status == 200, answer.body
    return pl.from_arrow(pa.ipc.open_stream(answer.body).read_all())


def by_time(frame: pl.DataFrame) -> pl.DataFrame:
    return frame.sort("time", maintain_order=True)


@pytest.mark.filterwarnings("ignore:Sortedness")
@pytest.mark.parametrize(("right", "operator"), [("quotes", ">="), ("quotes", "<"), ("shuffled", ">=")])
def test_each_trade_gets_the_quote_that_polars_finds(market, right, operator):
    broker, frames = market
    found = query(broker, f"SELECT t.id, q.id AS quote, length(t.note || q.note) AS width {JOIN.format(right, operator)}").sort("id")
    quotes = by_time(frames[right]).select("time", "symbol", quote="id")
    strategy = "backward" if ">" in operator else "forward"
    joined = by_time(frames["trades"]).join_asof(quotes, on="time", by="symbol", strategy=strategy, allow_exact_matches="=" in operator)
    assert found["quote"].equals(joined.sort("id")["quote"])
    assert found["width"].is_null().equals(found["quote"].is_null())


def test_two_sides_that_were_loaded_symbol_by_symbol_are_joined():
    rows = size("SQL_SERIES_UNORDERED_ROWS", short=450_000, full=5_000_000)
    broker = SqlBroker(NO_SEALING, head=f'query = {{ max_memory_bytes = "{256 if rows > 1_000_000 else 24}MiB", timeout_s = 3600 }}')
    ids = np.arange(rows)
    frame = pl.DataFrame({"time": START_US + ids % (rows // 10) * 1000, "symbol": ids // (rows // 10), "id": ids, "note": ""})
    frame.with_columns(symbol=pl.format("S{}", "symbol")).write_parquet(broker.home / "rows.parquet")
    broker.output("create", "trades", "--schema", broker.schema_file(SCHEMA, list(SCHEMA)))
    broker.output("ingest", "trades", "rows.parquet")
    with broker:
        assert broker.rows(f"SELECT count(*) FILTER (WHERE q.id = t.id - 1), count(q.id) {JOIN.format('trades', '>')}") == [[rows - 10] * 2]


def test_a_join_of_streams_needs_no_sort(market):
    plan = market[0].rows(f"EXPLAIN SELECT t.id, q.id {JOIN.format('quotes', '>=')}")[-1][1]
    assert "SortExec" not in plan and plan.count("order=time") == 2


@pytest.mark.parametrize("key", ["symbol", pytest.param("id % 150000", marks=pytest.mark.extended)])
def test_a_window_has_the_same_rows_whether_or_not_its_keys_fit(market, key):
    broker, frames = market
    window = f"OVER (PARTITION BY {key} ORDER BY time ROWS 2 PRECEDING)"
    calls = f"lag(id) {window} AS before, sum(id) {window} AS total, stddev(id) {window} AS spread"
    found = query(broker, f"SELECT id, {calls} FROM trades WHERE id < 1000000").sort("id")
    rows = by_time(frames["trades"].head(1_000_000)).with_columns(key=pl.sql_expr(key))
    expected = rows.select("id", before=pl.col("id").shift().over("key"), total=pl.col("id").rolling_sum(3, min_samples=1).over("key"))
    assert found.drop("spread").equals(expected.sort("id"))


#: The second key becomes too wide for the memory limit after the first minute.
@pytest.mark.parametrize("key", ["symbol", "CASE WHEN id < 70000 THEN symbol ELSE id || repeat(note, 8) END"])
@pytest.mark.parametrize("seconds", [1, 60])
def test_bars_have_the_same_rows_whether_or_not_their_keys_fit(market, key, seconds):
    broker, frames = market
    bars = f"""SELECT time_bucket('{seconds} seconds', time) AS bar, {key} AS key, first(id, time) AS open, last(id, time) AS close,
               count(*) AS n FROM trades WHERE id < 400000 GROUP BY 1, 2 ORDER BY 1, 2"""
    assert "KeyedAggregateExec" in broker.rows(f"EXPLAIN {bars}")[-1][1]
    rows = by_time(frames["trades"].head(400_000)).with_columns(bar=pl.col("time") // (seconds * 1_000_000))
    if key != "symbol":
        rows = rows.with_columns(symbol=pl.when(pl.col("id") < 70_000).then("symbol").otherwise(pl.concat_str("id", *["note"] * 8)))
    expected = rows.group_by("bar", key="symbol").agg(open=pl.col("id").first(), close=pl.col("id").last(), n=pl.len().cast(pl.Int64))
    assert query(broker, bars).drop("bar").equals(expected.sort("bar", "key").drop("bar"))


@pytest.mark.parametrize("stream", ["quotes", "shuffled"])
def test_rows_come_in_the_order_of_time_and_offset(market, stream):
    broker, frames = market
    assert query(broker, f"SELECT id FROM {stream} ORDER BY time DESC")["id"].equals(by_time(frames[stream])["id"].reverse())

"""`create --from` and `schema --source`, and the default output of pandas and Polars."""

import gzip
import json
import random
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

import duckdb
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet
import pytest

from ingest.loader import DATE_TIME, INTEGER, NUMBER, STRING, decimal, nullable

AT = datetime(2021, 1, 8, 0, 0, 0, 123_000, UTC)
COLUMNS = {
    "at": [AT, None, AT.replace(microsecond=0)],
    "naive": [AT.replace(tzinfo=None)] * 3,
    "count": [1, None, 3],
    "px": [1e-7, float("nan"), 2.5],
    "flag": [True, False, None],
    "side": ["buy", "sell", "buy"],
    "note": ['a,"b"\nc', None, "é"],
    "size": [Decimal("1.10"), Decimal("0.00000001"), None],
    "empty": [None] * 3,
}
EXPECTED = COLUMNS | {"naive": [AT] * 3, "px": [1e-7, None, 2.5]}


def pandas_frame() -> pd.DataFrame:
    # An index that is not a range is written to Parquet and Feather too.
    return pd.DataFrame(COLUMNS, index=[4, 5, 9]).astype({"side": "category", "at": "datetime64[ns, UTC]"})


def polars_frame() -> pl.DataFrame:
    return pl.DataFrame(COLUMNS).cast({"side": pl.Categorical})


WRITERS = {
    "pandas.csv": lambda path: pandas_frame().to_csv(path),
    "pandas.parquet": lambda path: pandas_frame().to_parquet(path),
    "pandas.feather": lambda path: pandas_frame().to_feather(path),
    "pandas.ndjson": lambda path: pandas_frame().to_json(path, orient="records", lines=True, date_format="iso"),
    "polars.csv": lambda path: polars_frame().write_csv(path),
    "polars.parquet": lambda path: polars_frame().write_parquet(path),
    "polars.arrow": lambda path: polars_frame().write_ipc(path),
    "polars.arrows": lambda path: polars_frame().write_ipc_stream(path),
    "polars.ndjson": lambda path: polars_frame().write_ndjson(path),
}


@pytest.mark.filterwarnings("ignore:The default formatting of datetime")
def test_dataframes_load_into_a_declared_schema(loader):
    specs = [DATE_TIME, DATE_TIME, INTEGER, NUMBER, {"type": "boolean"}, STRING, STRING, decimal(18, 8), INTEGER]
    loader.create(**dict(zip(COLUMNS, map(nullable, specs))))
    for name, write in WRITERS.items():
        write(loader.home / name)
    loader.ingest(*WRITERS)
    pandas_frame().to_json(loader.home / "epoch.json", orient="records", lines=True)
    loader.ingest("epoch.json", "--epoch-unit", "ms")
    assert loader.columns() == {name: values * (len(WRITERS) + 1) for name, values in EXPECTED.items()}


@pytest.mark.parametrize("name", WRITERS)
def test_dataframes_load_into_their_inferred_schema(offline, name):
    WRITERS[name](offline.home / name)
    offline.run("create", "s", "--from", name)
    offline.ingest(name)
    assert offline.columns() == EXPECTED | ({"size": [1.1, 1e-8, None]} if name.endswith(".csv") else {})


def test_polars_csv_distinguishes_empty_strings_from_nulls(offline):
    offline.create(id=INTEGER, note=nullable(STRING))
    columns = {"id": [1, 2, 3], "note": ["", None, "NaN"]}
    offline.ingest(offline.write("a.csv", pl.DataFrame(columns).write_csv()))
    assert offline.columns() == columns


@pytest.mark.parametrize("method", ["to_csv", "to_parquet"])
def test_unnamed_index_with_data_is_never_dropped(offline, method):
    getattr(pd.DataFrame({"px": [1.5]}, index=[AT]), method)(offline.home / "a")
    offline.run("create", "other", "--from", offline.write("b.csv", "px\n1.5\n"))
    assert "unnamed index" in offline.run("ingest", "other", "a", fails=True)[1]
    offline.run("create", "s", "--from", "a")
    offline.ingest("a")
    assert offline.columns() == {"index": [AT], "px": [1.5]}


def test_text_types_are_inferred_from_all_rows(offline):
    cells = {
        "int64": ("1", "-2"),
        "double": ("1", "2.5"),
        "boolean": ("True", "false"),
        "date-time": ("2021-01-08 00:00:00+00:00", "2021-01-08T00:00:00.123456Z"),
        "epoch-ns": ("2021-01-08 00:00:00+00:00", "2021-01-08T00:00:00.123456789Z"),
        "decimal(24,0)": ("1", "18446744073709551615"),
        "decimal(29,9)": ("0.5", "9007199254740993"),
        "decimal(38,22)": ("1", "1.000000000000000001"),
        "string": ("7", "007"),
    }
    first, last = (";".join(row) + "\n" for row in zip(*cells.values()))
    file = offline.write("a.gz", gzip.compress((";".join(cells) + "\n" + first * 20_000 + last).encode()))
    assert offline.infer(file, "--delimiter", ";") == {name: name for name in cells}
    offline.run("create", "s", "--from", file, "--delimiter", ";")
    assert offline.ingest(file) == ""
    at = datetime(2021, 1, 8, 0, 0, 0, 123456, UTC)
    decimals = [Decimal(cell) for name, (_, cell) in cells.items() if name.startswith("decimal")]
    assert list(offline.table()[-1:].to_pylist()[0].values()) == [-2, 2.5, False, at, 1610064000123456789, *decimals, "007"]


def test_json_is_data_or_a_schema(offline):
    rows = [{"px": "0.50", "id": "12", "book": {"bids": [[1, 2.5]]}}, {"px": "10.125", "book": {"at": "2021-01-08T00:00:00Z"}, "n": 1}]
    file = offline.write("a.json", "".join(json.dumps(row) + "\n" for row in rows))
    types = {"px": "decimal(27,9)", "id": "string", "book": "object", "n": "int64"}
    assert offline.infer(file) == types
    assert offline.infer("-", given=b'{"type":"trade"}') == {"type": "string"}
    schema = offline.run("schema", "--source", file)[0]
    for text in (schema, json.dumps(json.loads(schema), indent=2)):
        assert offline.infer("/dev/stdin", given=text.encode()) == types
    assert "declared as a decimal" in offline.run("create", "s", "--from", file)[1]
    offline.ingest(file)
    assert offline.columns()["book"] == [{"bids": [[1, 2.5]], "at": None}, {"bids": None, "at": datetime(2021, 1, 8, tzinfo=UTC)}]
    error = offline.run("schema", "--source", offline.write("b.ndjson", '{"a":1}\n{"a":"x"}\n'), fails=True)[1]
    assert 'row 2 of b.ndjson is invalid: column "a" has values of different types (value: "x")' in error


def test_inference_needs_a_header_or_the_flag(offline):
    assert "--no-header" in offline.run("create", "s", "--from", offline.write("a.csv", "ABC,1.5\n"), fails=True)[1]
    assert offline.infer("a.csv", "--no-header") == {"column_1": "string", "column_2": "double"}


def test_arrow_types_survive(offline):
    table = pa.table({
        "nanos": pa.array([1, None], pa.timestamp("ns", "UTC")),
        "huge": pa.array([1, 2**64 - 1], pa.uint64()),
        "small": pa.array([1, -1], pa.int8()),
        "day": [date(2021, 1, 8), None],
        "delay": [timedelta(milliseconds=1500), None],
        "raw": pa.array([b"ab", None], pa.binary(2)),
        "tags": pa.array([[("a", AT)], None], pa.map_(pa.string(), pa.timestamp("ms", "UTC"))),
        "levels": [[{"px": Decimal("1.5")}], []],
    })  # fmt: skip
    pyarrow.parquet.write_table(table, offline.home / "a.parquet")
    offline.run("create", "s", "--from", "a.parquet")
    offline.ingest("a.parquet")
    assert offline.columns() == table.drop_columns("nanos").to_pydict() | {"nanos": [1, None], "delay": ["PT1.5S", None]}


def test_one_second_bars_equal_those_of_the_original_file(loader):
    generator, count = random.Random(1), 2_000
    trades = pd.DataFrame({
        "timestamp": pd.to_datetime(sorted(generator.sample(range(60_000), count)), unit="ms", origin="2021-01-08", utc=True).as_unit("ms"),
        "trade_id": range(count),
        "price": [round(generator.uniform(39_000, 40_000), 2) for _ in range(count)],
        "quantity": [generator.randrange(1, 1000) / 1024 for _ in range(count)],
        "buyer_maker": [generator.choice(["True", "False"]) for _ in range(count)],
    })  # fmt: skip
    trades.to_parquet(loader.home / "trades.parquet")
    loader.run("create", "s", "--from", "trades.parquet")
    assert loader.ingest("trades.parquet") == ""
    bars = """SELECT epoch_ms(timestamp) // 1000, arg_min(price, trade_id), max(price), min(price), arg_max(price, trade_id), sum(quantity)
              FROM {} GROUP BY 1 ORDER BY 1"""
    with duckdb.connect() as database:
        database.register("loaded", loader.table())
        expected = database.sql(bars.format(f"'{loader.home}/trades.parquet'")).fetchall()
        assert len(expected) == 60 and database.sql(bars.format("loaded")).fetchall() == expected

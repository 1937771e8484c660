"""Generated queries give the answers of DuckDB, and the same answers without the optimizer and without pruning."""

import math
import os
import random
from decimal import Decimal
from itertools import islice

import duckdb
import pyarrow as pa
import pytest

from sql import market
from sql.grammar import Grammar, spell
from sql.sql_broker import NO_SEALING, SqlBroker
from sql.time_series import TimeSeriesGrammar
from support.settings import size

QUERIES = size("SQL_GENERATED_QUERIES", short=150, full=10_000)
SEED = int(os.environ.get("SEED") or 0)
#: The rows of each stream are in this many files, and as many again as one file has are in the journal.
FILES = 4
ROWS = {"trades": 400, "quotes": 120}
#: The files of `trades` are not in offset order.
OPTIONS = {"trades": ["--sort-by", "symbol"], "quotes": []}


def load(broker: SqlBroker, oracle: duckdb.DuckDBPyConnection, rng: random.Random) -> None:
    for stream, count in ROWS.items():
        rows = market.rows(rng, stream, count)
        broker.output("create", stream, "--schema", broker.schema_file(market.schema(stream), []), *OPTIONS[stream])
        part = count // (FILES + 1)
        for start in range(0, count, part):
            if start:
                broker.output("flush", stream)
            broker.insert([market.published(row) for row in rows[start:start + part]], stream)
        oracle.from_arrow(market.model(stream, rows)).create(stream)


def values(table: pa.Table) -> list[tuple]:
    """The rows of a result, with timestamps in nanoseconds."""
    def plain(column):
        return column.cast(pa.timestamp("ns", column.type.tz)).cast(pa.int64()) if pa.types.is_timestamp(column.type) else column

    return list(zip(*(plain(column).to_pylist() for column in table.columns), strict=True))


def is_same(left, right) -> bool:
    """Floats must be close, and all other values equal."""
    if isinstance(left, tuple | list) and isinstance(right, tuple | list):
        return len(left) == len(right) and all(map(is_same, left, right))
    if left is not None and right is not None and float in {type(left), type(right)}:
        return math.isclose(left, right, rel_tol=1e-9, abs_tol=1e-9)
    return left == right


def sort_key(row: tuple) -> list:
    def rank(value):
        if isinstance(value, int | float | Decimal):
            return 1, float(f"{float(value):.9g}") + 0.0 if abs(value) > 1e-9 else 0.0, ""
        return (0, 0, "") if value is None else (2, 0, str(value))

    return [*map(rank, row), *(value if isinstance(value, int | float | Decimal) else 0 for value in row)]


def difference(found: list[tuple], expected: list[tuple], *, is_ordered: bool) -> str | None:
    if not is_ordered:
        found, expected = sorted(found, key=sort_key), sorted(expected, key=sort_key)
    if len(found) != len(expected):
        return f"{len(found)} rows, expected {len(expected)}"
    return next((f"{ours}, expected {theirs}" for ours, theirs in zip(found, expected, strict=True) if not is_same(ours, theirs)), None)


def general_queries(rng: random.Random):
    """Yields a query, its spelling for DuckDB, and whether the order of its rows is determined."""
    grammar = Grammar(rng)
    while True:
        text, is_ordered = grammar.query()
        yield spell(text, for_duckdb=False), spell(text, for_duckdb=True), is_ordered


def time_series_queries(rng: random.Random):
    grammar = TimeSeriesGrammar(rng)
    while True:
        yield *grammar.query(), False


@pytest.mark.timeout(QUERIES * 2)
@pytest.mark.parametrize("threads", [1, 2])
@pytest.mark.parametrize("queries", [general_queries, time_series_queries])
def test_generated_queries_have_the_right_answer(queries, threads):
    rng = random.Random(SEED + threads)
    faults, compared = [], 0
    # A query has one partition for each background core.
    cores = ",".join(map(str, rng.sample(sorted(os.sched_getaffinity(0)), min(threads, len(os.sched_getaffinity(0))))))
    with SqlBroker(NO_SEALING, head=f'background_cores = "{cores}"') as broker, duckdb.connect(config={"threads": 1}) as oracle:
        oracle.sql("SET TimeZone = 'UTC'")
        load(broker, oracle, rng)
        for ours, theirs, is_ordered in islice(queries(rng), QUERIES):
            try:
                expected = values(oracle.sql(theirs).to_arrow_table())
            except (duckdb.OutOfRangeException, duckdb.ConversionException):
                # DuckDB computes with decimals and literals in narrower types.
                continue
            compared += 1
            for hint in ("", "/*+ unoptimized */ "):
                sql = hint + ours
                answer = broker.query(sql, format="arrow")
                fault = answer.body[:400]
                if answer.status == 200:
                    fault = difference(values(pa.ipc.open_stream(answer.body).read_all()), expected, is_ordered=is_ordered)
                if fault:
                    faults.append(f"{sql}\n    {fault}")
                    break
    print(f"{compared} queries compared", *faults, sep="\n")
    assert not faults, faults[0]
    assert compared > QUERIES * 0.9


def test_comparison_notices_a_difference():
    assert difference([(1, 2.0), (None, 0.1)], [(None, Decimal("0.1")), (1, 2)], is_ordered=False) is None
    for other in ([(2,), (1,)], [(1,)], [(1,), (None,)], [(1,), (2.00001,)], [(1,), (Decimal("2.000000000000001"),)]):
        assert difference([(1,), (2,)], other, is_ordered=True)

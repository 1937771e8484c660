"""Values and COPY output are those of a real PostgreSQL, byte for byte, and parameters of every type arrive unchanged."""

from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal

import psycopg
import pytest

from postgres.pg_broker import PgBroker
from support.postgres import running_postgres

VALUES = [
    "true", "NULL::bigint", "'-32768'::smallint", "'7'::int", "'-9223372036854775808'::bigint", "'0.1'::real", "'-2.5'::float8", "'3'::float8",
    "'Infinity'::float8", "'NaN'::float8", "'é \"\\'::text", "''::text", "DATE '2025-03-04'", "DATE '0999-12-31'", "TIME '09:30:00.25'",
    *(f"'{number}'::numeric(30,{scale})" for number, scale in [("0", 0), ("0", 3), ("-0.00001", 5), ("10000", 0), ("12345678.9", 9), ("0.1", 1)]),
    "'1234567890123456789012.5'::numeric(50,20)", "TIMESTAMP '1969-12-31 23:59:59.999999'", "TIMESTAMPTZ '2025-03-04 09:30:00+01:00'",
    "INTERVAL '14 months 1 day 3.5 seconds'", "INTERVAL '-2 days 5 hours'", "INTERVAL '0 seconds'", "INTERVAL '-1 month'",
    "TIMESTAMP '2025-03-04 00:00:00' - TIMESTAMP '2025-03-06 01:00:00.5'", "'ab'::bytea",
    "ARRAY['1'::bigint, NULL]", "ARRAY['a b', '', 'null', 'q\"\\', NULL]", "ARRAY['1.50'::numeric(4,2)]", "ARRAY[TIMESTAMP '2025-03-04 00:00:00']",
]


@pytest.fixture(scope="module")
def connections():
    with (PgBroker() as broker, running_postgres() as server, broker.connect() as ours,
          psycopg.connect(server.url(), autocommit=True, options="-c TimeZone=UTC") as theirs):
        yield ours, theirs


@pytest.mark.parametrize("is_binary", [False, True])
def test_values_have_the_type_and_the_bytes_of_postgresql(connections, is_binary):
    def raw(connection, value):
        result = connection.pgconn.exec_params(f"SELECT {value}".encode(), [], result_format=int(is_binary))
        assert result.ntuples == 1, (value, result.error_message)
        return result.ftype(0), result.get_value(0, 0)

    ours, theirs = ({value: raw(connection, value) for value in VALUES} for connection in connections)
    assert ours == theirs


@pytest.mark.parametrize("options", ["", "(FORMAT csv, HEADER)", "WITH CSV HEADER DELIMITER ';' NULL 'none'", "(FORMAT binary)", "(HEADER false)"])
@pytest.mark.parametrize("condition", ["true", "false"])
def test_copy_has_the_bytes_of_postgresql(connections, options, condition):
    values = [*VALUES, "E'a\\tb\\nc;,'::text", "'none'::text"]
    query = f"SELECT {', '.join(f'{value} AS c{index}' for index, value in enumerate(values))} FROM (VALUES (1), (2)) AS two (n) WHERE {condition}"

    def copied(connection):
        with connection.cursor().copy(f"COPY ({query}) TO STDOUT {options}") as copy:
            return [bytes(message) for message in copy]

    assert copied(connections[0]) == copied(connections[1])


@pytest.mark.parametrize("placeholder", ["%t", "%b"])
def test_parameters_come_back_unchanged(connections, placeholder):
    for value in [
        True, -7, 2**40, 10**25, 0.1, 1e300, float("-inf"), Decimal("-12345.00000001"), Decimal("0.000"), "it's é", b"\0\xff", date(2025, 3, 4),
        time(9, 30, 0, 5), datetime(2025, 3, 4, 9, 30, 0, 1), datetime(1900, 1, 1, tzinfo=UTC), timedelta(days=-2, microseconds=5),
        [1, None, 3], [Decimal("1.5")], [date(2025, 3, 4)], None,
    ]:
        assert connections[0].execute(f"SELECT {placeholder}", [value]).fetchone() == (value,)


@pytest.mark.parametrize("is_binary", [False, True])
def test_columns_of_a_stream_keep_their_types(connections, is_binary):
    cursor = connections[0].execute("SELECT time, price, ratio, tags, book, [[size]] FROM trades LIMIT 1", binary=is_binary)
    assert cursor.fetchone() == (datetime(2025, 3, 4, 9, 30, 0, 1, UTC), Decimal("10.1000"), 0.5, ["a b", "c"], {"depth": 3}, [[100]])
    assert (cursor.description[1].precision, cursor.description[1].scale) == (18, 4)

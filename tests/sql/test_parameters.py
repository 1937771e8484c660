"""Bound parameters over HTTP and on the command line, and queries in a URL."""

from urllib.parse import urlencode

import pandas as pd
import pytest

from sql.sql_broker import SqlBroker

HOSTILE = "x' OR '1'='1"


@pytest.fixture(scope="module")
def broker():
    with SqlBroker() as broker:
        broker.insert([{"id": 1, "note": HOSTILE}, {"id": 2, "note": "007"}, {"id": 3, "note": None}])
        yield broker


@pytest.mark.parametrize(("sql", "parameters", "expected"), [
    ("SELECT id FROM t WHERE note = $1", [HOSTILE], [[1]]),
    ("SELECT id FROM t WHERE note = $1", ["007"], [[2]]),
    ("SELECT id * $1 FROM t WHERE id > $2 ORDER BY id LIMIT $1", ["2", "1"], [[4], [6]]),
    ("SELECT id FROM t WHERE id = ANY($1) ORDER BY 1", [[1, 3]], [[1], [3]]),
    ("SELECT count(*) FROM t WHERE streamcast_ts > now() - $1::interval AND note IS DISTINCT FROM $2", ["1 hour", None], [[2]]),
    ("SELECT count(*) FROM t WHERE streamcast_ts BETWEEN $1 AND $2", ["2020-01-01 09:30", "2500-01-01"], [[3]]),
    ("SELECT $1 + $2, $3, $4", [0.1, 0.2, True, -5], [["0.3", True, -5]]),
    ("SELECT $1", [{"type": "numeric", "value": "12345678901234567890.123456789"}], [["12345678901234567890.123456789"]]),
    ("SELECT time_bucket($1, $2)", ["5 minutes", {"type": "timestamptz", "value": "2025-03-04T09:34:00+01:00"}], [["2025-03-04T08:30:00.000000Z"]]),
    ("SELECT time_bucket($1, TIMESTAMPTZ '2025-03-04 16:00:00Z', $2)", ["1 day", "Asia/Tokyo"], [["2025-03-04T15:00:00.000000Z"]]),
    ("SELECT count(q.id) FROM t ASOF JOIN t q MATCH_CONDITION (t.streamcast_ts - $1 >= q.streamcast_ts)", ["1 hour"], [[0]]),
    ("SELECT count(q.id) FROM t ASOF JOIN t q MATCH_CONDITION (t.streamcast_ts >= q.streamcast_ts AND t.streamcast_ts - q.streamcast_ts <= $1)",
     ["1 second"], [[3]]),
    ("SELECT sum(id) OVER (ORDER BY id ROWS $1 PRECEDING), count(*) OVER w FROM t "
     "WINDOW w AS (ORDER BY streamcast_ts RANGE $2::interval PRECEDING) ORDER BY id DESC LIMIT 1", ["1", "1 hour"], [[5, 3]]),
    ("SELECT percentile_cont($1) WITHIN GROUP (ORDER BY id) FROM t", ["0.75"], [[2.5]]),
    ("SELECT substr($1, $2), lag(id, $2) OVER (ORDER BY id) FROM t ORDER BY id DESC LIMIT 1", ["abc", "2"], [["bc", 1]]),
])
def test_values_take_the_type_of_their_place(broker, sql, parameters, expected):
    assert broker.rows(sql, parameters=parameters) == expected


@pytest.mark.parametrize(("sql", "parameters", "message"), [
    ("SELECT $1", [], "has 1 parameters, and 0 values"),
    ("SELECT 1", [1], "has 0 parameters, and 1 values"),
    ("SELECT ?", [1], "write $1"),
    ("SELECT $0", [1], "write $1"),
    ("SELECT id * $1 FROM t", ["1; DROP"], "is not a number"),
    ("SELECT $1", [{"type": "int8) FROM t --", "value": "1"}], "an object must be like"),
    ("SELECT " + ", ".join(["$1"] * 20), ["x" * 100_000], "the parameters have more than"),
])
def test_wrong_values_are_refused(broker, sql, parameters, message):
    answer = broker.query(sql, parameters=parameters)
    assert answer.code == (400, "query_invalid") and message in answer.json["error"]["message"]


def test_a_statement_can_be_described(broker):
    answer = broker.query("SELECT note, id / 0 AS never FROM t WHERE id > $1 AND streamcast_ts < $2", describe=True).json
    assert [tuple(column.values()) for column in answer["columns"]] == [
        ("$1", "BIGINT"), ("$2", "TIMESTAMPTZ"), ("note", "VARCHAR"), ("never", "BIGINT")]
    assert answer["rows"] == []


def test_the_command_binds_parameters(broker):
    output = broker.output("query", "SELECT id + $1 AS n FROM t WHERE note = $2", "--param", "-5", "--param", HOSTILE, "--format", "csv")
    assert output == b"n\n-4\n"


def test_pandas_reads_a_url(broker):
    query = urlencode({"sql": "SELECT id, note FROM t WHERE id + 0 <= $1 ORDER BY id", "param": 1})
    assert pd.read_csv(f"http://127.0.0.1:{broker.port}/v1/query?{query}").to_dict("records") == [{"id": 1, "note": HOSTILE}]
    assert broker.call("GET", f"/v1/query?{query}&format=json").json["rows"] == [[1, HOSTILE]]
    assert len(pd.read_csv(f"http://127.0.0.1:{broker.port}/v1/query?sql=SELECT+note+FROM+t")) == 3


@pytest.mark.parametrize(("query", "headers"), [
    ("", {}), ("sql=SELECT+1&sql=SELECT+2", {}), ("sql=SELECT+1&2", {}), ("sql=SELECT+1&asOfOffset=x", {}),
    ("sql=SELECT+1", {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Dest": "image"}),
])
def test_a_wrong_url_is_refused(broker, query, headers):
    assert broker.call("GET", f"/v1/query?{query}", None, headers).status in {400, 403}

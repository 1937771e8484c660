"""The sources, formats and errors of `query` and `POST /v1/query`."""

import http.client
import io
import json
import socket
import time
from datetime import UTC, datetime

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from sql.sql_broker import NO_SEALING, SqlBroker

SQL = "SELECT id, note FROM t WHERE id < 2 ORDER BY id"
ROWS = [{"id": 0, "note": "a,b"}, {"id": 1, "note": None}]
#: Fails only after megabytes of output.
FAILS_LATE = "SELECT 1 / (500000 - value) AS quotient, value FROM generate_series(1, 600000)"


@pytest.fixture(scope="module")
def broker():
    with SqlBroker(NO_SEALING) as broker:
        broker.insert(ROWS)
        yield broker


def test_formats(broker):
    checks = {
        "json": lambda body: json.loads(body) == {
            "columns": [{"name": "id", "type": "BIGINT"}, {"name": "note", "type": "VARCHAR"}], "rows": [[0, "a,b"], [1, None]]},
        "ndjson": lambda body: [json.loads(line) for line in body.splitlines()] == ROWS,
        "csv": lambda body: body == b'id,note\n0,"a,b"\n1,\n',
        "table": lambda body: ["0", "a,b"] in [line.replace("|", " ").split() for line in body.decode().splitlines()],
        "arrow": lambda body: pa.ipc.open_stream(body).read_all().to_pylist() == ROWS,
        "parquet": lambda body: pq.read_table(io.BytesIO(body)).to_pylist() == ROWS,
    }
    for name, check in checks.items():
        answer = broker.query(SQL, format=name)
        assert check(answer.body), (name, answer.body)
        assert broker.query(SQL, {"Accept": f"image/png, {answer.headers['Content-Type']};q=0.9"}).body == answer.body, name
        assert broker.output("query", SQL, "--format", name) == answer.body, name
        assert broker.output("query", "--output", f"result.{name}", given=SQL.encode()) == b""
        assert (broker.home / f"result.{name}").read_bytes() == answer.body, name
    assert checks["json"](broker.query(SQL).body) and checks["table"](broker.output("query", SQL))


def test_sources_and_as_of():
    with SqlBroker(NO_SEALING) as broker:
        def ids(*options, **more) -> list[int]:
            return [int(line) for line in broker.output("query", "SELECT id FROM t ORDER BY id", "--format", "csv", *options, **more).split()[1:]]

        broker.insert_ids(range(2))
        broker.output("flush", "t")
        broker.insert_ids(range(2, 3))
        between = datetime.now(UTC).isoformat()
        time.sleep(0.01)
        broker.insert_ids(range(3, 4))
        assert ids() == ids("--url", f"http://127.0.0.1:{broker.port}", located=False) == [0, 1, 2, 3]
        assert ids("--published", f"file://{broker.root}") == [0, 1]
        assert broker.rows("SELECT count(*) FROM t WHERE streamcast_ts > now() - interval '5 minutes'") == [[4]]
        for _ in "running", "killed":
            assert ids() == [0, 1, 2, 3]
            assert (ids("--as-of-offset", "2"), ids("--as-of", between), ids("--as-of", "1h")) == ([0, 1], [0, 1, 2], [])
            broker.kill()


def test_invalid_requests(broker):
    for body in b"SELECT 1", {}, {"sql": SQL, "format": "xml"}, {"sql": SQL, "asOfTime": "soon"}, {"sql": SQL, "limit": 1}:
        assert broker.call("POST", "/v1/query", body).code == (400, "invalid_query_request"), body
    assert broker.call("DELETE", "/v1/query").status == 405
    done = broker.command("query", "SELEC 1")
    assert done.returncode == 2 and b"[query_invalid]" in done.stderr and done.stdout == b""


def test_error_after_the_first_byte_is_never_a_clean_end(broker):
    with broker.open_query(FAILS_LATE, format="csv") as connection:
        response = connection.getresponse()
        with pytest.raises(http.client.IncompleteRead):
            response.read()
    with socket.create_connection(("127.0.0.1", broker.port)) as old_client, pytest.raises(ConnectionResetError):
        body = json.dumps({"sql": FAILS_LATE, "format": "csv"})
        old_client.sendall(f"POST /v1/query HTTP/1.0\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
        while old_client.recv(1 << 20):
            pass
    done = broker.command("query", FAILS_LATE, "--format", "csv")
    assert done.returncode != 0 and b"Divide by zero" in done.stderr and done.stdout and b"error" not in done.stdout, done.stderr
    (broker.home / "kept.csv").write_text("earlier result")
    before = set(broker.home.iterdir())
    assert broker.command("query", FAILS_LATE, "--output", "kept.csv").returncode != 0
    assert (broker.home / "kept.csv").read_text() == "earlier result" and set(broker.home.iterdir()) == before

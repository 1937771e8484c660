"""SQL cannot read a file, write anything, or read a stream without a grant."""

import base64
import http.client
import signal

import pytest

from sql.sql_broker import RUNAWAY, SqlBroker
from support.lake_broker import until

SECRET = '''[[stream]]
name = "secret"
schema = '{"properties":{"hidden_column":{"type":"string"}},"required":["hidden_column"]}'
'''
ORIGIN = "https://app.example"
DESK = {"Authorization": "Basic " + base64.b64encode(b"desk:pw").decode()}


def write_policy(broker: SqlBroker, readable: str) -> None:
    (broker.home / "policy.toml").write_text(
        f'origins = ["{ORIGIN}"]\n[anonymous.grants]\n"data.publish" = "*"\n"stats.read" = "*"\n'
        f'[[principal]]\nname = "desk"\npassword = "{broker.password_hash}"\ngrants = {{ "data.read" = "{readable}" }}\n')


@pytest.fixture(scope="module")
def broker():
    broker = SqlBroker(head='auth.policy = "policy.toml"', stream=SECRET)
    broker.password_hash = broker.output("keys", "password", given=b"pw").decode().strip()
    write_policy(broker, "t")
    with broker:
        broker.insert_ids(range(1000))
        broker.insert([{"hidden_column": "hidden value"}], "secret")
        broker.output("flush", "secret")
        yield broker


def test_every_named_table_needs_a_grant(broker):
    assert broker.rows("SELECT count(*) FROM t", DESK) == [[1000]]
    assert broker.query("SELECT count(*) FROM t").code == (401, "authentication_required")
    for sql in [
        "SELECT * FROM {}", 'SELECT * FROM "{}"', "SELECT * FROM t, {}", "SELECT * FROM {} LIMIT 0",
        "SELECT (SELECT count(*) FROM {}) FROM t", "SELECT * FROM t WHERE EXISTS (SELECT 1 FROM {})",
        "WITH x AS (SELECT * FROM {}) SELECT * FROM x", "WITH t AS (SELECT * FROM {}) SELECT * FROM t",
        "SELECT 1 FROM t UNION ALL SELECT 1 FROM {}", "SELECT id FROM t ORDER BY (SELECT count(*) FROM {})",
        "EXPLAIN SELECT * FROM {}", "EXPLAIN ANALYZE SELECT * FROM {}", "DESCRIBE {}",
    ]:
        denied, absent = broker.query(sql.format("secret"), DESK), broker.query(sql.format("absent"), DESK)
        assert denied.code == (403, "query_forbidden"), (sql, denied.body)
        assert denied.body.replace(b"secret", b"absent") == absent.body, sql


def test_catalog_lists_only_granted_streams(broker):
    assert broker.rows("SHOW TABLES", DESK) == [["t"]]
    for relation in "tables", "columns":
        assert broker.rows(f"SELECT DISTINCT table_name FROM information_schema.{relation}", DESK) == [["t"]]
    for sql in "SELECT * FROM public.{}", "SELECT * FROM datafusion.public.{}", "SHOW COLUMNS FROM {}":
        denied, absent = broker.query(sql.format("secret"), DESK), broker.query(sql.format("absent"), DESK)
        assert denied.status >= 400 and denied.body.replace(b"secret", b"absent") == absent.body, sql
    assert b"secret" in broker.output("query", "SHOW TABLES"), "the data root's owner reads everything"


def test_files_cannot_be_read_or_written(broker):
    [file], target = broker.root.glob("secret/**/data/*/*.parquet"), broker.home / "written.csv"
    for sql in [
        f"SELECT * FROM '{file}'", f'SELECT * FROM "file://{file}"', f"SELECT * FROM read_parquet('{file}')",
        f"CREATE EXTERNAL TABLE t2 STORED AS PARQUET LOCATION '{file}'", f"COPY t TO '{target}'", f"EXPLAIN ANALYZE COPY t TO '{target}'",
        "CREATE TABLE t2 AS SELECT 1", "CREATE VIEW t2 AS SELECT 1", "SELECT * INTO t2 FROM t", "INSERT INTO t (id) VALUES (1)",
        "DELETE FROM t", "DROP TABLE t", "SET datafusion.execution.batch_size = 1", "SELECT 1; SELECT 2",
    ]:
        answer = broker.query(sql, DESK)
        assert 400 <= answer.status < 500 and b"hidden" not in answer.body, (sql, answer.body)
        # Grants are not what stops it.
        done = broker.command("query", sql)
        assert done.returncode != 0 and b"hidden" not in done.stdout, (sql, done)
    assert not target.exists()
    assert broker.rows("SELECT count(*) FROM t", DESK) == [[1000]]


def test_listed_origins_can_query(broker):
    preflight = broker.call("OPTIONS", "/v1/query", headers={"Origin": ORIGIN, "Access-Control-Request-Method": "POST"})
    assert preflight.status == 204
    assert broker.query("SELECT 1", DESK | {"Origin": ORIGIN}).headers["Access-Control-Allow-Origin"] == ORIGIN
    assert broker.query("SELECT 1", DESK | {"Origin": "https://other.example"}).status == 403


def test_revoked_grant_ends_running_queries(broker):
    endless = "SELECT a.id FROM t a, t b, t c, t d"
    with broker.open_query(RUNAWAY, DESK) as silent, broker.open_query(endless, DESK, format="csv") as streaming:
        response = streaming.getresponse()
        until(lambda: broker.running() == 2, "the queries did not start")
        write_policy(broker, "other")
        broker.process.send_signal(signal.SIGHUP)
        try:
            assert silent.getresponse().status in (401, 403)
            with pytest.raises(http.client.IncompleteRead) as aborted:
                response.read()
            assert b"authentication_required" in aborted.value.partial[-300:]
        finally:
            write_policy(broker, "t")
            broker.process.send_signal(signal.SIGHUP)
            until(lambda: broker.query("SELECT 1 FROM t LIMIT 1", DESK).status == 200, "the policy was not reloaded")

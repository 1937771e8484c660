"""Creating, stopping, rebuilding, restoring and deleting views, and the operations that their sources then refuse."""

import json
import signal

import pytest

from support.stored import files_containing, read_files
from views.view_api import BARS, COLUMNS, IDS, TOTALS, ViewBroker, poll, trade

RUNNING = "SELECT id, sum(size) OVER (ORDER BY litelink_offset) AS volume FROM trades"


def test_a_query_that_cannot_be_maintained_is_refused_with_the_reason(broker):
    for sql, reason in [
        ("SELECT * FROM trades LIMIT 5", "LIMIT"),
        ("SELECT id, now() AS at FROM trades", "now()"),
        ("SELECT id, random() AS draw FROM trades", "random()"),
        ("SELECT a.id FROM trades a JOIN trades b USING (id)", "ASOF JOIN"),
        ("SELECT id FROM trades UNION ALL SELECT id FROM trades", "UNION"),
        ("SELECT id FROM trades WHERE size > (SELECT avg(size) FROM trades)", "subquery"),
        ("SELECT id, lead(size) OVER (ORDER BY litelink_offset) AS next FROM trades", "window function"),
        ("SELECT id, sum(size) OVER (ORDER BY time) AS volume FROM trades", "order of acceptance"),
        (TOTALS + " HAVING sum(size) < 5", "cannot be filtered"),
        ("SELECT 1 AS one", "no rows of a stream"),
        ("SELECT * FROM v", "v"),
        ("SELECT nope FROM trades", "nope"),
        ("DELETE FROM trades", ""),
    ]:
        answer = broker.try_view("v", sql)
        assert answer.code == (400, "invalid_view") and reason in answer.json["error"]["message"], (sql, answer.body)
    assert broker.request("GET", "/v1/streams/v").status == 404


def test_a_query_cannot_follow_the_order_of_revised_windows(broker):
    broker.create_view("bars", BARS)
    broker.create_view("closes", "SELECT time, close FROM bars")
    for sql in [
        "SELECT time, lag(close) OVER (ORDER BY litelink_offset) AS previous FROM closes",
        "SELECT date_bin('1 minute', time) AS time, first(open) AS open FROM bars GROUP BY 1",
        "SELECT symbol, last(close) AS close FROM bars GROUP BY 1",
    ]:
        assert b"last(x, time)" in broker.try_view("v", sql).body, sql
    broker.create_view("v", "SELECT symbol, last(close, time) AS close FROM bars GROUP BY 1")


def test_a_number_that_is_not_finite_is_null(broker):
    broker.create_view("v", "SELECT price / size AS ratio, CAST('NaN' AS DOUBLE) AS nan FROM trades")
    broker.add("trades", trade(1, 0, size=0), trade(2, 0))
    broker.settled("v")
    assert broker.result("v").to_pydict() == {"ratio": [None, 2.0], "nan": [None, None]}


def test_nothing_else_changes_a_view(broker):
    broker.create_view("v", IDS)
    broker.add("trades", trade(1, 0))
    (broker.home / "row.ndjson").write_text('{"id": 2, "symbol": "A"}\n')
    for command in [
        ["publish", f"ws://127.0.0.1:{broker.port}/v"], ["ingest", "v", "row.ndjson"], ["retire", "v", "--yes"],
        ["migrate", "v", "--schema", broker.id_schema(), "--yes"], ["create", "v", "--as", TOTALS],
    ]:
        done = broker.command(*command, given=b'{"id": 2, "symbol": "A"}\n')
        assert done.returncode != 0 and b"view" in done.stderr, (command, done.stderr)
    assert broker.column("v", "id") == [1]


@pytest.mark.parametrize("sql", [
    "SELECT id, 100 / size AS share FROM trades",
    "SELECT date_bin('1 second', time) AS time, max(id) AS id, sum(100 / size) AS share FROM trades GROUP BY 1",
    "SELECT id, sum(100 / size) OVER (ORDER BY litelink_offset) AS share FROM trades",
    "SELECT id, sum(100 / size) AS share FROM trades GROUP BY 1",
], ids=["rows", "windows", "running", "aggregates"])
def test_a_failing_row_stops_its_view_until_it_is_erased(broker, sql):
    broker.create_view("v", sql)
    broker.create_view("other", IDS)
    broker.add("trades", *(trade(number, number, size=int(number != 70)) for number in range(1, 101)))
    assert 'offset 70 of "trades"' in broker.failure("v")
    assert b"offset 70" in broker.output("show", "v") and broker.metrics("v")["streamcast_view_failed"] == 1
    assert 67 <= max(broker.result("v")["id"].to_pylist()) < 70
    broker.add("trades", trade(101, 101))
    assert broker.column("other", "id") == list(range(1, 102)) and broker.readiness()[0] == 200
    broker.remove("trades", id=70)
    poll(lambda: broker.status("v"), lambda view: view["state"] != "failed")
    assert broker.column("v", "id") == [number for number in range(1, 102) if number != 70]


def test_rebuild_replaces_the_rows_and_reaches_a_chained_view(broker):
    broker.create_view("v", IDS)
    broker.create_view("counts", "SELECT symbol, count(*) AS trades FROM v GROUP BY 1")
    broker.add("trades", trade(1, 0), trade(2, 1))
    assert broker.column("v", "id") == [1, 2]
    before = broker.entries("v")
    broker.output("rebuild", "v", "--yes")
    assert broker.column("v", "id") == [1, 2] and min(broker.entries("v")) > max(before)
    assert broker.column("counts", "trades") == [2]


def test_a_migration_must_keep_the_view_working(broker):
    broker.create_view("bars", BARS, latenessS=0)
    broker.add("trades", trade(1, 0))
    columns = COLUMNS["trades"]
    narrower = {name: column for name, column in columns.items() if name != "size"}
    done = broker.command("migrate", "trades", "--schema", broker.schema_file(narrower, list(narrower)), "--yes")
    assert done.returncode != 0 and b"bars" in done.stderr, done.stderr
    broker.output("migrate", "trades", "--schema", broker.schema_file({"note": {"type": ["string", "null"]}} | columns, list(columns)), "--yes")
    broker.add("trades", trade(2, 0, size=2) | {"note": "late"}, trade(3, 1, size=5))
    assert broker.column("bars", "volume") == [3, 5]


def test_deleting_a_source_deletes_its_views_and_their_rows(broker):
    broker.create_view("v", IDS)
    broker.create_view("counts", "SELECT symbol, count(*) AS trades FROM v GROUP BY 1")
    broker.add("trades", trade(1, 0, "CONFIDENTIAL"))
    assert broker.column("v", "id") == broker.column("counts", "trades") == [1]
    unconfirmed = broker.command("delete", "trades")
    assert unconfirmed.returncode != 0 and b"counts" in unconfirmed.stderr
    broker.output("delete", "trades", "--yes")
    assert [stream["name"] for stream in broker.succeed("GET", "/v1/streams").json["streams"]] == ["t"]
    poll(lambda: files_containing(b"CONFIDENTIAL", read_files(broker.root)), lambda files: not files)
    poll(lambda: [name for name in ("trades", "v", "counts") if (broker.root / name).exists()], lambda left: not left)


def test_configured_views_are_created_at_start_and_on_reload():
    def section(name: str, sql: str) -> str:
        return f"[[view]]\nname = '{name}'\nsql = {json.dumps(sql)}\n"

    with ViewBroker(stream=section("even", "SELECT id FROM t WHERE id % 2 = 0")) as broker:
        broker.insert_ids(range(5))
        assert broker.column("even", "id") == [0, 2, 4]
        broker.config.write_text(broker.config.read_text() + section("halves", "SELECT id / 2 AS id FROM even"))
        broker.process.send_signal(signal.SIGHUP)
        poll(lambda: broker.request("GET", "/v1/streams/halves").status, lambda status: status == 200)
        assert broker.column("halves", "id") == [0, 1, 2]
        assert broker.request("DELETE", "/v1/streams/even").code == (409, "stream_is_configured")
        broker.stop()
        broker.config.write_text(broker.config.read_text().replace("% 2", "% 3"))
        with pytest.raises(AssertionError, match="view_differs"):
            broker.start()


def test_views_continue_after_a_restore_and_an_upgrade(broker):
    for name, sql in [("v", IDS), ("bars", BARS), ("running", RUNNING), ("totals", TOTALS)]:
        broker.create_view(name, sql)
    broker.add("trades", trade(1, 0), trade(2, 1))
    broker.settled("v")
    broker.add("trades", trade(3, 2))
    broker.output("backup", "saved")
    broker.add("trades", trade(4, 3))
    broker.kill()
    broker.root.rename(broker.home / "lost")
    broker.output("restore", "--backup", "saved")
    broker.start()
    broker.add("trades", trade(5, 1))
    assert broker.column("v", "id") == [1, 2, 3, 5]
    broker.output("upgrade")
    broker.add("trades", trade(6, 4))
    assert broker.column("v", "id") == [1, 2, 3, 5, 6]
    assert broker.column("bars", "volume") == [1, 1, 1, 2]
    assert broker.column("running", "volume") == [1, 2, 3, 4, 5]
    assert broker.column("totals", "volume") == [5]


def test_a_view_whose_state_exceeds_its_limit_stops():
    with ViewBroker(head='query.max_memory_bytes = "16MiB"') as broker:
        broker.create_view("v", "SELECT repeat(CAST(id AS TEXT), 500) AS name, count(*) AS rows FROM t GROUP BY 1")
        broker.insert_ids(range(5000))
        assert "max_memory_bytes" in broker.failure("v")
        assert broker.rows("SELECT count(*) FROM t") == [[5000]]

"""`query --published` reads every log of a stream without a broker, or fails."""

import json
import shutil

import pytest

from sql.sql_broker import NO_SEALING, SqlBroker
from support.lake_broker import until


def query(broker: SqlBroker, prefix, sql: str):
    return broker.command("query", sql, "--format", "json", "--published", f"file://{prefix}", located=False)


def rows(broker: SqlBroker, prefix, sql: str) -> list[list]:
    done = query(broker, prefix, sql)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)["rows"]


def assert_fails(broker: SqlBroker, prefix, sql: str, reason: str) -> None:
    done = query(broker, prefix, sql)
    assert done.returncode != 0 and not done.stdout and reason in done.stderr.decode(), done


@pytest.mark.parametrize("is_external", [False, True], ids=["data root", "directory"])
def test_all_logs_are_read_or_the_query_fails(is_external, tmp_path):
    with SqlBroker(NO_SEALING) as broker:
        prefix, options = (tmp_path, ["--published", f"file://{tmp_path}"]) if is_external else (broker.root, [])
        for name in "m", "deleted":
            broker.output("create", name, "--schema", broker.id_schema(), *options)
        broker.output("delete", "deleted", "--yes")
        (prefix / "unrelated").mkdir()
        until(lambda: query(broker, prefix, "SELECT * FROM m").returncode == 0, "the metadata was not published")
        assert rows(broker, prefix, "SELECT count(*) FROM m") == [[0]]
        broker.insert([{"id": each} for each in range(3)], "m")
        broker.output("migrate", "m", "--yes", "--schema", broker.schema_file({"id": {"type": "integer"}, "added": {"type": "string"}}, ["id", "added"]))
        broker.insert([{"id": 3, "added": "x"}], "m")
        broker.erase({"id": 1}, "m")
        broker.output("flush", "m")
        broker.insert([{"id": 4, "added": "unpublished"}], "m")
        everything = "SELECT id, added FROM m ORDER BY id"
        assert rows(broker, prefix, everything) == [[0, None], [2, None], [3, "x"]]
        broker.kill()

        assert rows(broker, prefix, "SHOW TABLES") == ([["m"]] if is_external else [["m"], ["t"]])
        for name in "deleted", "unrelated", "absent":
            assert_fails(broker, prefix, f"SELECT * FROM {name}", "query_unknown_table")
        assert_fails(broker, prefix / "absent", everything, "it has no streams")

        [versions] = prefix.glob("m/**/m.metadata")
        hint, current = versions / "version-hint.text", (versions / "version-hint.text").read_text()
        hint.write_text(min(versions.glob("*.metadata.json")).name)
        assert_fails(broker, prefix, everything, "names no successor")
        hint.write_text(current)
        shutil.rmtree(prefix / ("m/m" if is_external else "m/m/published/m"))
        assert_fails(broker, prefix, everything, "is missing")


def test_location_must_be_a_uri():
    with SqlBroker() as broker:
        done = broker.command("query", "SELECT 1", "--published", "root")
        assert done.returncode == 2 and b"file:///path" in done.stderr, done

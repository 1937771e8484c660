"""A query sees one snapshot of a stream, whatever maintenance and lifecycle operations do meanwhile."""

import http.client
import sqlite3
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pyarrow as pa
import pytest

from sql.sql_broker import NO_SEALING, SqlBroker
from support.lake_broker import EAGER, until
from support.lake_commands import is_purged

#: Its result is much larger than the socket buffers, so the query stalls until the client reads.
WIDE = "SELECT id, repeat('x', 1000) AS padding FROM t"
ROWS = 40_000
#: Queries copy 1/32 of this, less than a third of the unsealed rows of `unsealed_broker`.
LITTLE_MEMORY = '[query]\nmax_memory_bytes = "64MiB"'


def ids_of(response: http.client.HTTPResponse) -> list[int]:
    return sorted(pa.ipc.open_stream(response.read()).read_all()["id"].to_pylist())


def test_every_acknowledged_row_is_counted_once_during_maintenance():
    with SqlBroker(EAGER + ", snapshot_retention_s = 1") as broker, ThreadPoolExecutor() as pool:
        acknowledged, done = [0], threading.Event()

        def publish():
            while not done.is_set():
                broker.insert_ids(range(acknowledged[0], acknowledged[0] + 50))
                acknowledged[0] += 50

        publishing, queries = pool.submit(publish), 0
        try:
            while not publishing.done() and (queries < 20 or not list(broker.table().glob("data/compacted/*.parquet"))):
                before = acknowledged[0]
                [[count, total, again]] = broker.rows("SELECT count(*), coalesce(sum(id), 0), (SELECT count(DISTINCT id) FROM t) AS again FROM t")
                assert count >= before and count % 50 == 0
                assert (total, again) == (count * (count - 1) // 2, count)
                queries += 1
        finally:
            done.set()
        publishing.result()


def test_running_query_defers_the_purge_of_its_files():
    with SqlBroker(NO_SEALING + ", compact_min_files = 64, snapshot_retention_s = 1") as broker:
        for first in range(0, ROWS, 4000):
            broker.insert_ids(range(first, first + 4000))
            broker.output("flush", "t")
        files = list(broker.table().glob("data/*/*.parquet"))
        with broker.open_query(WIDE, format="arrow") as connection:
            response = connection.getresponse()
            broker.erase({"id": ROWS - 1})
            until(lambda: set(broker.table().glob("data/*/*.parquet")) - set(files), "the file was not rewritten")
            assert broker.rows("SELECT count(*) FROM t") == [[ROWS - 1]]
            # Without the query, the purge would end within a few cleanup passes.
            time.sleep(4)
            assert all(file.exists() for file in files) and not is_purged(broker)
            assert ids_of(response) == list(range(ROWS))
        until(lambda: is_purged(broker), "the purge did not end after the query")


@pytest.fixture
def unsealed_broker():
    with SqlBroker(NO_SEALING, head=LITTLE_MEMORY) as broker:
        broker.insert_ids(range(ROWS), note="n" * 200)
        yield broker


def test_unsealed_rows_are_followed_into_the_files_of_a_finished_log(unsealed_broker):
    broker = unsealed_broker
    with broker.open_query(WIDE, format="arrow") as connection:
        response = connection.getresponse()
        broker.output("retire", "t", "--yes")
        with closing(sqlite3.connect(f"file:{broker.root}/journal.db?mode=ro", uri=True)) as journal:
            [(number,)] = journal.execute("SELECT id FROM streams WHERE name = 't'").fetchall()
            until(lambda: journal.execute(f"SELECT count(*) FROM batches_{number}").fetchall() == [(0,)], "the journal was not emptied")
        assert broker.running() == 1
        assert ids_of(response) == list(range(ROWS))
    assert broker.rows("SELECT count(*) FROM t") == [[ROWS]]


def test_erasing_unsealed_rows_that_were_not_copied_fails_the_query(unsealed_broker):
    with unsealed_broker.open_query(WIDE, format="arrow") as connection:
        response = connection.getresponse()
        unsealed_broker.erase({"id": ROWS - 2})
        with pytest.raises(http.client.IncompleteRead) as aborted:
            response.read()
    assert b"snapshot_conflict" in aborted.value.partial[-500:]


def test_rows_below_the_retention_floor_are_hidden():
    with SqlBroker() as broker:
        broker.insert_ids(range(10))
        broker.output("flush", "t")
        # The command starts one retention pass, and the next one is a minute later.
        time.sleep(1.1)
        broker.output("retain", "t", "--max-age", "1s", "--yes")
        until(lambda: broker.rows("SELECT count(*) FROM t") == [[0]], "the rows did not expire")
        assert list(broker.table().glob("data/*/*.parquet"))


def test_unreadable_streams_are_errors():
    with SqlBroker(stream='[[stream]]\nname = "live"\ndurable = false') as broker:
        assert broker.query("SELECT * FROM live").json["error"]["message"] == 'stream "live" is live-only and stores no rows'
        assert broker.query("SELECT * FROM absent").code == (404, "query_unknown_table")
        for first in 0, 10:
            broker.insert_ids(range(first, first + 10))
            broker.output("flush", "t")
        broker.stop()
        with closing(sqlite3.connect(broker.root / "lake.db")) as catalog, catalog:
            catalog.execute("DELETE FROM files WHERE start_offset = 1")
        done = broker.command("query", "SELECT count(*) FROM t")
        assert done.returncode == 1 and b"no rows from offset 1 to 11" in done.stderr, done
        for version in broker.root.glob("t/t.metadata/*.json"):
            version.write_text("corrupt")
        broker.start()
        answer = broker.query("SELECT count(*) FROM t")
        assert answer.code == (500, "query_read_failed") and "out of service" in answer.json["error"]["message"]

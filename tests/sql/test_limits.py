"""Timeouts, memory and concurrency limits, cancellation and shutdown."""

import asyncio
import json
import select
import subprocess
from pathlib import Path

from sql.sql_broker import RUNAWAY, SqlBroker
from support.lake_broker import received, until
from support.settings import BINARY

LARGE_SORT = "SELECT a.id * 7919 % 1000 AS k, repeat('x', 100) || b.id AS text FROM t a, t b WHERE b.id < 400 ORDER BY k, text"


def query_threads(broker: SqlBroker) -> list[Path]:
    return [task for task in Path(f"/proc/{broker.process.pid}/task").iterdir() if "query" in (task / "comm").read_text()]


def test_runaway_query_times_out_while_fan_out_continues():
    async def fan_out_until_answered(broker: SqlBroker, connection) -> int:
        async with broker.subscriber() as (subscriber, _):
            delivered = 0
            while not select.select([connection.sock], [], [], 0)[0]:
                await broker.publish(delivered, 1)
                assert [number for _, number in await received(subscriber, 1)] == [delivered]
                delivered += 1
            return delivered

    with SqlBroker(head="[query]\ntimeout_s = 2") as broker:
        broker.insert_ids(range(1000))
        assert query_threads(broker) == [], "the threads start with the first query"
        with broker.open_query(RUNAWAY) as connection:
            until(lambda: broker.running() == 1, "the query did not start")
            assert {(task / "stat").read_text().rpartition(")")[2].split()[16] for task in query_threads(broker)} == {"19"}
            assert asyncio.run(fan_out_until_answered(broker, connection)) > 1
            response = connection.getresponse()
            assert (response.status, json.load(response)["error"]["code"]) == (504, "query_timeout")
        until(lambda: broker.running() == 0, "the query did not end")

        def stalls_after_first_rows() -> bool:
            # On a busy machine, the low-priority query can time out before its first row.
            with broker.open_query("SELECT a.id FROM t a, t b, t c, t d") as stalled:
                response = stalled.getresponse()
                until(lambda: broker.running() == 0, "the timeout did not end a query whose client does not read")
                return response.status == 200

        assert any(stalls_after_first_rows() for _ in range(30))


def test_query_ends_when_its_client_leaves():
    with SqlBroker(head="[query]\nmax_concurrent = 1") as broker:
        broker.insert_ids(range(1000))
        for count, sql in enumerate([RUNAWAY, "SELECT a.id FROM t a, t b, t c, t d"], 1):
            with broker.open_query(sql):
                until(lambda: broker.running() == 1, "the query did not start")
                busy = broker.query("SELECT 1")
                assert (busy.code, busy.headers["Retry-After"]) == ((429, "query_busy"), "1")
            until(lambda: (broker.running(), broker.finished("cancelled")) == (0, count), "the query was not cancelled")
        with subprocess.Popen([BINARY, "query", RUNAWAY, "--output", "result.csv"], cwd=broker.home, stderr=subprocess.DEVNULL) as command:
            before = {path.name for path in broker.home.iterdir() if not path.name.startswith(".tmp")}
            until(lambda: broker.running() == 1, "the command's query did not start")
            command.terminate()
        until(lambda: broker.running() == 0, "the command's query was not cancelled")
        assert command.returncode == 130 and {path.name for path in broker.home.iterdir()} == before


def test_shutdown_fails_running_queries():
    with SqlBroker() as broker:
        broker.insert_ids(range(1000))
        with subprocess.Popen([BINARY, "query", RUNAWAY], cwd=broker.home, stderr=subprocess.DEVNULL) as command:
            until(lambda: broker.running() == 1, "the query did not start")
            broker.stop()
        assert command.returncode == 3


def test_large_sort_spills_or_fails():
    broker = SqlBroker(head='[query]\nmax_memory_bytes = "32MiB"\ntimeout_s = 170')
    left_by_a_crash = broker.root / ".query-spill/old/spill"
    with broker:
        broker.insert_ids(range(1000))
        assert broker.query(LARGE_SORT, format="csv").body.count(b"\n") == 400_001
        broker.kill()
        left_by_a_crash.parent.mkdir(parents=True)
        left_by_a_crash.touch()
        broker.config.write_text(broker.config.read_text().replace("[query]", "[query]\nmax_spill_bytes = 0"))
        broker.start()
        assert not left_by_a_crash.exists()
        assert broker.query(LARGE_SORT).code == (422, "query_too_large")
        until(lambda: broker.metrics()["streamcast_query_memory_bytes"] == 0, "the memory was not released")

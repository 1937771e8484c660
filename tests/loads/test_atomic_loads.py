"""A file is in its stream wholly and once, or not at all."""

import contextlib
import gzip
import itertools
import json
import random
import subprocess
import threading
import time
import urllib.request
import zipfile

import pyarrow as pa
import pytest
from pyiceberg.table import StaticTable
from websockets.exceptions import ConnectionClosed

from loads.market import Market, trade
from support.lake_broker import until

SMALL_FILES = "target_compact_bytes = 1024, flush_every_s = 3600"


@pytest.fixture(params=["offline", "online"])
def market(request):
    with Market() as market:
        market.create()
        if request.param == "offline":
            market.stop()
        yield market


def test_a_file_is_recognised_under_any_name(market):
    first, second = market.file("a.csv", map(trade, [1, 2])), market.file("b.csv", [trade(3)])
    assert market.tool("ingest", "s", first) == {"rows": 2, "first_offset": 1, "end_offset": 3}
    copy = market.file("copy.csv", map(trade, [1, 2]))
    assert market.tool("ingest", "s", copy, second, second) == {"rows": 1, "first_offset": 3, "end_offset": 4, "skipped": [copy, second]}
    again = market.run("ingest", "s", first)
    assert again.returncode == 0 and "skipped a.csv" in again.stderr and "--again" in again.stderr
    assert market.ids() == [1, 2, 3]
    assert market.tool("ingest", "s", first, "--again")["rows"] == 2
    assert market.ids() == [1, 2, 3, 1, 2]


def test_a_bad_row_in_the_last_file_loads_nothing(market):
    good, bad = market.file("good.csv", map(trade, range(1000))), market.file("bad.csv", [trade(1), trade(2, price="x")])
    failed = market.run("ingest", "s", good, bad)
    assert failed.returncode != 0 and "nothing was loaded" in failed.stderr and "bad.csv" in failed.stderr
    assert market.ids() == []
    assert market.tool("ingest", "s", good)["first_offset"] == 1


@pytest.mark.parametrize("source", ["backup", "tables"])
def test_a_restored_stream_knows_its_files(source, tmp_path):
    with Market() as market, Market() as other:
        market.create("--published", f"file://{tmp_path}/tables")
        market.tool("ingest", "s", market.file("a.csv", map(trade, [1, 2])))
        market.tool("backup", tmp_path / "backup")
        market.stop()
        other.tool("restore", "s", *(["--backup", tmp_path / "backup"] if source == "backup" else ["--published", f"file://{tmp_path}/tables"]))
        assert other.tool("ingest", "s", market.home / "a.csv")["rows"] == 0
        assert other.ids() == [1, 2]


@pytest.mark.parametrize("is_online", [False, True])
def test_a_crash_at_any_step_leaves_all_rows_or_none(is_online):
    with Market(lake=SMALL_FILES) as market:
        market.stop()
        files = [market.file(f"{part}.csv", map(trade, range(part * 50, part * 50 + 50))) for part in range(2)]
        outcomes = set()
        for step in itertools.count(1):
            name = f"s{step}"
            # A sorted file ends at its size limit, so each input gets a file of its own.
            market.create("--sort-by", "price", name=name)
            market.tool("ingest", name, market.file("first.csv", [trade(0) | {"id": -1}]))
            steps = {"STREAMCAST_STEPS": str(step)}
            if is_online:
                market.env |= steps
                with contextlib.suppress(AssertionError):
                    market.start()
                del market.env["STREAMCAST_STEPS"]
                with subprocess.Popen(market.command("ingest", name, *files), cwd=market.home, stderr=subprocess.DEVNULL) as load:
                    while load.poll() is None and market.process.poll() is None:
                        time.sleep(0.02)
                    has_crashed = market.process.poll() is not None
                    load.kill()
                market.kill()
            else:
                has_crashed = market.run("ingest", name, *files, env=steps).returncode != 0
            found = market.ids(name)
            assert found in ([-1], list(range(-1, 100))), step
            outcomes.add((has_crashed, len(found)))
            market.tool("ingest", name, *files)
            table = StaticTable.from_metadata(market.tool("flush", name)["table"]).scan().to_arrow().sort_by("litelink_offset")
            assert table["id"].to_pylist() == list(range(-1, 100)), step
            market.tool("delete", name, "--yes")
            if not has_crashed:
                break
        assert {(True, 1), (True, 101)} <= outcomes


@pytest.mark.parametrize("options", [(), ("--sort-by", "price")])
def test_a_load_beside_a_publisher_gets_consecutive_offsets(options):
    with Market() as market:
        market.create(*options)
        file = market.file("a.csv", (trade(number, price=number * 7919 % 1000) for number in range(40_000)))
        acknowledged, is_loaded = {}, threading.Event()

        def publish():
            with market.socket("?publish") as publisher:
                for number in itertools.count(100_000):
                    acknowledged[publisher.ask(trade(number))["ok"][0]] = number
                    if is_loaded.is_set():
                        return

        with market.socket() as live:
            thread = threading.Thread(target=publish)
            thread.start()
            try:
                loaded = market.tool("ingest", "s", file)
            finally:
                is_loaded.set()
                thread.join()
            expected = acknowledged | dict(zip(range(loaded["first_offset"], loaded["end_offset"]), range(40_000), strict=True))
            assert sorted(expected) == list(range(1, len(expected) + 1))
            frames = [live.next() for _ in expected]
        assert [(offset, row["id"]) for offset, _, row in frames] == sorted(expected.items())
        assert [ts for _, ts, _ in frames] == sorted(ts for _, ts, _ in frames)
        table = StaticTable.from_metadata(market.tool("flush", "s")["table"]).scan().to_arrow()
        assert dict(zip(table["litelink_offset"].to_pylist(), table["id"].to_pylist(), strict=True)) == expected
        assert market.sql("SELECT count(*) FROM s WHERE price = 999") == [[40]]


def test_only_subscribers_who_asked_for_history_get_a_backfill():
    with Market() as market:
        market.create("--key", "symbol", "--time", "at")
        market.send(trade(1))
        queries = ["", '?where={"symbol":"ABC"}', "?snapshot=latest", "?offset=2", "?last=1"]
        with contextlib.ExitStack() as stack:
            live, filtered, snapshot, resumed, last = (stack.enter_context(market.socket(query)) for query in queries)
            market.tool("ingest", "s", market.file("old.csv", (trade(number, month=2) for number in (10, 11))))
            market.send(trade(2))
            market.tool("ingest", "s", market.file("new.csv", [trade(3)]), "--live")
            market.send(trade(4))
            assert live.ids(3) == filtered.ids(3) == [2, 3, 4]
            assert snapshot.ids(4) == [1, 2, 3, 4]
            assert resumed.ids(5) == [10, 11, 2, 3, 4]
            assert last.ids(6) == [1, 10, 11, 2, 3, 4]


@pytest.mark.parametrize(("query", "expected"), [("after=head", [2, 3]), ("snapshot=latest", [1, 2, 3]), ("offset=2", [10, 2, 11, 12, 3])])
def test_an_event_stream_of_new_rows_skips_backfills(query, expected):
    with Market() as market:
        market.create("--key", "symbol", "--time", "at")
        market.send(trade(1))
        request = urllib.request.Request(f"http://127.0.0.1:{market.port}/v1/streams/s/entries?{query}", headers={"Accept": "text/event-stream"})
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as events:
            market.tool("ingest", "s", market.file("a.csv", [trade(10, month=2)]))
            market.send(trade(2))
            market.tool("ingest", "s", market.file("b.csv", [trade(11, month=2), trade(12, month=2)]))
            market.send(trade(3))
            entries = (json.loads(line[5:])["entry"] for line in events if b'"entry"' in line)
            assert [entry["id"] for entry in itertools.islice(entries, len(expected))] == expected


def test_a_live_subscriber_that_falls_back_to_a_replay_still_skips_backfills():
    with Market() as market:
        market.create()
        with market.socket() as live:
            # The subscriber is still replaying the first load when the others are committed.
            live.connection.recv_messages.pause()
            market.tool("ingest", "s", market.file("a.csv", (trade(number, symbol="x" * 500) for number in range(30_000))))
            market.tool("ingest", "s", market.file("b.csv", [trade(50_000)]), "--backfill")
            market.send(trade(60_000))
            live.connection.recv_messages.resume()
            assert live.ids(30_001) == [*range(30_000), 60_000]


@pytest.mark.parametrize("start", [[], ["--snapshot", "latest"]])
def test_a_subscriber_of_new_rows_skips_backfills_after_a_reconnect(start):
    with Market() as market:
        market.create("--key", "symbol", "--time", "at")
        command = market.command("subscribe", "s", "--rows", "--limit", "2", *start)
        with subprocess.Popen(command, cwd=market.home, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as subscriber:
            until(lambda: market.metrics("s").get("streamcast_stream_subscribers") == 1, "the subscriber did not connect")
            market.send(trade(1))
            assert json.loads(subscriber.stdout.readline())["id"] == 1
            # More rows than `max_replay`.
            market.tool("ingest", "s", market.file("a.csv", (trade(number, month=2) for number in range(10, 110_000))))
            market.kill()
            market.start()
            market.send(trade(2))
            assert json.loads(subscriber.communicate(timeout=120)[0])["id"] == 2
        with market.socket("?offset=1&backfills=false") as resumed:
            assert resumed.ids(2) == [1, 2]
        first = market.call("read", "s", backfills="false").json
        rest = market.call("read", "s", backfills="false", after=first["cursor"]).json
        assert first["cursor"] != first["head"] == rest["cursor"]
        assert [entry["entry"]["id"] for entry in first["entries"] + rest["entries"]] == [1, 2]


def test_a_file_is_recognised_in_an_archive_and_when_partly_loaded(market):
    data = (market.home / market.file("a.csv", map(trade, range(3)))).read_bytes()
    (market.home / "a.gz").write_bytes(gzip.compress(data))
    with zipfile.ZipFile(market.home / "a.zip", "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("a.csv", data)
    assert [market.tool("ingest", "s", name)["rows"] for name in ("a.gz", "a.csv", "a.zip")] == [3, 0, 0]
    market.file("b.csv", map(trade, range(3, 6)))
    assert [market.tool("ingest", "s", "b.csv", "--skip-rows", 2)["rows"] for _ in range(2)] == [1, 0]
    refused = market.run("ingest", "s", "b.csv")
    assert refused.returncode != 0 and "another --skip-rows" in refused.stderr


def test_a_date_is_an_event_time():
    with Market() as market:
        (market.home / "a.csv").write_text("day,symbol,id\n2025-03-05,A,1\n2025-03-03,A,2\n2025-03-04,A,3\n")
        market.tool("create", "s", "--from", "a.csv", "--time", "day", "--key", "symbol")
        market.tool("ingest", "s", "a.csv")
        for query, expected in ({"snapshot": "latest"}, [1]), ({"since": "2025-03-04T00:00:00Z", "until": "2025-03-05T00:00:00Z"}, [3]):
            assert [entry["entry"]["id"] for entry in market.call("read", "s", **query).json["entries"]] == expected


def test_a_backfill_survives_thirty_kills():
    generator = random.Random(86)
    with Market() as market:
        market.create("--key", "symbol", "--time", "at")
        history = [trade(number, price=number, month=2, symbol=f"S{number % 5}") for number in range(20_000)]
        files = [market.file(f"{day}.csv", history[day * 2000 : day * 2000 + 2000]) for day in range(10)]
        today = [trade(100_000 + number, symbol=f"S{number}") for number in range(5)]
        market.send(*today)
        started = time.monotonic()
        market.tool("ingest", "s", files[0])
        duration, seen = time.monotonic() - started, []
        for kill in range(30):
            with market.socket() as live:
                today.append(trade(200_000 + kill, symbol="S0"))
                market.send(today[-1])
                seen += live.ids(1)
                with subprocess.Popen(market.command("ingest", "s", files[kill // 3]), cwd=market.home, stderr=subprocess.DEVNULL) as load:
                    time.sleep(generator.uniform(0.3, 1.1) * duration)
                    if generator.random() < 0.5:
                        load.kill()
                    market.kill()
                    load.kill()
                with contextlib.suppress(ConnectionClosed):
                    seen += live.ids(1)
            market.start()
        with market.socket() as live:
            market.tool("ingest", "s", *files)
            assert market.tool("ingest", "s", *files)["rows"] == 0
            today.append(trade(300_000, symbol="S0"))
            market.send(today[-1])
            seen += live.ids(1)
        assert seen == [row["id"] for row in today[5:]]
        assert sorted(market.ids()) == [row["id"] for row in history + today]
        with market.socket("?snapshot=latest") as snapshot:
            assert snapshot.ids(snapshot.greeting["snapshot"]["rows"]) == [100_001, 100_002, 100_003, 100_004, 300_000]
        read = []
        with market.socket("?since=2025-02-01T00:00:00Z&until=2025-03-01T00:00:00Z") as month, contextlib.suppress(ConnectionClosed):
            while True:
                read += month.ids(1)
        assert [[number] for number in read] == market.sql("SELECT id FROM s WHERE at < '2025-03-01' ORDER BY litelink_offset")


def test_the_broker_checks_uploaded_rows():
    with Market() as market:
        market.create()

        def admin(operation: str, body: dict, data: bytes = b""):
            return market.call("call", "POST", f"/v1/admin/{operation}", json.dumps({"stream": "s"} | body).encode() + b"\n" + data)

        def ipc(table: pa.Table) -> bytes:
            with pa.ipc.new_stream(sink := pa.BufferOutputStream(), table.schema) as writer:
                writer.write_table(table)
            return sink.getvalue().to_pybytes()

        for data in b"", b"\xff" * 64, ipc(pa.table({"at": pa.nulls(10**9)})):
            upload = admin("load_begin", {"id": "1", "inputs": [{"name": "a", "digest": "d"}]}).json["upload"]
            admin("load_rows", {"upload": upload, "part": 0, "input": 0, "first_row": 0}, data)
            assert admin("load_commit", {"upload": upload, "parts": 1}).code[1] == "load_request_invalid"
            assert admin("load_commit", {"upload": upload, "parts": 1}).code[1] == "upload_unknown"
        assert market.ids() == []

"""The Rust client's inbox and outbox: the scenarios in scenarios/src/store."""

import asyncio
import json
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote

import psycopg
import pytest
import streamcast

from client.test_rust_client import LIVE, ONCE, PLAIN, running, serving
from support.certificates import certificate
from support.settings import BROKER_ADAPTER, REFERENCE_ADAPTER, RUST_SCENARIOS

# One worker runs these tests, so that they share a PostgreSQL server.
pytestmark = pytest.mark.xdist_group("store")

#: The cases of the conformance suite's client tier.
CONFORMANCE = [
    "outbox_basic",
    "outbox_drops_only_the_refused_row",
    "outbox_survives_server_restarts",
    "inbox_basic",
    "inbox_from_now",
    "inbox_over_server_kill",
    "inbox_outbox_with_two_crashes",
]
WINDOW = ["row_window", "byte_window", "catch_up_after_a_pause", "shared_subscriber", "large_rows"]
ERRORS = ["transactions", "reconciliation", "outbox_errors", "outbox_drops_oversized_rows", "inbox_errors", "recreated_stream"]


def run_scenario(scenario, adapter, directory):
    async def run():
        async with (
            serving(adapter, directory, [PLAIN, ONCE, LIVE]) as server,
            running(RUST_SCENARIOS, server, directory, f"store/{scenario}") as process,
        ):
            async for action in process.stdout:
                if action == b"kill\n":
                    server.kill()
                elif action == b"evict\n":
                    server.adapter.call("publish", "--root", str(server.root), "--stream", "r", "--evict")
                elif action == b"erase\n":
                    shutil.rmtree(server.root)
                else:
                    await {b"stop\n": server.stop, b"start\n": server.start}[action]()
                process.stdin.write(b"\n")
            assert await process.wait() == 0

    asyncio.run(run())


def without_server(scenario):
    return subprocess.run([RUST_SCENARIOS, "ws://127.0.0.1:1", f"store/{scenario}"], capture_output=True, text=True)


@pytest.mark.parametrize("scenario", CONFORMANCE + WINDOW + ERRORS)
def test_scenario(scenario, store, tmp_path):
    run_scenario(scenario, BROKER_ADAPTER, tmp_path)


@pytest.mark.parametrize("store", ["postgres"], indirect=True)
def test_lost_postgres_connection(store, tmp_path):
    run_scenario("lost_postgres_connection", BROKER_ADAPTER, tmp_path)


@pytest.mark.parametrize("scenario", ["enqueue_during_reconciliation", "concurrent_consumers"])
def test_postgres_with_repeatable_read_by_default(scenario, postgres, tmp_path, monkeypatch):
    monkeypatch.setenv("STORE", postgres.create_schema() + quote(r" -cdefault_transaction_isolation=repeatable\ read"))
    run_scenario(scenario, BROKER_ADAPTER, tmp_path)


def test_first_starts_on_postgres_do_not_collide(postgres, monkeypatch):
    for _ in range(5):
        monkeypatch.setenv("STORE", url := postgres.create_schema())
        with ThreadPoolExecutor(8) as pool:
            assert [done.stderr for done in pool.map(without_server, ["ddl"] * 8) if done.returncode] == []
        with psycopg.connect(url) as connection:
            assert connection.execute("SELECT * FROM streamcast_schema").fetchall() == [(1,)]


def test_sslrootcert_replaces_the_trusted_certificates(postgres, tmp_path, monkeypatch):
    url = postgres.create_schema().replace("sslmode=disable", "sslmode=verify-full")
    monkeypatch.setenv("STORE", f"{url}&sslrootcert={postgres.certificate}")
    assert without_server("ddl").returncode == 0
    monkeypatch.setenv("STORE_CA", str(postgres.certificate))
    monkeypatch.setenv("STORE", f"{url}&sslrootcert={certificate(tmp_path, 'other')[0]}")
    assert "InvalidCertificate" in without_server("ddl").stderr


@pytest.mark.parametrize("mode", ["require", "verify-ca", "verify-full"])
def test_postgres_over_tls(mode, postgres, monkeypatch):
    monkeypatch.setenv("STORE", postgres.create_schema().replace("sslmode=disable", f"sslmode={mode}"))
    assert "InvalidCertificate" in without_server("ddl").stderr
    monkeypatch.setenv("STORE_CA", str(postgres.certificate))
    assert without_server("ddl").returncode == 0


@pytest.mark.parametrize("store", ["sqlite"], indirect=True)
@pytest.mark.parametrize("scenario", CONFORMANCE)
def test_reference_server(scenario, store, tmp_path):
    run_scenario(scenario, REFERENCE_ADAPTER, tmp_path)


@pytest.mark.parametrize("store", ["sqlite"], indirect=True)
def test_ddl_is_that_of_the_python_client(store):
    ddl = json.loads(without_server("ddl").stdout)
    shared = {name: [each for each in statements if "streamcast_outbox_rejected" not in each] for name, statements in ddl.items()}
    assert shared == {name: streamcast.store_ddl(name) for name in ("sqlite", "postgres")}

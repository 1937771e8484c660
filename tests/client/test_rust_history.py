"""The Rust client's catch-up, snapshots, live views and remote cursors, against this broker and the Python server."""

import asyncio
import json
import subprocess
import uuid

import pytest

from client.test_rust_client import TIMEOUT_S, running
from harness import A, schema, stream
from harness.server import Adapter, Server
from support import s3
from support.settings import BINARY, BROKER_ADAPTER, FULL, REFERENCE_ADAPTER, REPOSITORY, RUST_EXAMPLES, RUST_SCENARIOS

BUCKET = "tables"
COLUMNS = schema(
    id={"type": "integer"},
    side={"type": "integer", "format": "int32"},
    price={"type": "number"},
    f={"type": ["number", "null"], "format": "float"},
    ok={"type": "boolean"},
    name={"type": ["string", "null"]},
    h={"type": ["string", "null"], "contentEncoding": "base16"},
    p={"type": ["object", "null"], "properties": {"x": {"type": ["number", "null"]}, "y": {"type": ["string", "null"]}}},
    m={"type": ["object", "null"], "additionalProperties": {"type": "integer"}},
    l={"type": ["array", "null"], "items": {"type": ["string", "null"]}},
)
V1 = schema(id={"type": "integer"}, old={"type": "string"})
V2 = schema(id={"type": "integer"}, new={"type": ["number", "null"]})
WIDER = schema(id={"type": "integer"}, price={"type": ["number", "null"]}, extra={"type": ["string", "null"]})
#: The streams of each scenario, and the schema to which it migrates the stream `m`.
SCENARIOS = {
    "reads": ([*(stream(name, COLUMNS) for name in "dev"), stream("sorted", COLUMNS, sort_by=["side"]), stream("m", V1), stream("lv")], V2),
    "catch_up": ([stream("short", A, max_replay=5), stream("evicted", A, max_backlog=16), stream("m", A, exactly_once=True)], WIDER),
}
ADAPTERS = {"broker": BROKER_ADAPTER, "reference": REFERENCE_ADAPTER}
#: The Python server takes seconds for each start and verb, so the short form runs it only with local tables.
EXTRA_ADAPTERS = list(ADAPTERS) if FULL else ["broker"]


@pytest.fixture
def prefix(monkeypatch):
    """A new key prefix in a bucket, whose endpoint and credentials are in the environment."""
    for name, value in s3.shared().environment().items():
        monkeypatch.setenv(name, value)
    return uuid.uuid4().hex


def run_with_server(adapter, directory, config, body):
    async def run():
        server = Server(Adapter(ADAPTERS[adapter]), directory / "data root", config)
        try:
            async with asyncio.timeout(2 * TIMEOUT_S):
                await server.start()
                await body(server)
        finally:
            server.kill()

    asyncio.run(run())


def run_scenario(scenario, adapter, directory, config, migrated=None, actions=None):
    """Runs a scenario and performs the actions that it prints: on the server, as an offline verb, or from `actions`."""

    async def perform(server, verb, *words):
        if verb in (actions or {}):
            await actions[verb](*words)
        elif verb == "kill":
            server.kill()
        elif verb in ("stop", "start"):
            await getattr(server, verb)()
        else:
            if verb == "migrate":
                (directory / "schema.json").write_text(json.dumps(migrated))
                words = (*words, "--schema", str(directory / "schema.json"))
                config["streams"] = [spec | {"schema": migrated} if spec["name"] == words[0] else spec for spec in config["streams"]]
            server.adapter.call(verb, "--root", str(server.root), "--stream", *words)

    async def body(server):
        async with running(RUST_SCENARIOS, server, directory, scenario) as process:
            async for action in process.stdout:
                await perform(server, *action.decode().split())
                process.stdin.write(b"\n")
            assert await process.wait() == 0

    run_with_server(adapter, directory, config, body)


@pytest.mark.parametrize("adapter", ADAPTERS)
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_local_tables(scenario, adapter, tmp_path):
    streams, migrated = SCENARIOS[scenario]
    run_scenario(scenario, adapter, tmp_path, {"streams": streams}, migrated)


@pytest.mark.parametrize("adapter", EXTRA_ADAPTERS)
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_tables_in_a_bucket(scenario, adapter, prefix, tmp_path):
    streams, migrated = SCENARIOS[scenario]
    streams = [spec | {"published": f"s3://{BUCKET}/{prefix}"} if spec["durable"] else spec for spec in streams]
    run_scenario(scenario, adapter, tmp_path, {"streams": streams}, migrated)


@pytest.mark.parametrize("adapter", EXTRA_ADAPTERS)
def test_rebase_and_retention(adapter, tmp_path):
    maintenance = {"flush_every": 1.0, "publish_every": 0.5, "clean_published_every": 0.5}
    run_scenario("retention", adapter, tmp_path, {"streams": [stream("r", A)], "maintenance": maintenance})


@pytest.mark.parametrize("adapter", EXTRA_ADAPTERS)
def test_catch_up_rounds(adapter, tmp_path):
    run_scenario("catch_up_rounds", adapter, tmp_path, {"streams": [stream("r", A)]})


def test_remote_cursor(prefix, tmp_path, monkeypatch):
    bucket, cursor = s3.shared().client(), {"Bucket": BUCKET, "Key": f"{prefix}/consumer.offset"}
    bucket.put_object(**cursor, Body=b"2")
    monkeypatch.setenv("CURSOR_URI", f"s3://{BUCKET}/{cursor['Key']}")

    async def await_cursor(offset):
        while bucket.get_object(**cursor)["Body"].read().decode() != offset:
            await asyncio.sleep(0.05)

    config = {"streams": [stream("r", A), stream("other", A)]}
    run_scenario("remote_cursor", "broker", tmp_path, config, actions={"await-cursor": await_cursor})


def test_live_view_example(tmp_path):
    async def body(server):
        def publish(n):
            command = [BINARY, "publish", f"ws://127.0.0.1:{server.port}/trades"]
            subprocess.run(command, input=f'{{"id":{n},"price":{n}.5}}\n', text=True, check=True)

        publish(1)
        async with running(RUST_EXAMPLES / "live_view", server, tmp_path) as view:
            for n, average in ((1, "1.5"), (2, "2.0")):
                table = [await view.stdout.readline() for _ in range(5)]
                assert table[3].decode().replace("|", " ").split() == [str(n), average]
                publish(n + 1)

    run_with_server("broker", tmp_path, {"streams": [stream("trades", A)]}, body)


def test_guide_shows_the_live_view_example():
    source = (REPOSITORY / "crates/client/examples/live_view.rs").read_text()
    assert source[source.index("use streamcast_client") :] in (REPOSITORY / "docs/guides/snapshots-and-live-views.md").read_text()

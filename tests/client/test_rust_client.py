"""The Rust client's example programs against this broker and the Python reference server."""

import asyncio
import contextlib
import subprocess

import pytest

from harness import A, schema, stream
from harness.server import Adapter, Server
from support.settings import BINARY, BROKER_ADAPTER, REFERENCE_ADAPTER, REPOSITORY, RUST_EXAMPLES, RUST_SCENARIOS

TIMEOUT_S = 120
TYPES = schema(
    h={"type": "string", "contentEncoding": "base16"},
    p={"type": "object", "properties": {"x": {"type": "number"}, "y": {"type": ["string", "null"]}}, "required": ["x"]},
    m={"type": "object", "additionalProperties": {"type": "integer"}},
    l={"type": "array", "items": {"type": ["integer", "null"]}},
)
PLAIN, ONCE, LIVE = stream("r", A), stream("x", A, exactly_once=True), stream("lv")
#: The scenarios of scenarios/src/main.rs, with the streams that they use.
SCENARIOS = {
    "publish_and_connect": [PLAIN, LIVE],
    "send_many_and_recv_many": [PLAIN],
    "submit_pipelines": [PLAIN],
    "rejected_rows": [PLAIN, ONCE],
    "where": [PLAIN],
    "column_types": [stream("types", TYPES)],
    "cursor_over_server_restart": [PLAIN],
    "errors_of_connect": [PLAIN, LIVE, stream("short", A, max_replay=3)],
    "exactly_once_publisher": [ONCE],
    "superseded": [ONCE],
    "server_stop": [PLAIN],
    "too_slow": [stream("slow", A, max_backlog=4)],
    "large_row": [PLAIN],
    "exactly_once_across_kill": [ONCE],
}


@contextlib.asynccontextmanager
async def serving(adapter, directory, streams):
    server = Server(Adapter(adapter), directory / "root", {"streams": streams})
    try:
        async with asyncio.timeout(TIMEOUT_S):
            await server.start()
            yield server
    finally:
        server.kill()


@contextlib.asynccontextmanager
async def running(program, server, directory, *arguments):
    command = [program, f"ws://127.0.0.1:{server.port}", *arguments]
    process = await asyncio.create_subprocess_exec(*command, cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


@pytest.mark.parametrize("adapter", [BROKER_ADAPTER, REFERENCE_ADAPTER], ids=["broker", "reference"])
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_scenario(scenario, adapter, tmp_path):
    async def run():
        async with (
            serving(adapter, tmp_path, SCENARIOS[scenario]) as server,
            running(RUST_SCENARIOS, server, tmp_path, scenario) as process,
        ):
            async for action in process.stdout:
                if action == b"kill\n":
                    server.kill()
                else:
                    await {b"stop\n": server.stop, b"start\n": server.start}[action]()
                process.stdin.write(b"\n")
            assert await process.wait() == 0

    asyncio.run(run())


def test_consumer_continues_after_it_is_killed(tmp_path):
    async def run():
        async with serving(BROKER_ADAPTER, tmp_path, [stream("trades", A)]) as server:
            for n in (1, 2):
                publish = [BINARY, "publish", f"ws://127.0.0.1:{server.port}/trades"]
                subprocess.run(publish, input=f'{{"id":{n},"price":2.5}}\n', text=True, check=True)
                async with running(RUST_EXAMPLES / "consumer", server, tmp_path) as consumer:
                    assert await consumer.stdout.readline() == f"trade {n} at 2.5\n".encode()
                    while (tmp_path / "trades.offset").read_text() != f"{n}\n":
                        await asyncio.sleep(0.05)

    asyncio.run(run())


def test_guide_shows_the_consumer_example():
    source = (REPOSITORY / "crates/client/examples/consumer.rs").read_text()
    assert source[source.index("use streamcast_client") :] in (REPOSITORY / "docs/guides/rust-client.md").read_text()

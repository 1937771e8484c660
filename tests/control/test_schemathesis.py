"""Runs schemathesis against the control API and the batch API. CONTROL_EXAMPLES sets the examples per operation."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

from control.model import OPTIONS, ControlRequest, check, schema, settled
from harness.control import basic
from harness.core import http
from harness.server import Adapter, Server
from support.settings import BROKER_ADAPTER, size

EXAMPLES = size("CONTROL_EXAMPLES", short=3, full=10)


async def run(work: Path) -> None:
    server = Server(Adapter(BROKER_ADAPTER), work / "root", dict(OPTIONS))
    await server.start()
    try:
        declaration = {"schema": schema(1), "storage_profile": "local", "initialization": "create_if_absent"}
        call = ControlRequest("PUT", "/control/v1/streams/declared", declaration, None)
        check((await call.send(server.port))[0] == 202, "the stream was not declared")
        await settled(server.port, "declared")
        # The batch API needs a served stream that has rows.
        call = ControlRequest("PUT", "/control/v1/streams/declared/desired", {"state": "serving"}, '"1"')
        check((await call.send(server.port))[0] == 202, "the stream is not served")
        await settled(server.port, "declared")
        entries = {"entries": [{"id": n} for n in range(20)]}
        answer = await http(server.port, "POST", "/v1/streams/declared/entries", headers=basic("admin"), body=json.dumps(entries).encode())
        check(answer.code == 200, f"nothing was inserted: {answer.text}")
        command = [
            str(Path(sys.executable).parent / "st"), "--config-file", str(Path(__file__).with_name("schemathesis.toml")), "run",
            f"http://127.0.0.1:{server.port}/openapi.json", "--auth", "admin:pw", "--max-examples", str(EXAMPLES),
            "--seed", "1", "--include-path-regex", "^/(control/)?v1", "--no-color",
        ]
        process = await asyncio.create_subprocess_exec(*command, cwd=work, stdin=subprocess.DEVNULL)
        assert await asyncio.wait_for(process.wait(), 900) == 0, "schemathesis reported failures"
        assert await server.stop() == 0, "the broker did not stop cleanly"
    finally:
        server.kill()


def test_generated_requests_match_the_description(tmp_path):
    asyncio.run(run(tmp_path))

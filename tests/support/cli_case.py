"""Base class and helpers for tests that run CLI commands and control API operations."""

import asyncio
import json
from asyncio.subprocess import PIPE
from contextlib import nullcontext

from support.broker import ADAPTER, TIMEOUT_S, AsyncTestCase, Broker, http, row
from support.control_api import ControlFailed, control


class CliTestCase(AsyncTestCase):
    async def begin(self, *args, prefix=(), **options) -> asyncio.subprocess.Process:
        options = {"stdin": PIPE, "stdout": PIPE, "stderr": PIPE} | options
        process = await asyncio.create_subprocess_exec(*prefix, ADAPTER.program(), *map(str, args), **options)
        self.addAsyncCleanup(process.wait)
        self.addCleanup(lambda: process.returncode is None and process.kill())
        return process

    async def end(self, process, code: int = 0, given: bytes = b"") -> str:
        """Waits for the process and checks its exit code. Returns stdout on success, otherwise stderr."""
        out, stderr = await asyncio.wait_for(process.communicate(given), TIMEOUT_S)
        self.assertEqual(process.returncode, code, stderr)
        return (stderr if code else out).decode()

    async def command(self, *args, code: int = 0, given: bytes = b"", **options) -> str:
        return await self.end(await self.begin(*args, **options), code, given)

    async def control(self, broker: Broker, *args, fails: bool = False) -> dict | None:
        """Runs a control API operation (see `support.control_api`) and checks its outcome. Returns the stream's view."""
        with self.assertRaises(ControlFailed) if fails else nullcontext():
            return await asyncio.to_thread(control, broker.port, *args)


async def wait_for_stderr(process, text: str) -> None:
    await asyncio.wait_for(process.stderr.readuntil(text.encode()), TIMEOUT_S)


def lines(count: int) -> bytes:
    return "".join(row(i) + "\n" for i in range(count)).encode()


def declare(broker: Broker, name: str, schema: dict, **more):
    body = json.dumps({"schema": schema, "storage_profile": "local", "initialization": "create_if_absent"} | more)
    headers = {"If-None-Match": "*", "Idempotency-Key": name, "Content-Type": "application/json"}
    return http(broker.port, "PUT", f"/control/v1/streams/{name}", headers=headers, body=body.encode())


def revise(broker: Broker, path: str, revision: int, body: dict):
    headers = {"If-Match": f'"{revision}"', "Idempotency-Key": f"k{revision}", "Content-Type": "application/json"}
    return http(broker.port, "PUT", f"/control/v1/streams/{path}", headers=headers, body=json.dumps(body).encode())


async def wait_for_operations(broker: Broker, name: str) -> None:
    """Waits until the stream has no pending operation. A following change would wait only 250 ms for that."""
    async with asyncio.timeout(TIMEOUT_S):
        while json.loads((await http(broker.port, "GET", f"/control/v1/streams/{name}")).text)["pending"]:
            await asyncio.sleep(0.02)

"""`remote` for a principal that may see its own stream but may not read operations."""

import asyncio
import json
import os
import subprocess
from urllib.parse import urlsplit

from security.auth_fixtures import PASSWORD, REGISTRY, AuthTestCase, basic, conditions, tool
from support.broker import ADAPTER, TIMEOUT_S, A, http, proxy

STREAM = "/control/v1/streams/absent"


class RemoteWithStreamScopedKey(AuthTestCase):
    settings = REGISTRY

    async def get(self, path: str) -> dict:
        return json.loads((await http(self.port, "GET", path, headers=basic("ops"))).text)

    async def failed_revision(self) -> int:
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                view = await self.get(STREAM)
                if view.get("pending") and (await self.get(f"/control/v1/operations/{view['pending']}"))["status"] == "failed":
                    return view["revision"]
                await asyncio.sleep(0.05)

    async def test_failed_operation_retried_by_another_client_is_not_reported_as_success(self):
        key = tool("keys", "add", "own", "--grant", "control.*=absent", "--file", self.keys)
        await self.reload("policy reloaded")
        schema = self.broker.home / "schema.json"
        schema.write_text(json.dumps(A))
        request_seen = is_repeated = False

        def intercept(data, is_answer):
            """After the serve request, drops the command's GET requests until the operation has failed and been retried."""
            nonlocal request_seen
            request_seen |= b"/desired" in data
            return None if request_seen and not is_repeated and data.startswith(b"GET") else data

        async with proxy(self.broker, intercept) as uri:
            args = "remote", "--broker", f"http://{urlsplit(uri).netloc}", "create", "absent", "--schema", schema, "--open-existing"
            options = {"env": os.environ | {"STREAMCAST_TOKEN": key}, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
            command = await asyncio.create_subprocess_exec(ADAPTER.program(), *args, **options)
            headers = basic("ops") | conditions(STREAM, await self.failed_revision())
            again = await http(self.port, "PUT", f"{STREAM}/desired", headers=headers, body=b'{"state":"serving"}')
            self.assertEqual((again.code, command.returncode), (202, None))
            is_repeated = True
            output, _ = await asyncio.wait_for(command.communicate(), 2 * TIMEOUT_S)
        self.assertNotEqual((await self.get(STREAM))["observed"]["state"], "serving")
        self.assertEqual(command.returncode, 3, output)

    async def test_retried_operation_is_not_reported_as_failed_while_queued(self):
        key = tool("keys", "add", "own", "--grant", "control.*=absent", "--file", self.keys)
        await self.reload("policy reloaded")
        schema = self.broker.home / "schema.json"
        schema.write_text(json.dumps(A))
        ops = "remote", "--broker", f"http://ops:{PASSWORD}@127.0.0.1:{self.port}"
        tool(*ops, "create", "absent", "--schema", schema, "--open-existing", "--stopped")
        # Use HTTP directly: the command's exit code would depend on whether the operation has failed yet.
        sent_request = await http(self.port, "PUT", f"{STREAM}/desired", headers=basic("ops") | conditions(STREAM, 1), body=b'{"state":"serving"}')
        self.assertEqual(sent_request.code, 202)
        await self.failed_revision()
        tool(*ops, "create", "ahead", "--schema", schema, "--stopped")
        # The FIFO has no writer, so the operation that reads it blocks forever.
        hint = self.broker.root / "ahead/ahead.metadata/version-hint.text"
        hint.parent.mkdir(parents=True)
        os.mkfifo(hint)
        tool(*ops, "serve", "ahead", "--wait", 0)
        command = ADAPTER.program(), "remote", "--broker", f"http://127.0.0.1:{self.port}", "serve", "absent", "--wait", "4"
        done = subprocess.run(command, env=os.environ | {"STREAMCAST_TOKEN": key}, capture_output=True, timeout=2 * TIMEOUT_S)
        self.assertEqual((await self.get(f"/control/v1/operations/{(await self.get(STREAM))['pending']}"))["status"], "accepted")
        self.assertIn(b"[remote_operation_pending]", done.stderr)

    async def test_schema_with_a_huge_number_hides_neither_streams_nor_failures(self):
        key = tool("keys", "add", "own", "--grant", "control.*=absent", "--file", self.keys)
        await self.reload("policy reloaded")
        body = json.dumps({"schema": A | {"title": 10**400}, "storage_profile": "local"}).encode()
        declared = await http(self.port, "PUT", STREAM, headers=basic("ops") | conditions(STREAM), body=body)
        self.assertEqual(declared.code, 202)
        async with asyncio.timeout(TIMEOUT_S):
            while (await self.get(STREAM))["pending"]:
                await asyncio.sleep(0.05)
        with self.subTest("a list"):
            self.assertIn("absent", tool("remote", "--broker", f"http://ops:{PASSWORD}@127.0.0.1:{self.port}", "streams"))
        command = ADAPTER.program(), "remote", "--broker", f"http://127.0.0.1:{self.port}", "serve", "absent"
        done = subprocess.run(command, env=os.environ | {"STREAMCAST_TOKEN": key}, capture_output=True, timeout=2 * TIMEOUT_S)
        await self.failed_revision()
        self.assertEqual(done.returncode, 3, done.stdout)
        # Nested as deeply as a request body allows; the stream list would nest it three levels deeper.
        path, body = "/control/v1/streams/deep", body.replace(b"%d" % 10**400, b"[" * 982 + b"]" * 982)
        self.assertEqual((await http(self.port, "PUT", path, headers=basic("ops") | conditions(path), body=body)).code, 422)

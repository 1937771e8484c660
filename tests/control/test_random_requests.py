"""Sends random, mostly invalid requests to the control API. CONTROL_CALLS sets their number, and SEED repeats a run.

Every response must have a status and shape that /openapi.json lists for its route, and must not be a 500. Accepted
operations must finish, an idempotency key must always return its first response, and revisions must not decrease.
"""

import asyncio
import json
import random
import time
from collections import Counter
from pathlib import Path

from control.model import OPTIONS, check, schema
from harness.control import basic
from harness.core import http
from harness.server import Adapter, Server
from support.settings import BROKER_ADAPTER, seed, size

NAMES = ["a", "b", "c", "static1", "nope", "bad%20name", ".dot", "%C3%A9", "registry.db", "x" * 129]
STATES = ["serving", "stopped", "retired", "running", None, 1]
SCHEMAS = [
    schema(0), schema(1), schema(2), {}, {"type": "object"}, {"type": "object", "properties": {"a": {"type": "integer", "minimum": 1}}, "required": ["a"]},
    {"type": "object", "properties": {"litelink_offset": {"type": "integer"}}, "required": ["litelink_offset"]}, [], None, "x",
]
RAW = [b"", b"{", b"{} {}", b'{"a":1,"a":2}', b'{"a":NaN}', b'"\xff"', b"[" * 600, b'"' + b"x" * 300_000 + b'"', b"null", b"1e999"]


class RequestFuzzer:
    """Generates requests and checks each response against the OpenAPI description."""

    def __init__(self, server: Server):
        self.rng, self.server, self.calls = random.Random(seed()), server, size("CONTROL_CALLS", short=300, full=800)
        #: Most requests go to the first three names.
        self.names = list(NAMES)
        self.revisions: dict[str, int] = {}
        self.collection = 0
        self.receipts: dict[str, tuple] = {}
        self.counts: dict[int, int] = {}
        self.done: Counter = Counter()

    async def run(self) -> None:
        answer = await http(self.server.port, "GET", "/openapi.json", headers=basic("admin"))
        check(answer.code == 200, f"/openapi.json: {answer.code}")
        self.paths = json.loads(answer.text)["paths"]
        for _ in range(self.calls):
            await self.rng.choice([self.define, self.define, self.set_desired_state, self.set_desired_state, self.set_desired_state, self.migrate, self.read, self.resend])()
        check(self.done, f"no change succeeded: {self.counts}")

    def body(self, value) -> bytes:
        return self.rng.choice(RAW) if self.rng.random() < 0.06 else json.dumps(value).encode()

    def schema(self):
        return self.rng.choice(SCHEMAS[:3] if self.rng.random() < 0.8 else SCHEMAS)

    async def define(self) -> None:
        rng = self.rng
        declaration = {"schema": self.schema(), "storage_profile": rng.choice(["local"] * 8 + ["other", "x", None])}
        if rng.random() < 0.95:
            # Without it a new stream cannot be served.
            declaration["initialization"] = "create_if_absent"
        for key, values in {
            "sort_by": [[], ["id"], ["id", "id"], "id"], "initialization": ["create_if_absent"] * 5 + ["open_existing", "x"],
            "exactly_once": [True, False, 1], "max_replay": [None, 0, 5, -1, 1.0, True, 1 << 80], "limits": [{}, {"max_backlog": 5}, {"max_backlog": 0}, None],
            "group_commit": [True, False, None], "x": [1],
        }.items():
            if rng.random() < (0.05 if key == "x" else 0.25):
                declaration[key] = rng.choice(values)
        await self.change("PUT", "/control/v1/streams/{name}", declaration)

    async def set_desired_state(self) -> None:
        rng = self.rng
        body = {"state": rng.choice(STATES[:2] if rng.random() < 0.9 else STATES)}
        if rng.random() < 0.03:
            body["x"] = 1
        await self.change("PUT", "/control/v1/streams/{name}/desired", body)

    async def migrate(self) -> None:
        rng, name = self.rng, self.rng.choice(self.names[:3])
        view = await self.get("/control/v1/streams/{name}", name)
        stream_id = json.loads(view.text).get("stream_id") if view.code == 200 and rng.random() < 0.9 else "x"
        body = {"stream_id": stream_id, "schema": self.schema(), "sort_by": rng.choice([[], ["id"], ["zz"], None])}
        await self.change("POST", "/control/v1/streams/{name}/migrations", body, name)

    async def read(self) -> None:
        route = self.rng.choice(["/control/v1", "/control/v1/streams", "/control/v1/streams/{name}", "/control/v1/operations/{id}"])
        query = self.rng.choice(["", "", "?limit=1", "?limit=0", "?x=1", "?cursor=zz"]) if route.endswith("streams") else ""
        answer = await self.get(route, self.rng.choice(self.names), query)
        if route.endswith("streams") and answer.code == 200:
            revision = json.loads(answer.text)["revision"]
            check(revision >= self.collection, f"the collection went back from {self.collection} to {revision}")
            self.collection = revision

    async def resend(self) -> None:
        if self.receipts:
            key = self.rng.choice(list(self.receipts))
            sent, code, text = self.receipts[key]
            answer = await http(self.server.port, sent[0], sent[1], headers=sent[2], body=sent[3])
            check((answer.code, answer.text) == (code, text), f"{key} was answered {code} {text} and now {answer.code} {answer.text}")

    async def get(self, route: str, name: str, query: str = ""):
        path = route.replace("{name}", name).replace("{id}", name)
        answer = await http(self.server.port, "GET", path + query, headers=basic("admin"))
        self.verify("GET", route, path, answer)
        return answer

    async def change(self, method: str, route: str, body, name: str | None = None) -> None:
        rng = self.rng
        name = name or rng.choice(self.names[:3] if rng.random() < 0.85 else self.names)
        path = route.replace("{name}", name)
        key = f"key-{rng.randrange(1 << 60)}"
        headers = basic("admin") | {"Idempotency-Key": key, "Content-Type": "application/json"}
        revision = self.revisions.get(name)
        if revision is None:
            headers["If-None-Match"] = "*"
        else:
            headers["If-Match"] = f'"{revision}"'
        for wrong in ("Idempotency-Key", "Content-Type", "If-Match", "If-None-Match"):
            if rng.random() < 0.03:
                headers[wrong] = rng.choice(["", "x y", '"0"', "*", "text/plain"])
        raw = self.body(body)
        answer = await http(self.server.port, method, path, headers=headers, body=raw)
        self.verify(method, route, path, answer)
        if answer.code in (200, 202):
            receipt = json.loads(answer.text)
            check(answer.headers["etag"] == f'"{receipt["revision"]}"', f"{path}: {answer.headers}")
            check(receipt["revision"] == (revision or 0) + (answer.code == 202), f"{path}: {receipt} after {revision}")
            self.revisions[name] = receipt["revision"]
            self.receipts[headers["Idempotency-Key"]] = ((method, path, headers, raw), answer.code, answer.text)
            if has_succeeded := await self.wait_for_operation(receipt["operation_id"]):
                self.done[route.rsplit("/", 1)[1].replace("{name}", "declarations")] += 1
            if (not has_succeeded or body.get("state") == "retired") and name in self.names[:3]:
                # A failed or retired stream rejects almost every request, so replace it with a new one.
                self.names[self.names.index(name)] = f"s{len(self.names)}"
                self.names.append(name)

    async def wait_for_operation(self, operation_id: str) -> bool:
        """Waits for the operation to finish. Returns whether it succeeded."""
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline:
            answer = await http(self.server.port, "GET", f"/control/v1/operations/{operation_id}", headers=basic("admin"))
            if (status := json.loads(answer.text)["status"]) in ("succeeded", "failed"):
                return status == "succeeded"
            await asyncio.sleep(0.005)
        raise AssertionError(f"the operation {operation_id} did not finish")

    def verify(self, method: str, route: str, path: str, answer) -> None:
        self.counts[answer.code] = self.counts.get(answer.code, 0) + 1
        named = self.paths[route][method.lower()]["responses"]
        check(str(answer.code) in named and answer.code != 500, f"{method} {path} -> {answer.code} {answer.text}")
        body = json.loads(answer.text)
        if answer.code >= 400:
            check(set(body) == {"error"} and set(body["error"]) == {"code", "message", "retryable", "operation_id"}, f"{path}: {body}")
            codes = named[str(answer.code)]["description"]
            check(f"`{body['error']['code']}`" in codes, f"{path}: {body} is none of {codes}")


async def run(work: Path) -> None:
    server = Server(Adapter(BROKER_ADAPTER), work / "root", dict(OPTIONS))
    await server.start()
    fuzzer = RequestFuzzer(server)
    try:
        await fuzzer.run()
        check(await server.stop() == 0, "the broker did not stop cleanly")
    finally:
        server.kill()


def test_random_requests_match_the_description(tmp_path):
    asyncio.run(run(tmp_path))

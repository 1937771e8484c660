"""A broker with a policy and a registry, and an HTTP client that records every response for coverage."""

import asyncio
import json
import subprocess
from itertools import count

from harness.control import basic
from harness.core import http
from harness.ws import read_head
from openapi.response_coverage import ApiResponse, ResponseCoverage
from support.broker import ADAPTER, A, Broker, stream

PASSWORD = "pw"
ONE_ROW = {"id": 1, "price": 1.5}
_keys = count(1)
_hashes: list[str] = []


def hashed() -> str:
    if not _hashes:
        command = [str(ADAPTER.program()), "keys", "password"]
        _hashes.append(subprocess.run(command, input=PASSWORD, capture_output=True, text=True, check=True).stdout.strip())
    return _hashes[0]


class ConnectionLimitReached(OSError):
    """The broker is at its connection limit. This 503 is sent before routing, so it belongs to no operation."""


class RecordingBroker(Broker):
    """A broker whose responses are recorded. Principal `admin` has every grant, `reader` has one and `nobody` has none."""

    ledger: ResponseCoverage | None = None

    def __init__(self, *streams: dict, failures: int = 100_000, managed: bool = True, **settings):
        if managed:
            settings = {"registry.profiles.local.revision": "1", "registry.profiles.other.revision": "2"} | settings
        super().__init__(*(streams or (stream("t", A), stream("live", None))), **settings)
        rules = self.home / "policy.toml"
        rules.write_text(
            f'[limits]\nfailures = {failures}\nfailure_s = 600\n[[principal]]\nname = "admin"\npassword = "{hashed()}"\ngrants = "*"\n'
            f'[[principal]]\nname = "nobody"\npassword = "{hashed()}"\ngrants = {{}}\n'
            f'[[principal]]\nname = "reader"\npassword = "{hashed()}"\ngrants = {{ "data.read" = "live" }}\n'
        )
        self.adapter.args += ["--policy", str(rules)]

    async def start(self, timeout: float = 60) -> None:
        await super().start(timeout)
        if RecordingBroker.ledger is None:
            answer = await http(self.port, "GET", "/openapi.json", headers=basic("admin"))
            RecordingBroker.ledger = ResponseCoverage(json.loads(answer.text))

    async def ask(self, method: str, target: str, body=None, *, user="admin", headers=None, raw: bytes | None = None) -> ApiResponse:
        """Sends one request. Adds a content type and, for control API changes, an idempotency key; `headers` overrides both."""
        sent = basic(user) | {"Content-Type": "application/json"}
        if target.startswith("/control") and method != "GET":
            sent["Idempotency-Key"] = f"key-{next(_keys)}"
        sent |= headers or {}
        if raw is None and body is not None:
            raw = json.dumps(body).encode()
        event = await http(self.port, method, target, headers=sent, body=raw)
        return self.took(method, target, ApiResponse(event.code, event.headers, event.text))

    def took(self, method: str, target: str, answer: ApiResponse) -> ApiResponse:
        if answer.status == 503 and not answer.body:
            raise ConnectionLimitReached
        self.ledger.take(method, target, answer.status, answer.code)
        if answer.status in (429, 503):
            assert answer.headers.get("retry-after"), (method, target, answer.headers)
        return answer

    async def wants(self, status: int, code: str | None, *request, **options) -> ApiResponse:
        answer = await self.ask(*request, **options)
        assert (answer.status, answer.code) == (status, code), (request, options, answer.status, answer.body, "wanted", status, code)
        return answer

    async def ended(self, answer: ApiResponse) -> str:
        """Waits for an operation to finish and returns its final status."""
        assert answer.status == 202, answer.body
        while True:
            operation = (await self.ask("GET", f"/control/v1/operations/{answer.json['operation_id']}")).json
            if operation["status"] in ("succeeded", "failed"):
                return operation["status"]
            await asyncio.sleep(0.01)

    async def desire(self, name: str, state: str, match: int) -> str:
        return await self.ended(await self.ask("PUT", f"/control/v1/streams/{name}/desired", {"state": state}, headers={"If-Match": f'"{match}"'}))

    async def declare(self, name: str, **members) -> ApiResponse:
        answer = await self.ask("PUT", f"/control/v1/streams/{name}", declaration(**members), headers={"If-None-Match": "*"})
        assert await self.ended(answer) == "succeeded"
        return answer


def declaration(**members) -> dict:
    return {"schema": A, "storage_profile": "local", "initialization": "create_if_absent"} | members


class DelayedBodyRequest:
    """An HTTP request whose body is sent only when `finish` is called."""

    def __init__(self, broker: RecordingBroker, method: str, target: str, body, headers: dict | None = None, length: int | None = None):
        self.broker, self.method, self.target, self.body = broker, method, target, json.dumps(body).encode()
        length = length or len(self.body)
        fields = basic("admin") | {"Host": "x", "Content-Type": "application/json", "Content-Length": str(length)}
        if target.startswith("/control/"):  # the batch API takes its idempotency key in the body
            fields["Idempotency-Key"] = f"key-{next(_keys)}"
        fields |= headers or {}
        self.head = f"{method} {target} HTTP/1.1\r\n" + "".join(f"{name}: {value}\r\n" for name, value in fields.items()) + "\r\n"

    async def open(self) -> "DelayedBodyRequest":
        self.reader, self.writer = await asyncio.open_connection("127.0.0.1", self.broker.port)
        self.writer.write(self.head.encode())
        await self.writer.drain()
        return self

    async def finish(self) -> ApiResponse | None:
        """Sends the body and returns the response, or None if the connection is gone."""
        try:
            self.writer.write(self.body)
            return await self.answer()
        except (OSError, asyncio.IncompleteReadError):
            return None

    async def answer(self) -> ApiResponse:
        status, headers = await asyncio.wait_for(read_head(self.reader), 60)
        body = await self.reader.readexactly(int(headers["content-length"]))
        return self.broker.took(self.method, self.target, ApiResponse(status, headers, body.decode()))

    def close(self) -> None:
        self.writer.close()

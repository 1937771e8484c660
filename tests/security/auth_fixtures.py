"""Test fixtures for authentication: a broker with a policy, and raw HTTP request builders."""

import asyncio
import base64
import contextlib
import json
import os
import re
import resource
import signal
import subprocess
import time
import uuid

import websockets

from support.broker import ADAPTER, TIMEOUT_S, A, AsyncTestCase, Broker, eventually, http, metrics, stream

PASSWORD = "correct-horse-battery"
WRONG = "wrong-horse-battery"
KEY = "dGhlIHNhbXBsZSBub25jZQ=="
GREETING = b'{"streamcast"'
REGISTRY = {"registry.profiles.local.revision": "1"}


def tool(*args, **options) -> str:
    done = subprocess.run([str(ADAPTER.program()), *map(str, args)], capture_output=True, text=True, timeout=60, **options)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def allow_many_sockets() -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, [resource.getrlimit(resource.RLIMIT_NOFILE)[1]] * 2)


def basic(user: str = "ann", password: str = PASSWORD) -> dict:
    return {"Authorization": "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()}


def conditions(path: str, revision: int = 0) -> dict:
    """Returns the idempotency and precondition headers that a control API change needs; empty for other paths."""
    if not path.startswith("/control/"):
        return {}
    match = {"If-Match": f'"{revision}"'} if revision else {"If-None-Match": "*"}
    return {"Idempotency-Key": uuid.uuid4().hex, "Content-Type": "application/json"} | match


def request(method: str, target: str, fields: dict | list = (), body: bytes = b"") -> bytes:
    fields = list(fields.items()) if isinstance(fields, dict) else list(fields)
    lines = [f"{method} {target} HTTP/1.1", "Host: localhost", *(f"{name}: {value}" for name, value in fields)]
    return "\r\n".join(lines).encode() + b"\r\n\r\n" + body


def upgrade(target: str, fields: dict | list = (), body: bytes = b"") -> bytes:
    fields = list(fields.items()) if isinstance(fields, dict) else list(fields)
    upgrade_headers = [("Connection", "Upgrade"), ("Upgrade", "websocket"), ("Sec-WebSocket-Version", "13"), ("Sec-WebSocket-Key", KEY)]
    return request("GET", target, [*upgrade_headers, *fields], body)


async def answers(
    port: int, sent: bytes, within: float = TIMEOUT_S, quiet: float = 0.3, until: bytes = b"", reached: asyncio.Event | None = None, **options
) -> bytes:
    """Sends raw bytes and returns the response, read until EOF or until `until` has arrived and the peer is quiet.

    Sets `reached` on the first bytes.
    """
    reader, writer = await asyncio.open_connection("127.0.0.1", port, **options)
    found = b""
    try:
        writer.write(sent)
        deadline = time.monotonic() + within
        while time.monotonic() < deadline:
            wait = quiet if found and until in found else max(0, deadline - time.monotonic())
            try:
                more = await asyncio.wait_for(reader.read(65_536), wait)
            except (TimeoutError, ConnectionError):
                break
            if not more:
                break
            found += more
            if reached:
                reached.set()
    except ConnectionError:
        pass
    finally:
        writer.close()
    return found


def codes(answer: bytes) -> list[int]:
    """Returns the HTTP status codes in a response. A 101 followed directly by close 1013 is returned as 1013."""
    parts = [part for part in answer.split(b"HTTP/1.1 ")[1:] if part[:3].isdigit()]
    return [1013 if re.match(rb"101 [^\x80-\xff]*\r\n\r\n\x88[\x00-\x7d]\x03\xf5", part) else int(part[:3]) for part in parts]


class AuthTestCase(AsyncTestCase):
    """Starts a broker with a policy: `ann` may read `r`, `ops` may do everything, and `etl` may publish with an API key."""

    settings: dict = {}
    policy = ""

    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.broker = Broker(stream("r", A), stream("secret", A), log="trace", **self.settings)
        self.rules = self.broker.home / "policy.toml"
        self.keys = self.broker.home / "keys.json"
        if not hasattr(AuthTestCase, "hash"):
            AuthTestCase.hash = tool("keys", "password", input=PASSWORD)
        self.write_policy()
        self.key = tool("keys", "add", "etl", "--grant", "data.publish=r", "--file", self.keys)
        self.broker.adapter.args += ["--policy", str(self.rules), "--keys", str(self.keys), *self.more_args()]
        await self.broker.start()
        self.port = self.broker.port

    def more_args(self) -> list[str]:
        return []

    def write_policy(self):
        self.rules.write_text(
            f'{self.policy}\n[[principal]]\nname = "ann"\npassword = "{self.hash}"\n[principal.grants]\n"data.read" = "r"\n'
            f'[[principal]]\nname = "ops"\npassword = "{self.hash}"\ngrants = "*"\n'
        )

    async def asyncTearDown(self):
        await self.broker.__aexit__()

    async def codes(self, sent: bytes) -> list[int]:
        return codes(await answers(self.port, sent))

    async def reload(self, expected_text: str):
        before = self.log().count(expected_text)
        self.broker.signal(signal.SIGHUP)
        await eventually(lambda: self.log().count(expected_text) > before, f"no {expected_text!r} in the log")

    async def hold_a_reload(self):
        """Starts a reload that blocks forever on reading the issuer's JWKS file."""
        keys = self.broker.home / "jwks.json"
        keys.unlink(missing_ok=True)
        os.mkfifo(keys)
        self.broker.signal(signal.SIGHUP)

        def opened() -> int | None:
            """Opens the FIFO for writing, which succeeds only once the broker is reading it."""
            with contextlib.suppress(OSError):
                return os.open(keys, os.O_WRONLY | os.O_NONBLOCK)

        self.addCleanup(os.close, await eventually(opened, "the keys were not reloaded"))

    async def metric(self, name: str) -> float:
        return metrics((await http(self.port, "GET", "/metrics", headers=basic("ops"))).text)[name]

    async def closed(self, socket) -> int:
        try:
            while True:
                await asyncio.wait_for(socket.recv(), TIMEOUT_S)
        except websockets.exceptions.ConnectionClosed as end:
            return end.rcvd.code

    async def described(self) -> dict[tuple[str, str], dict]:
        """Returns the operations in the broker's OpenAPI document, keyed by method and path."""
        paths = json.loads((await http(self.port, "GET", "/openapi.json", headers=basic("ops"))).text)["paths"]
        return {(method.upper(), path): call for path, calls in paths.items() for method, call in calls.items()}

    def log(self) -> str:
        return self.broker.log_path.read_text(errors="replace")


def greeting(answer: bytes) -> dict | None:
    """Returns the greeting in a raw response, or None if there is none."""
    start = answer.find(GREETING)
    if start < 0:
        return None
    return json.JSONDecoder().raw_decode(answer[start:].decode(errors="replace"))[0]


class JwtTestCase(AuthTestCase):
    """Adds a token issuer to the policy, whose tokens may read and publish `r`."""

    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.private = self.broker.home / "ed.pem"
        subprocess.run(["openssl", "genpkey", "-algorithm", "ED25519", "-out", self.private], check=True)
        public = subprocess.run(["openssl", "pkey", "-in", self.private, "-pubout", "-outform", "DER"], check=True, capture_output=True).stdout[-32:]
        jwks = {"keys": [{"kty": "OKP", "crv": "Ed25519", "kid": "k", "x": self.text(public)}]}
        (self.broker.home / "jwks.json").write_text(json.dumps(jwks))
        issuer = '[[issuer]]\nissuer = "https://id.example"\naudience = "streamcast"\njwks_file = "jwks.json"\nleeway_s = 0\n[issuer.grants]\n"data.*" = "r"\n'
        self.rules.write_text(self.rules.read_text() + issuer)
        await self.broker.restart()

    @staticmethod
    def text(data: bytes) -> str:
        return base64.urlsafe_b64encode(data).rstrip(b"=").decode()

    def token(self, head=(), **claims) -> dict:
        claims = {"iss": "https://id.example", "aud": "streamcast", "sub": "ann", "exp": time.time() + 60} | claims
        parts = [self.text(json.dumps(part).encode()) for part in ({"alg": "EdDSA", "kid": "k", **dict(head)}, claims)]
        (self.broker.home / "signed").write_text(".".join(parts))
        command = ["openssl", "pkeyutl", "-sign", "-rawin", "-inkey", self.private, "-in", self.broker.home / "signed"]
        return {"Authorization": "Bearer " + ".".join([*parts, self.text(subprocess.run(command, check=True, capture_output=True).stdout)])}

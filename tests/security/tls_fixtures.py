"""Base class and client contexts for tests of a broker that serves TLS."""

import asyncio
import os
import ssl

import websockets

from security.auth_fixtures import (
    AuthTestCase,
    answers,
    basic,
    request,
)
from support.broker import TIMEOUT_S, metrics
from support.certificates import certificate


def trusting(*certs, own: tuple | None = None) -> ssl.SSLContext:
    context = ssl.create_default_context()
    for cert in certs:
        context.load_verify_locations(cert)
    context.set_alpn_protocols(["http/1.1", "h2"])
    if own:
        context.load_cert_chain(*own)
    return context


class TlsTestCase(AuthTestCase):
    """Starts a broker with a self-signed certificate."""

    # Kernel TLS mode, set by the kTLS suite.
    kernel = os.environ.get("TLS_KERNEL", "")

    def more_args(self) -> list[str]:
        self.cert, self.key_file = certificate(self.broker.home, "server")
        self.context = trusting(self.cert)
        if self.kernel:
            # An emulated machine can take longer than the pong timeout to drain its sockets.
            self.broker.adapter.settings["keepalive_timeout_s"] = 300
            self.broker.adapter.settings["tls"] = InlineTomlTable(cert=str(self.cert), key=str(self.key_file), kernel=self.kernel)
        return ["--tls-cert", str(self.cert), "--tls-key", str(self.key_file)]

    def uri(self, name: str) -> str:
        return f"wss://localhost:{self.port}/{name}"

    def connect(self, name: str, user: str = "ops", **options):
        # Relax the client's timeouts so that a stalled machine does not fail the test.
        relaxed_timeouts = {"open_timeout": TIMEOUT_S, "ping_interval": None}
        options = {"ssl": self.context, "additional_headers": basic(user), "max_size": None, "compression": None} | relaxed_timeouts | options
        return websockets.connect(self.uri(name), **options)

    async def secret(self, sent: bytes, **options) -> bytes:
        return await answers(self.port, sent, ssl=self.context, server_hostname="localhost", **options)

    async def makers(self) -> tuple[int, int]:
        """Returns the number of connections encrypted by the kernel and by shards."""
        found = metrics((await self.secret(request("GET", "/metrics", basic("ops")), until=b"streamcast_loop_iterations_total")).decode())
        by = [sum(v for k, v in found.items() if k.startswith(f"streamcast_tls_{maker}_connections{{")) for maker in ("kernel", "shard")]
        return int(by[0]), int(by[1])

    async def settled(self, expected: tuple[int, int]):
        deadline = asyncio.get_running_loop().time() + TIMEOUT_S
        while (found := await self.makers()) != expected and asyncio.get_running_loop().time() < deadline:
            await asyncio.sleep(0.05)
        self.assertEqual(found, expected)


class InlineTomlTable(dict):
    """A dict that formats as a TOML inline table."""

    def __str__(self):
        return "{ " + ", ".join(f'{key} = "{value}"' for key, value in self.items()) + " }"

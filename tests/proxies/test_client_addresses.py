"""Clients behind trusted proxies are identified by their own addresses, which they cannot forge."""

import asyncio
import json
import ssl

from proxies.servers import haproxy, nginx
from security.auth_fixtures import GREETING, AuthTestCase, answers, basic, codes, greeting, request, upgrade
from support.broker import with_timeout
from support.certificates import certificate

GUESSER, NEIGHBOUR = "127.0.0.66", "127.0.0.77"
FAILURES = 2
CLOSE = {"Connection": "close"}


def proxy_header(source: str) -> bytes:
    return f"PROXY TCP4 {source} 127.0.0.1 4000 80\r\n".encode()


class AddressCase(AuthTestCase):
    policy = f'trusted_proxies = ["127.0.0.1"]\n[limits]\nfailures = {FAILURES}\nfailure_s = 600'
    tls = None

    async def send(self, port: int, source: str, sent: bytes, **options) -> bytes:
        return await answers(port, sent, local_addr=(source, 0), ssl=self.tls, quiet=0.05, **{"until": b"\r\n\r\n", **options})

    async def assert_only_the_guesser_is_blocked(self, port: int, prefix: str = ""):
        for number in range(FAILURES + 1):
            forged = basic("ops", f"guess {number}") | {"X-Forwarded-For": NEIGHBOUR}
            await self.send(port, GUESSER, upgrade(f"{prefix}/r", forged))
        for sent, status in [(upgrade(f"{prefix}/r", basic("ops")), 101), (request("GET", f"{prefix}/stats", basic("ops")), 200)]:
            self.assertEqual([codes(await self.send(port, source, sent)) for source in (GUESSER, NEIGHBOUR)], [[1013 if status == 101 else 429], [status]])

    async def assert_connection_is_listed_with_its_address(self, port: int):
        reader, writer = await asyncio.open_connection("127.0.0.1", port, local_addr=(NEIGHBOUR, 0), ssl=self.tls)
        self.addCleanup(writer.close)
        writer.write(upgrade("/r", basic()))
        await with_timeout(reader.readuntil(GREETING))
        fields = basic("ops") | CLOSE | {"Content-Type": "application/json", "Content-Length": 2}
        listing = await self.send(port, "127.0.0.2", request("POST", "/v1/admin/connections", fields, b"{}"), until=b"never")
        self.assertIn(json.dumps(f"{NEIGHBOUR}:{writer.get_extra_info('sockname')[1]}").encode(), listing)


class Plain(AddressCase):
    async def test_chain_of_http_proxies(self):
        """nginx extends the X-Forwarded-For header, and HAProxy adds another."""
        inner = haproxy(self, self.port, "mode http", "option forwardfor")
        await self.assert_only_the_guesser_is_blocked(nginx(self, inner.port).port, "/feeds")

    async def test_proxy_protocol_version_2(self):
        proxy = haproxy(self, self.port, "mode tcp", server_options="send-proxy-v2 proxy-v2-options crc32c")
        await self.assert_connection_is_listed_with_its_address(proxy.port)
        await self.assert_only_the_guesser_is_blocked(proxy.port)

    async def test_proxy_protocol_version_1_behind_an_http_proxy(self):
        inner = haproxy(self, self.port, "mode tcp", server_options="send-proxy")
        await self.assert_only_the_guesser_is_blocked(nginx(self, inner.port).port, "/feeds")

    async def test_proxy_header_is_accepted_once_and_only_from_a_trusted_proxy(self):
        header, sent = proxy_header("192.0.2.1"), upgrade("/r", basic())
        self.assertEqual(codes(await self.send(self.port, GUESSER, header + sent)), [400])
        self.assertEqual(codes(await self.send(self.port, "127.0.0.1", proxy_header("127.0.0.1") + header + sent)), [400])
        self.assertEqual(greeting(await self.send(self.port, "127.0.0.1", header + sent, until=GREETING))["stream"], "r")

    async def test_proxy_header_may_arrive_in_pieces(self):
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        self.addCleanup(writer.close)
        sent = proxy_header("192.0.2.1") + upgrade("/r", basic())
        for start, end in [(0, 3), (3, 20), (20, 60), (60, None)]:
            writer.write(sent[start:end])
            await asyncio.sleep(0.05)
        await with_timeout(reader.readuntil(GREETING))


class Encrypted(AddressCase):
    def more_args(self) -> list[str]:
        cert, key = certificate(self.broker.home, "broker")
        self.tls = ssl.create_default_context(cafile=cert)
        return ["--tls-cert", str(cert), "--tls-key", str(key)]

    async def test_proxy_header_precedes_the_tls_handshake(self):
        proxy = haproxy(self, self.port, "mode tcp", server_options="send-proxy-v2")
        await self.assert_connection_is_listed_with_its_address(proxy.port)
        await self.assert_only_the_guesser_is_blocked(proxy.port)

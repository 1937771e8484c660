"""Health checks are answered, and new clients served, however many connections other clients hold."""

import asyncio
import contextlib
import select
import signal
import socket
import ssl

from harness.server import free_port
from security.auth_fixtures import allow_many_sockets, answers, codes, request, upgrade
from security.tls_fixtures import InlineTomlTable, trusting
from support.broker import TIMEOUT_S, A, AsyncTestCase, Broker, row, stream, wait_for_metric, with_timeout
from support.certificates import certificate

ENTRIES = "/v1/streams/r/entries"
BODY = b'{"entries":[%s]}' % row(1).encode()
CLOSING = {"Connection": "close"}
INSERT = request("POST", ENTRIES, CLOSING | {"Content-Length": len(BODY)}, BODY)
FLOOD = 300

#: What a connection sends before it stalls.
STALLS = {
    "nothing": b"",
    "PROXY header": b"PROXY TCP4 192.0.2.1 ",
    "request head": b"GET /stats HTTP/1.1\r\nHo",
    "request body": INSERT[:-5],
    "keep-alive": request("GET", "/healthz"),
    "second request": request("GET", "/healthz") + b"GET /st",
}


def client_hello() -> bytes:
    outgoing = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="localhost").do_handshake()
    return outgoing.read()


async def status(port: int, sent: bytes, **options) -> int:
    """Returns the status of a request. Repeats it if its own connection is evicted while this process is paused."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            with contextlib.suppress(ConnectionError):
                if found := codes(await answers(port, sent, **options)):
                    return found[0]


class HealthCase(AsyncTestCase):
    def setUp(self):
        allow_many_sockets()
        self.control = free_port()

    def broker(self, **settings) -> Broker:
        return Broker(stream("r", A), control_listen=f"127.0.0.1:{self.control}", **settings)

    @contextlib.contextmanager
    def flood(self, port: int, sent: bytes):
        with contextlib.ExitStack() as sockets:
            for _ in range(FLOOD):
                peer = sockets.enter_context(socket.create_connection(("127.0.0.1", port), TIMEOUT_S))
                with contextlib.suppress(ConnectionError):
                    peer.sendall(sent)
            yield

    async def assert_probes_are_answered(self, broker: Broker, paths=("/healthz", "/readyz", "/metrics"), **options):
        for port in broker.port, self.control:
            for path in paths:
                self.assertEqual(await status(port, request("GET", path, CLOSING), **options), 200, path)


class IdleConnections(HealthCase):
    async def test_stalled_connections_give_way_on_both_listeners(self):
        for name, sent in STALLS.items():
            async with self.broker(max_connections=20) as broker:
                subscriber, _ = await broker.attach("r")
                with self.subTest(name), self.flood(broker.port, sent), self.flood(self.control, sent):
                    await self.assert_probes_are_answered(broker)
                    async with asyncio.timeout(TIMEOUT_S):
                        # Stalled bodies count as requests for a moment.
                        while (found := await status(broker.port, INSERT)) == 503:
                            await asyncio.sleep(0.05)
                    self.assertEqual(found, 200)
                    self.assertIn(b'"id":1', await subscriber.first())
                    self.assertGreater((await broker.metrics())["streamcast_evicted_connections_total"], 0)

    async def test_stalled_upload_gives_way_to_a_new_request(self):
        async with self.broker(max_connections=1) as broker:
            await broker.ready()
            reader, writer = await asyncio.open_connection("127.0.0.1", broker.port)
            self.addCleanup(writer.close)
            writer.write(request("POST", ENTRIES, {"Content-Length": 9, "Expect": "100-continue"}))
            self.assertEqual(codes(await with_timeout(reader.readuntil(b"\r\n\r\n"))), [100])
            async with asyncio.timeout(TIMEOUT_S):
                while await status(broker.port, upgrade("/r")) != 101:
                    await asyncio.sleep(0.05)
            # The request timeout would have sent a 503.
            self.assertEqual(await with_timeout(reader.read()), b"")

    async def test_stalled_tls_handshakes_give_way(self):
        async with self.broker(max_connections=20) as broker:
            cert, key = certificate(broker.home, "server")
            broker.adapter.settings["tls"] = InlineTomlTable(cert=cert, key=key)
            await broker.restart()
            tls = {"ssl": trusting(cert), "server_hostname": "localhost"}
            with self.flood(broker.port, client_hello()), self.flood(self.control, client_hello()[:50]):
                await self.assert_probes_are_answered(broker, **tls)
                self.assertEqual(await status(broker.port, upgrade("/r"), **tls), 101)
                found = await answers(broker.port, request("GET", "/metrics", CLOSING), until=b"evicted_connections_total", **tls)
                self.assertRegex(found, rb"\nstreamcast_evicted_connections_total [1-9]")

    async def test_idle_connections_give_way_at_the_open_file_limit(self):
        async with self.broker(prefix=["prlimit", "--nofile=256"]) as broker:
            with self.flood(broker.port, b""):
                await self.assert_probes_are_answered(broker)
                await wait_for_metric(broker, "streamcast_evicted_connections_total", lambda count: count > 0)

    async def test_idle_connections_stay_while_there_is_room(self):
        async with self.broker() as broker:
            with self.flood(broker.port, STALLS["keep-alive"]):
                await wait_for_metric(broker, "streamcast_http_connections", lambda count: count > FLOOD)
                await asyncio.sleep(1)
                self.assertEqual((await broker.metrics())["streamcast_evicted_connections_total"], 0)


class HandshakeFlood(HealthCase):
    async def test_health_check_overtakes_waiting_handshakes(self):
        async with self.broker() as broker:
            # Signing with this key takes milliseconds, so that the flood is still waiting when the check arrives.
            cert, key = certificate(broker.home, "server", key_type=("rsa:4096",))
            broker.adapter.settings["tls"] = InlineTomlTable(cert=cert, key=key)
            await broker.restart()
            await broker.ready()
            context, hello = trusting(cert), client_hello()
            with contextlib.ExitStack() as sockets:
                broker.freeze()
                flood = [sockets.enter_context(socket.create_connection(("127.0.0.1", broker.port), TIMEOUT_S)) for _ in range(2 * FLOOD)]
                for peer in flood:
                    peer.sendall(hello)
                probe = sockets.enter_context(socket.create_connection(("127.0.0.1", broker.port), TIMEOUT_S, ("127.0.0.2", 0)))
                broker.signal(signal.SIGCONT)
                with context.wrap_socket(probe, server_hostname="localhost") as secured:
                    secured.sendall(request("GET", "/readyz"))
                    self.assertEqual(codes(secured.recv(1000)), [200])
                answered = select.poll()
                for peer in flood:
                    answered.register(peer, select.POLLIN)
                self.assertLess(len(answered.poll(0)), len(flood) - 10)


class FullBroker(HealthCase):
    async def test_only_probes_are_served_when_active_connections_reach_the_limit(self):
        for settings in {"max_connections": 20}, {"prefix": ["prlimit", "--nofile=256"]}:
            async with self.broker(**settings) as broker:
                limit = int((await broker.metrics())["streamcast_max_connections"])
                held = [(await broker.attach("r"))[0] for _ in range(limit)]
                await self.assert_probes_are_answered(broker)
                self.assertEqual([await status(broker.port, sent) for sent in (INSERT, upgrade("/r"))], [503, 1013])
                events = await answers(broker.port, request("GET", ENTRIES, {"Accept": "text/event-stream"}), until=b"retry")
                self.assertRegex(events, rb"(?s)\AHTTP/1.1 200 .*text/event-stream.*\nretry: 1000\n\n")
                self.assertGreaterEqual((await broker.metrics())["streamcast_http_refused_total"], 2)
                with self.flood(broker.port, b""):
                    await self.assert_probes_are_answered(broker)
                    self.assertEqual(await status(self.control, INSERT), 200)
                for peer in held:
                    self.assertIn(b'"id":1', await peer.first())


class ClientCertificates(HealthCase):
    async def test_client_without_a_certificate_gets_health_checks_and_nothing_else(self):
        async with self.broker() as broker:
            (cert, key), client = certificate(broker.home, "server"), certificate(broker.home, "client")
            broker.adapter.settings["tls"] = InlineTomlTable(cert=cert, key=key, client_ca=client[0])
            await broker.restart()
            tls = {"ssl": trusting(cert), "server_hostname": "localhost"}
            await self.assert_probes_are_answered(broker, ("/healthz", "/readyz"), **tls)
            paths = "/", "/metrics", "/stats", "/control/v1", ENTRIES, "/healthz/../stats"
            for port in broker.port, self.control:
                for sent in *(request("GET", path) for path in paths), INSERT, upgrade("/r"), upgrade("/healthz"):
                    found = await answers(port, request("GET", "/healthz") + sent, until=b"is required", **tls)
                    self.assertEqual(codes(found), [200, 403], sent)
            self.assertEqual(await status(broker.port, INSERT, **tls | {"ssl": trusting(cert, own=client)}), 200)

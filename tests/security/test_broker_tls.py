"""TLS: HTTP and WebSocket service, handshake limits, certificate reloads and client certificates."""

import asyncio
import contextlib
import json
import os
import shutil
import signal
import socket
import ssl
import subprocess
import unittest

import websockets

from harness.ws import CLOSE, TEXT, frame
from security.auth_fixtures import (
    GREETING,
    PASSWORD,
    REGISTRY,
    allow_many_sockets,
    answers,
    basic,
    codes,
    greeting,
    request,
    tool,
    upgrade,
)
from security.tls_fixtures import InlineTomlTable, TlsTestCase, trusting
from support.broker import ADAPTER, TIMEOUT_S, A, Broker, eventually, metrics, row, rows, stream, with_timeout
from support.certificates import certificate, revocation

ROWS = 30_000


@unittest.skipUnless(shutil.which("openssl"), "needs openssl")
class TlsService(TlsTestCase):
    async def test_http_and_websockets_are_served(self):
        self.assertEqual(codes(await self.secret(request("GET", "/healthz"))), [200])
        self.assertEqual(codes(await self.secret(request("GET", "/stats"))), [401])
        self.assertEqual(codes(await self.secret(upgrade("/secret", basic()))), [403])
        # Two requests on one connection; the second is a WebSocket upgrade.
        found = await self.secret(request("GET", "/healthz") + upgrade("/r", basic()), until=GREETING)
        self.assertEqual(codes(found), [200, 101])
        self.assertEqual(greeting(found)["stream"], "r")
        _, writer = await asyncio.open_connection("127.0.0.1", self.port, ssl=self.context, server_hostname="localhost")
        self.assertEqual(writer.get_extra_info("ssl_object").selected_alpn_protocol(), "http/1.1")
        writer.close()

    async def test_plaintext_requests_are_not_served(self):
        for sent in (request("GET", "/healthz"), upgrade("/r", basic()), b"\x16\x03\x01rubbish" * 100, b"\x00" * 5000):
            found = await answers(self.port, sent)
            self.assertNotIn(b"HTTP/1.1 101", found)
            self.assertNotIn(b"HTTP/1.1 200", found)
        self.assertEqual(codes(await self.secret(request("GET", "/healthz"))), [200])

    async def test_rows_are_published_and_delivered_intact_and_in_order(self):
        # Rows are read only after all are published, and socket buffer sizes vary, so allow a full backlog.
        self.broker.config["streams"][0]["limits"] = {"max_backlog": ROWS}
        await self.broker.restart()
        async with self.connect("r?publish") as pub, self.connect("r") as live, self.connect("r?where=%7B%22id%22:7%7D") as filtered:
            for socket in (pub, live, filtered):
                await socket.recv()
            for start in range(0, ROWS, 1000):
                await pub.send(rows(start, 1000, "x" * 100))
            for _ in range(ROWS // 1000):
                self.assertIn("ok", json.loads(await pub.recv()))
            found = [json.loads(await with_timeout(live.recv())) for _ in range(ROWS)]
            self.assertEqual([offset for offset, _, _ in found], list(range(1, ROWS + 1)))
            self.assertEqual(json.loads(await filtered.recv())[2]["id"], 7)
            await pub.send(b"x" * 5)
            self.assertEqual(json.loads(await pub.recv())["error"], "bad_frame")
        # Replay to a slow reader, whose socket is full most of the time.
        async with self.connect("r?offset=0", max_queue=1) as slow:
            await slow.recv()
            for expected in range(1, ROWS + 1):
                if expected % 5000 == 0:
                    await asyncio.sleep(0.3)
                offset, _, found = json.loads(await with_timeout(slow.recv()))
                self.assertEqual((offset, found["name"]), (expected, "x" * 100))
            await (await slow.ping())
        self.assertEqual((slow.close_code, slow.close_reason), (1000, ""))

    async def test_message_split_across_tls_records_is_reassembled(self):
        """The client writes the frame one byte at a time."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port, ssl=self.context, server_hostname="localhost")
        writer.write(upgrade("/r?publish", basic("ops")))
        await reader.readuntil(b'"stream_id"')
        text = row(1).encode()
        for byte in frame(TEXT, text):
            writer.write(bytes([byte]))
            await writer.drain()
        await asyncio.wait_for(reader.readuntil(b'{"ok":[1]}'), TIMEOUT_S)
        writer.close()

    async def publish_and_end(self, frames: bytes, last: bytes) -> bytes:
        """Sends frames together with TLS close_notify. Returns the response up to `last`."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        self.addCleanup(writer.close)
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        records = self.context.wrap_bio(incoming, outgoing, server_hostname="localhost")

        async def step(operation):
            while True:
                try:
                    return operation()
                except ssl.SSLWantReadError:
                    writer.write(outgoing.read())
                    self.assertTrue(incoming.write(await asyncio.wait_for(reader.read(65_536), TIMEOUT_S)), "the connection closed unexpectedly")

        async def until(end: bytes) -> bytes:
            received = b""
            while end not in received:
                received += (more := await step(records.read))
                self.assertTrue(more, received)
            return received

        await step(records.do_handshake)
        records.write(upgrade("/r?publish", basic("ops")))
        await until(b'"stream_id"')
        records.write(frames)
        with contextlib.suppress(ssl.SSLWantReadError):
            records.unwrap()
        writer.write(outgoing.read())
        return await until(last)

    async def test_frames_sent_with_close_notify_are_answered(self):
        """This holds even though the shard yields to other connections after a rejected frame."""
        frames = frame(TEXT, b"{}") + frame(TEXT, row(1).encode()) + frame(CLOSE, b"\x03\xe8")
        self.assertIn(b'{"ok":[1]}', await self.publish_and_end(frames, b"\x88\x02\x03\xe8"))

    async def test_frame_beyond_the_window_is_stored_after_close_notify(self):
        count = 64 + 1
        await self.publish_and_end(b"".join(frame(TEXT, row(i).encode()) for i in range(count)), b"")
        async with self.connect("r?offset=0") as socket, asyncio.timeout(TIMEOUT_S):
            await socket.recv()
            self.assertEqual([json.loads(await socket.recv())[2]["id"] for _ in range(count)], list(range(count)))

    async def test_a_websocket_counts_as_one_accepted_connection(self):
        for _ in range(20):
            async with self.connect("r") as socket:
                await socket.recv()
        # The startup probe made one more connection.
        created, counted = 21, 0
        while counted < 21:
            self.assertLess(created, 21 + 2 * TIMEOUT_S, "the connections were not counted")
            await asyncio.sleep(0.5)
            found = metrics((await self.secret(request("GET", "/metrics", basic("ops")), until=b"streamcast_loop_iterations_total")).decode())
            created, counted = created + 1, sum(v for k, v in found.items() if k.startswith("streamcast_connections_accepted_total{"))
        self.assertLessEqual(counted, created)

    async def test_websocket_close_frames_are_delivered_over_tls(self):
        async with self.connect("nope") as socket:
            with self.assertRaises(websockets.exceptions.ConnectionClosed) as end:
                await socket.recv()
        self.assertEqual(end.exception.rcvd.code, 4404)
        found = await self.secret(upgrade("/r", basic("ops")) + b"\x88\x82\0\0\0\0\x03\xe8", until=b"\x88\x02\x03\xe8")
        self.assertTrue(found.endswith(b"\x88\x02\x03\xe8"), found[-20:])

    async def test_official_client_publishes_and_subscribes_over_tls(self):
        import streamcast as sc

        base = f"ops:correct-horse-battery@localhost:{self.port}/r"
        async with sc.connect(f"wss://{base}", ssl=self.context) as sub, sc.publish(f"wss://{base}", ssl=self.context) as pub:
            await pub.send({"id": 1, "price": 1.5})
            self.assertEqual((await sub.recv())[2]["id"], 1)

    async def test_certificates_are_reloaded_without_a_restart(self):
        async def is_unfinished() -> float:
            answer = await self.secret(request("GET", "/metrics", basic("ops") | {"Connection": "close"}), until=b"never")
            return metrics(answer.decode())["streamcast_reload_unfinished"]

        async with self.connect("r") as before:
            await before.recv()
            cert, key = certificate(self.broker.home, "next")
            shutil.copy(key, self.key_file)
            shutil.copy(cert, self.cert)
            self.broker.signal(signal.SIGHUP)
            await eventually(lambda: "certificates reloaded" in self.log(), "the certificates were not reloaded")
            with self.assertRaises(ssl.SSLError):
                await self.secret(request("GET", "/healthz"))
            await (await before.ping())
        self.context = trusting(cert)
        self.assertEqual(codes(await self.secret(request("GET", "/healthz"))), [200])
        self.assertEqual(await is_unfinished(), 0)
        self.cert.write_text("rubbish")
        self.broker.signal(signal.SIGHUP)
        await eventually(lambda: "cannot reload the certificates" in self.log(), "the reload failure was not logged")
        self.assertEqual(await is_unfinished(), 1)
        self.assertEqual(codes(await self.secret(request("GET", "/healthz"))), [200])

    async def test_revocation_closes_only_the_affected_connections(self):
        key = {"Authorization": f"Bearer {self.key}"}
        async with self.connect("r?publish", additional_headers=key) as etl, self.connect("r", "ann") as ann, self.connect("r?publish") as ops:
            await etl.recv(), await ann.recv(), await ops.recv()
            tool("keys", "revoke", self.key.split("_")[1], "--file", self.keys)
            self.rules.write_text(self.rules.read_text().replace('"data.read" = "r"', '"data.read" = "q"'))
            await self.reload("policy reloaded")
            self.assertEqual((await self.closed(etl), await self.closed(ann)), (4401, 4401))
            await ops.send(row(1))
            self.assertEqual(json.loads(await asyncio.wait_for(ops.recv(), TIMEOUT_S)), {"ok": [1]})

    async def test_rejected_client_hello_gets_a_tls_alert(self):
        self.context.set_alpn_protocols(["h2"])
        with self.assertRaisesRegex(ssl.SSLError, "alert|ALERT"):
            await self.secret(request("GET", "/healthz"))

    async def test_incomplete_handshake_times_out(self):
        peers = [await asyncio.open_connection("127.0.0.1", self.port) for _ in range(100)]
        for _, writer in peers:
            writer.write(b"\x16\x03\x01\x02\x00\x01\x00")
        self.assertEqual(codes(await self.secret(request("GET", "/healthz"))), [200])
        ends = await asyncio.wait_for(asyncio.gather(*(reader.read() for reader, _ in peers), return_exceptions=True), TIMEOUT_S)
        self.assertEqual(len(ends), 100)


@unittest.skipUnless(shutil.which("openssl"), "needs openssl")
class IdleTlsConnections(TlsTestCase):
    """Connections that have completed the TLS handshake but have not sent a request."""

    async def open_tls_connections(self, count: int) -> list[tuple]:
        allow_many_sockets()
        peers = [await asyncio.open_connection("127.0.0.1", self.port, ssl=self.context) for _ in range(count)]
        self.addCleanup(lambda: [writer.transport.abort() for _, writer in peers])
        return peers

    async def test_silence_after_the_handshake_hits_the_request_head_timeout(self):
        [(reader, _)] = await self.open_tls_connections(1)
        with contextlib.suppress(ConnectionError):
            await asyncio.wait_for(reader.read(), 45)  # the idle timeout would be 60 s

    async def test_time_the_broker_was_suspended_does_not_count_toward_the_timeout(self):
        [(reader, writer)] = await self.open_tls_connections(1)
        await asyncio.sleep(0.5)
        self.broker.signal(signal.SIGSTOP)
        await asyncio.sleep(12)
        self.broker.signal(signal.SIGCONT)
        await asyncio.sleep(0.2)
        writer.write(upgrade("/r", basic()))
        self.assertEqual(codes(await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), TIMEOUT_S)), [101])

    async def test_shutdown_resets_queued_connections_before_the_handshake(self):
        """Clients retry after a reset before the handshake, but not after one that follows it."""
        self.broker.adapter.settings["max_connections"] = 1
        self.broker.prefix += ["prlimit", "--nofile=256"]
        await self.broker.restart()
        # With these limits, the broker needs about a minute to accept and evict so many silent connections.
        allow_many_sockets()
        *_, late = (self.enterContext(socket.create_connection(("127.0.0.1", self.port), TIMEOUT_S)) for _ in range(2_000))
        self.broker.signal(signal.SIGTERM)
        self.assertRaises(ConnectionResetError, late.recv, 1)

    async def test_upgrade_during_shutdown_is_closed_with_1001(self):
        for _ in range(5):  # the grace period is one second, which a busy machine may miss
            [(reader, writer)] = await self.open_tls_connections(1)
            self.broker.signal(signal.SIGTERM)
            await eventually(lambda: self.log().count("no longer accepting") == self.log().count("listens on"), "shutdown did not start")
            await asyncio.sleep(0.1)
            writer.write(upgrade("/r?publish", {"Authorization": f"Bearer {self.key}"}))
            with contextlib.suppress(EOFError, OSError):
                await asyncio.wait_for(reader.readuntil(b"\x03\xe9stream stopping"), TIMEOUT_S)
                return
            await self.broker.restart(kill=True)
        self.fail("the client was never notified")


@unittest.skipUnless(shutil.which("openssl"), "needs openssl")
class KernelTls(TlsTestCase):
    """Kernel TLS in `auto` mode, which falls back to user space transparently."""

    kernel = "auto"

    async def test_kernel_and_shard_encryption_are_counted_and_deliver_the_same_rows(self):
        has = "; used with" in tool("doctor", "--root", self.broker.home)
        async with self.connect("r?publish") as pub, self.connect("r") as one, self.connect("r") as two:
            for socket in (pub, one, two):
                await socket.recv()
            await pub.send(rows(0, 1000))
            for socket in (one, two):
                found = [json.loads(await asyncio.wait_for(socket.recv(), TIMEOUT_S))[2]["id"] for _ in range(1000)]
                self.assertEqual(found, list(range(1000)))
            await self.settled((2, 1) if has else (0, 3))
        self.assertEqual((pub.close_code, one.close_code, two.close_code), (1000, 1000, 1000))
        await self.settled((0, 0))


@unittest.skipUnless(shutil.which("openssl"), "needs openssl")
class CliOverTls(TlsTestCase):
    """CLI commands that connect to a broker over TLS."""

    settings = REGISTRY

    async def command(self, *args, token: str = "", **options) -> subprocess.CompletedProcess:
        env = os.environ | {"STREAMCAST_TOKEN": token}
        command = [str(ADAPTER.program()), *map(str, args)]
        return await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=60, env=env, **options)

    async def done(self, *args, **options) -> str:
        done = await self.command(*args, **options)
        self.assertEqual(done.returncode, 0, (args, done.stderr))
        return done.stdout

    async def test_publish_and_subscribe_work_over_tls(self):
        user = f"ops:{PASSWORD}@"
        await self.done("publish", f"wss://{user}localhost:{self.port}/r", "--ca", self.cert, input=row(1))
        # Certificates may name an IP address, and an API key works like a password.
        await self.done("publish", f"wss://127.0.0.1:{self.port}/r", "--ca", self.cert, token=self.key, input=row(2))
        output = await self.done("subscribe", f"wss://{user}localhost:{self.port}/r?offset=0", "--ca", self.cert, "--rows", "--limit", 2)
        self.assertEqual([json.loads(line)["id"] for line in output.splitlines()], [1, 2])

    async def test_stream_commands_work_over_tls(self):
        schema = self.broker.home / "schema.json"
        schema.write_text(json.dumps(A))
        reach = ["--url", f"https://ops:{PASSWORD}@localhost:{self.port}", "--ca", self.cert]
        await self.done("create", "made", "--schema", schema, *reach)
        self.assertIn("made", await self.done("streams", *reach))
        await self.done("publish", f"wss://ops:{PASSWORD}@localhost:{self.port}/made", "--ca", self.cert, input=row(1))

    async def test_tls_and_credential_errors_are_explained_without_leaking_the_password(self):
        uri = f"wss://ops:{PASSWORD}@localhost:{self.port}/r"
        other, _ = certificate(self.broker.home, "other")
        for args, status, expected_text in [
            (("subscribe", uri, "--wait", 30), 3, "--ca FILE"),
            (("subscribe", uri, "--ca", other), 3, "--ca FILE"),
            (("subscribe", uri, "--ca", self.key_file), 4, "no certificate"),
            (("subscribe", uri, "--ca", self.broker.home / "nope"), 4, "nope"),
            (("subscribe", uri.replace("wss:", "ws:"), "--ca", self.cert), 2, "wss://"),
            (("publish", f"wss://localhost:{self.port}/r", "--ca", self.cert), 3, "STREAMCAST_TOKEN"),
            (("streams", "--url", f"https://localhost:{self.port}"), 3, "--ca FILE"),
        ]:
            done = await self.command(*args, input=row(9))
            self.assertEqual(done.returncode, status, (args, done.stderr))
            self.assertIn(expected_text, done.stderr)
            self.assertNotIn(PASSWORD, done.stderr)
        # A broker without TLS.
        async with Broker(stream("r", A)) as clear:
            done = await self.command("subscribe", f"wss://localhost:{clear.port}/r")
            self.assertEqual((done.returncode, "does not speak TLS" in done.stderr), (3, True), done.stderr)


@unittest.skipUnless(shutil.which("openssl"), "needs openssl")
class ShardLimitsOverTls(TlsTestCase):
    """Shard memory limits under TLS, which count plaintext bytes."""

    settings = dict(max_shard_backlog_bytes=8 << 20, max_shard_buffer_bytes=2 << 20, compression=True, keepalive_ping_s=600)

    async def greeted(self, name: str, **options):
        socket = await self.connect(name, **options)
        self.addCleanup(socket.transport.abort)
        await socket.recv()
        return socket

    async def test_large_messages_are_throttled_not_rejected(self):
        publishers = [await self.greeted("r?publish") for _ in range(20)]
        text = row(0, "x" * 900_000)

        async def pieces():
            yield text[:800_000]
            await asyncio.sleep(0.5)
            yield text[800_000:]

        async def publish(socket) -> list[int]:
            await socket.send(pieces())
            await socket.send(text)
            return [json.loads(await socket.recv())["ok"][0] for _ in range(2)]

        offsets = await asyncio.wait_for(asyncio.gather(*map(publish, publishers)), 2 * TIMEOUT_S)
        self.assertEqual(sorted(sum(offsets, [])), list(range(1, 41)))

    async def test_shed_subscriber_gets_whole_frames_with_or_without_compression(self):
        stalled = [await self.greeted("r", compression=options) for options in (None, "deflate")]
        for socket in stalled:
            socket.transport.pause_reading()
        publisher = await self.greeted("r?publish")
        names = [os.urandom(50_000).hex() for _ in range(400)]
        for name in names:
            await publisher.send(row(0, name))
            await publisher.recv()
        for socket in stalled:
            socket.transport.resume_reading()
            got = []
            with self.assertRaises(websockets.ConnectionClosed) as closed:
                while True:
                    got.append(json.loads(await asyncio.wait_for(socket.recv(), TIMEOUT_S))[2]["name"])
            self.assertEqual(closed.exception.rcvd.code, 4429)
            self.assertTrue(got and got == names[: len(got)], len(got))


@unittest.skipUnless(shutil.which("openssl"), "needs openssl")
class ClientCertificates(TlsTestCase):
    """Mutual TLS: a client without a valid certificate is rejected regardless of its other credentials."""

    def more_args(self) -> list[str]:
        args = super().more_args()
        own = certificate(self.broker.home, "client")
        self.context = trusting(self.cert, own=own)
        self.broker.adapter.settings["tls"] = InlineTomlTable(cert=str(self.cert), key=str(self.key_file), client_ca=str(own[0]), kernel=self.kernel or "off")
        return args

    async def response_with_certificate(self, own: tuple | None) -> bytes:
        """Returns the response to a client with this certificate and key, or `b""` if TLS rejects it."""
        self.context = trusting(self.cert, own=own)
        try:
            return await self.secret(upgrade("/r", basic()))
        except (ssl.SSLError, ConnectionError):
            return b""

    async def test_tls_sessions_are_not_resumed(self):
        for self.context.maximum_version in (ssl.TLSVersion.TLSv1_3, ssl.TLSVersion.TLSv1_2):
            session = None
            for _ in range(2):
                bare = socket.create_connection(("127.0.0.1", self.port), TIMEOUT_S)
                with self.context.wrap_socket(bare, server_hostname="localhost", session=session) as peer:
                    peer.sendall(request("GET", "/healthz"))
                    self.assertEqual((codes(peer.recv(4096)), peer.session_reused), ([200], False))
                    session = peer.session

    async def test_ca_list_too_large_for_the_handshake_still_works(self):
        signers = self.broker.home / "client.pem"
        signers.write_text(signers.read_text() + certificate(self.broker.home, "n" * 64)[0].read_text() * 1_000)
        await self.broker.restart()
        for self.context.maximum_version in (ssl.TLSVersion.TLSv1_3, ssl.TLSVersion.TLSv1_2):
            self.assertEqual(codes(await self.secret(upgrade("/r", basic()))), [101])

    async def test_client_certificate_is_required_in_addition_to_credentials(self):
        self.assertEqual(codes(await self.secret(upgrade("/r", basic()))), [101])
        self.assertEqual(codes(await self.secret(upgrade("/r"))), [401])
        untrusted = certificate(self.broker.home, "stranger")
        self.assertEqual(await self.response_with_certificate(untrusted), b"")
        self.assertEqual(codes(await self.response_with_certificate(None)), [403])

    async def test_revoked_certificate_is_rejected(self):
        home, signers = self.broker.home, self.broker.home / "client.pem"
        authority = certificate(home, "authority", is_authority=True)
        kept, revoked = (certificate(home, name, signer=authority) for name in ("kept", "revoked"))
        without_list = certificate(home, "alone")
        before = authority[0].read_text() + without_list[0].read_text()
        signers.write_text(before)
        await self.broker.restart()
        self.assertEqual(codes(await self.response_with_certificate(revoked)), [101])
        signers.write_text(before + revocation(authority, revoked[0]))
        await self.reload("certificates reloaded")
        self.assertEqual(await self.response_with_certificate(revoked), b"")
        for own in (kept, without_list):
            self.assertEqual(codes(await self.response_with_certificate(own)), [101])
        earlier = revocation(authority, kept[0])
        for lists, expected_text in [
            ("-----BEGIN X509 CRL-----\nMAA=\n-----END X509 CRL-----\n", "invalid certificate revocation list"),
            (earlier + revocation(authority, revoked[0]), "two certificate revocation lists from one CA"),
            (earlier + revocation(authority, revoked[0], "http://ca.example/crl"), "two certificate revocation lists from one CA"),
        ]:
            signers.write_text(before + lists)
            await self.reload(expected_text)
            self.assertEqual(await self.response_with_certificate(revoked), b"")


class UntrustedClientHello(TlsTestCase):
    async def test_oversized_server_name_does_not_flood_the_log(self):
        def sized(data: bytes, width: int = 2) -> bytes:
            return len(data).to_bytes(width, "big") + data

        self.broker.adapter.settings["log"] = "info"
        await self.broker.restart()
        name = b"\0\0" + sized(sized(b"\0" + sized(b"\x7f" * 16_000)))
        greeting = b"\1" + sized(b"\3\3" + bytes(32) + b"\0" + sized(b"\x13\x01") + b"\1\0" + sized(name), 3)
        before = self.broker.log_path.stat().st_size
        with socket.create_connection(("127.0.0.1", self.port), TIMEOUT_S) as peer:
            peer.sendall(b"\x16\3\1" + sized(greeting))
            self.assertEqual(peer.recv(1), b"\x15")
        self.assertLess(self.broker.log_path.stat().st_size - before, 10_000)

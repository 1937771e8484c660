"""Policy reloads, revocation, failed-login throttling and JWT validation."""

import asyncio
import json
import os
import signal
import socket
import ssl
import struct
import time
from unittest import mock

import websockets

from security.auth_fixtures import PASSWORD, REGISTRY, WRONG, AuthTestCase, JwtTestCase, answers, basic, codes, conditions, request, tool, upgrade
from security.outbox_fixtures import retrying_outbox
from support.broker import TIMEOUT_S, A, eventually, http
from support.certificates import certificate


class PolicyReload(AuthTestCase):
    policy = "[limits]\nfailures = 5\nfailure_s = 600\n"

    async def test_revoking_a_key_closes_only_its_connections(self):
        headers = {"Authorization": f"Bearer {self.key}"}
        async with websockets.connect(self.broker.uri("r", "?publish"), additional_headers=headers) as etl, \
                websockets.connect(self.broker.uri("r"), additional_headers=basic()) as ann:
            await etl.recv(), await ann.recv()
            tool("keys", "revoke", self.key.split("_")[1], "--file", self.keys)
            await self.reload("policy reloaded")
            self.assertEqual(await self.closed(etl), 4401)
            self.assertEqual(await self.codes(upgrade("/r?publish", headers)), [401])
            await asyncio.sleep(1.2)
            await (await ann.ping())
            self.write_policy()
            self.rules.write_text(self.rules.read_text().replace('"data.read" = "r"', '"data.read" = "q"'))
            await self.reload("policy reloaded")
            self.assertEqual(await self.closed(ann), 4401)
            self.assertEqual(await self.codes(upgrade("/r", basic())), [403])

    async def test_unreadable_policy_does_not_delay_key_revocation(self):
        self.rules.unlink()
        os.mkfifo(self.rules)
        tool("keys", "revoke", self.key.split("_")[1], "--file", self.keys)
        await self.reload("not a regular file")
        self.assertEqual(await self.metric("streamcast_reload_unfinished"), 1)
        self.assertEqual(await self.codes(upgrade("/r?publish", {"Authorization": f"Bearer {self.key}"})), [401])
        self.assertEqual(await self.codes(upgrade("/r", basic())), [101])

    async def test_reload_warns_about_configuration_changes_it_does_not_apply(self):
        # Reload twice: the warning is logged last, and the second reload starts only after the first has finished.
        for _ in range(2):
            await self.reload("policy reloaded")
        self.assertNotIn("need a restart", self.log())
        config = self.broker.home / "streamcast.toml"
        config.write_text("stats = false\n" + config.read_text())
        await self.reload("need a restart")

    async def test_revocation_ends_waiting_http_reads(self):
        target = "/v1/streams/r/entries?after=head"
        cases = [
            request("GET", target, basic() | {"Accept": "text/event-stream"}), request("GET", f"{target}&wait=30", basic()),
            request("GET", f"{target}&wait=30&limit=5", basic() | {"Accept": "application/x-ndjson"}),
        ]
        # Authenticate each connection with another request first, so that no password check races with the reload.
        known = request("GET", "/v1/access", basic())
        stored = [asyncio.Event() for _ in cases]
        readers = [asyncio.create_task(answers(self.port, known + sent, until=b"authentication_required", reached=reached))
                   for sent, reached in zip(cases, stored)]
        await asyncio.wait_for(asyncio.gather(*(reached.wait() for reached in stored)), TIMEOUT_S)
        # HTTP is single-threaded, so the reads have been admitted once this later request is answered.
        self.assertEqual((await http(self.port, "GET", "/healthz")).code, 200)
        self.rules.write_text(self.rules.read_text().replace('"data.read" = "r"', '"data.read" = "q"'))
        await self.reload("policy reloaded")
        await asyncio.sleep(1.2)
        body = {"entries": [{"id": 1, "price": 1}]}
        inserted = await http(self.port, "POST", "/v1/streams/r/entries", headers=basic("ops"), body=json.dumps(body).encode())
        self.assertEqual(inserted.code, 200, inserted.text)
        for answer, status in zip(await asyncio.gather(*readers), (200, 401, 401)):
            self.assertEqual(codes(answer), [200, status])
            self.assertIn(b'{"error":{"code":"authentication_required"', answer)
            self.assertNotIn(b'"entry"', answer)
        self.assertIn(b"event: error\n", readers[0].result())
        self.assertIn(b"www-authenticate: Basic", readers[1].result())

    async def test_revocation_aborts_a_running_download(self):
        """The download exceeds the socket buffers, and the client pauses after its first bytes."""
        created = await http(self.port, "POST", "/v1/streams", headers=basic("ops"), body=b'{"name":"big"}')
        self.assertEqual(created.code, 201, created.text)
        entries, times = json.dumps({"entries": [{"s": "x" * 7000}] * 1000}).encode(), 5
        for _ in range(times):
            inserted = await http(self.port, "POST", "/v1/streams/big/entries", headers=basic("ops"), body=entries)
            self.assertEqual(inserted.code, 200, inserted.text[:200])
        readers = []
        for form in ("application/x-ndjson", "application/vnd.apache.arrow.stream"):
            peer = socket.socket()
            self.addCleanup(peer.close)
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
            peer.settimeout(TIMEOUT_S)
            peer.connect(("127.0.0.1", self.port))
            peer.sendall(request("GET", "/v1/streams/big/entries", basic("ops") | {"Accept": form}))
            self.assertTrue(peer.recv(1024).startswith(b"HTTP/1.1 200"))
            readers.append(peer)
        self.rules.write_text(self.rules.read_text().replace('name = "ops"', 'name = "other"'))
        await self.reload("policy reloaded")
        await asyncio.sleep(1.2)
        for peer in readers:
            size, last = 0, b""
            while more := peer.recv(1 << 20):
                size, last = size + len(more), (last + more)[-5:]
            self.assertNotEqual(last, b"0\r\n\r\n")
            self.assertLess(size, times * 7_000_000)

    async def test_slow_request_is_reauthorized_when_its_body_completes(self):
        self.broker.adapter.settings = self.settings | REGISTRY
        await self.broker.restart()
        calls = [
            ("POST", "/v1/streams", {"name": "late"}), ("PATCH", "/v1/streams/r", {"validator": None}),
            ("PUT", "/v1/streams/r/retention", {"maxAgeS": 60}), ("POST", "/v1/streams/r/erasures", {"entryIds": ["ent_1"]}),
            ("POST", "/v1/streams/r/entries", {"entries": [{"id": 1, "price": 1}]}), ("POST", "/v1/query", {"sql": "SELECT * FROM r"}),
            ("PUT", "/v1/streams/r/cursors/late", {"offset": 1}),
            ("PUT", "/control/v1/streams/late", {"schema": A, "storage_profile": "local"}),
            ("PUT", "/control/v1/streams/late/desired", {"state": "serving"}), ("POST", "/control/v1/streams/late/migrations", {"schema": A}),
        ]
        with_a_body = [(method, path.format(stream="r", name="late")) for (method, path), call in (await self.described()).items() if "requestBody" in call]
        self.assertCountEqual([(method, path) for method, path, _ in calls], with_a_body)
        begun = []
        for method, path, body in calls:
            body = json.dumps(body).encode()
            reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
            self.addCleanup(writer.close)
            writer.write(request(method, path, basic("ops") | conditions(path) | {"Content-Length": str(len(body))}) + body[:-1])
            begun.append((reader, writer, body[-1:]))
        await asyncio.sleep(0.5)
        self.rules.write_text(self.rules.read_text().replace('name = "ops"', 'name = "other"'))
        await self.reload("policy reloaded")
        await asyncio.sleep(1.2)
        for (reader, writer, last), call in zip(begun, calls):
            writer.write(last)
            answer = await asyncio.wait_for(reader.readuntil(b"\r\n"), TIMEOUT_S)
            # A query is authorized per table.
            self.assertEqual(answer.split()[1], b"403" if call[1] == "/v1/query" else b"401", (call, answer))
        declared = await http(self.port, "GET", "/control/v1/streams", headers=basic("other"))
        self.assertEqual(json.loads(declared.text)["streams"], [])

    async def test_insert_is_reauthorized_after_waiting_for_a_slow_validator(self):
        created = {"name": "slow", "validator": "entry.l.all(a, entry.l.all(b, a <= b))"}
        self.assertEqual((await http(self.port, "POST", "/v1/streams", headers=basic("ops"), body=json.dumps(created).encode())).code, 201)
        body = json.dumps({"entries": [{"l": [0] * 500}] * 4}).encode()
        waiting = [await asyncio.open_connection("127.0.0.1", self.port) for _ in range(60)]
        for _, writer in waiting:
            self.addCleanup(writer.close)
            writer.write(request("POST", "/v1/streams/slow/entries", basic("ops") | {"Content-Length": str(len(body))}) + body)
        lines = [asyncio.create_task(reader.readuntil(b"\r\n")) for reader, _ in waiting]
        await asyncio.wait(lines, return_when=asyncio.FIRST_COMPLETED)
        self.rules.write_text(self.rules.read_text().replace('name = "ops"', 'name = "other"'))
        await self.reload("policy reloaded")
        self.assertIn(b"401", [line.split()[1] for line in await asyncio.gather(*lines)])

    async def test_invalid_policy_keeps_the_previous_one(self):
        self.rules.write_text("[[principal]]\nname = 7\n")
        await self.reload("its previous version stays in effect")
        whole = self.hash
        for self.hash in whole.rsplit("$", 1)[0], whole.replace("t=2", "t=0"), whole.replace("m=19456", "m=4294967295"):
            self.write_policy()
            await self.reload("its previous version stays in effect")
        self.assertEqual(await self.codes(upgrade("/r", basic())), [101])

    async def test_password_guessing_is_rate_limited(self):
        for number in range(5):
            self.assertEqual(await self.codes(upgrade("/r", basic("ann", f"{WRONG} {number}"))), [401])
        for password in (WRONG, PASSWORD):
            answer = await http(self.port, "GET", "/stats", headers=basic("ops", password))
            self.assertEqual((answer.code, answer.headers.get("retry-after")), (429, "1"))
            self.assertEqual(json.loads(answer.text)["error"]["code"], "too_many_failures")
        # API keys cannot be guessed, so they are still accepted.
        self.assertEqual(await self.codes(upgrade("/r?publish", {"Authorization": f"Bearer {self.key}"})), [101])
        self.assertEqual(await self.codes(request("GET", "/healthz")), [200])

    async def test_outbox_outlasts_a_block_caused_by_another_client(self):
        self.broker.config["streams"][0]["exactly_once"] = True
        await self.broker.restart()
        for number in range(5):
            await http(self.port, "GET", "/stats", headers=basic("other", f"{WRONG} {number}"))
        async with retrying_outbox(self.broker, basic("ops")) as (out, notice):
            self.assertRegex(notice, "1013.*retrying")
            self.rules.write_text(self.rules.read_text().replace("failure_s = 600", "failure_s = 1"))
            await self.reload("policy reloaded")
            await out.flush(TIMEOUT_S)
            self.assertEqual(await out.landed(1), 1)

    async def check_reset_guesses_are_counted(self, asking, blocked: int):
        guesses = [asking(basic("ann", f"{WRONG} {number}")) for number in range(8)]
        self.broker.freeze()
        for guess in guesses:
            with socket.create_connection(("127.0.0.1", self.port)) as gone:
                gone.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                gone.sendall(guess)
        self.broker.signal(signal.SIGCONT)
        self.assertEqual([await self.codes(guess) for guess in guesses], [[401]] * 5 + [[blocked]] * 3)

    async def test_guesses_in_reset_upgrades_count_when_repeated(self):
        await self.check_reset_guesses_are_counted(lambda fields: upgrade("/r", fields), 1013)

    async def test_guesses_in_reset_requests_count_when_repeated(self):
        await self.check_reset_guesses_are_counted(lambda fields: request("GET", "/stats", fields), 429)

    async def test_concurrent_logins_share_one_password_check(self):
        started_at = time.monotonic()
        found = await asyncio.gather(*(self.codes(upgrade("/r", basic())) for _ in range(200)))
        self.assertEqual(found, [[101]] * 200)
        self.assertLess(time.monotonic() - started_at, TIMEOUT_S)


class JwtAuthentication(JwtTestCase):
    async def test_jwks_is_fetched_only_over_trusted_tls(self):
        cert, key = certificate(self.broker.home, "issuer")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(cert, key)
        # A truncated key is skipped.
        short = b'[{"kty": "OKP", "crv": "Ed25519", "kid": "k", "x": "AAAA"}, '
        keys = (self.broker.home / "jwks.json").read_bytes().replace(b"[", short)

        async def answer(reader, writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(keys), keys))
            writer.close()

        async with await asyncio.start_server(answer, "127.0.0.1", ssl=context) as issuer:
            url = f"https://127.0.0.1:{issuer.sockets[0].getsockname()[1]}/keys"
            self.rules.write_text(self.rules.read_text().replace('jwks_file = "jwks.json"', f'jwks_url = "{url}"'))
            await self.broker.restart()
            await eventually(lambda: "invalid peer certificate" in self.log(), "the certificate error was not logged")
            self.assertEqual(await self.metric("streamcast_failing_issuers"), 1)
            self.assertEqual(await self.codes(upgrade("/r", self.token())), [1013])
            with mock.patch.dict(os.environ, SSL_CERT_FILE=str(cert)):
                await self.broker.restart()
            self.assertEqual(await self.codes(upgrade("/r", self.token())), [101])
            self.assertEqual(await self.metric("streamcast_failing_issuers"), 0)

    async def test_jwks_is_fetched_through_the_proxy_with_a_user_agent_and_redirects(self):
        cert, key = certificate(self.broker.home, "issuer", host="id.test")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(cert, key)
        keys, heads = (self.broker.home / "jwks.json").read_bytes(), []

        async def proxy_and_issuer(reader, writer):
            heads.append(await reader.readuntil(b"\r\n\r\n"))
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
            await writer.start_tls(context)
            heads.append(await reader.readuntil(b"\r\n\r\n"))
            status = b"200 OK" if heads[-1].startswith(b"GET /moved ") else b"302 Found\r\nLocation: /moved"
            writer.write(b"HTTP/1.1 %s\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s" % (status, len(keys), keys))
            writer.close()

        async with await asyncio.start_server(proxy_and_issuer, "127.0.0.1") as proxy:
            self.rules.write_text(self.rules.read_text().replace('jwks_file = "jwks.json"', 'jwks_url = "https://id.test/keys"'))
            address = f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
            with mock.patch.dict(os.environ, SSL_CERT_FILE=str(cert), HTTPS_PROXY=address, NO_PROXY="other.test"):
                await self.broker.restart()
            self.assertEqual(await self.codes(upgrade("/r", self.token(exp=time.time() + 3600))), [101])
        self.assertTrue(heads[0].startswith(b"CONNECT id.test:443 "), heads)
        self.assertIn(b"user-agent: streamcast-uring/", heads[-1].lower())

    async def test_withdrawn_signing_key_closes_its_connections_at_the_next_refresh(self):
        self.rules.write_text(self.rules.read_text().replace("leeway_s = 0", "refresh_s = 10"))
        await self.reload("policy reloaded")
        token, keys = self.token(exp=time.time() + 3600), self.broker.home / "jwks.json"
        async with websockets.connect(self.broker.uri("r"), additional_headers=token) as signed, \
                websockets.connect(self.broker.uri("r"), additional_headers=basic()) as ann:
            await signed.recv(), await ann.recv()
            # The new key has the id of the old one.
            keys.write_text(json.dumps({"keys": [{"kty": "OKP", "crv": "Ed25519", "kid": "k", "x": self.text(bytes(range(32)))}]}))
            await asyncio.wait_for(signed.wait_closed(), 15 + TIMEOUT_S)
            self.assertEqual(signed.close_code, 4401)
            self.assertEqual(await self.codes(upgrade("/r", token)), [401])
            await (await ann.ping())

    async def test_signed_tokens_are_no_guesses_and_the_log_explains_their_rejection(self):
        self.rules.write_text("[limits]\nfailures = 1\nfailure_s = 600\n" + self.rules.read_text())
        await self.reload("policy reloaded")
        later = int(time.time()) + 3600
        for wrong in {"aud": "account"}, {"iss": "https://id.example/"}, {"exp": 1}, {"nbf": later}:
            self.assertEqual(await self.codes(upgrade("/r", self.token(**{"exp": later} | wrong))), [401])
            line = [json.loads(line) for line in self.log().splitlines() if "token rejected" in line][-1]
            [(claim, value)] = wrong.items()
            self.assertEqual((claim in line["reason"].split(), line["found"]), (True, json.dumps(value)))
        self.assertEqual(await self.codes(upgrade("/r", self.token(exp=later))), [101])

    async def test_outbox_retries_while_the_issuer_is_unavailable_at_startup(self):
        keys, moved = self.broker.home / "jwks.json", self.broker.home / "away.json"
        keys.rename(moved)
        self.broker.config["streams"][0]["exactly_once"] = True
        await self.broker.restart()
        token = self.token(exp=time.time() + 3600)
        async with retrying_outbox(self.broker, token) as (out, _):
            self.assertEqual(await self.codes(request("GET", "/v1/streams", token)), [503])
            self.assertEqual(await self.codes(upgrade("/r", self.token(iss="x"))), [401])
            moved.rename(keys)
            await out.flush(TIMEOUT_S)
            self.assertEqual(await out.landed(1), 1)

    async def test_shutdown_does_not_wait_for_a_hung_reload(self):
        """Simulates a reload blocked on a hung file system."""
        await self.hold_a_reload()
        self.assertEqual(await self.broker.stop(), 0)

    async def test_tokens_appear_in_no_log_line_or_response(self):
        tokens, received = [self.token(), self.token(aud="x"), self.token(iss="x"), self.token(exp=1), self.token({"kid": "x"})], b""
        for token in tokens:
            for sent in upgrade("/r", token), request("GET", "/v1/access", token), request("DELETE", "/v1/streams/r", token):
                received += await answers(self.port, sent, quiet=0.02)
        self.assertEqual(set(codes(received)), {101, 200, 401, 403})
        received = received.decode(errors="replace") + (await http(self.port, "GET", "/metrics", headers=basic("ops"))).text + self.log()
        for token in tokens:
            for part in token["Authorization"].split(".")[1:]:
                self.assertNotIn(part, received)

    async def test_token_is_accepted_until_it_expires(self):
        self.assertEqual(await self.codes(upgrade("/r", self.token())), [101])
        self.assertEqual(await self.codes(upgrade("/secret", self.token())), [403])
        groups = [f"{number:036}" for number in range(200)]
        self.assertEqual(await self.codes(upgrade("/r", self.token(groups=groups))), [101])
        # Extra header fields that some issuers add.
        added = {"typ": "at+jwt", "gty": ["client_credentials"], "oiat": 1}
        self.assertEqual(await self.codes(upgrade("/r", self.token(added, aud=["account", "streamcast"]))), [101])
        for wrong in ({"aud": "x"}, {"iss": "x"}, {"exp": time.time() - 1}, {"nbf": time.time() + 60}):
            self.assertEqual(await self.codes(upgrade("/r", self.token(**wrong))), [401], wrong)
        for life_s in (3, 10, 30):
            until = time.time() + life_s
            token = self.token(exp=until)
            try:
                async with websockets.connect(self.broker.uri("r"), additional_headers=token) as socket:
                    await socket.recv()
                    with self.assertRaises(websockets.exceptions.ConnectionClosed) as end:
                        await asyncio.wait_for(socket.recv(), life_s + TIMEOUT_S)
                break
            except websockets.exceptions.InvalidStatus as refused:
                # If the machine stalled, the token expired before it was presented. Retry with a longer lifetime.
                self.assertEqual((refused.response.status_code, time.time() >= until), (401, True))
        self.assertEqual((end.exception.rcvd.code, end.exception.rcvd.reason), (4401, '{"error":"credentials_expired"}'))
        self.assertGreaterEqual(time.time(), until - 0.1)
        # The earlier successful validation is still cached.
        await eventually(lambda: time.time() > until, "the token did not expire")
        self.assertEqual((await http(self.port, "GET", "/v1/streams/r/entries", headers=token)).code, 401)
        self.assertEqual(await self.codes(upgrade("/r", token)), [401])

"""Forwarded requests, the relay's own policy and TLS, and its credentials for upstream."""

import asyncio
import json
import ssl
import subprocess
import tempfile
from pathlib import Path

from relay.relay_case import RelayTestCase, offsets, take, until_closed
from security.auth_fixtures import answers, request
from support.broker import TWO_CORES, A, Broker, Closed, Refused, http, rows, stream, with_timeout
from support.certificates import certificate
from support.settings import BINARY


def bearer(token: str) -> dict:
    return {"Authorization": f"Bearer {token}"}


class Access(RelayTestCase):
    def setUp(self):
        self.home = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def key(self, file: str, name: str, *grants: str) -> str:
        options = [word for grant in grants for word in ("--grant", grant)]
        command = [BINARY, "keys", "add", name, *options, "--file", self.home / file]
        return subprocess.check_output(command, stderr=subprocess.PIPE, text=True).strip()

    async def test_publishers_and_http_reach_the_origin_through_a_chain(self):
        origin, _, edge = await self.chain(stream("r", A, exactly_once=True))
        publisher, _ = await self.subscribe(edge, "?publish&publisher=p")
        for _ in range(2):
            publisher.send(f"[1,{rows(1, 2)}]".encode())
        self.assertEqual(list(map(json.loads, await take(publisher, 2))), [{"ok": [1, 2]}, {"ok": [1, 2], "dup": 2}])
        inserted = await self.call(edge, "POST", "/v1/streams/r/entries", {"entries": json.loads(rows(3, 1))})
        self.assertEqual(inserted["offset"], 3)
        self.assertEqual(await self.call(edge, "GET", "/v1/streams/r/entries"), await self.call(origin, "GET", "/v1/streams/r/entries"))
        # The origin lets only its own user manage streams without credentials, and a relay does not extend that.
        await self.call(edge, "DELETE", "/v1/streams/r", status=(401, 403))
        origin.kill()
        self.assertEqual((await until_closed(publisher))[1].code, 1013)

    async def test_each_section_has_its_own_streams(self):
        first, second = await self.origin(stream("eu.a", A), stream("hidden", A)), await self.origin()
        relay = Broker(args=TWO_CORES)
        for origin, pattern in (first, "eu.*"), (second, "r"):
            relay.sections += f"[[relay]]\nupstream = ['http://127.0.0.1:{origin.port}']\nstreams = ['{pattern}']\n"
        await self.enterAsyncContext(relay)
        for origin, name in (first, "eu.a"), (second, "r"):
            await self.publish(relay, 1, 1, name=name)
            self.assertEqual((await self.subscribe(relay, "?offset=1", name))[1], (await self.subscribe(origin, "?offset=1", name))[1])
        for query in "", "?publish":
            self.assertEqual((await self.refusal(relay, query, "hidden"))[0], 4404)
        self.assertEqual((await http(relay.port, "GET", "/v1/streams/hidden/entries")).code, 404)

    async def test_requests_without_a_stream_name_need_a_relay_of_all_streams(self):
        origin = await self.origin(stream("r", A), stream("hidden", A))
        by_id = f"/v1/streams/{(await self.call(origin, 'GET', '/v1/streams/hidden'))['id']}/entries"
        requests = [("GET", "/v1/streams", None), ("GET", by_id, None), ("POST", by_id, {"entries": json.loads(rows(1, 1))})]
        requests.append(("POST", "/v1/query", {"sql": "select * from hidden"}))
        for streams, status in (["r"], 404), (["r", "*"], 200):
            relay = await self.relay(origin, section={"streams": streams})
            for method, path, body in requests:
                response = await http(relay.port, method, path, headers={"Content-Type": "application/json"}, body=body and json.dumps(body).encode())
                self.assertEqual(response.code, status, f"{method} {path}: {response.text}")

    async def test_only_the_relay_checks_host_and_origin(self):
        relay = await self.relay(await self.origin(), args=["--allow-origin", "https://feed.example.com"])
        for name, value, status in [
            ("Host", "feed.example.com", 200),
            ("Origin", "https://feed.example.com", 200),
            ("Host", "other.example.com", 403),
            ("Origin", "https://other.example.com", 403),
        ]:
            self.assertEqual((await http(relay.port, "GET", "/v1/streams/r/entries", headers={name: value})).code, status, value)

    async def test_token_is_not_logged(self):
        (self.home / "token").write_text("secret-token")
        relay = await self.relay(await self.origin(), section={"token_file": str(self.home / "token")}, log="trace")
        await self.subscribe(relay)
        self.assertNotIn("secret-token", relay.log_path.read_text())

    async def test_policy_of_the_relay_protects_an_origin_that_has_none(self):
        origin = await self.origin(stream("r", A), stream("other", A))
        reader, writer = self.key("keys", "reader", "data.read=r"), self.key("keys", "writer", "data.publish=r")
        relay = await self.relay(origin, args=["--keys", self.home / "keys"])
        for name, query, headers in ("r", "", {}), ("r", "?publish", {}), ("r", "?publish", bearer(reader)), ("other", "", bearer(reader)):
            with self.assertRaisesRegex(Refused, "40[13]"):
                await relay.attach(name, query, headers=headers)
        body = json.dumps({"entries": json.loads(rows(1, 1))}).encode()
        for method, path, headers, status in [
            ("POST", "/v1/streams/r/entries", {}, 401),
            ("POST", "/v1/streams/r/entries", bearer(reader), 403),
            ("POST", "/v1/streams/r/entries", bearer(writer), 200),
            ("GET", "/v1/streams/r/entries", bearer(reader), 200),
            ("GET", "/v1/streams/other/entries", bearer(reader), 403),
            ("GET", "/v1/streams", bearer(reader), 403),
            ("POST", "/v1/query", bearer(reader), 403),
        ]:
            response = await http(relay.port, method, path, headers=headers, body=body if method == "POST" else None)
            self.assertEqual(response.code, status, f"{method} {path}: {response.text}")
        ticket = json.loads((await http(relay.port, "POST", "/v1/tickets", headers=bearer(writer), body=b"")).text)["ticket"]
        await self.subscribe(relay, f"?publish&ticket={ticket}")
        peer, _ = await self.subscribe(relay, "?offset=1", headers=bearer(reader))
        self.assertEqual(offsets(await take(peer, 1)), [1])
        subprocess.run([BINARY, "keys", "revoke", reader, "--file", self.home / "keys"], check=True, capture_output=True)
        self.assertEqual((await until_closed(peer))[1].code, 4401)

    async def test_tickets_work_whichever_servers_have_a_policy(self):
        user, reader = self.key("keys", "user", "data.*=r"), self.key("keys", "reader", "data.read=r")
        (self.home / "token").write_text(reader)
        keys = ["--keys", self.home / "keys"]
        origin = await self.enterAsyncContext(Broker(stream("r", A), args=[*TWO_CORES, *keys]))

        async def ticket(relay: Broker, key: str) -> str:
            response = await http(relay.port, "POST", "/v1/tickets", headers=bearer(key), body=b"")
            self.assertEqual(response.code, 201, response.text)
            return f"ticket={json.loads(response.text)['ticket']}"

        for args in [], keys:
            relay = await self.relay(origin, section={"token_file": str(self.home / "token"), "streams": ["r"]}, args=args)
            await self.subscribe(relay, headers=bearer(reader))
            self.assertEqual((await http(relay.port, "POST", "/v1/tickets", headers=bearer(f"{user}x"), body=b"")).code, 401)
            subscriber, _ = await self.subscribe(relay, f"?{await ticket(relay, reader)}")
            publishing = f"?publish&{await ticket(relay, user)}"
            publisher, _ = await self.subscribe(relay, publishing)
            publisher.send(rows(1, 1, "by ticket").encode())
            self.assertIn(b"by ticket", (await take(subscriber, 1))[0])
            for query, status in (publishing, "401"), (f"?publish&{await ticket(relay, reader)}", "403"):
                with self.assertRaisesRegex(Refused, status):
                    await relay.attach("r", query)
            events = request("GET", f"/v1/streams/r/entries?{await ticket(relay, reader)}", {"Accept": "text/event-stream"})
            for _ in range(2):
                self.assertIn(b"by ticket", await answers(relay.port, events, until=b"by ticket", quiet=0))

    async def test_event_stream_is_told_to_retry_while_the_origin_is_down(self):
        origin = await self.origin()
        relay = await self.relay(origin, args=["--allow-origin", "https://app.test"])
        headers = {"Accept": "text/event-stream", "Origin": "https://app.test"}
        self.assertEqual((await http(relay.port, "GET", "/v1/streams/missing/entries", headers=headers)).code, 404)
        origin.kill()
        response = await http(relay.port, "GET", "/v1/streams/r/entries", headers=headers)
        self.assertEqual(response.code, 200)
        names = "content-type", "streamcast-status", "cache-control", "access-control-allow-origin"
        self.assertEqual([response.headers[name] for name in names], ["text/event-stream", "503", "no-store", "https://app.test"])
        self.assertRegex(response.text, r'\A: 503 \{.*"unavailable".*\}\nretry: 1000\n\n\Z')

    async def test_revocation_at_the_relay_ends_forwarded_requests(self):
        origin = await self.origin()
        guest, other = self.key("keys", "guest", "data.*=r"), self.key("keys", "other", "data.*=r")
        relay = await self.relay(origin, args=["--keys", self.home / "keys"])
        ticket = json.loads((await http(relay.port, "POST", "/v1/tickets", headers=bearer(guest), body=b"")).text)["ticket"]

        async def send(sent: bytes):
            reader, writer = await asyncio.open_connection("127.0.0.1", relay.port)
            self.addCleanup(writer.close)
            writer.write(sent)
            return reader

        path, events = "/v1/streams/r/entries?after=head", {"Accept": "text/event-stream", "Connection": "close"}
        waiting = await send(request("GET", f"{path}&wait=30", bearer(guest)))
        uploading = await send(request("POST", "/v1/streams/r/entries", bearer(guest) | {"Content-Length": 99}, b"{"))
        streams = []
        # A ticket reopens its event stream, so it is used twice.
        for query, headers in ("", bearer(guest)), (f"&ticket={ticket}", {}), (f"&ticket={ticket}", {}):
            streams.append(await send(request("GET", path + query, headers | events)))
            self.assertIn(b" 200 ", await with_timeout(streams[-1].readuntil(b"\r\n\r\n")))
        revoked, _ = await self.subscribe(relay, "?publish", headers=bearer(guest))
        kept, _ = await self.subscribe(relay, "?publish", headers=bearer(other))

        subprocess.run([BINARY, "keys", "revoke", guest, "--file", self.home / "keys"], check=True, capture_output=True)
        self.assertEqual((await until_closed(revoked))[1].code, 4401)
        for reader in waiting, uploading:
            self.assertIn(b" 401 ", await with_timeout(reader.readline()))
        for reader in streams:
            self.assertTrue((await with_timeout(reader.read())).endswith(b"0\r\n\r\n"))
        kept.send(rows(1, 1).encode())
        self.assertIn("ok", json.loads((await take(kept, 1))[0]))

    async def test_relay_subscribes_with_its_token_and_forwards_the_credentials_of_clients(self):
        authority = certificate(self.home, "authority", is_authority=True)
        cert, key = certificate(self.home, "server", signer=authority)
        tls, tls_args = ssl.create_default_context(cafile=authority[0]), ["--tls-cert", cert, "--tls-key", key]
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        token, writer = self.key("keys", "relay", "data.*=r"), self.key("keys", "writer", "data.publish=r")
        origin = await self.enterAsyncContext(Broker(stream("r", A), args=[*TWO_CORES, *tls_args, "--keys", self.home / "keys"]))
        upstream, token_file = f"wss://127.0.0.1:{origin.port}", self.home / "token"
        token_file.write_text("wrong\n")
        relay = await self.relay(upstream, section={"token_file": str(token_file), "ca": str(authority[0])}, args=tls_args)
        with self.assertRaisesRegex(Closed, "^1013"):
            await relay.attach("r", tls=tls)
        token_file.write_text(f"{token}\n")
        peer, _ = await self.subscribe(relay, tls=tls)
        with self.assertRaisesRegex(Refused, "401"):
            await relay.attach("r", "?publish", tls=tls)
        publisher, _ = await self.subscribe(relay, "?publish", tls=tls, headers=bearer(writer))
        publisher.send(rows(1, 1).encode())
        self.assertEqual(offsets(await take(peer, 1)), [1])
        untrusting = await self.relay(upstream, section={"token_file": str(token_file)})
        for query in "", "?publish":
            with self.assertRaisesRegex(Closed, "^1013"):
                await with_timeout(untrusting.attach("r", query, headers=bearer(writer)))

    def test_check_describes_the_relay_and_finds_unusable_files(self):
        def check(*args):
            return subprocess.run([BINARY, "relay", "ws://a:1", *args, "--check"], cwd=self.home, capture_output=True, text=True)

        self.assertRegex(check("--stream", "r").stdout, r"relay +r from http://a:1")
        for option in "--ca", "--token-file":
            self.assertIn("absent", check(option, "absent").stderr)
        self.assertEqual(list(self.home.iterdir()), [])

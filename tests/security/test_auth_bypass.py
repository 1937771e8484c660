"""Authentication bypass attempts: path encodings, request smuggling, ambiguous headers, tickets and secret leaks."""

import json

from security.auth_fixtures import GREETING, PASSWORD, WRONG, AuthTestCase, answers, basic, codes, greeting, request, tool, upgrade
from support.broker import http


class AuthBypass(AuthTestCase):
    async def test_granted_requests_are_accepted(self):
        """Positive control for the rejection tests in this class."""
        answer = await answers(self.port, upgrade("/r", basic()), until=GREETING)
        self.assertEqual(codes(answer), [101])
        self.assertEqual(greeting(answer)["stream"], "r")
        self.assertEqual(await self.codes(upgrade("/secret", basic("ops"))), [101])
        self.assertEqual(await self.codes(upgrade("/r?publish", {"Authorization": f"Bearer {self.key}"})), [101])
        self.assertEqual(await self.codes(upgrade("/r?publish", basic("key", self.key))), [101])

    async def test_path_encodings_do_not_bypass_authorization(self):
        spelled = [
            "/secret", "//secret", "///secret", "/%73ecret", "/%2573ecret", "/./secret", "/r/../secret", "/r/%2e%2e/secret",
            "/secret/", "/secret%00", "/secret%2f", "/secret%3fx", "/secret?", "/secret?offset=0", "/secret#r", "/r%23/secret",
            "/SECRET", "/sécret".encode().decode("latin-1"), "/r;secret", "/r%20", "/r/", "/%72/..%2fsecret", "http://localhost/secret",
            "//r/secret", "/?secret", "/nope", "/_console", "/stats", "*", "/r?publish", "/r?%70ublish", "/r?x=1&publish=0",
            "/secret?ticket=", "/secret?ticket=x&ticket=y",
        ]
        for target in spelled:
            found = await self.codes(upgrade(target, basic()))
            self.assertNotIn(101, found, target)
            self.assertTrue(all(code in (400, 401, 403, 404, 405) for code in found), (target, found))
        # The response must not reveal whether a stream exists.
        there, not_there = [await answers(self.port, upgrade(target, basic())) for target in ("/secret", "/nopety")]
        strip = lambda answer: [line for line in answer.split(b"\r\n") if not line.lower().startswith(b"date")]
        self.assertEqual(strip(there), strip(not_there))

    async def test_every_non_public_path_requires_authentication(self):
        for method, target in [
            ("POST", "/"), ("GET", "/?x=1"), ("GET", "/v1/access?x=1"), ("POST", "/v1/access"), ("GET", "/control/v1/principals"),
            ("GET", "/control/v1/keys"), ("GET", "/stats"), ("GET", "/stats/"), ("GET", "/metrics"), ("GET", "/console/history"), ("GET", "/nope"),
            ("GET", "/openapi.json"), ("GET", "/control/v1"), ("GET", "/control/v1/streams"), ("GET", "//control/v1"), ("PUT", "/control/v1/streams/x"),
            ("POST", "/control/v1/streams/x/migrations"), ("GET", "/v1/streams"), ("POST", "/v1/streams"), ("POST", "/v1/streams/r/entries"),
            ("POST", "/v1/tickets"), ("OPTIONS", "/stats"), ("TRACE", "/stats"), ("CONNECT", "/stats"), ("HEAD", "/stats"), ("BREW", "/stats"),
            ("GET", "/healthz/../stats"), ("GET", "/healthz%2f../stats"), ("GET", "/healthz/stats"),
        ]:
            found = await self.codes(request(method, target))
            self.assertTrue(found and found[0] in (400, 401), (method, target, found))
        await self.broker.ready()
        # Health checks, the console page and `/v1/access` are public.
        for target in ("/healthz", "/readyz", "/", "/v1/access"):
            self.assertEqual(await self.codes(request("GET", target)), [200], target)
        self.assertEqual(await self.codes(upgrade("/")), [401])
        self.assertEqual(await self.codes(upgrade("/v1/access")), [401])
        self.assertEqual(await self.codes(request("GET", "/v1/access", basic("ann", WRONG))), [401])
        reported = (await answers(self.port, request("GET", "/v1/access"))).split(b"\r\n\r\n", 1)[1]
        self.assertEqual(json.loads(reported), {"policy": True, "principal": None, "anonymous": False, "expires": None, "grants": {}})
        for target in ("/stats", "/metrics", "/console/history", "/control/v1", "/control/v1/streams", "/control/v1/principals", "/control/v1/keys"):
            self.assertEqual(await self.codes(request("GET", target, basic())), [403], target)
        self.assertEqual(await self.codes(request("GET", "/metrics", basic("ops"))), [200])

    async def test_malformed_or_wrong_credentials_are_rejected(self):
        good = basic()["Authorization"]
        for fields in [
            [("Authorization", "Basic")], [("Authorization", "Basic !!!!")], [("Authorization", "Digest x")], [("Authorization", "Bearer ")],
            [("Authorization", good), ("Authorization", good)], [("Authorization", "Bearer x"), ("authorization", good)],
            [("Authorization", good.replace("Basic", "Basic\t"))], [("Authorization", f"{good},{good}")], [("Authorization", good + "=")],
            [("X-Authorization", good)], [("Proxy-Authorization", good)], [("Cookie", good)], [("Authorization", "Bearer " + "a" * 9000)],
            [("Authorization", "Bearer e30.e30.e30")], [("Authorization", "Bearer sck_000000000000_" + "a" * 43)],
            list(basic("ann", WRONG).items()), list(basic("Ann").items()), list(basic("ann ", PASSWORD).items()), list(basic("", "").items()),
        ]:
            found = await self.codes(upgrade("/r", fields))
            self.assertTrue(found and found[0] in (400, 401, 429), (fields, found))

    async def test_request_smuggling_does_not_bypass_authentication(self):
        """Each request on a connection is authenticated separately, and a body is never parsed as a request."""
        inner = request("GET", "/metrics", basic("ops"))
        bare = request("GET", "/metrics")
        for sent, allowed in [
            # Pipelined: the second has no credentials.
            (request("GET", "/metrics", basic("ops")) + bare, [[200, 401], [200]]),
            (upgrade("/secret", basic()) + bare, [[403, 401], [403]]),
            # A request hidden in another's body, with conflicting lengths.
            (request("POST", "/stats", [("Content-Length", "0"), ("Content-Length", str(len(inner)))], inner), [[400], [401], []]),
            (request("POST", "/stats", [("Content-Length", str(len(inner))), ("Transfer-Encoding", "chunked")], b"0\r\n\r\n" + bare), [[400], [401], [401, 401], []]),
            (request("POST", "/stats", [("Transfer-Encoding", "chunked, identity")], b"0\r\n\r\n" + bare), [[400], [401], [401, 401], []]),
            (request("POST", "/stats", [("Transfer-Encoding", "gzip, chunked")], b"0\r\n\r\n" + bare), [[501], [501, 401], [400]]),
            (request("POST", "/stats", [("Transfer-Encoding", "\x0bchunked")], b"0\r\n\r\n" + bare), [[400], [401], [401, 401], []]),
            (request("GET", "/stats", [("Content-Length", f"+{len(bare)}")], bare), [[400], [401], []]),
            (b"GET /stats HTTP/1.1\nHost: x\n\n" + bare, [[400], [401], [401, 401], []]),
            # A proxy may treat a bare LF as the end of the trailers; the body of its next request must not be parsed as a
            # request.
            (request("POST", "/stats", [("Transfer-Encoding", "chunked")], b"0\r\n\n" + request("POST", "/stats", [("Content-Length", str(len(inner)))], inner)), [[400], [401], [401, 401]]),
            # An upgrade that has a body.
            (upgrade("/r", [("Content-Length", str(len(bare))), *basic().items()], bare), [[400], [101], [403], [401]]),
            (upgrade("/r", [("Transfer-Encoding", "chunked"), *basic().items()], b"0\r\n\r\n" + bare), [[400], [101], [101, 401], [403]]),
        ]:
            found = await self.codes(sent)
            self.assertIn(found, allowed, sent[:200])

    async def test_header_injection_and_malformed_requests_are_ineffective(self):
        for target in ("/r%0d%0aX-Evil:%20yes", "/stats?x=%0d%0aX-Evil:%20yes", "/control/v1/streams/a%0d%0aX-Evil:%20yes"):
            for fields in ((), basic(), basic("ops")):
                for sent in (request("GET", target, fields), upgrade(target, fields)):
                    self.assertNotIn(b"\r\nx-evil", (await answers(self.port, sent)).lower())
        for raw in (b"GET /r HTTP/1.1\r\nHost: x\r\nAuthorization : Basic eA==\r\n\r\n", b"GET /stats HTTP/1.1\r\nHost: x\r\nA: b\x00c\r\n\r\n",
                    b"GET /stats\r\n\r\n", b"GET  /stats HTTP/1.1\r\nHost: x\r\n\r\n", b"\x16\x03\x01\x02\x00\x01\x00"):
            self.assertFalse({101, 200} & set(await self.codes(raw)), raw)

    async def test_cross_origin_requests_are_rejected(self):
        foreign_origin = {"Origin": "https://evil.example"}
        for sent in (upgrade("/r", basic() | foreign_origin), request("GET", "/metrics", basic("ops") | foreign_origin), request("POST", "/v1/tickets", basic() | foreign_origin)):
            self.assertEqual(await self.codes(sent), [403])
        self.assertEqual(await self.codes(upgrade("/r", basic() | {"Origin": "http://localhost"})), [101])

    async def test_unknown_stream_error_lists_only_readable_streams(self):
        self.policy = '[anonymous.grants]\n"data.read" = "r*"'
        self.write_policy()
        await self.broker.restart()
        for fields, names in [({}, b'["r"]'), (basic("ops"), b'["r","secret"]')]:
            self.assertIn(b'"serves":' + names, await answers(self.broker.port, upgrade("/rr", fields), until=b"serves"))

    async def test_the_audit_log_names_a_stream_that_was_created(self):
        await http(self.port, "POST", "/v1/streams", headers=basic("ops"), body=b'{"name":"fresh"}')
        self.assertTrue([line for line in self.log().splitlines() if "audit" in line and "fresh" in line])

    async def test_audit_log_records_peer_principal_request_and_status(self):
        cases = [
            (basic("ops"), "ops", "PATCH", "/v1/streams/r", 200), (basic(), "ann", "PUT", "/control/v1/streams/x", 403),
            ({"Authorization": f"Bearer {self.key}"}, "etl", "DELETE", "/v1/streams/r", 403), (basic("ops", WRONG), "-", "POST", "/v1/streams", 401),
        ]
        for fields, _, method, path, status in cases:
            self.assertEqual((await http(self.port, method, path, headers=fields, body=b'{"validator":null}')).code, status)
        lines = [json.loads(line) for line in self.log().splitlines() if '"audit"' in line and '"method"' in line]
        self.assertEqual([[line[key] for key in ("peer", "principal", "method", "path", "status")] for line in lines],
                         [["127.0.0.1", *reported] for _, *reported in cases])

    async def test_ticket_of_an_event_stream_reopens_only_that_stream(self):
        key = tool("keys", "add", "page", "--grant", "data.read=*", "--file", self.keys)
        await self.reload("policy reloaded")
        ticket = json.loads((await http(self.port, "POST", "/v1/tickets", headers={"Authorization": f"Bearer {key}"}, body=b"")).text)["ticket"]
        events = {"Accept": "text/event-stream"}
        reopen = request("GET", f"/v1/streams/r/entries?ticket={ticket}", events)
        self.assertEqual([await self.codes(reopen), await self.codes(reopen)], [[200], [200]])
        for sent in (
            request("GET", f"/v1/streams/secret/entries?ticket={ticket}", events),
            request("GET", f"/v1/streams/r?ticket={ticket}", events),
            request("GET", f"/v1/streams/r/entries?ticket={ticket}"),
            request("POST", f"/v1/streams/r/entries?ticket={ticket}", events),
            upgrade(f"/v1/streams/r/entries?ticket={ticket}", events),
            upgrade(f"/r?ticket={ticket}"),
        ):
            self.assertEqual(await self.codes(sent), [401], sent)
        self.assertEqual(await self.metric("streamcast_event_stream_tickets"), 1)
        tool("keys", "revoke", key.split("_")[1], "--file", self.keys)
        await self.reload("policy reloaded")
        self.assertEqual(await self.codes(reopen), [401])

    async def test_ticket_is_single_use_and_invalid_for_ordinary_requests(self):
        answer = await http(self.port, "POST", "/v1/tickets", headers=basic(), body=b"")
        self.assertEqual(answer.code, 201)
        ticket = json.loads(answer.text)["ticket"]
        self.assertEqual(await self.codes(upgrade(f"/secret?ticket={ticket}")), [403])
        self.assertEqual(await self.codes(upgrade(f"/r?ticket={ticket}")), [401], "a used ticket was accepted")
        ticket = json.loads((await http(self.port, "POST", "/v1/tickets", headers=basic(), body=b"")).text)["ticket"]
        found = greeting(await answers(self.port, upgrade(f"/r?offset=0&ticket={ticket}"), until=GREETING))
        self.assertEqual(found["replay"], [1, 1])
        self.assertEqual(await self.codes(request("POST", "/v1/tickets")), [401])
        # A ticket authorizes only a WebSocket or an event stream, not another ticket or HTTP call.
        ticket = json.loads((await http(self.port, "POST", "/v1/tickets", headers=basic("ops"), body=b"")).text)["ticket"]
        for method, target in [("POST", "/v1/tickets"), ("POST", "/v1/streams"), ("DELETE", "/v1/streams/r"), ("GET", "/v1/streams/r/entries")]:
            self.assertEqual(await self.codes(request(method, f"{target}?ticket={ticket}")), [401], target)
        self.assertEqual(await self.codes(upgrade(f"/r?ticket={ticket}")), [101])

    async def test_secrets_appear_in_no_log_line_or_response(self):
        """Runs at the trace log level."""
        ticket = json.loads((await http(self.port, "POST", "/v1/tickets", headers=basic(), body=b"")).text)["ticket"]
        received = b""
        for fields in (basic(), basic("ops"), basic("ann", WRONG), {"Authorization": f"Bearer {self.key}"}, {"Authorization": "Bearer " + WRONG}, basic("etl", self.key)):
            for sent in (upgrade("/r", fields), upgrade("/secret", fields), upgrade("/r?publish", fields), request("GET", "/stats", fields),
                         request("GET", "/metrics", fields), request("GET", "/console/history", fields), request("PUT", "/control/v1/streams/x", fields)):
                received += await answers(self.port, sent, quiet=0.05)
        received += await answers(self.port, upgrade(f"/r?ticket={ticket}&bogus=1"))
        received += await answers(self.port, request("DELETE", f"/v1/streams/x?ticket={ticket}", basic("ops")))
        received += await answers(self.port, upgrade("/r", [*basic().items(), ("X", "y" * 70_000)]))
        log = self.log()
        self.assertIn("audit", log)
        encoded = [basic()["Authorization"][6:], basic("ops")["Authorization"][6:], basic("ann", WRONG)["Authorization"][6:], basic("etl", self.key)["Authorization"][6:]]
        for secret in (PASSWORD, WRONG, self.key, self.key.split("_", 2)[2], ticket, self.hash, *encoded):
            self.assertNotIn(secret, log)
            self.assertNotIn(secret.encode(), received)

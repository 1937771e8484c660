"""Requests that a browser sends for another site's page: foreign `Origin` headers and DNS rebinding."""

from security.auth_fixtures import AuthTestCase, answers, basic, codes, request, upgrade
from support.broker import A, AsyncTestCase, Broker, http, stream


class WithoutPolicy(AsyncTestCase):
    async def statuses(self, broker: Broker, host: str = "localhost", **fields) -> list[int]:
        """Returns the statuses of a subscription, a publisher, a read and a form's insert."""
        body = b'{"entries":[{"id":1,"price":1.0}]}'
        insert = request("POST", "/v1/streams/r/entries", fields | {"Content-Type": "text/plain", "Content-Length": len(body)}, body)
        requests = upgrade("/r", fields), upgrade("/r?publish", fields), request("GET", "/v1/streams/r/entries", fields), insert
        requests = [sent.replace(b"Host: localhost", f"Host: {host}".encode()) for sent in requests]
        return [codes(await answers(broker.port, sent, quiet=0.02))[0] for sent in requests]

    async def start(self, *args: str) -> Broker:
        broker = Broker(stream("r", A))
        broker.adapter.args += args
        return await self.enterAsyncContext(broker)

    async def test_foreign_origins_and_hosts_are_rejected(self):
        broker = await self.start()
        self.assertEqual(await self.statuses(broker, Origin="http://localhost"), [101, 101, 200, 200])
        for origin in "https://other.example", "http://localhost:1", "null":
            self.assertEqual(await self.statuses(broker, Origin=origin), [403] * 4, origin)
        self.assertEqual(await self.statuses(broker, "rebound.example"), [403] * 4)
        self.assertEqual(await self.statuses(broker, "rebound.example", Origin="http://rebound.example"), [403] * 4)
        self.assertEqual((await http(broker.port, "GET", "/healthz", headers={"Host": "probe.example"})).code, 200)

    async def test_allowed_origin_may_use_streams_but_not_manage_them(self):
        broker = await self.start("--allow-origin", "http://localhost:*", "--allow-origin", "https://feed.example")
        page = {"Origin": "http://localhost:5173"}
        self.assertEqual(await self.statuses(broker, **page), [101, 101, 200, 200])
        self.assertEqual(await self.statuses(broker, "feed.example"), [101, 101, 200, 200])
        self.assertEqual(await self.statuses(broker, Origin="https://other.example"), [403] * 4)
        answer = await http(broker.port, "DELETE", "/v1/streams/r", headers=page)
        self.assertEqual((answer.code, answer.headers["access-control-allow-origin"]), (403, page["Origin"]))

    async def test_insecure_broker_accepts_any_host_but_no_foreign_origin(self):
        broker = await self.start("--insecure")
        self.assertEqual(await self.statuses(broker, "broker.example"), [101, 101, 200, 200])
        self.assertEqual(await self.statuses(broker, Origin="https://other.example"), [403] * 4)


class PublicFeed(AuthTestCase):
    policy = 'origins = ["*", "https://*.app.example"]\n[anonymous.grants]\n"data.read" = "r"'

    async def test_any_page_reads_the_feed_but_cannot_use_stored_passwords(self):
        page = {"Origin": "https://other.example"}
        self.assertEqual(await self.codes(upgrade("/r", page)), [101])
        self.assertEqual(await self.codes(upgrade("/secret", page)), [401])
        self.assertEqual(await self.codes(upgrade("/secret", page | basic("ops"))), [403])
        self.assertEqual(await self.codes(upgrade("/secret", {"Origin": "https://eu.app.example"} | basic("ops"))), [101])

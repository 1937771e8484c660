"""Without a policy, only the broker's own user and root may manage it, and not through a proxy."""

import asyncio
import os
import signal
from pathlib import Path

from connections.test_unix_socket import exchange, socket_path
from proxies.servers import haproxy, nginx
from security.auth_fixtures import REGISTRY, codes
from security.operator_fixtures import OWNER, STRANGER, call, connect, needs_root, status_as
from support.broker import A, AsyncTestCase, Broker, eventually, http


def managing_calls(home: Path) -> list[bytes]:
    """One request for each kind of management, in an order in which all succeed."""
    calls = [
        ("POST", "/v1/streams", {"name": "new"}),
        ("PATCH", "/v1/streams/s", {"validator": "true"}),
        ("PUT", "/v1/streams/s/retention", {"maxAgeS": 600}),
        ("POST", "/v1/streams/s/erasures", {"idempotencyKey": "k", "where": {"id": 1}}),
        ("GET", "/control/v1/streams", None),
        ("PUT", "/control/v1/streams/declared", {"schema": A, "storage_profile": "local"}),
        ("POST", "/v1/admin/connections", {}),
        ("POST", "/v1/admin/backup", {"directory": str(home / "copy"), "streams": ["s"]}),
        ("DELETE", "/v1/streams/s", None),
    ]
    return [call(method, path, body) for method, path, body in calls]


class Operator(AsyncTestCase):
    async def start(self, uid: int | None = None, **settings) -> Broker:
        """Starts a broker with the stream `s`. As `uid`, it may use this user's files but not inspect its processes."""
        as_user = ["setpriv", f"--reuid={uid}", "--inh-caps=+dac_override", "--ambient-caps=+dac_override"]
        broker = await self.enterAsyncContext(Broker(prefix=as_user if uid else (), **REGISTRY, **settings))
        await broker.ready()
        self.assertEqual(status_as(broker.port, call("POST", "/v1/streams", {"name": "s"}), uid or os.geteuid()), 201)
        return broker

    async def assert_cannot_manage(self, broker: Broker, send) -> None:
        calls = managing_calls(broker.home)
        self.assertEqual([send(sent) for sent in calls], [403] * len(calls))
        self.assertFalse((broker.home / "copy").exists())
        self.assertEqual(send(call("POST", "/v1/streams/s/entries", {"entries": [{"id": 1}]})), 200)
        self.assertEqual(send(call("GET", "/v1/streams/s/entries")), 200)

    @needs_root
    async def test_other_user_may_read_and_publish_but_not_manage(self):
        broker = await self.start(OWNER)
        await self.assert_cannot_manage(broker, lambda sent: status_as(broker.port, sent, STRANGER))
        for sent in managing_calls(broker.home):
            self.assertLess(status_as(broker.port, sent, OWNER), 300, sent)

    @needs_root
    async def test_other_user_is_not_taken_for_root_after_closing_the_socket(self):
        broker = await self.start()
        broker.freeze()
        with connect(broker.port, STRANGER) as peer:
            peer.sendall(call("DELETE", "/v1/streams/s"))
        await asyncio.sleep(0.2)
        broker.signal(signal.SIGCONT)
        await eventually(lambda: '"method":"DELETE"' in broker.log_path.read_text(), "the request was not audited")
        self.assertEqual((await http(broker.port, "GET", "/v1/streams/s")).code, 200)

    @needs_root
    async def test_unix_socket_knows_its_user(self):
        path = socket_path(self)
        broker = await self.start(unix_socket=str(path))
        path.chmod(0o666)
        await self.assert_cannot_manage(broker, lambda sent: codes(exchange(path, sent, STRANGER))[0])
        self.assertLess(codes(exchange(path, call("DELETE", "/v1/streams/s")))[0], 300)

    async def test_proxy_of_the_same_user_cannot_manage(self):
        path = socket_path(self)
        broker = await self.start(unix_socket=str(path))
        proxies = [haproxy(self, broker.port, "mode tcp"), haproxy(self, path, "mode http"), nginx(self, broker.port, plain=True)]
        for proxy in proxies:
            await self.assert_cannot_manage(broker, lambda sent, proxy=proxy: status_as(proxy.port, sent))
        self.assertLess(status_as(broker.port, call("DELETE", "/v1/streams/s")), 300)

    @needs_root
    async def test_proxy_of_root_cannot_manage_the_broker_of_another_user(self):
        broker = await self.start(OWNER)
        proxy = haproxy(self, broker.port, "mode tcp")
        await self.assert_cannot_manage(broker, lambda sent: status_as(proxy.port, sent))
        self.assertLess(status_as(broker.port, call("DELETE", "/v1/streams/s"), OWNER), 300)

    async def test_refusal_says_who_may_manage(self):
        broker = await self.start()
        for method, path in ("DELETE", "/v1/streams/s"), ("POST", "/v1/admin/streams"):
            self.assertIn("only the broker's own user or root", (await http(broker.port, method, path, headers={"Via": "1.1 proxy"})).text)

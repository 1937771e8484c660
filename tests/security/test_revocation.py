"""Changes to the policy and the keys take effect without a signal."""

import asyncio
import json

import websockets

from security.auth_fixtures import AuthTestCase, JwtTestCase, basic, request, tool, upgrade
from support.broker import eventually, http, with_timeout

LOADED = "loaded the changed policy or key files"
FAILED = "cannot load the changed policy or key files"
ANONYMOUS = '[anonymous.grants]\n"data.read" = "secret"\n'


def bearer(key: str) -> dict:
    return {"Authorization": f"Bearer {key}"}


class RevocationCase(AuthTestCase):
    async def logged(self, text: str, times: int = 1) -> None:
        await eventually(lambda: self.log().count(text) >= times, f"no {text!r} in the log")

    async def connect(self, query: str, headers: dict):
        socket = await self.enterAsyncContext(websockets.connect(self.broker.uri("r", query), additional_headers=headers))
        await with_timeout(socket.recv())
        return socket


class WithoutSignal(RevocationCase):
    async def test_revoked_key_loses_its_connections_and_tickets(self):
        key = tool("keys", "add", "guest", "--grant", "data.*=r", "--file", self.keys)
        await self.logged(LOADED)
        used, unused = [json.loads((await http(self.port, "POST", "/v1/tickets", headers=bearer(key), body=b"")).text)["ticket"] for _ in range(2)]
        sockets = [await self.connect("", bearer(key)), await self.connect("?publish", bearer(key)), await self.connect(f"?ticket={used}", {})]
        other = await self.connect("?publish", bearer(self.key))
        events, writer = await asyncio.open_connection("127.0.0.1", self.port)
        self.addCleanup(writer.close)
        writer.write(request("GET", "/v1/streams/r/entries", bearer(key) | {"Accept": "text/event-stream"}))
        self.assertIn(b" 200 ", await with_timeout(events.readuntil(b"\r\n\r\n")))

        tool("keys", "revoke", key, "--file", self.keys)
        self.assertEqual([await self.closed(socket) for socket in sockets], [4401] * 3)
        self.assertEqual(await self.codes(upgrade(f"/r?ticket={unused}")), [401])
        self.assertEqual((await http(self.port, "GET", "/v1/streams/r/entries", headers=bearer(key))).code, 401)
        await asyncio.sleep(1.2)
        await other.send('{"id":1,"price":1}')
        self.assertIn("ok", json.loads(await with_timeout(other.recv())))
        self.assertNotIn(b"price", await with_timeout(events.readuntil(b"authentication_required")))

    async def test_idle_readers_end_with_their_key(self):
        key = tool("keys", "add", "guest", "--grant", "data.read=r", "--file", self.keys)
        await self.logged(LOADED)
        events, writer = await asyncio.open_connection("127.0.0.1", self.port)
        self.addCleanup(writer.close)
        writer.write(request("GET", "/v1/streams/r/entries", bearer(key) | {"Accept": "text/event-stream"}))
        await with_timeout(events.readuntil(b": follows"))
        poll = asyncio.create_task(http(self.port, "GET", "/v1/streams/r/entries?after=head&wait=30", headers=bearer(key)))
        await asyncio.sleep(0.5)
        tool("keys", "revoke", key, "--file", self.keys)
        async with asyncio.timeout(12):
            await events.readuntil(b"authentication_required")
            self.assertEqual((await poll).code, 401)

    async def test_deleting_the_key_file_revokes_its_keys(self):
        publisher, saved = await self.connect("?publish", bearer(self.key)), self.keys.read_text()
        self.keys.unlink()
        self.assertEqual(await self.closed(publisher), 4401)
        self.keys.write_text(saved)
        await self.logged(LOADED)
        await self.connect("?publish", bearer(self.key))

    async def test_policy_behind_a_replaced_link_is_loaded(self):
        """Kubernetes updates a mounted secret in this way."""
        ann = await self.connect("", basic())
        narrower, link = self.broker.home / "narrower.toml", self.broker.home / "link"
        narrower.write_text(self.rules.read_text().replace('"data.read" = "r"', '"data.read" = "q"'))
        link.symlink_to(narrower)
        link.replace(self.rules)
        self.assertEqual(await self.closed(ann), 4401)

    async def test_invalid_file_opens_nothing_and_does_not_delay_the_other(self):
        whole = self.rules.read_text()
        self.rules.write_text(ANONYMOUS + whole[:-5])
        await self.logged(FAILED)
        self.assertEqual(await self.metric("streamcast_reload_unfinished"), 1)
        self.assertEqual(await self.codes(upgrade("/secret")), [401])
        publisher = await self.connect("?publish", bearer(self.key))
        tool("keys", "revoke", self.key, "--file", self.keys)
        self.assertEqual(await self.closed(publisher), 4401)
        self.assertEqual(self.log().count(FAILED), 1)
        self.rules.write_text(ANONYMOUS + whole)
        await self.logged(LOADED, 2)
        self.assertEqual(await self.codes(upgrade("/secret")), [101])
        self.assertEqual(await self.metric("streamcast_reload_unfinished"), 0)

    async def test_empty_or_missing_files_open_nothing(self):
        self.keys.write_text("")
        await self.logged(FAILED)
        self.rules.unlink()
        await self.logged(FAILED, 2)
        self.assertEqual([await self.codes(upgrade("/r", headers)) for headers in ({}, basic())], [[401], [101]])
        self.rules.write_text("")
        await self.logged(LOADED)
        self.assertEqual([await self.codes(upgrade("/r", headers)) for headers in ({}, basic())], [[401], [401]])
        self.assertEqual((await http(self.port, "DELETE", "/v1/streams/r")).code, 401)


class WithIssuer(RevocationCase, JwtTestCase):
    async def test_hung_issuer_does_not_delay_a_revocation(self):
        publisher, holder = await self.connect("?publish", bearer(self.key)), await self.connect("", self.token())
        await self.hold_a_reload()
        tool("keys", "revoke", self.key, "--file", self.keys)
        self.assertEqual(await self.closed(publisher), 4401)
        await with_timeout(await holder.ping())

"""An exactly-once publisher id belongs to the principal that first used it."""

import json

import websockets

from security.auth_fixtures import AuthTestCase, basic, tool
from support.broker import http, row, with_timeout

OWNED = (4409, '{"error":"publisher_owned"}')


class PublisherOwnership(AuthTestCase):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.broker.config["streams"][0]["exactly_once"] = True
        await self.broker.restart()
        self.etl = {"Authorization": f"Bearer {self.key}"}

    def connect(self, headers: dict):
        return websockets.connect(self.broker.uri("r", "?publish&publisher=p"), additional_headers=headers)

    async def publish(self, headers: dict) -> int | tuple[int, str]:
        """Stores one row under the id `p`. Returns its sequence number, or the close code and reason."""
        try:
            async with self.connect(headers) as socket:
                seq = json.loads(await with_timeout(socket.recv()))["publisher"]["last_seq"] + 1
                await socket.send(f"[{seq},[{row(seq)}]]")
                self.assertIn("ok", json.loads(await with_timeout(socket.recv())))
                return seq
        except websockets.exceptions.ConnectionClosed as end:
            return end.rcvd.code, end.rcvd.reason

    def owners(self) -> dict:
        lines = self.broker.tool("publishers", "r", "--json").splitlines()
        return {listed["publisher"]: listed["owner"] for listed in map(json.loads, lines)}

    async def test_another_principal_cannot_fence_a_connection_that_has_no_rows_yet(self):
        async with self.connect(self.etl) as first:
            await with_timeout(first.recv())
            self.assertEqual(await self.publish(basic("ops")), OWNED)
            await first.send(f"[1,[{row(1)}]]")
            self.assertIn("ok", json.loads(await with_timeout(first.recv())))
        self.assertRegex(self.log(), '"principal":"ops".*"operation":"claim_publisher"')

    async def test_owner_survives_a_kill_and_changes_only_after_a_release(self):
        self.assertEqual(await self.publish(self.etl), 1)
        await self.broker.restart(kill=True)
        self.assertEqual([await self.publish(headers) for headers in (basic("ops"), self.etl)], [OWNED, 2])
        self.assertEqual(self.owners(), {"p": "etl"})
        for publisher, headers, status in ("p", self.etl, 403), ("o", basic("ops"), 404):
            body = json.dumps({"stream": "r", "publisher": publisher}).encode()
            self.assertEqual((await http(self.broker.port, "POST", "/v1/admin/release_publisher", headers=headers, body=body)).code, status)
        self.broker.tool("publishers", "r", "--release", "p", "--yes")
        self.assertEqual(self.owners(), {"p": None})
        await self.broker.restart()
        self.assertEqual([await self.publish(headers) for headers in (basic("ops"), self.etl)], [3, OWNED])

    async def test_owner_is_restored_from_a_backup(self):
        self.assertEqual(await self.publish(self.etl), 1)
        backup, root = self.broker.home / "backup", self.broker.home / "restored"
        self.broker.tool("backup", backup)
        tool("restore", "--backup", backup, "--root", root)
        self.assertEqual(json.loads(tool("publishers", "r", "--json", "--root", root))["owner"], "etl")

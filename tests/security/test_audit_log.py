"""Access records in the audit log."""

import json

from security.auth_fixtures import WRONG, AuthTestCase, basic, request, tool, upgrade
from support.broker import http


class AccessRecords(AuthTestCase):
    def records(self, *fields: str) -> list[tuple]:
        lines = [json.loads(line) for line in self.log().splitlines() if '"message":"access"' in line]
        self.assertEqual({(line["target"], line["level"], line["peer"]) for line in lines}, {("audit", "INFO", "127.0.0.1")})
        return [tuple(map(line.get, fields)) for line in lines]

    async def test_reads_publishes_and_refusals_are_logged_once_with_their_principal(self):
        etl, key_id = {"Authorization": f"Bearer {self.key}"}, self.key.split("_")[1]
        for _ in range(2):
            await self.codes(upgrade("/r?offset=0", basic()))
            await self.codes(upgrade("/r?publish", etl))
            await self.codes(upgrade("/secret", basic()))
            await http(self.port, "GET", "/v1/streams/r/entries?limit=1", headers=basic())
            await http(self.port, "POST", "/v1/streams/r/entries", headers=etl, body=b'{"entries":[{"id":1,"price":1.0}]}')
            await http(self.port, "GET", "/metrics", headers=basic())
            await http(self.port, "GET", "/metrics", headers=basic("ops"))
            for table in "r", "secret":
                await http(self.port, "POST", "/v1/query", headers=basic(), body=json.dumps({"sql": f"SELECT * FROM {table}"}).encode())
        self.assertEqual([record for record in self.records("principal", "key", "operation", "resource", "status") if record[0] != "-"], [
            ("ann", None, "subscribe", "r", 101),
            ("etl", key_id, "publish", "r", 101),
            ("ann", None, "subscribe", "secret", 403),
            ("ann", None, "read", "/v1/streams/r/entries", 200),
            ("etl", key_id, "publish", "/v1/streams/r/entries", 200),
            ("ann", None, "request", "/metrics", 403),
            ("ann", None, "query", "r", 200),
            ("ann", None, "query", "secret", 403),
            ("ann", None, "request", "/v1/query", 403),
        ])

    async def test_failed_logins_name_the_key_or_a_known_user(self):
        tool("keys", "revoke", self.key, "--file", self.keys)
        await self.reload("policy reloaded")
        await self.codes(upgrade("/r?publish", {"Authorization": f"Bearer {self.key}"}))
        await self.codes(upgrade("/r", basic("ann", WRONG)))
        await self.codes(request("GET", "/metrics", basic(WRONG, "ann")))
        self.assertEqual(self.records("principal", "presented", "resource", "status")[-3:],
                         [("-", self.key.split("_")[1], "r", 401), ("-", "ann", "r", 401), ("-", None, "/metrics", 401)])
        self.assertNotIn(WRONG, self.log())

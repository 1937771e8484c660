"""Authorization of the admin API."""

import json

from security.auth_fixtures import AuthTestCase, basic, tool
from support.broker import A, AsyncTestCase, Broker, http, stream


async def status(port: int, operation: str, body: dict, headers: dict | None = None) -> int:
    return (await http(port, "POST", f"/v1/admin/{operation}", headers=headers or {}, body=json.dumps(body).encode())).code


class WithPolicy(AuthTestCase):
    async def bearer(self, *grants: str) -> dict:
        key = tool("keys", "add", "own", *(f"--grant={grant}" for grant in grants), "--file", self.keys)
        await self.reload("policy reloaded")
        return {"Authorization": f"Bearer {key}"}

    async def test_each_operation_needs_its_control_grant_on_its_stream(self):
        own = await self.bearer("control.read=r", "control.mutate=r,made")
        for operation, body, expected in [
            ("show", {"stream": "r"}, 200),
            ("show", {"stream": "secret"}, 403),
            ("streams", {"stream": "secret"}, 403),
            ("flush", {"stream": "r"}, 200),
            ("retire", {"stream": "secret"}, 403),
            ("migrate", {"stream": "r", "schema": A}, 403),
            ("append", {"stream": "r", "stream_id": "", "rows": ""}, 403),
            ("create", {"stream": "made", "published": "file:///tmp/elsewhere"}, 403),
            ("restore", {"stream": "made", "published": "file:///tmp/elsewhere"}, 403),
            ("backup", {"directory": "/tmp/elsewhere", "streams": ["r"]}, 403),
            ("restore_backup", {"directory": "/tmp/elsewhere", "streams": ["made"]}, 403),
            ("create", {"stream": "made"}, 200),
            ("delete", {"stream": "made"}, 200),
        ]:
            with self.subTest(operation, body=body):
                self.assertEqual(await status(self.port, operation, body), 401)
                self.assertEqual(await status(self.port, operation, body, basic("ann")), 403)
                self.assertEqual(await status(self.port, operation, body, own), expected)
        listed = json.loads((await http(self.port, "POST", "/v1/admin/streams", headers=own)).text)
        self.assertEqual([it["name"] for it in listed["streams"]], ["r"])
        self.assertRegex(self.log(), '"principal":"own","operation":"delete","stream":"made"')

    async def test_backup_also_needs_a_read_grant_on_all_streams(self):
        body = {"directory": str(self.broker.home / "backup")}
        self.assertEqual(await status(self.port, "backup", body, await self.bearer("control.mutate=*", "data.read=r")), 403)
        self.assertFalse((self.broker.home / "backup").exists())

    async def test_socket_needs_no_credentials_and_is_audited(self):
        self.broker.tool("create", "made")
        self.assertRegex(self.log(), r'"principal":"uid:\d+","operation":"create","stream":"made"')


class WithoutPolicy(AsyncTestCase):
    async def test_web_pages_and_proxied_clients_cannot_manage_streams(self):
        async with Broker(stream("r", A)) as broker:
            for headers in {"Origin": "https://example.com"}, {"X-Forwarded-For": "192.0.2.1"}:
                self.assertEqual(await status(broker.port, "retire", {"stream": "r"}, headers), 403)
            self.assertEqual((await http(broker.port, "GET", "/v1/admin/streams")).code, 405)
            self.assertEqual(await status(broker.port, "retain", {"stream": "r", "max_age_us": -1}), 400)
            self.assertEqual(await status(broker.port, "show", {"stream": "absent"}), 404)

    async def test_control_listen_removes_the_admin_api_from_the_data_port(self):
        async with Broker(control_listen="127.0.0.1:0", registry={}) as broker:
            self.assertEqual(await status(broker.port, "streams", {}), 404)
            broker.tool("streams")

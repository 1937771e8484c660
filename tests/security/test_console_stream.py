"""The samples of `_console` list only the streams whose rows or statistics the subscriber may read."""

import json

import websockets

from security.auth_fixtures import AuthTestCase, basic
from support.broker import http, with_timeout


class ConsoleStream(AuthTestCase):
    async def grant(self, grants: str) -> None:
        """Replaces the grants of `ann`."""
        self.write_policy()
        self.rules.write_text(self.rules.read_text().replace('"data.read" = "r"', grants))
        await self.reload("policy reloaded")

    async def subscribe(self, user: str = "ann", target: str = "_console"):
        socket = await self.enterAsyncContext(websockets.connect(f"ws://127.0.0.1:{self.port}/{target}", additional_headers=basic(user)))
        await with_timeout(socket.recv())
        return socket

    async def names(self, socket) -> list[str]:
        sample = json.loads(await with_timeout(socket.recv()))[2]
        self.assertEqual(sample["stream_count"], len(sample["streams"]))
        self.assertTrue(sample["shards"])
        return sorted(stream["name"] for stream in sample["streams"])

    async def test_each_subscriber_sees_its_own_streams(self):
        ops = await self.subscribe("ops")
        for grants, names in [
            ('"data.read" = "_console"', []),
            ('"data.read" = ["_*", "r"]\n"data.publish" = "*"', ["r"]),
            ('"data.read" = "_console"\n"stats.read" = "sec*"', ["secret"]),
            ('"data.read" = "_console"\n"stats.read" = "*"', ["r", "secret"]),
        ]:
            await self.grant(grants)
            for target in "_console", "%5Fconsole":
                self.assertEqual(await self.names(await self.subscribe(target=target)), names, grants)
            self.assertEqual(await self.names(ops), ["r", "secret"])

    async def test_whole_sample_is_out_of_reach_by_other_routes(self):
        await self.grant('"data.read" = ["_console", "r"]')
        for query in "columns=streams", "format=arrow", "where=%7B%22stream_count%22:2%7D":
            with self.assertRaisesRegex(websockets.ConnectionClosed, "4400"):
                await self.subscribe(target=f"_console?{query}")
        for path in "/console/history", "/v1/streams/_console/entries":
            self.assertIn((await http(self.port, "GET", path, headers=basic() | {"Accept": "text/event-stream"})).code, (403, 404))

    async def test_subscriber_reconnects_when_its_streams_change(self):
        await self.grant('"data.read" = "*"')
        socket = await self.subscribe()
        await self.grant('"data.read" = ["_console", "r"]')
        self.assertEqual(await self.closed(socket), 1013)
        socket = await self.subscribe()
        self.assertEqual(await self.names(socket), ["r"])
        await self.grant('"data.read" = "r"')
        self.assertEqual(await self.closed(socket), 4401)

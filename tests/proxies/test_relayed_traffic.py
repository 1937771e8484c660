"""Close codes, event streams and path prefixes work through proxies."""

import asyncio
import json

from harness.ws import TEXT, frame
from proxies.servers import haproxy, nginx
from security.auth_fixtures import GREETING, answers, request, tool, upgrade
from support.broker import A, AsyncTestCase, Broker, rows, stream, with_timeout


class RelayedTraffic(AsyncTestCase):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.broker = await self.enterAsyncContext(Broker(stream("r", A, max_replay=2)))

    async def test_client_that_is_still_sending_receives_1009(self):
        """Like a blocking client, this one reads only after it has sent the whole message."""
        async def close_code(port: int, prefix: str) -> int:
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            self.addCleanup(writer.close)
            writer.write(upgrade(f"{prefix}/r?publish"))
            await reader.readuntil(GREETING)
            writer.write(oversized)
            await writer.drain()
            received = await reader.read()
            return int.from_bytes(received[received.index(b"\x88") + 2 :][:2])

        oversized = frame(TEXT, b"x" * 20_000_000)
        routes = [(nginx(self, self.broker.port).port, "/feeds"), (haproxy(self, self.broker.port, "mode http").port, "")]
        self.assertEqual(await with_timeout(asyncio.gather(*(close_code(*route) for route in routes))), [1009, 1009])

    async def test_subprotocol_is_answered(self):
        sent = upgrade("/feeds/r", {"Sec-WebSocket-Protocol": "first, second"})
        self.assertIn(b"\r\nSec-WebSocket-Protocol: first\r\n", await answers(nginx(self, self.broker.port).port, sent, until=GREETING))

    async def test_compressing_proxy_leaves_event_streams_alone(self):
        await self.broker.publish("r", rows(0, 100))
        proxy = haproxy(self, self.broker.port, "mode http", "compression algo gzip")
        for accept, is_compressed in [("application/json", True), ("text/event-stream", False)]:
            sent = request("GET", "/v1/streams/r/entries", {"Accept": accept, "Accept-Encoding": "gzip"})
            self.assertEqual(b"content-encoding: gzip" in (await answers(proxy.port, sent)).lower(), is_compressed, accept)

    async def test_subscribe_catches_up_over_http_below_a_prefix(self):
        await self.broker.publish("r", rows(0, 10))
        url = f"ws://127.0.0.1:{nginx(self, self.broker.port).port}/feeds/r"
        output = await asyncio.to_thread(tool, "subscribe", url, "--offset", "1", "--limit", "10", "--rows")
        self.assertEqual([json.loads(line)["id"] for line in output.splitlines()], list(range(10)))

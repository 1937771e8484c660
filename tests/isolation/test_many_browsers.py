"""Event streams, long polls and tickets have no small limits of their own."""

import asyncio
import json
import socket

from security.auth_fixtures import AuthTestCase, allow_many_sockets, basic, request, upgrade
from support.batch_api_client import Api
from support.broker import TIMEOUT_S, A, AsyncTestCase, Broker, row, rows, stream

READERS = 2_000
TICKETS = 10_000
MAX_READER_BYTES = 64 << 10


def read_until(peer: socket.socket, wanted: bytes) -> bytes:
    found = b""
    while wanted not in found:
        more = peer.recv(4096)
        assert more, found
        found += more
    return found


class ManyBrowsers(AuthTestCase):
    def send(self, sent: bytes) -> socket.socket:
        peer = self.enterContext(socket.create_connection(("127.0.0.1", self.port), TIMEOUT_S))
        peer.sendall(sent)
        return peer

    async def test_thousands_of_event_streams_and_long_polls_get_a_row(self):
        allow_many_sockets()
        api = Api(self.port)
        self.addCleanup(api.close)
        self.assertEqual(api.get("/v1/streams/r/entries", basic()).status, 200)
        before = self.broker.resident_bytes()
        events = request("GET", "/v1/streams/r/entries", basic() | {"Accept": "text/event-stream"})
        readers = []
        for _ in range(READERS):
            readers.append(self.send(events))
            read_until(readers[-1], b": follows")
        self.assertLess((self.broker.resident_bytes() - before) / READERS, MAX_READER_BYTES)
        readers += [self.send(request("GET", "/v1/streams/r/entries?wait=30", basic())) for _ in range(READERS // 2)]
        self.assertEqual(api.call("POST", "/v1/streams/r/entries", {"entries": [json.loads(row(7))]}, basic("ops")).status, 200)
        for reader in readers:
            read_until(reader, b'"id":7')

    async def test_one_principal_gets_ten_thousand_tickets_that_work_once(self):
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        self.addCleanup(writer.close)
        self.assertEqual(await self.codes(upgrade("/r", basic())), [101])
        writer.write(request("POST", "/v1/tickets", basic()) * TICKETS)
        for _ in range(TICKETS):
            async with asyncio.timeout(TIMEOUT_S):
                head, body = (await reader.readuntil(b"}")).split(b"\r\n\r\n")
            self.assertIn(b" 201 ", head)
        with_ticket = upgrade(f"/r?ticket={json.loads(body)['ticket']}")
        self.assertEqual([await self.codes(with_ticket) for _ in range(2)], [[101], [401]])


class StalledDownloads(AsyncTestCase):
    async def test_downloads_count_as_waiting_readers(self):
        async with Broker(stream("r", A), **{"quotas.waiting_readers": 2}) as broker:
            await broker.publish("r", *[rows(0, 400, "x" * 2000)] * 12)
            found = []
            for accept in "application/x-ndjson", "application/vnd.apache.arrow.stream", "application/x-ndjson":
                peer = self.enterContext(socket.create_connection(("127.0.0.1", broker.port), TIMEOUT_S))
                peer.sendall(request("GET", "/v1/streams/r/entries", {"Accept": accept}))
                found.append(peer.recv(12)[-3:])
            self.assertEqual(found, [b"200", b"200", b"429"])

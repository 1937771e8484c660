"""HTTP limits: request heads, headers, bodies, memory, timeouts and concurrency."""

import asyncio
import socket
import time

from support.broker import TIMEOUT_S, A, AsyncTestCase, Broker, http, row, rows, stream


async def ask(broker: Broker, request: bytes, within: float = TIMEOUT_S) -> bytes:
    """Sends raw bytes. Returns the response's status line, or `b""` if the connection ends first."""
    reader, writer = await asyncio.open_connection("127.0.0.1", broker.port)
    try:
        writer.write(request)
        async with asyncio.timeout(within):
            try:
                return (await reader.readline()).strip()
            except ConnectionError:
                return b""
    finally:
        writer.close()


INSERT = b"POST /v1/streams/r/entries HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n"
LONG = "x" * 100_000


async def insert(broker: Broker, entries: str) -> bytes:
    body = b'{"entries":%s}' % entries.encode()
    return await ask(broker, INSERT % len(body) + body)


class HttpMemoryBudget(AsyncTestCase):
    """The broker has 4 MiB each for request bodies, responses and filters."""

    def setUp(self):
        self.peers = []

    async def test_bodies_queue_for_memory_and_unsent_bodies_reserve_none(self):
        async with Broker(stream("r", A), max_memory_bytes=64 << 20) as broker:
            silent = [(await asyncio.open_connection("127.0.0.1", broker.port))[1] for _ in range(100)]
            for writer in silent:
                writer.write(INSERT % 100_000)
            self.assertEqual(set(await asyncio.gather(*(insert(broker, rows(0, 1, LONG)) for _ in range(100)))), {b"HTTP/1.1 200 OK"})
            self.assertEqual(await insert(broker, rows(0, 70, LONG)), b"HTTP/1.1 200 OK")

    def stalled(self, broker: Broker, query: str, accept: str) -> bytes:
        """Starts a read, returns its status code, and never reads the rest of the response."""
        peer = socket.socket()
        self.peers.append(peer)
        self.addCleanup(peer.close)
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        peer.settimeout(TIMEOUT_S)
        peer.connect(("127.0.0.1", broker.port))
        peer.sendall(f"GET /v1/streams/r/entries?{query} HTTP/1.1\r\nHost: localhost\r\nAccept: {accept}\r\n\r\n".encode())
        head = b""
        while not head.endswith(b"\r\n\r\n") and (byte := peer.recv(1)):
            head += byte
        # A refused event stream has its status in a header.
        return head.partition(b"streamcast-status: ")[2][:3] or head[9:12]

    async def test_large_filters_get_429_when_the_filter_budget_is_used_up(self):
        def where(values: int) -> str:
            return "where=%7B%22id%22:[" + ",".join(map(str, range(values))) + "]%7D"

        async def erase(key: str) -> int:
            body = f'{{"idempotencyKey":"{key}","where":{{"id":{list(range(4_000))}}}}}'
            return (await http(broker.port, "POST", "/v1/streams/r/erasures", body=body.encode())).code

        async with Broker(stream("r", A), max_memory_bytes=64 << 20) as broker:
            await broker.publish("r", row(0))
            self.assertEqual(await erase("before"), 200)
            sse_readers = [self.stalled(broker, where(values), "text/event-stream") for values in (4_000, 4_000, 4_000, 50)]
            self.assertEqual(sse_readers, [b"200", b"200", b"429", b"200"])
            self.assertEqual([await erase("now"), await erase("before")], [429, 200])

    async def test_pages_shrink_while_stalled_downloads_hold_memory(self):
        async def is_short() -> bool:
            return len((await http(broker.port, "GET", "/v1/streams/r/entries")).text) < 1 << 20

        for accept in "text/event-stream", "application/x-ndjson", "application/vnd.apache.arrow.stream":
            async with Broker(stream("r", A), max_memory_bytes=64 << 20) as broker:
                await broker.publish("r", *[rows(0, 400, "x" * 2000)] * 12)
                self.assertFalse(await is_short())
                for _ in range(30):
                    self.assertEqual(self.stalled(broker, "offset=0", accept), b"200")
                # Wait until the downloads have stalled: they must still count against the budget.
                await asyncio.sleep(1)
                self.assertTrue(await is_short(), accept)

    async def test_open_event_stream_waits_for_memory_for_a_large_row(self):
        async with Broker(stream("r", A), max_memory_bytes=64 << 20) as broker:
            await broker.publish("r", *[rows(0, 400, "x" * 2000)] * 12)
            reader, writer = await asyncio.open_connection("127.0.0.1", broker.port)
            writer.write(b"GET /v1/streams/r/entries?after=head HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n")
            await reader.readuntil(b": follows")
            for _ in range(30):
                self.stalled(broker, "offset=0", "application/x-ndjson")
            await asyncio.sleep(1)
            await broker.publish("r", rows(0, 1, "x" * 900_000))
            await asyncio.sleep(1)
            for peer in self.peers:
                peer.close()
            await asyncio.wait_for(reader.readuntil(b"\ndata: "), TIMEOUT_S)

    async def test_download_waiting_for_memory_ends_when_the_client_disconnects(self):
        async with Broker(stream("r", A), max_memory_bytes=64 << 20) as broker:
            await broker.publish("r", *[rows(0, 400, "x" * 2000)] * 12, rows(0, 1, "short"), rows(0, 1, "x" * 900_000))
            for _ in range(30):
                self.stalled(broker, "offset=0", "application/x-ndjson")
            await asyncio.sleep(1)
            reader, writer = await asyncio.open_connection("127.0.0.1", broker.port)
            self.addCleanup(writer.close)
            writer.write(b"GET /v1/streams/r/entries?offset=4801 HTTP/1.1\r\nHost: localhost\r\nAccept: application/x-ndjson\r\n\r\n")
            await reader.readuntil(b"short")
            writer.write_eof()
            self.assertLess(len(await asyncio.wait_for(reader.read(), TIMEOUT_S)), 900_000)

    async def test_small_bodies_do_not_wait_behind_large_ones(self):
        async with Broker(stream("r", A), max_memory_bytes=64 << 20) as broker:
            _, stalled = await asyncio.open_connection("127.0.0.1", broker.port)
            self.addCleanup(stalled.close)
            stalled.write(INSERT % (8 << 20) + b" " * 100_000)
            # Retry until the stalled request holds the whole budget.
            while (answer := await insert(broker, rows(0, 1, LONG))) == b"HTTP/1.1 200 OK":
                pass
            self.assertEqual(answer, b"HTTP/1.1 429 Too Many Requests")
            self.assertEqual(await insert(broker, rows(0, 1)), b"HTTP/1.1 200 OK")


class HttpLimits(AsyncTestCase):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.broker = Broker(stream("r", A))
        await self.broker.start()

    async def asyncTearDown(self):
        await self.broker.__aexit__()

    async def assert_healthy(self):
        self.assertEqual((await http(self.broker.port, "GET", "/healthz")).code, 200)
        self.assertIn("ok", (await self.broker.publish("r", row(1)))[0])

    async def refused(self, request: bytes, *codes: int):
        """Asserts that the request gets one of `codes` or a disconnect, and that the broker stays healthy."""
        line = await ask(self.broker, request)
        if line:
            self.assertIn(int(line.split()[1]), codes, line)
        await self.assert_healthy()

    async def test_interrupted_http_1_0_download_ends_with_a_reset(self):
        await self.broker.publish("r", *(rows(i * 500, 500, "x" * 1000) for i in range(60)))

        async def download(meanwhile) -> int:
            reader, writer = await asyncio.open_connection("127.0.0.1", self.broker.port)
            try:
                writer.write(b"GET /v1/streams/r/entries HTTP/1.0\r\nAccept: application/x-ndjson\r\n\r\n")
                await reader.readuntil(b"\r\n\r\n")
                await meanwhile()
                return (await reader.read()).count(b"\n")
            finally:
                writer.close()

        self.assertEqual(await download(lambda: asyncio.sleep(0)), 30_000)
        for meanwhile in lambda: self.broker.restart(kill=True), self.broker.restart:
            with self.assertRaises(ConnectionResetError):
                await download(meanwhile)

    async def test_http_1_0_keep_alive_is_announced_only_when_honored(self):
        await self.assert_healthy()
        for field, is_kept in (b"Accept: */*", True), (b"Accept: application/x-ndjson", False), (b"Content-Length: 999999999", False):
            reader, writer = await asyncio.open_connection("127.0.0.1", self.broker.port)
            self.addCleanup(writer.close)
            writer.write(b"GET /v1/streams/r/entries HTTP/1.0\r\nConnection: keep-alive\r\n%s\r\n\r\n" % field)
            self.assertEqual(b"keep-alive" in await reader.readuntil(b"\r\n\r\n"), is_kept, field)

    async def test_unanswered_mutation_is_in_the_audit_log(self):
        reader, writer = await asyncio.open_connection("127.0.0.1", self.broker.port)
        self.addCleanup(writer.close)
        writer.write(b"POST /v1/streams/r/erasures HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nContent-Length: 9\r\n\r\n")
        self.assertIn(b" 100 ", await asyncio.wait_for(reader.readline(), TIMEOUT_S))
        self.assertEqual(await self.broker.stop(), 0)
        self.assertIn('"path":"/v1/streams/r/erasures","status":499', self.broker.log_path.read_text())

    async def test_oversized_request_head_is_rejected(self):
        await self.refused(b"GET /stats HTTP/1.1\r\nHost: x\r\nA: " + b"b" * (1 << 20) + b"\r\n\r\n", 400, 431)

    async def test_too_many_headers_are_rejected(self):
        fields = b"".join(b"X-%d: y\r\n" % i for i in range(1000))
        await self.refused(b"GET /stats HTTP/1.1\r\nHost: x\r\n" + fields + b"\r\n", 400, 431)

    async def test_oversized_request_target_is_rejected(self):
        await self.refused(b"GET /" + b"a" * (1 << 18) + b" HTTP/1.1\r\nHost: x\r\n\r\n", 400, 404, 414, 431)

    async def test_oversized_body_is_rejected(self):
        head = b"POST /stats HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % (1 << 30)
        await self.refused(head + b"x" * 65_536, 405, 413)

    async def test_pipelined_requests_are_all_answered(self):
        """Fifty-one requests pipelined on one connection each get a response."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.broker.port)
        writer.write(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n" * 50)
        writer.write(b"GET /healthz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        answer = await asyncio.wait_for(reader.read(), TIMEOUT_S)
        self.assertEqual(answer.count(b"HTTP/1.1 200"), 51)

    async def test_pipelining_client_does_not_starve_other_clients(self):
        reader, writer = await asyncio.open_connection("127.0.0.1", self.broker.port, limit=1 << 30)
        self.addCleanup(writer.transport.abort)
        writer.write(b"GET /stats HTTP/1.1\r\nHost: x\r\n\r\n" * 300_000)
        await reader.readline()
        counts = []
        for _ in range(20):
            counts.append((await self.broker.metrics())['streamcast_http_answers_total{route="stats",status="200"}'])
        self.assertLess(min(after - before for before, after in zip(counts, counts[1:])), 800, counts)

    async def test_early_error_response_is_delivered_with_or_without_an_upgrade_header(self):
        head = b"POST /v1/streams/none/entries HTTP/1.1\r\nHost: localhost\r\nContent-Length: 400000\r\n%s\r\n"

        def answer(upgrade: bytes) -> bytes:
            for _ in range(5):
                started_at = time.monotonic()
                try:
                    with socket.create_connection(("127.0.0.1", self.broker.port), TIMEOUT_S) as peer:
                        peer.sendall(head % upgrade)
                        peer.recv(1, socket.MSG_PEEK)
                        for _ in range(25):
                            peer.sendall(b" " * 16_000)
                        return b"".join(iter(lambda: peer.recv(4096), b""))
                except ConnectionError:
                    # The broker drains the request body for two seconds after its response.
                    if time.monotonic() - started_at < 2:
                        raise
            self.fail("scheduling pauses invalidated every attempt")

        for upgrade in b"", b"Connection: Upgrade\r\nUpgrade: h2c\r\n":
            self.assertTrue(answer(upgrade).startswith(b"HTTP/1.1 404"))

    async def test_idle_connection_times_out(self):
        reader, writer = await asyncio.open_connection("127.0.0.1", self.broker.port)
        writer.write(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n")
        await reader.readuntil(b"\r\n\r\n")
        started_at = time.monotonic()
        await asyncio.wait_for(reader.read(), 100)
        self.assertGreater(time.monotonic() - started_at, 0.5)

    async def test_many_http_connections_do_not_starve_publishers(self):
        """Under a burst of HTTP connections, excess requests wait, get 503 or are disconnected, and publishing continues."""

        async def one():
            try:
                return (await http(self.broker.port, "GET", "/metrics")).code
            except (OSError, asyncio.IncompleteReadError, ValueError, IndexError):
                return 0

        requests = [asyncio.create_task(one()) for _ in range(400)]
        started_at = time.monotonic()
        for _ in range(20):
            self.assertIn("ok", (await self.broker.publish("r", row(1)))[0])
        self.assertLess(time.monotonic() - started_at, TIMEOUT_S)
        codes = set(await asyncio.gather(*requests))
        self.assertLessEqual(codes, {200, 503, 0})
        self.assertIn(200, codes)
        await self.assert_healthy()

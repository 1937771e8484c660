"""Every kind of session continues after an upgrade, or is closed with 1012."""

import asyncio
import ssl
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import quote

import pyarrow as pa
import websockets

from harness import ws
from security.auth_fixtures import AuthTestCase, JwtTestCase, basic
from support.broker import A, AsyncTestCase, Broker, Closed, Peer, eventually, row, rows, stream, with_timeout
from support.certificates import certificate
from upgrade.fixtures import ending, ids, receive, run_upgrade, upgrade

#: A row name with which a few thousand rows exceed the socket buffers.
LONG = "x" * 4_000
ROOMY = {"max_backlog": 100_000}


async def arrow_ids(peer: Peer, count: int) -> list[int]:
    found = []
    while len(found) < count:
        found += pa.ipc.open_stream(await with_timeout(peer.first())).read_all()["id"].to_pylist()
    return found


class Sessions(AsyncTestCase):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        streams = stream("r", A, exactly_once=True, max_replay=None, **ROOMY), stream("live", A, durable=False, **ROOMY)
        self.broker = await self.enterAsyncContext(Broker(*streams, stream("short", A, max_replay=1, **ROOMY), keepalive_timeout_s=600))

    async def attach(self, query: str = "", name: str = "r", **options) -> Peer:
        return (await self.broker.attach(name, query, **options))[0]

    async def test_filters_projections_conflation_and_formats_are_kept(self):
        await self.broker.publish("r", rows(0, 5))
        filtered = await self.attach("?where=" + quote('{"id":[6,11,13]}'))
        projected, last = await self.attach("?columns=id"), await self.attach("?last=2")
        conflated, arrow = await self.attach("?conflate=name&every_ms=60000"), await self.attach("?format=arrow")
        heartbeats = await self.attach("?heartbeat_s=1", "short")
        await self.broker.publish("r", rows(5, 2), rows(7, 1))
        await self.broker.publish("r", rows(8, 2))
        await upgrade(self.broker)
        heartbeats.frames.clear()
        await self.broker.publish("r", rows(10, 5))
        self.assertEqual(await ids(filtered, 3), [6, 11, 13])
        self.assertEqual([frame[2] for frame in await receive(projected, 10)], [{"id": id} for id in range(5, 15)])
        self.assertEqual(await ids(last, 12), list(range(3, 15)))
        self.assertEqual(await arrow_ids(arrow, 10), list(range(5, 15)))
        self.assertIn(b"heartbeat", await with_timeout(heartbeats.first()))
        # An upgrade flushes the rows that conflation holds back.
        await upgrade(self.broker)
        seen = []
        while 14 not in seen:
            seen += await ids(conflated, 1)
        self.assertIn(seen, ([6, 9, 14], [7, 9, 14]))

    async def test_stalled_subscribers_continue_in_the_middle_of_a_frame(self):
        async def stalled(query: str, name: str) -> Peer:
            peer = await self.attach(query, name, receive_buffer=1 << 16)
            peer.transport.pause_reading()
            return peer

        until = "?until=" + quote((datetime.now(UTC) + timedelta(hours=1)).isoformat())
        peers = [await stalled(*target) for target in (("", "r"), ("", "live"), ("", "short"), (until, "short"))]
        arrows = [await stalled("?format=arrow", "r")]
        for name in "r", "live", "short":
            await self.broker.publish(name, *(rows(start, 100, LONG) for start in range(0, 3_000, 100)))
        peers.append(await stalled("?offset=0", "r"))
        arrows.append(await stalled("?offset=0&format=arrow", "r"))
        for _ in range(2):
            self.assertEqual((await upgrade(self.broker))["closed"], 0)
        for peer in *peers, *arrows:
            peer.transport.resume_reading()
        for name in "r", "live", "short":
            await self.broker.publish(name, row(3_000))
        for peer in peers:
            self.assertEqual(await ids(peer, 3_001), list(range(3_001)))
        for peer in arrows:
            self.assertEqual(await arrow_ids(peer, 3_001), list(range(3_001)))

    async def test_live_only_backlog_beyond_the_copy_limit_is_closed_after_a_whole_frame(self):
        peers = [await self.attach("", "live", receive_buffer=1 << 16) for _ in range(8)]
        for peer in peers:
            peer.transport.pause_reading()
        await self.broker.publish("live", *(rows(start, 100, LONG) for start in range(0, 5_000, 100)))
        report = await upgrade(self.broker)
        self.assertTrue(report["closed"] and not report["dropped"], report)
        for peer in peers:
            peer.transport.resume_reading()
        await eventually(lambda: all(peer.ended or len(peer.frames) == 5_000 for peer in peers), "rows are missing")
        self.assertEqual([peer.ended.code for peer in peers if peer.ended], [1012] * report["closed"])
        for peer in peers:
            count = len(peer.frames)
            self.assertEqual(await ids(peer, count), list(range(count)))

    async def test_until_still_ends_the_subscription(self):
        peer = await self.attach("?until=" + quote((datetime.now(UTC) + timedelta(seconds=3)).isoformat()))
        await upgrade(self.broker)
        self.assertEqual((await ending(peer)).reason, "until reached")

    async def test_since_still_selects_by_event_time(self):
        schema = self.broker.home / "timed.json"
        schema.write_text('{"properties": {"id": {"type": "integer"}, "at": {"type": "integer", "format": "epoch-s"}}, "required": ["id", "at"]}')
        self.broker.tool("create", "timed", "--schema", schema, "--time", "at")
        peer = await self.attach("?since=1h", "timed")
        await upgrade(self.broker)
        await self.broker.publish("timed", '{"id":1,"at":0}', f'{{"id":2,"at":{int(time.time())}}}')
        self.assertEqual(await ids(peer, 1), [2])

    async def test_half_sent_messages_and_requests_are_completed(self):
        whole, fragmented = await self.attach("?publish"), await self.attach("?publish&publisher=p")
        frame, text = ws.frame(ws.TEXT, row(1).encode()), f"[1,{row(2)}]".encode()
        rest = ws.frame(0, text[9:])
        whole.transport.write(frame[:10])
        fragmented.transport.write(ws.frame(ws.TEXT, text[:9], fin=False) + rest[:3])
        requests = []
        for sent in 0, 20:
            reader, writer = await asyncio.open_connection("127.0.0.1", self.broker.port)
            head = ws.upgrade("/r", self.broker.port)
            writer.write(head[:sent])
            requests.append((reader, writer, head[sent:]))
        await upgrade(self.broker)
        for reader, writer, head in requests:
            writer.write(head)
            await with_timeout(reader.readuntil(b'{"streamcast"'))
        whole.transport.write(frame[10:])
        self.assertEqual((await receive(whole, 1))[0]["ok"], [1])
        fragmented.transport.write(rest[3:])
        self.assertEqual((await receive(fragmented, 1))[0]["ok"], [2])

    async def test_publisher_keeps_its_id_and_its_run(self):
        query = "?publish&publisher=p"
        first = await self.attach(query, headers={"streamcast-run": "7 after 0"})
        first.send(f"[1,{row(1)}]".encode())
        await receive(first, 1)
        await upgrade(self.broker)
        first.send(f"[1,{rows(1, 2)}]".encode())
        self.assertEqual((await receive(first, 1))[0]["dup"], 1)
        with self.assertRaisesRegex(Closed, "4409"):
            await self.attach(query, headers={"streamcast-run": "8 after 2"})
        await self.attach(query, headers={"streamcast-run": "7 after 1"})
        self.assertEqual((await ending(first)).code, 4409)

    async def test_new_connections_are_never_refused(self):
        async def connect_repeatedly():
            while not upgrading.done():
                await self.broker.publish("r", row(1))

        upgrading = asyncio.ensure_future(upgrade(self.broker))
        await with_timeout(asyncio.gather(upgrading, *(connect_repeatedly() for _ in range(4))))

    async def test_upgraded_broker_leaks_no_descriptor_and_stops_gracefully(self):
        peer = await self.attach()
        await upgrade(self.broker)
        sockets = self.broker.open_sockets()
        for _ in range(3):
            await upgrade(self.broker)
        await eventually(lambda: self.broker.open_sockets() <= sockets, "sockets have leaked")
        files = [str(fd.resolve()) for fd in Path(f"/proc/{self.broker.process.pid}/fd").iterdir()]
        self.assertEqual([file for file in files if "memfd:handover" in file or file.endswith("/streamcast-uring")], [])
        self.assertEqual(await self.broker.stop(), 0)
        self.assertEqual((await ending(peer)).code, 1001)


class UnixSocket(AsyncTestCase):
    async def test_listener_and_connections_are_kept_and_the_file_is_removed_at_the_end(self):
        broker = Broker(stream("r", A))
        path = broker.home / "s"
        broker.adapter.settings["unix_socket"] = str(path)
        await self.enterAsyncContext(broker)
        await broker.ready()
        inode = path.stat().st_ino
        async with websockets.unix_connect(path, "ws://localhost/r") as subscriber:
            await with_timeout(subscriber.recv())
            await upgrade(broker)
            async with websockets.unix_connect(path, "ws://localhost/r?publish") as publisher:
                await publisher.send(row(7))
                self.assertIn('"id":7', await with_timeout(subscriber.recv()))
        self.assertEqual((path.stat().st_ino, await broker.stop(), path.exists()), (inode, 0, False))


class ClosedSessions(AsyncTestCase):
    async def test_tls_connections_are_closed_one_after_another(self):
        broker = Broker(stream("r", A))
        cert, key = certificate(broker.home, "server")
        broker.adapter.args += ["--tls-cert", cert, "--tls-key", key]
        await self.enterAsyncContext(broker)
        tls = ssl.create_default_context(cafile=cert)
        peers = [(await broker.attach("r", query, tls=tls))[0] for query in ("", "", "", "?publish")]
        started = time.monotonic()
        self.assertEqual((await upgrade(broker, "--spread", "4"))["closed"], 4)
        self.assertEqual([(await ending(peer)).code for peer in peers], [1012] * 4)
        self.assertGreaterEqual(time.monotonic() - started, 3)

        # Neither another upgrade nor a stop loses the close frames that are not due yet.
        peers = [(await broker.attach("r", tls=tls))[0] for _ in range(3)]
        for _ in range(2):
            await upgrade(broker, "--spread", "60")
        self.assertEqual(await broker.stop(), 0)
        self.assertEqual([(await ending(peer)).code for peer in peers], [1012] * 3)

    async def test_compressed_subscriber_is_closed_and_a_plain_one_is_not(self):
        async with Broker(stream("r", A), compression=True) as broker, websockets.connect(broker.uri("r")) as compressed:
            plain, _ = await broker.attach("r")
            await broker.publish("r", row(1))
            for _ in range(2):
                await with_timeout(compressed.recv())
            await upgrade(broker)
            await with_timeout(compressed.wait_closed())
            self.assertEqual(compressed.close_code, 1012)
            await broker.publish("r", row(2))
            self.assertEqual(await ids(plain, 2), [1, 2])


class Principals(AuthTestCase):
    settings = {"quotas.principals.ann.connections": 1}

    async def attach(self, headers: dict, query: str = "") -> Peer:
        return (await self.broker.attach("r", query, headers=headers))[0]

    async def test_grants_and_quota_permits_are_kept(self):
        ann, etl = await self.attach(basic("ann")), await self.attach({"Authorization": f"Bearer {self.key}"}, "?publish")
        await upgrade(self.broker)
        etl.send(row(1).encode())
        self.assertEqual(await ids(ann, 1), [1])
        with self.assertRaisesRegex(Closed, "quota_exceeded"):
            await self.attach(basic("ann"))
        self.rules.write_text("")
        await self.reload("configuration reloaded")
        self.assertEqual((await ending(ann)).code, 4401)

    async def test_principal_that_the_new_policy_lacks_is_closed(self):
        ann, etl = await self.attach(basic("ann")), await self.attach({"Authorization": f"Bearer {self.key}"}, "?publish")
        self.rules.write_text("")
        await upgrade(self.broker)
        self.assertEqual((await ending(ann)).code, 4401)
        etl.send(row(1).encode())
        self.assertEqual((await receive(etl, 1))[0]["ok"], [1])


class Tokens(JwtTestCase):
    async def test_token_keeps_its_expiry_and_needs_its_issuer(self):
        lasting, _ = await self.broker.attach("r", headers=self.token(exp=time.time() + 3_600))
        expires = time.time() + 10
        expiring, _ = await self.broker.attach("r", headers=self.token(exp=expires))
        await upgrade(self.broker)
        self.assertEqual((await ending(expiring)).code, 4401)
        self.assertGreaterEqual(time.time(), expires - 1)
        (self.broker.home / "jwks.json").unlink()
        self.assertIn("keys cannot be loaded", (await run_upgrade(self.broker)).stderr)
        publisher, _ = await self.broker.attach("r", "?publish", headers=basic("ops"))
        publisher.send(row(1).encode())
        self.assertEqual(await ids(lasting, 1), [1])

"""A client that reaches a quota gets a retryable refusal, and other clients are unaffected."""

import asyncio
import json
import subprocess
import time
from urllib.parse import quote

import websockets

from security.auth_fixtures import PASSWORD, AuthTestCase, answers, basic, codes, request, upgrade
from support.broker import ADAPTER, TIMEOUT_S, A, AsyncTestCase, Broker, http, row, rows, stream, with_timeout

ANN, OPS = basic("ann"), basic("ops")


def over(quota: str) -> tuple[int, dict]:
    """The close code and reason of a refusal."""
    return 1013, {"error": "quota_exceeded", "quota": quota}


async def until(attempt, is_done):
    """Repeats `attempt` until its result is done, because the broker frees a permit only after the client has left."""
    async with asyncio.timeout(TIMEOUT_S):
        while not is_done(result := await attempt()):
            await asyncio.sleep(0.05)
    return result


def is_open(socket) -> bool:
    return not isinstance(socket, tuple)


class Clients:
    async def connect(self, headers: dict, query: str = "", name: str = "r"):
        """Returns a greeted WebSocket, or the close code and reason of its refusal."""
        socket = await websockets.connect(self.broker.uri(name, query), additional_headers=headers, close_timeout=0.1)
        self.addAsyncCleanup(socket.close)
        try:
            await with_timeout(socket.recv())
        except websockets.exceptions.ConnectionClosed as end:
            return end.rcvd.code, json.loads(end.rcvd.reason)
        return socket

    async def post(self, path: str, body: dict, headers: dict = OPS):
        return await http(self.broker.port, "POST", path, headers=headers, body=json.dumps(body).encode())


class QuotaTestCase(Clients, AuthTestCase):
    async def exceeded(self, quota: str) -> float:
        return await self.metric(f'streamcast_quota_exceeded_total{{quota="{quota}"}}')


class DefaultConnections(QuotaTestCase):
    settings = {"max_connections": 40}

    async def test_a_quarter_of_the_connections_is_left_to_other_principals(self):
        held = [await self.connect(ANN) for _ in range(30)]
        self.assertTrue(all(map(is_open, held)))
        self.assertEqual(await self.connect(ANN), over("connections"))
        self.assertEqual((await http(self.port, "GET", "/v1/streams/r/entries?wait=1", headers=ANN)).code, 429)
        self.assertTrue(is_open(await self.connect(OPS, "?publish")))
        self.assertEqual(await self.exceeded("connections"), 2)
        await held[0].close()
        await until(lambda: self.connect(ANN), is_open)

    async def test_refused_clients_that_never_answer_hold_no_connections(self):
        for _ in range(30):
            await self.connect(ANN)
        for _ in range(30):
            reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
            self.addCleanup(writer.close)
            writer.write(upgrade("/r", ANN))
            self.assertEqual(codes(await with_timeout(reader.read())), [1013])

    async def test_a_single_principal_may_use_more(self):
        self.rules.write_text('[[principal]]\nname = "etl"\n')
        await self.reload("policy reloaded")
        for _ in range(33):
            self.assertTrue(is_open(await self.connect({"Authorization": f"Bearer {self.key}"}, "?publish")))


class AnonymousConnections(QuotaTestCase):
    settings = {"quotas.connections": 1, "quotas.principals.ops.connections": 0}
    policy = 'trusted_proxies = ["127.0.0.1"]\n[anonymous.grants]\n"data.read" = "r"'

    async def test_each_client_address_has_its_own_quota(self):
        addresses = ["10.0.0.1", "10.0.0.1", "10.0.0.2", "2001:db8::1", "2001:db8::2", "2001:db8:1::1"]
        opened = [is_open(await self.connect({"X-Forwarded-For": address})) for address in addresses]
        self.assertEqual(opened, [True, False, True, True, False, True])

    async def test_a_principal_can_have_its_own_limit(self):
        self.assertEqual([is_open(await self.connect(who)) for who in (ANN, ANN, OPS, OPS)], [True, False, True, True])


class WithoutPolicy(Clients, AsyncTestCase):
    async def test_a_configured_limit_applies_per_address(self):
        async with Broker(stream("r", A), **{"quotas.connections": 1}) as self.broker:
            self.assertTrue(is_open(await self.connect({})))
            self.assertEqual(await self.connect({}), over("connections"))
            self.assertIn(b'{"streamcast"', await answers(self.broker.port, upgrade("/r"), until=b"streamcast", local_addr=("127.0.0.2", 0)))


class Readers(QuotaTestCase):
    settings = {"quotas.waiting_readers": 1, "quotas.feeds": 2}

    async def test_an_event_stream_holds_its_permit_until_it_is_closed(self):
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        writer.write(request("GET", "/v1/streams/r/entries", ANN | {"Accept": "text/event-stream"}))
        await with_timeout(reader.readuntil(b": follows"))

        def read(headers: dict, query: str = "?wait=0.01"):
            return http(self.port, "GET", f"/v1/streams/r/entries{query}", headers=headers)

        refused = await read(ANN)
        self.assertEqual((refused.code, refused.headers["retry-after"]), (429, "1"))
        self.assertEqual(json.loads(refused.text)["error"]["details"]["quota"], "waiting_readers")
        retried = await read(ANN | {"Accept": "text/event-stream"}, "")
        self.assertEqual((retried.code, retried.headers["streamcast-status"]), (200, "429"))
        self.assertRegex(retried.text, r"waiting_readers.*\nretry: 1000\n\n")
        self.assertEqual([(await read(ANN, "")).code, (await read(OPS)).code], [200, 200])
        writer.close()
        await until(lambda: read(ANN), lambda answer: answer.code == 200)

    async def test_only_distinct_feeds_are_counted(self):
        where = "?where=" + quote('{"id":1}')
        first = await self.connect(ANN, "?columns=id")
        for query in where, where, "":
            self.assertTrue(is_open(await self.connect(ANN, query)))
        self.assertEqual(await self.connect(ANN, "?conflate=id"), over("feeds"))
        self.assertTrue(is_open(await self.connect(OPS, "?conflate=id")))
        self.assertEqual(await self.exceeded("feeds"), 1)
        await first.close()
        await until(lambda: self.connect(ANN, "?conflate=id"), is_open)


class Rates(QuotaTestCase):
    settings = {"quotas.publish_rows_per_s": 100, "quotas.principals.etl.publish_bytes_per_s": 1, "quotas.idempotency_keys_per_hour": 1}

    async def test_websocket_publishers_share_the_rate_and_lose_nothing(self):
        async def publish(socket):
            for frame in range(10):
                await socket.send(rows(frame * 20, 20))
            return [json.loads(await with_timeout(socket.recv())) for _ in range(10)]

        sockets, started = [await self.connect(OPS, "?publish") for _ in range(2)], time.monotonic()
        replies = await asyncio.gather(*map(publish, sockets))
        self.assertTrue(all("ok" in reply for reply in sum(replies, [])))
        # Of 400 rows, the burst and the last frame of each connection need no wait.
        self.assertGreaterEqual(time.monotonic() - started, 2.5)
        self.assertGreater(await self.exceeded("publish_rows_per_s"), 0)

    async def test_neither_a_new_connection_nor_an_insert_evades_the_rate(self):
        etl, batch = {"Authorization": f"Bearer {self.key}"}, {"entries": json.loads(rows(0, 10))}
        self.assertEqual((await self.post("/v1/streams/r/entries", batch, etl)).code, 200)
        paused = await self.connect(etl, "?publish")
        await paused.send(row(1))
        refused = await self.post("/v1/streams/r/entries", batch, etl)
        self.assertEqual(refused.code, 429)
        self.assertGreater(int(refused.headers["retry-after"]), 100)
        self.assertEqual((await self.post("/v1/streams/r/entries", batch)).code, 200)
        with self.assertRaises(TimeoutError):
            await asyncio.wait_for(paused.recv(), 0.5)

    async def test_a_stored_key_can_be_retried_at_the_quota(self):
        async def insert(**key) -> int:
            return (await self.post("/v1/streams/r/entries", {"entries": [json.loads(row(1))]} | key)).code

        self.assertEqual([await insert(idempotencyKey=key) for key in "abca"], [200, 200, 429, 200])
        self.assertEqual(await insert(), 200)


class StoredResources(QuotaTestCase):
    settings = {"quotas.streams": 2, "quotas.publisher_ids": 2}

    async def create(self, name: str, **members) -> int:
        return (await self.post("/v1/streams", {"name": name} | members)).code

    async def test_streams_are_counted_across_a_kill_until_they_are_deleted(self):
        self.assertEqual(await self.create("invalid", schema={"type": "string"}), 422)
        self.assertEqual(await self.create("a"), 201)
        self.assertEqual((await self.post("/v1/admin/create", {"stream": "b"})).code, 200)
        await self.broker.restart(kill=True)
        self.assertEqual([await self.create("c"), await self.create("a")], [429, 409])
        self.assertEqual((await self.post("/v1/admin/create", {"stream": "c"})).code, 429)
        self.broker.tool("create", "by_the_operator")
        self.assertEqual((await http(self.broker.port, "DELETE", "/v1/streams/a", headers=OPS)).code, 202)
        self.assertEqual([await self.create("c"), await self.create("d")], [201, 429])

    async def test_the_cli_reports_the_quota(self):
        self.assertEqual([await self.create("a"), await self.create("b")], [201, 201])
        url = f"http://ops:{PASSWORD}@127.0.0.1:{self.broker.port}"
        done = subprocess.run([ADAPTER.program(), "create", "c", "--url", url], capture_output=True, text=True, timeout=60)
        self.assertIn("quota streams of 2 is reached", done.stderr)

    async def test_concurrent_requests_cannot_exceed_the_streams(self):
        created = await asyncio.gather(*(self.create(f"s{number}") for number in range(12)))
        self.assertEqual(sorted(created), [201] * 2 + [429] * 10)

    async def test_publisher_ids_are_counted_across_streams_and_a_kill(self):
        async def publish(name: str, publisher: str, headers: dict = OPS):
            socket = await self.connect(headers, f"?publish&publisher={publisher}", name)
            if is_open(socket):
                await socket.send(f"[1,[{row(1)}]]")
                self.assertIn("ok", json.loads(await with_timeout(socket.recv())))
                await socket.close()
            return socket

        for declared in self.broker.config["streams"]:
            declared["exactly_once"] = True
        await self.broker.restart()
        self.assertEqual([is_open(await publish(*it)) for it in (("r", "a"), ("secret", "b"), ("r", "c"))], [True, True, False])
        await self.broker.restart(kill=True)
        self.assertEqual(await publish("r", "c"), over("publisher_ids"))
        self.assertTrue(is_open(await publish("r", "a")))
        self.assertTrue(is_open(await publish("r", "d", {"Authorization": f"Bearer {self.key}"})))
        self.broker.tool("publishers", "r", "--release", "a", "--yes")
        await until(lambda: publish("r", "c"), is_open)

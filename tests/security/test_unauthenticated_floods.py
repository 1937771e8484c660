"""Denial of service by unauthenticated clients: slow requests, idle connections and password floods."""

import asyncio
import os
import signal
import time
from pathlib import Path

from security.auth_fixtures import GREETING, AuthTestCase, allow_many_sockets, answers, basic, codes, request, upgrade
from security.outbox_fixtures import retrying_outbox
from support.broker import TIMEOUT_S, eventually, http


class UnauthenticatedFloods(AuthTestCase):
    policy = "[limits]\nfailures = 100000\n"

    async def assert_responsive(self):
        """Asserts that clients are served sooner than the ten-second timeout of the idle connections."""
        started_at = time.monotonic()
        self.assertEqual(await self.codes(upgrade("/r", basic())), [101])
        self.assertEqual((await http(self.port, "GET", "/healthz")).code, 200)
        self.assertLess(time.monotonic() - started_at, 9)

    async def test_slow_request_heads_time_out(self):
        """200 peers send one byte per second. Other clients are served meanwhile, and the slow peers are disconnected."""
        peers = [await asyncio.open_connection("127.0.0.1", self.port) for _ in range(200)]
        for _, writer in peers:
            writer.write(b"GET /r HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nA: ")
        ends = [asyncio.create_task(reader.read()) for reader, _ in peers]
        for second in range(40):
            for _, writer in peers:
                try:
                    writer.write(b"a")
                except ConnectionError:
                    pass
            if second == 1:
                await self.assert_responsive()
            done, left = await asyncio.wait(ends, timeout=1)
            if not left:
                break
        self.assertEqual(len(left), 0)
        # None of them may have been upgraded.
        self.assertFalse(any(b" 101 " in (task.result() if not task.exception() else b"") for task in done))
        for _, writer in peers:
            writer.close()

    async def test_idle_connections_do_not_block_other_clients(self):
        peers = [await asyncio.open_connection("127.0.0.1", self.port) for _ in range(1500)]
        await self.assert_responsive()
        for _, writer in peers:
            writer.close()
        await self.assert_responsive()

    async def test_oversized_authorization_headers_are_rejected(self):
        for length in (20_000, 60_000, 200_000):
            found = await self.codes(upgrade("/r", {"Authorization": "Basic " + "a" * length}))
            self.assertFalse(set(found) - {400, 401, 431}, found)
            found = await self.codes(request("GET", "/stats", {"Authorization": "Bearer " + "a" * length}))
            self.assertFalse(set(found) - {400, 401, 431}, found)
        found = await self.codes(upgrade("/r", [("Authorization", "Basic eDp5")] * 60))
        self.assertFalse(set(found) - {400, 401, 431}, found)
        await self.assert_responsive()

    async def test_password_flood_does_not_delay_api_key_clients(self):
        """Password hashing runs on its own threads, so it does not block the shards."""
        await self.assert_responsive()
        took = []
        for iteration in range(5):
            guesses = [asyncio.create_task(self.codes(upgrade("/r", basic("ann", f"guess {iteration}-{number}")))) for number in range(100)]
            started_at = time.monotonic()
            self.assertEqual(await self.codes(upgrade("/r?publish", {"Authorization": f"Bearer {self.key}"})), [101])
            took.append(time.monotonic() - started_at)
            before = sum(guess.done() for guess in guesses)
            # A check that times out in the queue gets close 1013.
            found = await asyncio.gather(*guesses)
            self.assertTrue([401] in found and all(codes in ([401], [1013]) for codes in found), found)
            # The key must be accepted quickly, or at least well ahead of the queue. Retry in case the machine stalled.
            if took[-1] < 2 or before < len(guesses) // 2:
                return
        self.fail(f"accepted only after {took} s")


class SlowPasswordChecks(AuthTestCase):
    """One password-hashing thread, and one password that takes over a minute to verify."""

    policy = (
        '[limits]\nthreads = 1\n[[principal]]\nname = "slow"\ngrants = {}\n'
        'password = "$argon2id$v=19$m=65536,t=4000,p=1$c29tZXNhbHQ$H2Nj02lFBPRaB6dqnTiCqA"\n'
    )

    def cpu_seconds(self, name: str) -> float:
        """Returns the CPU time of a broker thread in seconds."""
        for task in Path(f"/proc/{self.broker.process.pid}/task").iterdir():
            fields = (task / "stat").read_text()
            if f"({name})" in fields:
                # utime and stime are the 12th and 13th fields after the thread name, which may contain any character.
                user, kernel = fields.rsplit(") ", 1)[1].split()[11:13]
                return (int(user) + int(kernel)) / os.sysconf("SC_CLK_TCK")
        return 0

    async def test_password_check_timeout_gives_503_or_1013(self):
        first = asyncio.create_task(answers(self.port, request("GET", "/v1/streams", basic("slow"))))
        await eventually(lambda: self.cpu_seconds("auth-0") > 0.1, "the authentication thread is idle")
        sent_request = [request("GET", "/v1/streams", basic()), upgrade("/r", basic()), upgrade("/r?publish", basic())]
        found = await asyncio.gather(first, *(answers(self.port, sent) for sent in sent_request))
        self.assertEqual([codes(answer) for answer in found], [[503], [503], [1013], [1013]], found)
        self.assertFalse(any(GREETING in answer for answer in found))
        for answer in found[:2]:
            self.assertIn(b"retry-after: 1", answer.lower())
            self.assertIn(b"broker_unavailable", answer)

    async def test_pending_password_check_gets_1013_at_shutdown(self):
        waiting = asyncio.create_task(self.codes(upgrade("/r", basic("slow"))))
        await eventually(lambda: self.cpu_seconds("auth-0") > 0.1, "the authentication thread is idle")
        self.broker.signal(signal.SIGTERM)
        self.assertEqual(await waiting, [1013])

    async def test_outbox_retries_when_the_password_queue_is_full(self):
        allow_many_sockets()
        first = asyncio.create_task(answers(self.port, request("GET", "/v1/streams", basic("slow"))))
        self.addCleanup(first.cancel)
        await eventually(lambda: self.cpu_seconds("auth-0") > 0.1, "the authentication thread is idle")
        # One more than the queue holds.
        others = [asyncio.create_task(self.codes(upgrade("/r", basic("ann", f"guess {number}")))) for number in range(513)]
        self.addCleanup(lambda: [other.cancel() for other in others])
        await asyncio.wait(others, return_when=asyncio.FIRST_COMPLETED)
        async with retrying_outbox(self.broker, basic("ops")) as (_, notice):
            self.assertRegex(notice, "1013.*retrying")

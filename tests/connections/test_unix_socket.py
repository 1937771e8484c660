"""The Unix socket serves WebSocket and HTTP clients, and identifies each by its local user."""

import asyncio
import json
import os
import socket
import stat
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

import websockets

from security.auth_fixtures import AuthTestCase, basic, codes, request, tool
from support.broker import ADAPTER, TIMEOUT_S, A, AsyncTestCase, Broker, StartFailed, eventually, row, rows, stream, with_timeout
from support.certificates import certificate

CLOSE = {"Connection": "close"}
NOBODY = 65534
#: Connects to a socket as the given user, sends standard input, and prints the response.
CLIENT = """
import os, socket, sys
os.seteuid(int(sys.argv[2]))
with socket.socket(socket.AF_UNIX) as client:
    client.connect(sys.argv[1])
    client.sendall(sys.stdin.buffer.read())
    sys.stdout.buffer.write(client.makefile("rb").read())
"""


def socket_path(case: unittest.TestCase) -> Path:
    """A short path in a directory that every user can enter."""
    directory = Path(case.enterContext(tempfile.TemporaryDirectory(dir="/tmp")))
    directory.chmod(0o755)
    return directory / "s.sock"


def exchange(path: Path, sent: bytes, uid: int = os.geteuid()) -> bytes:
    command = [sys.executable, "-c", CLIENT, path, str(uid)]
    return subprocess.run(command, input=sent, stdout=subprocess.PIPE, check=True, timeout=TIMEOUT_S).stdout


def connect(path: Path, target: str, **options):
    return websockets.unix_connect(str(path), f"ws://localhost{target}", open_timeout=TIMEOUT_S, ping_interval=None, **options)


class UnixSocket(AsyncTestCase):
    async def test_rows_cross_between_the_socket_and_tcp(self):
        path = socket_path(self)
        for io in ("auto", "epoll"):
            async with Broker(stream("r", A), unix_socket=str(path), io=io) as broker:
                await broker.ready()
                async with connect(path, "/r") as subscriber, connect(path, "/r?publish") as publisher:
                    await with_timeout(asyncio.gather(subscriber.recv(), publisher.recv()))
                    await publisher.send(row(0))
                    self.assertIn("ok", json.loads(await with_timeout(publisher.recv())))
                    # Five megabytes fill the subscriber's socket before it reads.
                    await broker.publish("r", *(rows(1 + 100 * n, 100, "x" * 5000) for n in range(10)))
                    received = [json.loads(await with_timeout(subscriber.recv())) for _ in range(1001)]
                self.assertEqual([frame[2]["id"] for frame in received], list(range(1001)))
                self.assertEqual(received, await broker.log_of("r"))
                self.assertEqual(codes(exchange(path, request("GET", "/v1/streams", CLOSE))), [200])

    async def test_commands_take_socket_urls(self):
        path = socket_path(self)
        async with Broker(stream("r", A), args=["--unix-socket", path]) as broker:
            await broker.ready()
            tool("publish", f"ws+unix://{path}:/r", input=row(7))
            printed = tool("subscribe", "r", "--url", f"http+unix://{path}", "--offset", "earliest", "--limit", "1", "--rows")
            self.assertEqual(json.loads(printed)["id"], 7)
            self.assertIn('"r"', tool("streams", "--json", "--url", f"http+unix://{path}"))

    async def test_subscriber_resumes_across_a_restart(self):
        path = socket_path(self)
        async with Broker(stream("r", A), unix_socket=str(path)) as broker:
            await broker.ready()
            await broker.publish("r", row(1))
            command = ["subscribe", f"ws+unix://{path}:/r", "--offset", "earliest", "--limit", "2", "--rows"]
            subscriber = await asyncio.create_subprocess_exec(ADAPTER.program(), *command, stdout=subprocess.PIPE)
            self.addCleanup(lambda: subscriber.returncode is None and subscriber.kill())
            first = await with_timeout(subscriber.stdout.readline())
            await broker.restart()
            await broker.publish("r", row(2))
            second, _ = await with_timeout(subscriber.communicate())
            self.assertEqual([json.loads(line)["id"] for line in (first, second)], [1, 2])

    async def test_stale_socket_is_replaced_and_a_live_one_is_not(self):
        path = socket_path(self)
        with socket.socket(socket.AF_UNIX) as stale:
            stale.bind(str(path))
        async with Broker(stream("r", A), unix_socket=str(path)) as broker:
            await broker.ready()
            self.assertEqual(stat.S_IMODE(path.stat().st_mode), 0o660)
            second = Broker(stream("r", A), unix_socket=str(path))
            self.addAsyncCleanup(second.__aexit__)
            with self.assertRaisesRegex(StartFailed, "another process listens"):
                await second.start()
            self.assertFalse(second.root.exists())
            self.assertEqual(codes(exchange(path, request("GET", "/stats", CLOSE))), [200])
            await broker.stop()
            self.assertFalse(path.exists())


class WithPolicyAndTls(AuthTestCase):
    policy = "[limits]\nfailures = 2\nfailure_s = 600"
    settings = {"unix_socket_mode": 0o666}

    def more_args(self) -> list[str]:
        self.path = socket_path(self)
        cert, key = certificate(self.broker.home, "broker")
        return ["--unix-socket", str(self.path), "--tls-cert", str(cert), "--tls-key", str(key)]

    def status(self, fields: dict, uid: int = os.geteuid()) -> list[int]:
        return codes(exchange(self.path, request("GET", "/stats", fields | CLOSE), uid))

    async def test_socket_needs_credentials_but_no_tls(self):
        await self.broker.ready()
        self.assertEqual([self.status({}), self.status(basic("ops"))], [[401], [200]])
        async with connect(self.path, "/r", additional_headers=basic()) as subscriber:
            self.assertIn("streamcast", json.loads(await with_timeout(subscriber.recv())))
        is_logged = lambda line: '"subscribe"' in line and f"uid:{os.geteuid()}" in line
        await eventually(lambda: any(map(is_logged, self.log().splitlines())), "the audit log does not name the user")

    @unittest.skipUnless(os.geteuid() == 0, "needs root to connect as another user")
    async def test_failed_logins_block_only_their_own_user(self):
        await self.broker.ready()
        for number in range(3):
            self.status(basic("ops", f"guess {number}"), NOBODY)
        self.assertEqual([self.status(basic("ops"), uid) for uid in (NOBODY, 0)], [[429], [200]])

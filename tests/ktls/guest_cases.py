"""Cipher suites, connection shutdown and key updates under kernel TLS. test_kernel_tls.py runs these in a virtual machine."""

import asyncio
import json
import socket
import ssl

from security.auth_fixtures import basic, upgrade
from security.tls_fixtures import TlsTestCase, trusting
from support.broker import TIMEOUT_S, row, rows

SUITES = ["ECDHE-ECDSA-AES128-GCM-SHA256", "ECDHE-ECDSA-AES256-GCM-SHA384", "ECDHE-ECDSA-CHACHA20-POLY1305"]


class KernelTlsRecords(TlsTestCase):
    kernel = "auto"

    def blocking(self, target: str = "/r") -> ssl.SSLSocket:
        """Opens a blocking connection and reads its greeting. An EOF without close_notify raises an error."""
        raw = socket.create_connection(("127.0.0.1", self.port), timeout=TIMEOUT_S)
        peer = self.context.wrap_socket(raw, server_hostname="localhost", suppress_ragged_eofs=False)
        peer.sendall(upgrade(target, basic("ops")))
        found = b""
        while b'"stream_id"' not in found:
            found += peer.recv(65_536)
        return peer

    async def test_every_cipher(self):
        async with self.connect("r?publish") as pub:
            await pub.recv()
            sent = 0
            for number, suite in enumerate([None, *SUITES]):
                self.context = trusting(self.cert)
                if suite:
                    self.context.maximum_version = ssl.TLSVersion.TLSv1_2
                    self.context.set_ciphers(suite)
                async with self.connect("r") as live:
                    await live.recv()
                    # A batch larger than one TLS record, followed by a single row.
                    await pub.send(rows(sent, 1000, "x" * 100))
                    await pub.send(row(sent + 1000))
                    found = [json.loads(await asyncio.wait_for(live.recv(), TIMEOUT_S))[0] for _ in range(1001)]
                    self.assertEqual(found, list(range(sent + 1, sent + 1002)), suite)
                    await (await live.ping("x" * 125))
                    await self.settled((1, 1))
                self.assertEqual(live.close_code, 1000)
                sent += 1001
                await self.settled((0, 1))

    async def test_a_slow_reader_gets_everything(self):
        """The socket is usually full, so partial writes split TLS records at arbitrary points, in replay and live."""
        async with self.connect("r?publish") as pub:
            await pub.recv()
            for start in range(0, 4000, 1000):
                await pub.send(rows(start, 1000, "y" * 400))
                await pub.recv()
            async with self.connect("r?offset=0", max_queue=1) as slow:
                await slow.recv()
                for expected in range(1, 4101):
                    if expected % 1000 == 0:
                        await asyncio.sleep(0.5)
                    if expected == 3900:
                        await pub.send(rows(4000, 100))
                    self.assertEqual(json.loads(await asyncio.wait_for(slow.recv(), TIMEOUT_S))[0], expected)
                await self.settled((1, 1))

    async def test_close_notify_in_both_directions(self):
        def by_us():
            peer = self.blocking()
            peer.sendall(b"\x88\x82\0\0\0\0\x03\xe8")
            found = b""
            while more := peer.recv(1000):
                found += more
            peer.close()
            return found

        # This would raise if the broker closed without close_notify.
        self.assertTrue((await asyncio.to_thread(by_us)).endswith(b"\x88\x02\x03\xe8"))
        peer = await asyncio.to_thread(self.blocking)
        await self.settled((1, 0))
        # The client's close_notify must close this connection only.
        await asyncio.to_thread(peer.unwrap)
        peer.close()
        await self.settled((0, 0))

    async def test_bytes_that_come_with_the_request_are_not_lost(self):
        def early():
            raw = socket.create_connection(("127.0.0.1", self.port), timeout=TIMEOUT_S)
            peer = self.context.wrap_socket(raw, server_hostname="localhost")
            ping = b"\x89\x84\0\0\0\0"
            # One ping shares the request's record. The others race with the handover of the keys to the kernel.
            peer.sendall(upgrade("/r", basic("ops")) + ping + b"0000")
            for number in range(1, 10):
                peer.sendall(ping + b"%04d" % number)
            found = b""
            while b"\x8a\x040009" not in found:
                found += peer.recv(65_536)
            peer.close()
            return found

        for _ in range(10):
            found = await asyncio.to_thread(early)
            self.assertEqual([b"\x8a\x04%04d" % number in found for number in range(10)], [True] * 10)

    async def test_key_update_closes_the_connection(self):
        """Kernel TLS cannot continue after a KeyUpdate, so the broker closes with 1012 and the client reconnects."""
        command = ["openssl", "s_client", "-connect", f"127.0.0.1:{self.port}", "-servername", "localhost", "-CAfile", str(self.cert)]
        peer = await asyncio.create_subprocess_exec(*command, stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.DEVNULL)
        found = b""

        async def until(text: bytes):
            nonlocal found
            while text not in found:
                more = await asyncio.wait_for(peer.stdout.read(65_536), TIMEOUT_S)
                self.assertTrue(more, found[-300:])
                found += more

        peer.stdin.write(upgrade("/r", basic("ops")))
        await until(b'"stream_id"')
        await self.settled((1, 0))
        # "K" makes s_client send a KeyUpdate.
        peer.stdin.write(b"K\n")
        await until(b"\x03\xf4keys changed")
        await self.settled((0, 0))
        peer.stdin.close()
        await peer.wait()
        async with self.connect("r") as again:
            await again.recv()

    async def test_invalid_record_closes_only_its_connection(self):
        peer = await asyncio.to_thread(self.blocking)
        await self.settled((1, 0))
        async with self.connect("r") as other:
            await other.recv()
            raw = socket.socket(fileno=peer.detach())
            raw.sendall(b"\x17\x03\x03\x00\x40" + b"z" * 64)
            await self.settled((1, 0))
            raw.close()
            await (await other.ping())

    async def test_the_official_client(self):
        import streamcast as sc

        base = f"ops:correct-horse-battery@localhost:{self.port}/r"
        async with sc.connect(f"wss://{base}", ssl=self.context) as sub, sc.publish(f"wss://{base}", ssl=self.context) as pub:
            for number in range(100):
                await pub.send({"id": number, "price": 1.5})
                self.assertEqual((await sub.recv())[2]["id"], number)
            await self.settled((1, 1))

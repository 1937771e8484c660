"""A shard's heap allocations per row do not grow with the number of subscribers."""

import asyncio
import json
import shutil
import ssl
import statistics
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from urllib.parse import quote

from support.broker import TWO_CORES, A, AsyncTestCase, Broker, row, stream, with_timeout
from support.certificates import certificate
from support.paused_threads import thread_of

SUBSCRIBERS = {"few": 4, "many": 164}
ROWS = 9
#: Tolerance in allocations. One allocation per batch of sends would add 5.
SPARE = 2
COMPRESSED = {"Sec-WebSocket-Extensions": "permessage-deflate"}


def where(*names: str) -> str:
    return "?where=" + quote(json.dumps({"name": names}))


class AllocationsPerRow(AsyncTestCase):
    @classmethod
    def setUpClass(cls):
        cls.home = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        cls.library, cls.counts = cls.home / "allocations.so", cls.home / "counts"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", cls.library, Path(__file__).with_name("allocations.c")], check=True)

    def allocations_of(self, thread: int) -> int:
        with open(self.counts, "rb", buffering=0) as counts:
            counts.seek(4 * thread)
            return int.from_bytes(counts.read(4), sys.byteorder)

    async def median_allocations_per_row(self, broker: Broker, name: str, query, headers, tls) -> int:
        """Returns the median allocations per row, which excludes buffer growth and periodic tasks."""
        attaching = (broker.attach(name, query(number), headers=headers, tls=tls) for number in range(SUBSCRIBERS[name]))
        peers = [peer for peer, _ in await with_timeout(asyncio.gather(*attaching))]
        publisher, _ = await broker.attach(name, "?publish", tls=tls)
        shard, found, frames = thread_of(broker, "shard-0"), [], []
        for number in range(ROWS):
            before = self.allocations_of(shard)
            publisher.send(row(number, "x").encode())
            self.assertIn(b'"ok"', await with_timeout(publisher.first()))
            frames += [await with_timeout(peer.first()) for peer in peers]
            found.append(self.allocations_of(shard) - before)
        self.assertGreater(sum(found), 0, "no allocations were counted")
        self.assertEqual(any(not frame.endswith(b'"x"}]') for frame in frames), headers is COMPRESSED)
        for peer in publisher, *peers:
            peer.abort()
        return statistics.median(found)

    async def check(self, query=lambda _: "", headers=None, tls=None, args=(), durable=True, for_each=0):
        streams = [stream(name, A, durable=durable) for name in SUBSCRIBERS]
        prefix = ["env", f"LD_PRELOAD={self.library}", f"ALLOCATIONS={self.counts}"]
        async with Broker(*streams, prefix=prefix, args=[*TWO_CORES, *args], compression=True) as broker:
            few, many = [await self.median_allocations_per_row(broker, name, query, headers, tls) for name in SUBSCRIBERS]
        self.assertAlmostEqual(many, few + for_each * (SUBSCRIBERS["many"] - SUBSCRIBERS["few"]), delta=SPARE)

    async def test_plain_subscribers_add_no_allocations(self):
        await self.check()

    async def test_compressed_subscribers_sharing_a_filter_on_a_live_only_stream_add_no_allocations(self):
        await self.check(lambda _: where("x"), COMPRESSED, durable=False)

    async def test_compressed_subscribers_with_distinct_filters_add_no_allocations(self):
        await self.check(lambda number: where("x", str(number)), COMPRESSED)

    async def test_distinct_ranges_with_a_projection_add_no_allocations(self):
        await self.check(lambda number: "?columns=id,name&where=" + quote(json.dumps({"id": {"gte": -number}})))

    @unittest.skipUnless(shutil.which("openssl"), "needs openssl")
    async def test_tls_adds_one_allocation_per_record(self):
        cert, key = certificate(self.home, "server")
        await self.check(tls=ssl.create_default_context(cafile=cert), args=["--tls-cert", cert, "--tls-key", key], for_each=1)

"""Memory and file descriptors that replays from Parquet files keep between pages."""

import asyncio
import contextlib
import json
import os
from pathlib import Path

from support.broker import TIMEOUT_S, A, AsyncTestCase, Broker, eventually, http, row, rows, stream

WIDE_ROWS, WIDTH, REPLAYS = 40, 900_000, 40


def open_parquet(broker: Broker) -> int:
    """Returns the number of Parquet file descriptors that the broker has open."""
    count = 0
    for descriptor in Path(f"/proc/{broker.process.pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            count += ".parquet" in os.readlink(descriptor)
    return count


def read_bytes(broker: Broker) -> int:
    return int(Path(f"/proc/{broker.process.pid}/io").read_text().split()[1])


async def flush(broker: Broker) -> None:
    """Stops the broker, flushes stream `r` from the journal to Parquet, and restarts it."""
    assert await broker.stop() == 0
    broker.tool("flush", "r")
    await broker.start()


async def in_files(broker: Broker, count: int) -> None:
    """Publishes `count` rows of 1 KB and flushes them to Parquet."""
    await broker.publish("r", *(f"[{','.join(row(i, os.urandom(500).hex()) for i in range(500))}]" for _ in range(count // 500)))
    await flush(broker)


async def page(broker: Broker, first: int, limit: int) -> list[int]:
    answer = await http(broker.port, "GET", f"/v1/streams/r/entries?offset={first}&limit={limit}")
    return [entry["offset"] for entry in json.loads(answer.text)["entries"]]


class ParquetReplayCache(AsyncTestCase):
    async def test_wide_rows_among_narrow_ones_are_not_cached_per_replay(self):
        """The decode batch size assumes rows of average width, so one batch can be very large."""
        async with Broker(stream("r", A)) as broker:
            wide = [row(i, "x" * WIDTH) for i in range(WIDE_ROWS)]
            await broker.publish("r", *wide, *[rows(WIDE_ROWS, 1000)] * 90)
            self.assertEqual(await broker.stop(), 0)
            one_file = broker.home / "one-file.toml"
            one_file.write_text(f"[lake]\ntarget_seal_bytes = {64 << 20}\n")
            broker.tool("flush", "r", "--config", str(one_file))
            await broker.start()
            before = broker.resident_bytes()
            async with asyncio.timeout(4 * TIMEOUT_S):
                for _ in range(REPLAYS):
                    peer, _ = await broker.attach("r", "?offset=1", receive_buffer=4096)
                    await peer.first()
                    peer.abort()
                self.assertLess(broker.resident_bytes() - before, 1 << 30)
                # This replay no longer fits in the cache.
                peer, _ = await broker.attach("r", "?offset=2")
                for wanted in range(2, 1000):
                    offset, _, got = json.loads(await peer.first())
                    self.assertEqual((offset, got["id"], len(got["name"] or "")), (wanted, wanted - 1, WIDTH * (wanted <= WIDE_ROWS)))

    async def test_consecutive_http_pages_reuse_one_open_file(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", *(rows(first, 1000, "x" * 100) for first in range(0, 30_000, 1000)))
            await flush(broker)
            entries = "/v1/streams/r/entries"
            lines = (await http(broker.port, "GET", entries, headers={"Accept": "application/x-ndjson"})).text.splitlines()
            self.assertEqual([json.loads(line)["offset"] for line in lines[:30_000]], list(range(1, 30_001)))
            for first in range(1, 2000, 100):
                page = json.loads((await http(broker.port, "GET", f"{entries}?offset={first}&limit=100")).text)
                self.assertEqual([entry["offset"] for entry in page["entries"]], list(range(first, first + 100)))
            self.assertEqual(open_parquet(broker), 1)

    async def test_abandoned_reads_keep_few_files_open(self):
        async with Broker(stream("r", A), max_memory_bytes=0) as broker:
            await in_files(broker, 20_000)
            before = broker.resident_bytes()
            for first in range(1, 3_000, 10):
                await page(broker, first, 1)
            self.assertEqual(open_parquet(broker), 8)
            self.assertLess(broker.resident_bytes() - before, 200 << 20)

    async def test_interleaved_readers_each_keep_their_file_open(self):
        async with Broker(stream("r", A), max_memory_bytes=0) as broker:
            await in_files(broker, 4_000)
            for iteration in range(3):
                for first in range(1 + 10 * iteration, 3_000, 100):
                    self.assertEqual(await page(broker, first, 10), list(range(first, first + 10)))
            self.assertEqual(open_parquet(broker), 30)

    async def test_returning_reader_evicts_abandoned_ones_under_a_low_memory_limit(self):
        async with Broker(stream("r", A), max_memory_bytes=256 << 20) as broker:
            await in_files(broker, 7_000)
            await page(broker, 6_000, 1), await page(broker, 6_500, 1)
            before = read_bytes(broker)
            for first in range(1, 7_000, 50):
                await page(broker, first, 50)
            self.assertLess(read_bytes(broker) - before, 3 * sum(file.stat().st_size for file in broker.root.rglob("*.parquet")))

    async def test_cache_stays_small_under_a_low_memory_limit(self):
        broker = Broker(stream("r", A), max_memory_bytes=256 << 20)
        broker.config["maintenance"] = {"clean_every": 0.05}
        async with broker:
            await in_files(broker, 12_000)
            for iteration in range(3):
                for first in range(1 + 40 * iteration, 12_000, 120):
                    self.assertEqual(await page(broker, first, 40), list(range(first, first + 40)))
                await asyncio.sleep(0.3)
                self.assertLessEqual(open_parquet(broker), 2)
                self.assertLess((await broker.metrics())["streamcast_replay_file_bytes"], 24 << 20)
            self.assertGreater((await broker.metrics())["streamcast_replay_file_bytes"], 1 << 20)

    async def test_read_starting_among_100000_adjacent_holes_is_fast(self):
        """A quadratic scan of the holes would take ten minutes."""
        async with Broker(stream("r", A, max_replay=None)) as broker:
            pairs = f"[{','.join(row(i % 2) for i in range(1000))}]"
            await broker.publish("r", row(2), *[pairs] * 100, row(2))
            await flush(broker)
            for erased in (0, 1):
                await http(broker.port, "POST", "/v1/streams/r/erasures", body=b'{"where":{"id":%d}}' % erased)
            async with asyncio.timeout(TIMEOUT_S):
                peer, _ = await broker.attach("r", "?offset=2")
                self.assertEqual(json.loads(await peer.first())[0], 100_002)

    async def test_a_deleted_stream_leaves_no_open_file_and_no_directory(self):
        async with Broker() as broker:
            await http(broker.port, "POST", "/v1/streams", body=b'{"name":"r"}')
            await broker.publish("r", rows(0, 1000))
            await flush(broker)
            await http(broker.port, "GET", "/v1/streams/r/entries?limit=1")
            self.assertEqual(open_parquet(broker), 1)
            for _ in range(3):
                await http(broker.port, "DELETE", "/v1/streams/r")
                await eventually(lambda: not (broker.root / "r").exists() and not any(broker.root.glob(".deleted/*")), "remains")
                self.assertEqual(open_parquet(broker), 0)
                await http(broker.port, "POST", "/v1/streams", body=b'{"name":"r"}')

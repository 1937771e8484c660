"""Paused replay readers. Rows purged while a reader locates its start offset must not be reported as evicted."""

import asyncio
import contextlib
import itertools
import json
import os
import signal
import tempfile
from http.client import HTTPConnection
from pathlib import Path

from races.test_erasure_during_replay import calls, erased, inserted, until_pages_are_read
from support.broker import TIMEOUT_S, TWO_CORES, A, AsyncTestCase, Broker, Peer, eventually, row, stream, wait_for_metric
from support.paused_threads import PRESIZED_ARENAS, has_ended, paused_thread, thread_of
from support.slow_subscribers import drain

ROWS, ERASED = 30, 10
LEFT = list(range(ERASED + 1, ROWS + 1))
EVICTED_END, SEALED_BYTES = (f'streamcast_stream_{name}{{stream="r"}}' for name in ("evicted_end_offset", "sealed_bytes"))


def stops_after(broker: Broker, step, reads: int) -> bool:
    """Steps the reader through `reads` file reads, where it holds no lock. Returns False if it replies first."""
    io = Path(f"/proc/{broker.process.pid}/task/{thread_of(broker, 'sc-reader-0')}/io")
    read, written = calls(io)
    for _ in until_pages_are_read(broker, 1):
        step()
        read_now, written_now = calls(io)
        if written_now != written:
            break
        reads, read = reads - (read_now != read), read_now
        if reads == 0:
            return True
    return False


class PausedReader(AsyncTestCase):
    async def purged_after_each_read(self, ask) -> None:
        """Purges rows after each file read in turn. `ask` sends a request and returns an async function that gives the offsets received."""
        for reads in itertools.count(1):
            broker = Broker(stream("r", A), args=TWO_CORES, reader_threads=1, prefix=PRESIZED_ARENAS)
            broker.config["maintenance"] = dict.fromkeys(("flush_every", "seal_every", "publish_every", "clean_every"), 0.05)
            async with broker:
                ids = await inserted(broker, [{"id": id, "price": 1} for id in range(ROWS)])
                await wait_for_metric(broker, EVICTED_END, lambda end: end > ROWS)
                whole_bytes = (await broker.metrics())[SEALED_BYTES]
                with paused_thread(broker, "sc-reader-0") as step:
                    answer = await ask(broker)
                    if not stops_after(broker, step, reads):
                        return self.assertGreater(reads, 1, "the reader performed at most one read")
                    self.assertEqual(await erased(broker, entryIds=ids[:ERASED]), ERASED)
                    await wait_for_metric(broker, SEALED_BYTES, lambda size: size != whole_bytes)
                self.assertEqual(await answer(), LEFT, f"paused after {reads} reads")

    async def replay_from(self, offset: int) -> None:
        async def ask(broker: Broker):
            peer = await Peer.open(broker.port, f"/r?offset={offset}")

            async def answer():
                await peer.first()
                return (await drain(peer, ROWS, soon_s=0))[0]

            return answer

        await self.purged_after_each_read(ask)

    async def test_replay_skips_rows_purged_concurrently(self):
        await self.replay_from(1)

    async def test_replay_from_earliest_skips_rows_purged_concurrently(self):
        await self.replay_from(0)

    async def test_concurrent_purge_does_not_expire_an_http_cursor(self):
        async def ask(broker: Broker):
            api = self.enterContext(contextlib.closing(HTTPConnection("127.0.0.1", broker.port, timeout=TIMEOUT_S)))
            api.request("GET", "/v1/streams/r/entries?offset=1")

            async def answer():
                page = json.load(api.getresponse())
                return page.get("error") or [entry["offset"] for entry in page["entries"]]

            return answer

        await self.purged_after_each_read(ask)

    async def test_replays_from_a_hung_directory_do_not_block_other_streams(self):
        tables = Path(self.enterContext(tempfile.TemporaryDirectory()))
        broker = Broker(stream("r", A, published=tables.as_uri()), stream("other", A), reader_threads=1)
        broker.config["maintenance"] = dict.fromkeys(("flush_every", "seal_every", "publish_every", "clean_every"), 0.05)
        async with broker:
            await broker.publish("other", row(1))
            await broker.publish("r", row(1))
            await wait_for_metric(broker, EVICTED_END, lambda end: end > 1)
            await eventually(lambda: any(tables.rglob("*-m0.avro")), "the rows were not published")
            (file,) = tables.rglob("*.parquet")
            file.unlink()
            os.mkfifo(file)
            async with asyncio.timeout(TIMEOUT_S):
                # More replays than there are threads in any pool.
                for _ in range(8):
                    await broker.attach("r", "?offset=1")
                self.assertEqual([offset for offset, *_ in await broker.log_of("other")], [1])

    async def test_shutdown_does_not_wait_for_a_hung_reader(self):
        """Simulates a reader blocked on a hung file system."""
        async with Broker(stream("r", A), args=TWO_CORES, stop_timeout_s=TIMEOUT_S) as broker:
            await broker.publish("r", row(1))
            with paused_thread(broker, "sc-reader-0"):
                broker.signal(signal.SIGTERM)
                await eventually(lambda: has_ended(broker), "the broker did not exit")
            self.assertEqual(await broker.stop(), 0)

"""The Python client's part of library.rs."""

import asyncio
import sys
import time

import streamcast

ROWS, BATCH_ROWS = 1_000_000, 100


def report(name, start):
    print(f"{name:24} {ROWS / (time.perf_counter() - start) / 1e6:6.2f} M rows/s")


async def main(url):
    start = time.perf_counter()
    async with streamcast.publish(url) as publisher:
        for first in range(0, ROWS, BATCH_ROWS):
            ids = range(first, first + BATCH_ROWS)
            await publisher.submit_many([{"id": n, "symbol": "BTC-USD", "price": n % 1000 + 0.25, "size": n % 100} for n in ids])
    report("Python client, publish", start)

    start, rows = time.perf_counter(), 0
    async with streamcast.connect(url, offset=streamcast.EARLIEST) as subscription:
        while rows < ROWS:
            rows += len(await subscription.recv_many(500))
    report("Python client, rows", start)


asyncio.run(main(sys.argv[1]))

"""Key changes, notices and several streams keep their order on one connection.

The imported tests run again here, with this suite's `broker` and `client`.
"""

import asyncio
import os
import random

from streamcast_uring import AsyncClient

from python_client.market import tick
from python_client.test_key_changes import STREAMS, SYMBOLS, Watcher
from python_client.test_subscriptions import (  # noqa: F401
    test_a_pattern_follows_a_recreated_stream,
    test_added_keys_begin_with_their_latest_rows,
    test_notices_arrive_in_order_with_the_rows,
    test_several_streams_share_one_connection,
)
from shared_memory.fixtures import mapped_rings
from support.broker import with_timeout
from support.settings import seed, size

#: The test ends once the watchers have mapped this many rings. Most changes of keys lead to a new one.
RINGS = size("KEY_CHANGE_RINGS", short=100, full=1000)


def test_random_key_changes_apply_at_their_offsets(broker, client):
    rng = random.Random(seed())
    watchers, logs = [Watcher(random.Random(rng.random())) for _ in range(4)], {name: [] for name in STREAMS}

    async def main():
        client, stop, rings = AsyncClient(broker.url), asyncio.Event(), set()
        publishers = {name: await client.publisher(name) for name in STREAMS}
        for watcher in watchers:
            watcher.rows = await client.subscribe(STREAMS, offset=0, where={"symbol": watcher.initial})

        async def publish(name, symbols):
            await publishers[name].send_many([tick(0, symbol) for symbol in symbols])
            logs[name] += enumerate(symbols, len(logs[name]) + 1)

        readers = asyncio.gather(*(watcher.read() for watcher in watchers))
        changers = asyncio.gather(*(watcher.change(stop) for watcher in watchers))
        while len(rings) < RINGS and not changers.done():
            await publish(rng.choice(STREAMS), rng.choices(SYMBOLS, k=rng.randrange(1, 30)))
            rings |= mapped_rings(os.getpid(), "r--s")
        stop.set()
        await changers
        for name in STREAMS:
            await publish(name, ["END"])
        await readers

    asyncio.run(with_timeout(main()))
    for watcher in watchers:
        for name in STREAMS:
            assert watcher.received[name] == watcher.expected(name, logs[name])

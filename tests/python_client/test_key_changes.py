"""Clients that change their keys at random get exactly the rows that their acknowledged changes imply."""

import asyncio
import random
import subprocess
import tempfile
from pathlib import Path

from streamcast_uring import AccessDeniedError, AsyncClient

from python_client.market import SCHEMA, tick
from relay.relay_case import RelayTestCase, url
from support.broker import A, Broker, stream, with_timeout
from support.settings import BINARY, seed, size
from upgrade.fixtures import upgrade

STREAMS = ["quotes", "trades"]
SYMBOLS = [f"S{number}" for number in range(12)]
ROUNDS = size("KEY_CHANGE_ROUNDS", short=1, full=10)


class Watcher:
    """One connection, the changes that were acknowledged to it, and the rows that it has received."""

    def __init__(self, rng):
        self.rng, self.initial = rng, {*rng.sample(SYMBOLS, 3), "END"}
        self.changes, self.received = {name: [] for name in STREAMS}, {name: [] for name in STREAMS}

    async def connect(self, server):
        self.rows = await AsyncClient(url(server)).subscribe(STREAMS, offset=0, where={"symbol": self.initial}, on_notice=lambda _: None)

    async def read(self):
        ended = 0
        async for row in self.rows:
            self.received[row.stream].append((row.offset, row["symbol"]))
            if (ended := ended + (row["symbol"] == "END")) == len(STREAMS):
                return

    async def change(self, stop):
        while not stop.is_set():
            symbols, adds = set(self.rng.sample(SYMBOLS, 2)), self.rng.random() < 0.5
            call = self.rows.add if adds else self.rows.remove
            for name, offset in (await call({"symbol": symbols}, stream=self.rng.choice([None, *STREAMS]))).items():
                self.changes[name].append((offset, adds, symbols))
            await asyncio.sleep(self.rng.random() / 20)

    def expected(self, name, log):
        keys, changes, rows = set(self.initial), list(self.changes[name]), []
        for offset, symbol in log:
            while changes and changes[0][0] <= offset:
                _, adds, symbols = changes.pop(0)
                keys = keys | symbols if adds else keys - symbols
            rows += [(offset, symbol)] * (symbol in keys)
        return rows


class KeyChanges(RelayTestCase):
    async def test_changes_hold_through_kills_an_upgrade_and_a_relay(self):
        rng = random.Random(seed())
        origin = await self.origin()
        relay, client = await self.relay(origin), AsyncClient(url(origin))
        for name in STREAMS:
            await client.create_stream(name, SCHEMA, key="symbol")
        watchers, stop, logs = [Watcher(random.Random(rng.random())) for _ in range(16)], asyncio.Event(), {name: [] for name in STREAMS}
        for number, watcher in enumerate(watchers):
            await watcher.connect(relay if number % 2 else origin)

        async def publish(name, symbols):
            await client.publish(name, [tick(0, symbol) for symbol in symbols])
            logs[name] += enumerate(symbols, len(logs[name]) + 1)

        async def keep_publishing():
            while not stop.is_set():
                await publish(rng.choice(STREAMS), rng.choices(SYMBOLS, k=rng.randrange(1, 30)))

        readers = asyncio.gather(*(watcher.read() for watcher in watchers))
        writers = asyncio.gather(keep_publishing(), *(watcher.change(stop) for watcher in watchers))
        faults = [lambda: origin.restart(kill=True), lambda: upgrade(origin), lambda: relay.restart(kill=True)] * ROUNDS
        for fault in [*faults, faults[0], lambda: asyncio.sleep(1)]:
            await asyncio.sleep(1 + rng.random())
            await fault()
        stop.set()
        await with_timeout(writers)
        for name in STREAMS:
            await publish(name, ["END"])
        await with_timeout(readers)
        for watcher in watchers:
            for name in STREAMS:
                self.assertGreater(len(watcher.changes[name]), 3)
                self.assertEqual(watcher.received[name], watcher.expected(name, logs[name]))

    async def test_a_subscription_without_a_grant_is_refused_and_the_others_go_on(self):
        keys = Path(self.enterContext(tempfile.TemporaryDirectory())) / "keys"

        def key(name, grant):
            return subprocess.check_output([BINARY, "keys", "add", name, "--grant", grant, "--file", keys], stderr=subprocess.PIPE, text=True).strip()

        reader, writer = key("reader", "data.read=open"), key("writer", "data.*=*")
        origin = await self.enterAsyncContext(Broker(stream("open"), stream("other"), stream("durable", A), args=["--keys", keys]))
        (token := keys.with_name("token")).write_text(writer)
        for server in origin, await self.relay(origin, section={"token_file": str(token)}, args=["--keys", keys]):
            client = AsyncClient(url(server), token=reader)
            async with await client.subscribe("o*") as rows:
                for call in rows.subscribe("other"), client.replay("durable"), client.set_cursor("durable", "mine", 1):
                    with self.assertRaises(AccessDeniedError):
                        await call
                for name in "other", "open":
                    await AsyncClient(url(origin), token=writer).publish(name, {"name": name})
                self.assertEqual((await with_timeout(anext(rows))).data, {"name": "open"})

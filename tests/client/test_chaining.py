"""Inbox and outbox from end to end: the `chain` example under SIGKILL, and stores that change clients."""

import asyncio
import contextlib
import json
import random

import pytest
import streamcast
from websockets.exceptions import WebSocketException

from client.test_rust_client import ONCE, PLAIN, running, serving
from harness import schema, stream
from harness.server import Adapter, Server, spawn
from support.settings import BROKER_ADAPTER, RUST_EXAMPLES, RUST_SCENARIOS, seed, size

# One worker runs these tests, so that they share a PostgreSQL server.
pytestmark = pytest.mark.xdist_group("chaining")

KILLS = size("CHAIN_KILLS", short=15, full=100)
#: Time limit for any one step, such as a new bar after a restart.
STEP_TIMEOUT_S = 60
TEXT, INTEGER, NUMBER = {"type": "string"}, {"type": "integer"}, {"type": "number"}
TRADES = stream("trades", schema(symbol=TEXT, time_ms=INTEGER, price=NUMBER, size=INTEGER), exactly_once=True)
BARS = stream("bars", schema(symbol=TEXT, minute=INTEGER, open=NUMBER, high=NUMBER, low=NUMBER, close=NUMBER, volume=INTEGER), exactly_once=True)
SYMBOLS = ["ABC", "DEF", "XYZ"]


def uri(server, name):
    return f"ws://127.0.0.1:{server.port}/{name}"


async def end_offset(server, name):
    async with streamcast.connect(uri(server, name)) as subscription:
        return subscription.info.end_offset


async def read(server, name, count):
    """Waits for `count` rows, and checks that the stream has no others."""
    async with streamcast.connect(uri(server, name), offset=1) as subscription:
        rows = [(await asyncio.wait_for(subscription.recv(), STEP_TIMEOUT_S))[2] for _ in range(count)]
    assert await end_offset(server, name) == count + 1
    return rows


def finished_bars(trades):
    bars, finished = {}, []
    for trade in trades:
        symbol, minute, price = trade["symbol"], trade["time_ms"] // 60_000, trade["price"]
        if symbol in bars and bars[symbol]["minute"] < minute:
            finished.append(bars.pop(symbol))
        bar = bars.setdefault(symbol, dict(symbol=symbol, minute=minute, open=price, high=price, low=price, volume=0))
        bar.update(high=max(bar["high"], price), low=min(bar["low"], price), close=price, volume=bar["volume"] + trade["size"])
    return finished


async def feed(source, rng, stop):
    """Publishes trades exactly once until `stop` is set, then one per symbol that finishes its bar. Returns them."""
    trades = []

    def add(symbol, time_ms):
        trades.append(dict(symbol=symbol, time_ms=time_ms, price=rng.randrange(400, 800) / 4, size=rng.randrange(1, 1000)))

    while not stop.is_set():
        with contextlib.suppress(OSError, EOFError, WebSocketException):
            async with streamcast.publish(uri(source, "trades"), publisher="feed") as publisher:
                sent = publisher.info.publisher.last_seq
                while not stop.is_set():
                    for _ in range(5):
                        add(rng.choice(SYMBOLS), len(trades) * 5_000)
                    await publisher.send_many(trades[sent:], seq=sent + 1)
                    sent = len(trades)
                    await asyncio.sleep(0.01)
        await asyncio.sleep(0.02)
    for symbol in SYMBOLS:
        add(symbol, len(trades) * 5_000 + 60_000)
    async with streamcast.publish(uri(source, "trades"), publisher="feed") as publisher:
        sent = publisher.info.publisher.last_seq
        await publisher.send_many(trades[sent:], seq=sent + 1)
    return trades


class Stage:
    def __init__(self, source, sink, store, log):
        self.command = [RUST_EXAMPLES / "chain", *(f"ws://127.0.0.1:{server.port}" for server in (source, sink)), store]
        self.log, self.process = log, None

    async def start(self):
        self.process = spawn(self.command, self.log)

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def check(self):
        assert self.process.poll() is None, self.log.read_text()


def row(n):
    return {"id": n, "price": n + 0.5, "name": 'é "quoted" 🙂' if n % 2 else None}


@contextlib.asynccontextmanager
async def opened_store(location):
    is_postgres = location.startswith("postgres://")
    store = await (streamcast.PostgresStore.connect(location) if is_postgres else streamcast.SqliteStore.open(location))
    try:
        yield store
    finally:
        await store.close()


async def forward(inbox, outbox, offsets):
    for expected in offsets:
        offset, ts, data, tx = await inbox.recv()
        assert (offset, type(ts)) == (expected, int)
        await outbox.send(data, tx=tx)
        await inbox.commit()


async def python_half(half, server, location):
    """The Python counterpart of scenarios/src/store/handover.rs."""
    is_first = half == "hand_over"
    async with opened_store(location) as store:
        async with streamcast.inbox(uri(server, "r"), subscriber="c", store=store, offset=streamcast.EARLIEST if is_first else None) as inbox:
            while not inbox.caught_up():
                await asyncio.sleep(0.01)
            async with streamcast.outbox(uri(server, "x"), publisher="w", store=store) as outbox:
                await forward(inbox, outbox, range(1, 6) if is_first else range(11, 31))
                await outbox.flush()
            if is_first:
                async with streamcast.outbox("ws://127.0.0.1:1/x", publisher="w", store=store) as offline:
                    await forward(inbox, offline, range(6, 11))


async def run_half(client, half, server, location, directory):
    if client == "python":
        return await python_half(half, server, location)
    async with running(RUST_SCENARIOS, server, directory, f"store/{half}") as process:
        assert await process.wait() == 0


async def stored_rows(location, table, order):
    async with opened_store(location) as store, store.transaction() as tx:
        return await tx.fetch(f"SELECT {order}, streamcast_row FROM {table} ORDER BY 1")


@pytest.mark.timeout(120 + 6 * KILLS)
def test_every_trade_is_counted_once_despite_kills(store, tmp_path):
    rng = random.Random(seed())
    source, sink = (Server(Adapter(BROKER_ADAPTER), tmp_path / s["name"], {"streams": [s]}) for s in (TRADES, BARS))
    stage = Stage(source, sink, store, tmp_path / "stage.log")

    async def new_bar():
        before = await end_offset(sink, "bars")
        async with asyncio.timeout(STEP_TIMEOUT_S):
            while await end_offset(sink, "bars") == before:
                stage.check()
                await asyncio.sleep(0.02)

    async def run():
        for process in (source, sink, stage):
            await process.start()
        stop = asyncio.Event()
        feeding = asyncio.create_task(feed(source, random.Random(rng.random()), stop))
        victims = ([source, sink, stage] * KILLS)[:KILLS]
        rng.shuffle(victims)
        for number, victim in enumerate(victims):
            # Every third kill does not wait for progress, so that it can hit the recovery from the last one.
            if number % 3 != 2:
                await new_bar()
            await asyncio.sleep(rng.uniform(0, 0.1))
            stage.check()
            victim.kill()
            await victim.start()
        stop.set()
        trades = await feeding
        expected = finished_bars(trades)
        bars = await read(sink, "bars", len(expected))
        assert bars == expected
        assert sum(bar["volume"] for bar in bars) == sum(trade["size"] for trade in trades[: -len(SYMBOLS)])
        print(f"{KILLS} kills, {len(trades)} trades, {len(bars)} bars")

    try:
        asyncio.run(run())
    finally:
        for process in (stage, source, sink):
            process.kill()


@pytest.mark.parametrize(("first", "second"), [("python", "rust"), ("rust", "python")])
def test_the_other_client_continues_a_store(first, second, store, tmp_path):
    def texts(ids):
        return [(n, json.dumps(row(n), separators=(",", ":"), ensure_ascii=False)) for n in ids]

    async def run():
        async with serving(BROKER_ADAPTER, tmp_path, [PLAIN, ONCE]) as server, streamcast.publish(uri(server, "r")) as publisher:
            await publisher.send_many([row(n) for n in range(1, 21)])
            await run_half(first, "hand_over", server, store, tmp_path)
            assert await stored_rows(store, "streamcast_outbox", "streamcast_seq") == texts(range(6, 11))
            assert await stored_rows(store, "streamcast_inbox", "litelink_offset") == texts(range(11, 21))
            await publisher.send_many([row(n) for n in range(21, 31)])
            await run_half(second, "take_over", server, store, tmp_path)
            assert await read(server, "x", 30) == [row(n) for n in range(1, 31)]

    asyncio.run(run())

"""The official client's outbox, inbox and cursor while the broker is killed repeatedly."""

import asyncio
import contextlib
import logging
import random
import tempfile
from pathlib import Path

import streamcast as sc
from websockets.exceptions import ConnectionClosed, InvalidMessage

from support.broker import A, AsyncTestCase, Broker, stream

RETRY = dict(backoff=(0.02, 0.05, 0.1), poll_every=0.05)
KILLS = 10
ROWS = 1500


def row(who: int, i: int) -> dict:
    return {"id": i, "price": float(who), "name": f"w{who}"}


async def supervised(session) -> None:
    """Runs `session` to completion, restarting it after `InvalidMessage`.

    The client does not retry a connection that ends between the TCP handshake and the HTTP response, which a kill can cause with
    any server. It must recover from everything else by itself.
    """
    while True:
        try:
            return await session()
        except InvalidMessage:
            await asyncio.sleep(0.05)


class ClientRecoveryAfterKill(AsyncTestCase):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        declared = {"max_replay": None}
        self.broker = Broker(stream("x", A, exactly_once=True, **declared), stream("r", A, **declared))
        await self.broker.start()
        self.scratch = tempfile.TemporaryDirectory()
        self.random = random.Random(11)
        logging.getLogger("streamcast").setLevel(logging.CRITICAL)

    async def asyncTearDown(self):
        await self.broker.__aexit__()
        self.scratch.cleanup()

    def path(self, name: str) -> Path:
        return Path(self.scratch.name) / name

    async def kill_repeatedly(self, kills: int = KILLS) -> None:
        for _ in range(kills):
            await asyncio.sleep(self.random.uniform(0.1, 0.5))
            await self.broker.restart(kill=True)

    async def outbox(self, who: int) -> None:
        """Runs one outbox with its own store, sending small batches so that kills fall between them."""
        store = await sc.SqliteStore.open(self.path(f"out{who}.db"))
        stored = 0

        async def session() -> None:
            nonlocal stored
            async with sc.outbox(self.broker.uri("x"), publisher=f"w{who}", store=store, **RETRY) as out:
                while stored < ROWS:
                    async with store.transaction() as tx:
                        for i in range(stored, stored + 25):
                            await out.send(row(who, i), tx=tx)
                    stored += 25
                    await asyncio.sleep(0.03)
                await out.flush(timeout=120)

        await supervised(session)
        await store.close()

    async def store_at_earliest(self, name: str) -> sc.SqliteStore:
        """Returns a store with subscriber `name` positioned at the earliest offset. The position can be set only once."""
        store = await sc.SqliteStore.open(self.path(f"{name}.db"))
        async with sc.inbox(self.broker.uri("x"), subscriber=name, store=store, offset=sc.EARLIEST):
            return store

    async def inbox(self, name: str, store: sc.SqliteStore, want: int) -> list[tuple[int, dict]]:
        got: list[tuple[int, dict]] = []

        async def session() -> None:
            async with contextlib.AsyncExitStack() as stack:
                box = None
                while box is None:
                    # An inbox reconnects only after its first successful open.
                    try:
                        opening = sc.inbox(self.broker.uri("x"), subscriber=name, store=store, **RETRY)
                        box = await stack.enter_async_context(opening)
                    except (OSError, ConnectionClosed):
                        await asyncio.sleep(0.05)
                while len(got) < want:
                    offset, _, value, _ = await box.recv()
                    await box.commit()
                    got.append((offset, value))

        async with asyncio.timeout(240):
            await supervised(session)
        await store.close()
        return got

    async def test_outboxes_and_inboxes_deliver_exactly_once(self):
        stores = {name: await self.store_at_earliest(name) for name in ("reader0", "reader1")}
        writers = [asyncio.create_task(self.outbox(client_id)) for client_id in range(3)]
        readers = [asyncio.create_task(self.inbox(name, store, 3 * ROWS)) for name, store in stores.items()]
        await self.kill_repeatedly()
        await asyncio.gather(*writers)
        log = await self.broker.log_of("x")
        self.assertEqual([offset for offset, _, _ in log], list(range(1, 3 * ROWS + 1)))
        for client_id in range(3):
            ids = [value["id"] for _, _, value in log if value["name"] == f"w{client_id}"]
            self.assertEqual(ids, list(range(ROWS)), f"writer {client_id}")
        for got in await asyncio.gather(*readers):
            self.assertEqual(got, [(offset, value) for offset, _, value in log])

    async def test_publisher_resends_unacknowledged_rows(self):
        """Uses `publish(publisher=...)` directly, resuming from the greeting's mark after each kill."""
        done, storm = 0, asyncio.create_task(self.kill_repeatedly(6))
        while done < 5000:
            try:
                async with sc.publish(self.broker.uri("x"), publisher="hand") as pub:
                    mark = pub.info.publisher.last_seq
                    self.assertGreaterEqual(mark, done, "the mark is below an acknowledged sequence number")
                    futures = []
                    for seq in range(mark + 1, 5001):
                        futures.append(await pub.submit(row(0, seq), seq=seq))
                        if len(futures) >= 32:
                            await futures.pop(0)
                            done = seq - len(futures)
                        if not storm.done():
                            await asyncio.sleep(0.0005)
                    for future in futures:
                        await future
                    done = 5000
            except (OSError, sc.StreamcastError, Exception) as error:
                if isinstance(error, AssertionError):
                    raise
                await asyncio.sleep(0.05)
        await storm
        log = await self.broker.log_of("x")
        self.assertEqual([value["id"] for _, _, value in log], list(range(1, 5001)))

    async def test_cursor_resumes_without_gaps_after_kills(self):
        """A consumer that only keeps a cursor file misses nothing and repeats only what it had not committed."""
        path, seen = self.path("cursor"), []

        async def publish():
            sent = 0
            while sent < 2000:
                with contextlib.suppress(Exception):
                    async with sc.publish(self.broker.uri("r")) as pub:
                        while sent < 2000:
                            await pub.send_many([row(1, sent + k) for k in range(20)])
                            sent += 20
                            await asyncio.sleep(0.01)
                await asyncio.sleep(0.05)

        async def consume():
            while len(seen) < 2000:
                with contextlib.suppress(Exception):
                    async with sc.connect(self.broker.uri("r"), cursor=path) as sub:
                        while len(seen) < 2000:
                            seen.append((await asyncio.wait_for(sub.recv(), 5))[0])
                            sub.commit()
                await asyncio.sleep(0.05)

        # A new cursor starts at the live end, so connect before the first row is published.
        async with sc.connect(self.broker.uri("r"), cursor=path) as sub, sc.publish(self.broker.uri("r")) as pub:
            await pub.send(row(1, 0))
            seen.append((await sub.recv())[0])
            sub.commit()
        async with asyncio.timeout(240):
            await asyncio.gather(publish(), consume(), self.kill_repeatedly(6))
        self.assertEqual(seen, list(range(1, len(seen) + 1)))

"""A day of operations on one running broker, with the official inbox and outbox attached throughout."""

import asyncio
import itertools
import json

import streamcast

from admin.admin_case import AdminTestCase, receive_ids
from support.broker import TIMEOUT_S, A, Broker, eventually, http, row, rows, stream, with_timeout
from support.table_fixtures import FAST_MAINTENANCE, WIDER, schema_file

RETRY = {"backoff": (0.05, 0.1), "poll_every": 0.05}
#: The ids of the rows that `ingest` loads. The outbox counts from 0.
INGESTED = range(-10_000, 0)


class OperatingUnderLoad(AdminTestCase):
    async def store(self, broker: Broker, name: str):
        store = await streamcast.SqliteStore.open(str(broker.home / name))
        self.addAsyncCleanup(store.close)
        return store

    async def load_other_stream(self, broker: Broker, done: asyncio.Event) -> int:
        """Publishes to `busy` and receives its rows, on two connections that must never be closed. Returns the row count."""
        subscriber, publisher = await self.subscribe(broker, "busy"), await self.subscribe(broker, "busy", "?publish")
        for count in itertools.count(0, 100):
            if done.is_set():
                return count
            publisher.send(rows(count, 100).encode())
            self.assertIn("ok", json.loads(await with_timeout(publisher.first())))
            self.assertEqual(await receive_ids(subscriber, 100), list(range(count, count + 100)))
            await asyncio.sleep(0.01)

    async def test_no_row_is_lost_or_repeated(self):
        broker = Broker(stream("r", A, exactly_once=True), stream("busy", A))
        broker.config["maintenance"] = FAST_MAINTENANCE
        await self.enterAsyncContext(broker)
        sending, receiving = await self.store(broker, "out.db"), await self.store(broker, "in.db")
        done, sent, received = asyncio.Event(), [], []

        async def send(outbox) -> None:
            while not done.is_set():
                async with sending.transaction() as tx:
                    for number in range(len(sent), len(sent) + 10):
                        await outbox.send(json.loads(row(number)), tx=tx)
                        sent.append(number)
                await asyncio.sleep(0.02)
                await receive_until(lambda: len(sent) - sum(id_ >= 0 for _, id_ in received) < 500, "the outbox stalls")
            await outbox.flush(TIMEOUT_S)

        async def receive(inbox) -> None:
            while True:
                # `recv` would commit once per row, which takes over a minute for the ingested rows on a busy machine.
                batch, _ = await inbox.recv_many(500)
                received.extend((offset, value["id"]) for offset, _, value in batch)
                await inbox.commit()

        async def receive_until(condition, what: str) -> None:
            """Fails only if the inbox stalls. On a busy machine it stores a few hundred rows per second."""
            while not condition():
                count = len(received)
                await eventually(lambda: len(received) > count, what)

        async def step(*args) -> dict:
            """Runs one command, and waits until a row sent after it has arrived."""
            result = await self.result(broker, *args)
            later = len(sent)
            await receive_until(lambda: any(id_ >= later for _, id_ in received[-20:]), f"no row arrived after {args[0]}")
            return result

        async with (
            streamcast.outbox(broker.uri("r"), publisher="p", store=sending, **RETRY) as outbox,
            streamcast.inbox(broker.uri("r"), subscriber="s", store=receiving, offset=streamcast.EARLIEST, **RETRY) as inbox,
            asyncio.TaskGroup() as tasks,
        ):
            sender, receiver = tasks.create_task(send(outbox)), tasks.create_task(receive(inbox))
            load = tasks.create_task(self.load_other_stream(broker, done))
            (broker.home / "rows.ndjson").write_text("".join(row(number) + "\n" for number in INGESTED))

            await step("create", "other", "--schema", schema_file(broker, A))
            await broker.publish("other", row(0))
            await step("ingest", "r", broker.home / "rows.ndjson")
            await step("migrate", "r", "--schema", schema_file(broker, WIDER))
            before_backup = list(received)
            await step("backup", broker.home / "backup")
            await self.command("backup", "--verify", broker.home / "backup")
            await self.command("restore", "--backup", broker.home / "backup", "--root", broker.home / "copy")
            await step("retain", "r", "--max-age", "30d", "--yes")
            await step("delete", "other", "--yes")

            done.set()
            await sender
            await receive_until(lambda: len(received) >= len(sent) + len(INGESTED), "the inbox did not receive every row")
            receiver.cancel()

        self.assertEqual([offset for offset, _ in received], list(range(1, len(received) + 1)))
        self.assertEqual([id_ for _, id_ in received if id_ >= 0], sent)
        self.assertEqual([id_ for _, id_ in received if id_ < 0], list(INGESTED))
        self.assertEqual([(offset, value["id"]) for offset, _, value in await broker.log_of("r")], received)
        self.assertEqual(await self.states(broker), {"busy": "active", "r": "active"})
        # The original still owns its tables after the trial restore.
        self.assertEqual((await self.result(broker, "flush", "busy"))["rows"], load.result())

        async with Broker(root=broker.home / "copy") as copy:
            restored = []
            while len(restored) < len(before_backup):
                page = json.loads((await http(copy.port, "GET", f"/v1/streams/r/entries?offset={len(restored) + 1}")).text)
                restored += [(entry["offset"], entry["entry"]["id"]) for entry in page["entries"]]
            self.assertEqual(restored, received[:len(restored)])
            [reply] = await copy.publish("r", row(0))
            self.assertGreater(reply["ok"][0], len(received))

"""The effect of admin operations on the clients of a running broker."""

import asyncio

from admin.admin_case import AdminTestCase, receive_ids
from support.broker import A, Broker, Closed, http, row, stream
from support.slow_subscribers import StalledSubscriber
from support.table_fixtures import WIDER, ids, schema_file


class OnlineOperations(AdminTestCase):
    async def test_only_the_changed_streams_clients_are_closed_and_with_a_retryable_code(self):
        async with Broker(stream("r", A), stream("other", A)) as broker:
            bystander = await self.subscribe(broker, "other")
            for args in ("migrate", "r", "--schema", schema_file(broker, WIDER)), ("retire", "r", "--yes"), ("revive", "r"):
                subscriber = await self.subscribe(broker, "r")
                await self.admin(broker, *args)
                await self.assert_closed(subscriber, 1001)
            await broker.publish("other", row(7))
            self.assertEqual(await receive_ids(bystander, 1), [7])

    async def test_flush_retain_and_rejected_operations_keep_the_streams_clients_connected(self):
        async with Broker(stream("r", A)) as broker:
            subscriber = await self.subscribe(broker, "r")
            await broker.publish("r", row(0))
            await self.admin(broker, "flush", "r")
            await self.admin(broker, "retain", "r", "--max-age", "1d", "--yes")
            await self.admin(broker, "migrate", "r", "--schema", schema_file(broker, A))
            await self.admin(broker, "migrate", "r", "--schema", schema_file(broker, A), "--sort-by", "no", code=2)
            await self.admin(broker, "revive", "r", code=2)
            await self.admin(broker, "restore", "r", "--published", "file:///nowhere", code=2)
            await broker.publish("r", row(1))
            self.assertEqual(await receive_ids(subscriber, 2), [0, 1])
            self.assertEqual((await self.result(broker, "flush", "r"))["rows"], 2)

    async def test_stream_is_never_unknown_during_migrations(self):
        async with Broker(stream("r", A)) as broker:
            async def migrate():
                for schema in (WIDER, A) * 3:
                    await self.admin(broker, "migrate", "r", "--schema", schema_file(broker, schema))

            migrating, codes = asyncio.create_task(migrate()), set()
            while not migrating.done():
                try:
                    (await broker.attach("r"))[0].close()
                except Closed as closed:
                    codes.add(closed.code)
                codes.add((await http(broker.port, "GET", "/v1/streams/r")).code)
            await migrating
            self.assertLessEqual(codes, {200, 503, 1001})

    async def test_ingest_waits_for_a_slow_subscriber(self):
        async with Broker(stream("r", A, max_backlog=64)) as broker:
            subscriber = await self.subscribe(broker, "r")
            # Far more bytes than the socket buffers hold, so that the backlog limit applies.
            (broker.home / "rows.ndjson").write_text("".join(row(i, "x" * 4_000) + "\n" for i in range(6_000)))
            subscriber.transport.pause_reading()
            ingest = asyncio.create_task(self.admin(broker, "ingest", "r", broker.home / "rows.ndjson"))
            while (await self.result(broker, "show", "r"))["end_offset"] == 1:
                pass
            await asyncio.sleep(2)
            subscriber.transport.resume_reading()
            self.assertEqual(await receive_ids(subscriber, 6_000), list(range(6_000)))
            await ingest

    async def test_stalled_subscriber_does_not_block_an_ingest(self):
        async with Broker(stream("r", A, max_backlog=64)) as broker:
            stalled, _ = await StalledSubscriber.open(broker, "r")
            self.addCleanup(stalled.abort)
            (broker.home / "rows.ndjson").write_text("".join(row(i, "x" * 4_000) + "\n" for i in range(3_000)))
            self.assertEqual((await self.result(broker, "ingest", "r", broker.home / "rows.ndjson"))["rows"], 3_000)

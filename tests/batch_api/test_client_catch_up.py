"""Catch-up by the official Python client on streams with batch API features: holes and schemaless rows."""

import asyncio

import streamcast

from batch_api.batch_api_case import ApiCase
from support.broker import TIMEOUT_S, A, stream


class ClientCatchUpTests(ApiCase):
    streams = (stream("t", A, max_replay=3),)

    def insert(self, ids):
        self.assertEqual(self.api.insert("t", [{"id": each, "price": 1} for each in ids]).status, 200)

    async def test_catch_up_resumes_at_erasure_marker(self):
        self.insert(range(3))
        self.assertEqual(self.api.erase("t", where={"id": 0}).json["erased"], 1)
        self.insert(range(10, 20))
        await self.offline("flush", "t")
        # Offset 4, the erasure marker, is served by replay; offset 5 is read from the table.
        for offset in (4, 5):
            async with asyncio.timeout(TIMEOUT_S), streamcast.connect(self.broker.uri("t"), offset=offset, catch_up=True) as rows:
                self.assertEqual([(await rows.recv())[0] for _ in range(10)], list(range(5, 15)))

    async def test_schemaless_stream_does_not_advertise_its_table(self):
        self.api.create("any")
        self.assertEqual(self.api.insert("any", [{"a": 1}]).status, 200)
        _, greeting = await self.broker.attach("any")
        self.assertEqual((greeting["durable"], greeting["metadata"], greeting["metadata_hint"]), (True, None, None))
        with self.assertRaisesRegex(Exception, "metadata|published"):
            async with await streamcast.Stream.live(self.broker.uri("any")):
                pass

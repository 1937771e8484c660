"""Retention by size, and retention declared in the configuration file."""

import base64
import os
from unittest import mock

import streamcast

from support.batch_api_client import Api, until
from support.broker import ADAPTER, AsyncTestCase, Broker

FAST = """
[lake]
flush_every_s = "100ms"
seal_every_s = "50ms"
publish_every_s = "100ms"
compact_every_s = "200ms"
clean_every_s = "200ms"
snapshot_retention_s = "1s"
"""
RETENTION = "/v1/streams/t/retention"


class RetentionLimitTests(AsyncTestCase):
    def client(self, broker: Broker) -> Api:
        api = Api(broker.port)
        self.addCleanup(api.close)
        return api

    async def test_size_limit_deletes_oldest_files_and_logs(self):
        self.enterContext(mock.patch.object(ADAPTER, "configuration", return_value=FAST))
        async with Broker() as broker:
            api, limit = self.client(broker), 400_000
            api.create("t")

            def publish(count: int):
                for _ in range(count):
                    end = api.insert("t", [{"x": base64.b64encode(os.urandom(50_000)).decode()}]).json["offset"] + 1
                    until(lambda: f'published_end_offset{{stream="t"}} {end}\n'.encode() in api.get("/metrics").body)

            def stored_bytes() -> int:
                try:
                    return sum(path.stat().st_size for path in (broker.root / "t").glob("*/published/*/data/*/*.parquet"))
                except FileNotFoundError:
                    return 1 << 40

            publish(4)
            api.close()
            await broker.stop()
            broker.tool("retire", "t", "--yes")
            broker.tool("revive", "t")
            await broker.start()
            self.assertEqual(api.call("PUT", RETENTION, {"maxBytes": limit}).json["maxBytes"], limit)
            publish(16)
            until(lambda: stored_bytes() < 1.5 * limit and api.get(RETENTION).json["pendingFloor"] is None)
            first = api.get(RETENTION).json["firstOffset"]
            self.assertGreaterEqual(stored_bytes(), limit)
            self.assertFalse(list((broker.root / "t" / "t").rglob("*.parquet")))
            self.assertEqual([entry["offset"] for entry in api.read("t", offset=first).json["entries"]], list(range(first, 21)))
            async with await streamcast.Stream.snapshot(f"file://{broker.root}/t/t.metadata.json") as snapshot:
                self.assertEqual((await snapshot.sql("SELECT count(*) AS n FROM log").read_all()).to_pylist(), [{"n": 21 - first}])

    async def test_each_limit_changes_on_its_own(self):
        async with Broker() as broker:
            api = self.client(broker)
            api.create("t")
            for body, expected in [
                ({"maxAgeS": 60, "maxBytes": 9_000}, (60, 9_000)), ({"maxAgeS": 70}, (70, 9_000)), ({"maxBytes": 8_000}, (70, 8_000)),
                ({"maxBytes": None}, (70, None)),
            ]:
                found = api.call("PUT", RETENTION, body).json
                self.assertEqual((found["maxAgeS"], found.get("maxBytes")), expected)
            for size in 0, -1, 1.5, "1GiB", 2**50 + 1:
                self.assertEqual(api.call("PUT", RETENTION, {"maxAgeS": 1, "maxBytes": size}).status, 400, size)
            self.assertEqual(api.get(RETENTION).json["maxAgeS"], 70)

    async def test_declared_limits_are_stored_at_start_and_absent_keys_keep_them(self):
        broker = Broker()
        self.addAsyncCleanup(broker.__aexit__)
        for keys, expected in [
            ({"max_age": "30d", "max_bytes": "1GiB"}, (2_592_000, 1 << 30)), ({}, (2_592_000, 1 << 30)), ({"max_age": 60}, (60, 1 << 30)),
            ({"max_bytes": "none"}, (60, None)),
        ]:
            lines = "".join(f"{key} = {value!r}\n" for key, value in keys.items())
            with mock.patch.object(ADAPTER, "configuration", return_value=f"[[stream]]\nname = 't'\ndurable = true\n{lines}"):
                await broker.start()
            found = self.client(broker).get(RETENTION).json
            self.assertEqual((found["maxAgeS"], found.get("maxBytes")), expected)
            broker.kill()

"""Low disk: the stream that fills it is refused first, and deletion, retention and erasure work from the reserve."""

import base64
import contextlib
import json
import os
import time
from pathlib import Path

from support.batch_api_client import Api, until
from support.broker import AsyncTestCase, Broker, metrics
from support.disk_faults import fill_all
from support.disks import small_disk


def entry(size: int, **more) -> dict:
    return {"x": base64.b64encode(os.urandom(size)).decode(), **more}


def parquet_files(broker: Broker, name: str) -> list[Path]:
    return [Path(home, file) for home, _, files in os.walk(broker.root / name) for file in files if file.endswith(".parquet")]


class DiskGuard(AsyncTestCase):
    @contextlib.asynccontextmanager
    async def serving(self):
        """Yields a disk and a broker on it that has the streams `big` and `small`."""
        with small_disk(112) as disk:
            broker = Broker(root=disk / "root")
            broker.config["maintenance"] = {"flush_every": 0.2, "seal_every": 0.05, "publish_every": 0.2, "clean_every": 0.2, "snapshot_retention": 1}
            async with broker:
                with contextlib.closing(Api(broker.port)) as self.api:
                    self.api.create("big")
                    self.api.create("small")
                    yield disk, broker

    def metric(self, name: str, stream: str | None = None) -> float:
        return metrics(self.api.get("/metrics").body.decode())[f"streamcast_{name}" + (f'{{stream="{stream}"}}' if stream else "")]

    def publish(self, name: str, *entries: dict) -> None:
        end = self.api.insert(name, list(entries)).json["offset"] + len(entries)
        until(lambda: self.metric("stream_published_end_offset", name) == end)

    @contextlib.asynccontextmanager
    async def filled_by_another_process(self):
        """Yields a broker on a disk without a free block. Its stream `big` has 21 MB in seven files, and `small` has one file."""
        async with self.serving() as (disk, broker):
            for _ in range(7):
                self.publish("big", *(entry(300_000) for _ in range(10)))
            self.publish("small", entry(100, user="ann-secret"), entry(100, user="bob"))
            await fill_all(disk, broker)
            until(lambda: self.metric("stream_refused_for_space", "small"))
            self.assertGreater(self.metric("disk_reserve_bytes"), 4 << 20, "the reserve was released without need")
            self.assertEqual(self.api.insert("small", [entry(10)]).status, 503)
            until(lambda: self.api.get("/readyz").json["status"] == "disk_full")
            yield broker

    def assert_recovers(self) -> None:
        until(lambda: self.api.insert("small", [entry(10)]).status == 200)
        until(lambda: self.metric("disk_reserve_bytes") > 4 << 20)
        until(lambda: self.api.get("/readyz").status == 200)

    async def test_stream_that_fills_the_disk_is_refused_and_the_others_continue(self):
        async with self.serving() as (_, broker):
            stored = 0
            while (answer := self.api.insert("big", [entry(300_000)], idempotencyKey=f"k{stored}")).status == 200:
                stored += 1
                time.sleep(0.02)
            self.assertEqual(answer.status, 503)
            self.assertIn("low on space", answer.json["error"]["message"])
            for _ in range(10):
                stored += self.api.insert("big", [entry(300_000)]).status == 200
                self.publish("small", entry(3_000))
            until(lambda: self.metric("stream_refused_for_space", "big"))
            self.assertEqual((await broker.publish("big", json.dumps(entry(10))))[0]["error"], "commit_failed")
            self.assertEqual((self.metric("stream_end_offset", "big"), self.metric("failed_commits_total")), (stored + 1, 0))
            self.assertEqual(self.api.get("/readyz").status, 200)
            self.assertRegex(broker.log_path.read_text(), "disk is low on space.*big")
            self.assertEqual(self.api.call("PUT", "/v1/streams/big/retention", {"maxAgeS": 1}).status, 200)
            until(lambda: self.api.insert("big", [entry(10)]).status == 200)

    async def test_deletion_works_on_a_full_disk(self):
        async with self.filled_by_another_process() as broker:
            self.assertEqual(self.api.call("DELETE", "/v1/streams/big").status, 202)
            self.assert_recovers()
            self.assertFalse((broker.root / "big").exists())

    async def test_retention_works_on_a_full_disk(self):
        for limit in {"maxBytes": 1}, {"maxAgeS": 1}:
            async with self.filled_by_another_process() as broker:
                time.sleep(1)
                self.assertEqual(self.api.call("PUT", "/v1/streams/big/retention", limit).status, 200)
                until(lambda: len(parquet_files(broker, "big")) <= 1)
                self.assert_recovers()

    async def test_erasure_works_on_a_full_disk(self):
        async with self.filled_by_another_process() as broker:
            before = parquet_files(broker, "small")
            self.assertEqual(self.api.erase("small", where={"user": "ann-secret"}).json["erased"], 1)
            until(lambda: self.api.get("/v1/streams/small/erasures").json["erasures"][0]["purgedAt"])
            self.assertFalse(set(before) & set(parquet_files(broker, "small")))
            self.assertEqual([found["entry"]["user"] for found in self.api.everything("small")], ["bob"])

    async def test_rows_cannot_use_a_released_reserve(self):
        async with self.filled_by_another_process():
            self.assertEqual(self.api.call("PUT", "/v1/streams/small/retention", {"maxBytes": 1 << 30}).status, 200)
            until(lambda: self.metric("disk_reserve_bytes") < 1 << 20 and self.metric("disk_free_bytes") > 4 << 20)
            self.assertEqual(self.api.insert("small", [entry(10)]).status, 503)

    async def test_deletion_works_on_a_full_disk_without_a_broker(self):
        async with self.filled_by_another_process() as broker:
            await broker.stop()
            broker.tool("delete", "big", "--yes")
            self.assertEqual(parquet_files(broker, "big"), [])
            self.assertEqual(parquet_files(broker, ".deleted"), [])

    async def test_retention_can_be_set_on_a_full_disk_without_a_broker(self):
        async with self.filled_by_another_process() as broker:
            broker.kill()
            broker.tool("retain", "big", "--max-bytes", "1", "--yes")
            await broker.start()
            until(lambda: len(parquet_files(broker, "big")) <= 1)

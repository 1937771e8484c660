"""Requests that the object store never answers, or answers slowly."""

import asyncio
import os
import threading
import time

from support import s3
from support.broker import TIMEOUT_S
from support.lake_broker import EAGER, LakeBroker, offsets_of
from support.lake_case import AsyncCase, SharedBucketMixin, s3_env, s3_head
from support.lake_commands import call, command

NEVER_S = 10 * TIMEOUT_S


class BodyFaultProxy(s3.FaultProxy):
    """Records the client port and the range of each request, and can stop in the middle of one Parquet response."""

    def __init__(self, upstream: str):
        super().__init__(upstream)
        self.requests: list[tuple[str, str, int, str | None]] = []
        self.stalls_body = False
        self.stalled_range = None

    def forward(self, request) -> None:
        self.requests.append((request.command, request.path, request.client_address[1], request.headers.get("range")))
        super().forward(request)

    def _answer(self, request, status: int, headers: list, body: bytes) -> None:
        if not (self.stalls_body and request.path.endswith(".parquet") and len(body) > 100):
            return super()._answer(request, status, headers, body)
        self.stalls_body, self.stalled_range = False, request.headers.get("range")
        super()._answer(request, status, headers, body[:50])
        threading.Event().wait(NEVER_S)


class SlowRequestTests(SharedBucketMixin, AsyncCase):
    def setUp(self):
        self.proxy = self.enterContext(BodyFaultProxy(self.store.endpoint))
        self.location = f"s3://tables/{self.bucket_prefix}"

    def broker(self, lake: str = EAGER) -> LakeBroker:
        return self.enterContext(LakeBroker(lake, s3_head(self.proxy.endpoint), f'published = "{self.location}"', s3_env()))

    async def test_commit_whose_answer_never_comes_is_repeated_on_a_new_connection_and_counts_once(self):
        broker = self.broker()
        await broker.publish(0, 1)
        await broker.wait_for_end_offset("published", 2)
        self.proxy.fail("stall", method="PUT", path=r"/t/t/metadata/.*\.metadata\.json$", times=1, seconds=NEVER_S)
        await broker.publish(1, 2)
        await broker.wait_for_end_offset("published", 4)
        (_, _, path), = self.proxy.struck
        attempts = [index for index, request in enumerate(self.proxy.requests) if request[:2] == ("PUT", path)]
        self.assertGreaterEqual(len(attempts), 2)
        earlier_ports = {request[2] for request in self.proxy.requests[:attempts[1]]}
        self.assertNotIn(self.proxy.requests[attempts[1]][2], earlier_ports)
        self.assertEqual(offsets_of(f"{self.location}/t/t", self.store.pyiceberg()), [1, 2, 3])
        self.assertNotIn("not confirmed", broker.log())

    async def test_refused_repetition_does_not_hide_a_write_that_succeeds(self):
        broker = self.broker()
        self.proxy.fail("hold", method="PUT", path="/data/", times=1, holds_repeats=False)
        self.proxy.fail("deny", method="PUT", path="/data/")
        await broker.publish(0, 3)
        async with asyncio.timeout(TIMEOUT_S):
            while len(self.proxy.struck) < 3:
                await asyncio.sleep(0.05)
        self.proxy.heal()
        await broker.wait_for_end_offset("published", 4)
        self.assertNotIn("access denied", broker.log())

    async def test_large_upload_gets_time_for_its_size(self):
        broker = self.broker()
        self.proxy.fail("stall", method="PUT", path="/data/", times=1, seconds=3)
        rows = [{"id": number, "note": os.urandom(100_000).hex()} for number in range(40)]
        broker.stop()
        path = broker.home / "rows.ndjson"
        path.write_text("".join(f'{{"id": {row["id"]}, "note": "{row["note"]}"}}\n' for row in rows))
        started_at = time.monotonic()
        self.assertEqual(command(broker, "ingest", "t", path).returncode, 0)
        self.assertEqual(command(broker, "flush", "t").returncode, 0)
        self.assertGreater(time.monotonic() - started_at, 3)
        (_, _, upload), = self.proxy.struck
        self.assertEqual(self.proxy.seen.count(("PUT", upload)), 1)

    async def test_download_that_stops_is_resumed(self):
        broker = self.broker()
        self.assertEqual(call(broker, "POST", "/v1/streams/t/entries", {"entries": [{"id": 7, "note": "n7"}]}), 200)
        broker.stop()
        self.assertEqual(command(broker, "flush", "t", "--evict").returncode, 0)
        self.proxy.stalls_body = True
        broker.start()
        self.assertEqual(await broker.replay(), [(1, 7)])
        self.assertFalse(self.proxy.stalls_body)
        start = int((self.proxy.stalled_range or "bytes=0-").removeprefix("bytes=").split("-")[0])
        self.assertTrue(any((request[3] or "").startswith(f"bytes={start + 50}-") for request in self.proxy.requests))

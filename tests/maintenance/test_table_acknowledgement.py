"""`acknowledge = "table"`: an insert is acknowledged only after its rows are committed to the Iceberg table."""

import asyncio
import json
import shutil
import subprocess
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor, as_completed

from support.broker import TIMEOUT_S
from support.lake_broker import LakeBroker, offsets_of
from support.lake_case import AsyncCase, s3_env, s3_head
from support.settings import BINARY

WRITERS, TURNS, ROWS = 8, 5, 3
#: Maximum number of inserts per stream that can wait for a table commit.
MAX_WAITING = 96
SCHEMA = {"type": "object", "properties": {"id": {"type": "integer"}}, "required": ["id"]}


class TableAcknowledgementTests(AsyncCase):
    async def test_acknowledged_rows_survive_loss_of_data_root(self):
        from support import s3

        with s3.FaultProxy(s3.shared().endpoint) as proxy:
            # The interval is long enough that no periodic publish runs.
            lake, stream = 'acknowledge = "table", publish_every_s = 3600', 'published = "s3://tables/acknowledged"'
            with LakeBroker(lake, s3_head(proxy.endpoint), stream, s3_env()) as broker:
                proxy.fail("lose", method="PUT", times=3)
                await asyncio.gather(*(asyncio.to_thread(self.write, broker, writer) for writer in range(WRITERS)))
                last = [{"id": 1_000_000, "note": None}]
                proxy.fail("refuse")
                status, answer = await asyncio.to_thread(self.insert, broker, last, "last")
                self.assertEqual((status, answer["error"]["code"]), (503, "unavailable"), answer)
                self.assertIn("not yet published to the table", answer["error"]["message"])
                proxy.heal()
                status, answer = await asyncio.to_thread(self.insert, broker, last, "last")
                self.assertEqual((status, answer["duplicate"]), (200, True), answer)
                found = await asyncio.to_thread(self.restored, broker, "s3://tables/acknowledged")
                want = {writer * 1_000 + iteration * 10 + row for writer in range(WRITERS) for iteration in range(TURNS) for row in range(ROWS)}
                self.assertEqual(sorted(found), sorted(want | {1_000_000}))

    async def test_acknowledgement_waits_for_stream_metadata_in_bucket(self):
        """Startup uploads missing stream metadata in the background, so the insert itself must wait for it."""
        from support import s3

        store = s3.shared()
        with s3.FaultProxy(store.endpoint) as proxy:
            with LakeBroker('acknowledge = "table"', s3_head(proxy.endpoint), 'published = "s3://tables/other"', s3_env()) as broker:
                self.assertEqual(self.insert(broker, [{"id": 7}], "key")[0], 200)
                broker.kill()
                for key in store.keys("tables", "other/t/t.metadata"):
                    store.client().delete_object(Bucket="tables", Key=key)
                proxy.fail("deny", method="PUT", path=r"/t\.metadata", times=3)
                broker.start()
                status, answer = self.insert(broker, [{"id": 7}], "key")
                self.assertEqual((status, answer["duplicate"], len(proxy.struck)), (200, True, 3), answer)
                self.assertEqual(self.restored(broker, "s3://tables/other"), [7])

    async def test_insert_over_pending_limit_is_rejected_and_not_stored(self):
        from support import s3

        with s3.FaultProxy(s3.shared().endpoint) as proxy, ThreadPoolExecutor(MAX_WAITING + 1) as threads:
            with LakeBroker('acknowledge = "table"', s3_head(proxy.endpoint), 'published = "s3://tables/crowded"', s3_env()) as broker:
                proxy.fail("hold", method="PUT")
                inserts = {threads.submit(self.insert, broker, [{"id": number}]): number for number in range(MAX_WAITING + 1)}
                refused = next(as_completed(inserts))
                proxy.heal()
                status, answer = refused.result()
                self.assertEqual(status, 429, answer)
                self.assertIn("waiting for an Iceberg commit", answer["error"]["message"])
                del inserts[refused]
                self.assertEqual([insert.result()[0] for insert in inserts], [200] * MAX_WAITING)
                # The completed inserts have released their slots.
                self.assertEqual(self.insert(broker, [{"id": 1_000}])[0], 200)
                self.assertEqual(sorted(self.ids(broker)), [*inserts.values(), 1_000])

    def restored(self, broker: LakeBroker, published: str) -> list[int]:
        """Deletes the data root, restores the stream from `published` and returns the row ids."""
        broker.kill()
        shutil.rmtree(broker.root)
        command = [BINARY, "restore", "t", "--take-over", "--yes", "--published", published, "--config", broker.config]
        done = subprocess.run(command, env=broker.env, capture_output=True, text=True, timeout=TIMEOUT_S)
        self.assertEqual(done.returncode, 0, done.stderr)
        broker.start()
        return self.ids(broker)

    async def test_unpublished_age_is_zero_after_acknowledgement(self):
        with LakeBroker('acknowledge = "table", publish_every_s = 3600') as broker:
            self.assertEqual(self.insert(broker, [{"id": 1}])[0], 200)
            self.assertEqual(broker.metrics()["streamcast_stream_unpublished_seconds"], 0)

    def write(self, broker: LakeBroker, writer: int):
        for iteration in range(TURNS):
            rows = [{"id": writer * 1_000 + iteration * 10 + row, "note": "x"} for row in range(ROWS)]
            status, answer = self.insert(broker, rows)
            self.assertEqual((status, answer.get("inserted")), (200, ROWS), answer)

    def ids(self, broker: LakeBroker) -> list[int]:
        with urllib.request.urlopen(f"http://127.0.0.1:{broker.port}/v1/streams/t/entries", timeout=TIMEOUT_S) as answer:
            return [entry["entry"]["id"] for entry in json.load(answer)["entries"]]

    def insert(self, broker: LakeBroker, rows: list, key: str | None = None) -> tuple[int, dict]:
        body = {"entries": rows} | ({"idempotencyKey": key} if key else {})
        request = urllib.request.Request(f"http://127.0.0.1:{broker.port}/v1/streams/t/entries", json.dumps(body).encode())
        try:
            with urllib.request.urlopen(request, timeout=TIMEOUT_S) as answer:
                return answer.status, json.load(answer)
        except urllib.error.HTTPError as refusal:
            with refusal:
                return refusal.code, json.load(refusal)

    async def test_stopping_stream_acknowledges_only_published_rows(self):
        with LakeBroker('acknowledge = "table"', stream="\n[registry.profiles.local]\nrevision = \"1\"") as broker:
            declaration = {"schema": SCHEMA, "storage_profile": "local", "initialization": "create_if_absent"}
            await self.control(broker, "", declaration, None)
            published = broker.root / "m/m/published/m"
            for revision in range(1, 7, 2):
                await self.control(broker, "/desired", {"state": "serving"}, revision)
                writers = [await self.partial_insert(broker, number) for number in range(revision * 1_000, revision * 1_000 + 100)]
                stopped = asyncio.create_task(self.control(broker, "/desired", {"state": "stopped"}, revision + 1))
                answers = []
                for reader, writer in writers:
                    writer.write(b"}")
                    answers.append(asyncio.create_task(reader.read()))
                    await asyncio.sleep(0.002)
                given = [json.loads(answer.partition(b"\r\n\r\n")[2]) for answer in await asyncio.gather(*answers) if b" 200 " in answer[:20]]
                await stopped
                stored = await asyncio.to_thread(offsets_of, published)
                self.assertLessEqual({answer["offset"] for answer in given}, set(stored))

    async def partial_insert(self, broker: LakeBroker, number: int):
        """Sends an insert request except for its last byte."""
        body = json.dumps({"entries": [{"id": number}], "returnEntryIds": False}).encode()
        reader, writer = await asyncio.open_connection("127.0.0.1", broker.port)
        self.addCleanup(writer.close)
        head = f"POST /v1/streams/m/entries HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {len(body)}\r\n\r\n"
        writer.write(head.encode() + body[:-1])
        return reader, writer

    async def control(self, broker: LakeBroker, path: str, body: dict, revision: int | None):
        """Submits a control API operation and waits until it succeeds."""
        fields = {"Content-Type": "application/json", "Idempotency-Key": f"{path}{revision}"}
        fields |= {"If-None-Match": "*"} if revision is None else {"If-Match": f'"{revision}"'}
        at = f"http://127.0.0.1:{broker.port}/control/v1"

        def call(address: str, **options) -> dict:
            with urllib.request.urlopen(urllib.request.Request(address, **options), timeout=TIMEOUT_S) as answer:
                return json.load(answer)

        created = await asyncio.to_thread(call, f"{at}/streams/m{path}", data=json.dumps(body).encode(), headers=fields, method="PUT")
        while (await asyncio.to_thread(call, f"{at}/operations/{created['operation_id']}"))["status"] != "succeeded":
            await asyncio.sleep(0.02)

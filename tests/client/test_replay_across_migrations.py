"""Replays and HTTP reads return the rows of finished logs as they were published."""

import json
import shutil
import subprocess
import time
from urllib.parse import quote

import pyarrow
import pytest
import streamcast as sc

from batch_api.batch_api_case import ApiCase
from harness.schemas import schema
from support.batch_api_client import in_thread, until
from support.broker import parsed, with_timeout
from support.lake_broker import LakeBroker
from support.lake_case import AsyncCase, SharedBucketMixin, s3_env, s3_head
from support.settings import BINARY

pytestmark = pytest.mark.extended

ID, TEXT = {"type": "integer"}, {"type": ["string", "null"]}
FIRST, SECOND, THIRD = schema(id=ID, name=TEXT), schema(id=ID, name=TEXT, venue=TEXT), schema(venue=TEXT, id=ID)
ARROW = {"Accept": "application/vnd.apache.arrow.stream"}


def digests(encoding: str) -> dict:
    value = {"type": "string", "contentEncoding": encoding}
    return schema(hash=value, parts={"type": "array", "items": value})


class MigratedStreamTests(ApiCase):
    config = {"maintenance": {"clean_every": 0.2}}

    async def migrate(self, columns: dict) -> None:
        path = self.broker.home / "next.json"
        path.write_text(json.dumps(columns))
        await in_thread(self.broker.tool, "migrate", "t", "--schema", path, "--drop", "venue", "--yes")

    async def frames(self, query: str, count: int) -> list[bytes]:
        peer, _ = await self.broker.attach("t", query)
        found = []
        while len(found) < count:
            found += await with_timeout(peer.take())
        peer.close()
        return found

    async def offsets(self, query: str, count: int) -> list[int]:
        return [frame[0] for frame in parsed(await self.frames(query, count))]

    async def three_logs(self) -> list[bytes]:
        """Publishes two rows to each of three logs, and returns their frames as read before the next migration."""
        self.api.create("t", schema=FIRST)
        self.start = self.api.insert("t", [{"id": 1, "name": "é"}, {"id": 2}]).json["startCursor"]
        frames = await self.frames("?offset=1", 2)
        for first, columns in (3, SECOND), (5, THIRD):
            await self.migrate(columns)
            self.api.insert("t", [{"id": first, "venue": "x"}, {"id": first + 1}])
            frames += await self.frames(f"?offset={first}", 2)
        return frames

    async def test_rows_keep_their_bytes_across_migrations_and_a_revival(self):
        frames = await self.three_logs()
        for command in ("retire", "--yes"), ("revive",):
            await self.offline(*command, "t")
            self.assertEqual(await self.frames("?offset=0", 6), frames)
            self.assertEqual(await self.frames("?offset=2", 5), frames[1:])
            entries = self.api.everything("t", after=self.start, limit=3)
            self.assertEqual([one["entry"] for one in entries], [frame[2] for frame in parsed(frames)])

    async def test_filters_conflation_and_erasures_apply_to_older_rows(self):
        await self.three_logs()
        self.assertEqual(await self.offsets("?offset=0&where=" + quote('{"venue":null}'), 4), [1, 2, 4, 6])
        self.assertEqual([one["offset"] for one in self.api.read("t", where='{"venue":"x"}').json["entries"]], [3, 5])
        self.assertEqual(await self.offsets("?offset=0&conflate=id", 6), [1, 2, 3, 4, 5, 6])
        self.assertEqual(self.api.erase("t", where={"id": [1, 4]}).json["erased"], 2)
        self.assertEqual(await self.offsets("?offset=0", 4), [2, 3, 5, 6])

    async def test_expired_logs_are_not_replayed(self):
        await self.three_logs()
        self.assertEqual(await self.offsets("?offset=0", 6), [1, 2, 3, 4, 5, 6])
        time.sleep(1.1)
        self.api.call("PUT", "/v1/streams/t/retention", {"maxAgeS": 1})
        until(lambda: self.api.get("/v1/streams/t/retention").json["pendingFloor"])
        expired = self.api.read("t", after=self.start)
        self.assertEqual(expired.code, (410, "cursor_expired"))
        self.assertEqual(expired.json["error"]["details"]["earliestOffset"], 5)

    async def test_arrow_has_the_current_columns_or_names_the_first_row_that_fits_them(self):
        await self.three_logs()
        for query in {}, {"limit": 10}:
            table = pyarrow.ipc.open_stream(self.api.get("/v1/streams/t/entries", ARROW, **query).body).read_all()
            self.assertEqual(table.column_names, ["litelink_offset", "venue", "id", "streamcast_ts"])
            self.assertEqual(table["id"].to_pylist(), [1, 2, 3, 4, 5, 6])
            self.assertEqual(table["venue"].to_pylist(), [None, None, "x", None, "x", None])
        await self.migrate(schema(id=ID, size=ID))
        self.api.insert("t", [{"id": 7, "size": 1}])
        for query in {}, {"limit": 10}:
            refused = self.api.get("/v1/streams/t/entries", ARROW, **query)
            self.assertEqual(refused.status, 400)
            rest = self.api.get("/v1/streams/t/entries", ARROW, after=refused.json["error"]["details"]["earliest"], **query)
            self.assertEqual(pyarrow.ipc.open_stream(rest.body).read_all()["id"].to_pylist(), [7])

    async def test_official_client_decodes_binary_values_after_their_encoding_changed(self):
        self.api.create("t", schema=digests("base16"))
        # These hex digits are also valid base64, so a client would not notice the wrong encoding.
        self.api.insert("t", [{"hash": "deadbeef", "parts": ["0102"]}])
        await self.migrate(digests("base64"))
        value = bytes.fromhex("deadbeef")
        async with sc.connect(self.broker.uri("t"), offset=1, where={"hash": "3q2+7w=="}) as subscription:
            self.assertEqual((await with_timeout(subscription.recv()))[2], {"hash": value, "parts": [b"\x01\x02"]})

    async def test_inbox_that_is_behind_continues_across_migrations(self):
        await self.three_logs()
        store = await sc.SqliteStore.open(str(self.broker.home / "inbox.db"))
        # With room for one row, the inbox reconnects at every offset.
        async with sc.inbox(self.broker.uri("t"), subscriber="s", store=store, offset=1, inbox_max_rows=1) as inbox:
            await self.migrate(FIRST)
            self.api.insert("t", [{"id": 7}])
            self.assertEqual([(await with_timeout(inbox.recv()))[2]["id"] for _ in range(7)], [1, 2, 3, 4, 5, 6, 7])
        await store.close()


class BucketHistoryTests(SharedBucketMixin, AsyncCase):
    async def test_finished_log_is_replayed_from_the_bucket_also_after_a_restore(self):
        published = f"s3://tables/{self.bucket_prefix}"
        with LakeBroker(head=s3_head(self.store.endpoint), stream=f'published = "{published}"', env=s3_env()) as broker:

            def run(*args) -> None:
                subprocess.run([BINARY, *args, "--config", broker.config], env=broker.env, check=True, timeout=60)

            await broker.publish(1, 700)
            broker.stop()
            run("retire", "t", "--yes")
            run("revive", "t")
            broker.start()
            await broker.publish(701, 5)
            rows = [(number, number) for number in range(1, 706)]
            self.assertEqual(await broker.replay(), rows)
            broker.stop()
            shutil.rmtree(broker.root)
            run("restore", "t", "--published", published)
            broker.start()
            async with sc.connect(f"ws://127.0.0.1:{broker.port}/t", offset=sc.EARLIEST) as subscription:
                found = [await with_timeout(subscription.recv()) for _ in rows]
            self.assertEqual([(offset, row["id"]) for offset, _, row in found], rows)

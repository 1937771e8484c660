"""Cursors and erasures on a log that was finished by a migration."""

import json
import time

from batch_api.batch_api_case import ApiCase
from support.batch_api_client import until
from support.broker import A, stream

WIDER = A | {"properties": A["properties"] | {"more": {"type": ["string", "null"]}}}


class FinishedLogTests(ApiCase):
    config = {"maintenance": {"clean_every": 0.2, "flush_every": 0.5, "publish_every": 0.2}}

    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.api.create("t", schema=A)
        self.made = self.api.insert("t", [{"id": number, "price": 1} for number in (1, 2)]).json

    async def migrate(self) -> None:
        schema = self.broker.home / "wider.json"
        schema.write_text(json.dumps(WIDER))
        await self.offline("migrate", "t", "--schema", schema)

    def purged(self) -> bool:
        return all(erasure["purgedAt"] for erasure in self.api.get("/v1/streams/t/erasures").json["erasures"])

    async def test_cursor_at_last_row_survives_erasure_and_migration(self):
        self.api.erase("t", where={"id": 1})
        await self.migrate()
        self.api.insert("t", [{"id": 3, "price": 1}])
        self.assertEqual([entry["offset"] for entry in self.api.everything("t", after=self.made["committedCursor"])], [4])
        self.assertEqual([entry["offset"] for entry in self.api.everything("t", after=self.made["startCursor"])], [2, 4])

    async def test_cursor_expired_error_gives_usable_earliest_cursor(self):
        await self.migrate()
        self.api.insert("t", [{"id": 3, "price": 1}])
        self.broker.config["streams"] = [stream("t", WIDER, replay_published=False)]
        await self.offline("flush", "t", "--evict")
        self.api.insert("t", [{"id": 4, "price": 1}])
        earliest = self.api.read("t", after=self.made["startCursor"]).json["error"]["details"]["earliest"]
        self.assertEqual([entry["offset"] for entry in self.api.everything("t", after=earliest)], [4])

    async def test_purge_deletes_temporary_file_left_by_crash(self):
        await self.migrate()
        [sealed] = (self.broker.root / "t/t").rglob("data/sealed/*.parquet")
        left = sealed.parent.with_name("compacted") / ".left.parquet.tmp"
        left.parent.mkdir(exist_ok=True)
        left.write_bytes(sealed.read_bytes())
        self.assertEqual(self.api.erase("t", where={"id": 1}).json["erased"], 1)
        until(lambda: not left.exists())

    async def test_externally_deleted_old_table_does_not_block_purge(self):
        # Disable flushing: a file sealed between the insert and the erasure would be retained for an hour.
        self.broker.config["maintenance"] = self.config["maintenance"] | {"flush_every": 0}
        await self.migrate()
        # Rename atomically: the broker would rewrite the version hint of a partly deleted table.
        (self.broker.root / "t/t/published").rename(self.broker.home / "deleted")
        created = self.api.insert("t", [{"id": 3, "price": 1}]).json
        self.assertEqual(self.api.erase("t", entryIds=[created["entries"][0]["id"]]).json["erased"], 1)
        until(self.purged)

    async def test_erasure_is_not_purged_while_dropped_log_still_exists(self):
        await self.migrate()
        time.sleep(1)
        self.api.call("PUT", "/v1/streams/t/retention", {"maxAgeS": 1})
        until(lambda: self.api.get("/v1/streams/t/retention").json["pendingFloor"])
        self.assertEqual(self.api.erase("t", where={"id": 1}).json["erased"], 0)
        time.sleep(2)
        self.assertFalse(self.purged())

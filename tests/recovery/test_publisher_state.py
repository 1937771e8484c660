"""`restore --published` brings back the validator, marks and receipts that match the rows in the table."""

import json
import shutil
from contextlib import closing

import streamcast

from support.batch_api_client import Api
from support.broker import A, AsyncTestCase, Broker, eventually, row, rows, stream, wait_for_metric
from support.stored import execute, query
from support.table_fixtures import FAST_MAINTENANCE, WIDER, ids, schema_file

MONTH_S = 30 * 86_400

#: Seals only full files of 7 rows, so that the table ends in the middle of a commit.
FULL_FILES_ONLY = FAST_MAINTENANCE | {"flush_every": MONTH_S, "target_seal_rows": 7}


def publishing(maintenance: dict = FAST_MAINTENANCE) -> Broker:
    broker = Broker(stream("r", A, exactly_once=True, replay_published=True), stream("plain", A))
    for declared in broker.config["streams"]:
        declared["published"] = f"file://{broker.home}/tables"
    broker.config["maintenance"] = maintenance
    return broker


def entries(start: int, count: int) -> list[dict]:
    return json.loads(rows(start, count))


def published_end(broker: Broker) -> int:
    return query(broker.root / "lake.db", "SELECT max(published_end) FROM logs WHERE stream = 'r'")[0][0]


async def send(broker: Broker, publisher: str, seq: int, frame: str) -> dict:
    peer, _ = await broker.attach("r", f"?publish&publisher={publisher}")
    with closing(peer):
        peer.send(f"[{seq},{frame}]".encode())
        return json.loads((await peer.take())[0])


async def mark(broker: Broker, publisher: str) -> tuple[int, int | None]:
    peer, greeting = await broker.attach("r", f"?publish&publisher={publisher}")
    peer.close()
    return greeting["publisher"]["last_seq"], greeting["publisher"]["last_offset"]


async def restore(broker: Broker, *options: str) -> None:
    """Loses the data root, restores `r` into a new one and serves only that stream."""
    shutil.rmtree(broker.root)
    broker.root = broker.root.with_name(broker.root.name + "-next")
    broker.tool("restore", "r", "--take-over", "--yes", "--published", f"file://{broker.home}/tables", *options)
    broker.config["streams"] = broker.config["streams"][:1]
    await broker.start()


class RestoredPublisherState(AsyncTestCase):
    async def test_marks_match_a_table_that_ends_inside_a_frame(self):
        frames = [("a", 1, rows(1, 5)), ("b", 1, rows(6, 4)), ("a", 6, rows(10, 8)), ("c", 1, rows(18, 1)), ("b", 5, rows(19, 2))]
        async with publishing(FULL_FILES_ONLY) as broker:
            for frame in frames:
                await send(broker, *frame)
            await eventually(lambda: published_end(broker) == 15, "two files are not published")
            broker.kill()
            # The second restore finds the state that the first owner wrote, with the marks of the lost rows.
            for _ in range(2):
                await restore(broker)
                self.assertEqual([await mark(broker, name) for name in "abc"], [(10, 14), (4, 9), (0, None)])
                broker.kill()
            await broker.start()
            for frame in frames:
                self.assertIn("ok", await send(broker, *frame))
            self.assertEqual(await ids(broker), list(range(1, 21)))

    async def test_receipts_match_the_table(self):
        async with publishing(FULL_FILES_ONLY) as broker:
            inserts = [(entries(start, 4), f"key-{start}") for start in (1, 5, 9)]
            with closing(Api(broker.port)) as api:
                for batch, key in inserts:
                    self.assertEqual(api.insert("r", batch, idempotencyKey=key).code, (200, None))
            # The file is full at 7 rows, but takes the rest of the second insert.
            await eventually(lambda: published_end(broker) == 9, "the first file is not published")
            broker.kill()
            await restore(broker)
            with closing(Api(broker.port)) as api:
                self.assertEqual([api.insert("r", batch, idempotencyKey=key).json["duplicate"] for batch, key in inserts], [True, True, False])
                self.assertEqual(api.insert("r", entries(1, 1), idempotencyKey="key-1").status, 409)
            self.assertEqual(await ids(broker), list(range(1, 13)))

    async def test_everything_returns_after_an_orderly_stop_and_the_outbox_goes_on(self):
        async def through_outbox(numbers: range) -> None:
            store = await streamcast.SqliteStore.open(str(broker.home / "outbox.db"))
            async with streamcast.outbox(broker.uri("r"), publisher="shop", store=store) as outbox:
                for number in numbers:
                    async with store.transaction() as tx:
                        await outbox.send(json.loads(row(number)), tx=tx)
                await outbox.flush()
            await store.close()

        async with publishing({"flush_every": MONTH_S}) as broker:
            await through_outbox(range(1, 4))
            await broker.stop()
            broker.tool("migrate", "r", "--schema", schema_file(broker, WIDER))
            broker.config["streams"][0]["schema"] = WIDER
            await broker.start()
            await broker.publish("plain", rows(1, 1))
            with closing(Api(broker.port)) as api:
                api.call("PATCH", "/v1/streams/r", {"validator": "entry.id > 0"})
                api.insert("r", entries(4, 1), idempotencyKey="insert")
                await through_outbox(range(5, 7))
                # The outbox's last row never reaches the table.
                api.erase("r", where={"id": 6}, idempotencyKey="erasure")
            await broker.stop()
            self.assertEqual([path.parent.name for path in broker.home.glob("tables/*/*.publishers")], ["r"])
            await restore(broker)
            await through_outbox(range(7, 9))
            with closing(Api(broker.port)) as api:
                self.assertEqual(api.insert("r", entries(0, 1)).code, (422, "validation_failed"))
                self.assertTrue(api.insert("r", entries(4, 1), idempotencyKey="insert").json["duplicate"])
                self.assertTrue(api.erase("r", where={"id": 6}, idempotencyKey="erasure").json["duplicate"])
            self.assertEqual(await ids(broker), [1, 2, 3, 4, 5, 7, 8])

    async def test_validator_is_published_without_rows_and_deleted_with_the_stream(self):
        async with publishing() as broker:
            state = broker.home / "tables/r/r.publishers/state.json"
            with closing(Api(broker.port)) as api:
                api.call("PATCH", "/v1/streams/r", {"validator": "entry.id > 0"})
            await eventually(state.exists, "the validator is not published")
            broker.kill()
            await restore(broker)
            broker.config["streams"] = []
            await broker.restart()
            with closing(Api(broker.port)) as api:
                self.assertEqual(api.get("/v1/streams/r").json["validator"], "entry.id > 0")
                self.assertLess(api.call("DELETE", "/v1/streams/r").status, 300)
            await eventually(lambda: not state.parent.exists(), "the state outlives its stream")

    async def test_marks_survive_a_revival_from_the_tables_in_another_data_root(self):
        async with Broker(stream("r", A, exactly_once=True)) as broker:
            await send(broker, "a", 1, rows(1, 2))
            await broker.stop()
            broker.tool("retire", "r", "--yes")
            former, broker.root = broker.root, broker.home / "next"
            broker.tool("restore", "r", "--published", f"file://{former}", "--revive")
            await broker.start()
            self.assertEqual(await send(broker, "a", 1, rows(1, 3)), {"ok": [None, 2, 3], "dup": 2})

    async def test_revived_stream_keeps_its_marks(self):
        for is_revived_first in (False, True):
            async with publishing() as broker:
                await send(broker, "a", 1, rows(1, 2))
                await broker.stop()
                broker.tool("retire", "r", "--yes")
                if is_revived_first:
                    broker.tool("revive", "r")
                await restore(broker, *([] if is_revived_first else ["--revive"]))
                self.assertEqual(await mark(broker, "a"), (2, 2))

    async def test_old_receipts_move_to_segments_until_they_expire(self):
        async with publishing() as broker:
            directory = broker.home / "tables/r/r.publishers"
            await broker.publish("r", rows(1, 2_100))
            await broker.stop()
            execute(broker.root / "journal.db", """WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2100)
                INSERT INTO receipts SELECT id, 1, 'key-' || i, zeroblob(32), i, 1, 0, 1 << 60 FROM n, streams WHERE name = 'r'""")
            broker.tool("flush", "r")
            self.assertEqual(sorted(path.name for path in directory.iterdir()), ["receipts-1025.json", "receipts-2049.json", "state.json"])
            state = json.loads((directory / "state.json").read_text())
            self.assertEqual(len(state["recent"]["receipts"]), 52)
            state["segments"][0]["kept_until_us"] = 1
            (directory / "state.json").write_text(json.dumps(state))
            broker.tool("flush", "r")
            self.assertFalse((directory / "receipts-1025.json").exists())
            await restore(broker)
            self.assertEqual(query(broker.root / "journal.db", "SELECT min(first_offset), count(*) FROM receipts"), [(1_025, 1_076)])

    async def test_mark_history_is_deleted_once_its_rows_are_published(self):
        async with publishing() as broker:
            for seq in range(1, 6):
                await send(broker, "a", seq, row(seq))
            await wait_for_metric(broker, 'published_end_offset{stream="r"}', lambda end: end == 6)
            await send(broker, "a", 6, row(6))
            self.assertEqual(query(broker.root / "journal.db", "SELECT end_offset FROM mark_history"), [(7,)])

"""Logs closed by a migration: retention, erasure after a restore, and pruning by statistics and column bounds."""

import json
import shutil
import sqlite3

from recovery.test_data_loss import flushed
from support.broker import A, AsyncTestCase, Broker, http, rows, stream
from support.disks import copy_root
from support.table_fixtures import WIDER, expire_retention_grace, publishing, schema_file


def columns(**properties: dict) -> dict:
    return {"type": "object", "properties": properties, "required": list(properties)}


def table(directory):
    from pyiceberg.table import StaticTable

    version = (directory / "metadata/version-hint.text").read_text()
    return StaticTable.from_metadata(f"{directory}/metadata/{version}.metadata.json")


async def in_files(broker: Broker, *frames: str) -> None:
    """Publishes each frame to `r` and flushes it to its own Parquet file. Leaves the broker stopped."""
    for frame in frames:
        await broker.publish("r", frame)
        await flushed(broker)
        await broker.start()
    await broker.stop()


async def snapshot(broker: Broker, *filters: tuple, **as_of: int) -> list[int]:
    import streamcast

    async with await streamcast.Stream.snapshot(f"file://{broker.root}/r/r.metadata.json", **as_of) as taken:
        return (await taken.scan(filters=filters).read_all())["litelink_offset"].to_pylist()


class ClosedLogs(AsyncTestCase):
    async def test_retention_removes_a_prefix_of_a_closed_log(self):
        async with publishing() as broker:
            await in_files(broker, rows(1, 2))
            # Move the last timestamp a day ahead. Timestamps never decrease, so later rows are a day newer.
            with sqlite3.connect(broker.root / "journal.db") as journal:
                journal.execute("UPDATE streams SET last_ts_us = last_ts_us + 86400e6")
            journal.close()
            await broker.start()
            await in_files(broker, rows(3, 2))
            broker.tool("migrate", "r", "--schema", schema_file(broker, WIDER))
            broker.tool("retain", "r", "--max-age", "1ms", "--yes")
            self.assertIn("rows below offset 3 are expired", broker.tool("maintain", "r"))
            self.assertEqual(await snapshot(broker), [3, 4])
            expire_retention_grace(broker.root)
            self.assertIn("files below offset 3 would be deleted", broker.tool("retain", "r", "--dry-run"))
            broker.tool("maintain", "r")
            self.assertEqual(await snapshot(broker), [3, 4])
            self.assertEqual(table(broker.home / "tables/r/r").scan().to_arrow()["id"].to_pylist(), [3, 4])

    async def test_rows_are_erased_from_a_closed_log_after_a_restore(self):
        async with publishing() as broker:
            await in_files(broker, rows(1, 3))
            broker.tool("migrate", "r", "--schema", schema_file(broker, WIDER))
            broker.root = broker.home / "new"
            broker.tool("restore", "r", "--published", f"file://{broker.home}/tables")
            broker.config["streams"] = []
            await broker.start()
            self.assertIn('"erased":1', (await http(broker.port, "POST", "/v1/streams/r/erasures", body=b'{"where":{"id":2}}')).text)
            await broker.stop()
            broker.tool("maintain", "r")
            self.assertEqual(table(broker.home / "tables/r/r").scan().to_arrow()["id"].to_pylist(), [1, 3])
            self.assertEqual(await snapshot(broker), [1, 3])

    async def test_rows_are_erased_after_a_restore_from_a_backup_older_than_a_purge(self):
        async def erase(number: int) -> None:
            await broker.start()
            answer = await http(broker.port, "POST", "/v1/streams/r/erasures", body=b'{"where":{"id":%d}}' % number)
            self.assertIn('"erased":1', answer.text)
            await broker.stop()
            broker.tool("maintain", "r")

        async with Broker(stream("r", A)) as broker:
            await in_files(broker, rows(1, 5))
            broker.tool("migrate", "r", "--schema", schema_file(broker, WIDER))
            broker.config["streams"] = []
            await broker.start()
            await in_files(broker, rows(6, 1))
            copy_root(broker.root, broker.home / "backup")
            await erase(2)
            old, broker.root = broker.root, broker.home / "new"
            shutil.rmtree(old / "r/r.metadata")
            (broker.home / "backup/r/r.metadata").rename(old / "r/r.metadata")
            broker.tool("restore", "r", "--take-over", "--yes", "--published", f"file://{old}")
            self.assertEqual(await snapshot(broker), [1, 3, 4, 5, 6])
            await erase(4)
            self.assertEqual(table(old / "r/r/published/r").scan().to_arrow()["id"].to_pylist(), [1, 3, 5])

    async def test_snapshot_as_of_a_time_inside_a_closed_log_has_the_rows_up_to_then(self):
        async with Broker(stream("r", A)) as broker:
            for first in 1, 3, 5:
                await broker.publish("r", rows(first, 2))
            stamps = [stamp for _, stamp, _ in await broker.log_of("r")]
            # The broker has never started with rows in this log.
            await broker.stop()
            broker.tool("migrate", "r", "--schema", schema_file(broker, WIDER))
            self.assertEqual([await snapshot(broker, as_of_ts=stamps[at]) for at in (0, 2)], [[1, 2], [1, 2, 3, 4]])

    async def test_int32_and_float_statistics_survive_the_next_migration(self):
        import pyarrow.parquet

        narrow = {"i": {"type": "integer", "format": "int32"}, "f": {"type": "number", "format": "float"}}
        async with Broker(stream("r", columns(**narrow))) as broker:
            await in_files(broker, '{"i":0,"f":-0.0}', '{"i":-2147483648,"f":0.5}', '{"i":2147483647,"f":-1.5}')
            for more in "a", "b":
                broker.tool("migrate", "r", "--schema", schema_file(broker, columns(**narrow, **{more: {"type": "string"}})), "--drop", "a")
            first = pyarrow.parquet.read_table(broker.root / "r/r.manifest.parquet").to_pylist()[0]
            self.assertEqual([first[name][end] for name in "if" for end in ("min", "max")], [-(2**31), 2**31 - 1, -1.5, 0.5])
            self.assertEqual([await snapshot(broker, term) for term in (("i", "<", 0), ("f", "<=", -1.5))], [[2], [3]])


class ColumnBounds(AsyncTestCase):
    async def test_truncated_bounds_do_not_prune_files_with_long_values(self):
        from pyiceberg.expressions import EqualTo

        texts = ["a" + "€" * 40, "\U0010ffff" * 17, "\ud7ff" * 40, "\b\f" * 40]
        blobs = [b"a" + b"\xff" * 70, b"\xff" * 17, b"\x7f" * 17, bytes(70)]
        async with Broker(stream("r", columns(s={"type": "string"}, b={"type": "string", "contentEncoding": "base16"}))) as broker:
            await in_files(broker, *(json.dumps({"s": text, "b": blob.hex()}) for text, blob in zip(texts, blobs)))
            published = table(broker.root / "r/r/published/r")
            for name, values in ("s", texts), ("b", blobs):
                for value in values:
                    self.assertEqual(published.scan(EqualTo(name, value)).to_arrow()[name].to_pylist(), [value])

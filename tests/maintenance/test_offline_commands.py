"""Offline commands on a data root: `show`, `maintain`, `retain`, `restore`, `ingest` and `keys`."""

import asyncio
import json
import os
import pty
import sqlite3
import subprocess
import time
import unittest
from contextlib import closing
from pathlib import Path

import pyarrow as pa
import streamcast
from pyiceberg.table import StaticTable

from support.batch_api_client import Api
from support.broker import TIMEOUT_S
from support.lake_broker import LakeBroker
from support.lake_commands import command
from support.settings import BINARY


def call(*arguments: str | Path, fine: int = 0) -> str:
    done = subprocess.run([BINARY, *map(str, arguments)], capture_output=True, text=True, timeout=120)
    assert done.returncode == fine, f"{arguments}: {done.returncode}, {done.stderr}"
    return done.stdout


def restore_three_rows(broker: LakeBroker) -> None:
    asyncio.run(broker.publish(0, 3))
    broker.stop()
    for database in broker.root.glob("*.db*"):
        database.unlink()
    call("restore", "t", "--take-over", "--yes", "--published", broker.root.as_uri(), "--config", broker.config)
    broker.start()


async def ends(uri: str, offset: int = 4) -> tuple:
    async with streamcast.connect(uri, offset=offset) as subscription:
        return subscription.info.end_offset, subscription.info.replay


def on_a_terminal(*arguments: str | Path) -> str:
    """Runs a command with stderr on a pseudo-terminal and returns what it wrote there."""
    ours, theirs = pty.openpty()
    process = subprocess.Popen([BINARY, *map(str, arguments)], stdout=subprocess.DEVNULL, stderr=theirs)
    os.close(theirs)
    written = b""
    try:
        while chunk := os.read(ours, 4096):
            written += chunk
    except OSError:
        pass  # the other end is closed
    os.close(ours)
    assert process.wait(60) == 0, written
    return written.decode()


def below(root: Path) -> dict[str, int]:
    """Returns the sizes of all stream files. Skips the top-level databases, which change whenever they are opened."""
    return {str(path): path.stat().st_size for path in root.glob("*/**/*") if path.is_file() and path.name != ".lock"}


class OfflineCommandTests(unittest.TestCase):
    def test_maintain_show_and_retain_work_on_stopped_data_root(self):
        """With `maintain = false` the broker publishes nothing; the `maintain` command does, unless it is a dry run."""
        with LakeBroker("maintain = false, target_seal_rows = 500, compact_min_files = 2") as broker:
            asyncio.run(broker.publish(0, 2_000))
            broker.stop()
            root = broker.root
            show = lambda: json.loads(call("show", "t", "--root", root, "--json"))  # noqa: E731
            self.assertEqual((show()["unsealed_rows"], show()["unpublished_rows"]), (2_000, 2_000))
            self.assertEqual(broker.published(), [])
            before = below(root)
            call("maintain", "--root", root, "--dry-run")
            self.assertEqual(below(root), before)
            self.assertEqual(show()["unsealed_rows"], 2_000)
            call("maintain", "--config", broker.config)
            self.assertEqual(broker.published(), list(range(1, 2_001)))
            self.assertEqual((show()["unsealed_rows"], show()["unpublished_rows"]), (0, 0))
            self.assertLess(show()["logs"][0]["files"]["files"], 4)
            sizes = [task.file.file_size_in_bytes for task in StaticTable.from_metadata(str(broker.table())).scan().plan_files()]
            self.assertEqual([show()["logs"][0]["files"][key] for key in ("files", "bytes")], [len(sizes), sum(sizes)])
            text = call("show", "t", "--root", root)
            for part in ("next offset 2001", "log t", f"2000 rows, {sum(sizes)} bytes", "published to 2001", "columns id, note"):
                self.assertIn(part, text)
            self.assertIn("offsets 1 to 2000", call("streams", "--root", root))
            # Retention: first a dry run, then real changes. Every row is older than a millisecond by now.
            before = below(root)
            self.assertIn("2001", call("retain", "t", "--max-age", "1ms", "--dry-run", "--root", root))
            self.assertEqual((below(root), show()["retention_us"]), (before, None))
            call("retain", "t", "--max-age", "30d", "--yes", "--root", root)
            self.assertEqual(show()["retention_us"], 30 * 86_400 * 1_000_000)
            call("retain", "t", "--max-age", "none", "--root", root)
            self.assertIsNone(show()["retention_us"])
            call("retain", "t", "--max-age", "1ms", "--yes", "--root", root)
            call("maintain", "--root", root)
            self.assertIn("rows below offset 2001 have already expired", on_a_terminal("retain", "t", "--max-age", "none", "--root", root))

    def test_single_maintain_run_completes_all_due_work(self):
        with LakeBroker("maintain = false") as broker:
            asyncio.run(broker.publish(0, 10))
            broker.stop()
            maintain = lambda *more: call("maintain", "--root", broker.root, *more)  # noqa: E731
            call("retain", "t", "--max-age", "1ms", "--yes", "--root", broker.root)
            self.assertIn("rows below offset 11 are expired", maintain())
            broker.start()
            asyncio.run(broker.publish(10, 5))
            broker.stop()
            hint = broker.root / "t/t.metadata/version-hint.text"
            path = hint.with_name(hint.read_text().strip())
            metadata = json.loads(path.read_text())
            ahead = metadata["pending"] | {"at": metadata["pending"]["at"] + 10**12}
            path.write_text(json.dumps(metadata | {"pending": ahead, "retention": None}))
            self.assertIn("a clock that ran ahead", command(broker, "maintain").stderr)
            metadata["pending"]["at"] -= 2 * 3600 * 10**6
            path.write_text(json.dumps(metadata))
            for number in range(2_500):
                left = broker.table() / f"metadata/left-{number}.avro"
                left.touch()
                os.utime(left, (0, 0))
            self.assertRegex(maintain("--dry-run"), "(?s)since then would be expired.*more orphan files would be deleted")
            output = maintain()
            for part in ("files below offset 11 are deleted", "rows below offset 16 are expired", "2500 orphan files are deleted"):
                self.assertIn(part, output)

    def test_stream_retired_right_after_restore_ends_at_last_row(self):
        async def latest(uri: str, metadata: Path) -> int:
            opening = streamcast.Stream.snapshot(metadata.as_uri(), as_of_offset=streamcast.LATEST, broker=uri)
            async with await asyncio.wait_for(opening, TIMEOUT_S) as snapshot:
                return snapshot.end_offset

        with LakeBroker() as broker:
            uri = f"ws://127.0.0.1:{broker.port}/t"
            restore_three_rows(broker)
            self.assertEqual(asyncio.run(ends(uri)), (4 + 2**40, (4, 4 + 2**40)))
            broker.stop()
            call("retire", "t", "--yes", "--config", broker.config)
            broker.start()
            self.assertEqual(asyncio.run(ends(uri)), (4, (4, 4)))
            self.assertEqual(asyncio.run(latest(uri, broker.root / "t/t.metadata.json")), 4)

    def test_replay_ends_before_restore_gap_if_later_rows_are_erased(self):
        with LakeBroker() as broker:
            restore_three_rows(broker)
            asyncio.run(broker.publish(3, 1))
            with closing(Api(broker.port)) as api:
                self.assertEqual(api.erase("t", where={"id": 3}).status, 200)
            self.assertEqual(asyncio.run(ends(f"ws://127.0.0.1:{broker.port}/t", 3)), (4, (3, 4)))

    def test_catch_up_below_retention_floor_fails_with_retention_error(self):
        async def caught_up(offset: int) -> list[int]:
            uri = f"ws://127.0.0.1:{broker.port}/t"
            async with asyncio.timeout(TIMEOUT_S), streamcast.connect(uri, offset=offset, catch_up=True) as rows:
                await broker.publish(6, 1)
                return [(await rows.recv())[0] for _ in range(4)]

        with LakeBroker() as broker:
            asyncio.run(broker.publish(0, 3))
            broker.stop()
            for args in ("retain", "t", "--max-age", "1ms", "--yes"), ("maintain",), ("retain", "t", "--max-age", "30d", "--yes"):
                call(*args, "--config", broker.config)
            broker.config.write_text(broker.config.read_text().replace('"unbounded"', "1"))
            broker.start()
            asyncio.run(broker.publish(3, 3))
            asyncio.run(broker.wait_for_end_offset("published", 7))
            with self.assertRaisesRegex(streamcast.CatchUpUnavailable, "starts at 4: it keeps rows for its retention"):
                asyncio.run(caught_up(2))
            self.assertEqual(asyncio.run(caught_up(streamcast.EARLIEST)), [4, 5, 6, 7])
            self.assertEqual(broker.published()[0], 1, "the table must keep the expired rows during the one-hour grace period")

    def test_maintain_dry_run_lists_files_due_for_deletion(self):
        with LakeBroker("maintain = false") as broker:
            broker.stop()
            maintain = lambda *more: call("maintain", "--root", broker.root, *more)  # noqa: E731
            self.assertEqual(maintain("--dry-run"), "nothing would be deleted\n")
            due, read = broker.root / "t/due.parquet", broker.root / "t/read.parquet"
            with closing(sqlite3.connect(broker.root / "lake.db")) as catalog, catalog:
                for path, in_s in (due, -1), (read, 500):
                    path.touch()
                    catalog.execute("INSERT INTO trash VALUES (?, 1, ?)", (path.as_uri(), int((time.time() + in_s) * 1e6)))
            self.assertEqual(maintain("--dry-run"), f"{due.as_uri()} is unreferenced and would be deleted\n")
            self.assertTrue(due.exists())
            maintain()
            self.assertEqual((due.exists(), read.exists()), (False, True))

    def test_ingest_shows_progress_only_on_terminal(self):
        """On a terminal the progress line is redrawn in place; otherwise stderr stays empty."""
        with LakeBroker() as broker:
            broker.stop()
            rows = broker.home / "rows.ndjson"
            rows.write_text("".join(f'{{"id":{each},"note":"n{each}"}}\n' for each in range(300_000)))
            line = on_a_terminal("ingest", "t", rows, "--root", broker.root)
            self.assertIn("rows", line)
            self.assertIn("\r", line)
            plain = subprocess.run([BINARY, "ingest", "t", rows, "--again", "--root", broker.root], capture_output=True, text=True, timeout=60)
            self.assertEqual((plain.returncode, plain.stderr), (0, ""))
            self.assertIn("300000 rows loaded", plain.stdout)
            self.assertEqual(len(broker.published()), 600_000)

    def test_keys_password_rejects_unusable_passwords(self):
        refused = {"p" * 1_025: "exceeds 1024 bytes", "secret\t": "control character", "sck_a_b": "form of an API key", "\ufeff\n": "no password"}
        for password, reason in refused.items():
            done = subprocess.run([BINARY, "keys", "password"], input=password, capture_output=True, text=True, timeout=60)
            self.assertEqual((done.returncode, done.stdout), (2, ""))
            self.assertIn(reason, done.stderr)

    def test_ingest_failure_names_invalid_row_and_loads_nothing(self):
        with LakeBroker() as broker:
            broker.stop()
            good, bad = broker.home / "good.ndjson", broker.home / "bad.ndjson"
            good.write_text('{"id":0}\n{"id":1}\n')
            bad.write_text('{"id":2}\n{"id":"x"}\n{"id":4}\n')
            command = [BINARY, "ingest", "t", good, bad, "--root", broker.root]
            done = subprocess.run(command, capture_output=True, text=True, timeout=60)
            self.assertEqual(done.returncode, 4, done.stderr)
            for part in ("nothing was loaded", f"row 2 of {bad}", 'column "id" is not a number'):
                self.assertIn(part, done.stderr)
            bad.write_text(bad.read_text().replace('"x"', "3"))
            call("ingest", "t", good, bad, "--skip-rows", "1", "--root", broker.root)
            self.assertEqual(broker.published(), list(range(1, 5)))
            # From level 20 on, the zstd window is as large as this buffer.
            rows, packed = pa.table({"id": range(900), "note": ["n" * 10_000] * 900}), broker.home / "packed.arrow"
            with pa.ipc.new_file(packed, rows.schema, options=pa.ipc.IpcWriteOptions(compression=pa.Codec("zstd", 20))) as file:
                file.write_table(rows)
            self.assertIn("900 rows loaded", call("ingest", "t", packed, "--root", broker.root))

    def test_failed_ingest_keeps_none_of_its_finished_files(self):
        # A file holds at least one row group, and those of a sorted stream are small.
        with LakeBroker("target_compact_bytes = 1024", stream='sort_by = ["id"]') as broker:
            broker.stop()
            files = [broker.home / f"{name}.arrow" for name in "abc"]

            def write(position: int, ids: list) -> None:
                rows = pa.table({"id": ids, "note": [os.urandom(8).hex().ljust(20_000) for _ in ids]})
                with pa.ipc.new_file(files[position], rows.schema) as file:
                    file.write_table(rows)

            for position, ids in enumerate([[0, 1], [*range(2, 999), None], [1_000]]):
                write(position, ids)
            output = command(broker, "ingest", "t", *files)
            self.assertEqual(output.returncode, 4, output.stderr)
            self.assertIn(f"row 998 of {files[1]}", output.stderr)
            self.assertEqual(list(broker.root.glob("**/ingested/*")), [])
            write(1, list(range(2, 1_000)))
            call("ingest", "t", *files, "--config", broker.config)
            rows = StaticTable.from_metadata(str(broker.table())).scan(selected_fields=("litelink_offset", "id")).to_arrow()
            self.assertEqual(sorted(zip(*rows.to_pydict().values())), [(each + 1, each) for each in range(1_001)])

    def test_ingest_skips_rows_across_more_files_than_descriptor_limit(self):
        with LakeBroker() as broker:
            broker.stop()
            files = [broker.home / f"{number}.csv" for number in range(300)]
            for number, file in enumerate(files):
                file.write_text(f"id,note\n{2 * number},n{2 * number}\n{2 * number + 1},n{2 * number + 1}\n")
            call("ingest", "t", *files, broker.home / "missing.csv", "--root", broker.root, fine=4)
            command = [BINARY, "ingest", "t", *files, "--skip-rows", "5", "--root", broker.root, "--quiet"]
            subprocess.run(["sh", "-c", 'ulimit -n 128 && exec "$@"', "sh", *command], check=True, timeout=120)
            broker.start()
            self.assertEqual([each for _, each in asyncio.run(broker.replay())], list(range(5, 600)))

"""A stream with thousands of columns is sealed, compacted and replayed in bounded memory, and DuckDB can read its files."""

import asyncio
import json
import re
from pathlib import Path

import duckdb
import websockets

from support.broker import TIMEOUT_S
from support.lake_broker import LakeBroker, until
from support.lake_case import AsyncCase

COLUMNS, ROWS = 3_000, 16
LAKE = "target_seal_rows = 2, seal_every_s = 0.05, publish_every_s = 0.1, compact_every_s = 0.1, compact_min_files = 4"


class WideSchemaTests(AsyncCase):
    async def test_memory_stays_bounded_with_thousands_of_columns(self):
        schema = {"properties": {f"c{at}": {"type": ["integer", "null"]} for at in range(COLUMNS)}}
        sent = [{f"c{at}": at * ROWS + row for at in range(COLUMNS)} for row in range(ROWS)]
        with LakeBroker(LAKE, f"[[stream]]\nname = 'w'\nschema = '{json.dumps(schema)}'") as broker:
            uri = f"ws://127.0.0.1:{broker.port}/w"
            async with websockets.connect(f"{uri}?publish") as socket:
                await socket.recv()
                for row in sent:
                    await socket.send(json.dumps(row))
                    self.assertIn("ok", json.loads(await socket.recv()))

            def has_moved() -> bool:
                figures = broker.metrics("w")
                return figures["streamcast_stream_sealed_rows_total"] == ROWS and figures["streamcast_stream_merged_files_total"] > 0

            # This takes seconds of CPU time at low priority, hence the longer timeout.
            await asyncio.to_thread(until, has_moved, "rows are not sealed and merged", 4 * TIMEOUT_S)
            async with websockets.connect(f"{uri}?offset=0") as socket:
                await socket.recv()
                self.assertEqual([json.loads(await asyncio.wait_for(socket.recv(), TIMEOUT_S))[2] for _ in sent], sent)
            peak_kib = int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{broker.process.pid}/status").read_text())[1])
            self.assertLess(peak_kib, 400 << 10)
            broker.kill()
            # The compaction inputs still exist, so rows may appear twice.
            files = [str(path) for path in (broker.root / "w").rglob("*.parquet")]
            found = duckdb.execute("SELECT * EXCLUDE (litelink_offset, streamcast_ts) FROM read_parquet(?)", [files]).fetchall()
            self.assertTrue(set(found) == {tuple(row.values()) for row in sent}, "DuckDB returned different rows")

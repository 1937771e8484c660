"""`streamcast-uring demo`, read by DuckDB and by the official client's snapshots."""

import asyncio
import csv
import json
import os
import re
import subprocess
import tempfile
import threading
import time
import unittest
import urllib.request
from decimal import Decimal
from types import SimpleNamespace

import websockets
from streamcast import Stream

from support import conda, postgres
from support import table_readers as readers
from support.settings import BINARY

SECONDS = float(os.environ.get("DEMO_SECONDS", "25"))
# The demo's `flush_every`, and the additional table lag that is allowed, in seconds.
FLUSH_S, SLACK_S = 10, 20


def say(text: str) -> None:
    print(f"  {text}", flush=True)


async def counted(view) -> list:
    """Returns the row count, last offset and newest timestamp of a snapshot."""
    table = await view.sql("SELECT count(*) AS n, max(litelink_offset) AS last, max(streamcast_ts) AS newest FROM log").read_all()
    return list(table.to_pylist()[0].values())


class DemoCommand(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        folder = tempfile.TemporaryDirectory(prefix="demo-")
        cls.addClassCleanup(folder.cleanup)
        command = [BINARY, "demo", "--root", f"{folder.name}/root", "--listen", "127.0.0.1:0", "--rate", "500", "--seed", "7"]
        cls.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        cls.addClassCleanup(cls.process.wait)
        cls.addClassCleanup(cls.process.kill)
        cls.began, cls.banner = time.monotonic(), ""
        for line in cls.process.stdout:
            cls.banner += line
            if "Press Ctrl-C to stop" in line:
                break
        found = re.search(r"Console\s+http://(\S+?)/", cls.banner)
        assert found, f"the demo did not start: {cls.banner}"
        cls.address = found[1]
        threading.Thread(target=cls.process.stdout.read, daemon=True).start()
        cls.db = readers.connect()
        cls.addClassCleanup(cls.db.close)

    def end_offset(self) -> int:
        with urllib.request.urlopen(f"http://{self.address}/stats", timeout=60) as answer:
            return next(entry["end_offset"] for entry in json.loads(answer.read())["streams"] if entry["name"] == "trades")

    def in_table(self):
        """Returns the row count, first and last offset, and newest timestamp of the table named in the banner."""
        table = re.search(r"iceberg_scan\('([^']+)'\)", self.banner)[1]
        return self.db.execute(
            f"SELECT count(*), min(litelink_offset), max(litelink_offset), max(streamcast_ts) FROM iceberg_scan('{table}')"
        ).fetchone()

    def test_1_table_has_contiguous_offsets_and_bounded_lag(self):
        polls = 0
        while (ran := time.monotonic() - self.began) < SECONDS or polls < 2:
            self.assertLess(ran, SECONDS + 120, "the table was not created")
            time.sleep(min(10, max(1, SECONDS / 6)))
            frontier = self.end_offset()
            try:
                rows, first, last, newest_us = self.in_table()
            except Exception as error:  # there is no table before the first flush
                self.assertLess(time.monotonic() - self.began, FLUSH_S + SLACK_S, error)
                continue
            if not rows:
                continue
            polls += 1
            trails_s = time.time() - newest_us / 1e6
            say(f"{time.monotonic() - self.began:5.0f} s  next offset {frontier:8,}  DuckDB counts {rows:8,}  offsets {first:,} to {last:,}  trails {trails_s:4.1f} s")
            self.assertEqual((first, rows), (1, last), "the row count does not match the offset range")
            self.assertLessEqual(last, self.end_offset() - 1)
            self.assertLess(trails_s, FLUSH_S + SLACK_S)

    def test_2_banner_duckdb_snippet_works(self):
        script = re.search(r"pip install duckdb\n(.*?)\nEND", self.banner, re.S)[1]
        self.assertIn("INSTALL iceberg; LOAD iceberg; ", script)
        # The Iceberg extension is preinstalled in the test environment, so skip its download.
        shown = []
        names = {"duckdb": SimpleNamespace(sql=lambda text: self.db.sql(text).fetchall()), "print": shown.append}
        exec(script.replace("INSTALL iceberg; LOAD iceberg; ", "").replace("import duckdb\n", ""), names)  # noqa: S102
        (rows, last), = shown[0]
        self.assertEqual(rows, last)

    def test_2_banner_query_counts_trades_up_to_now(self):
        command = re.search(r'^\S+ query .*?minute"$', self.banner, re.M | re.S)[0]
        output = subprocess.run(f"{command} --format ndjson", shell=True, stdout=subprocess.PIPE, check=True, timeout=60).stdout
        bars = [json.loads(line) for line in output.splitlines()]
        self.assertTrue(bars)
        for bar in bars:
            low, high, *ends = (Decimal(bar[name]) for name in ("low", "high", "open", "close"))
            self.assertTrue(low <= min(ends) <= max(ends) <= high, bar)

    def test_2_banner_psql_command_joins_trades_with_quotes(self):
        command = re.search(r'^psql .*?"$(?<!-c ")', self.banner, re.M | re.S)[0]
        programs = conda.programs("postgresql", postgres.VERSION)
        output = subprocess.run(f"{programs}/{command} --csv", shell=True, stdout=subprocess.PIPE, check=True, timeout=60, text=True).stdout
        rows = list(csv.DictReader(output.splitlines()))
        self.assertEqual(len(rows), 5)
        for row in rows:
            # The newest trades may be committed before their own quotes.
            self.assertTrue(float(row["bid"]) * 0.98 <= float(row["price"]) <= float(row["ask"]) * 1.02, row)

    def test_2_banner_subscribe_snippets_work(self):
        line = re.search(r"^.* subscribe .*$", self.banner, re.M)[0]
        offset, _, row = json.loads(subprocess.run(f"{line} --limit 1", shell=True, stdout=subprocess.PIPE, check=True, timeout=60).stdout)
        self.assertIn(row["symbol"], ("BTC-USD", "ETH-USD"))

        class StopSnippet(Exception):
            pass

        def until_that_row(*shown):
            if shown[0] >= offset:
                raise StopSnippet(*shown)

        with self.assertRaises(StopSnippet) as ended:
            exec(re.search(r"pip install streamcast\S*\n(.*?)\nEND", self.banner, re.S)[1], {"print": until_that_row})  # noqa: S102
        self.assertEqual(ended.exception.args, (offset, row))

    def test_3_official_client_reads_the_published_snapshot(self):
        asyncio.run(self.official())

    async def official(self):
        broker = f"ws://{self.address}/trades"
        async with websockets.connect(broker) as socket:
            metadata = json.loads(await socket.recv())["metadata"]
        async with await Stream.snapshot(metadata) as snapshot:
            rows, last, _ = await counted(snapshot)
            self.assertEqual(rows, last)
            say(f"snapshot, published    {rows:8,} rows")

    def test_4_sigterm_exits_with_zero(self):
        self.process.terminate()
        self.assertEqual(self.process.wait(60), 0)

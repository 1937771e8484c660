"""Browser tests of the SQL page, and of the live tail's time range, projection and latest values."""

import json
import time
from datetime import datetime, timezone
from urllib.parse import quote

from playwright.sync_api import expect

from console.broker import Broker
from console.browser import Page
from console.demo import Demo
from support.settings import BINARY

SCHEMA = {"type": "object", "required": ["at", "symbol", "price", "id"], "properties": {
    "at": {"type": "string", "format": "date-time"}, "symbol": {"type": "string"},
    "price": {"type": "string", "format": "decimal(10,2)"}, "id": {"type": "integer"}}}
CONFIG = f"[[stream]]\nname = 'ticks'\nkey = ['symbol']\nschema = '{json.dumps(SCHEMA)}'\n"
BIG = 2**53 + 1
# Counts the canvas's pixels that have the colour of a CSS custom property.
PIXELS = """(name) => {
  const canvas = document.querySelector("#sql-plot canvas");
  const copy = new OffscreenCanvas(canvas.width, canvas.height).getContext("2d");
  copy.drawImage(canvas, 0, 0);
  const { data } = copy.getImageData(0, 0, canvas.width, canvas.height);
  const color = getComputedStyle(document.documentElement).getPropertyValue(name).match(/\\w\\w/g).map((pair) => parseInt(pair, 16));
  let count = 0;
  for (let at = 0; at < data.length; at += 4) count += color.every((value, channel) => Math.abs(data[at + channel] - value) < 4);
  return count;
}"""


def ticks(minute: int, **prices) -> list:
    return [{"at": f"2026-01-01T09:{minute:02}:00Z", "symbol": symbol, "price": price, "id": BIG} for symbol, price in prices.items()]


class Sql(Page):
    @classmethod
    def setUpClass(cls):
        cls.broker = Broker(BINARY, CONFIG)
        cls.broker.start()
        cls.addClassCleanup(cls.broker.folder.cleanup)
        cls.addClassCleanup(cls.broker.kill)
        cls.address = cls.broker.address
        cls.broker.insert("ticks", ticks(0, RARE="1.00", AB="9.50", CD="20.00"))
        time.sleep(0.01)
        cls.between = datetime.now(timezone.utc).isoformat()
        cls.broker.insert("ticks", ticks(1, AB="10.25", CD="19.00") + ticks(2, AB="11.00", CD="21.00"))
        cls.open_browser()

    def run_query(self, page, sql):
        page.locator("#sql-text").fill(sql)
        page.locator("#sql-text").press("Control+Enter")

    def test_result_is_exact_and_has_an_address(self):
        with self.page("/sql") as page:
            self.run_query(page, "SELECT symbol, max(price) AS top, max(id) AS id FROM ticks GROUP BY symbol ORDER BY symbol")
            for _ in range(2):
                expect(page.locator("#sql-table th")).to_have_text(["symbol", "top", "id"])
                expect(page.locator("#sql-table tbody tr").first.locator("td")).to_have_text(["AB", "11.00", str(BIG)])
                expect(page.locator("#sql-status")).to_contain_text("3 rows")
                self.assertGreater(page.evaluate(PIXELS, "--s1"), 1000, "one bar per symbol")
                page.reload()

    def test_text_column_splits_the_chart_into_lines(self):
        sql = "SELECT at, symbol, price FROM ticks WHERE symbol <> 'RARE' ORDER BY at, symbol"
        for width, scheme in ((1440, "light"), (390, "dark")):
            with self.page(f"/sql?q={quote(sql)}", width=width, scheme=scheme) as page:
                expect(page.locator("#sql-legend")).to_have_text("2026-01-01T09:02:00.000ZAB 11CD 21")
                self.assertGreater(min(page.evaluate(PIXELS, color) for color in ("--s1", "--s2")), 50)
                self.assert_readable(page)
                self.screenshot(page, f"sql-lines-{scheme}")

    def test_error_replaces_the_result(self):
        with self.page("/sql?stream=ticks", allowed=[400]) as page:
            expect(page.locator("#sql-table th").first).to_have_text("time")
            self.run_query(page, "SELECT missing FROM ticks")
            expect(page.locator("#sql-status")).to_contain_text("missing")
            expect(page.locator("#sql-result")).to_be_hidden()
            expect(page.locator("#sql-chart")).to_be_hidden()

    def test_oversized_result_and_cancellation(self):
        many = "FROM " + ", ".join(f"ticks t{number}" for number in range(14))
        with self.page("/sql", strict=False) as page:
            self.run_query(page, "SELECT repeat('x', 1000) || value AS text FROM range(100000000)")
            expect(page.locator("#sql-status")).to_contain_text("too large")
            self.run_query(page, f"SELECT sum(t0.price + t13.price) {many}")
            page.locator("#sql-cancel").click()
            expect(page.locator("#sql-status")).to_have_text("Cancelled.")
            self.run_query(page, "SELECT count(*) FROM ticks")
            expect(page.locator("#sql-table td")).to_have_text(["7"])

    def test_demo_shows_a_price_chart_that_follows_the_trades(self):
        demo = Demo(BINARY)
        self.addCleanup(demo.folder.cleanup)
        demo.start()
        self.addCleanup(demo.kill)
        self.address = demo.address
        with self.page("/streams/trades/tail") as page:
            self.rows(page)
            self.go(page, "/sql?stream=trades&refresh")
            expect(page.locator("#sql-series")).to_have_value("candles")
            page.wait_for_function("() => document.querySelectorAll('#sql-table tbody tr').length >= 4")
            self.assertGreater(page.evaluate(PIXELS, "--good") + page.evaluate(PIXELS, "--bad"), 50)
            self.screenshot(page, "sql-candles")

    def test_tail_by_key_time_range_and_columns(self):
        with self.page("/streams/ticks/tail") as page:
            offsets = page.locator("#tail-table tbody td:first-child")
            page.locator("#tail-from").select_option("latest")
            expect(offsets).to_have_text(["7", "6", "1"])
            page.locator("#tail-from").select_option("since")
            page.locator("#tail-since").fill(self.between)
            page.locator("#tail-until").fill("now")
            page.locator("#tail-columns").fill("price")
            self.filter(page, "price>=10.25 price<21 symbol^=A")
            expect(page.locator("#tail-status")).to_contain_text("Complete: 2 rows")
            expect(offsets).to_have_text(["6", "4"])
            expect(page.locator("#tail-table th")).to_have_text(["offset", "committed", "price"])

    def test_history_starts_at_a_time(self):
        with self.page("/streams/ticks/history") as page:
            expect(page.locator("#browse-status")).to_contain_text("offsets 1 to 7")
            page.locator("#browse-offset").fill(self.between)
            page.locator("#browse-go").click()
            expect(page.locator("#browse-status")).to_contain_text("offsets 4 to 7")

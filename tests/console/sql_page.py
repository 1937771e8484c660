"""A broker with a few ticks, and helpers for the tests of the SQL page."""

import json
import time
from datetime import UTC, datetime
from urllib.parse import quote

from playwright.sync_api import expect

from console.broker import Broker
from console.browser import WAIT_MS, Page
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


def query_route(sql: str) -> str:
    return f"/sql?q={quote(sql)}"


class HeldQueries:
    """Holds back the page's queries that contain `marker`, until the test answers them."""

    def __init__(self, page, marker: str):
        self.page = page
        self.routes = []
        page.route("**/v1/query", lambda route: self.routes.append(route) if marker in route.request.post_data else route.fallback())

    def next(self):
        """Waits for a query and returns its route."""
        for _ in range(WAIT_MS // 50):
            if self.routes:
                return self.routes.pop(0)
            self.page.wait_for_timeout(50)
        raise AssertionError("timed out waiting for a query")


class SqlPage(Page):
    @classmethod
    def setUpClass(cls):
        cls.broker = Broker(BINARY, CONFIG)
        cls.broker.start()
        cls.addClassCleanup(cls.broker.folder.cleanup)
        cls.addClassCleanup(cls.broker.kill)
        cls.address = cls.broker.address
        cls.broker.insert("ticks", ticks(0, RARE="1.00", AB="9.50", CD="20.00"))
        time.sleep(0.01)
        cls.between = datetime.now(UTC).isoformat()
        cls.broker.insert("ticks", ticks(1, AB="10.25", CD="19.00") + ticks(2, AB="11.00", CD="21.00"))
        cls.open_browser()

    def run_query(self, page, sql):
        page.locator("#sql-text").fill(sql)
        page.locator("#sql-text").press("Control+Enter")

    def show_result(self, page, sql):
        """Runs a query and waits for its result."""
        self.run_query(page, sql)
        expect(page.locator("#sql-status")).to_have_attribute("data-tone", "good")

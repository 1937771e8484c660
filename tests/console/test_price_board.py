"""examples/price_board.html and the page of the browser guide, opened as files, against the demo."""

import json
import re
import subprocess
import time
from datetime import datetime
from pathlib import Path

from playwright.sync_api import expect

from console.browser import WAIT_MS, Page
from console.demo import Demo
from support.settings import BINARY, REPOSITORY

BOARD = (REPOSITORY / "examples/price_board.html").as_uri()
#: The seconds of the closed candles of the first symbol, BTC-USD.
CLOSED = """[...document.querySelectorAll("article:first-child path:not(.forming)")].map((candle) => Number(candle.dataset.second))"""


def bar_seconds(demo: Demo, query: str, count: int) -> list[float]:
    command = [BINARY, "subscribe", f"ws://{demo.address}/bars_1s?{query}", "--where", '{"symbol":"BTC-USD"}', "--rows", "--limit", str(count)]
    lines = subprocess.run(command, check=True, capture_output=True, timeout=60).stdout.splitlines()
    return [datetime.fromisoformat(json.loads(line)["time"]).timestamp() for line in lines]


class PriceBoard(Page):
    @classmethod
    def setUpClass(cls):
        cls.open_browser()

    def stopped_demo(self) -> Demo:
        """Returns a demo that has an address, is not running, and gets a new data root at each start."""
        demo = Demo(BINARY, keeps_root=False)
        self.addCleanup(demo.folder.cleanup)
        demo.start()
        self.addCleanup(demo.kill)
        demo.stop()
        return demo

    def test_waits_for_the_broker_and_follows_a_new_stream(self):
        demo = self.stopped_demo()
        page = self.browser.new_page()
        self.addCleanup(page.close)
        page.set_default_timeout(WAIT_MS)
        page.goto(f"{BOARD}?url=ws://{demo.address}/")
        expect(page.locator("#status")).to_have_text(f"cannot reach {demo.address}, retrying")
        for _ in range(2):
            started = time.time()
            demo.start()
            expect(page.locator("#status")).to_have_text("live")
            page.wait_for_function(f"{CLOSED}.some((second) => second > {started})")
            expect(page.locator("article")).to_have_count(8)
            demo.stop()
            expect(page.locator("#status")).to_contain_text("reconnecting")

    def test_guide_page_waits_for_the_broker_and_follows_a_new_stream(self):
        demo = self.stopped_demo()
        html = re.search(r"```html file=prices.html\n(.*?)```", (REPOSITORY / "docs/guides/browser.md").read_text(), re.DOTALL)[1]
        path = Path(demo.folder.name) / "prices.html"
        path.write_text(html.replace("127.0.0.1:8765", demo.address))
        page = self.browser.new_page()
        self.addCleanup(page.close)
        page.goto(path.as_uri())
        prices = page.locator("#prices")
        expect(prices).to_contain_text("retrying")
        for _ in range(2):
            page.evaluate("prices.textContent = ''")
            demo.start()
            expect(prices).to_contain_text("BTC-USD")
            demo.stop()

    def test_shows_the_views_and_resumes_across_a_restart(self):
        demo = Demo(BINARY)
        self.addCleanup(demo.folder.cleanup)
        demo.start()
        self.addCleanup(demo.kill)
        address = demo.address
        page = self.browser.new_page(viewport={"width": 1200, "height": 700})
        self.addCleanup(page.close)
        page.set_default_timeout(WAIT_MS)
        page.goto(f"{BOARD}?url=ws://{address}/")
        expect(page.locator("article")).to_have_count(8)
        expect(page.locator("path.forming").first).to_be_attached()
        page.wait_for_function(f"{CLOSED}.length > 0")
        expect(page.locator("article").first.locator(".book")).to_have_text(re.compile(r"bid [\d,.]+ask [\d,.]+"))
        bid, ask = (float(text.replace(",", "")) for text in page.locator("article").first.locator(".bid, .ask").all_text_contents())
        self.assertLessEqual(bid, ask)

        demo.kill()
        expect(page.locator("#status")).to_contain_text("reconnecting")
        # Close bars on a port that the page does not know, so that only a replay can deliver them.
        demo.address = None
        demo.start()
        missed = bar_seconds(demo, "since=now", 1)[0]
        demo.stop()
        demo.address = address
        demo.start()
        page.wait_for_function(f"{CLOSED}.some((second) => second > {missed})")
        expect(page.locator("#status")).to_have_text("live")
        self.screenshot(page, "price-board")
        shown = page.evaluate(CLOSED)
        stored = bar_seconds(demo, "offset=0&until=now", 1000)
        self.assertEqual(shown, sorted({second for second in stored if shown[0] <= second <= shown[-1]}))

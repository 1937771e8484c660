"""examples/price_board.html and the page of the browser guide, opened as files, against the demo."""

import json
import re
import subprocess
from pathlib import Path

from playwright.sync_api import expect

from console.browser import WAIT_MS, Page
from console.demo import Demo
from support.settings import BINARY, REPOSITORY

COUNTERS = "['count', 'offset'].map((id) => Number(document.getElementById(id).textContent))"


def read_trades(demo: Demo, query: str, count: int) -> list:
    command = [BINARY, "subscribe", f"ws://{demo.address}/trades?{query}", "--limit", str(count)]
    return [json.loads(line) for line in subprocess.run(command, check=True, capture_output=True, timeout=60).stdout.splitlines()]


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
        page.goto(f"{(REPOSITORY / 'examples/price_board.html').as_uri()}?url=ws://{demo.address}/trades")
        expect(page.locator("#status")).to_have_text(f"cannot reach {demo.address}, retrying")
        for _ in range(2):
            count = page.evaluate(COUNTERS)[0]
            demo.start()
            expect(page.locator("#status")).to_have_text("live")
            page.wait_for_function(f"{COUNTERS}[0] > {count + 50}")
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

    def test_resumes_across_a_restart_without_a_gap(self):
        demo = Demo(BINARY)
        self.addCleanup(demo.folder.cleanup)
        demo.start()
        self.addCleanup(demo.kill)
        address = demo.address
        page = self.browser.new_page(viewport={"width": 1200, "height": 560})
        page.set_default_timeout(WAIT_MS)
        page.goto(f"{(REPOSITORY / 'examples/price_board.html').as_uri()}?url=ws://{address}/trades")
        expect(page.locator("article")).to_have_count(8)
        page.wait_for_function(f"{COUNTERS}[0] > 0")
        count, offset = page.evaluate(COUNTERS)
        skipped_at_start = offset - count

        for stop in (demo.kill, demo.stop):
            stop()
            expect(page.locator("#status")).to_contain_text("reconnecting")
            # Add trades on a port that the page does not know, so that only a replay can deliver them.
            demo.address = None
            demo.start()
            target = page.evaluate(COUNTERS)[1] + 200
            read_trades(demo, "last=1", 200)
            demo.stop()
            demo.address = address
            demo.start()
            page.wait_for_function(f"{COUNTERS}[1] > {target + 200}")
            expect(page.locator("#status")).to_have_text("live")
            # Offsets are consecutive, so a gap or a duplicate would change this difference.
            count, offset = page.evaluate(COUNTERS)
            self.assertEqual(offset - count, skipped_at_start)
        self.screenshot(page, "price-board")

        offset, shown = page.evaluate(f"""[{COUNTERS}[1], [...document.querySelectorAll("article")].map((card) =>
          [card.querySelector("h2").textContent, Number(card.querySelector(".price").textContent.replaceAll(",", ""))])]""")
        frames = read_trades(demo, "offset=1", offset)
        self.assertEqual(dict(shown), {row["symbol"]: float(row["price"]) for _, _, row in frames})

"""examples/price_board.html, opened as a file, against the demo."""

import json
import subprocess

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
        self.assertEqual(dict(shown), {row["symbol"]: row["price"] for _, _, row in frames})

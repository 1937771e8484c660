"""Browser tests of the console's overview, live tail and accessibility."""

import json
import os
import re
import time
import unittest

import pytest
from playwright.sync_api import expect

from console.browser import WAIT_MS, Page, SampleProxy
from console.demo import Demo
from support.settings import BINARY

pytestmark = pytest.mark.extended

#: HOST:PORT of a running demo for the overview tests. By default they start their own.
ADDRESS = os.environ.get("CONSOLE_ADDRESS")
TAIL = "/streams/trades/tail"
#: Every page, with text that it shows once it has loaded.
PAGES = {
    "/": "trades", "/streams": "5 streams", "/create": "3 columns", "/streams/trades": "file://", TAIL: "-USD",
    "/streams/trades/history": "-USD", "/streams/trades/connections": "publisher", "/streams/trades/snippets": "wscat",
    "/streams/trades/settings": "Remove it there first", "/streams/bars_1s": "date_bin", "/create-view": "Lateness",
    "/sql": "quotes", "/connections": "publisher",
    "/access": "Authentication is disabled",
}

FOCUSED = """() => {
  const node = document.activeElement;
  if (!node || node === document.body) return "end";
  return node.id || node.getAttribute("aria-label") || node.getAttribute("aria-labelledby") || node.textContent.trim();
}"""


class Console(Page):
    @classmethod
    def setUpClass(cls):
        cls.demo = None
        cls.address = ADDRESS
        if not cls.address:
            cls.demo = Demo(BINARY)
            cls.demo.start()
            cls.addClassCleanup(cls.demo.folder.cleanup)
            cls.addClassCleanup(cls.demo.kill)
            cls.address = cls.demo.address
        cls.open_browser()

    # Overview

    def test_streams_are_listed_with_their_rates(self):
        with self.page() as page:
            expect(page.locator("#busiest-table a")).to_have_count(5)
            expect(page.locator("#busiest-table a").first).to_have_text(re.compile("^(trades|quotes)$"))
            expect(page.locator("#shards-table tbody tr").first).to_be_visible()
            expect(page.locator("#drops-table")).to_contain_text("too slow (4429)")
            page.get_by_role("link", name="All streams").click()
            expect(page.locator("#streams-table a")).to_have_text(["bars_1s", "host", "quotes", "top_of_book", "trades"])
            trades = page.locator("#streams-table tr", has_text="trades")
            for column in ("Rows/s", "Next offset", "Publishers"):
                expect(trades.locator(f'[data-label="{column}"]')).to_have_text(re.compile("^[1-9]"))

    def test_summary_tiles_update(self):
        with self.page() as page:
            value = page.locator("[data-tile=rows] .value")
            expect(value).to_have_text(re.compile("^[1-9]"))
            expect(value).not_to_have_text(value.text_content())
            expect(page.locator("[data-tile=commit] .value")).to_have_text(re.compile(r"^[\d.]+ ?(µs|ms)$"))

    def test_metrics_keep_updating_after_the_clock_steps_back(self):
        samples = SampleProxy()
        samples.ahead_s = 1_000 * 86_400
        with self.page(prepare=samples.watch) as page:
            up, years = page.locator("#process-stats dd").first, re.compile(r"^\d{4} d")
            expect(up).to_have_text(years)
            samples.ahead_s = 0
            expect(up).not_to_have_text(years)

    def test_charts_update_and_support_keyboard_navigation(self):
        with self.page() as page:
            page.evaluate("window.subscriber = new WebSocket(`ws://${location.host}/host`)")
            charts = page.locator(".chart canvas")
            expect(charts).to_have_count(6)
            page.wait_for_function("() => document.querySelector('.chart .legend').textContent.includes('trades')")
            before = [chart.evaluate("node => node.toDataURL()") for chart in charts.all()]
            page.wait_for_function(
                "before => [...document.querySelectorAll('.chart canvas')].every((node, at) => node.toDataURL() !== before[at])",
                arg=before, polling=500,
            )
            color_count = charts.first.evaluate("""node => {
              const data = node.getContext("2d").getImageData(0, 0, node.width, node.height).data;
              const colors = new Set();
              for (let at = 0; at < data.length; at += 4) if (data[at + 3]) colors.add(data.slice(at, at + 3).join());
              return colors.size;
            }""")
            self.assertGreater(color_count, 10, "colours in the first chart")
            charts.first.focus()
            page.keyboard.press("ArrowLeft")
            page.keyboard.press("ArrowLeft")
            expect(page.locator(".chart .legend .time").first).to_have_text(re.compile(r"^\d\d:\d\d:\d\d UTC"))
            expect(page.locator("#announcer")).to_have_text(re.compile(r"^Rows.*trades \d"))
            page.keyboard.press("Escape")
            expect(page.locator(".chart .legend .time")).to_have_count(0)
            page.locator(".chart .u-over").first.hover()
            expect(page.locator(".chart .legend .time")).to_have_count(1)
            page.mouse.move(0, 0)
            expect(page.locator(".chart .legend .time")).to_have_count(0)
            expect(charts.nth(2)).to_have_attribute("aria-label", re.compile(r"Commit latency.*p99 [\d.]+ (µs|ms)"))
            expect(charts.nth(4)).to_have_attribute("aria-label", re.compile(r"^Subscribers.*connected [1-9]"))
            expect(charts.nth(5)).to_have_attribute("aria-label", re.compile(r"^Lag.*shard 0 \d"))

    def test_charts_load_sample_history_on_open(self):
        def prepare(page):
            deadline = time.monotonic() + WAIT_MS / 1_000
            # At least three, because the page discards the broker's first sample.
            while len(samples := page.request.get(f"http://{self.address}/console/history").json()) < 3:
                self.assertLess(time.monotonic(), deadline, "the history stayed empty")
                time.sleep(0.2)
            self.assertEqual([s["at"] for s in samples], sorted(s["at"] for s in samples))
            # A stream that appears only in the history response.
            samples[-2]["streams"] = [{**samples[-1]["streams"][0], "name": "historical"}]
            page.route("**/console/history", lambda route: route.fulfill(json=samples))

        with self.page(prepare=prepare) as page:
            expect(page.locator(".chart .legend").first).to_contain_text("historical")

    # Live tail

    def test_the_tail_shows_rows_newest_first(self):
        with self.page(TAIL) as page:
            found = self.rows(page, 60)
            self.assertEqual(list(found[0]), ["offset", "committed", "time", "symbol", "venue", "price", "amount", "side"])
            offsets = [int(row["offset"]) for row in found]
            self.assertEqual(offsets, list(range(offsets[0], offsets[0] - len(offsets), -1)), "offsets are not consecutive and descending")
            # New rows are prepended and the oldest are evicted.
            page.locator("#tail-rows").scroll_into_view_if_needed()
            page.wait_for_function("last => Number(document.querySelector('#tail-table tbody td').textContent) > last", arg=offsets[0] + 400)
            offsets = [int(row["offset"]) for row in self.rows(page)]
            self.assertEqual(offsets, list(range(offsets[0], offsets[0] - 200, -1)))
            expect(page.locator("#tail-status")).to_have_text("Subscribed")

    def test_tail_follows_the_stream_in_the_address(self):
        with self.page("/streams/host/tail") as page:
            self.assertIsInstance(json.loads(self.rows(page)[0]["busy_per_core"]), list)
            self.go(page, TAIL)
            expect(page.locator("#tail-table thead")).to_contain_text("symbol")
            expect(page.locator("#publish-row")).to_have_value(re.compile("symbol"))

    def test_details_show_columns_and_the_table_location(self):
        with self.page("/streams/trades", permissions=["clipboard-read", "clipboard-write"]) as page:
            expect(page.locator('#columns-table [data-label="Name"]')).to_have_text(["time", "symbol", "venue", "price", "amount", "side"])
            expect(page.locator('#columns-table [data-label="Type"]')).to_have_text(["date-time", "string", "string", "decimal(12,5)", "decimal(14,4)", "int32"])
            expect(page.locator("#columns-aside")).to_have_text("key: symbol · sorted by time")
            expect(page.locator("#stream-tags .tag")).to_have_text(["active", "exactly once", "configuration file"])
            page.get_by_role("button", name="Copy: Location of trades").click()
            expect(page.locator("#announcer")).to_contain_text("copied")
            self.assertRegex(page.evaluate("navigator.clipboard.readText()"), r"^file:///.*/trades/published/trades$")

    def test_tail_shows_only_rows_matching_the_filter(self):
        with self.page(TAIL) as page:
            self.rows(page, 20)
            for text, expected in [
                ("symbol=BTC-USD", {"BTC-USD"}),
                ('{"symbol":["ETH-USD","SOL-USD"],"side":1}', {"ETH-USD", "SOL-USD"}),
                ('symbol="ETH-USD"|SOL-USD|"no such|one"', {"ETH-USD", "SOL-USD"}),
                ("symbol=EUR-USD|USD-JPY side=-1", {"EUR-USD", "USD-JPY"}),
            ]:
                self.filter(page, text)
                expect(page.locator("#tail-status")).to_contain_text("where {")
                found = self.rows(page, 3)
                self.assertLessEqual({row["symbol"] for row in found}, expected)
                if "side" in text:
                    self.assertEqual({row["side"] for row in found}, {"-1"} if "-1" in text else {"1"})

    def test_invalid_tail_filters_show_an_error(self):
        with self.page(TAIL) as page:
            self.rows(page, 5)
            status, field = page.locator("#tail-status"), page.locator("#tail-where")
            for text, expected in [
                ('{"symbol":', "invalid JSON"),
                ("symbol", "expected column=value"),
                ("side=1 side=-1", "appears twice"),
                ("nowhere=1", "4400"),
                ('{"symbol":{"a":1}}', "4400"),
            ]:
                self.filter(page, text)
                expect(status).to_contain_text(expected)
                expect(status).to_have_attribute("data-tone", "bad")
                expect(field).to_have_attribute("aria-invalid", "true")
            self.filter(page, "")
            expect(status).to_have_text("Subscribed")
            expect(field).not_to_have_attribute("aria-invalid", "true")
            self.rows(page, 5)

    def test_pause_freezes_the_tail_and_resume_catches_up(self):
        with self.page(TAIL) as page:
            self.rows(page, 20)
            page.locator("#tail-pause").click()
            held = self.rows(page)
            page.wait_for_timeout(1_500)
            self.assertEqual(self.rows(page), held)
            expect(page.locator("#tail-rate")).to_contain_text("received while paused")
            page.locator("#tail-pause").click()
            page.wait_for_function("last => Number(document.querySelector('#tail-table tbody td').textContent) > last", arg=int(held[0]["offset"]))

    def test_tail_replays_from_the_earliest_offset(self):
        with self.page("/streams/host/tail") as page:
            self.rows(page)
            page.locator("#tail-pause").click()
            page.locator("#tail-from").select_option("earliest")
            page.wait_for_function("""() => {
              const cells = document.querySelectorAll("#tail-table tbody tr td:first-child");
              return cells.length && (cells.length >= 200 || cells[cells.length - 1].textContent === "1");
            }""")

    # Usability and accessibility

    def test_snippets_are_copied_to_the_clipboard(self):
        with self.page("/streams/trades/snippets", permissions=["clipboard-read", "clipboard-write"]) as page:
            for label, expected in [
                ("wscat", f"wscat -c 'ws://{self.address}/trades"),
                ("Command line", f"streamcast-uring subscribe 'ws://{self.address}/trades' --offset earliest"),
                ("Python", f'uri = "ws://{self.address}/trades"'),
                ("Statistics", f"curl 'http://{self.address}/stats'"),
                ("Publish a row", "streamcast-uring publish"),
            ]:
                button = page.get_by_role("button", name=f"Copy: {label}")
                # The "Copied" label is transient, so record it with an observer.
                button.evaluate("""node => {
                  window.labels = [];
                  new MutationObserver(() => window.labels.push(node.textContent)).observe(node, { childList: true, characterData: true, subtree: true });
                }""")
                button.click()
                page.wait_for_function("() => window.labels.includes('Copied')")
                self.assertIn(expected, page.evaluate("navigator.clipboard.readText()"))

    def test_tab_order_and_skip_link(self):
        with self.page(TAIL) as page:
            self.rows(page, 5)
            order = []
            for _ in range(62):
                page.keyboard.press("Tab")
                order.append(page.evaluate(FOCUSED))
                if len(order) > 3 and order[-1] in ("end", order[0]):
                    break
            wanted = ["skip", "Overview", "Streams", "SQL", "Connections", "Access", "Details", "Live tail", "History", "Connections", "Snippets",
                      "Settings", "tail-from", "tail-where", "Apply", "tail-pause", "tail-rows", "publish-row", "publish-button"]
            at = 0
            for step in wanted:
                ahead = [index for index in range(at, len(order)) if order[index].startswith(step)]
                self.assertTrue(ahead, f"{step} is not reached after {order[:at]} in {order}")
                at = ahead[0] + 1
            page.reload()
            # The skip link's target is hidden until the page is live.
            expect(page.locator("#connection")).to_have_text("live", timeout=WAIT_MS)
            # The browser may drop key presses until its first paint.
            deadline = time.monotonic() + WAIT_MS / 1_000
            while page.evaluate(FOCUSED) == "end" and time.monotonic() < deadline:
                page.keyboard.press("Tab")
                page.wait_for_timeout(100)
            self.assertEqual(page.evaluate(FOCUSED), wanted[0])
            page.keyboard.press("Enter")
            expect(page.locator("#stream-name")).to_be_focused()
            self.assertTrue(page.url.endswith(TAIL), page.url)

    def test_every_page_is_readable_in_both_themes_and_at_every_width(self):
        backgrounds = set()
        for scheme, widths in (("light", (1_440, 390, 600)), ("dark", (390, 360, 1_000, 2_000))):
            # Disable animations, so that contrast is not measured mid-transition.
            with self.page(scheme=scheme, reduced_motion="reduce") as page:
                backgrounds.add(page.evaluate("getComputedStyle(document.body).backgroundColor"))
                for route, text in PAGES.items():
                    self.go(page, route)
                    expect(page.locator("main")).to_contain_text(text, use_inner_text=True)
                    for width in widths:
                        page.set_viewport_size({"width": width, "height": 844})
                        self.assert_readable(page)
                        for link in page.locator("#menu a, #stream-tabs a:visible").all():
                            box = link.bounding_box()
                            self.assertLessEqual(box["x"] + box["width"], width, route)
                        self.screenshot(page, f"{scheme}-{width}{route.replace('/', '-')}")
        self.assertEqual(len(backgrounds), 2)

    # Load and failures

    def test_large_replay_does_not_block_rendering(self):
        with self.page(TAIL) as page:
            longest = self.max_frame_interval(page)
            if longest >= 5_000:
                longest = self.max_frame_interval(page)
            self.assertLess(longest, 5_000, "ms between animation frames")
            self.rows(page, 100)

    def max_frame_interval(self, page):
        """Returns the longest interval between animation frames during a full replay, in ms. The caller retries once to rule out a host stall."""
        page.reload()
        expect(page.locator("#connection")).to_have_text("live")
        # The tail renders less often while off screen.
        page.locator("#tail-rows").scroll_into_view_if_needed()
        page.locator("#tail-from").select_option("earliest")
        return page.evaluate("""() => new Promise((done) => {
              let last = performance.now(), longest = 0;
              const step = (now) => { longest = Math.max(longest, now - last); last = now; left -= 1; left ? requestAnimationFrame(step) : done(longest); };
              let left = 90;
              requestAnimationFrame(step);
            })""")

    def test_tail_resumes_without_gaps_after_a_broker_crash(self):
        if not self.demo:
            self.skipTest("cannot stop an external broker")
        # Record offsets from the socket: the table holds only 200 rows, so a gap would scroll out of it.
        sent = []

        def record(socket):
            # The metric samples on the same socket have no offsets.
            socket.on("framereceived", lambda frame: re.match(r"\[\d", frame) and sent.append(json.loads(frame)[0]))

        with self.page(TAIL, strict=False, prepare=lambda page: page.on("websocket", record)) as page:
            self.rows(page, 50)
            self.demo.kill()
            expect(page.locator("#connection")).to_have_attribute("data-state", "lost")
            expect(page.locator("#tail-status")).to_contain_text("reconnecting")
            time.sleep(0.5)
            before = sent[-1]
            self.demo.start()
            expect(page.locator("#connection")).to_have_text("live", timeout=60_000)
            page.wait_for_function("last => Number(document.querySelector('#tail-table tbody td').textContent) > last + 50", arg=before, timeout=60_000)
            offsets = [int(row["offset"]) for row in self.rows(page, 50)]
            self.assertEqual(offsets, list(range(offsets[0], offsets[0] - len(offsets), -1)))
            self.assertEqual([(one, other) for one, other in zip(sent, sent[1:]) if other != one + 1], [])


class DemoShutdown(unittest.TestCase):
    def test_demo_exits_cleanly_on_sigterm(self):
        if ADDRESS:
            self.skipTest("cannot stop an external broker")
        demo = Demo(BINARY, rate=50)
        demo.start()
        self.assertEqual(demo.stop(), 0)
        demo.folder.cleanup()

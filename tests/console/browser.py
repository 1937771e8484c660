"""Chromium setup and page fixtures shared by the console tests."""

import json
import os
import re
import shutil
import unittest
from contextlib import contextmanager
from pathlib import Path

from playwright.sync_api import expect, sync_playwright

from console.broker import Broker
from support.settings import BINARY

#: A directory in which the tests save screenshots.
SCREENSHOTS = Path(os.environ["CONSOLE_SCREENSHOTS"]) if "CONSOLE_SCREENSHOTS" in os.environ else None
CHROMIUM = os.environ.get("CHROMIUM") or shutil.which("chromium-headless-shell") or shutil.which("chromium")
FLAGS = [
    "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
    "--disable-component-update", "--disable-sync", "--disable-dev-shm-usage",
]
WAIT_MS = 60_000
expect.set_options(timeout=WAIT_MS)
# Returns [WCAG contrast ratio, text, foreground, background] for every visible element that has its own text.
CONTRASTS = """() => {
  const parse = (text) => {
    const n = text.match(/[\\d.]+/g).map(Number);
    if (text.startsWith("color(srgb")) n.splice(0, 3, ...n.slice(0, 3).map((v) => v * 255));
    return n.length < 4 ? [...n, 1] : n;
  };
  const over = (top, under) => top.slice(0, 3).map((v, i) => v * top[3] + under[i] * (1 - top[3]));
  const luminance = (rgb) => rgb.map((v) => v / 255).map((v) => v <= 0.04045 ? v / 12.92 : ((v + 0.055) / 1.055) ** 2.4)
    .reduce((sum, v, i) => sum + v * [0.2126, 0.7152, 0.0722][i], 0);
  const background = (node) => {
    const layers = [];
    for (let at = node; at; at = at.parentElement) layers.push(parse(getComputedStyle(at).backgroundColor));
    return layers.reverse().reduce((under, layer) => over(layer, under), [255, 255, 255]);
  };
  const found = [];
  for (const node of document.querySelectorAll("body *")) {
    const own = [...node.childNodes].some((child) => child.nodeType === 3 && child.textContent.trim());
    if (!own || !node.getClientRects().length || node.closest(".fresh, .skip, .visually-hidden, option, noscript")) continue;
    const behind = background(node), front = over(parse(getComputedStyle(node).color), behind);
    const [high, low] = [luminance(front), luminance(behind)].sort((a, b) => b - a);
    found.push([(high + 0.05) / (low + 0.05), node.textContent.trim().slice(0, 30), front.join(), behind.join()]);
  }
  return found;
}"""


class SampleProxy:
    """Intercepts the page's shared WebSocket to modify metric samples, or to drop them while `paused`."""

    paused = False
    #: Stream to omit from samples, simulating one that is not among the busiest.
    omit = None
    #: Seconds added to each sample's timestamp.
    ahead_s = 0
    #: Number of samples forwarded to the page.
    forwarded = 0

    def watch(self, page):
        page.route_web_socket(re.compile("multiplex"), self.on_connect)

    def on_connect(self, socket):
        def forward(message: str):
            if not message.startswith("[") or "shards" not in json.loads(message)[2]:
                socket.send(message)
            elif not self.paused:
                socket.send(self.rewrite(message))

        socket.connect_to_server().on_message(forward)

    def wait_for_next(self, page):
        """Blocks until the next sample has been forwarded."""
        before = self.forwarded
        for _ in range(WAIT_MS // 100):
            page.wait_for_timeout(100)
            if self.forwarded > before:
                return
        raise AssertionError("timed out waiting for a sample")

    def rewrite(self, message: str) -> str:
        self.forwarded += 1
        frame = json.loads(message)
        frame[2]["at"] += self.ahead_s
        frame[2]["streams"] = [stream for stream in frame[2]["streams"] if stream["name"] != self.omit]
        return json.dumps(frame)


class Page(unittest.TestCase):
    """Base class: one browser per test class, one page per test, for the broker at `address`."""

    @classmethod
    def open_browser(cls):
        driver = sync_playwright().start()
        cls.addClassCleanup(driver.stop)
        cls.browser = driver.chromium.launch(executable_path=CHROMIUM, args=FLAGS)
        cls.addClassCleanup(cls.browser.close)

    @contextmanager
    def page(self, route="/", *, width=1440, height=900, scheme="light", strict=True, prepare=None, allowed=(), **context):
        """Opens the console at `route` and waits until it is live.

        With `strict`, any browser console message or cross-origin request fails the test, except for HTTP responses with one of the
        statuses in `allowed`. `prepare` runs before navigation.
        """
        messages, requests = [], []
        context = self.browser.new_context(viewport={"width": width, "height": height}, color_scheme=scheme, **context)
        try:
            page = context.new_page()
            page.set_default_timeout(WAIT_MS)
            page.on("console", lambda message: messages.append(f"{message.type}: {message.text} at {message.location['url']}"))
            page.on("pageerror", lambda error: messages.append(f"error: {error}"))
            page.on("request", lambda request: requests.append(request.url))
            if prepare:
                prepare(page)
            page.goto(f"http://{self.address}/#{route}")
            expect(page.locator("#connection")).to_have_text("live", timeout=WAIT_MS)
            yield page
        finally:
            context.close()
        if strict:
            self.assertEqual([line for line in messages if not any(f"status of {status}" in line for status in allowed)], [])
            self.assertEqual([url for url in requests if not url.startswith((f"http://{self.address}/", "data:"))], [])

    def start_broker(self, config: str) -> Broker:
        """Starts a separate broker and points this test's pages at it."""
        broker = Broker(BINARY, config)
        self.addCleanup(broker.folder.cleanup)
        broker.start()
        self.addCleanup(broker.kill)
        self.address = broker.address
        return broker

    def go(self, page, route):
        """Changes the route without reloading, and waits until the page has handled the change."""
        page.evaluate("""(route) => new Promise((done) => {
          addEventListener("hashchange", () => done(), { once: true });
          if (location.hash === `#${route}`) done();
          location.hash = route;
        })""", route)

    def open_tab(self, page, label):
        page.locator("#stream-tabs").get_by_role("link", name=label).click()

    def detail(self, page, term):
        """Locates the value of `term` in the visible description lists."""
        return page.locator(f'dt:text-is("{term}") + dd:visible')

    def confirm(self, page):
        """Accepts the confirmation dialog and waits for its action to succeed."""
        page.locator("#confirm-button").click()
        expect(page.locator("#confirm")).to_be_hidden()

    def assert_readable(self, page):
        """Checks the text contrast, and that nothing makes the page scroll sideways."""
        self.assertEqual([entry for entry in page.evaluate(CONTRASTS) if entry[0] < 4.5], [], page.url)
        self.assertLessEqual(page.evaluate("document.documentElement.scrollWidth"), page.viewport_size["width"], page.url)

    def rows(self, page, minimum=1):
        """Waits for at least `minimum` rows in the tail and returns them as {column: text}, newest first."""
        page.wait_for_function("minimum => document.querySelectorAll('#tail-table tbody tr td:nth-child(2)').length >= minimum", arg=minimum)
        return page.evaluate("""() => {
          const names = [...document.querySelectorAll("#tail-table th")].map((cell) => cell.textContent);
          return [...document.querySelectorAll("#tail-table tbody tr")].map((row) =>
            Object.fromEntries([...row.cells].map((cell, index) => [names[index], cell.textContent])));
        }""")

    def screenshot(self, page, name):
        if SCREENSHOTS:
            SCREENSHOTS.mkdir(parents=True, exist_ok=True)
            page.evaluate("scrollTo(0, 0)")
            page.screenshot(path=SCREENSHOTS / f"{name}.png", full_page=True)

    def write_row(self, page, text):
        """Fills the publish editor. Waits for the greeting first, which rewrites the prefilled row and would race with the input."""
        expect(page.locator("#tail-status")).to_contain_text("Subscribed")
        page.locator("#publish-row").fill(text)

    def filter(self, page, text):
        page.locator("#tail-where").fill(text)
        page.locator("#tail-where").press("Enter")


class BrokerPage(Page):
    """Tests that share one broker with the default configuration."""

    @classmethod
    def setUpClass(cls):
        cls.broker = Broker(BINARY)
        cls.broker.start()
        cls.addClassCleanup(cls.broker.folder.cleanup)
        cls.addClassCleanup(cls.broker.kill)
        cls.address = cls.broker.address
        cls.open_browser()

"""Chromium reaches a broker with a policy through nginx, below a path prefix."""

import os
import re
import subprocess
import urllib.request

from playwright.sync_api import expect

from console.broker import Broker
from console.browser import WAIT_MS, Page
from harness.server import free_port
from proxies.servers import nginx
from support import node
from support.settings import BINARY

CONFIG = """
[auth]
policy = "policy.toml"
keys = "keys.json"

[[stream]]
name = "trades"
durable = true
"""
POLYFILL = "event-source-polyfill"
FOLLOW = """([type, url, options]) => {
  Object.assign(window, { received: [], hasStarted: false });
  window.source = new window[type](url, options);
  source.addEventListener("start", () => { hasStarted = true; });
  source.onmessage = ({ data }) => received.push(JSON.parse(data).entry.id);
}"""


class BehindNginx(Page):
    @classmethod
    def setUpClass(cls):
        cls.open_browser()

    def setUp(self):
        self.broker = Broker(BINARY, CONFIG)
        self.addCleanup(self.broker.folder.cleanup)
        port = free_port()
        self.broker.address = f"127.0.0.1:{port}"
        self.proxy = nginx(self, port)
        self.url = f"http://127.0.0.1:{self.proxy.port}/feeds"
        self.other_origin = f"http://localhost:{self.proxy.port}"
        password = self.broker.command("keys", "password", stdin="secret")
        self.broker.path("policy.toml").write_text(
            f'origins = ["{self.other_origin}"]\n[[principal]]\nname = "ops"\npassword = "{password}"\ngrants = "*"\n'
        )
        self.key = re.search(r"sck_\S+", self.broker.command("keys", "add", "ops", "--file", str(self.broker.path("keys.json"))))[0]
        self.authorization = {"Authorization": f"Bearer {self.key}"}
        self.broker.start()
        self.addCleanup(self.broker.kill)
        self.tab = self.browser.new_page()
        self.addCleanup(self.tab.close)
        self.tab.set_default_timeout(WAIT_MS)

    def insert(self, number: int) -> None:
        self.broker.call("POST", "/v1/streams/trades/entries", {"entries": [{"id": number}]}, self.authorization)

    def ticket(self) -> str:
        return self.broker.call("POST", "/v1/tickets", headers=self.authorization)["ticket"]

    def insert_while_disconnected(self, number: int) -> None:
        self.proxy.kill()
        self.insert(number)
        self.proxy.start()

    def assert_event_source_resumes(self, kind: str, query: str, options: dict):
        """Disconnects before the first row, and again after it."""
        self.insert(0)
        self.tab.evaluate(FOLLOW, [kind, f"{self.url}/v1/streams/trades/entries?after=head&lastEventId=&{query}", options])
        self.tab.wait_for_function("hasStarted")
        for number in (1, 2):
            self.insert_while_disconnected(number)
            self.tab.wait_for_function(f"received.includes({number})")
        self.assertEqual(self.tab.evaluate("received"), [1, 2])

    def test_native_event_source_reconnects_with_its_ticket(self):
        self.tab.goto(f"{self.other_origin}/blank")
        self.assert_event_source_resumes("EventSource", f"ticket={self.ticket()}", {})

    def test_polyfill_reconnects_with_its_header(self):
        environment = {**os.environ, "PATH": f"{node.program().parent}:{os.environ['PATH']}"}
        install = ["npm", "install", "--ignore-scripts", "--no-audit", "--no-fund", "--prefix", self.proxy.home, f"{POLYFILL}@1.0.31"]
        subprocess.run(install, env=environment, check=True, capture_output=True, timeout=600)
        self.tab.goto(f"{self.other_origin}/blank")
        self.tab.add_script_tag(path=self.proxy.home / "node_modules" / POLYFILL / "src/eventsource.js")
        self.assert_event_source_resumes("EventSourcePolyfill", "", {"headers": self.authorization})

    def test_websocket_with_subprotocols_receives_heartbeats(self):
        self.tab.goto(f"{self.other_origin}/blank")
        outcome = self.tab.evaluate("""(url) => new Promise((done) => {
          const socket = new WebSocket(url, ["v1.other", "json"]);
          socket.onmessage = ({ data }) => JSON.parse(data).heartbeat && done(socket.protocol);
          socket.onclose = ({ code }) => done(code);
        })""", f"{self.url.replace('http', 'ws')}/trades?heartbeat_s=1&ticket={self.ticket()}")
        self.assertEqual(outcome, "json")

    def test_console_stays_below_the_prefix(self):
        requested = []
        self.tab.on("request", lambda request: requested.append(request.url))
        self.tab.goto(f"{self.url}/#/streams")
        self.tab.locator("#signin-secret").fill(self.key)
        self.tab.locator("#signin-button").click()
        expect(self.tab.locator("#connection")).to_have_text("live")
        expect(self.tab.get_by_role("link", name="trades").first).to_be_visible()
        self.assertEqual([url for url in requested if not url.startswith((f"{self.url}/", "data:"))], [])

    def test_location_header_includes_the_prefix(self):
        create = urllib.request.Request(f"{self.url}/v1/streams", b'{"name":"new"}', self.authorization)
        with urllib.request.urlopen(create, timeout=60) as created:
            self.assertIn("/feeds/v1/streams/", created.headers["Location"])

"""Browser tests of sign-in and permission checks against a broker with a policy file."""

import base64
import re
import threading
import time
import urllib.error
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from playwright.sync_api import expect

from console.broker import Broker
from console.browser import WAIT_MS, Page
from support.settings import BINARY

CONFIG = """
[registry]

[auth]
policy = "policy.toml"
keys = "keys.json"

[[stream]]
name = "trades"
schema = '{"type":"object","properties":{"id":{"type":"integer"}},"required":["id"]}'

[[stream]]
name = "secret"
schema = '{"type":"object","properties":{"id":{"type":"integer"}},"required":["id"]}'
"""
PASSWORD = "corréct horse"
POLICY = """
[[principal]]
name = "ops"
password = "{hash}"
grants = "*"

[[principal]]
name = "desk"
password = "{hash}"
[principal.grants]
"data.read" = ["trades"]
"""
UNAUTHORIZED_MESSAGE = "Failed to load resource: the server responded with a status of 401"


class BlankPages(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response_only(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()


class Access(Page):
    @classmethod
    def setUpClass(cls):
        cls.broker = Broker(BINARY, CONFIG)
        cls.addClassCleanup(cls.broker.folder.cleanup)
        hashed = cls.broker.command("keys", "password", stdin=PASSWORD)
        origins = f'origins = ["http://localhost:{cls.start_other_origin()}"]'
        cls.broker.path("policy.toml").write_text(origins + POLICY.format(hash=hashed))
        cls.keys = str(cls.broker.path("keys.json"))
        cls.key = cls.new_key("reader", "--grant", "data.read=trades", "--grant", "data.read=_console", "--grant", "stats.read=*")
        cls.broker.start()
        cls.addClassCleanup(cls.broker.kill)
        cls.address = cls.broker.address
        cls.open_browser()

    @classmethod
    def start_other_origin(cls):
        """Starts an HTTP server that acts as another origin and returns its port."""
        cls.site = ThreadingHTTPServer(("127.0.0.1", 0), BlankPages)
        threading.Thread(target=cls.site.serve_forever, daemon=True).start()
        cls.addClassCleanup(cls.site.server_close)
        cls.addClassCleanup(cls.site.shutdown)
        return cls.site.server_port

    @classmethod
    def new_key(cls, *args):
        output = cls.broker.command("keys", "add", *args, "--file", cls.keys)
        return re.search(r"sck_\S+", output)[0]

    def wait_for_key(self, key, timeout_s=60):
        """Reloads the key file and waits until the broker accepts `key`."""
        self.broker.reload()
        deadline = time.monotonic() + timeout_s
        while True:
            try:
                return self.broker.call("GET", "/v1/access", headers={"Authorization": f"Bearer {key}"})
            except urllib.error.HTTPError:
                self.assertLess(time.monotonic(), deadline, "the key file was not reloaded")
                time.sleep(0.5)

    def open_sign_in(self, route="/", **context):
        """Opens the sign-in form, recording console messages and requested URLs."""
        context = self.browser.new_context(viewport={"width": 1440, "height": 900}, **context)
        self.addCleanup(context.close)
        page = context.new_page()
        page.set_default_timeout(WAIT_MS)
        page.messages, page.requests = [], []
        page.on("console", lambda message: page.messages.append(message.text))
        page.on("pageerror", lambda error: page.messages.append(f"error: {error}"))
        page.on("request", lambda request: page.requests.append(request.url))
        page.on("websocket", lambda socket: page.requests.append(socket.url))
        page.goto(f"http://{self.address}/#{route}")
        expect(page.locator("#signin")).to_be_visible()
        expect(page.locator("#signin-name")).to_be_focused()
        return page

    def sign_in(self, page, name, secret):
        page.locator("#signin-name").fill(name)
        page.locator("#signin-secret").fill(secret)
        page.locator("#signin-secret").press("Enter")

    def assert_no_console_messages(self, page, allowed=()):
        self.assertEqual([text for text in page.messages if not any(text.startswith(known) for known in allowed)], [])

    def test_no_data_is_shown_or_requested_before_sign_in(self):
        page = self.open_sign_in()
        page.wait_for_timeout(1_500)
        expect(page.locator("#content")).to_be_hidden()
        self.assertEqual({re.sub(r"^\w+://[^/]+", "", url) for url in page.requests} - {""}, {"/", "/streamcast.js", "/v1/access"} | {url for url in page.requests if url.startswith("data:")})
        self.assert_no_console_messages(page)
        self.screenshot(page, "signin-light")

    def test_only_allowed_origins_can_get_a_ticket_and_subscribe(self):
        subscribe = """async ([address, key]) => {
            const options = { method: "POST", headers: { Authorization: `Bearer ${key}` } };
            const answer = await fetch(`http://${address}/v1/tickets`, options).catch(() => null);
            if (!answer) return "blocked";
            const socket = new WebSocket(`ws://${address}/trades?ticket=${(await answer.json()).ticket}`);
            return new Promise((done) => { socket.onmessage = ({ data }) => done(JSON.parse(data).stream); socket.onclose = () => done("closed"); });
        }"""
        for host, expected in [("localhost", "trades"), ("127.0.0.1", "blocked")]:
            with self.browser.new_context() as context:
                page = context.new_page()
                page.goto(f"http://{host}:{self.site.server_port}/", timeout=WAIT_MS)
                self.assertEqual(page.evaluate(subscribe, [self.address, self.key]), expected)

    def test_password_sign_in_keeps_credentials_in_memory_only(self):
        page = self.open_sign_in("/streams/trades/tail")
        self.sign_in(page, "ops", PASSWORD)
        expect(page.locator("#connection")).to_have_text("live")
        expect(page.locator("#account-name")).to_have_text("ops")
        self.write_row(page, '{"id": 7}')
        page.locator("#publish-button").click()
        expect(page.locator("#publish-replies li").first).to_contain_text("stored at offset")
        self.rows(page)
        page.locator("#menu").get_by_role("link", name="Access").click()
        expect(page.locator("#principals-table tbody tr")).to_have_count(2)
        expect(page.locator("#keys-table tbody")).to_contain_text("reader")
        text = page.locator("body").inner_text()
        for secret in (PASSWORD, self.key, "$argon2"):
            self.assertNotIn(secret, text)
        self.assertNotIn(PASSWORD, " ".join(page.requests))
        self.assertEqual(page.evaluate("[localStorage.length, sessionStorage.length, document.cookie, document.querySelector('#signin-secret').value]"), [0, 0, "", ""])
        self.assertTrue(all("ticket=" in url for url in page.requests if url.startswith("ws:")), page.requests)
        self.screenshot(page, "access-light")
        self.assert_no_console_messages(page)
        page.locator("#account-button").click()
        expect(page.locator("#signin")).to_be_visible()
        expect(page.locator("#content")).to_be_hidden()

    def test_restricted_key_shows_missing_permissions(self):
        # Disable animations, so that contrast is not measured mid-transition.
        page = self.open_sign_in(color_scheme="dark", reduced_motion="reduce")
        self.sign_in(page, "", self.key)
        expect(page.locator("#connection")).to_have_text("live")
        self.go(page, "/streams/trades/tail")
        expect(page.locator("#tail-status")).to_contain_text("Subscribed")
        for route, selector, reason, button in [
            ("/streams/trades/tail", "#publish-status", "Publishing requires data.publish on trades.", "#publish-button"),
            ("/streams/trades/settings", "#retain-status", "Changing retention requires control.mutate on trades.", "#retain-button"),
            ("/streams/trades/settings", "#migrate-status", "Migrating requires control.migrate on trades.", "#migrate-button"),
            ("/streams/trades/settings", "#delete-status", "Deleting requires control.mutate on trades.", "#delete-button"),
            ("/streams/trades", "#logs-table", "requires control.read on trades", None),
            ("/streams/secret/tail", "#tail-status", "requires data.read on secret", None),
            ("/streams/secret/history", "#browse-table", "requires data.read on secret", None),
            ("/streams", "#streams-notice", "The full list requires control.read", None),
            ("/create", "#create-status", "Creating a stream requires control.mutate", "#create-button"),
            ("/connections", "#view-connections", "Listing connections requires control.read", None),
            ("/access", "#access-notice", "requires control.read on *", None),
        ]:
            self.go(page, route)
            expect(page.locator(selector)).to_contain_text(reason)
            expect(page.locator(selector)).to_be_visible()
            if button:
                expect(page.locator(button)).to_be_disabled()
            self.assert_readable(page)
        self.assert_no_console_messages(page)

    def test_grants_on_a_prefix_allow_managing_only_those_streams(self):
        key = self.new_key("team", "--grant", "control.*=team.*", "--grant", "control.read=trades")
        self.wait_for_key(key)
        page = self.open_sign_in("/create")
        self.sign_in(page, "", key)
        page.locator("#create-name").fill("other")
        expect(page.locator("#create-status")).to_have_text("Creating a stream requires control.mutate on other.")
        page.locator("#create-name").fill("team.a")
        page.locator("#create-button").click()
        expect(page.locator("#logs-table")).to_contain_text("file://")
        self.go(page, "/streams")
        expect(page.locator("#streams-table a")).to_have_text(["team.a", "trades"])
        self.go(page, "/streams/team.a/settings")
        page.locator("#delete-button").click()
        page.locator("#confirm-input").fill("team.a")
        self.confirm(page)
        expect(page.locator("#streams-table a")).to_have_text(["trades"])
        self.assert_no_console_messages(page, allowed=["Failed to load resource: the server responded with a status of 404"])

    def test_user_without_metrics_access_sees_readable_streams(self):
        page = self.open_sign_in()
        self.sign_in(page, "desk", PASSWORD)
        expect(page.locator("#no-metrics")).to_be_visible()
        expect(page.locator("#charts")).to_be_hidden()
        page.locator("#no-metrics a").click()
        expect(page.locator("#streams-table a")).to_have_text(["trades"])
        page.locator("#streams-table a").click()
        expect(page.locator("#columns-table")).to_contain_text("int64")
        expect(self.detail(page, "Retention")).to_have_text("forever")
        # Mock a full first page of the listing, because creating 1,000 streams is slow.
        first = {"streams": [{"name": f"s{number:03}", "state": "active", "endOffset": 1} for number in range(1_000)], "next": "s999"}
        page.route(re.compile(r"/v1/streams\?limit=1000$"), lambda route: route.fulfill(json=first))
        self.go(page, "/streams?page=21")
        expect(page.locator("#streams-count")).to_have_text("1,001 to 1,001 of 1,001 streams")
        expect(page.locator("#streams-table a")).to_have_text(["trades"])
        self.assert_no_console_messages(page)

    def test_user_without_metrics_access_sees_latest_rows_after_an_erasure(self):
        ops = {"Authorization": "Basic " + base64.b64encode(f"ops:{PASSWORD}".encode()).decode()}
        counts = self.broker.call("POST", "/v1/streams/trades/entries", {"entries": [{"id": 0}] * 200 + [{"id": 1}] * 200}, ops)
        self.broker.call("POST", "/v1/streams/trades/erasures", {"where": {"id": 0}}, ops)
        page = self.open_sign_in("/streams/trades/history")
        self.sign_in(page, "desk", PASSWORD)
        expect(page.locator("#browse-status")).to_contain_text(f"to {counts['entries'][-1]['offset']} (latest)")
        self.assert_no_console_messages(page)

    def test_invalid_credentials_show_an_error(self):
        page = self.open_sign_in()
        page.locator("#signin-button").click()
        expect(page.locator("#signin-status")).to_contain_text("Enter a password")
        for name, secret in (("ops", "wrong"), ("", "sck_000000000000_" + "a" * 43), ("nobody", PASSWORD)):
            with page.expect_response(lambda answer: answer.status == 401):
                self.sign_in(page, name, secret)
            expect(page.locator("#signin-status")).to_have_text("Invalid, expired or revoked credentials.")
            expect(page.locator("#content")).to_be_hidden()
        self.assert_no_console_messages(page, allowed=[UNAUTHORIZED_MESSAGE])
        self.sign_in(page, "ops", PASSWORD)
        expect(page.locator("#connection")).to_have_text("live")

    def test_proxy_that_rewrites_host_shows_an_error(self):
        page = self.open_sign_in()

        def with_another_host(route):
            route.fulfill(response=route.fetch(headers={**route.request.all_headers(), "host": "127.0.0.1"}))

        page.route("**/v1/tickets", with_another_host)
        self.addCleanup(page.unroute_all, behavior="ignoreErrors")
        self.sign_in(page, "", self.key)
        expect(page.locator("#connection")).to_contain_text("the proxy must forward the Host header")

    def test_expired_key_prompts_for_sign_in_and_resumes(self):
        page = self.open_sign_in("/streams/trades/tail")
        late = []
        for lifetime_s in (10, 30, 90):
            short = self.new_key(f"for-{lifetime_s}-s", "--grant", "data.*=*", "--grant", "stats.read=*", "--expires", f"{lifetime_s}s")
            try:
                self.wait_for_key(short, lifetime_s)
                self.sign_in(page, "", short)
                expect(page.locator("#tail-status")).to_contain_text("Subscribed", timeout=1_000 * lifetime_s)
                break
            except AssertionError:
                # The key expired before sign-in finished on a loaded machine; retry with a longer lifetime.
                late.append(lifetime_s)
                expect(page.locator("#signin")).to_be_visible()
        else:
            self.fail(f"keys with lifetimes of {late} s all expired before sign-in")
        expect(page.locator("#signin")).to_be_visible(timeout=2_000 * lifetime_s + 60_000)
        expect(page.locator("#signin-status")).to_contain_text(re.compile("expired|no longer"))
        expect(page.locator("#content")).to_be_hidden()
        self.sign_in(page, "ops", PASSWORD)
        expect(page.locator("#connection")).to_have_text("live")
        expect(page.locator("#tail-status")).to_contain_text("Subscribed")
        # A periodic request may be in flight when the key expires.
        self.assert_no_console_messages(page, allowed=[UNAUTHORIZED_MESSAGE])

    def test_revoked_key_prompts_for_sign_in(self):
        key = self.new_key("leaver", "--grant", "data.*=*", "--grant", "stats.read=*")
        self.wait_for_key(key)
        page = self.open_sign_in()
        self.sign_in(page, "", key)
        expect(page.locator("#connection")).to_have_text("live")
        self.broker.command("keys", "revoke", key.split("_")[1], "--file", self.keys)
        self.broker.reload()
        expect(page.locator("#signin")).to_be_visible(timeout=60_000)
        expect(page.locator("#signin-status")).to_contain_text("no longer")

    def test_sign_in_by_keyboard_on_a_phone_viewport(self):
        page = self.open_sign_in(color_scheme="dark", reduced_motion="reduce")
        page.set_viewport_size({"width": 375, "height": 720})
        # The browser may drop key presses until its first paint.
        deadline = time.monotonic() + WAIT_MS / 1_000
        while page.locator("#signin-name").input_value() != "ops" and time.monotonic() < deadline:
            page.keyboard.press("Control+A")
            page.keyboard.type("ops")
        page.keyboard.press("Tab")
        page.keyboard.type(PASSWORD)
        self.assert_readable(page)
        self.screenshot(page, "signin-dark")
        page.keyboard.press("Tab")
        page.keyboard.press("Enter")
        expect(page.locator("#connection")).to_have_text("live")
        self.assert_readable(page)
        self.screenshot(page, "signed-in-phone")

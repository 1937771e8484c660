"""Browser tests that run the snippets as they are printed, and of grants that change while a page is open."""

import json
import os
import re
import select
import signal
import subprocess
import sys
import urllib.error
from pathlib import Path

import pytest
from playwright.sync_api import expect

from console.broker import Broker
from console.browser import WAIT_MS, BrokerPage, Page
from support.settings import BINARY

pytestmark = pytest.mark.extended

CONSTRAINED = {
    "side": {"type": "string", "enum": ["buy", "sell"]},
    "size": {"type": "integer", "minimum": 101, "multipleOf": 100},
    "huge": {"type": "integer", "exclusiveMinimum": 9_007_199_254_740_992},
    "loss": {"type": "integer", "format": "int32", "exclusiveMaximum": -3},
    "rate": {"type": "number", "exclusiveMinimum": 0, "exclusiveMaximum": 0.001},
    "mass": {"type": "number", "exclusiveMinimum": 1e20},
    "ratio": {"type": "number", "format": "float", "minimum": 0, "maximum": 0.1},
    "price": {"type": "string", "format": "decimal(10,2)", "exclusiveMinimum": 100},
    "share": {"type": "string", "format": "decimal(3,3)"},
    "at": {"type": "integer", "format": "epoch-ns"},
    "code": {"type": "string", "maxLength": 2},
    "memo": {"type": "string", "minLength": 12},
    "isin": {"type": "string", "pattern": r"^(US|DE)[A-Z0-9]{9}\d$"},
    "pair": {"type": "string", "pattern": r"^[A-Z]+(?:-[A-Z]+)?$", "minLength": 6},
    "legs": {"type": "array", "minItems": 2, "items": {"type": "object", "required": ["n"], "properties": {"n": {"type": "integer", "minimum": 7}}}},
    "7": {"type": "string", "contentEncoding": "base16", "format": "bytes4"},
}
SCHEMA = {"type": "object", "properties": {"id": {"type": "integer", "minimum": 5}}, "required": ["id"]}
CONFIG = f"""
[auth]
policy = "policy.toml"
keys = "keys.json"

[[stream]]
name = "trades"
durable = true
max_replay = 1
schema = '{json.dumps(SCHEMA)}'

[[stream]]
name = "live"
durable = false
schema = '{json.dumps(SCHEMA)}'
"""
PASSWORD = " p@ss/wörd #$'\"\\%41:"


class SnippetRunner(Page):
    def snippet(self, page, label):
        return page.locator("#connect .snippet:visible", has=page.get_by_role("heading", name=label))

    def start(self, page, label, secret=None):
        """Starts a snippet in a shell, after the one that asks for `secret` if there is one."""
        script = self.snippet(page, label).locator("code").text_content()
        if label == "Python":
            script = f"{sys.executable} -u - <<'EOF'\n{script}\nEOF"
        if secret:
            script = f"{{ {self.snippet(page, 'Credentials').locator('code').text_content()}; }} >&2\n{script}"
        environment = {"PATH": f"{Path(BINARY).resolve().parent}:{os.environ['PATH']}"}
        process = subprocess.Popen(
            ["sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment, start_new_session=True,
        )
        self.addCleanup(process.communicate)
        self.addCleanup(lambda: process.poll() is None and os.killpg(process.pid, signal.SIGKILL))
        if secret:
            process.stdin.write(f"{secret}\n")
            process.stdin.flush()
        return process

    def run_snippet(self, page, label, secret=None):
        process = self.start(page, label, secret)
        output = process.stdout.read()
        self.assertEqual(process.wait(60), 0, label)
        return output


class Constraints(BrokerPage, SnippetRunner):
    def test_made_up_row_satisfies_the_constraints(self):
        schema = {"type": "object", "properties": CONSTRAINED, "required": list(CONSTRAINED)}
        self.broker.admin("create", stream="strict", schema=schema, exactly_once=True)
        with self.page("/streams/strict/snippets") as page:
            expect(self.snippet(page, "Publish a row")).to_contain_text('"side":"buy"')
            expect(page.locator("#connect .status:visible")).to_have_count(0)
            self.run_snippet(page, "Publish a row")
        row = self.broker.call("GET", "/v1/streams/strict/entries")["entries"][0]["entry"]
        self.assertEqual((row["huge"], row["loss"], row["rate"]), (9_007_199_254_740_993, -4, 0.0005))

    def test_stored_row_is_not_offered_after_the_constraints_were_tightened(self):
        self.broker.admin("create", stream="tightened", schema=SCHEMA)
        self.broker.insert("tightened", [{"id": 5}])
        self.broker.admin("migrate", stream="tightened", schema={**SCHEMA, "properties": {"id": {"type": "integer", "minimum": 50}}})
        with self.page("/streams/tightened/tail") as page:
            self.rows(page)
            page.locator("#publish-button").click()
            expect(page.locator("#publish-replies")).to_contain_text("stored at offset 2")

    def test_validator_is_satisfied_by_the_last_row_or_else_named(self):
        self.broker.call("POST", "/v1/streams", {"name": "validated", "validator": "entry.n == 42"})
        with self.page("/streams/validated/snippets") as page:
            expect(self.snippet(page, "Publish a row")).to_contain_text("Edit the row to satisfy the stream's validator: entry.n == 42")
            self.broker.insert("validated", [{"n": 42}])
            page.reload()
            expect(self.snippet(page, "Publish a row")).to_contain_text('{"n":42}')
            self.run_snippet(page, "Publish a row")
        self.assertEqual(self.broker.call("GET", "/v1/streams/validated")["entryCount"], 2)


class Policy(SnippetRunner):
    @classmethod
    def setUpClass(cls):
        cls.open_browser()

    def setUp(self):
        self.broker = Broker(BINARY, CONFIG)
        self.addCleanup(self.broker.folder.cleanup)
        self.hash = self.broker.command("keys", "password", stdin=PASSWORD)
        self.write_policy('"*"')
        output = self.broker.command("keys", "add", "desk", "--file", str(self.broker.path("keys.json")))
        self.key = re.search(r"sck_\S+", output)[0]
        self.broker.start()
        self.addCleanup(self.broker.kill)
        self.address = self.broker.address

    def write_policy(self, grants, more=""):
        self.broker.path("policy.new").write_text(f'[[principal]]\nname = "desk"\npassword = "{self.hash}"\ngrants = {grants}\n{more}')
        self.broker.path("policy.new").replace(self.broker.path("policy.toml"))

    def reload_policy(self, grants, more=""):
        self.write_policy(grants, more)
        self.broker.reload()

    def sign_in(self, route, name, secret, width=1_440):
        page = self.browser.new_page(viewport={"width": width, "height": 900})
        self.addCleanup(page.close)
        page.set_default_timeout(WAIT_MS)
        page.goto(f"http://{self.address}/#{route}")
        page.locator("#signin-name").fill(name)
        page.locator("#signin-secret").fill(secret)
        page.locator("#signin-secret").press("Enter")
        expect(page.locator("#account-name")).to_have_text("desk")
        return page

    def assert_receives_rows(self, page, label, secret):
        subscriber = self.start(page, label, secret)
        for _ in range(60):
            self.run_snippet(page, "Publish a row", secret)
            if select.select([subscriber.stdout], [], [], 1)[0]:
                break
        else:
            self.fail(f"{label} printed nothing")
        self.assertRegex(subscriber.stdout.readline(), r"id.: ?5", label)

    def test_snippets_run_with_a_key_or_a_password(self):
        for name, secret, width in (("", self.key, 1_440), ("desk", PASSWORD, 390)):
            page = self.sign_in("/streams/trades/snippets", name, secret, width)
            expect(page.locator("#connection")).to_have_text("live")
            expect(self.snippet(page, "Credentials")).to_be_visible()
            self.assertNotIn(secret, page.locator("#connect").text_content())
            self.assert_readable(page)
            self.screenshot(page, f"snippets-policy-{width}")
            self.assertIn('"trades"', self.run_snippet(page, "Statistics", secret))
            self.assertIn("streamcast_", self.run_snippet(page, "Prometheus metrics", secret))
            for _ in range(2):
                self.run_snippet(page, "Publish a row", secret)
            expect(self.snippet(page, "Python")).not_to_contain_text("offset=0")
            for label in ("Command line", "Python"):
                self.assert_receives_rows(page, label, secret)

    def test_snippets_fit_narrow_grants(self):
        page = self.sign_in("/streams/live/snippets", "", self.key)
        self.reload_policy('{ "data.publish" = ["live", "trades"], "data.read" = "trades" }')
        expect(self.snippet(page, "Command line")).to_contain_text("This requires data.read on live.")
        expect(self.snippet(page, "Prometheus metrics")).to_contain_text("This requires stats.read on *.")
        # Only the publisher's greeting reveals the schema.
        expect(self.snippet(page, "Publish a row")).to_contain_text('{"id":5}')
        self.run_snippet(page, "Publish a row", self.key)
        # Without the live metrics, the page does not know how far a replay may reach.
        self.go(page, "/streams/trades/snippets")
        expect(self.snippet(page, "Python")).to_contain_text("/trades")
        expect(self.snippet(page, "Python")).not_to_contain_text("offset=0")

    def test_grants_follow_a_policy_reload(self):
        reader = '{ "data.read" = "*", "control.read" = "*" }'
        page = self.sign_in("/streams/trades/tail", "desk", PASSWORD)
        expect(page.locator("#publish-button")).to_be_enabled()
        self.reload_policy(reader)
        expect(page.locator("#publish-status")).to_have_text("Publishing requires data.publish on trades.")
        self.reload_policy('"*"')
        page.locator("#publish-button").click()
        expect(page.locator("#publish-replies")).to_contain_text("stored at offset 1")
        self.go(page, "/access")
        expect(self.detail(page, "Permissions")).to_contain_text("data.publish")
        self.reload_policy(reader)
        expect(self.detail(page, "Permissions")).not_to_contain_text("data.publish")
        expect(page.locator('#principals-table [data-label="Principal"]')).to_have_text(["desk"])
        self.reload_policy(reader, '[[principal]]\nname = "newcomer"\n')
        expect(page.locator('#principals-table [data-label="Principal"]')).to_have_text(["desk", "newcomer"])

    def test_sample_needs_the_grant_to_create_a_stream(self):
        def infer():
            return self.broker.call("POST", "/console/schema", {"id": 1}, {"Authorization": f"Bearer {self.key}"})

        self.assertEqual(list(infer()["schema"]["properties"]), ["id"])
        page = self.sign_in("/create", "", self.key)
        expect(page.locator("#create-sample-button")).to_be_enabled()
        self.reload_policy('{ "data.*" = "*" }')
        expect(page.locator("#create-sample-button")).to_be_disabled()
        with self.assertRaises(urllib.error.HTTPError) as refusal:
            infer()
        self.assertEqual(refusal.exception.status, 403)

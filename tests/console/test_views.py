"""Browser tests of views: creation, progress, management and deletion."""

import json
import re

from playwright.sync_api import expect

from console.broker import Broker
from console.browser import BrokerPage
from support.settings import BINARY

SCHEMA = {"type": "object", "properties": {"id": {"type": "integer"}, "note": {"type": "string"}}, "required": ["id", "note"]}
MARKUP = "<img src=x>"
POLICY = """
[[principal]]
name = "desk"
password = "{hash}"
[principal.grants]
"data.read" = ["counts"]
"""
CONFIG = f"""
[auth]
policy = "policy.toml"

[[stream]]
name = "ticks"
durable = true
schema = '{json.dumps(SCHEMA)}'

[[view]]
name = "counts"
sql = "SELECT date_bin('1 second', to_timestamp_micros(streamcast_ts)) AS time, count(*) AS ticks FROM ticks GROUP BY 1"
lateness = "250ms"
"""


class Views(BrokerPage):
    def create_source(self, name, *notes):
        self.broker.admin("create", stream=name, schema=SCHEMA)
        self.broker.insert(name, [{"id": number, "note": note} for number, note in enumerate(notes)])

    def test_query_becomes_a_view_that_can_be_paused_and_rebuilt(self):
        self.create_source("notes", "a", "b")
        sql = f"SELECT id, note FROM notes WHERE note <> '{MARKUP}'"
        with self.page("/sql", allowed=(400, 422)) as page:
            page.locator("#sql-text").fill(sql)
            page.locator("#sql-create-view").click()
            expect(page.locator("#new-view-sql")).to_have_value(sql)
            page.locator("#new-view-name").fill("kept")
            page.locator("#new-view-lateness").fill("soon")
            expect(page.locator("#new-view-button")).to_be_disabled()
            page.locator("#new-view-lateness").fill("500ms")
            page.locator("#new-view-button").click()
            expect(page.locator("#new-view-status")).to_contain_text("a lateness needs a query that groups by a time window")
            page.locator("#new-view-lateness").fill("")
            page.locator("#new-view-since").fill("1h")
            page.locator("#new-view-button").click()

            expect(page.locator("#definition-sql")).to_have_text(sql)
            expect(page.locator("#definition-sources a")).to_have_attribute("href", "#/streams/notes")
            expect(self.detail(page, "Since")).to_be_visible()
            expect(page.locator("#definition-state")).to_have_text("running")
            page.locator("#definition-pause").click()
            expect(page.locator("#definition-state")).to_have_text("paused")
            self.broker.insert("notes", [{"id": 2, "note": "c"}])
            expect(self.detail(page, "Behind its sources")).to_have_text("1 row")
            page.locator("#definition-resume").click()
            expect(self.detail(page, "Behind its sources")).to_have_text("0 rows")
            page.locator("#definition-rebuild").click()
            self.confirm(page)

            self.open_tab(page, "Live tail")
            # The rebuilt rows have new offsets, above those of the three original rows.
            expect(page.locator("#tail-table tbody td:first-child").first).to_have_text(re.compile(r"^([4-9]|\d\d+)$"))
            expect(page.locator("#publish-form")).to_be_hidden()
            self.open_tab(page, "Settings")
            expect(page.locator("#tab-settings h2:visible")).to_have_text(["Retention", "Delete"])
            self.go(page, "/streams/notes/settings")
            expect(page.locator("#migrate-form")).to_be_visible()

    def test_failure_and_backfill_are_shown(self):
        self.create_source("texts", "1", MARKUP)
        self.broker.admin("create", stream="numbers", view={"sql": "SELECT CAST(note AS BIGINT) AS number FROM texts"})

        def report_backfill(route):
            body = route.fetch().json()
            body["streams"][0]["view"] |= {"state": "backfilling", "error": None, "positions": [251], "lag_rows": 750}
            route.fulfill(json=body)

        with self.page("/streams/numbers") as page:
            expect(page.locator("#definition-error")).to_contain_text(MARKUP)
            expect(page.locator("#definition-resume")).to_be_enabled()
            self.assert_readable(page)
            self.screenshot(page, "view-failed")
            self.go(page, "/streams")
            expect(page.locator("#streams-table td", has_text="numbers").locator(".tag")).to_have_text("failed view")
            page.route("**/v1/admin/streams", report_backfill)
            self.go(page, "/streams/numbers")
            expect(page.locator("#definition-state")).to_have_text("backfilling, 25%")
            page.unroute_all(behavior="ignoreErrors")

    def test_deleting_a_source_lists_its_views(self):
        self.create_source("origin", "a")
        self.broker.admin("create", stream="near", view={"sql": "SELECT id FROM origin"})
        self.broker.admin("create", stream="far", view={"sql": "SELECT id FROM near"})
        with self.page("/streams/origin/settings") as page:
            page.locator("#delete-button").click()
            expect(page.locator("#confirm-text")).to_contain_text("are deleted too: near, far.")
            page.locator("#confirm-input").fill("origin")
            self.confirm(page)
            expect(page.locator("#toast")).to_have_text("Deleted origin, far, near.")

    def test_reader_sees_a_view_but_cannot_manage_it(self):
        broker = Broker(BINARY, CONFIG)
        self.addCleanup(broker.folder.cleanup)
        broker.path("policy.toml").write_text(POLICY.format(hash=broker.command("keys", "password", stdin="correct horse")))
        broker.start()
        self.addCleanup(broker.kill)
        page = self.browser.new_page()
        self.addCleanup(page.close)
        page.goto(f"http://{broker.address}/#/streams")
        page.locator("#signin-name").fill("desk")
        page.locator("#signin-secret").fill("correct horse")
        page.locator("#signin-button").click()
        expect(page.locator("#streams-table a + .tag")).to_have_text("view")
        page.get_by_role("link", name="counts").click()
        expect(self.detail(page, "Lateness")).to_have_text("250ms")
        expect(page.locator("#definition-status")).to_have_text("Managing this view requires control.mutate on counts.")
        expect(page.locator("#definition button:enabled")).to_have_count(0)

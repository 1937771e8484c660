"""Browser tests of migrating, setting retention, deleting a stream and closing a connection."""

import re
import socket

from playwright.sync_api import expect

from console.broker import CONFIG, Broker
from console.browser import BrokerPage
from support.settings import BINARY

SCHEMA = {"type": "object", "properties": {"id": {"type": "integer"}, "2025": {"type": ["string", "null"]}}, "required": ["id"]}


class Actions(BrokerPage):
    def settings(self, name, **options):
        """Creates a stream with one row and opens its settings."""
        self.broker.admin("create", stream=name, schema=SCHEMA)
        self.broker.insert(name, [{"id": 1}])
        return self.page(f"/streams/{name}/settings", **options)

    def test_event_time_and_unique_columns_are_set(self):
        columns = {"id": {"type": "integer"}, "at": {"type": "string", "format": "date-time"}}
        self.broker.admin("create", stream="timed", schema={"type": "object", "properties": columns, "required": ["id", "at"]})
        with self.page("/streams/timed/settings", allowed=[400]) as page:
            expect(page.locator("#retain-event-choice")).to_be_hidden()
            page.locator("#roles-time").fill("id")
            page.locator("#roles-button").click()
            expect(page.locator("#roles-status")).to_contain_text("neither a timestamp")
            for name, text in ("time", "at"), ("unique", "id"), ("window", "soon"):
                page.locator(f"#roles-{name}").fill(text)
            expect(page.locator("#roles-button")).to_be_disabled()
            page.locator("#roles-window").fill("90s")
            page.locator("#roles-button").click()
            page.locator("#retain-event").check()
            page.locator("#retain-button").click()
            self.confirm(page)
        shown = self.broker.admin("show", stream="timed")
        self.assertEqual([shown[name] for name in ("time", "unique", "unique_window_us", "age_by_event_time")], ["at", ["id"], 90_000_000, True])

    def names(self):
        return [stream["name"] for stream in self.broker.admin("streams")["streams"]]

    def test_migration_adds_a_column_and_shows_the_new_table(self):
        with self.settings("wider") as page:
            status = page.locator("#migrate-status")
            expect(status).to_have_text("No changes.")
            expect(page.locator("#migrate-button")).to_be_disabled()
            page.locator("#column-name").fill("id")
            page.locator("#column-name").press("Enter")
            expect(status).to_have_text("id is a column already.")
            page.locator("#column-name").fill("7")
            page.locator("#column-type").select_option("number")
            page.locator("#column-button").click()
            page.locator("#migrate-sort").fill("id")
            page.locator("#migrate-button").click()
            expect(page.locator("#confirm-text")).to_contain_text("Adds column 7 (nullable double). Sorts by id.")
            self.screenshot(page, "migrate")
            self.confirm(page)
            old, new = self.broker.admin("show", stream="wider")["logs"]
            self.assertEqual((new["columns"], new["sort_by"]), (["id", "2025", "7"], ["id"]))
            expect(status).to_have_text(f"Migrated. Rows from offset 2 go to {new['table']}")
            self.open_tab(page, "Details")
            expect(page.locator("#logs-table code")).to_have_text([new["table"], old["table"]])
            expect(page.locator('#logs-table [data-label="Offsets"]')).to_have_text(["from 2", "1 to 1"])

    def test_rejected_migration_shows_the_error_and_keeps_the_edit(self):
        with self.settings("typed", width=390, scheme="dark") as page:
            editor = page.locator("#migrate-schema")
            expect(editor).to_have_value(re.compile("int64"))
            original = editor.input_value()
            editor.fill("{")
            expect(page.locator("#migrate-status")).to_contain_text("invalid JSON")
            expect(page.locator("#migrate-button")).to_be_disabled()
            editor.fill(original.replace("int64", "int32"))
            page.locator("#migrate-button").click()
            page.locator("#confirm-button").click()
            expect(page.locator("#confirm-error")).to_contain_text(re.compile(r"\bid\b"))
            self.assert_readable(page)
            self.screenshot(page, "migrate-rejected")
            page.keyboard.press("Escape")
            expect(editor).to_have_value(re.compile("int32"))
            self.assertEqual(len(self.broker.admin("show", stream="typed")["logs"]), 1)
            page.locator("#migrate-reset").click()
            expect(editor).to_have_value(original)

    def test_retention_is_validated_confirmed_and_removed(self):
        def stored():
            shown = self.broker.admin("show", stream="kept")
            return shown["retention_us"], shown["retention_bytes"]

        with self.settings("kept") as page:
            age, size, button, status = (page.locator(f"#retain-{name}") for name in ("age", "size", "button", "status"))
            expect(status).to_have_text("Rows are kept: forever.")
            expect(button).to_be_disabled()
            for field, texts in ((age, ("30", "d", "-1d", "30 weeks", "1M", "0d", "40000d")), (size, ("5", "0GB", "1M", "2000TiB"))):
                for text in texts:
                    field.fill(text)
                    expect(field).to_have_attribute("aria-invalid", "true")
                    expect(button).to_be_disabled()
                field.fill("")
            age.fill("36h")
            size.fill("1.5 gib")
            button.click()
            expect(page.locator("#confirm-text")).to_contain_text("No rows expire now.")
            page.locator("#confirm-cancel").click()
            self.assertEqual(stored(), (None, None))
            age.press("Enter")
            self.confirm(page)
            expect(status).to_have_text("Rows are kept: 1 d 12 h, at most 1536MiB.")
            self.assertEqual(stored(), (129_600_000_000, 3 << 29))
            age.fill("none")
            button.click()
            self.confirm(page)
            self.assertEqual(stored(), (None, 3 << 29))

    def test_deletion_requires_the_name(self):
        with self.settings("doomed", allowed=[404]) as page:
            page.locator("#delete-button").click()
            expect(page.locator("#confirm-input")).to_be_focused()
            page.keyboard.type("doome")
            page.keyboard.press("Enter")
            expect(page.locator("#confirm-button")).to_be_disabled()
            self.assertIn("doomed", self.names())
            self.screenshot(page, "delete")
            page.keyboard.type("d")
            page.keyboard.press("Enter")
            expect(page.locator("h1:visible")).to_have_text("Streams")
            self.assertNotIn("doomed", self.names())
            expect(page.locator("#streams-table")).to_contain_text("fixed")
            expect(page.locator("#streams-table")).not_to_contain_text("doomed")

    def test_deletion_removes_a_declaration(self):
        headers = {"If-None-Match": "*", "Idempotency-Key": "first", "Content-Type": "application/json"}
        self.broker.call("PUT", "/control/v1/streams/declared", {"schema": SCHEMA, "storage_profile": "local"}, headers)
        with self.page("/streams/declared/settings", allowed=[404]) as page:
            expect(self.detail(page, "State")).to_have_text("stopped")
            page.locator("#delete-button").click()
            page.locator("#confirm-input").fill("declared")
            self.confirm(page)
            self.assertEqual(self.broker.call("GET", "/control/v1/streams")["streams"], [])

    def test_failed_stream_is_reported_and_can_be_deleted(self):
        broker = self.start_broker(CONFIG)
        broker.admin("create", stream="broken", schema=SCHEMA)
        broker.stop()
        for path in broker.path("root/broken").glob("broken.metadata*/**/*.json"):
            path.write_text("{")
        broker.path("root/broken/broken.metadata.json").write_text("{")
        broker.start()
        with self.page(allowed=[404]) as page:
            expect(page.locator("#problems")).to_contain_text("broken is out of service")
            self.screenshot(page, "failed")
            page.locator("#problems a").click()
            expect(page.locator("#stream-notice")).to_contain_text(broker.admin("show", stream="broken")["error"])
            self.open_tab(page, "Settings")
            expect(page.locator("#migrate-status")).to_have_text("Migrating requires a stream that is in service.")
            page.locator("#delete-button").click()
            page.locator("#confirm-input").fill("broken")
            self.confirm(page)
            expect(page.locator("#streams-table a")).to_have_text(["fixed"])

    def test_stream_that_was_taken_over_is_reported_as_fenced(self):
        broker, successor = self.start_broker(CONFIG), Broker(BINARY)
        self.addCleanup(successor.folder.cleanup)
        broker.insert("fixed", [{"id": 1}])
        broker.stop()
        successor.command("restore", "fixed", "--published", f"file://{broker.path('root')}", "--root", str(successor.path("root")))
        broker.start()
        with self.page("/streams/fixed/tail") as page:
            expect(page.locator("#stream-tags")).to_contain_text("fenced")
            expect(page.locator("#stream-notice")).to_contain_text("refuses publishers")
            self.open_tab(page, "History")
            expect(page.locator("#browse-status")).to_contain_text("1 row")
            page.locator("#browse-where").fill("id=1")
            page.locator("#browse-go").click()
            expect(page.locator("#browse-status")).to_have_text(re.compile("^1 row.* where"))
            self.go(page, "/")
            expect(page.locator("#problems")).to_contain_text("fixed refuses publishers")

    def test_back_button_cancels_a_confirmation(self):
        with self.settings("spared") as page:
            self.go(page, "/streams/fixed/settings")
            expect(page.locator("#delete-status")).to_contain_text("declared in the broker's configuration")
            expect(page.locator("#delete-button")).to_be_disabled()
            self.go(page, "/streams/spared/settings")
            page.locator("#delete-button").click()
            page.go_back()
            expect(page.locator("#confirm")).to_be_hidden()
            self.assertIn("spared", self.names())

    def test_lost_response_is_not_reported_as_success(self):
        with self.settings("unsure") as page:
            page.route("**/v1/admin/delete", lambda route: route.fulfill(body='{"progress":null}\n'))
            page.locator("#delete-button").click()
            page.locator("#confirm-input").fill("unsure")
            page.locator("#confirm-button").click()
            expect(page.locator("#confirm-error")).to_contain_text("The operation may still complete.")

    def test_connections_are_listed_searched_and_closed(self):
        self.broker.admin("create", stream="watched", schema=SCHEMA)
        with self.page("/connections") as page:
            page.evaluate("""() => {
              window.peers = ['watched?where={"id":1}', "watched?publish", "fixed"].map((path) => new WebSocket(`ws://${location.host}/${path}`));
            }""")
            rows = page.locator("tbody tr:visible", has=page.get_by_role("button"))
            expect(rows).to_have_count(3)
            page.get_by_role("searchbox").fill("publisher")
            expect(rows).to_have_count(1)
            rows.get_by_role("link", name="watched").click()
            self.open_tab(page, "Connections")
            expect(rows).to_have_count(2)
            subscriber = rows.filter(has_text="subscriber")
            expect(subscriber.locator('[data-label="Filter"]')).to_have_text('{"id":1}')
            expect(subscriber.locator('[data-label="Address"]')).to_have_text(re.compile(r"^127\.0\.0\.1:\d+$"))
            subscriber.get_by_role("button").click()
            self.confirm(page)
            expect(rows.locator('[data-label="Role"]')).to_have_text(["publisher"])
            page.wait_for_function("() => peers.map((peer) => peer.readyState).join() === '3,1,1'")

    def test_a_named_cursor_is_listed_with_its_lag_and_deleted(self):
        self.broker.admin("create", stream="followed", schema=SCHEMA)
        self.broker.insert("followed", [{"id": n} for n in range(5)])
        with self.page("/streams/followed/connections") as page:
            page.evaluate("""() => fetch("/v1/streams/followed/cursors/nightly", {
              method: "PUT", headers: { "Content-Type": "application/json" }, body: '{"offset":3}',
            })""")
            row = page.locator("tbody tr:visible", has_text="cursor")
            for label, text in ("Address", "nightly"), ("Offset", "3"), ("Lag", "3"):
                expect(row.locator(f'[data-label="{label}"]')).to_have_text(text)
            row.get_by_role("button", name="Delete cursor nightly").click()
            self.confirm(page)
            expect(row).to_have_count(0)

    def test_metrics_and_tails_share_one_websocket(self):
        self.broker.admin("create", stream="shared", schema=SCHEMA)
        self.broker.insert("shared", [{"id": 1}])
        sockets = []
        with self.page("/streams/shared/tail", prepare=lambda page: page.on("websocket", lambda it: sockets.append(it.url))) as page:
            self.rows(page)
            self.go(page, "/streams/fixed/tail")
            expect(page.locator("#tail-status")).to_contain_text("Subscribed")
        self.assertEqual(len(sockets), 1, sockets)

    def test_actions_name_the_control_listener_if_there_is_one(self):
        with socket.create_server(("127.0.0.1", 0)) as probe:
            control = f"127.0.0.1:{probe.getsockname()[1]}"
        self.start_broker(f'control_listen = "{control}"\n{CONFIG}')
        with self.page("/streams/fixed/settings", allowed=[404]) as page:
            for form in ("retain", "migrate", "delete"):
                expect(page.locator(f"#{form}-status")).to_contain_text("requires the broker's control_listen address")
                expect(page.locator(f"#{form}-button")).to_be_disabled()
        self.address = control
        with self.page("/streams/fixed/settings") as page:
            expect(page.locator("#retain-age")).to_be_enabled()

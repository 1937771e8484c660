"""Browser tests of creating and declaring streams, changing their state and publishing rows."""

import json

import pytest
from playwright.sync_api import expect

from console.browser import BrokerPage, SampleProxy

pytestmark = pytest.mark.extended

SCHEMA = {"type": "object", "properties": {"id": {"type": "integer"}, "note": {"type": ["string", "null"]}}, "required": ["id"]}


class Control(BrokerPage):
    def create(self, page, name, schema=SCHEMA, declare=False):
        page.locator("#create-name").fill(name)
        page.locator("#create-schema").fill(json.dumps(schema) if schema else "")
        page.locator("#create-declare").set_checked(declare)
        page.locator("#create-button").click()

    def test_create_opens_the_new_stream(self):
        with self.page("/streams") as page:
            page.get_by_role("link", name="Create stream").click()
            page.locator("#create-sort").fill("id")
            page.locator("#create-key").fill("id")
            page.locator("#create-once").check()
            self.create(page, "created")
            expect(page.locator("#stream-tags .tag")).to_have_text(["active", "exactly once"])
            expect(page.locator('#columns-table [data-label="Nullable"]')).to_have_text(["no", "yes"])
            expect(page.locator("#columns-aside")).to_have_text("key: id · sorted by id")
            page.go_back()
            expect(page.locator("#streams-table").get_by_role("link", name="created")).to_be_visible()
            self.go(page, "/create")
            self.create(page, "anything", schema=None)
            expect(page.locator("#columns-table")).to_contain_text("any JSON object")
            self.broker.insert("anything", [{"any": ["thing"]}])

    def test_declare_publish_stop_serve_and_retire(self):
        with self.page("/create") as page:
            self.create(page, "orders", declare=True)
            expect(page.locator("#stream-tags .tag")).to_have_text(["active", "control API"])
            self.open_tab(page, "Live tail")
            self.write_row(page, '{"id": 7, "note": "by hand"}')
            page.locator("#publish-button").click()
            expect(page.locator("#publish-replies")).to_contain_text("stored at offset 1")
            found = self.rows(page)
            self.assertEqual((found[0]["id"], found[0]["note"]), ("7", "by hand"))
            self.open_tab(page, "Settings")
            state = self.detail(page, "State")
            expect(state).to_have_text("serving")
            page.locator("#serving-stop").click()
            self.confirm(page)
            expect(state).to_have_text("stopped")
            expect(page.locator("#serving-stop")).to_be_disabled()
            expect(page.locator("#stream-notice")).to_contain_text("stopped")
            self.go(page, "/streams?state=stopped")
            page.locator("#streams-table").get_by_role("link", name="orders").click()
            self.open_tab(page, "Settings")
            page.locator("#serving-serve").click()
            expect(state).to_have_text("serving")
            page.locator("#serving-retire").click()
            self.confirm(page)
            expect(state).to_have_text("retired")
            expect(page.locator("#migrate-status")).to_have_text("A retired stream cannot be migrated.")

    def test_serving_buttons_wait_for_the_declaration(self):
        with self.page("/create") as page:
            self.create(page, "slow", declare=True)
            self.open_tab(page, "Settings")
            expect(page.locator("#serving-stop")).to_be_enabled()
            self.go(page, "/streams")
            held = []
            page.route("**/control/v1/streams/slow", lambda route: held.append(route))
            with page.expect_request("**/control/v1/streams/slow"):
                self.go(page, "/streams/slow/settings")
            expect(page.locator("#serving")).to_be_visible()
            self.assertEqual(page.locator("#serving button:enabled").count(), 0)
            self.assertEqual(page.locator("#serving-details").inner_text(), "")
            held[0].continue_()
            expect(page.locator("#serving-stop")).to_be_enabled()

    def test_tail_follows_migration_and_recreation(self):
        self.broker.admin("create", stream="only", schema=SCHEMA)
        self.broker.insert("only", [{"id": 1, "note": "first"}] * 300)
        samples = SampleProxy()
        with self.page("/streams/only/tail", strict=False, prepare=samples.watch) as page:
            self.rows(page, 100)
            samples.paused = True
            self.broker.admin("migrate", stream="only", schema={"properties": {"code": {"type": "string"}}, "required": ["code"]})
            self.broker.insert("only", [{"code": "second"}])
            expect(page.locator("#tail-table")).to_contain_text("second")
            self.assertEqual([row["code"] for row in self.rows(page)], ["second"])
            page.locator("#publish-button").click()
            expect(page.locator("#publish-replies")).to_contain_text("stored at offset")
            # Recreate the stream while the last sample still describes the old one.
            self.broker.call("DELETE", "/v1/streams/only")
            self.broker.call("POST", "/v1/streams", {"name": "only"})
            self.broker.insert("only", [{"of": "third"}])
            expect(page.locator("#tail-table")).to_contain_text("third")

    def test_history_follows_migration_and_recovers_from_a_404(self):
        self.broker.admin("create", stream="changing", schema=SCHEMA)
        self.broker.insert("changing", [{"id": 1, "note": "first"}])
        with self.page("/streams/changing/history", strict=False) as page:
            expect(page.locator("#browse-table")).to_contain_text("first")
            self.broker.admin("migrate", stream="changing", schema={"properties": {"code": {"type": "string"}}, "required": ["code"]})
            # The older row keeps its dropped columns.
            expect(page.locator("#browse-table th")).to_have_text(["offset", "committed", "code", "id", "note"])
            page.route("**/entries?*", lambda route: route.fulfill(status=404), times=1)
            with page.expect_response(lambda response: response.status == 404):
                page.locator("#browse-last").click()
            expect(page.locator("#browse-status")).to_contain_text("1 row, offsets 1 to 1")

    def test_tail_starts_within_max_replay_despite_holes(self):
        broker = self.start_broker(f"[[stream]]\nname = 'long'\nmax_replay = 10\nschema = '{json.dumps(SCHEMA)}'\n")
        broker.insert("long", [{"id": number} for number in range(1, 31)])
        broker.call("POST", "/v1/streams/long/erasures", {"where": {"id": [2, 3]}})
        with self.page("/streams/long/tail") as page:
            page.locator("#tail-from").select_option("earliest")
            expect(page.locator("#tail-status")).to_contain_text("Subscribed, from offset")
            expect(page.locator("#tail-table tbody tr td:first-child").first).to_have_text("30")

    def test_snippets_replay_only_within_max_replay(self):
        broker = self.start_broker(f"[[stream]]\nname = 'long'\nmax_replay = 10\nschema = '{json.dumps(SCHEMA)}'\n")
        broker.insert("long", [{"id": number} for number in range(10)])
        with self.page("/streams/long/snippets") as page:
            expect(page.locator("#connect")).to_contain_text("/long?offset=0'")
            broker.insert("long", [{"id": 10}])
            expect(page.locator("#connect")).not_to_contain_text("offset=0")

    def test_batch_reply_shows_offset_range_and_stats_snippet_follows_config(self):
        for stats, offered in (("'/info'", ["/info'"]), ("false", [])):
            self.start_broker(f"stats = {stats}\n[[stream]]\nname = 't'\nschema = '{json.dumps(SCHEMA)}'\n")
            with self.page("/streams/t/tail") as page:
                self.write_row(page, json.dumps([{"id": number} for number in range(4)]))
                page.locator("#publish-button").click()
                expect(page.locator("#publish-replies li span")).to_have_text("stored at offsets 1 to 4")
                self.open_tab(page, "Snippets")
                expect(page.locator("#connect .snippet:visible", has_text="Statistics")).to_contain_text(offered)
                expect(page.locator("#connect .snippet:visible")).to_have_count(5 + len(offered))

    def test_live_stream_beyond_the_sample_is_counted_and_has_a_page(self):
        self.start_broker("".join(f'[[stream]]\nname = "s{number:03}"\n' for number in range(257)))
        with self.page() as page:
            page.evaluate("window.peers = ['', '', '?publish'].map((query) => new WebSocket(`ws://${location.host}/s256${query}`))")
            expect(page.locator('[data-tile="connections"]')).to_contain_text("2 subscribers, 1 publisher")
            self.go(page, "/streams")
            expect(page.locator("#streams-count")).to_have_text("1 to 50 of 257 streams · live metrics cover the busiest 256")
            self.go(page, "/streams/s256/tail")
            expect(page.locator("#tail-status")).to_contain_text("Subscribed")
            self.open_tab(page, "History")
            expect(page.locator("#browse-table")).to_contain_text("not durable")
            self.open_tab(page, "Settings")
            expect(page.locator("#retain-status")).to_contain_text("requires a durable stream")

    def test_durable_stream_beyond_the_sample_is_browsable(self):
        self.broker.call("POST", "/v1/streams", {"name": "unlisted"})
        self.broker.insert("unlisted", [{"id": 0}])
        samples = SampleProxy()
        samples.omit = "unlisted"
        with self.page("/streams/unlisted/history", prepare=samples.watch) as page:
            expect(page.locator("#browse-status")).to_contain_text("to 1 (latest)")
            self.broker.insert("unlisted", [{"id": number} for number in range(300)])
            expect(page.locator("#browse-next")).to_be_enabled()
            page.locator("#browse-last").click()
            expect(page.locator("#browse-status")).to_contain_text("to 301 (latest)")

    def test_changed_profile_revision_shows_an_error(self):
        broker = self.start_broker('[registry.profiles.local]\nrevision = "1"\n')
        headers = {"If-None-Match": "*", "Idempotency-Key": "first", "Content-Type": "application/json"}
        broker.call("PUT", "/control/v1/streams/old", {"schema": SCHEMA, "storage_profile": "local"}, headers)
        broker.stop()
        broker.config = broker.config.replace("1", "2")
        broker.start()
        with self.page("/streams/old/settings", strict=False) as page:
            expect(page.locator("#serving-status")).to_contain_text("profile revision changed")

    def test_rejected_row_shows_the_reason(self):
        with self.page("/streams/fixed/tail") as page:
            self.write_row(page, '{"id": "x"}')
            page.keyboard.press("Tab")
            page.keyboard.press("Enter")
            reply = page.locator("#publish-replies li").first
            expect(reply).to_contain_text("rejected")
            expect(reply).to_have_attribute("data-tone", "bad")
            page.locator("#publish-row").fill('{"id": ')
            expect(page.locator("#publish-status")).to_contain_text("invalid JSON")
            expect(page.locator("#publish-button")).to_be_disabled()

    def test_schema_is_validated_on_input(self):
        with self.page("/create") as page:
            status, editor, button = page.locator("#create-status"), page.locator("#create-schema"), page.locator("#create-button")
            page.locator("#create-name").fill("validated")
            for text, expected in [
                ('{"type": "object",\n "properties": ', "invalid JSON"),
                ('{"type": "object"}', "at least one column"),
                ('{"properties": {"a": {"type": "integer"}}}', "must be in “required”"),
                ('{"properties": {"a": {"type": "uuid"}}, "required": ["a"]}', "unknown type “uuid”"),
                ('{"properties": {"litelink_offset": {"type": "integer"}}, "required": ["litelink_offset"]}', "reserved column name"),
                ('{"properties": {"a": {"type": "array"}}, "required": ["a"]}', "missing “items”"),
            ]:
                editor.fill(text)
                expect(status).to_contain_text(expected)
                expect(editor).to_have_attribute("aria-invalid", "true")
                expect(button).to_be_disabled()
            editor.fill(json.dumps({
                "properties": {
                    "a": {"type": "integer"}, "b": {"type": ["string", "null"], "contentEncoding": "base16"},
                    "c": {"type": "object", "properties": {"d": {"type": "number"}}, "required": ["d"]},
                    "e": {"type": "array", "items": {"type": "boolean"}},
                },
                "required": ["a", "c", "e"],
            }))
            expect(status).to_have_text("4 columns: a int64, b bytes?, c struct {d: double}, e list of boolean")
            expect(button).to_be_enabled()
            page.locator("#create-name").fill("bad name")
            expect(status).to_contain_text("A name must start with a letter")
            expect(button).to_be_disabled()

    def test_schema_with_other_keywords_is_checked_by_the_broker(self):
        side = {"$defs": {"Side": {"enum": ["buy", "sell"], "type": "string"}}, "required": ["side", "at"],
                "properties": {"side": {"$ref": "#/$defs/Side"}, "at": {"type": "string", "format": "date-time"}}}
        with self.page("/create", allowed=[400]) as page:
            self.create(page, "generated", {**side, "$defs": {}}, False)
            expect(page.locator("#create-status")).to_contain_text("#/$defs/Side")
            self.create(page, "generated", side, False)
            expect(page.locator('#columns-table [data-label="Name"]')).to_have_text(["side", "at"])
            expect(page.locator('#columns-table [data-label="Type"]').last).to_have_text("date-time")

    def test_creation_preserves_column_order(self):
        names = ["id", "2025", "2024"]
        schema = {"properties": dict.fromkeys(names, {"type": "integer"}), "required": names}
        with self.page() as page:
            for name, declare in (("years", False), ("declared-years", True)):
                self.go(page, "/create")
                self.create(page, name, schema, declare)
                expect(page.locator("#stream-name")).to_have_text(name)
                expect(page.locator('#columns-table [data-label="Name"]')).to_have_text(names)
                self.assertEqual(list(self.broker.admin("show", stream=name)["schema"]["properties"]), names)

    def test_rejected_creation_shows_the_reason(self):
        with self.page("/create", strict=False) as page:
            status = page.locator("#create-status")
            page.locator("#create-sort").fill("nowhere")
            self.create(page, "unsorted")
            expect(status).to_contain_text("nowhere")
            expect(status).to_have_attribute("data-tone", "bad")

    def test_operation_polling_stops_on_403_and_404(self):
        statuses = []
        with self.page("/create", strict=False) as page:
            page.route("**/operations/*", lambda route: route.fulfill(status=statuses.pop(0) if statuses else 500))
            for permanent in (403, 404):
                statuses[:] = [503, permanent, 200]
                self.create(page, f"unseen{permanent}", declare=True)
                expect(page.locator("#create-status")).to_contain_text(f"status unavailable: HTTP {permanent}")
                # Two polling intervals.
                page.wait_for_timeout(500)
                self.assertEqual(statuses, [200])

    def test_creation_by_keyboard(self):
        with self.page("/create", scheme="dark") as page:
            expect(page.locator("#create-declare")).to_be_visible()
            page.locator("#create-name").focus()
            page.keyboard.type("by-keyboard")
            # The sample button, four fields for each of three columns, and the button that adds one.
            for _ in range(14):
                page.keyboard.press("Tab")
            expect(page.get_by_role("button", name="Add column")).to_be_focused()
            for wanted in ["schema", "sort", "key", "time", "unique", "once", "declare", "profile", "serve", "button"]:
                page.keyboard.press("Tab")
                expect(page.locator(f"#create-{wanted}")).to_be_focused()
                if wanted == "declare":
                    page.keyboard.press("Space")
            self.assert_readable(page)
            page.keyboard.press("Enter")
            expect(page.locator("#stream-name")).to_be_focused()
            expect(page.locator("#stream-tags")).to_contain_text("control API")

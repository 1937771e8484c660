"""Browser tests of declaring streams, changing their state, publishing rows and tracking operations."""

import json
import re
import time
import urllib.request

from playwright.sync_api import expect

from console.broker import Broker
from console.browser import CONTRASTS, WAIT_MS, Page, SampleProxy
from support.settings import BINARY

# Stopping a stream first flushes it to its Iceberg table, which can be slow on a loaded machine.
expect.set_options(timeout=WAIT_MS)

SCHEMA = {"type": "object", "properties": {"id": {"type": "integer"}, "note": {"type": ["string", "null"]}}, "required": ["id"]}


class Control(Page):
    @classmethod
    def setUpClass(cls):
        cls.broker = Broker(BINARY)
        cls.broker.start()
        cls.addClassCleanup(cls.broker.folder.cleanup)
        cls.addClassCleanup(cls.broker.kill)
        cls.address = cls.broker.address
        cls.open_browser()

    def declare(self, page, name, schema=None):
        page.locator("#declare-name").fill(name)
        page.locator("#declare-schema").fill(json.dumps(schema or SCHEMA))
        page.locator("#declare-button").click()

    def row_of(self, page, name):
        return page.locator("#control-table tbody tr", has=page.get_by_role("cell", name=name, exact=True))

    def test_declare_serve_publish_and_stop(self):
        samples = SampleProxy()
        with self.page(prepare=samples.watch, stopping="orders") as page:
            expect(page.locator("#control-body")).to_be_visible()
            self.declare(page, "orders")
            expect(page.locator("#operations")).to_contain_text("Declare orders")
            expect(page.locator("#operations li", has_text="Serve orders").locator(".tag")).to_have_text("done")
            row = self.row_of(page, "orders")
            expect(row.locator("td").nth(1)).to_have_text("serving")
            # The declared stream can be tailed and published to.
            page.locator("#streams-table").get_by_role("button", name="orders", exact=True).click()
            expect(page.locator("#publish-stream")).to_have_text("orders")
            self.write_row(page, '{"id": 7, "note": "by hand"}')
            page.locator("#publish-button").click()
            expect(page.locator("#publish-replies")).to_contain_text("stored at offset 1")
            found = self.rows(page)
            self.assertEqual((found[0]["id"], found[0]["note"]), ("7", "by hand"))
            with urllib.request.urlopen(f"http://{self.address}/metrics", timeout=60) as answer:
                counts = re.findall(r"^streamcast_deflate_output_bytes_total\S* (\d+)", answer.read().decode(), re.MULTILINE)
            self.assertGreater(sum(map(int, counts)), 0, "rows sent to the browser must be compressed")
            self.screenshot(page, "control-light")
            # The retention poll (every 10 s) can run before a sample reports that the stream has stopped.
            samples.paused = True
            page.get_by_role("button", name="Stop orders").click()
            expect(row.locator("td").nth(1)).to_have_text("stopped")
            expect(page.locator("#retain-details")).to_contain_text('stream "orders" not found')
            samples.paused = False
            expect(page.locator("#retain-stream")).not_to_have_text("orders")
            expect(page.get_by_role("button", name="Stop orders")).to_be_disabled()
            page.get_by_role("button", name="Serve orders").click()
            expect(row.locator("td").nth(1)).to_have_text("serving")

    def start_broker(self, config: str) -> Broker:
        """Starts a separate broker and points this test's pages at it."""
        broker = Broker(BINARY, config)
        self.addCleanup(broker.folder.cleanup)
        broker.start()
        self.addCleanup(broker.kill)
        self.address = broker.address
        return broker

    def test_panels_follow_migration_recreation_and_restart(self):
        broker = self.start_broker("[registry]\n")
        broker.call("POST", "/v1/streams", {"name": "only", "schema": SCHEMA})
        broker.insert("only", [{"id": 1, "note": "first"}] * 300)
        samples = SampleProxy()
        with self.page(strict=False, prepare=samples.watch) as page:
            status = page.locator("#browse-status")
            expect(status).to_contain_text("offsets 201 to 300")
            self.rows(page, 100)
            samples.paused = True
            # Migrate to a different schema.
            broker.stop()
            broker.path("other.json").write_text(json.dumps({"properties": {"code": {"type": "string"}}, "required": ["code"]}))
            broker.command("migrate", "only", "--schema", str(broker.path("other.json")), "--root", str(broker.path("root")))
            broker.start()
            expect(page.locator("#browse-table")).not_to_contain_text("first")
            broker.insert("only", [{"code": "second"}])
            expect(page.locator("#tail-table")).to_contain_text("second")
            self.assertEqual([row["code"] for row in self.rows(page)], ["second"])
            page.locator("#browse-offset").fill("301")
            page.locator("#browse-go").click()
            expect(page.locator("#browse-table")).to_contain_text("second")
            page.locator("#publish-button").click()
            expect(page.locator("#publish-replies")).to_contain_text("stored at offset")
            # Recreate the stream while the last sample still describes the old one.
            broker.call("DELETE", "/v1/streams/only")
            broker.call("POST", "/v1/streams", {"name": "only"})
            broker.insert("only", [{"of": "third"}])
            expect(page.locator("#tail-table")).to_contain_text("third")
            expect(status).to_have_text(re.compile("^(1 row, offsets 1 to 1|No rows yet)"))
            # After a 404, the history panel recovers on the next greeting.
            page.route("**/entries?*", lambda route: route.fulfill(status=404), times=1)
            page.locator("#browse-last").click()
            expect(page.locator("#browse-last")).to_be_disabled()
            broker.stop()
            broker.start()
            expect(status).to_contain_text("1 row, offsets 1 to 1")

    def test_tail_starts_within_max_replay_despite_holes(self):
        broker = self.start_broker(f"[[stream]]\nname = 'long'\nmax_replay = 10\nschema = '{json.dumps(SCHEMA)}'\n")
        broker.insert("long", [{"id": number} for number in range(1, 31)])
        broker.call("POST", "/v1/streams/long/erasures", {"where": {"id": [2, 3]}})
        with self.page() as page:
            page.locator("#tail-from").select_option("earliest")
            expect(page.locator("#tail-status")).to_contain_text("Subscribed, from offset")
            expect(page.locator("#tail-table tbody tr td:first-child").first).to_have_text("30")

    def test_snippets_replay_only_within_max_replay(self):
        broker = self.start_broker(f"[[stream]]\nname = 'long'\nmax_replay = 10\nschema = '{json.dumps(SCHEMA)}'\n")
        broker.insert("long", [{"id": number} for number in range(10)])
        with self.page() as page:
            expect(page.locator("#connect")).to_contain_text("/long?offset=0'")
            broker.insert("long", [{"id": 10}])
            expect(page.locator("#connect")).not_to_contain_text("offset=0")

    def test_batch_reply_shows_offset_range_and_stats_snippet_follows_config(self):
        for stats, offered in (("'/info'", ["/info'"]), ("false", [])):
            self.start_broker(f"stats = {stats}\n[[stream]]\nname = 't'\nschema = '{json.dumps(SCHEMA)}'\n")
            with self.page() as page:
                expect(page.locator("#publish-stream")).to_have_text("t")
                self.write_row(page, json.dumps([{"id": number} for number in range(4)]))
                page.locator("#publish-button").click()
                expect(page.locator("#publish-replies li span")).to_have_text("stored at offsets 1 to 4")
                expect(page.locator("#connect .snippet:visible", has_text="Statistics")).to_contain_text(offered)
                expect(page.locator("#connect .snippet:visible")).to_have_count(5 + len(offered))

    def test_unlisted_live_stream_is_counted_and_selectable_by_url(self):
        self.start_broker("".join(f'[[stream]]\nname = "s{number:03}"\n' for number in range(257)))
        with self.page() as page:
            page.evaluate("window.peers = ['', '', '?publish'].map((query) => new WebSocket(`ws://${location.host}/s256${query}`))")
            # The third subscriber is the page's own tail.
            expect(page.locator('[data-tile="connections"]')).to_contain_text("3 subscribers, 1 publisher")

        def link(page):
            page.add_init_script("if (location.host) history.replaceState(null, '', '#s256')")

        # Not strict: the browser logs the 409 response that identifies the stream as non-durable.
        with self.page(prepare=link, strict=False) as page:
            expect(page.locator("#tail-stream")).to_have_value("s256")
            expect(page.locator("#tail-status")).to_contain_text("Subscribed")
            expect(page.locator("#browse-table")).to_contain_text("not durable")

    def test_unlisted_durable_stream_is_selectable_by_url_and_browsable(self):
        broker = self.start_broker("[registry]\n" + "".join(f'[[stream]]\nname = "s{number:03}"\n' for number in range(256)))
        broker.call("POST", "/v1/streams", {"name": "unlisted"})
        broker.insert("unlisted", [{"id": 0}])

        def omits_stream(sample):
            return sample["stream_count"] == 257 and all(stream["name"] != "unlisted" for stream in sample["streams"])

        # The page starts from the latest sample, so wait for one that omits the stream.
        deadline = time.monotonic() + WAIT_MS / 1000
        while not any(map(omits_stream, broker.call("GET", "/console/history")[-1:])):
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.2)
        samples = SampleProxy()
        samples.omit = "unlisted"

        def prepare(page):
            samples.watch(page)
            page.add_init_script("if (location.host) history.replaceState(null, '', '#unlisted')")

        with self.page(prepare=prepare) as page:
            expect(page.locator("#tail-stream")).to_have_value("unlisted")
            expect(page.locator("#browse-status")).to_contain_text("to 1 (latest)")
            expect(page.locator("#lake-aside")).to_contain_text("limited to the busiest 256 of 257")
            broker.insert("unlisted", [{"id": number} for number in range(300)])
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
        with self.page(strict=False) as page:
            expect(page.locator("#control-aside")).to_contain_text("profile revision changed")

    def test_rejected_row_shows_the_reason(self):
        with self.page() as page:
            page.locator("#streams-table").get_by_role("button", name="fixed", exact=True).click()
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
        with self.page() as page:
            status, editor, button = page.locator("#declare-status"), page.locator("#declare-schema"), page.locator("#declare-button")
            page.locator("#declare-name").fill("validated")
            for text, expected in [
                ('{"type": "object",\n "properties": ', "invalid JSON"),
                ('{"type": "object"}', "at least one column"),
                ('{"properties": {"a": {"type": "integer"}}}', "must be in “required”"),
                ('{"properties": {"a": {"type": "uuid"}}, "required": ["a"]}', "unknown type “uuid”"),
                ('{"properties": {"a": {"type": "string", "format": "uuid"}}, "required": ["a"]}', "does not support “format”"),
                ('{"properties": {"a": {"type": "integer", "minimum": 0}}, "required": ["a"]}', "unsupported keyword"),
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
            page.locator("#declare-name").fill("bad name")
            expect(status).to_contain_text("A name must start with a letter")
            expect(button).to_be_disabled()

    def test_declaration_preserves_column_order(self):
        names = ["id", "2025", "2024"]
        with self.page() as page:
            expect(page.locator("#control-body")).to_be_visible()
            with page.expect_request(lambda request: request.method == "PUT") as sent:
                self.declare(page, "years", {"properties": dict.fromkeys(names, {"type": "integer"}), "required": names})
            self.assertEqual(list(json.loads(sent.value.post_data)["schema"]["properties"]), names)
            expect(page.locator("#operations li", has_text="Serve years").locator(".tag")).to_have_text("done")

    def test_rejected_declaration_shows_the_reason(self):
        with self.page(strict=False) as page:
            expect(page.locator("#control-body")).to_be_visible()
            self.declare(page, "fixed")
            expect(page.locator("#operations li").first).to_contain_text("declared in the configuration file")

    def test_operation_polling_stops_on_403_and_404(self):
        statuses = []
        with self.page(strict=False) as page:
            page.route("**/operations/*", lambda route: route.fulfill(status=statuses.pop(0) if statuses else 500))
            expect(page.locator("#control-body")).to_be_visible()
            for permanent in (403, 404):
                statuses[:] = [503, permanent, 200]
                self.declare(page, f"unseen{permanent}")
                expect(page.locator("#operations li").first).to_contain_text(f"status unavailable: HTTP {permanent}")
                # Two polling intervals.
                page.wait_for_timeout(500)
                self.assertEqual(statuses, [200])

    def test_stale_list_response_is_discarded(self):
        held = []
        with self.page() as page:
            expect(page.locator("#control-aside")).to_have_text(re.compile(r"^\d+ streams? declared$"))
            page.route("**/control/v1/streams?*", lambda route: held.append(route))
            self.declare(page, "newer")
            expect(page.locator("#operations li", has_text="Serve newer").locator(".tag")).to_have_text("done")
            # At least three list requests are pending. Answer the second, then the first; the last stays in flight.
            held[1].continue_()
            expect(self.row_of(page, "newer")).to_be_visible()
            held[0].fulfill(json={"streams": [], "next_cursor": None})
            page.wait_for_timeout(300)
            self.assertEqual(self.row_of(page, "newer").count(), 1)

    def test_keyboard_operation_and_contrast_in_dark_theme(self):
        with self.page(scheme="dark", reduced_motion="reduce") as page:
            expect(page.locator("#control-body")).to_be_visible()
            page.locator("#declare-name").focus()
            page.keyboard.type("by-keyboard")
            for wanted in ["declare-profile", "declare-schema", "declare-once", "declare-serve", "declare-button"]:
                page.keyboard.press("Tab")
                self.assertEqual(page.evaluate("document.activeElement.id"), wanted)
            page.keyboard.press("Enter")
            expect(page.locator("#operations li", has_text="Serve by-keyboard").locator(".tag")).to_have_text("done")
            page.wait_for_timeout(1_500)
            low_contrast = [entry for entry in page.evaluate(CONTRASTS) if entry[0] < 4.5]
            self.assertEqual(low_contrast, [])
            self.screenshot(page, "control-dark")

    def test_no_horizontal_overflow(self):
        for width in (360, 1_000):
            with self.page(width=width, height=800) as page:
                expect(page.locator("#control-body")).to_be_visible()
                self.assertLessEqual(page.evaluate("document.documentElement.scrollWidth"), width)

"""Declaring, serving, publishing and following operations on the page, with a broker of its own."""

import json
import re
import time
import urllib.request

import checks
from broker import Broker
from playwright.sync_api import expect

# A stream that stops brings its rows into its table first, which takes its time on a busy machine.
expect.set_options(timeout=checks.WAIT_MS)

SCHEMA = {"type": "object", "properties": {"id": {"type": "integer"}, "note": {"type": ["string", "null"]}}, "required": ["id"]}


class Control(checks.Page):
    @classmethod
    def setUpClass(cls):
        cls.broker = Broker(checks.BINARY)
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

    def test_a_stream_is_declared_served_written_to_and_stopped(self):
        samples = checks.Samples()
        with self.page(prepare=samples.watch, going="orders") as page:
            expect(page.locator("#control-body")).to_be_visible()
            self.declare(page, "orders")
            expect(page.locator("#operations")).to_contain_text("Declare orders")
            expect(page.locator("#operations li", has_text="Serve orders").locator(".tag")).to_have_text("done")
            row = self.row_of(page, "orders")
            expect(row.locator("td").nth(1)).to_have_text("serving")
            # It is a stream like any other: tailed, and published to.
            page.locator("#streams-table").get_by_role("button", name="orders", exact=True).click()
            expect(page.locator("#publish-stream")).to_have_text("orders")
            self.write_row(page, '{"id": 7, "note": "by hand"}')
            page.locator("#publish-button").click()
            expect(page.locator("#publish-replies")).to_contain_text("stored at offset 1")
            found = self.rows(page)
            self.assertEqual((found[0]["id"], found[0]["note"]), ("7", "by hand"))
            with urllib.request.urlopen(f"http://{self.address}/metrics", timeout=60) as answer:
                made = re.findall(r"^streamcast_deflate_made_bytes_total\S* (\d+)", answer.read().decode(), re.MULTILINE)
            self.assertGreater(sum(map(int, made)), 0, "the browser gets compressed rows")
            self.picture(page, "control-light")
            # The page asks every ten seconds how long rows are kept, and may do so before it has heard that the stream has stopped.
            samples.held = True
            page.get_by_role("button", name="Stop orders").click()
            expect(row.locator("td").nth(1)).to_have_text("stopped")
            expect(page.locator("#retain-facts")).to_contain_text("there is no stream")
            samples.held = False
            expect(page.locator("#retain-stream")).not_to_have_text("orders")
            expect(page.get_by_role("button", name="Stop orders")).to_be_disabled()
            page.get_by_role("button", name="Serve orders").click()
            expect(row.locator("td").nth(1)).to_have_text("serving")

    def another_broker(self, config: str) -> Broker:
        """The one of this test's pages."""
        broker = Broker(checks.BINARY, config)
        self.addCleanup(broker.folder.cleanup)
        broker.start()
        self.addCleanup(broker.kill)
        self.address = broker.address
        return broker

    def test_the_only_stream_is_followed_through_its_life(self):
        broker = self.another_broker("[registry]\n")
        broker.call("POST", "/v1/streams", {"name": "only", "schema": SCHEMA})
        broker.insert("only", [{"id": 1, "note": "first"}] * 300)
        samples = checks.Samples()
        with self.page(calm=False, prepare=samples.watch) as page:
            status = page.locator("#browse-status")
            expect(status).to_contain_text("offsets 201 to 300")
            self.rows(page, 100)
            samples.held = True
            # Other columns.
            broker.stop()
            broker.path("other.json").write_text(json.dumps({"properties": {"code": {"type": "string"}}, "required": ["code"]}))
            broker.command("migrate", "only", "--schema", str(broker.path("other.json")), "--root", str(broker.path("root")))
            broker.start()
            expect(page.locator("#browse-table")).not_to_contain_text("first")
            broker.insert("only", [{"code": "second"}])
            expect(page.locator("#tail-table")).to_contain_text("second")
            self.assertEqual([row["code"] for row in self.rows(page)], ["second"])
            page.locator("#browse-first").click()
            expect(page.locator("#browse-table")).to_contain_text("second")
            page.locator("#publish-button").click()
            expect(page.locator("#publish-replies")).to_contain_text("stored at offset")
            # Made anew, while the samples still tell of the old one.
            broker.call("DELETE", "/v1/streams/only")
            broker.call("POST", "/v1/streams", {"name": "only"})
            broker.insert("only", [{"of": "third"}])
            expect(page.locator("#tail-table")).to_contain_text("third")
            expect(status).to_have_text(re.compile("^(1 row, offsets 1 to 1|No row yet)"))
            # Not there when it is asked for, and then there again.
            page.route("**/entries?*", lambda route: route.fulfill(status=404), times=1)
            page.locator("#browse-last").click()
            expect(page.locator("#browse-last")).to_be_disabled()
            broker.stop()
            broker.start()
            expect(status).to_contain_text("1 row, offsets 1 to 1")

    def test_the_tail_begins_within_reach_where_old_rows_are_erased(self):
        broker = self.another_broker(f"[[stream]]\nname = 'long'\nmax_replay = 10\nschema = '{json.dumps(SCHEMA)}'\n")
        broker.insert("long", [{"id": number} for number in range(1, 31)])
        broker.call("POST", "/v1/streams/long/erasures", {"where": {"id": [2, 3]}})
        with self.page() as page:
            page.locator("#tail-from").select_option("earliest")
            expect(page.locator("#tail-status")).to_contain_text("Subscribed, from offset")
            expect(page.locator("#tail-table tbody tr td:first-child").first).to_have_text("30")

    def test_a_replay_is_suggested_only_while_it_would_be_served(self):
        broker = self.another_broker(f"[[stream]]\nname = 'long'\nmax_replay = 10\nschema = '{json.dumps(SCHEMA)}'\n")
        broker.insert("long", [{"id": number} for number in range(10)])
        with self.page() as page:
            expect(page.locator("#connect")).to_contain_text("/long?offset=0'")
            broker.insert("long", [{"id": 10}])
            expect(page.locator("#connect")).not_to_contain_text("offset=0")

    def test_a_list_is_answered_with_its_range_and_statistics_are_offered_where_they_are(self):
        for stats, offered in (("'/info'", ["/info'"]), ("false", [])):
            self.another_broker(f"stats = {stats}\n[[stream]]\nname = 't'\nschema = '{json.dumps(SCHEMA)}'\n")
            with self.page() as page:
                expect(page.locator("#publish-stream")).to_have_text("t")
                self.write_row(page, json.dumps([{"id": number} for number in range(4)]))
                page.locator("#publish-button").click()
                expect(page.locator("#publish-replies li span")).to_have_text("stored at offsets 1 to 4")
                expect(page.locator("#connect .line:visible", has_text="Statistics")).to_contain_text(offered)
                expect(page.locator("#connect .line:visible")).to_have_count(5 + len(offered))

    def test_a_live_stream_that_is_not_among_the_busiest_is_counted_and_linked_to(self):
        self.another_broker("".join(f'[[stream]]\nname = "s{number:03}"\n' for number in range(257)))
        with self.page() as page:
            page.evaluate("window.peers = ['', '', '?publish'].map((query) => new WebSocket(`ws://${location.host}/s256${query}`))")
            # The third is the page's own tail.
            expect(page.locator('[data-tile="connections"]')).to_contain_text("3 subscribers, 1 publisher")

        def link(page):
            page.add_init_script("if (location.host) history.replaceState(null, '', '#s256')")

        # The browser tells of the 409 by which the page learns that the stream has no log.
        with self.page(prepare=link, calm=False) as page:
            expect(page.locator("#tail-stream")).to_have_value("s256")
            expect(page.locator("#tail-status")).to_contain_text("Subscribed")
            expect(page.locator("#browse-table")).to_contain_text("not logged")

    def test_a_stream_that_is_not_among_the_busiest_is_linked_to_and_browsed(self):
        broker = self.another_broker("[registry]\n" + "".join(f'[[stream]]\nname = "s{number:03}"\n' for number in range(256)))
        broker.call("POST", "/v1/streams", {"name": "unlisted"})
        broker.insert("unlisted", [{"id": 0}])

        def leaves_it_out(sample):
            return sample["stream_count"] == 257 and all(stream["name"] != "unlisted" for stream in sample["streams"])

        # The page begins with the last sample that there is.
        deadline = time.monotonic() + checks.WAIT_MS / 1000
        while not any(map(leaves_it_out, broker.call("GET", "/console/history")[-1:])):
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.2)
        samples = checks.Samples()
        samples.without = "unlisted"

        def prepare(page):
            samples.watch(page)
            page.add_init_script("if (location.host) history.replaceState(null, '', '#unlisted')")

        with self.page(prepare=prepare) as page:
            expect(page.locator("#tail-stream")).to_have_value("unlisted")
            expect(page.locator("#browse-status")).to_contain_text("to 1, the newest")
            expect(page.locator("#lake-aside")).to_contain_text("only among the busiest 256 of 257")
            broker.insert("unlisted", [{"id": number} for number in range(300)])
            expect(page.locator("#browse-next")).to_be_enabled()
            page.locator("#browse-last").click()
            expect(page.locator("#browse-status")).to_contain_text("to 301, the newest")

    def test_a_list_that_a_changed_profile_withholds_says_so(self):
        broker = self.another_broker('[registry.profiles.local]\nrevision = "1"\n')
        headers = {"If-None-Match": "*", "Idempotency-Key": "first", "Content-Type": "application/json"}
        broker.call("PUT", "/control/v1/streams/old", {"schema": SCHEMA, "storage_profile": "local"}, headers)
        broker.stop()
        broker.config = broker.config.replace("1", "2")
        broker.start()
        with self.page(calm=False) as page:
            expect(page.locator("#control-aside")).to_contain_text("profile revision changed")

    def test_a_refused_row_says_why(self):
        with self.page() as page:
            page.locator("#streams-table").get_by_role("button", name="fixed", exact=True).click()
            self.write_row(page, '{"id": "x"}')
            page.keyboard.press("Tab")
            page.keyboard.press("Enter")
            reply = page.locator("#publish-replies li").first
            expect(reply).to_contain_text("rejected")
            expect(reply).to_have_attribute("data-tone", "bad")
            page.locator("#publish-row").fill('{"id": ')
            expect(page.locator("#publish-status")).to_contain_text("not JSON")
            expect(page.locator("#publish-button")).to_be_disabled()

    def test_schemas_are_judged_while_they_are_written(self):
        with self.page() as page:
            status, editor, button = page.locator("#declare-status"), page.locator("#declare-schema"), page.locator("#declare-button")
            page.locator("#declare-name").fill("judged")
            for text, says in [
                ('{"type": "object",\n "properties": ', "not JSON"),
                ('{"type": "object"}', "at least one column"),
                ('{"properties": {"a": {"type": "integer"}}}', "must be in “required”"),
                ('{"properties": {"a": {"type": "uuid"}}, "required": ["a"]}', "no type “uuid”"),
                ('{"properties": {"a": {"type": "string", "format": "uuid"}}, "required": ["a"]}', "takes no format"),
                ('{"properties": {"a": {"type": "integer", "minimum": 0}}, "required": ["a"]}', "would have no effect"),
                ('{"properties": {"litelink_offset": {"type": "integer"}}, "required": ["litelink_offset"]}', "the log's own"),
                ('{"properties": {"a": {"type": "array"}}, "required": ["a"]}', "needs “items”"),
            ]:
                editor.fill(text)
                expect(status).to_contain_text(says)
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
            expect(status).to_contain_text("A name has letters")
            expect(button).to_be_disabled()

    def test_columns_are_declared_in_the_order_in_which_they_were_typed(self):
        names = ["id", "2025", "2024"]
        with self.page() as page:
            expect(page.locator("#control-body")).to_be_visible()
            with page.expect_request(lambda request: request.method == "PUT") as sent:
                self.declare(page, "years", {"properties": dict.fromkeys(names, {"type": "integer"}), "required": names})
            self.assertEqual(list(json.loads(sent.value.post_data)["schema"]["properties"]), names)
            expect(page.locator("#operations li", has_text="Serve years").locator(".tag")).to_have_text("done")

    def test_what_the_broker_refuses_is_explained(self):
        with self.page(calm=False) as page:
            expect(page.locator("#control-body")).to_be_visible()
            self.declare(page, "fixed")
            expect(page.locator("#operations li").first).to_contain_text("declared in the configuration file")

    def test_an_operation_that_is_not_to_be_seen_is_asked_after_no_more(self):
        statuses = []
        with self.page(calm=False) as page:
            page.route("**/operations/*", lambda route: route.fulfill(status=statuses.pop(0) if statuses else 500))
            expect(page.locator("#control-body")).to_be_visible()
            for lasting in (403, 404):
                statuses[:] = [503, lasting, 200]
                self.declare(page, f"unseen{lasting}")
                expect(page.locator("#operations li").first).to_contain_text(f"cannot be followed: HTTP {lasting}")
                # The time of two more questions.
                page.wait_for_timeout(500)
                self.assertEqual(statuses, [200])

    def test_a_list_that_is_late_does_not_replace_a_newer_one(self):
        held = []
        with self.page() as page:
            expect(page.locator("#control-aside")).to_have_text(re.compile(r"^\d+ streams? declared$"))
            page.route("**/control/v1/streams?*", lambda route: held.append(route))
            self.declare(page, "newer")
            expect(page.locator("#operations li", has_text="Serve newer").locator(".tag")).to_have_text("done")
            # It has asked three times at least, and the last stays under way.
            held[1].continue_()
            expect(self.row_of(page, "newer")).to_be_visible()
            held[0].fulfill(json={"streams": [], "next_cursor": None})
            page.wait_for_timeout(300)
            self.assertEqual(self.row_of(page, "newer").count(), 1)

    def test_it_works_by_keyboard_in_the_dark(self):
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
            poor = [entry for entry in page.evaluate(checks.CONTRASTS) if entry[0] < 4.5]
            self.assertEqual(poor, [])
            self.picture(page, "control-dark")

    def test_a_narrow_window_scrolls_only_down(self):
        for width in (360, 1_000):
            with self.page(width=width, height=800) as page:
                expect(page.locator("#control-body")).to_be_visible()
                self.assertLessEqual(page.evaluate("document.documentElement.scrollWidth"), width)

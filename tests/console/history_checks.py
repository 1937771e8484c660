"""Browsing history, files and tables, and how long rows are kept, with a broker of its own."""

import json
import re
import subprocess

import checks
from broker import Broker
from playwright.sync_api import expect

# Rows stay in the journal until the broker stops, so that the figures are known.
CONFIG = """
[registry]

[lake]
flush_every_s = 0
"""
NESTED = {"type": "object", "required": ["leg", "key", "days"], "properties": {
    "leg": {"type": "object", "required": ["id"], "properties": {"id": {"type": "integer"}}},
    "key": {"type": "string", "contentEncoding": "base64", "format": "bytes16"},
    "days": {"type": "object", "additionalProperties": {"type": "integer"}}}}
COLUMNS = {"type": "object", "properties": {"id": {"type": "integer"}, "kind": {"type": "string"}}, "required": ["id", "kind"]}
# A page of rows comes in four pieces, each when it is called for. `left` counts them.
SLOW_LINE = """() => {
  const fast = fetch;
  window.fetch = async (path, options) => {
    const answer = await fast(path, options);
    if (!path.includes("/entries?limit=100")) return answer;
    const bytes = await answer.bytes(), size = Math.ceil(bytes.length / 4);
    return new Response(new ReadableStream({ start(line) {
      options.signal.onabort = () => line.error();
      window.left = 4;
      window.nextPiece = () => {
        if (options.signal.aborted) return;
        line.enqueue(bytes.slice((4 - left) * size, (5 - left) * size));
        if (--left === 0) line.close();
      };
    } }));
  };
}"""


class History(checks.Page):
    @classmethod
    def setUpClass(cls):
        cls.broker = Broker(checks.BINARY, CONFIG)
        cls.broker.start()
        cls.addClassCleanup(cls.broker.folder.cleanup)
        cls.addClassCleanup(cls.broker.kill)
        # A stream whose first rows are in its table alone, which replays do not read.
        cls.broker.call("POST", "/v1/streams", {"name": "trimmed", "schema": COLUMNS})
        cls.broker.insert("trimmed", [{"id": number, "kind": "old"} for number in range(1, 41)])
        cls.broker.stop()
        cls.broker.command("flush", "trimmed", "--evict", "--root", str(cls.broker.path("root")))
        cls.broker.start()
        cls.broker.insert("trimmed", [{"id": number, "kind": "new"} for number in range(41, 51)])
        # One whose offsets go on far behind its last rows, as after a migration.
        cls.broker.call("POST", "/v1/streams", {"name": "moved", "schema": COLUMNS})
        cls.broker.insert("moved", [{"id": number, "kind": "old"} for number in range(1, 121)])
        cls.broker.call("POST", "/v1/streams", {"name": "nested", "schema": NESTED})
        cls.broker.stop()
        wider = cls.broker.path("wider.json")
        wider.write_text(json.dumps({**COLUMNS, "properties": {**COLUMNS["properties"], "more": {"type": ["string", "null"]}}}))
        cls.broker.command("migrate", "moved", "--schema", str(wider), "--root", str(cls.broker.path("root")))
        cls.broker.start()
        cls.broker.insert("moved", [{"id": 121, "kind": "new"}])
        cls.broker.call("POST", "/v1/streams", {"name": "orders", "schema": COLUMNS})
        for batch in range(4):
            cls.broker.insert("orders", [{"id": 100 * batch + number, "kind": "ab"[number % 2]} for number in range(100)])
        cls.broker.call("POST", "/v1/streams", {"name": "events"})
        made = cls.broker.insert("events", [{"user": number, "exact": 9007199254740993} for number in range(10)])
        gone = [made["entries"][number]["id"] for number in (3, 4, 7)]
        cls.broker.call("POST", "/v1/streams/events/erasures", {"entryIds": gone})
        cls.address = cls.broker.address
        cls.open_browser()

    def choose(self, page, name):
        page.locator("#streams-table").get_by_role("button", name=name, exact=True).click()
        expect(page.locator("#browse-stream")).to_have_text(name)

    def offsets(self, page):
        cells = page.locator("#browse-table tbody tr:not(.hole) td:first-child")
        return [int(text) for text in cells.all_text_contents()]

    def status(self, page, text):
        expect(page.locator("#browse-status")).to_have_text(re.compile(text))

    def test_pages_forward_and_backward_and_by_offset(self):
        with self.page() as page:
            self.choose(page, "orders")
            self.status(page, "^100 rows, offsets 301 to 400, the newest$")
            expect(page.locator("#browse-next")).to_be_disabled()
            page.locator("#browse-previous").click()
            self.status(page, "offsets 201 to 300$")
            page.locator("#browse-limit").select_option("50")
            self.status(page, "offsets 201 to 250$")
            page.locator("#browse-previous").click()
            self.status(page, "offsets 151 to 200$")
            page.locator("#browse-first").click()
            self.status(page, "offsets 1 to 50$")
            expect(page.locator("#browse-previous")).to_be_disabled()
            page.locator("#browse-next").click()
            self.status(page, "offsets 51 to 100$")
            page.locator("#browse-offset").fill("330")
            page.locator("#browse-offset").press("Enter")
            self.status(page, "offsets 330 to 379$")
            self.assertEqual(self.offsets(page), list(range(330, 380)))
            page.locator("#browse-next").click()
            self.status(page, "^21 rows, offsets 380 to 400, the newest$")
            page.locator("#browse-previous").click()
            self.status(page, "offsets 330 to 379$")
            # The arrow keys turn pages in the table.
            page.locator("#browse-rows").focus()
            page.keyboard.press("ArrowLeft")
            self.status(page, "offsets 280 to 329$")
            page.keyboard.press("ArrowRight")
            self.status(page, "offsets 330 to 379$")

    def test_pages_of_rows_that_fill_an_answer_end_where_they_should(self):
        self.broker.call("POST", "/v1/streams", {"name": "large"})
        for _ in range(4):
            self.broker.insert("large", [{"text": "x" * 200_000}] * 11)
        self.broker.insert("large", [{"text": "last"}])
        with self.page() as page:
            self.choose(page, "large")
            self.status(page, "to 45, the newest$")
            page.locator("#browse-offset").fill("45")
            page.locator("#browse-go").click()
            self.status(page, "^1 row")
            page.locator("#browse-previous").click()
            self.status(page, "to 44$")
        self.broker.call("DELETE", "/v1/streams/large")

    def test_a_page_that_does_not_come_is_given_up(self):
        held, wanted = [], "**/entries?limit=100&offset=201"
        with self.page(prepare=lambda page: page.clock.install()) as page:
            self.choose(page, "orders")
            self.status(page, "offsets 301 to 400")
            page.route(wanted, lambda route: held.append(route))
            with page.expect_request(wanted):
                page.locator("#browse-previous").click()
            page.clock.fast_forward(50_000)
            self.status(page, "cannot be reached")
            page.locator("#browse-first").click()
            self.status(page, "offsets 1 to 100$")

    def test_a_page_is_waited_for_as_long_as_pieces_of_it_come(self):
        with self.page(prepare=lambda page: page.clock.install()) as page:
            self.choose(page, "orders")
            self.status(page, "offsets 301 to 400")
            # The tail has asked for its last rows.
            expect(page.locator("#tail-status")).to_contain_text("Subscribed")
            page.evaluate(SLOW_LINE)
            for button, pieces, says in ("#browse-previous", 4, "offsets 201 to 300$"), ("#browse-first", 1, "cannot be reached"):
                page.locator(button).click()
                page.wait_for_function("() => window.left === 4")
                for _ in range(pieces):
                    page.clock.fast_forward(15_000)
                    page.evaluate("nextPiece()")
                page.clock.fast_forward(50_000)
                self.status(page, says)

    def test_rows_that_come_later_are_the_next_page(self):
        self.broker.call("POST", "/v1/streams", {"name": "growing"})
        self.broker.insert("growing", [{"n": 1}])
        with self.page() as page:
            self.choose(page, "growing")
            self.status(page, "^1 row, offsets 1 to 1, the newest$")
            expect(page.locator("#browse-next")).to_be_disabled()
            self.broker.insert("growing", [{"n": 2}, {"n": 3}])
            expect(page.locator("#browse-next")).to_be_enabled()
            page.locator("#browse-next").click()
            self.status(page, "^2 rows, offsets 2 to 3, the newest$")

    def test_the_row_that_is_offered_has_all_of_its_digits(self):
        with self.page() as page:
            self.choose(page, "events")
            expect(page.locator("#publish-row")).to_have_value(re.compile('"exact":9007199254740993}$'))
            expect(page.locator("#connect")).to_contain_text('"exact":9007199254740993}\' |')

    def test_odd_rows_are_shown_as_they_are_and_harm_no_shell(self):
        self.broker.call("POST", "/v1/streams", {"name": "odd"})
        row = {"text": "\x7f\x7f';\n\\n", "nested": [9007199254740993]}
        self.broker.insert("odd", [row])
        with self.page() as page:
            self.choose(page, "odd")
            self.assertEqual(json.loads(self.rows(page)[0]["row"]), row)
            expect(page.locator("#connect")).to_contain_text(f"wscat -c 'ws://{self.address}/odd?offset=0'")
            line = page.locator("#connect code", has_text="streamcast-uring publish").text_content()
            self.assertTrue(line.isprintable(), line)
            self.assertEqual(json.loads(subprocess.check_output(["sh", "-c", line.split(" | ")[0]])), row)
            self.broker.insert("odd", [{"wide": "x" * 100_000}])
            self.assertLess(len(self.rows(page, 2)[0]["row"]), 1_100)

    def test_rows_that_come_before_the_tail_of_an_empty_stream_is_subscribed_are_shown(self):
        self.broker.call("POST", "/v1/streams", {"name": "early"})
        samples = checks.Samples()
        with self.page(prepare=samples.watch) as page:
            expect(page.locator("#streams-table").get_by_role("button", name="early", exact=True)).to_be_visible()
            samples.held = True
            self.broker.insert("early", [{"n": 1}])
            self.choose(page, "early")
            self.assertEqual([shown["offset"] for shown in self.rows(page)], ["1"])

    def test_the_tail_misses_nothing_over_a_restart_and_mixes_no_streams(self):
        self.broker.call("POST", "/v1/streams", {"name": "twice"})
        samples = checks.Samples()
        with self.page(calm=False, prepare=samples.watch) as page:
            self.choose(page, "twice")
            expect(page.locator("#tail-status")).to_contain_text("Subscribed")
            # No sample is to tell the page that the name was free in between, nor that there are rows.
            samples.held = True
            self.broker.stop()
            self.broker.start()
            self.broker.insert("twice", [{"of": "first"}] * 2)
            self.assertEqual([shown["offset"] for shown in self.rows(page, 2)], ["2", "1"])
            self.broker.call("DELETE", "/v1/streams/twice")
            expect(page.locator("#tail-status")).to_contain_text("4404 no such stream")
            self.broker.call("POST", "/v1/streams", {"name": "twice"})
            self.broker.insert("twice", [{"of": "second"}] * 5)
            expect(page.locator("#tail-table")).not_to_contain_text("first")
            expect(page.locator("#tail-status")).to_contain_text("Subscribed")

    def test_streams_that_are_left_at_once_are_left_silently(self):
        with self.page() as page:
            page.evaluate("""async () => {
                for (let turn = 0; turn < 10; turn += 1) {
                    for (const button of document.querySelectorAll("#streams-table button.name")) {
                        // Its history is asked for in vain, which browsers tell.
                        if (button.textContent === "moved") continue;
                        button.click();
                        await new Promise((done) => setTimeout(done));
                    }
                }
            }""")
            self.choose(page, "orders")
            expect(page.locator("#tail-table tbody tr")).to_have_count(100)

    def test_a_filter_holds_in_both_directions(self):
        with self.page() as page:
            self.choose(page, "orders")
            self.status(page, "the newest")
            page.locator("#browse-limit").select_option("50")
            page.locator("#browse-where").fill("kind=a")
            page.locator("#browse-where").press("Enter")
            self.status(page, r'^50 rows, offsets 301 to 399.*where \{"kind":"a"\}$')
            self.assertEqual(self.offsets(page), list(range(301, 400, 2)))
            page.locator("#browse-previous").click()
            self.status(page, "offsets 201 to 299")
            page.locator("#browse-next").click()
            self.status(page, "offsets 301 to 399")
            page.locator("#browse-where").press("Enter")
            self.status(page, "offsets 301 to 399 where")
            page.locator("#browse-next").click()
            self.status(page, "^No row from offset 400 on")
            page.locator("#browse-previous").click()
            self.status(page, "offsets 301 to 399")
            page.locator("#browse-where").fill("kind=c")
            page.locator("#browse-where").press("Enter")
            self.status(page, "^No row")
            expect(page.locator("#browse-table")).to_contain_text("No row here passes the filter")

    def test_filters_that_make_no_sense_are_explained(self):
        with self.page(calm=False) as page:
            self.choose(page, "orders")
            self.status(page, "the newest")
            for text, says in [("kind", "expected column=value"), ("nowhere=1", "nowhere")]:
                page.locator("#browse-where").fill(text)
                page.locator("#browse-where").press("Enter")
                self.status(page, says)
                expect(page.locator("#browse-where")).to_have_attribute("aria-invalid", "true")
            page.locator("#browse-where").fill("")
            page.locator("#browse-offset").fill("-3")
            page.locator("#browse-go").click()
            self.status(page, "whole number")
            page.locator("#browse-offset").fill("1,000,000")
            page.locator("#browse-go").click()
            self.status(page, "beyond the head of the stream, 401")

    def test_erased_rows_are_shown_as_holes(self):
        with self.page() as page:
            self.choose(page, "events")
            expect(page.locator("#browse-table tbody tr")).to_have_count(9)
            self.assertEqual(self.offsets(page), [1, 2, 3, 6, 7, 9, 10])
            holes = page.locator("#browse-table tr.hole").all_text_contents()
            self.assertEqual([text.split(" no row")[0] for text in holes], ["offsets 4 to 5 hold", "offset 8 holds"])
            expect(page.locator("#browse-table")).to_contain_text('{"user":9,"exact":9007199254740993}')
            self.picture(page, "browse-light")

    def test_pages_go_back_over_holes_that_are_longer_than_a_page(self):
        self.broker.call("POST", "/v1/streams", {"name": "sparse", "schema": COLUMNS})
        kinds = ["gone"] * 150 + ["old"] * 3 + ["gone"] * 250 + ["new"] * 2 + ["gone"] * 150
        self.broker.insert("sparse", [{"id": 0, "kind": kind} for kind in kinds])
        self.broker.call("POST", "/v1/streams/sparse/erasures", {"where": {"kind": "gone"}})
        with self.page() as page:
            self.choose(page, "sparse")
            self.status(page, "^2 rows, offsets 404 to 405, the newest$")
            page.locator("#browse-previous").click()
            self.status(page, "^3 rows, offsets 151 to 153$")
            page.locator("#browse-previous").click()
            expect(page.locator("#browse-previous")).to_be_disabled()
            self.status(page, "^3 rows, offsets 151 to 153$")

    def test_rows_that_are_not_kept_are_named_with_a_way_on(self):
        with self.page(calm=False) as page:
            self.choose(page, "trimmed")
            self.status(page, "offsets 41 to 50")
            expect(page.locator("#browse-previous")).to_be_disabled()
            page.locator("#browse-offset").fill("5")
            page.locator("#browse-go").click()
            self.status(page, "not kept any more; the first that is has offset 41")
            expect(page.locator("#browse-table")).to_contain_text("in a table alone")
            self.picture(page, "browse-expired")
            page.get_by_role("button", name="Go to offset 41").click()
            self.status(page, "^10 rows, offsets 41 to 50, the newest$")
            page.locator("#browse-first").click()
            self.status(page, "offsets 41 to 50")

    def test_the_newest_rows_are_shown_where_the_log_begins_behind_them(self):
        with self.page(calm=False) as page:
            self.choose(page, "moved")
            self.status(page, "^1 row, .*, the newest$")
            expect(page.locator("#browse-previous")).to_be_disabled()
            page.locator("#tail-from").select_option("recent")
            expect(page.locator("#tail-status")).to_contain_text("the first that can be replayed")
            self.assertEqual([row["kind"] for row in self.rows(page)], ["new"])

    def test_the_last_rows_of_the_tail_go_back_over_the_gap_of_a_restore(self):
        former, heir = Broker(checks.BINARY, CONFIG), Broker(checks.BINARY, CONFIG)
        for broker in former, heir:
            self.addCleanup(broker.folder.cleanup)
            self.addCleanup(broker.kill)
        former.start()
        former.call("POST", "/v1/streams", {"name": "back", "schema": COLUMNS})
        former.insert("back", [{"id": number, "kind": "old"} for number in range(1, 151)])
        former.stop()
        former.command("flush", "back", "--root", str(former.path("root")))
        heir.command("restore", "back", "--published", f"file://{former.path('root')}", "--root", str(heir.path("root")))
        heir.start()
        heir.insert("back", [{"id": number, "kind": "new"} for number in range(151, 154)])
        self.address = heir.address
        with self.page() as page:
            self.choose(page, "back")
            page.locator("#tail-from").select_option("recent")
            expect(page.locator("#tail-table tbody tr td:nth-child(3)")).to_have_text([str(number) for number in range(153, 53, -1)])

    def test_the_row_that_is_offered_is_one_that_the_stream_takes(self):
        with self.page() as page:
            self.choose(page, "nested")
            expect(page.locator("#publish-row")).to_have_value(re.compile('"leg":{"id":1}'))
            page.locator("#publish-button").click()
            expect(page.locator("#publish-replies li").first).to_contain_text("stored at offset 1")

    def test_the_chosen_stream_stays_when_it_is_not_among_the_busiest(self):
        samples = checks.Samples()
        with self.page(prepare=samples.watch) as page:
            self.choose(page, "orders")
            # One that lists every stream comes between.
            samples.one_more(page)
            samples.without = "orders"
            expect(page.locator("#streams-aside")).to_contain_text("the busiest")
            expect(page.locator("#tail-stream")).to_have_value("orders")
            page.locator("#browse-first").click()
            self.status(page, "offsets 1 to")
            page.locator("#browse-last").click()
            self.status(page, "the newest")

    def test_the_oldest_rows_that_pass_a_filter_stay_when_none_is_before_them(self):
        with self.page() as page:
            self.choose(page, "orders")
            self.status(page, "the newest")
            page.locator("#browse-where").fill("kind=b")
            page.locator("#browse-offset").fill("2")
            page.locator("#browse-where").press("Enter")
            self.status(page, "offsets 2 to .* where")
            page.locator("#browse-previous").click()
            expect(page.locator("#browse-previous")).to_be_disabled()
            self.status(page, "offsets 2 to .* where")

    def test_a_deleted_stream_is_told(self):
        self.broker.call("POST", "/v1/streams", {"name": "shortlived"})
        samples = checks.Samples()
        with self.page(calm=False, prepare=samples.watch) as page:
            self.choose(page, "shortlived")
            expect(page.locator("#browse-table")).to_contain_text("No row here")
            # Asked for before the page has heard that the stream is gone.
            samples.held = True
            self.broker.call("DELETE", "/v1/streams/shortlived")
            page.locator("#browse-last").click()
            self.status(page, "there is no stream")
            # When it has, it turns to another one.
            samples.held = False
            expect(page.locator("#browse-stream")).not_to_have_text("shortlived")

    def test_files_and_tables_tell_how_far_rows_are(self):
        with self.page() as page:
            row = page.locator("#lake-table tbody tr", has=page.get_by_role("button", name="trimmed", exact=True))
            cells = row.locator("td")
            expect(cells.nth(1)).to_have_text("51")
            expect(cells.nth(2)).to_have_text("41 (10 to go)")
            expect(cells.nth(3)).to_have_text("41 (10 to go)")
            expect(cells.nth(4)).to_have_text("41")
            expect(cells.nth(5)).to_have_text(re.compile(r"^\d+ (s|min)"))
            expect(cells.nth(6)).to_have_text("1")
            expect(cells.nth(8)).to_have_text("works")

    def test_how_long_rows_are_kept_is_shown_and_set(self):
        # Other tests count on the rows of other streams.
        self.broker.call("POST", "/v1/streams", {"name": "kept"})
        self.broker.insert("kept", [{"n": 1}])
        with self.page() as page:
            self.choose(page, "kept")
            facts, field, button = page.locator("#retain-facts"), page.locator("#retain-span"), page.locator("#retain-button")
            expect(facts).to_contain_text("for ever")
            expect(field).to_have_value("for ever")
            expect(button).to_be_disabled()
            for text in ("", "30", "d", "-1d", "30 weeks", "0d", "40000d"):
                field.fill(text)
                expect(field).to_have_attribute("aria-invalid", "true")
                expect(button).to_be_disabled()
            asked = []
            page.on("request", lambda request: request.method == "PUT" and asked.append(request.post_data_json["maxAgeS"]))
            page.once("dialog", lambda dialog: dialog.dismiss())
            field.fill("12h")
            button.click()
            expect(facts).to_contain_text("for ever")
            page.on("dialog", lambda dialog: dialog.accept())
            field.fill("36h")
            field.press("Enter")
            expect(page.locator("#retain-status")).to_have_text("Rows are kept for 1 d 12 h.")
            self.assertEqual(self.broker.call("GET", "/v1/streams/kept/retention")["maxAgeS"], 129_600)
            # What is too old is cut off soon, and its files are to be deleted in an hour.
            field.fill("1s")
            button.click()
            expect(page.locator("#retain-status")).to_have_text("Rows are kept for 1 s.")
            field.fill("none")
            button.click()
            expect(page.locator("#retain-status")).to_have_text("Rows are kept for ever.")
            self.assertIsNone(self.broker.call("GET", "/v1/streams/kept/retention")["maxAgeS"])
            self.assertEqual(asked, [129_600, 1, None], "what was dismissed is not sent")

    def test_it_can_be_read_and_scrolls_only_down(self):
        for width, scheme in ((375, "dark"), (1_440, "light")):
            with self.page(width=width, height=800, scheme=scheme, reduced_motion="reduce") as page:
                self.choose(page, "events")
                expect(page.locator("#browse-table tr.hole").first).to_be_visible()
                page.wait_for_timeout(1_500)
                self.assertLessEqual(page.evaluate("document.documentElement.scrollWidth"), width)
                self.assertEqual([entry for entry in page.evaluate(checks.CONTRASTS) if entry[0] < 4.5], [])
                self.picture(page, f"history-{width}-{scheme}")

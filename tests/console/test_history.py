"""Browser tests of a stream's history, live tail and storage details."""

import json
import re
import subprocess

import pytest
from playwright.sync_api import expect

from console.broker import Broker
from console.browser import Page, SampleProxy
from support.settings import BINARY

pytestmark = pytest.mark.extended

# Periodic flushing is disabled, so that the sealed and published offsets are deterministic.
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
# Simulates a slow link: an entries response is split into four chunks, each released by `nextChunk()`. `left` counts the rest.
SLOW_FETCH = """() => {
  const fast = fetch;
  window.fetch = async (path, options) => {
    const answer = await fast(path, options);
    if (!path.includes("/entries?limit=100")) return answer;
    const bytes = await answer.bytes(), size = Math.ceil(bytes.length / 4);
    return new Response(new ReadableStream({ start(line) {
      options.signal.onabort = () => line.error();
      window.left = 4;
      window.nextChunk = () => {
        if (options.signal.aborted) return;
        line.enqueue(bytes.slice((4 - left) * size, (5 - left) * size));
        if (--left === 0) line.close();
      };
    } }));
  };
}"""


class History(Page):
    @classmethod
    def setUpClass(cls):
        cls.broker = Broker(BINARY, CONFIG)
        cls.broker.start()
        cls.addClassCleanup(cls.broker.folder.cleanup)
        cls.addClassCleanup(cls.broker.kill)
        # "trimmed": the first 40 rows exist only in the Iceberg table, which this stream does not replay.
        cls.broker.call("POST", "/v1/streams", {"name": "trimmed", "schema": COLUMNS})
        cls.broker.insert("trimmed", [{"id": number, "kind": "old"} for number in range(1, 41)])
        cls.broker.stop()
        cls.broker.command("flush", "trimmed", "--evict", "--root", str(cls.broker.path("root")))
        cls.broker.config += '[[stream]]\nname = "trimmed"\nreplay_published = false\n'
        cls.broker.start()
        cls.broker.insert("trimmed", [{"id": number, "kind": "new"} for number in range(41, 51)])
        # "moved": a migrated stream, whose current log starts after the first 120 rows.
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
        counts = cls.broker.insert("events", [{"user": number, "exact": 9007199254740993} for number in range(10)])
        gone = [counts["entries"][number]["id"] for number in (3, 4, 7)]
        cls.broker.call("POST", "/v1/streams/events/erasures", {"entryIds": gone})
        cls.address = cls.broker.address
        cls.open_browser()

    def offsets(self, page):
        cells = page.locator("#browse-table tbody tr:not(.hole) td:first-child")
        return [int(text) for text in cells.all_text_contents()]

    def status(self, page, text):
        expect(page.locator("#browse-status")).to_have_text(re.compile(text))

    def test_paging_forward_backward_and_by_offset(self):
        with self.page("/streams/orders/history") as page:
            self.status(page, "^100 rows, offsets 301 to 400 \\(latest\\)$")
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
            self.status(page, "^21 rows, offsets 380 to 400 \\(latest\\)$")
            page.locator("#browse-previous").click()
            self.status(page, "offsets 330 to 379$")
            # Arrow keys page while the table has focus.
            page.locator("#browse-rows").focus()
            page.keyboard.press("ArrowLeft")
            self.status(page, "offsets 280 to 329$")
            page.keyboard.press("ArrowRight")
            self.status(page, "offsets 330 to 379$")

    def test_size_limited_pages_end_at_the_requested_offset(self):
        self.broker.call("POST", "/v1/streams", {"name": "large"})
        for _ in range(4):
            self.broker.insert("large", [{"text": "x" * 200_000}] * 11)
        self.broker.insert("large", [{"text": "last"}])
        with self.page("/streams/large/history") as page:
            self.status(page, "to 45 \\(latest\\)$")
            page.locator("#browse-offset").fill("45")
            page.locator("#browse-go").click()
            self.status(page, "^1 row")
            page.locator("#browse-previous").click()
            self.status(page, "to 44$")
        self.broker.call("DELETE", "/v1/streams/large")

    def test_unanswered_request_times_out(self):
        held, wanted = [], "**/entries?limit=100&offset=201"
        with self.page("/streams/orders/history", prepare=lambda page: page.clock.install()) as page:
            self.status(page, "offsets 301 to 400")
            page.route(wanted, lambda route: held.append(route))
            with page.expect_request(wanted):
                page.locator("#browse-previous").click()
            page.clock.fast_forward(50_000)
            self.status(page, "is unreachable")
            page.locator("#browse-first").click()
            self.status(page, "offsets 1 to 100$")

    def test_each_response_chunk_resets_the_timeout(self):
        with self.page("/streams/orders/history", prepare=lambda page: page.clock.install()) as page:
            self.status(page, "offsets 301 to 400")
            page.evaluate(SLOW_FETCH)
            for button, chunks, expected in ("#browse-previous", 4, "offsets 201 to 300$"), ("#browse-first", 1, "is unreachable"):
                page.locator(button).click()
                page.wait_for_function("() => window.left === 4")
                for _ in range(chunks):
                    page.clock.fast_forward(15_000)
                    page.evaluate("nextChunk()")
                page.clock.fast_forward(50_000)
                self.status(page, expected)

    def test_appended_rows_enable_the_next_page(self):
        self.broker.call("POST", "/v1/streams", {"name": "growing"})
        self.broker.insert("growing", [{"n": 1}])
        with self.page("/streams/growing/history") as page:
            self.status(page, "^1 row, offsets 1 to 1 \\(latest\\)$")
            expect(page.locator("#browse-next")).to_be_disabled()
            self.broker.insert("growing", [{"n": 2}, {"n": 3}])
            expect(page.locator("#browse-next")).to_be_enabled()
            page.locator("#browse-next").click()
            self.status(page, "^2 rows, offsets 2 to 3 \\(latest\\)$")

    def test_prefilled_row_preserves_large_integers(self):
        with self.page("/streams/events/tail") as page:
            expect(page.locator("#publish-row")).to_have_value(re.compile('"exact":9007199254740993}$'))
            self.open_tab(page, "Snippets")
            expect(page.locator("#connect")).to_contain_text('"exact":9007199254740993}\' |')

    def test_unusual_rows_are_displayed_exactly_and_shell_quoted(self):
        self.broker.call("POST", "/v1/streams", {"name": "odd"})
        row = {"text": "\x7f\x7f';\n\\n", "nested": [9007199254740993]}
        self.broker.insert("odd", [row])
        with self.page("/streams/odd/tail") as page:
            self.assertEqual(json.loads(self.rows(page)[0]["row"]), row)
            self.open_tab(page, "Snippets")
            expect(page.locator("#connect")).to_contain_text(f"wscat -c 'ws://{self.address}/odd?offset=0'")
            line = page.locator("#connect code", has_text="streamcast-uring publish").text_content()
            self.assertTrue(line.isprintable(), line)
            self.assertEqual(json.loads(subprocess.check_output(["sh", "-c", line.split(" | ")[0]])), row)
            self.open_tab(page, "Live tail")
            self.broker.insert("odd", [{"wide": "x" * 100_000}])
            self.assertLess(len(self.rows(page, 2)[0]["row"]), 1_100)

    def test_tail_shows_rows_published_since_the_last_sample(self):
        self.broker.call("POST", "/v1/streams", {"name": "early"})
        samples = SampleProxy()
        with self.page("/streams/early", prepare=samples.watch) as page:
            expect(self.detail(page, "Offsets")).to_have_text("no rows")
            samples.paused = True
            self.broker.insert("early", [{"n": 1}])
            self.open_tab(page, "Live tail")
            self.assertEqual([shown["offset"] for shown in self.rows(page)], ["1"])

    def test_tail_resumes_after_restart_and_resets_for_a_recreated_stream(self):
        self.broker.call("POST", "/v1/streams", {"name": "twice"})
        samples = SampleProxy()
        with self.page("/streams/twice/tail", strict=False, prepare=samples.watch) as page:
            expect(page.locator("#tail-status")).to_contain_text("Subscribed")
            # Drop samples, so that the page learns neither of the deletion nor of the new rows from them.
            samples.paused = True
            self.broker.stop()
            self.broker.start()
            self.broker.insert("twice", [{"of": "first"}] * 2)
            self.assertEqual([shown["offset"] for shown in self.rows(page, 2)], ["2", "1"])
            self.broker.call("DELETE", "/v1/streams/twice")
            expect(page.locator("#stream-notice")).to_have_text("There is no stream named twice.")
            self.broker.call("POST", "/v1/streams", {"name": "twice"})
            self.broker.insert("twice", [{"of": "second"}] * 5)
            expect(page.locator("#tail-table")).not_to_contain_text("first")
            expect(page.locator("#tail-status")).to_contain_text("Subscribed")

    def test_rapid_stream_switching_logs_no_warnings(self):
        with self.page() as page:
            page.evaluate("""async () => {
                for (let turn = 0; turn < 10; turn += 1) {
                    for (const route of ["events/tail", "orders/history", "nested/settings", "moved/tail", "moved/connections"]) {
                        location.hash = `/streams/${route}`;
                        await new Promise((done) => setTimeout(done, 5 * turn));
                    }
                }
            }""")
            self.go(page, "/streams/orders/tail")
            expect(page.locator("#tail-table tbody tr")).to_have_count(100)

    def test_filter_applies_when_paging_in_both_directions(self):
        with self.page("/streams/orders/history") as page:
            self.status(page, "latest")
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
            self.status(page, "^No rows from offset 400\\b")
            page.locator("#browse-previous").click()
            self.status(page, "offsets 301 to 399")
            page.locator("#browse-where").fill("kind=c")
            page.locator("#browse-where").press("Enter")
            self.status(page, "^No row")
            expect(page.locator("#browse-table")).to_contain_text("No rows match the filter")

    def test_invalid_filters_and_offsets_show_an_error(self):
        with self.page("/streams/orders/history", strict=False) as page:
            self.status(page, "latest")
            for text, expected in [("kind", "expected column=value"), ("nowhere=1", "nowhere")]:
                page.locator("#browse-where").fill(text)
                page.locator("#browse-where").press("Enter")
                self.status(page, expected)
                expect(page.locator("#browse-where")).to_have_attribute("aria-invalid", "true")
            page.locator("#browse-where").fill("")
            page.locator("#browse-offset").fill("-3")
            page.locator("#browse-go").click()
            self.status(page, "non-negative integer")
            page.locator("#browse-offset").fill("1,000,000")
            page.locator("#browse-go").click()
            self.status(page, "beyond the head of the stream, 401")

    def test_erased_rows_are_shown_as_holes(self):
        with self.page("/streams/events/history") as page:
            expect(page.locator("#browse-table tbody tr")).to_have_count(9)
            self.assertEqual(self.offsets(page), [1, 2, 3, 6, 7, 9, 10])
            holes = page.locator("#browse-table tr.hole").all_text_contents()
            self.assertEqual([text.split(": hole")[0] for text in holes], ["offsets 4 to 5", "offset 8"])
            expect(page.locator("#browse-table")).to_contain_text('{"user":9,"exact":9007199254740993}')
            self.screenshot(page, "browse-light")

    def test_paging_backward_skips_holes_longer_than_a_page(self):
        self.broker.call("POST", "/v1/streams", {"name": "sparse", "schema": COLUMNS})
        kinds = ["gone"] * 150 + ["old"] * 3 + ["gone"] * 250 + ["new"] * 2 + ["gone"] * 150
        self.broker.insert("sparse", [{"id": 0, "kind": kind} for kind in kinds])
        self.broker.call("POST", "/v1/streams/sparse/erasures", {"where": {"kind": "gone"}})
        with self.page("/streams/sparse/history") as page:
            self.status(page, "^2 rows, offsets 404 to 405 \\(latest\\)$")
            page.locator("#browse-previous").click()
            self.status(page, "^3 rows, offsets 151 to 153$")
            page.locator("#browse-previous").click()
            expect(page.locator("#browse-previous")).to_be_disabled()
            self.status(page, "^3 rows, offsets 151 to 153$")

    def test_evicted_rows_link_to_the_earliest_offset(self):
        with self.page("/streams/trimmed/history", strict=False) as page:
            self.status(page, "offsets 41 to 50")
            expect(page.locator("#browse-previous")).to_be_disabled()
            page.locator("#browse-offset").fill("5")
            page.locator("#browse-go").click()
            self.status(page, "no longer available; the earliest offset is 41")
            expect(page.locator("#browse-table")).to_contain_text("only in the Iceberg table")
            self.screenshot(page, "browse-expired")
            page.get_by_role("button", name="Go to offset 41").click()
            self.status(page, "^10 rows, offsets 41 to 50 \\(latest\\)$")
            page.locator("#browse-first").click()
            self.status(page, "no longer available; the earliest offset is 41")

    def test_latest_page_and_recent_rows_cross_a_migration(self):
        with self.page("/streams/moved/history", strict=False) as page:
            self.status(page, "offsets 22 to 121 \\(latest\\)$")
            self.open_tab(page, "Live tail")
            expect(page.locator("#tail-table tbody tr td:nth-child(3)")).to_have_text([str(number) for number in range(121, 21, -1)])

    def test_recent_rows_span_the_offset_gap_of_a_restore(self):
        source, restored = Broker(BINARY, CONFIG), Broker(BINARY, CONFIG)
        for broker in source, restored:
            self.addCleanup(broker.folder.cleanup)
            self.addCleanup(broker.kill)
        source.start()
        source.call("POST", "/v1/streams", {"name": "back", "schema": COLUMNS})
        source.insert("back", [{"id": number, "kind": "old"} for number in range(1, 151)])
        source.admin("flush", stream="back")
        # Only a takeover from a broker that has not released the stream skips offsets.
        source.kill()
        tables = f"file://{source.path('root')}"
        restored.command("restore", "back", "--take-over", "--yes", "--published", tables, "--root", str(restored.path("root")))
        restored.start()
        inserted = restored.insert("back", [{"id": number, "kind": "new"} for number in range(151, 154)])
        self.assertGreater(inserted["offset"], 1 << 32)
        self.address = restored.address
        with self.page("/streams/back/tail") as page:
            expect(page.locator("#tail-table tbody tr td:nth-child(3)")).to_have_text([str(number) for number in range(153, 53, -1)])

    def test_prefilled_row_is_valid_for_a_nested_schema(self):
        with self.page("/streams/nested/tail") as page:
            expect(page.locator("#publish-row")).to_have_value(re.compile('"leg":{"id":1}'))
            page.locator("#publish-button").click()
            expect(page.locator("#publish-replies li").first).to_contain_text("stored at offset 1")

    def test_first_filtered_page_remains_when_paging_backward(self):
        with self.page("/streams/orders/history") as page:
            self.status(page, "latest")
            page.locator("#browse-where").fill("kind=b")
            page.locator("#browse-offset").fill("2")
            page.locator("#browse-where").press("Enter")
            self.status(page, "offsets 2 to .* where")
            page.locator("#browse-previous").click()
            expect(page.locator("#browse-previous")).to_be_disabled()
            self.status(page, "offsets 2 to .* where")

    def test_deleted_stream_is_reported(self):
        self.broker.call("POST", "/v1/streams", {"name": "shortlived"})
        with self.page("/streams/shortlived/history", allowed=[404]) as page:
            expect(page.locator("#browse-table")).to_contain_text("No rows.")
            self.broker.call("DELETE", "/v1/streams/shortlived")
            expect(page.locator("#stream-notice")).to_have_text("There is no stream named shortlived.")
            expect(page.locator("#browse-table")).to_be_hidden()

    def test_details_show_seal_and_publish_progress(self):
        with self.page("/streams/trimmed") as page:
            expect(page.locator('#stream-tiles [data-tile="end"] .value')).to_have_text("51")
            expect(page.locator('#logs-table [data-label="Files"]')).to_have_text("1")
            for term, expected in [
                ("Sealed to", "41 (10 behind)"), ("Published to", "41 (10 behind)"), ("Journal from", "41"),
                ("Publishing lag", re.compile(r"^\d+ (s|min)")), ("Maintenance", "ok"),
            ]:
                expect(self.detail(page, term)).to_have_text(expected)

    def test_holes_are_readable_in_both_themes(self):
        for width, scheme in ((375, "dark"), (1_440, "light")):
            with self.page("/streams/events/history", width=width, height=800, scheme=scheme) as page:
                expect(page.locator("#browse-table tr.hole").first).to_be_visible()
                self.assert_readable(page)

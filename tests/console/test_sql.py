"""Browser tests of the SQL page, and of the live tail's time range, projection and latest values."""

import json
import re

from playwright.sync_api import expect

from console.demo import Demo
from console.sql_page import BIG, PIXELS, HeldQueries, SqlPage, query_route
from support.settings import BINARY


class Sql(SqlPage):
    def test_result_is_exact_and_has_an_address(self):
        with self.page("/sql") as page:
            self.run_query(page, "SELECT symbol, max(price) AS top, max(id) AS id FROM ticks GROUP BY symbol ORDER BY symbol")
            for _ in range(2):
                expect(page.locator("#sql-table th")).to_have_text(["symbol", "top", "id"])
                expect(page.locator("#sql-table tbody tr").first.locator("td")).to_have_text(["AB", "11.00", str(BIG)])
                expect(page.locator("#sql-status")).to_contain_text("3 rows")
                self.assertGreater(page.evaluate(PIXELS, "--s1"), 1000, "one bar per symbol")
                page.reload()

    def test_error_replaces_the_result(self):
        with self.page("/sql?stream=ticks", allowed=[400]) as page:
            expect(page.locator("#sql-table th").first).to_have_text("symbol")
            self.run_query(page, "SELECT missing FROM ticks")
            expect(page.locator("#sql-status")).to_contain_text("missing")
            expect(page.locator("#sql-result")).to_be_hidden()
            expect(page.locator("#sql-chart")).to_be_hidden()

    def test_oversized_result_and_cancellation(self):
        many = "FROM " + ", ".join(f"ticks t{number}" for number in range(14))
        with self.page("/sql", strict=False) as page:
            self.run_query(page, "SELECT repeat('x', 1000) || value AS text FROM range(100000000)")
            expect(page.locator("#sql-status")).to_contain_text("too large")
            self.run_query(page, f"SELECT sum(t0.price + t13.price) {many}")
            page.locator("#sql-cancel").click()
            expect(page.locator("#sql-status")).to_have_text("Cancelled.")
            self.run_query(page, "SELECT count(*) FROM ticks")
            expect(page.locator("#sql-table td")).to_have_text(["7"])

    def test_cells_keep_their_text_across_chunks(self):
        text = '<b>"],[{\\ é😀\n{"error":{}}'
        sql = f"""SELECT value, repeat('{text}', 30) AS "]}}", NULL AS nothing, [{BIG}, 2] AS list, 'null' AS word FROM range(1000)"""
        with self.page("/sql") as page:
            self.show_result(page, sql)
            expect(page.locator("#sql-table th")).to_have_text(["value", "]}", "nothing", "list", "word"])
            rows = page.evaluate("[...document.querySelectorAll('#sql-table tbody tr')].map((row) => [...row.cells].map((cell) => cell.textContent))")
            self.assertEqual(rows, [[str(value), text * 30, "null", f"[{BIG},2]", "null"] for value in range(1000)])
            expect(page.locator("#sql-table td.key")).to_have_count(1000)

    def test_long_result_is_cut_off(self):
        with self.page("/sql") as page:
            # The second query could not finish, so its result shows that the page stops reading.
            for count in (10**6, 10**15):
                self.run_query(page, f"SELECT value, value % 7 AS r{count} FROM generate_series(1,{count})")
                expect(page.locator("#sql-table th")).to_have_text(["value", f"r{count}"])
                expect(page.locator("#sql-status")).to_contain_text("stopped after 50,000 rows; the table shows the first 1,000")
                expect(page.locator("#sql-chart-note")).to_have_text("The result was cut off after 50,000 rows.")
                expect(page.locator("#sql-table tbody tr")).to_have_count(1000)

    def test_wide_result_has_a_bounded_number_of_cells(self):
        columns = ", ".join(f"value AS c{number}" for number in range(100))
        with self.page(query_route(f"SELECT {columns} FROM range(10000)")) as page:
            expect(page.locator("#sql-status")).to_contain_text("stopped after 5,000 rows; the table shows the first 100.")
            expect(page.locator("#sql-table td")).to_have_count(10_000)

    def test_cancel_ends_a_query_whose_rows_are_arriving(self):
        sql = "SELECT value FROM range(1000000000000000) WHERE value % 1000000000000 < 20000"
        with self.page("/sql") as page:
            page.locator("#sql-text").fill(sql)
            with page.expect_response(lambda response: "range(" in (response.request.post_data or "")):
                page.locator("#sql-refresh").check()
            with page.expect_event("requestfailed"):
                page.locator("#sql-cancel").click()
            expect(page.locator("#sql-status")).to_have_text("Cancelled.")
            expect(page.locator("#sql-refresh")).not_to_be_checked()
            self.assertNotIn("refresh", page.url)

    def test_late_error_shows_its_reason(self):
        with self.page("/sql", strict=False) as page:
            with page.expect_response(lambda response: "range(" in (response.request.post_data or "")) as response:
                self.run_query(page, "SELECT value, 1 / (value - 40000) FROM range(50000)")
            self.assertEqual(response.value.status, 200)
            expect(page.locator("#sql-status")).to_contain_text(re.compile("by zero", re.IGNORECASE))
            expect(page.locator("#sql-result")).to_be_hidden()

    def test_incomplete_result_is_not_shown(self):
        with self.page("/sql") as page:
            held = HeldQueries(page, "ticks")
            self.run_query(page, "SELECT id FROM ticks")
            held.next().fulfill(body='{"columns":[{"name":"id","type":"BIGINT"}],"rows":[[1],[2]')
            expect(page.locator("#sql-status")).to_have_text("The connection ended before the result was complete.")
            expect(page.locator("#sql-result")).to_be_hidden()

    def test_refresh_continues_after_a_failure(self):
        with self.page("/sql", strict=False) as page:
            held = HeldQueries(page, "ticks")
            page.locator("#sql-text").fill("SELECT count(*) FROM ticks")
            page.locator("#sql-refresh").check()
            held.next().abort()
            expect(page.locator("#sql-status")).to_have_text("the broker is unreachable Refresh will try again.")
            held.next().fulfill(status=429, body=json.dumps({"error": {"code": "query_busy", "message": "too many queries"}}))
            expect(page.locator("#sql-status")).to_contain_text("too many queries")
            held.next().fallback()
            expect(page.locator("#sql-table td")).to_have_text(["7"])
            expect(page.locator("#sql-result-mark")).to_have_text("refreshing…")
            expect(page.locator("#sql-refresh")).to_be_checked()

    def test_previous_result_is_marked_until_the_next_arrives(self):
        with self.page("/sql") as page:
            marks = page.locator("#sql-chart-mark:visible, #sql-result-mark:visible")
            self.show_result(page, "SELECT at, price FROM ticks")
            expect(marks).to_have_count(0)
            held = HeldQueries(page, "ticks")
            self.run_query(page, "SELECT at, id FROM ticks")
            held.next()
            expect(marks).to_have_text(["previous result"] * 2)
            expect(page.locator("#sql-result")).to_have_attribute("aria-busy", "true")
            self.screenshot(page, "sql-previous")
            page.locator("#sql-cancel").click()
            expect(marks).to_have_text(["previous result"] * 2)
            page.locator("#sql-run").click()
            held.next().fallback()
            expect(page.locator("#sql-table th")).to_have_text(["at", "id"])
            expect(marks).to_have_count(0)

    def test_choosing_a_stream_keeps_the_typed_query(self):
        typed = "SELECT 'my work'"
        with self.page("/sql") as page:
            editor = page.locator("#sql-text")
            editor.fill(typed)
            page.locator("#sql-stream").select_option("ticks")
            expect(page.locator("#sql-example")).to_be_enabled()
            expect(editor).to_have_value(typed)
            page.locator("#sql-example").select_option(label="Price, minute bars")
            expect(page.locator("#sql-series")).to_have_value("candles")
            editor.press("Control+z")
            expect(editor).to_have_value(typed)

    def test_demo_shows_a_price_chart_that_follows_the_trades(self):
        demo = Demo(BINARY)
        self.addCleanup(demo.folder.cleanup)
        demo.start()
        self.addCleanup(demo.kill)
        self.address = demo.address
        with self.page("/streams/trades/tail") as page:
            self.rows(page)
            self.go(page, "/sql?stream=trades&refresh")
            expect(page.locator("#sql-series")).to_have_value("candles")
            page.wait_for_function("() => new Set([...document.querySelectorAll('#sql-table td:nth-child(2)')].map((cell) => cell.textContent)).size >= 4")
            self.assertGreater(page.evaluate(PIXELS, "--good") + page.evaluate(PIXELS, "--bad"), 50)
            self.screenshot(page, "sql-candles")
            page.locator("#sql-refresh").uncheck()
            labels = page.locator("#sql-example option").all_text_contents()[1:]
            self.assertIn("Trades with their quotes", labels)
            for label in labels:
                page.locator("#sql-example").select_option(label=label)
                expect(page.locator("#sql-status")).to_have_text(re.compile(r"^[1-9][\d,]* rows? in"))
            self.show_result(page, page.locator("#sql-text").get_attribute("placeholder"))

    def test_tail_by_key_time_range_and_columns(self):
        with self.page("/streams/ticks/tail") as page:
            offsets = page.locator("#tail-table tbody td:first-child")
            page.locator("#tail-from").select_option("latest")
            expect(offsets).to_have_text(["7", "6", "1"])
            page.locator("#tail-from").select_option("since")
            page.locator("#tail-since").fill(self.between)
            page.locator("#tail-until").fill("now")
            page.locator("#tail-columns").fill("price")
            self.filter(page, "price>=10.25 price<21 symbol^=A")
            expect(page.locator("#tail-status")).to_contain_text("Complete: 2 rows")
            expect(offsets).to_have_text(["6", "4"])
            expect(page.locator("#tail-table th")).to_have_text(["offset", "committed", "price"])

    def test_history_starts_at_a_time(self):
        with self.page("/streams/ticks/history") as page:
            expect(page.locator("#browse-status")).to_contain_text("offsets 1 to 7")
            page.locator("#browse-offset").fill(self.between)
            page.locator("#browse-go").click()
            expect(page.locator("#browse-status")).to_contain_text("offsets 4 to 7")

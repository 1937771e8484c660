"""Browser tests of the SQL page's chart."""

import pytest
from playwright.sync_api import expect

from console.sql_page import PIXELS, SqlPage, query_route

pytestmark = pytest.mark.extended

BARS = """SELECT symbol, time_bucket('1 minute', at) AS minute, first(price, at) AS open, max(price) AS high, min(price) AS low,
last(price, at) AS close FROM ticks GROUP BY 1, 2 ORDER BY 1, 2"""
# Records the texts that are drawn on canvases.
RECORD_LABELS = """{
  window.drawnLabels = [];
  const { fillText } = CanvasRenderingContext2D.prototype;
  CanvasRenderingContext2D.prototype.fillText = function (text, ...position) {
    window.drawnLabels.push(text);
    fillText.call(this, text, ...position);
  };
}"""


def record_labels(page):
    page.add_init_script(RECORD_LABELS)


class Chart(SqlPage):
    def test_text_column_splits_the_chart_into_lines(self):
        for columns, width, scheme in (("at, symbol", 1440, "light"), ("symbol, at", 390, "dark")):
            sql = f"SELECT {columns}, price FROM ticks WHERE symbol <> 'RARE' ORDER BY {columns}"
            with self.page(query_route(sql), width=width, scheme=scheme) as page:
                expect(page.locator("#sql-legend > span")).to_have_text(["2026-01-01T09:02:00.000000Z", "AB 11.00", "CD 21.00"])
                expect(page.locator("#sql-chart-note")).to_be_empty()
                self.assertGreater(min(page.evaluate(PIXELS, color) for color in ("--s1", "--s2")), 50)
                self.assert_readable(page)
                self.screenshot(page, f"sql-lines-{scheme}")

    def test_rows_with_the_same_x_are_all_plotted(self):
        with self.page("/sql", prepare=record_labels) as page:
            self.show_result(page, "SELECT * FROM (VALUES (1, 1000), (1, 1), (2, 2)) AS t (x, y)")
            expect(page.locator("#sql-chart-note")).to_have_text("Drawn at the same x as an earlier row of the series: 1 row.")
            self.assertIn("1000", page.evaluate("drawnLabels"), "the y axis reaches the first row")

    def test_further_text_columns_split_rows_with_the_same_x(self):
        with self.page("/sql") as page:
            self.show_result(page, "SELECT * FROM (VALUES (1, 'A', '<i>buy', 5), (1, 'A', 'sell', 6)) AS t (x, symbol, side, y)")
            expect(page.locator("#sql-legend > span")).to_have_text(["1", "A · <i>buy 5", "A · sell 6"])

    def test_omissions_are_named(self):
        with self.page("/sql") as page:
            note = page.locator("#sql-chart-note")
            self.show_result(page, "SELECT value / 8 AS x, 's' || (value % 8) AS name, value AS y FROM range(16)")
            expect(note).to_have_text("Not shown: s6, s7.")
            page.locator("#sql-group").select_option(label="s7")
            expect(page.locator("#sql-legend > span")).to_have_text(["1", "s7 15"])
            self.show_result(page, "SELECT 'c' || value AS name, value FROM range(60)")
            expect(note).to_have_text("Not shown: 10 rows after the first 50.")
            self.show_result(page, "SELECT * FROM (VALUES (NULL, 1::double), (1, 'NaN'::double), (2, 3::double)) AS t (x, y)")
            expect(note).to_have_text("Not shown: 1 row whose x is null or out of range. Not shown: 1 of the values, for being infinite or NaN.")

    def test_bars_of_several_symbols_become_candles(self):
        with self.page(query_route(BARS) + "&refresh") as page:
            legend = page.locator("#sql-legend > span")
            expect(legend).to_have_text(["2026-01-01T09:02:00.000000Z", "open 11.00", "high 11.00", "low 11.00", "close 11.00"])
            expect(page.locator("#sql-axis")).to_have_text("minute (UTC)")
            expect(page.locator("#sql-chart-note")).to_have_text("Not shown: CD, RARE.")
            self.assertGreater(page.evaluate(PIXELS, "--good"), 0)

            page.locator("#sql-group").select_option(label="CD")
            page.evaluate("document.querySelector('#sql-table tbody').id = 'before-refresh'")
            expect(page.locator("#before-refresh")).to_have_count(0)
            expect(legend.last).to_have_text("close 21.00")

            page.locator("#sql-series").select_option("close")
            page.locator("#sql-group").select_option(label="all")
            expect(legend).to_have_text(["2026-01-01T09:02:00.000000Z", "AB 11.00", "CD 21.00", "RARE –"])

    def test_time_axis_names_its_zone(self):
        with self.page("/sql", prepare=record_labels, timezone_id="America/New_York") as page:
            for time, title, tick in [
                ("at", "t (UTC)", "09:01:00"),
                ("at AT TIME ZONE 'Asia/Tokyo'", "t (local time, without a zone)", "18:01:00"),
            ]:
                self.show_result(page, f"SELECT {time} AS t, price FROM ticks WHERE symbol = 'AB'")
                expect(page.locator("#sql-axis")).to_have_text(title)
                self.assertLessEqual({tick, "2026-01-01"}, set(page.evaluate("drawnLabels.splice(0)")))

    def test_extreme_numbers_get_a_bounded_number_of_ticks(self):
        nanoseconds = 1_767_258_000_000_000_001
        with self.page("/sql", prepare=record_labels) as page:
            for rows, title in [
                (f"({nanoseconds}, 1)", f"x − {nanoseconds}"),
                (f"({nanoseconds}, {nanoseconds}), ({nanoseconds + 1}, {nanoseconds + 300})", f"x − {nanoseconds}"),
                (f"({nanoseconds}::double, -{nanoseconds})", "x"),
                ("(1::double, 0.3::double), (1.0000000000000002::double, 0.30000000000000004::double)", "x"),
                ("(1e300, 1e-300), (-1e300, 2e-300)", "x"),
                ("(0, 0)", "x"),
                ("('2026-01-01T00:00:00.000001Z'::timestamptz, 1), ('2026-01-01T00:00:00.000002Z'::timestamptz, 2)", "x (UTC)"),
                ("('0001-01-01'::date, 1), ('9999-01-01'::date, 2)", "x"),
            ]:
                with self.subTest(rows):
                    self.show_result(page, f"SELECT * FROM (VALUES {rows}) AS t (x, y)")
                    expect(page.locator("#sql-axis")).to_have_text(title)
                    self.assertGreater(page.evaluate(PIXELS, "--s1"), 0)
                    self.assertLess(len(page.evaluate("drawnLabels.splice(0)")), 200)

    def test_lists_and_intervals_are_not_plotted(self):
        with self.page("/sql") as page:
            self.show_result(page, "SELECT 1 AS x, [1, 2] AS list, interval '1 day' AS span")
            expect(page.locator("#sql-chart")).to_be_hidden()

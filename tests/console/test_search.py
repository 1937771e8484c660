"""Browser tests of finding rows: typed filters and times, and searches far into the history."""

import re
from datetime import UTC, datetime, timedelta, timezone
from urllib.request import urlopen

import pytest
from playwright.sync_api import expect

from console.browser import BrokerPage

pytestmark = pytest.mark.extended

TRADES = {"type": "object", "required": ["symbol", "price", "size", "open"], "properties": {
    "symbol": {"type": "string"}, "price": {"type": "number"}, "size": {"type": "integer"}, "open": {"type": "boolean"}}}
FIRST_TRADES = [("BTC-USD", 5.0, 1, True), ("ETH-USD", 10.0, 2, False), ("it's a|b", 20.0, 3, True), ("'BTC-USD'", 1.0, 4, False)]
LONG_ROWS = 300_000


class Search(BrokerPage):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.broker.admin("create", stream="trades", schema=TRADES)
        for values in FIRST_TRADES:
            cls.broker.insert("trades", [dict(zip(TRADES["properties"], values, strict=True))])
        cls.broker.admin("create", stream="pages")
        cls.broker.insert("pages", [{"kind": "ab"[number % 2]} for number in range(400)])
        # "long": offsets 1 to 3 are rare, the next 50,000 are early, and the rest are late.
        cls.broker.admin("create", stream="long")
        cls.broker.insert("long", [{"k": "rare"}] * 3)
        for batch in range(LONG_ROWS // 50_000):
            cls.broker.call("POST", "/v1/streams/long/entries", {"entries": [{"k": "late" if batch else "early"}] * 50_000, "returnEntryIds": False})

    def status(self, page, text):
        expect(page.locator("#browse-status")).to_have_text(re.compile(text))

    def enter(self, page, field, text):
        page.locator(field).fill(text)
        page.locator(field).press("Enter")

    def test_matches_are_found_however_far_back(self):
        with self.page("/streams/long/history") as page:
            self.status(page, "latest")
            self.enter(page, "#browse-where", "k=rare")
            self.status(page, "^3 rows, offsets 1 to 3 where")
            expect(page.locator("#browse-previous")).to_be_disabled()
            self.enter(page, "#browse-where", "k=early")
            self.status(page, "^100 rows, offsets 49,904 to 50,003 where")
            self.enter(page, "#browse-where", "k=absent")
            expect(page.locator("#browse-table")).to_have_text("No rows match the filter.")

    def test_search_crosses_a_migration_and_an_erasure_of_a_retired_stream(self):
        self.broker.admin("create", stream="ended", schema=TRADES)
        row = dict(zip(TRADES["properties"], FIRST_TRADES[0], strict=True))
        self.broker.insert("ended", [{**row, "size": 7}] + [row] * 15_000)
        self.broker.admin("migrate", stream="ended", schema={**TRADES, "properties": {**TRADES["properties"], "note": {"type": ["string", "null"]}}})
        self.broker.insert("ended", [{**row, "size": 7}, {**row, "size": 8}])
        self.broker.call("POST", "/v1/streams/ended/erasures", {"where": {"size": 8}})
        self.broker.admin("retire", stream="ended")
        with self.page("/streams/ended/history") as page:
            self.status(page, "to 15,002")
            self.enter(page, "#browse-where", "size=7")
            self.status(page, "^2 rows, offsets 1 to 15,002")

    def test_long_search_can_be_stopped_and_continued(self):
        held, second_step = [], re.compile(r"offset=250004&where=")
        with self.page("/streams/long/history") as page:
            self.status(page, "latest")
            page.route(second_step, lambda route: held.append(route), times=1)
            with page.expect_request(second_step):
                self.enter(page, "#browse-where", "k=rare")
            self.status(page, "^Searching before offset 290,004")
            self.screenshot(page, "search")
            page.locator("#browse-stop").click()
            self.status(page, "^Stopped.*Previous searches the rows before offset 290,004")
            expect(page.locator("#browse-table")).to_have_text("The search is incomplete.")
            held[0].continue_()
            page.locator("#browse-previous").click()
            self.status(page, "^3 rows, offsets 1 to 3 where")

    def test_forward_search_continues_after_a_response_without_matches(self):
        def run_out_of_time(route):
            # The broker's response when its time for searching ends after the first 1,000 rows.
            route.fulfill(json={**self.broker.call("GET", "/v1/streams/long/entries?limit=1000"), "entries": []})

        with self.page("/streams/long/history") as page:
            self.status(page, "latest")
            page.route(re.compile("where="), run_out_of_time, times=1)
            page.locator("#browse-where").fill("k=late")
            page.locator("#browse-first").click()
            self.status(page, "^100 rows, offsets 50,004 to 50,103 where")

    def test_previous_after_a_late_time_shows_the_newest_page(self):
        for where, newest in (("", "301 to 400"), ("kind=a", "201 to 399")):
            with self.subTest(where), self.page("/streams/pages/history") as page:
                self.status(page, "latest")
                page.locator("#browse-where").fill(where)
                self.enter(page, "#browse-offset", "2999-01-01T00:00:00Z")
                self.status(page, "^No rows since 2999-01-01T00:00:00Z")
                page.locator("#browse-previous").click()
                self.status(page, f"^100 rows, offsets {newest}")

    def test_paging_buttons_apply_the_typed_filter(self):
        with self.page("/streams/pages/history") as page:
            self.status(page, "latest")
            for where, button, expected in [
                ("kind=b", "first", "2 to 200 where"), ("kind=a", "last", "201 to 399 where"), ("kind=b", "previous", "2 to 200 where"),
                ("kind=a", "next", "201 to 399 .*where"), ("", "first", "1 to 100$"), ("kind", "last", "expected column=value"),
            ]:
                page.locator("#browse-where").fill(where)
                page.locator(f"#browse-{button}").click()
                self.status(page, expected)

    def test_filters_in_the_style_of_sql_match(self):
        with self.page("/streams/trades/tail") as page:
            for text, offsets in [
                ("symbol='BTC-USD'", "1"), ("price=>10", "32"), ("price=<5", "41"), ("symbol == ‘ETH-USD’", "2"),
                ("symbol='it''s a|b'|“BTC-USD”", "31"),
                ("symbol=\"'BTC-USD'\"", "4"), ("price>1 AND 'size'<'3'", "21"), ("open=True, size=3", "3"),
            ]:
                self.filter(page, text)
                expect(page.locator("#tail-table tbody td:first-child")).to_have_text(list(offsets))

    def test_filters_that_cannot_match_are_refused(self):
        for tab, prefix in (("tail", "tail"), ("history", "browse")):
            with self.page(f"/streams/trades/{tab}") as page:
                expect(page.locator(f"#{prefix}-table tbody tr")).to_have_count(len(FIRST_TRADES))
                for text, problem in [
                    ("symbol='BTC-USD", "cannot read the value"), ("price===10", "cannot read the value"), ("symbol!=ETH-USD", "no operator !="),
                    ("price<>1", "no operator <>"), ("price=ten", "price holds numbers"), ("size=1.5", "size holds integers"),
                    ("open=yes", "open holds true or false"), ('{"price":[5,"10"]}', "price holds numbers"), ('{"symbol":5}', "symbol holds text"),
                    ("price>7 price>2", "price> appears twice"),
                ]:
                    self.enter(page, f"#{prefix}-where", text)
                    expect(page.locator(f"#{prefix}-status")).to_contain_text(problem)
                    expect(page.locator(f"#{prefix}-where")).to_have_attribute("aria-invalid", "true")

    def test_numbers_keep_their_digits(self):
        self.broker.admin("create", stream="digits")
        urlopen(f"http://{self.broker.address}/v1/streams/digits/entries", b'{"entries":[{"p":1.123456789012345678}]}').close()
        for tab, prefix in (("tail", "tail"), ("history", "browse")):
            with self.page(f"/streams/digits/{tab}") as page:
                expect(page.locator(f"#{prefix}-table tbody")).to_contain_text("1.123456789012345678")

    def test_tail_says_when_it_omits_rows(self):
        with self.page("/streams/pages/tail") as page:
            self.rows(page, 100)
            expect(page.locator("#tail-limit")).to_be_hidden()
            page.locator("#tail-from").select_option("earliest")
            expect(page.locator("#tail-limit")).to_contain_text("Showing the newest 200 of the 400 rows received.")
            self.screenshot(page, "tail-limit")
            page.locator("#tail-limit a").click()
            self.status(page, "latest")

    def test_times_have_a_zone_and_are_accepted_as_shown(self):
        committed_us = self.broker.call("GET", "/v1/streams/trades/entries?offset=3")["entries"][0]["ts"]
        for zone, label, minutes in (("UTC", "UTC", 0), ("Asia/Kolkata", "UTC+5:30", 330), ("Pacific/Honolulu", "UTC-10", -600)):
            local = datetime.fromtimestamp(0, timezone(timedelta(minutes=minutes))) + timedelta(microseconds=committed_us)
            unlabelled = local.strftime("%Y-%m-%d %H:%M:%S.%f")[:-3]
            with self.subTest(zone), self.page("/streams/trades/history", width=390, timezone_id=zone) as page:
                cell = page.locator("#browse-table tbody tr:nth-child(3) td:nth-child(2)")
                expect(cell).to_have_text(f"{unlabelled} {label}")
                expect(cell).to_be_in_viewport(ratio=1)
                self.screenshot(page, "history-phone")
                shown = cell.inner_text()
                for text in (shown, unlabelled, local.isoformat(), local.astimezone(UTC).strftime("%Y-%m-%d %H:%M:%S.%f UTC")):
                    page.locator("#browse-first").click()
                    self.status(page, "offsets 1 to 4")
                    self.enter(page, "#browse-offset", text)
                    self.status(page, "offsets 3 to 4")
                self.open_tab(page, "Live tail")
                page.locator("#tail-from").select_option("since")
                for since, until, offsets in ((shown, "now", "43"), (unlabelled[:10], shown, "21")):
                    page.locator("#tail-since").fill(since)
                    self.enter(page, "#tail-until", until)
                    expect(page.locator("#tail-table tbody td:first-child")).to_have_text(list(offsets))
                expect(page.locator("#tail-table tbody td:nth-child(2)").first).to_be_visible()
                self.assert_readable(page)
                self.screenshot(page, "tail-phone")
                self.open_tab(page, "Details")
                expect(self.detail(page, "Created")).to_have_text(re.compile(f" {re.escape(label)}$"))

    def test_time_of_day_means_today_and_impossible_times_are_refused(self):
        now = "2025-03-04T23:00:00Z"
        with self.page("/streams/trades/history", timezone_id="Asia/Tokyo", prepare=lambda page: page.clock.set_fixed_time(now)) as page:
            self.status(page, "latest")
            for text, since in (("7:30", "2025-03-04T22%3A30%3A00Z"), ("07:30:01.5 UTC", "2025-03-04T07%3A30%3A01.5Z")):
                with page.expect_request(re.compile(f"since={since}$")):
                    self.enter(page, "#browse-offset", text)
            for text in ("2025-02-30 10:00", "25:00", "2025-03-04 10:00 CEST", "yesterday"):
                page.locator("#browse-first").click()
                self.status(page, "offsets 1 to 4")
                self.enter(page, "#browse-offset", text)
                self.status(page, "A time is written as shown")
            self.open_tab(page, "Live tail")
            page.locator("#tail-from").select_option("since")
            self.enter(page, "#tail-since", "yesterday")
            expect(page.locator("#tail-status")).to_contain_text("A time is written as shown")

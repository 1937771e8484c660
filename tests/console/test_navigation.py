"""Browser tests of the menu, the routes and the list of streams."""

import json
import re
from urllib.parse import quote

import pytest
from playwright.sync_api import expect

from console.broker import CONFIG, Broker
from console.browser import Page
from support.settings import BINARY

pytestmark = pytest.mark.extended

ODD_NAME = "<img src=x>?#% é"


class Navigation(Page):
    @classmethod
    def setUpClass(cls):
        cls.broker = Broker(BINARY, CONFIG + "".join(f"[[stream]]\nname = {json.dumps(name)}\n" for name in (ODD_NAME, "")))
        cls.broker.start()
        cls.addClassCleanup(cls.broker.folder.cleanup)
        cls.addClassCleanup(cls.broker.kill)
        cls.address = cls.broker.address
        cls.open_browser()

    def assert_page(self, page, heading, section):
        expect(page.locator("h1:visible")).to_have_text([heading])
        expect(page.locator("#menu [aria-current=page]")).to_have_text([section] if section else [])
        expect(page).to_have_title(f"{heading} · streamcast-uring")

    def test_menu_and_back_button_on_desktop_and_phone(self):
        sections = ["Overview", "Streams", "Connections", "Access"]
        for width in (1_440, 390):
            with self.page(width=width) as page:
                for section in sections[1:]:
                    link = page.locator("#menu").get_by_role("link", name=section)
                    expect(link).to_be_in_viewport()
                    link.click()
                    self.assert_page(page, section, section)
                    expect(page.locator("h1:visible")).to_be_focused()
                for section in reversed(sections[:-1]):
                    page.go_back()
                    self.assert_page(page, section, section)
                page.go_forward()
                self.assert_page(page, "Streams", "Streams")

    def test_stream_tabs_survive_a_reload_and_the_back_button(self):
        with self.page("/streams") as page:
            page.locator("#streams-table").get_by_role("link", name="fixed").click()
            self.open_tab(page, "History")
            page.reload()
            self.assert_page(page, "fixed", "Streams")
            expect(page.locator("#stream-tabs [aria-current=page]")).to_have_text("History")
            expect(page.locator("#browse-status")).to_have_text("No rows yet")
            page.go_back()
            expect(page.locator("#columns-table")).to_be_visible()
            expect(page.locator("#browse-table")).to_be_hidden()

    def test_leaving_the_tail_closes_its_subscription(self):
        with self.page("/streams/fixed/tail") as page:
            expect(page.locator("#tail-status")).to_have_text("Subscribed")
            self.assertEqual(self.broker.admin("connections", stream="fixed")["total"], 1)
            self.open_tab(page, "Connections")
            expect(page.locator("#tab-connections")).to_contain_text("No connections.")

    def test_unusual_names_have_pages_and_are_shown_as_text(self):
        with self.page() as page:
            for shown, name in ((ODD_NAME, ODD_NAME), ("(unnamed)", "")):
                self.go(page, "/streams")
                page.locator("#streams-table").get_by_role("link", name=shown).click()
                self.assert_page(page, shown, "Streams")
                self.open_tab(page, "Live tail")
                expect(page.locator("#tail-status")).to_have_text("Subscribed")
                self.assertTrue(page.url.endswith(f"#/streams/{quote(name, safe='')}/tail"), page.url)
                expect(page.locator("img")).to_have_count(0)

    def test_short_and_unknown_addresses(self):
        with self.page("fixed", allowed=[404]) as page:
            self.assert_page(page, "fixed", "Streams")
            for route in ("/nowhere", "/constructor", "/streams/fixed/nowhere", "/streams/%E0"):
                self.go(page, route)
                self.assert_page(page, "Page not found", None)
            self.go(page, "/streams/absent")
            expect(page.locator("#stream-notice")).to_have_text("There is no stream named absent.")
            expect(page.locator("#stream-tabs")).to_be_hidden()

    def test_five_thousand_streams_are_paged_and_searched(self):
        self.start_broker("".join(f'[[stream]]\nname = "s{number}"\n' for number in range(5_000)))
        with self.page("/streams") as page:
            names, count = page.locator("#streams-table a"), page.locator("#streams-count")
            expect(count).to_contain_text("1 to 50 of 5,000 streams")
            page.locator("#streams-next").click()
            expect(names).to_have_text([f"s{number}" for number in range(50, 100)])
            page.locator("#streams-search").fill("S499")
            matches = ["s499"] + [f"s499{digit}" for digit in range(10)]
            expect(names).to_have_text(matches)
            names.last.click()
            expect(page.locator("#stream-tags")).to_contain_text("live only")
            page.go_back()
            expect(page.locator("#streams-search")).to_have_value("S499")
            expect(names).to_have_text(matches)
            page.locator("#streams-state").select_option("failed")
            expect(page.locator("#streams-table")).to_contain_text("No stream matches.")
            expect(page).to_have_url(re.compile(r"#/streams\?q=S499&state=failed$"))

    def test_streams_are_sorted_by_a_metric(self):
        with self.page("/streams?sort=subscribers") as page:
            names = page.locator("#streams-table a")
            expect(names).to_have_count(3)
            page.evaluate("window.peers = [1, 2].map(() => new WebSocket(`ws://${location.host}/fixed`))")
            expect(names.first).to_have_text("fixed")
            page.locator("#streams-sort").select_option(label="name")
            expect(names.last).to_have_text("fixed")

    def test_late_response_for_another_stream_is_discarded(self):
        held = []
        with self.page() as page:
            page.route("**/v1/admin/show", lambda route: held.append(route), times=1)
            with page.expect_request("**/v1/admin/show"):
                self.go(page, "/streams/fixed")
            self.go(page, "/streams//details")
            expect(page.locator("#stream-tags")).to_contain_text("live only")
            with page.expect_response("**/v1/admin/show"):
                held[0].continue_()
            page.wait_for_timeout(300)
            self.assertIn("live only", page.locator("#stream-tags").text_content())

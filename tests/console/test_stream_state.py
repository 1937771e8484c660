"""Browser tests of what the pages say about a stream: its last row, size, columns and retention, and each publish."""

import re
import time
import urllib.request

from playwright.sync_api import expect

from console.browser import BrokerPage
from support.batch_api_client import until

SCHEMA = {"type": "object", "properties": {"id": {"type": "integer"}}, "required": ["id"]}
WIDER = {**SCHEMA, "properties": {**SCHEMA["properties"], "note": {"type": ["string", "null"]}}}


class StreamState(BrokerPage):
    def cell(self, page, stream, column):
        return page.locator("#streams-table tr", has=page.get_by_role("link", name=stream, exact=True)).locator(f'[data-label="{column}"]')

    def metric(self, name, stream):
        with urllib.request.urlopen(f"http://{self.address}/metrics", timeout=60) as answer:
            found = re.search(rf'^streamcast_stream_{name}{{stream="{stream}"}} (\S+)', answer.read().decode(), re.MULTILINE)
        return found and float(found[1])

    def test_last_row_survives_a_restart(self):
        broker, committed_us = self.start_broker(""), {}
        broker.admin("create", stream="empty", schema=SCHEMA)
        for name in ("journal", "evicted", "migrated", "erased", "evicted-erased"):
            broker.admin("create", stream=name, schema=SCHEMA)
            broker.insert(name, [{"id": 1}, {"id": 2}])
            committed_us[name] = broker.call("GET", f"/v1/streams/{name}/entries")["entries"][-1]["ts"]
            if "evicted" in name:
                broker.admin("flush", stream=name, evict=True)
            if "erased" in name:
                broker.call("POST", f"/v1/streams/{name}/erasures", {"where": {"id": 1}})
        broker.admin("migrate", stream="migrated", schema=WIDER)
        broker.stop()
        broker.start()
        with self.page("/streams") as page:
            for name, ts_us in committed_us.items():
                expect(self.cell(page, name, "Last row")).to_have_text(re.compile(" ago$"))
                self.assertAlmostEqual(self.metric("last_send_timestamp_seconds", name), ts_us / 1e6, delta=1e-5, msg=name)
            expect(self.cell(page, "empty", "Last row")).to_have_text("never")
            self.go(page, "/streams/evicted")
            expect(page.locator('#stream-tiles [data-tile="end"]')).to_contain_text(re.compile("last row: .* ago"))

    def test_size_counts_every_table(self):
        broker = self.start_broker("")
        broker.admin("create", stream="grown", schema=SCHEMA)
        broker.insert("grown", [{"id": number * 7_919 % 10_007} for number in range(5_000)])
        broker.admin("migrate", stream="grown", schema=WIDER)
        broker.insert("grown", [{"id": 0}])
        broker.admin("flush", stream="grown")
        sizes = [log["files"]["bytes"] for log in broker.admin("show", stream="grown")["logs"]]
        self.assertEqual([size > 0 for size in sizes], [True, True])
        for _ in range(2):
            with self.page("/streams") as page:
                expect(self.cell(page, "grown", "Size")).to_have_text(f"{sum(sizes) / 1_000:#.3g} kB")
            self.assertEqual((self.metric("sealed_bytes", "grown"), self.metric("sealed_files", "grown")), (sum(sizes), 2))
            broker.stop()
            broker.start()

    def test_columns_show_nullability_and_constraints(self):
        self.broker.admin("create", stream="limited", schema={"type": "object", "required": ["size", "gaps"], "properties": {
            "size": {"type": "integer", "minimum": 1}, "fee": {"type": ["number", "null"], "minimum": 0, "maximum": 9.5},
            "side": {"type": ["string", "null"], "enum": ["buy", "sell", None]},
            "gaps": {"type": "array", "items": {"type": ["integer", "null"], "maximum": 3}},
        }})
        for width in (1_440, 390):
            with self.page("/streams/limited", width=width) as page:
                expect(page.locator('#columns-table [data-label="Nullable"]')).to_have_text(["no", "yes", "yes", "no"])
                expect(page.locator('#columns-table [data-label="Type"] span span')).to_have_text(["int64", "double", "string", "list of int64?"])
                constraints = ["minimum 1", "minimum 0; maximum 9.5", 'one of "buy", "sell"', "items: maximum 3"]
                expect(page.locator("#columns-table .constraints")).to_have_text(constraints)
                self.assert_readable(page)
                self.screenshot(page, f"constraints-{width}")

    def test_lifted_retention_names_the_rows_that_will_still_be_deleted(self):
        broker = self.start_broker("[lake]\nclean_every_s = 0.2\n")
        broker.admin("create", stream="aged", schema=SCHEMA)
        broker.insert("aged", [{"id": 1}] * 5)
        broker.admin("flush", stream="aged")
        # Let the rows become older than the limit.
        time.sleep(1)
        broker.admin("retain", stream="aged", max_age_us=1_000_000)
        until(lambda: broker.admin("show", stream="aged")["pending_floor"] == 6)
        pending = "Rows below offset 6 have expired already, and will still be deleted."
        with self.page("/streams/aged/settings") as page:
            expect(page.locator("#retain-age")).to_have_value("1s")
            page.locator("#retain-age").fill("none")
            page.locator("#retain-button").click()
            expect(page.locator("#confirm-text")).to_have_text(f"{pending} Rows from offset 6 will be kept: forever.")
            self.confirm(page)
            expect(page.locator("#toast")).to_contain_text(pending)
            expect(page.locator("#retain-status")).to_have_text(f"{pending} Rows from offset 6 are kept: forever.")
            self.screenshot(page, "retention-pending")
            self.open_tab(page, "Details")
            expect(self.detail(page, "Retention")).to_have_text("forever, from offset 6")

    def test_double_click_publishes_once(self):
        self.broker.admin("create", stream="clicked", schema=SCHEMA)
        with self.page("/streams/clicked/tail") as page:
            button, replies = page.locator("#publish-button"), page.locator("#publish-replies li")
            self.write_row(page, '{"id": 1}')
            button.dblclick()
            self.write_row(page, '{"id": 2}')
            # The reply arrives between these clicks.
            button.dblclick(delay=150)
            self.write_row(page, '{"id": 3}')
            button.evaluate("node => { node.click(); node.click(); }")
            expect(replies).to_have_count(3)
            # A later click is meant.
            button.click()
            expect(replies).to_have_count(4)
            expect(button).to_be_focused()
        self.assertEqual([entry["entry"]["id"] for entry in self.broker.call("GET", "/v1/streams/clicked/entries")["entries"]], [1, 2, 3, 3])

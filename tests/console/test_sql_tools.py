"""Browser tests of the SQL page's list of tables, downloads and links."""

import json
import re

import pyarrow.parquet
import pytest
from playwright.sync_api import expect

from console.broker import Broker
from console.sql_page import BIG, CONFIG, HeldQueries, SqlPage, ticks
from support.settings import BINARY

pytestmark = pytest.mark.extended

ODD_SCHEMA = {"type": "object", "properties": {"<b>it's</b>": {"type": ["string", "null"]}}}
ODD_STREAM = f"[[stream]]\nname = 'btc-usd'\nschema = '''{json.dumps(ODD_SCHEMA)}'''\n"


def download(page, label):
    """Clicks a download button and returns the saved file."""
    with page.expect_download() as started:
        page.get_by_role("button", name=label).click()
    return started.value


class Tools(SqlPage):
    def test_tables_and_columns_are_listed_and_inserted(self):
        self.start_broker(CONFIG + ODD_STREAM)
        with self.page("/sql") as page:
            tables = page.locator("#sql-tables")
            expect(tables.locator(".name")).to_have_text(["btc-usd", "ticks"])
            tables.get_by_label("Columns of ticks").click()
            expect(tables.locator("li li .name")).to_have_text(["litelink_offset", "at", "symbol", "price", "id", "streamcast_ts"])
            expect(tables.locator("li li span")).to_have_text(["bigint", "timestamptz", "text", "numeric", "bigint", "timestamptz"])
            self.assert_readable(page)

            tables.get_by_label("Search tables").fill("BTC")
            expect(tables.locator(".name")).to_have_text(["btc-usd"])
            tables.get_by_label("Columns of btc-usd").click()
            page.locator("#sql-text").fill("SELECT")
            tables.get_by_role("button", name="<b>it's</b>").click()
            page.keyboard.type(" FROM ")
            tables.get_by_role("button", name="btc-usd", exact=True).click()
            expect(page.locator("#sql-text")).to_have_value('SELECT "<b>it\'s</b>" FROM "btc-usd"')
            page.keyboard.press("Control+Enter")
            expect(page.locator("#sql-table th")).to_have_text(["<b>it's</b>"])

    def test_list_is_bounded_and_recovers_from_a_failure(self):
        with self.page("/sql", strict=False) as page:
            names = page.locator("#sql-tables .name")
            expect(names).to_have_text(["ticks"])
            held = HeldQueries(page, "information_schema")
            page.locator("#sql-tables-reload").click()
            held.next().abort()
            expect(page.locator("#sql-tables .status")).to_have_text("the broker is unreachable")
            page.locator("#sql-tables-reload").click()
            many = {"columns": [{"name": "table_name", "type": "VARCHAR"}], "rows": [[f"t{number}"] for number in range(1000)]}
            held.next().fulfill(body=json.dumps(many, separators=(",", ":")))
            expect(names).to_have_count(200)
            expect(page.locator("#sql-tables .status")).to_have_text("Search to see the other 800 tables.")

    def test_list_and_download_use_the_credentials(self):
        broker = Broker(BINARY, "[auth]\npolicy = 'policy.toml'\nkeys = 'keys.json'\n" + CONFIG + ODD_STREAM)
        self.addCleanup(broker.folder.cleanup)
        broker.path("policy.toml").write_text("")
        grants = ["--grant", "data.read=ticks", "--grant", "data.publish=ticks"]
        key = re.search(r"sck_\S+", broker.command("keys", "add", "desk", *grants, "--file", str(broker.path("keys.json"))))[0]
        broker.start()
        self.addCleanup(broker.kill)
        broker.call("POST", "/v1/streams/ticks/entries", {"entries": ticks(0, AB="9.50")}, {"Authorization": f"Bearer {key}"})
        with self.browser.new_context() as context:
            page = context.new_page()
            page.goto(f"http://{broker.address}/#/sql")
            page.locator("#signin-secret").fill(key)
            page.locator("#signin-secret").press("Enter")
            expect(page.locator("#sql-tables .name")).to_have_text(["ticks"])
            page.locator("#sql-text").fill("SELECT symbol FROM ticks")
            self.assertEqual(download(page, "Download CSV").path().read_text().split(), ["symbol", "AB"])

    def test_downloads_have_the_whole_result(self):
        with self.page("/sql") as page:
            expect(page.get_by_role("button", name="Download CSV")).to_be_disabled()
            page.locator("#sql-text").fill(f"SELECT value, {BIG} AS id FROM range(60000)")
            csv = download(page, "Download CSV")
            self.assertEqual(csv.suggested_filename, "result.csv")
            self.assertEqual(csv.path().read_text().split(), ["value,id", *(f"{value},{BIG}" for value in range(60_000))])
            parquet = download(page, "Download Parquet")
            self.assertEqual(parquet.suggested_filename, "result.parquet")
            self.assertEqual(pyarrow.parquet.read_table(parquet.path()).to_pydict(), {"value": list(range(60_000)), "id": [BIG] * 60_000})

    def test_failed_or_cancelled_download_saves_nothing(self):
        saved = []
        with self.page("/sql", strict=False) as page:
            page.on("download", lambda file: saved.append(file))
            status = page.locator("#sql-download-status")
            for sql, reason in [("SELECT missing FROM ticks", "missing"), ("SELECT value, 1 / (value - 40000) FROM range(50000)", "by zero")]:
                page.locator("#sql-text").fill(sql)
                for label in ("Download CSV", "Download Parquet"):
                    page.get_by_role("button", name=label).click()
                    expect(status).to_have_text(re.compile(f"^The download failed: .*{reason}"))
            page.locator("#sql-text").fill("SELECT max(value % 7) FROM range(1000000000000000)")
            page.get_by_role("button", name="Download CSV").click()
            page.locator("#sql-cancel").click()
            expect(status).to_have_text("The download was cancelled.")
            expect(page.locator("#sql-cancel")).to_be_disabled()
        self.assertEqual(saved, [])

    def test_copied_link_runs_the_query(self):
        sql = "SELECT 'a&b #1 + 100%' AS text\nFROM ticks LIMIT 1"
        with self.page("/sql", permissions=["clipboard-read", "clipboard-write"]) as page:
            page.locator("#sql-text").fill(sql)
            page.get_by_role("button", name="Copy link").click()
            expect(page.locator("#toast")).to_have_text("Link copied.")
            other = page.context.new_page()
            other.goto(page.evaluate("navigator.clipboard.readText()"))
            expect(other.locator("#sql-text")).to_have_value(sql)
            expect(other.locator("#sql-table td")).to_have_text(["a&b #1 + 100%"])

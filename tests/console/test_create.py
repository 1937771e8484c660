"""Browser tests of the creation form: existing names, the column editor and sample files."""

import gzip
import json
import re
import urllib.error
import urllib.request

from playwright.sync_api import expect

from console.browser import BrokerPage

SCHEMA = {"type": "object", "properties": {"id": {"type": "integer"}, "price": {"type": "number"}, "note": {"type": ["string", "null"]}},
          "required": ["id", "price"]}
CSV = b'at,symbol,price,size,live\n2025-03-04T05:06:07Z,ES,1.000000000000000000001,3,true\n2025-03-04T05:06:08Z,"N\nQ",2.5,,false\n'


class Create(BrokerPage):
    def column(self, page, index, field):
        return page.locator("#create-columns li").nth(index).locator(f'[data-field="{field}"]')

    def add_column(self, page, name, label):
        page.get_by_role("button", name="Add column").click()
        page.keyboard.type(name)
        self.column(page, -1, "type").select_option(label)

    def choose_sample(self, page, name, content):
        with page.expect_file_chooser() as chooser:
            page.locator("#create-sample-button").click()
        chooser.value.set_files({"name": name, "mimeType": "application/octet-stream", "buffer": content})

    def created_schema(self, page, name):
        page.locator("#create-name").fill(name)
        page.locator("#create-button").click()
        expect(page.locator("#stream-name")).to_have_text(name)
        return self.broker.admin("show", stream=name)["schema"]

    def test_existing_name_is_refused(self):
        self.broker.admin("create", stream="taken", schema=SCHEMA, key=["id"])
        with self.page("/create") as page:
            page.locator("#create-key").fill("note")
            for name in ("taken", "fixed"):
                page.locator("#create-name").fill(name)
                expect(page.locator("#create-status")).to_contain_text(f"A stream named {name} exists already.")
                expect(page.locator("#create-button")).to_be_disabled()
                page.locator("#create-name").press("Enter")
        self.assertEqual(self.broker.admin("show", stream="taken")["key"], ["id"])

    def test_name_that_was_taken_while_the_form_was_open_is_refused(self):
        with self.page("/create", prepare=lambda page: page.clock.install()) as page:
            page.locator("#create-name").fill("fixed")
            expect(page.locator("#create-status")).to_contain_text("exists already")
            # Keep the page from listing the streams again by itself.
            page.clock.pause_at(page.evaluate("Date.now()") / 1_000 + 1)
            self.broker.admin("create", stream="raced", schema=SCHEMA, key=["id"])
            page.locator("#create-name").fill("raced")
            page.locator("#create-key").fill("note")
            page.locator("#create-name").press("Enter")
            expect(page.locator("#create-status")).to_contain_text("A stream named raced exists already.")
        self.assertEqual(self.broker.admin("show", stream="raced")["key"], ["id"])

    def test_column_editor_creates_every_type_that_it_offers(self):
        with self.page("/create") as page:
            for _ in range(3):
                self.column(page, 0, "remove").click()
            expect(page.locator("#create-status")).to_have_text("Rows may be any JSON object.")
            self.add_column(page, "price", "decimal (exact)")
            self.column(page, 0, "digits").fill("12")
            self.column(page, 0, "scale").fill("4")
            self.add_column(page, "2025", "timestamp")
            self.column(page, 1, "nullable").check()
            labels = self.column(page, 0, "type").locator("option").all_text_contents()
            others = [label for label in labels if label not in ("decimal (exact)", "timestamp")]
            for index, label in enumerate(others):
                self.add_column(page, f"c{index}", label)
            schema = self.created_schema(page, "edited")
            self.assertEqual(list(schema["properties"].items())[:2], [
                ("price", {"type": "string", "format": "decimal(12,4)"}), ("2025", {"type": ["string", "null"], "format": "date-time"}),
            ])
            self.assertEqual(len({json.dumps(spec) for spec in schema["properties"].values()}), 2 + len(others))
            self.go(page, "/create")
            expect(page.locator("#create-columns li")).to_have_count(3)

    def test_column_editor_reports_invalid_columns(self):
        with self.page("/create") as page:
            status, button = page.locator("#create-status"), page.locator("#create-button")
            page.locator("#create-name").fill("invalid")
            self.add_column(page, "", "decimal (exact)")
            for field, text, problem in [
                ("name", "", "Column 4 needs a name."), ("name", "id", "Two columns are named id."), ("name", "ID", "only by case"),
                ("name", "streamcast_ts", "reserved"), ("digits", "39", "1 to 38 digits"), ("digits", "4", "0 to 4 of its digits"),
            ]:
                self.column(page, 3, field).fill(text)
                expect(status).to_contain_text(problem)
                expect(button).to_be_disabled()
            self.column(page, 3, "name").fill("fee")
            self.column(page, 3, "scale").fill("2")
            expect(status).to_contain_text("fee decimal(4,2)")
            expect(button).to_be_enabled()

    def test_column_editor_keeps_what_only_the_json_schema_can_say(self):
        columns = {"size": {"type": "integer", "maximum": 9_007_199_254_740_993}, "tags": {"type": "array", "items": {"type": "string"}}}
        with self.page("/create") as page:
            page.locator("#create-schema").fill('{"properties": ')
            expect(page.get_by_role("button", name="Add column")).to_be_disabled()
            page.locator("#create-schema").fill(json.dumps({"type": "object", "properties": columns, "required": list(columns)}))
            expect(self.column(page, 1, "type")).to_have_value("see the JSON Schema")
            self.column(page, 0, "name").fill("amount")
            self.column(page, 1, "nullable").check()
            self.assertEqual(self.created_schema(page, "kept")["properties"], {
                "amount": {**columns["size"], "format": "int64"}, "tags": {**columns["tags"], "type": ["array", "null"]},
            })

    def test_sample_file_gives_the_schema_of_the_schema_command(self):
        ndjson = b'{"7":1,"leg":{"at":"2025-03-04T05:06:07Z"},"fee":"0.10","tags":["a"]}\n{"7":2.5}\n'
        for name, content in (("ticks.csv", CSV), ("legs.ndjson", ndjson), ("packed.tsv.gz", gzip.compress(b"a\tb\n1\tx,y\n"))):
            with self.subTest(name), self.page("/create") as page:
                self.choose_sample(page, name, content)
                expect(page.locator("#create-sample-status")).to_contain_text(f"These columns fit {name}.")
                stem = name.split(".")[0]
                expect(page.locator("#create-name")).to_have_value(stem)
                if stem == "legs":
                    expect(page.locator("#create-sample-status")).to_contain_text('column "fee" has numbers in strings')
                self.broker.path(name).write_bytes(content)
                expected = json.loads(self.broker.command("schema", "--source", str(self.broker.path(name))))
                self.assertEqual(list(self.created_schema(page, stem)["properties"].items()), list(expected["properties"].items()))

    def test_large_sample_is_cut_between_records(self):
        multiline = b"id,note\n" + b'1,"\n\n\n\n\n\n\n\n\n\n\n\n\n"\n' * 99_999
        for name, content in (("big.csv", multiline), ("big.jsonl", b'{"id":1,"note":"5\\" disk"}\n' * 99_999)):
            with self.subTest(name), self.page("/create") as page:
                self.choose_sample(page, name, content)
                expect(page.locator("#create-sample-status")).to_contain_text(f"the first 256KiB of {name}")
                expect(page.locator("#create-status")).to_have_text("2 columns: id int64?, note string?")

    def test_unusable_sample_changes_nothing(self):
        with self.page("/create", allowed=[422]) as page:
            for name, content, problem in [
                ("a.parquet", b"PAR1\0\0", "streamcast-uring create NAME --from FILE"), ("empty.csv", b"", "empty.csv"),
                ("mixed.ndjson", b'{"a":1}\n{"a":[]}\n', "row 2"), ("broken.csv.gz", gzip.compress(CSV)[:30], "cannot read broken.csv.gz"),
                ("twice.gz", gzip.compress(gzip.compress(CSV)), "neither CSV nor NDJSON"),
            ]:
                self.choose_sample(page, name, content)
                expect(page.locator("#create-sample-status")).to_contain_text(problem)
                expect(page.locator("#create-sample-status")).to_have_attribute("data-tone", "bad")
                expect(page.locator("#create-status")).to_contain_text("3 columns")

    def test_broker_refuses_an_oversized_sample(self):
        request = urllib.request.Request(f"http://{self.address}/console/schema?name=a.csv", data=b"a\n" + b"1\n" * (128 << 10))
        with self.assertRaises(urllib.error.HTTPError) as refusal:
            urllib.request.urlopen(request, timeout=60)
        self.assertEqual(refusal.exception.status, 413)

    def test_editor_is_readable_on_a_desktop_and_a_phone(self):
        for width, scheme in ((1_440, "light"), (900, "light"), (360, "dark")):
            with self.page("/create", width=width, scheme=scheme) as page:
                self.choose_sample(page, "quotes.csv", CSV)
                expect(self.column(page, 0, "type")).to_have_value("timestamp")
                expect(self.column(page, 2, "scale")).to_have_value("25")
                expect(page.locator("#create-schema")).to_have_value(re.compile(r"decimal\(38,25\)"))
                self.assert_readable(page)
                self.screenshot(page, f"create-{width}")

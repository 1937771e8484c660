"""Users' text stays text in CSV, in tables and on a terminal, and passwords stay out of messages."""

import csv
import io
import json

from cli.terminal import on_terminal
from support.broker import A, Broker, http, row, stream
from support.cli_case import CliTestCase

SQL = "SELECT id, price, name FROM r ORDER BY id"


class UntrustedText(CliTestCase):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.broker = await self.enterAsyncContext(Broker(stream("r", A), stream("copy", A)))
        self.root = "--root", self.broker.root

    async def test_csv_has_no_formulas_and_raw_csv_can_be_loaded_again(self):
        names = ["=SUM(A1:A2)", "-x", "\t@a", "'quoted", "a=b", " padded ", "\\N"]
        await self.broker.publish("r", *(row(number - 9, name) for number, name in enumerate(names)))
        escaped = await self.command("query", "--format", "csv", SQL, *self.root)
        served = await http(self.broker.port, "POST", "/v1/query", headers={"Accept": "text/csv"}, body=json.dumps({"sql": SQL}).encode())
        self.assertEqual(served.text, escaped)
        cells = list(csv.reader(io.StringIO(escaped)))[1:]
        self.assertEqual([name for *_, name in cells], ["'=SUM(A1:A2)", "'-x", "'\t@a", "'quoted", "a=b", " padded ", "\\N"])
        self.assertEqual(cells[0][:2], ["-9", "-8.5"])
        file = self.broker.home / "out.csv"
        await self.command("query", "--format", "csv-raw", "--output", file, SQL, *self.root)
        await self.command("ingest", "copy", file, *self.root)
        self.assertEqual([found["name"] for *_, found in await self.broker.log_of("copy")], names)
        file.write_text(escaped)
        self.assertIn("--format csv-raw", on_terminal("ingest", "copy", file, *self.root)[1])

    async def test_no_command_sends_control_characters_to_a_terminal(self):
        name = "a\x1b]0;x\x07\x9b2J\u202e\x7fz"
        await self.broker.publish("r", row(1, name))
        commands = [("query", "--format", format, SQL) for format in ("table", "csv", "csv-raw", "ndjson", "json")]
        commands += [("query", "SELECT CAST(name AS INT) FROM r"), ("subscribe", "r", "--offset", 1, "--limit", 1), ("show", name)]
        for command in commands:
            _, shown = on_terminal(*command, *self.root)
            self.assertIn("2J", shown, command)
            self.assertFalse({*"\x1b\x07\x9b\u202e\x7f"} & {*shown}, command)
        self.assertEqual(json.loads(on_terminal("query", "--format", "ndjson", SQL, *self.root)[1])["name"], name)
        self.assertIn(name, await self.command("query", "--format", "csv", SQL, *self.root))

    async def test_table_has_one_line_per_row(self):
        await self.broker.publish("r", row(1, "a\n 2 |   2.5 | b\r\u2028c"))
        self.assertEqual(len((await self.command("query", SQL, *self.root)).splitlines()), 4)

    async def test_output_name_must_not_promise_another_format(self):
        for name, options in ("a.xlsx", ()), ("a.csv.gz", ()), ("a.csv.zst", ("--format", "csv")):
            await self.command("query", "--output", self.broker.home / name, *options, SQL, *self.root, code=2)
            self.assertFalse((self.broker.home / name).exists())
        for name, options in ("a.CSV", ()), ("a.dat", ("--format", "csv")):
            await self.command("query", "--output", self.broker.home / name, *options, SQL, *self.root)
            self.assertEqual((self.broker.home / name).read_text(), "id,price,name\n")

    async def test_misplaced_url_is_quoted_without_its_password(self):
        url = f"ws://ann:hunter2@127.0.0.1:{self.broker.port}/r"
        for command in ("publish", "r", url), ("subscribe", "r", url), ("show", url), ("subscribe", "r", "--limit", url), ("publish", url + "#"):
            code, shown = on_terminal(*command, *self.root)
            self.assertTrue(code and "127.0.0.1" in shown and "hunter2" not in shown, shown)

"""Numbers without a schema keep their digits, and filters find a float as it was published."""

import json
import re
import subprocess
from urllib.parse import quote

import pyarrow as pa

from batch_api.batch_api_case import ApiCase
from column_types.test_time_and_decimals import decimal, record
from subscriptions.test_arrow import MEDIA_TYPE, read, write
from support.broker import ADAPTER, stream

LONG = "1.123456789012345678"
ROW = f'{{"a":{LONG},"b":[-12345678901234567890.12,0.30000000000000004]}}'
SINGLE = {"type": "number", "format": "float"}


class NumberTests(ApiCase):
    streams = (stream("floats", record(x=SINGLE), replay_published=True),)

    def run_command(self, *args, given: str = "") -> str:
        done = subprocess.run([ADAPTER.program(), *args], input=given, capture_output=True, text=True, timeout=60)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout

    def matching(self, name: str, where: str) -> list[int]:
        answer = self.api.read(name, where=where)
        self.assertEqual(answer.status, 200, answer.body)
        return [entry["offset"] for entry in answer.json["entries"]]

    def migrate(self, name: str, schema: dict) -> None:
        path = self.broker.home / "schema.json"
        path.write_text(json.dumps(schema))
        self.broker.tool("migrate", name, "--schema", path)

    async def test_arrow_value_that_its_column_would_round_is_refused(self):
        def publish(value) -> int:
            return self.api.call("POST", "/v1/streams/floats/entries", write(pa.table({"x": [value]})), {"Content-Type": MEDIA_TYPE}).status

        self.assertEqual([publish(value) for value in (0.123456789, LONG, 2**24 + 1, 0.1)], [422, 422, 422, 200])
        self.assertEqual(len(self.api.read("floats").json["entries"]), 1)

    async def test_digits_survive_every_way_in_and_out(self):
        self.api.create("raw")
        path = "/v1/streams/raw/entries"
        await self.broker.publish("raw", ROW)
        self.api.call("POST", path, f'{{"entries":[{ROW}]}}')
        self.api.call("POST", path, write(pa.table({"entry": [ROW]})), {"Content-Type": MEDIA_TYPE})
        self.run_command("publish", self.broker.uri("raw"), given=ROW)
        (self.broker.home / "rows.ndjson").write_text(ROW)
        self.broker.tool("ingest", "raw", self.broker.home / "rows.ndjson")
        await self.offline("ingest", "raw", self.broker.home / "rows.ndjson", "--again")
        for _ in "journal", "table":
            outputs = [
                self.api.read("raw").body.decode(),
                self.run_command("subscribe", self.broker.uri("raw"), "--offset", "earliest", "--until", "now"),
                "".join(read(self.api.get(path, {"Accept": MEDIA_TYPE}).body)["entry"].to_pylist()),
                self.broker.tool("query", "--format", "ndjson", "SELECT entry FROM raw").replace('\\"', '"'),
            ]
            self.assertEqual([text.count(ROW) for text in outputs], [6] * len(outputs), outputs)
            await self.offline("flush", "raw")
        self.assertEqual(self.api.read("raw", columns="a").body.decode().count(LONG), 6)
        self.migrate("raw", record(a=decimal(20, 18)))
        self.assertEqual(re.findall(r"[\d.]+", self.broker.tool("query", "--format", "csv", "SELECT DISTINCT a FROM raw")), [LONG])

    async def test_filters_and_erasures_tell_long_numbers_apart(self):
        self.api.create("raw")
        await self.broker.publish("raw", *(f'{{"a":{text}}}' for text in (LONG, LONG[:-1] + "9", repr(float(LONG)))))
        self.assertEqual(self.matching("raw", f'{{"a":{LONG}0}}'), [1])
        self.assertEqual(self.matching("raw", f'{{"a":{{"gt":{LONG}}}}}'), [2, 3])
        self.api.call("POST", "/v1/streams/raw/erasures", f'{{"where":{{"a":{LONG}}}}}')
        self.assertEqual(self.matching("raw", "{}"), [2, 3])

    async def test_every_operator_finds_a_32_bit_float_as_it_was_published(self):
        # The stored value is above the published one for 0.1, and below it for 0.7.
        rows = '[{"x":0.1},{"x":0.5},{"x":0.7}]'
        live, _ = await self.broker.attach("floats", "?where=" + quote('{"x":0.7}'))
        await self.broker.publish("floats", rows)
        self.assertEqual(json.loads(await live.first())[0], 3)
        live.close()
        self.api.create("earlier")
        await self.broker.publish("earlier", rows)
        self.migrate("earlier", record(x=SINGLE))
        expected = {"0.1": [1], "[0.1,0.7]": [1, 3], '{"gt":0.1}': [2, 3], '{"lte":0.1}': [1], '{"gte":0.7}': [3], '{"lt":0.7}': [1, 2]}
        for _ in "journal", "table":
            for name in "floats", "earlier":
                self.assertEqual({term: self.matching(name, f'{{"x":{term}}}') for term in expected}, expected, name)
            await self.offline("flush", "floats", "--evict")
        self.api.erase("floats", where={"x": 0.1})
        self.assertEqual(self.matching("floats", "{}"), [2, 3])

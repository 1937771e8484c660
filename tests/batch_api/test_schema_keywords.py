"""Unknown schema keywords, such as a misspelled one, are refused wherever a schema is stored."""

import json
import subprocess

from batch_api.batch_api_case import ApiCase
from support.broker import ADAPTER, StartFailed, stream


def schema(**keywords) -> dict:
    return {"$schema": "x", "title": "T", "properties": {"n": {"type": "integer", **keywords}}, "required": ["n"]}


def widened(**keywords) -> dict:
    return schema() | {"properties": schema()["properties"] | {"m": {"type": ["integer", "null"], **keywords}}}


class SchemaKeywordTests(ApiCase):
    streams = (stream("old", schema()),)

    async def test_batch_api_names_the_keyword(self):
        for keyword, value in ("minimun", 0), ("items", {}):
            answer = self.api.create("new", schema=schema(**{keyword: value}))
            self.assertEqual(answer.code, (422, "invalid_schema"))
            self.assertIn(keyword, answer.json["error"]["message"])
        self.assertEqual(self.api.create("new", schema=schema(description="allowed")).status, 201)

    async def test_commands_refuse_the_keyword(self):
        self.assertEqual(await self.broker.stop(), 0)
        path = self.broker.home / "schema.json"
        path.write_text(json.dumps(widened(minimun=0)))
        for verb, name in ("create", "new"), ("migrate", "old"):
            command = [ADAPTER.program(), verb, name, "--schema", path, "--root", self.broker.root]
            done = subprocess.run(command, capture_output=True, text=True, timeout=60)
            self.assertEqual((done.returncode, "minimun" in done.stderr), (2, True), done.stderr)

    async def test_configuration_refuses_the_keyword_except_for_an_existing_stream(self):
        self.assertEqual(await self.broker.stop(), 0)
        for refused in stream("new", schema(minimun=0)), stream("old", widened(minimun=0), migrate=True):
            self.broker.config["streams"] = [refused]
            with self.assertRaisesRegex(StartFailed, "invalid_schema"):
                await self.broker.start()
        self.broker.config["streams"] = [stream("old", schema(minimun=0), migrate=True)]
        await self.broker.start()
        self.assertEqual(await self.broker.publish("old", '{"n":-1}'), [{"ok": [1]}])

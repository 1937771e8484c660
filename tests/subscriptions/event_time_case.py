"""Base class for the tests of column roles. Their streams have trades with an event time."""

import json

from subscriptions.range_case import RangeTestCase

TIMESTAMP = {"type": ["string", "null"], "format": "date-time"}
COLUMNS = {"id": {"type": "integer"}, "note": {"type": ["string", "null"]}, "at": TIMESTAMP}


def schema(**columns: dict) -> dict:
    return {"type": "object", "properties": COLUMNS | columns, "required": ["id"]}


class EventTimeTestCase(RangeTestCase):
    def create(self, name: str, *options: str, code: int = 0, **columns: dict) -> str:
        (self.broker.home / "trades.json").write_text(json.dumps(schema(**columns)))
        return self.command("create", name, "--schema", "trades.json", *options, code=code)

"""A stream of trades, and readers for each place that accepts `where` and `columns`."""

import json
import os
import subprocess
from urllib.parse import urlencode

from batch_api.batch_api_case import ApiCase
from support.broker import ADAPTER, TIMEOUT_S, Closed, stream, with_timeout


def record(**columns) -> dict:
    specs = {name: {"type": spec} if isinstance(spec, str) else spec for name, spec in columns.items()}
    return {"type": "object", "properties": specs, "required": [name for name, spec in specs.items() if "null" not in spec["type"]]}


TRADES = record(
    id="integer",
    price={"type": ["number", "null"]},
    size={"type": "string", "format": "decimal(24,2)"},
    at={"type": "string", "format": "date-time"},
    ms={"type": "integer", "format": "epoch-ms"},
    data=record(symbol="string", venue="string"),
)
SYMBOLS = ("BTC-USD", "ETH-USD", "BTC-EUR")


def trade(n: int) -> dict:
    """Row `n` in canonical form, for `n` below 60."""
    return {
        "id": n,
        "price": None if n % 7 == 0 else n * 2.5,
        "size": f"{n}.50",
        "at": f"2025-01-01T00:00:{n:02}.000000Z",
        "ms": 1_735_689_600_000 + n * 1_000,
        "data": {"symbol": SYMBOLS[n % 3], "venue": "x"},
    }


class FilterCase(ApiCase):
    """Serves `t` with the schema TRADES on one shard, and `any` without a schema."""

    streams = (stream("t", TRADES),)

    async def asyncSetUp(self):
        self.settings = {"cores": str(min(os.sched_getaffinity(0)))} | self.settings
        await super().asyncSetUp()
        self.api.create("any")

    def insert(self, name: str, rows) -> None:
        answer = self.api.insert(name, list(rows))
        self.assertEqual(answer.status, 200, answer.body)

    async def attach(self, name: str, **query):
        return await with_timeout(self.broker.attach(name, "?" + urlencode(query)))

    async def frames(self, peer, count: int) -> list[bytes]:
        return [await with_timeout(peer.first()) for _ in range(count)]

    async def rows(self, peer, count: int) -> list:
        return [json.loads(frame)[2] for frame in await self.frames(peer, count)]

    async def replay(self, name: str, count: int, **query) -> list:
        return await self.rows((await self.attach(name, offset=0, **query))[0], count)

    async def refusal(self, name: str, **query) -> str:
        with self.assertRaises(Closed) as closed:
            await self.attach(name, **query)
        self.assertEqual(closed.exception.code, 4400)
        return json.loads(closed.exception.reason)["detail"]

    def read(self, name: str, **query) -> list:
        answer = self.api.read(name, **query)
        self.assertEqual(answer.status, 200, answer.body)
        return [entry["entry"] for entry in answer.json["entries"]]

    def subscribe(self, uri: str, count: int, *args: str) -> tuple[list, str]:
        """Runs `subscribe` from the earliest row. Returns `count` rows and its standard error."""
        command = [ADAPTER.program(), "subscribe", uri, "--offset", "earliest", "--rows", "--limit", str(count), *args]
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
        self.assertEqual(done.returncode, 0, done.stderr)
        return [json.loads(line) for line in done.stdout.splitlines()], done.stderr

    async def migrate(self, name: str, schema: dict) -> None:
        (self.broker.home / "next.json").write_text(json.dumps(schema))
        await self.offline("migrate", name, "--schema", str(self.broker.home / "next.json"), "--drop", "note")

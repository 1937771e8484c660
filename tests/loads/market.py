"""A broker with the stream `s` of trades, and the ways to write and read it."""

import contextlib
import json
import subprocess
from collections.abc import Iterator

from websockets.sync.client import ClientConnection, connect

from support.batch_api_client import Api
from support.lake_broker import LakeBroker
from support.settings import BINARY

SCHEMA = {
    "type": "object",
    "properties": {
        "at": {"type": "string", "format": "date-time"},
        "symbol": {"type": "string"},
        "id": {"type": ["integer", "null"]},
        "price": {"type": "integer"},
    },
    "required": ["at", "symbol", "price"],
}


def trade(number: int | None, price: int = 1, month: int = 3, symbol: str = "ABC") -> dict:
    return {"at": f"2025-{month:02}-04T09:30:00.{number or 0:06}Z", "symbol": symbol, "id": number, "price": price}


class Market(LakeBroker):
    def command(self, *args) -> list:
        return [BINARY, *map(str, args), "--config", self.config]

    def run(self, *args, env: dict | None = None) -> subprocess.CompletedProcess:
        return subprocess.run(self.command(*args), cwd=self.home, env=self.env | (env or {}), capture_output=True, text=True, timeout=120)

    def tool(self, *args) -> dict:
        done = self.run(*args, "--json")
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def create(self, *options, name: str = "s") -> None:
        (self.home / "schema.json").write_text(json.dumps(SCHEMA))
        self.tool("create", name, "--schema", "schema.json", *options)

    def file(self, name: str, trades) -> str:
        rows = (",".join("" if value is None else str(value) for value in row.values()) for row in trades)
        (self.home / name).write_text("\n".join(["at,symbol,id,price", *rows, ""]))
        return name

    def sql(self, query: str) -> list[list]:
        done = self.run("query", "--format", "json", query)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)["rows"]

    def ids(self, name: str = "s") -> list[int]:
        return [number for (number,) in self.sql(f"SELECT id FROM {name} ORDER BY litelink_offset")]

    def call(self, method: str, *args, **members):
        with contextlib.closing(Api(self.port)) as api:
            return getattr(api, method)(*args, **members)

    @contextlib.contextmanager
    def socket(self, query: str = "") -> Iterator["Socket"]:
        with connect(f"ws://127.0.0.1:{self.port}/s{query}", proxy=None, max_queue=None, close_timeout=1) as connection:
            yield Socket(connection)

    def send(self, *trades: dict) -> dict:
        with self.socket("?publish") as publisher:
            return publisher.ask(list(trades))


class Socket:
    def __init__(self, connection: ClientConnection):
        self.connection = connection
        self.greeting = self.next()

    def next(self):
        return json.loads(self.connection.recv(timeout=60))

    def ask(self, frame) -> dict:
        self.connection.send(json.dumps(frame))
        return self.next()

    def ids(self, count: int) -> list[int]:
        return [self.next()[2]["id"] for _ in range(count)]

"""Creates views over HTTP, waits for them, and follows them as a subscriber."""

import contextlib
import json
import threading
import time
from datetime import UTC, datetime, timedelta

import pyarrow as pa
from websockets.exceptions import WebSocketException
from websockets.sync.client import connect

from sql.sql_broker import SqlBroker
from support.batch_api_client import Answer, Api
from support.broker import TIMEOUT_S
from support.lake_broker import EAGER

START = datetime(2025, 3, 8, 23, 59, 30, tzinfo=UTC)
TIME = {"type": "string", "format": "date-time"}
PRICE = {"type": "string", "format": "decimal(12,2)"}
TICK = {"id": {"type": "integer"}, "time": TIME, "symbol": {"type": "string"}}
COLUMNS = {
    "trades": TICK | {"price": PRICE, "size": {"type": "integer"}},
    "quotes": TICK | {"venue": {"type": "string"}, "bid": PRICE, "ask": PRICE},
}
IDS = "SELECT id, symbol FROM trades"
TOTALS = "SELECT symbol, sum(size) AS volume FROM trades GROUP BY 1"
BARS = """SELECT date_bin('1 second', time) AS time, symbol, first(price) AS open, max(price) AS high, min(price) AS low,
    last(price) AS close, sum(size) AS volume FROM trades GROUP BY 1, 2"""


def trade(number: int, second: float, symbol: str = "A", size: int = 1, start: datetime = START) -> dict:
    return {"id": number, "time": (start + timedelta(seconds=second)).isoformat(), "symbol": symbol, "price": f"{number}.00", "size": size}


def poll(read, is_done):
    """Returns the first value of `read()` that `is_done` accepts."""
    deadline = time.monotonic() + 2 * TIMEOUT_S
    while not is_done(value := read()):
        assert time.monotonic() < deadline, value
        time.sleep(0.05)
    return value


class ViewApi:
    """Requires `port`. `headers` go with every request."""

    port: int
    headers: dict | None = None

    def request(self, method: str, path: str, body=None, **query) -> Answer:
        with contextlib.closing(Api(self.port)) as api:
            return api.call(method, path, body, self.headers, **query)

    def succeed(self, method: str, path: str, body=None, **query) -> Answer:
        answer = self.request(method, path, body, **query)
        assert answer.status < 300, (path, answer.body)
        return answer

    def create_source(self, name: str) -> None:
        schema = {"type": "object", "properties": COLUMNS[name], "required": list(COLUMNS[name])}
        self.succeed("POST", "/v1/streams", {"name": name, "schema": schema, "key": ["symbol"], "time": "time"})

    def try_view(self, name: str, sql: str, **settings) -> Answer:
        return self.request("POST", "/v1/streams", {"name": name, "view": {"sql": sql, **settings}})

    def create_view(self, name: str, sql: str, **settings) -> dict:
        return self.succeed("POST", "/v1/streams", {"name": name, "view": {"sql": sql, **settings}}).json

    def add(self, name: str, *rows: dict) -> None:
        self.succeed("POST", f"/v1/streams/{name}/entries", {"entries": rows})

    def remove(self, name: str, **where) -> None:
        self.succeed("POST", f"/v1/streams/{name}/erasures", {"where": where})

    def status(self, name: str) -> dict:
        return self.succeed("GET", f"/v1/streams/{name}").json["view"]

    def settled(self, name: str, *, may_have_open_windows: bool = False) -> dict:
        """Waits until the view has no work left. A failed view fails the test."""

        def is_settled(view: dict) -> bool:
            assert view["state"] != "failed", (name, view)
            return view["state"] == "running" and view["lagRows"] == 0 and (may_have_open_windows or not view["hasOpenWindows"])

        return poll(lambda: self.status(name), is_settled)

    def failure(self, name: str) -> str:
        return poll(lambda: self.status(name), lambda view: view["state"] == "failed")["error"]

    def result(self, name: str) -> pa.Table:
        """The view's own columns, as SQL sees them."""
        sql = f"SELECT * EXCLUDE (litelink_offset, streamcast_ts) FROM {name}"
        return pa.ipc.open_stream(self.succeed("POST", "/v1/query", {"sql": sql, "format": "arrow"}).body).read_all()

    def column(self, name: str, column: str) -> list:
        """The sorted values of a column, once the view has settled."""
        self.settled(name)
        return sorted(self.result(name)[column].to_pylist())

    def entries(self, name: str) -> dict[int, dict]:
        with contextlib.closing(Api(self.port)) as api:
            return {entry["offset"]: entry["entry"] for entry in api.everything(name)}


class ViewBroker(SqlBroker, ViewApi):
    """A broker that gets the stream `trades` when it first starts."""

    def __init__(self, lake: str = EAGER + ", snapshot_retention_s = 1", **settings):
        super().__init__(lake, **settings)

    def __enter__(self):
        super().__enter__()
        self.create_source("trades")
        return self


class Subscriber(threading.Thread):
    """Follows a stream from its start, and resumes at `api.port` after every disconnection."""

    def __init__(self, api: ViewApi, stream: str):
        super().__init__(daemon=True)
        self.api, self.stream, self.is_stopped = api, stream, False
        #: Every `(offset, row)` in the order of arrival.
        self.received: list[tuple[int, dict]] = []
        self.start()

    def run(self) -> None:
        while not self.is_stopped:
            offset = self.received[-1][0] + 1 if self.received else 0
            with contextlib.suppress(OSError, WebSocketException), connect(f"ws://127.0.0.1:{self.api.port}/{self.stream}?offset={offset}") as socket:
                socket.recv()
                while not self.is_stopped:
                    with contextlib.suppress(TimeoutError):
                        offset, _, row = json.loads(socket.recv(0.5))
                        self.received.append((offset, row))
            time.sleep(0.1)

    def finish(self, offset: int) -> list[tuple[int, dict]]:
        """Waits for the row at `offset`, and returns what has arrived."""
        poll(lambda: self.received[-1:], lambda last: last and last[0][0] >= offset)
        self.is_stopped = True
        return self.received

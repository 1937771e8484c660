"""Base class for the tests of `since`, `until`, `last` and `snapshot`. Stream `t` has the columns `id` and `note`."""

import json
import subprocess
import time
import unittest
from datetime import UTC, datetime, timedelta
from urllib.parse import urlencode

from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

from support.batch_api_client import Api
from support.broker import TIMEOUT_S
from support.lake_broker import LakeBroker
from support.settings import BINARY

NDJSON = {"Accept": "application/x-ndjson"}
EVENTS = {"Accept": "text/event-stream"}


def rfc3339(ts_us: int) -> str:
    return (datetime.fromtimestamp(0, UTC) + timedelta(microseconds=ts_us)).isoformat()


def now_us() -> int:
    return time.time_ns() // 1000


def offsets(frames: list) -> list[int]:
    return [frame[0] for frame in frames]


def take(socket, count: int) -> list:
    return [json.loads(socket.recv(TIMEOUT_S)) for _ in range(count)]


def take_until_closed(socket) -> tuple[list, int]:
    """Returns the remaining row frames and the close code."""
    frames = []
    try:
        while True:
            frames += take(socket, 1)
    except ConnectionClosed as closed:
        return frames, closed.rcvd and closed.rcvd.code


def parse_events(body: bytes) -> list[dict]:
    """Returns the fields of each server-sent event that has data."""
    blocks = [dict(line.split(": ", 1) for line in block.splitlines() if line[0] != ":") for block in body.decode().split("\n\n")]
    return [block for block in blocks if "data" in block]


class RangeTestCase(unittest.TestCase):
    def serve(self, stream: str = "", lake: str = "", **options) -> None:
        self.broker = self.enterContext(LakeBroker(lake=lake, stream=stream, **options))
        self.api = Api(self.broker.port)
        self.addCleanup(self.api.close)

    def restart(self, kill: bool = False) -> None:
        self.broker.kill() if kill else self.broker.stop()
        self.api.close()
        self.broker.start()

    def configure(self, old: str, new: str) -> None:
        self.broker.config.write_text(self.broker.config.read_text().replace(old, new))

    def insert(self, *notes: str, name: str = "t") -> dict:
        """Inserts one batch with a row for each note."""
        answer = self.api.insert(name, [{"id": at, "note": note} for at, note in enumerate(notes)], returnEntryIds=False)
        self.assertEqual(answer.status, 200, answer.body)
        return answer.json

    def erase(self, *erased: int) -> None:
        ids = [self.api.read("t", offset=offset, limit=1).json["entries"][0]["id"] for offset in erased]
        self.assertLess(self.api.erase("t", entryIds=ids).status, 300)

    def url(self, name: str = "t") -> str:
        return f"ws://127.0.0.1:{self.broker.port}/{name}"

    def subscribe(self, name: str = "t", options: dict | None = None, **query):
        """Returns a connected subscriber and its greeting."""
        socket = self.enterContext(connect(f"{self.url(name)}?{urlencode(query)}", proxy=None, max_size=None, close_timeout=0.1, **(options or {})))
        return socket, take(socket, 1)[0]

    def refusal(self, name: str = "t", **query) -> tuple[int, dict]:
        with self.assertRaises(ConnectionClosed) as raised:
            self.subscribe(name, **query)
        return raised.exception.rcvd.code, json.loads(raised.exception.rcvd.reason)

    def download(self, name: str = "t", **query) -> list:
        """Reads as NDJSON, and returns the rows in the form of WebSocket frames."""
        answer = self.api.read(name, headers=NDJSON, **query)
        self.assertEqual(answer.status, 200, answer.body)
        return [[entry["offset"], entry["ts"], entry["entry"]] for entry in map(json.loads, answer.body.splitlines())]

    def begin(self, *args) -> subprocess.Popen:
        process = self.enterContext(subprocess.Popen([BINARY, *map(str, args)], cwd=self.broker.home, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True))
        self.addCleanup(process.kill)
        return process

    def command(self, *args, code: int = 0) -> str:
        """Runs a command beside the configuration file. Returns stdout on success, otherwise stderr."""
        process = self.begin(*args)
        out, errors = process.communicate(timeout=TIMEOUT_S)
        self.assertEqual(process.returncode, code, errors)
        return errors if code else out

    def migrate(self, columns: dict, code: int = 0, name: str = "t") -> str:
        (self.broker.home / "next.json").write_text(json.dumps({"type": "object", "properties": columns, "required": ["id"]}))
        return self.command("migrate", name, "--schema", "next.json", "--yes", code=code)

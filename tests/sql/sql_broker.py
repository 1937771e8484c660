"""A `LakeBroker` with helpers for SQL queries."""

import http.client
import json
import re
import subprocess
import urllib.request
from contextlib import closing, contextmanager

from support.batch_api_client import Answer, Api
from support.broker import TIMEOUT_S
from support.lake_broker import LakeBroker
from support.settings import BINARY

#: Lake settings under which rows stay in the journal until `flush`.
NO_SEALING = 'flush_every_s = 3600, target_seal_bytes = "1GiB", clean_every_s = 0.2'
#: Produces no output for days if `t` has a thousand rows.
RUNAWAY = "SELECT count(*) FROM t a, t b, t c, t d, t e WHERE a.id + b.id + c.id + d.id + e.id = -1"


class SqlBroker(LakeBroker):
    def call(self, method: str, path: str, body=None, headers=None) -> Answer:
        with closing(Api(self.port, timeout=180)) as api:
            return api.call(method, path, body, headers)

    def insert(self, rows: list[dict], stream: str = "t") -> None:
        for start in range(0, len(rows), 1000):
            answer = self.call("POST", f"/v1/streams/{stream}/entries", {"entries": rows[start:start + 1000]})
            assert answer.status == 200, answer.body[:500]

    def insert_ids(self, ids: range, note: str | None = None) -> None:
        self.insert([{"id": each, "note": note} for each in ids])

    def erase(self, where: dict, stream: str = "t") -> None:
        answer = self.call("POST", f"/v1/streams/{stream}/erasures", {"where": where})
        assert answer.status < 300, answer.body

    def query(self, sql: str, headers=None, **members) -> Answer:
        return self.call("POST", "/v1/query", {"sql": sql, **members}, headers)

    def rows(self, sql: str, headers=None, **members) -> list[list]:
        answer = self.query(sql, headers, **members)
        assert answer.status == 200, (sql, answer.body)
        return answer.json["rows"]

    @contextmanager
    def open_query(self, sql: str, headers=None, **members):
        """Sends a query and yields its connection without reading the response."""
        with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_S)) as connection:
            connection.request("POST", "/v1/query", json.dumps({"sql": sql, **members}), headers or {})
            yield connection

    def command(self, *args, given: bytes = b"", located: bool = True) -> subprocess.CompletedProcess:
        """Runs a command in the broker's home directory, which holds its configuration unless `located` is false."""
        directory = self.home if located else self.root
        return subprocess.run([BINARY, *args], input=given, capture_output=True, cwd=directory, env=self.env, timeout=TIMEOUT_S)

    def output(self, *args, **options) -> bytes:
        done = self.command(*args, **options)
        assert done.returncode == 0, (args, done.stderr)
        return done.stdout

    def schema_file(self, properties: dict, required: list[str]) -> str:
        (self.home / "schema.json").write_text(json.dumps({"type": "object", "properties": properties, "required": required}))
        return "schema.json"

    def running(self) -> int:
        return int(self.metrics()["streamcast_queries_running"])

    def finished(self, outcome: str) -> int:
        """Returns the number of queries that ended with `outcome`."""
        with urllib.request.urlopen(f"http://127.0.0.1:{self.port}/metrics", timeout=TIMEOUT_S) as answer:
            found = re.search(rf'^streamcast_queries_total{{outcome="{outcome}"}} (\d+)', answer.read().decode(), re.M)
        return int(found[1]) if found else 0

"""Minimal client for the HTTP batch API, and polling helpers."""

import asyncio
import http.client
import json
import time
from functools import cached_property
from urllib.parse import quote, urlencode

ENTRIES = "/v1/streams/{}/entries"


class Answer:
    def __init__(self, status: int, headers, body: bytes):
        self.status, self.headers, self.body = status, headers, body

    @cached_property
    def json(self):
        return json.loads(self.body)

    @property
    def code(self):
        """The HTTP status and the error code (None if the body has no error)."""
        error = self.json.get("error") if self.body[:1] == b"{" else None
        return (self.status, error and error["code"])


class Api:
    """Batch API client on one keep-alive connection."""

    def __init__(self, port: int, timeout: float = 60):
        self.port, self.timeout = port, timeout
        self.connection = None

    def call(self, method: str, path: str, body=None, headers=None, **query) -> Answer:
        if query:
            path += "?" + urlencode(query)
        if body is not None and not isinstance(body, bytes | str):
            body = json.dumps(body)
        if isinstance(body, str):
            body = body.encode()
        for attempt in (0, 1):
            fresh = self.connection is None
            if fresh:
                self.connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=self.timeout)
            try:
                self.connection.request(method, path, body, headers or {})
                response = self.connection.getresponse()
                return Answer(response.status, response.headers, response.read())
            except Exception:
                self.close()
                # Retry a GET once if a reused connection was closed; report a failure on a new connection.
                if fresh or attempt or method != "GET":
                    raise
        raise AssertionError

    def close(self):
        if self.connection:
            self.connection.close()
        self.connection = None

    def get(self, path: str, headers=None, **query) -> Answer:
        return self.call("GET", path, None, headers, **query)

    def create(self, name: str, **members) -> Answer:
        return self.call("POST", "/v1/streams", {"name": name, **members})

    def insert(self, name: str, entries, **members) -> Answer:
        return self.call("POST", ENTRIES.format(quote(name)), {"entries": entries, **members})

    def read(self, name: str, **query) -> Answer:
        return self.get(ENTRIES.format(quote(name)), **query)

    def erase(self, name: str, **members) -> Answer:
        return self.call("POST", f"/v1/streams/{quote(name)}/erasures", members)

    def everything(self, name: str, after=None, limit=1000) -> list:
        """Returns all entries after the cursor `after`, following pagination."""
        found, moved = [], time.monotonic()
        while True:
            query = {"limit": limit} | ({"after": after} if after else {})
            answer = self.read(name, **query)
            assert answer.status == 200, answer.body
            page = answer.json
            found += page["entries"]
            if page["cursor"] == page["head"]:
                return found
            if page["cursor"] != after:
                after, moved = page["cursor"], time.monotonic()
            assert time.monotonic() - moved < self.timeout, f"the cursor is stuck at {after}, before the head {page['head']}"


def until(condition, timeout: float = 60):
    """Polls `condition` until it is truthy and returns its value."""
    deadline = time.monotonic() + timeout
    while True:
        value = condition()
        if value:
            return value
        assert time.monotonic() < deadline, "timed out waiting for the condition"
        time.sleep(0.02)


async def in_thread(work, *args, **kwargs):
    return await asyncio.to_thread(work, *args, **kwargs)

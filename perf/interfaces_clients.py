"""The clients of `perf/interfaces`, which do as little as possible while they are timed.

Each way in or out prepares its payloads and returns the action to time. That action returns a function that counts the rows afterwards.
"""

import io
import json
import os
import re
import select
import socket
import subprocess
import tempfile
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

import pyarrow
from interfaces_rows import LARGE_BATCH_BYTES, ROW_MARKER, Trades
from pinned import Broker, MeasurementError

Count = Callable[[], int]
Action = Callable[[], Count]
ReadInto = Callable[[memoryview], int]

STREAM = "trades"
ENTRIES = f"/v1/streams/{STREAM}/entries"
ARROW, NDJSON, EVENTS = "application/vnd.apache.arrow.stream", "application/x-ndjson", "text/event-stream"
UPGRADE = ["Upgrade: websocket", "Connection: Upgrade", "Sec-WebSocket-Version: 13", "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA=="]
TEXT, BINARY, CLOSE = 1, 2, 8
TIMEOUT_S = 30
#: The numbers of HTTP requests in flight. The first is as many as a WebSocket publisher may have.
SMALL_BATCH_CONNECTIONS, LARGE_BATCH_CONNECTIONS = 64, 4
PAGE_ROWS = 10_000
#: A JSON response has fewer than this many bytes after the marker of its last row.
TAIL_BYTES = 8192


def request(target: str, headers: Iterable[str], body: bytes = b"") -> bytes:
    lines = [f"{'POST' if body else 'GET'} {target} HTTP/1.1", "Host: 127.0.0.1", *headers, *([f"Content-Length: {len(body)}"] if body else [])]
    return "\r\n".join([*lines, "", ""]).encode() + body


def connect(server: Broker, first: bytes = b"") -> socket.socket:
    link = socket.create_connection(("127.0.0.1", server.port), TIMEOUT_S)
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    link.sendall(first)
    return link


def client_frame(opcode: int, payload: bytes) -> bytes:
    """Encodes a WebSocket frame. Its mask is zero, which leaves the payload as it is."""
    size = len(payload)
    length = bytes([0x80 | size]) if size < 126 else b"\xfe" + size.to_bytes(2) if size < 1 << 16 else b"\xff" + size.to_bytes(8)
    return bytes([0x80 | opcode]) + length + bytes(4) + payload


class WebSocket:
    """A connection that has received its greeting."""

    def __init__(self, server: Broker, query: str, stack: ExitStack):
        self.link = stack.enter_context(connect(server, request(f"/{STREAM}?{query}", UPGRADE)))
        self.reader = stack.enter_context(io.BufferedReader(self.link.makefile("rb", 0), 1 << 16))
        while self.reader.readline().strip():
            pass
        self.receive()

    def receive(self) -> bytes:
        """Returns the next data message."""
        while len(head := self.reader.read(2)) == 2:
            opcode, size = head[0] & 0x0F, head[1]
            payload = self.reader.read(size if size < 126 else int.from_bytes(self.reader.read(2 if size == 126 else 8)))
            if opcode == CLOSE:
                raise MeasurementError(f"closed with {int.from_bytes(payload[:2])} {payload[2:].decode()}")
            if opcode in (TEXT, BINARY):
                return payload
        raise MeasurementError("the connection ended")


def run_command(server: Broker, *arguments: str, read: Callable[[ReadInto], object] | None = None) -> None:
    """Runs a command of the broker's binary. `read` takes its output."""
    command = ["timeout", "--foreground", str(2 * TIMEOUT_S), server.binary, *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE if read else subprocess.DEVNULL, pipesize=1 << 20) as process:
        if read and (output := process.stdout):
            read(lambda view: os.readv(output.fileno(), [view]))
    if process.returncode:
        raise MeasurementError(f"`{arguments[0]}` exited with {process.returncode}")


@dataclass
class Publisher:
    """Sends the first `count` trades in batches of `batch_rows`, or else in large ones."""

    server: Broker
    trades: Trades
    count: int
    batch_rows: int | None
    stack: ExitStack

    def stored(self) -> int:
        return int(self.server.call(f"/v1/streams/{STREAM}", timeout_s=TIMEOUT_S)["entryCount"])

    def websocket(self, is_arrow: bool) -> Action:
        batches = self.trades.batches(is_arrow, self.count, self.batch_rows)
        data, replies = b"".join(client_frame(BINARY if is_arrow else TEXT, batch) for batch in batches), len(batches)

        def action() -> Count:
            with ExitStack() as stack:
                sender = stack.enter_context(ThreadPoolExecutor(1))
                connection = WebSocket(self.server, "publish&format=arrow" if is_arrow else "publish", stack)
                # The broker stops reading at its limit of unanswered frames, so the sender needs no window.
                sender.submit(connection.link.sendall, data)
                for _ in range(replies):
                    if not (reply := connection.receive()).startswith(b'{"ok"'):
                        raise MeasurementError(reply.decode())
            return self.stored

        return action

    def http(self, is_arrow: bool) -> Action:
        headers = [f"Content-Type: {ARROW if is_arrow else 'application/json'}"]
        batches = self.trades.batches(is_arrow, self.count, self.batch_rows)
        requests = [request(ENTRIES, headers, batch if is_arrow else b'{"returnEntryIds":false,"entries":%b}' % batch) for batch in batches]
        count = min(len(requests), SMALL_BATCH_CONNECTIONS if self.batch_rows else LARGE_BATCH_CONNECTIONS)
        links = {link.fileno(): link for link in (self.stack.enter_context(connect(self.server)) for _ in range(count))}
        poller = self.stack.enter_context(select.epoll())
        for link in links.values():
            poller.register(link, select.EPOLLIN)

        def action() -> Count:
            unsent, unanswered = iter(requests), len(requests)
            for link in links.values():
                link.sendall(next(unsent))
            while unanswered:
                if not (events := poller.poll(TIMEOUT_S)):
                    raise TimeoutError("timed out")
                for descriptor, _ in events:
                    receive_response(links[descriptor])
                    unanswered -= 1
                    if data := next(unsent, None):
                        links[descriptor].sendall(data)
            return self.stored

        return action

    def command(self, url: str) -> Action:
        file = Path(self.stack.enter_context(tempfile.TemporaryDirectory()), "rows.ndjson")
        file.write_bytes(b"\n".join([*self.trades.lines[: self.count], b""]))
        sizes = [f"--batch={self.batch_rows or PAGE_ROWS}", f"--batch-bytes={LARGE_BATCH_BYTES}"]

        def action() -> Count:
            run_command(self.server, "publish", url, str(file), "--quiet", *sizes)
            return self.stored

        return action


def receive_response(link: socket.socket) -> None:
    """Reads a successful response that has a `Content-Length`."""
    head, _, body = link.recv(1 << 16).partition(b"\r\n\r\n")
    if not head.startswith(b"HTTP/1.1 200") or not (length := re.search(rb"(?i)content-length: (\d+)", head)):
        raise MeasurementError(f"unexpected response: {head[:12]!r} {body[:200]!r}")
    missing = int(length[1]) - len(body)
    while missing:
        if not (more := link.recv(min(missing, 1 << 16))):
            raise MeasurementError("the connection ended")
        missing -= len(more)


def response_body(response: memoryview) -> bytes:
    """Removes the head and the chunked encoding. The response may lack its end."""
    head = bytes(response[:TAIL_BYTES]).partition(b"\r\n\r\n")[0]
    rest = response[len(head) + 4 :]
    if not head.startswith(b"HTTP/1.1 200"):
        raise MeasurementError(f"unexpected response: {head[:12]!r} {bytes(rest[:200])!r}")

    def chunks(rest: memoryview) -> Iterator[memoryview]:
        while size := re.match(rb"([0-9a-fA-F]+)\r\n", rest):
            end = size.end() + int(size[1], 16)
            yield rest[size.end() : end]
            rest = rest[end + 2 :]

    return b"".join(chunks(rest)) if b"chunked" in head else bytes(rest)


def arrow_rows(data: bytes | memoryview) -> int:
    return sum(batch.num_rows for batch in pyarrow.ipc.open_stream(data))


class Reader:
    """Reads a stream that has all `trades`. It keeps the responses in one buffer, whose pages are mapped in advance."""

    #: An upper bound of what a response adds to a row's JSON text.
    ENVELOPE_BYTES = 400

    def __init__(self, server: Broker, trades: Trades):
        self.server, self.trades, self.used = server, trades, 0
        self.buffer = bytearray(b"\0") * (trades.count * (len(trades.lines[-1]) * 11 // 10 + self.ENVELOPE_BYTES) + (1 << 20))
        self.last_row = b"%b%d" % (ROW_MARKER, trades.count - 1)

    def fill(self, read_into: ReadInto, *, is_endless: bool = False, start: int = 0) -> memoryview:
        """Reads into the buffer from `start`, until the input ends or an endless one has the last row."""
        view, self.used = memoryview(self.buffer), start
        while size := read_into(view[self.used :]):
            self.used += size
            if is_endless and self.buffer.rfind(self.last_row, max(start, self.used - TAIL_BYTES), self.used) >= 0:
                break
        return view[start : self.used]

    def get(self, query: str, accept: str, start: int = 0) -> memoryview:
        with connect(self.server, request(f"{ENTRIES}?{query}", [f"Accept: {accept}", "Connection: close"])) as link:
            return self.fill(link.recv_into, is_endless=accept == EVENTS, start=start)

    def websocket(self, is_arrow: bool, is_filtered: bool = False) -> Count:
        """A filter selects the last row's symbol, so that its replay covers the whole stream. The rows that it skips are counted too."""
        query = "offset=0" + f"&where={quote(json.dumps({'symbol': self.trades.last_symbol}))}" * is_filtered
        rows = self.trades.count - self.trades.last_symbol_rows if is_filtered else 0
        if is_arrow:
            with ExitStack() as stack:
                connection = WebSocket(self.server, f"{query}&format=arrow", stack)
                while rows < self.trades.count:
                    rows += arrow_rows(connection.receive())
            return lambda: rows
        with connect(self.server, request(f"/{STREAM}?{query}", UPGRADE)) as link:
            self.fill(link.recv_into, is_endless=True)
        # The greeting's schema also has the marker.
        return lambda: rows + self.buffer.count(ROW_MARKER, 0, self.used) - 1

    def http(self, accept: str) -> Count:
        response = self.get("offset=0", accept)
        return lambda: arrow_rows(response_body(response)) if accept == ARROW else response_body(response).count(ROW_MARKER)

    def pages(self) -> Count:
        pages = [self.get(f"limit={PAGE_ROWS}", "application/json")]
        while (end := re.search(rb'"cursor":"([^"]+)","head":"([^"]+)"', pages[-1][-300:])) and end[1] != end[2]:
            pages.append(self.get(f"limit={PAGE_ROWS}&after={end[1].decode()}", "application/json", self.used))
        return lambda: sum(response_body(page).count(ROW_MARKER) for page in pages)

    def command(self, output_format: str, *arguments: str) -> Count:
        run_command(self.server, *arguments, "--url", self.server.url("http"), "--format", output_format, read=self.fill)
        if output_format == "arrow":
            return lambda: arrow_rows(memoryview(self.buffer)[: self.used])
        return lambda: self.buffer.count(b"\n", 0, self.used) - (output_format == "csv")

    def subscribe(self, output_format: str) -> Count:
        return self.command(output_format, "subscribe", STREAM, "--offset", "earliest", "--limit", str(self.trades.count), "--quiet")

    def query(self, output_format: str) -> Count:
        return self.command(output_format, "query", f"SELECT * FROM {STREAM}")

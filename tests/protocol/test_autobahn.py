"""Runs the Autobahn WebSocket test suite against the broker. AUTOBAHN_CASES selects cases, for example '6.*,7.1.*'.

Autobahn expects an echo server, but the broker answers each published message with a reply. The client therefore
remembers what it sent and presents each reply as the echo of the oldest unanswered message. Pongs, close codes and
disconnects reach the case unchanged.

Cases 12.* and 13.* (permessage-deflate) are excluded, because the broker declines compression for publishers.
Compression for subscribers has its own tests.
"""

import asyncio
import fnmatch
import json
import os
import sys
import time
from collections import Counter, deque
from pathlib import Path

import pytest
from autobahn.asyncio.websocket import WebSocketClientFactory, WebSocketClientProtocol

from harness.server import Adapter, Server
from protocol import autobahn_cases
from support.settings import BROKER_ADAPTER, CACHE

STREAM = "echo"
MAX_MESSAGE_BYTES = 64 << 20  # bytes; the largest message of the suite has 16 MiB
GOOD = ("OK", "NON-STRICT", "INFORMATIONAL")
GOOD_CLOSE = ("OK", "INFORMATIONAL")

# Minimum time before the client fails a case that the broker has not closed. Autobahn's 1 s is too short on a loaded
# machine. It must stay below the 10 s after which the broker drops a half-closed connection.
KILL_AFTER_S = 8

# These cases send one message in many small, delayed writes. They mostly wait, so they can run concurrently.
CHOPPED = ("9.5.", "9.6.")


def octets(value) -> bytes:
    """Encodes a case string (code points 0 to 255) as bytes."""
    return value if isinstance(value, bytes) else value.encode("latin-1")


class AutobahnClient(WebSocketClientProtocol):
    """The protocol object that Autobahn cases drive. It presents the broker's replies as echoes."""

    def __init__(self, case_class):
        super().__init__()
        self.case_class = case_class
        self.runCase = None
        self.createWirelog = False
        self.connectionWasOpen = False
        self.txFrameStats: Counter = Counter()
        self.unanswered: deque[tuple[str, bool]] = deque()
        self.partial: tuple[bool, list[bytes]] | None = None
        self.greeted = False
        self.done = asyncio.get_running_loop().create_future()
        self.protocol_error: str | None = None

    # -- called by the cases

    def enableWirelog(self, enable) -> None:
        self.createWirelog = enable

    def continueLater(self, delay, fun, tag=None) -> None:
        self._later(delay, fun)

    def killAfter(self, delay) -> None:
        self._later(max(delay, KILL_AFTER_S), self._fail_connection)

    def closeAfter(self, delay) -> None:
        self._later(delay, self.sendClose)

    def _later(self, delay, fun) -> None:
        def call():
            if self.state != self.STATE_CLOSED:
                fun()

        asyncio.get_running_loop().call_later(delay, call)

    def sendFrame(self, opcode, payload=b"", fin=True, rsv=0, mask=None, payload_len=None, chopsize=None, sync=False):
        payload = octets(payload)
        if payload_len is not None:
            # Repeat the payload here; the library does it one piece at a time, which is slow.
            payload = (payload * (payload_len // len(payload) + 1))[:payload_len]
        self.txFrameStats[opcode] += 1
        self._remember(opcode, payload, fin)
        super().sendFrame(opcode, payload, fin, rsv, mask, None, chopsize, sync)

    def sendMessage(self, payload, isBinary=False, fragmentSize=None, sync=False, doNotCompress=False):
        super().sendMessage(octets(payload), isBinary, fragmentSize, sync, doNotCompress)

    def sendCloseFrame(self, code=None, reasonUtf8=None, isReply=False):
        super().sendCloseFrame(code, None if reasonUtf8 is None else octets(reasonUtf8), isReply)

    def beginMessage(self, isBinary=False, doNotCompress=False):
        self.partial = (isBinary, [])
        super().beginMessage(isBinary, doNotCompress)

    def sendMessageFrameData(self, payload, sync=False):
        self.partial[1].append(octets(payload))
        return super().sendMessageFrameData(octets(payload), sync)

    def _remember(self, opcode, payload, fin) -> None:
        """Queues each complete outgoing message for its echo. Control frames and stray continuations are ignored."""
        if opcode in (1, 2):
            self.partial = (opcode == 2, [])
        elif opcode != 0 or self.partial is None:
            return
        self.partial[1].append(payload)
        if fin:
            binary, parts = self.partial
            self.partial = None
            self.unanswered.append((b"".join(parts).decode("latin-1"), binary))

    # -- events from the broker

    def onOpen(self):
        self.connectionWasOpen = True
        self.runCase.onOpen()

    def onMessage(self, payload, isBinary):
        if not self.greeted:
            self.greeted = True
            if isBinary or json.loads(payload).get("streamcast") != 4:
                self.protocol_error = f"greeting {payload[:80]!r}"
            return
        reply = None if isBinary else json.loads(payload)
        if not isinstance(reply, dict) or not ("ok" in reply or "error" in reply) or not self.unanswered:
            self.protocol_error = f"not a reply to anything: {payload[:80]!r}"
            return
        self.runCase.onMessage(*self.unanswered.popleft())

    def onPong(self, payload):
        self.runCase.onPong(payload.decode("latin-1"))

    def onClose(self, wasClean, code, reason):
        self.runCase.onClose(wasClean, code, reason)

    def connection_lost(self, exc):
        super().connection_lost(exc)
        if not self.done.done():
            self.runCase.onConnectionLost(self.failedByMe)
            self.done.set_result(None)


def case_classes(home: Path) -> dict[str, type]:
    """Case id → class, in the suite's order."""
    sys.path.insert(0, str(home))
    import case
    import cases

    # Autobahn compares pickles, which in Python 3 can differ for equal values.
    case.Case.compare = lambda self, a, b: a == b
    return {c.__name__.removeprefix("Case").replace("_", "."): c for c in cases.Cases}


async def run_case(case_class, number: int) -> AutobahnClient:
    factory = WebSocketClientFactory(f"ws://127.0.0.1:{number}/{STREAM}?publish")
    # Autobahn's default handshake timeouts are too short on a loaded machine.
    factory.setProtocolOptions(failByDrop=False, openHandshakeTimeout=60, closeHandshakeTimeout=60, serverConnectionDropTimeout=KILL_AFTER_S)
    peer = AutobahnClient(case_class)
    peer.factory = factory
    peer.runCase = case_class(peer)
    await asyncio.get_running_loop().create_connection(lambda: peer, "127.0.0.1", number)
    await asyncio.wait_for(peer.done, 500)
    return peer


def failure_reason(peer: AutobahnClient) -> str | None:
    """Returns the reason why the case failed, or None."""
    case = peer.runCase
    if peer.protocol_error:
        return peer.protocol_error
    if case.behavior not in GOOD:
        return f"{case.behavior}: {case.result} expected {str(case.expected)[:200]}, received {str(case.received)[:200]}"
    if case.behaviorClose not in GOOD_CLOSE:
        return f"close {case.behaviorClose}: {case.resultClose} (code {peer.remoteCloseCode}, {peer.wasNotCleanReason})"
    return None


async def run(server: Server) -> None:
    home = autobahn_cases.prepare(CACHE)
    patterns = os.environ.get("AUTOBAHN_CASES", "*").split(",")
    chosen = {i: c for i, c in case_classes(home).items() if any(fnmatch.fnmatch(i, g) for g in patterns)}
    await server.start()
    failed, verdicts = [], Counter()
    limiter = asyncio.Semaphore(8)

    async def one(name, case_class):
        async with limiter:
            started_at = time.monotonic()
            peer = await run_case(case_class, server.port)
        reason = failure_reason(peer)
        verdicts["FAILED" if reason else peer.runCase.behavior] += 1
        if reason:
            failed.append(name)
            print(f"FAIL {name}: {' '.join(case_class.DESCRIPTION.split())[:160]}\n     {reason}", flush=True)
        else:
            print(f"ok   {name} {peer.runCase.behavior} ({time.monotonic() - started_at:.2f}s)", flush=True)

    # The throughput and round-trip cases run one at a time.
    sequential = [name for name in chosen if name.startswith("9.") and not name.startswith(CHOPPED)]
    await asyncio.gather(*(one(i, c) for i, c in chosen.items() if i not in sequential))
    for name in sequential:
        await one(name, chosen[name])
    if not server.alive:
        print(f"the broker died: {server.tail()}")
        failed.append("the broker itself")
    print(", ".join(f"{count} {verdict}" for verdict, count in verdicts.items()))
    assert chosen and not failed, failed


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_autobahn_cases(tmp_path):
    config = {"streams": [{"name": STREAM, "durable": False}], "transport_max_bytes": MAX_MESSAGE_BYTES}
    server = Server(Adapter(BROKER_ADAPTER), tmp_path / "root", config)
    try:
        asyncio.run(run(server))
    finally:
        server.kill()

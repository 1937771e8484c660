"""Publishers and subscribers for the crash test. Each `run` call lasts until the broker dies."""

import asyncio
import json
import random

from crash.ledger import Row, StreamLedger, Subscription
from support.peer import Closed, Peer, Refused

CONNECTION_ERRORS = (OSError, Closed, Refused)
TIMEOUT_S = 60  # upper limit for any wait


class Publisher:
    """A publisher without retries: rows that were unacknowledged at the crash are not sent again."""

    def __init__(self, stream: StreamLedger, who: str, seed: int, batch: int, window: int = 32):
        self.stream, self.who, self.rng = stream, who, random.Random(seed)
        self.batch, self.window = batch, window
        self.sent = 0

    @property
    def name(self) -> str:
        return f"publisher {self.who} of {self.stream.name}"

    def frame(self) -> tuple[bytes, int, int]:
        """Returns the next frame, its first sequence number and its row count."""
        size, first = self.rng.randint(1, self.batch), self.sent + 1
        rows = ",".join(Row.text(self.who, first + k, first, size) for k in range(size))
        self.sent += size
        return f"[{rows}]".encode(), first, size

    async def run(self, port: int, stop: asyncio.Event) -> None:
        try:
            peer = await Peer.open(port, f"/{self.stream.name}?publish")
        except CONNECTION_ERRORS:
            return
        try:
            await peer.first()
            await self.pump(peer, stop)
        except CONNECTION_ERRORS:
            pass
        finally:
            peer.abort()

    async def pump(self, peer: Peer, stop: asyncio.Event) -> None:
        waiting: list[tuple[int, int]] = []
        while True:
            while len(waiting) < self.window and not stop.is_set():
                text, first, size = self.frame()
                peer.send(text)
                waiting.append((first, size))
            if not waiting:
                return
            await peer.drained()
            for reply in await peer.take():
                self.on_reply(json.loads(reply), *waiting.pop(0))

    def on_reply(self, reply: dict, first: int, size: int) -> None:
        if "ok" not in reply or len(reply["ok"]) != size:
            self.stream.report("reply", f"{self.who}.{first}: {reply}")
            return
        for k, offset in enumerate(reply["ok"]):
            self.stream.acks.append((offset, self.who, first + k))


class ExactlyOncePublisher(Publisher):
    """An exactly-once publisher. After a crash it resends from a random sequence number at or before the broker's mark."""

    def __init__(self, stream: StreamLedger, who: str, seed: int, batch: int, window: int = 32):
        super().__init__(stream, who, seed, batch, window)
        self.acked = self.at = 0
        self.dups = 0

    async def run(self, port: int, stop: asyncio.Event) -> None:
        try:
            peer = await Peer.open(port, f"/{self.stream.name}?publish&publisher={self.who}")
        except CONNECTION_ERRORS:
            return
        try:
            mark = json.loads(await peer.first())["publisher"]["last_seq"]
            if not self.acked <= mark <= self.sent:
                self.stream.report("mark", f"{self.who}: {mark}, acked {self.acked}, sent {self.sent}")
                return
            self.at = mark
            if self.rng.random() < 0.6:  # simulate an outbox that missed its last acknowledgements
                self.at = self.rng.randint(max(0, self.acked - 40), mark)
            await self.pump(peer, stop)
        except CONNECTION_ERRORS:
            pass
        finally:
            peer.abort()

    def frame(self) -> tuple[bytes, int, int]:
        size, first = self.rng.randint(1, self.batch), self.at + 1
        rows = ",".join(Row.text(self.who, first + k, first + k, 1) for k in range(size))
        self.at += size
        self.sent = max(self.sent, self.at)
        return f"[{first},[{rows}]]".encode(), first, size

    def on_reply(self, reply: dict, first: int, size: int) -> None:
        offsets, dup = reply.get("ok"), reply.get("dup", 0)
        if offsets is None or len(offsets) != size or (None in offsets[dup:]):
            self.stream.report("reply", f"{self.who}.{first}: {reply}")
            return
        self.dups += dup
        self.acked = max(self.acked, first + size - 1)
        for k, offset in enumerate(offsets):
            if offset is not None:  # a duplicate may come back without its offset
                self.stream.acks.append((offset, self.who, first + k))


class Subscriber:
    """A subscriber that starts at the frontier ("live"), at a random earlier offset ("back") or after its last row ("resume")."""

    def __init__(self, stream: StreamLedger, label: str, seed: int, *, start: str, who: str | None = None, slow: bool = False):
        self.stream, self.label, self.rng = stream, label, random.Random(seed)
        self.start, self.who, self.slow = start, who, slow
        self.last = 0

    @property
    def name(self) -> str:
        return f"{self.label} subscriber of {self.stream.name}"

    def first(self) -> int | None:
        """The offset to request, or None for live rows only."""
        if self.start == "back":
            return self.rng.randint(max(1, self.stream.next - 5000), self.stream.next)
        return self.last + 1 if self.start == "resume" else None

    def target(self, first: int | None) -> str:
        query = [f"offset={first}"] if first else []
        if self.who is not None:
            query.append("where=" + json.dumps({"who": self.who}, separators=(",", ":")).replace('"', "%22"))
        return f"/{self.stream.name}?" + "&".join(query) if query else f"/{self.stream.name}"

    async def run(self, port: int, stop: asyncio.Event) -> None:
        first = self.first()
        try:
            peer = await Peer.open(port, self.target(first), receive_buffer=4096 if self.slow else None)
        except CONNECTION_ERRORS:
            return
        subscription = None
        try:
            greeting = json.loads(await peer.first())
            subscription = Subscription(first or greeting["end_offset"], self.who, self.label)
            self.stream.subscriptions.append(subscription)
            while True:
                for payload in await peer.take():
                    offset = int(payload[1 : payload.index(b",")])
                    subscription.offsets.append(offset)
                    self.stream.seen.append((offset, hash(payload)))
                    self.last = offset
                if self.slow:
                    await asyncio.sleep(self.rng.uniform(0, 0.05))
        except Closed as end:
            # The Python reference server closes with 1012 when it stops.
            if end.code not in (None, 1001, 1012) and not (end.code == 4429 and self.slow):
                self.stream.report("close", f"{self.label}: {end}")
        except (OSError, Refused):
            pass
        finally:
            if subscription is not None:
                subscription.open = False
            peer.abort()


async def audit(stream: StreamLedger, port: int) -> bool:
    """Reads the stream up to its frontier and verifies the ledger. Returns False if the broker died in the meantime."""
    try:
        peer = await asyncio.wait_for(Peer.open(port, f"/{stream.name}?offset={stream.next}"), TIMEOUT_S)
        greeting = json.loads(await asyncio.wait_for(peer.first(), TIMEOUT_S))
        frontier = greeting["end_offset"]
        while stream.next < frontier:
            for payload in await asyncio.wait_for(peer.take(), TIMEOUT_S):
                if int(payload[1 : payload.index(b",")]) < frontier and not stream.append(payload):
                    # The frontier would never be reached.
                    peer.close()
                    return True
        peer.close()
    except Closed as end:
        if end.code == 4416:
            stream.report("missing", f"the log no longer reaches {stream.next}: {end.reason}")
            raise
        return False
    except TimeoutError:
        stream.report("missing", f"a replay did not deliver {stream.next} in {TIMEOUT_S} s")
        return True
    except (OSError, Refused):
        return False
    stream.verify(frontier)
    return True

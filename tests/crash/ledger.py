"""Records acknowledgements and deliveries, and verifies them against the stream after each crash."""

import json
from array import array
from collections import Counter


class Row:
    """Builds test rows. A row's content is derived from its publisher (`who`) and its sequence number (`n`)."""

    @staticmethod
    def text(who: str, n: int, first: int, size: int) -> str:
        """One row of a frame that starts at number `first` and has `size` rows."""
        pad = "x" * (n * 7 % 60)
        return f'{{"who":"{who}","n":{n},"first":{first},"size":{size},"pad":"{pad}"}}'


class StreamLedger:
    """The rows of one stream read back so far, and the acknowledgements and deliveries that are not yet verified.

    After a crash, every acknowledged or delivered row must be in the stream at the same offset with the same bytes.
    """

    def __init__(self, name: str, exactly_once: bool):
        self.name, self.exactly_once = name, exactly_once
        self.digests = array("q")  # hash of each frame, indexed by offset - 1
        self.who: list[str] = []
        self.numbers = array("q")
        self.highest: dict[str, int] = {}  # highest number in the log, by publisher
        self.acks: list[tuple[int, str, int]] = []
        self.seen: list[tuple[int, int]] = []
        self.subscriptions: list["Subscription"] = []
        self.violations: Counter = Counter()
        self.examples: list[str] = []
        self.acked = self.delivered = 0

    @property
    def next(self) -> int:
        """The first offset that has not been read back."""
        return len(self.digests) + 1

    def report(self, kind: str, text: str) -> None:
        self.violations[kind] += 1
        if len(self.examples) < 20:
            self.examples.append(f"{kind}: {self.name}: {text}")

    def append(self, payload: bytes) -> bool:
        """Checks and records one row that was read back. Returns False if its offset is not the next one."""
        offset, _, row = json.loads(payload)
        if offset != self.next:
            self.report("offsets not dense", f"{offset} after {self.next - 1}")
            return False
        who, n, first, size = row["who"], row["n"], row["first"], row["size"]
        if row != json.loads(Row.text(who, n, first, size)):
            self.report("changed", f"{who}.{n} at {offset} is not what was published: {row}")
        last = self.highest.get(who, 0)
        if n == last or (n < last and self._in_log(who, n)):
            self.report("duplicated", f"{who}.{n} again at {offset}")
        elif n < last:
            self.report("reordered", f"{who}.{n} at {offset}, after {who}.{last}")
        elif self.exactly_once and n != last + 1:
            self.report("lost", f"{who}.{n} follows {who}.{last} at {offset}")
        elif not self.exactly_once and n > first and last != n - 1:
            self.report("torn", f"{who}.{n} at {offset} without the rest of its frame from {first}")
        torn = self._unfinished(who, n)
        if torn:
            self.report("torn", f"the frame before {offset} ends at {torn}")
        self.open = (who, n, first + size - 1)
        self.highest[who] = max(last, n)
        self.digests.append(hash(payload))
        self.who.append(who)
        self.numbers.append(n)
        return True

    open: tuple[str, int, int] = ("", 0, 0)

    def _unfinished(self, who: str, n: int) -> str | None:
        """Describes the previous row if row `n` of `who` interrupts its batch; otherwise returns None."""
        before, number, end = self.open
        if self.exactly_once or number == end or (who, n) == (before, number + 1):
            return None
        return f"{before}.{number} of {end}"

    def _in_log(self, who: str, n: int) -> bool:
        return any(number == n and name == who for name, number in zip(self.who, self.numbers))

    def verify(self, frontier: int) -> None:
        """Verifies all pending acknowledgements and deliveries. The stream must have been read back up to `frontier`."""
        for offset, who, n in self.acks:
            if offset >= frontier or (self.who[offset - 1], self.numbers[offset - 1]) != (who, n):
                self.report("lost", f"{who}.{n} was acked at {offset}: {self._at(offset)}")
        for offset, digest in self.seen:
            if offset >= frontier:
                self.report("missing", f"a subscriber saw offset {offset}, the log ends at {frontier}")
            elif self.digests[offset - 1] != digest:
                self.report("reused", f"offset {offset} is {self._at(offset)}, a subscriber saw something else")
        for subscription in self.subscriptions:
            subscription.verify(self)
        self.acked += len(self.acks)
        self.delivered += len(self.seen)
        self.acks, self.seen, self.subscriptions = [], [], [subscription for subscription in self.subscriptions if subscription.open]

    def _at(self, offset: int) -> str:
        return f"{self.who[offset - 1]}.{self.numbers[offset - 1]}" if offset < self.next else "not in the log"


class Subscription:
    """One subscriber connection: its start offset and the offsets that it received."""

    def __init__(self, start: int, who: str | None, label: str):
        self.start, self.who, self.label = start, who, label
        self.offsets = array("q")
        self.open = True

    def verify(self, stream: StreamLedger) -> None:
        """Verifies that the received offsets are a prefix of the requested ones, without gaps, duplicates or reordering."""
        if not self.offsets:
            return
        last = self.offsets[-1]
        if self.who is None:
            want = range(self.start, last + 1)
        else:
            want = (o for o in range(self.start, min(last + 1, stream.next)) if stream.who[o - 1] == self.who)
        want = array("q", want)
        if want != self.offsets:
            at = next((i for i, (a, b) in enumerate(zip(want, self.offsets)) if a != b), min(len(want), len(self.offsets)))
            got = list(self.offsets[at : at + 3])
            kind = "reordered" if list(self.offsets) != sorted(set(self.offsets)) else "missing"
            stream.report(kind, f"{self.label} from {self.start}: expected {list(want[at : at + 3])}, got {got}")
        self.start = last + 1
        self.offsets = array("q")

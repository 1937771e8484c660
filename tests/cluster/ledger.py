"""Records what the clients of one stream sent, were acknowledged and read, and checks it against the final stream."""

from collections import Counter, defaultdict

#: The timestamp and the row at each offset.
Rows = dict[int, tuple[int, dict]]


def schema(migrations: int) -> dict:
    columns = {"who": {"type": "string"}, "n": {"type": "integer"}, "text": {"type": "string"}}
    added = {f"added_{number}": {"type": ["integer", "null"]} for number in range(migrations)}
    return {"type": "object", "properties": columns | added, "required": list(columns)}


def make_row(who: str, n: int) -> dict:
    """Row number `n` of the publisher `who`. Its text is unique, so that a file can be searched for it."""
    return {"who": who, "n": n, "text": f"<{who}:{n}>"}


def without_nulls(row: dict) -> dict:
    """Removes the columns that migrations added, which no publisher fills."""
    return {name: value for name, value in row.items() if value is not None}


class Ledger:
    """Every method raises AssertionError as soon as it sees a violation."""

    def __init__(self, stream: str):
        self.stream = stream
        #: Highest row number that each publisher has sent, and that it knows to be stored.
        self.sent, self.stored = Counter(), Counter()
        #: Publishers whose rows must all be stored. The others do not repeat an unacknowledged row.
        self.exactly_once: set[str] = set()
        self.acknowledged: dict[int, dict] = {}
        self.shown: Rows = {}
        #: Rows that the broker reported as not stored, and that were not sent again.
        self.refused: list[dict] = []
        #: For each offset that a reader did not get although it got a later one, the reader's name.
        self.skipped: dict[int, str] = {}
        self.erased: set[int] = set()
        self.highest_offset = 0
        #: Time at which the newest acknowledged request was sent, on the monotonic clock.
        self.acknowledged_sent_at = 0.0

    def send(self, who: str, first: int, count: int) -> list[dict]:
        """Returns the rows to send."""
        self.sent[who] = max(self.sent[who], first + count - 1)
        return [make_row(who, n) for n in range(first, first + count)]

    def acknowledge(self, rows: list[dict], offsets, sent_at: float) -> None:
        """`sent_at` is the time of the request on the monotonic clock, or 0 if it does not count as progress."""
        for row, offset in zip(rows, offsets, strict=True):
            self.stored[row["who"]] = max(self.stored[row["who"]], row["n"])
            # The broker may have forgotten the offset of a duplicate.
            if offset is not None:
                earlier = self.acknowledged.setdefault(offset, row)
                assert earlier == row, f"{self.stream}: offset {offset} was acknowledged for {earlier} and for {row}"
                self.highest_offset = max(self.highest_offset, offset)
        self.acknowledged_sent_at = max(self.acknowledged_sent_at, sent_at)

    def check_mark(self, who: str, mark: int, node: str) -> None:
        """Checks the mark in a greeting. The publisher has no other open connection."""
        assert self.stored[who] <= mark <= self.sent[who], (
            f"{self.stream}: {node} gave {who} the mark {mark}, but {self.stored[who]} rows are stored and {self.sent[who]} were sent")
        self.stored[who] = mark

    def show(self, reader: str, expected: int, offset: int, stamp: int, row: dict) -> None:
        """Records a row that `reader` received when its next offset was `expected`."""
        assert offset >= expected, f"{self.stream}: {reader} got offset {offset} after {expected - 1}"
        self.skipped.update(dict.fromkeys(range(expected, offset), reader))
        value = stamp, without_nulls(row)
        earlier = self.shown.setdefault(offset, value)
        assert earlier == value, f"{self.stream}: {reader} got {value} at offset {offset}, which was {earlier} before"
        self.highest_offset = max(self.highest_offset, offset)

    def verify(self, rows: Rows, markers: list[int]) -> None:
        """Checks the whole stream, given its rows and the offsets of its erasure markers."""
        name = self.stream
        assert len(markers) == len(self.erased), f"{name}: {len(self.erased)} erasures left the markers {markers}"
        holes, expected_holes = set(range(1, max(rows))) - rows.keys(), self.erased | set(markers)
        assert not holes - expected_holes, f"{name}: offsets {sorted(holes - expected_holes)[:20]} are missing"
        assert not expected_holes - holes, f"{name}: erased offsets or markers {sorted(expected_holes - holes)} have rows"
        for offset, row in self.acknowledged.items():
            found = rows.get(offset, (None, None))[1]
            assert found == row or offset in self.erased, f"{name}: {row} was acknowledged at offset {offset}, which has {found}"
        for offset, value in self.shown.items():
            assert rows.get(offset) == value or offset in self.erased, f"{name}: {value} was shown at offset {offset}, which has {rows.get(offset)}"
        for offset, reader in self.skipped.items():
            assert offset in holes, f"{name}: {reader} skipped offset {offset}"

        numbers, last_stamp = defaultdict(list), 0
        for offset, (stamp, row) in sorted(rows.items()):
            who, n = row["who"], row["n"]
            assert row == make_row(who, n) and n <= self.sent[who], f"{name}: {row} at offset {offset} was never sent"
            assert stamp >= last_stamp, f"{name}: the timestamp decreases at offset {offset}"
            numbers[who].append(n)
            last_stamp = stamp
        for row in self.refused:
            assert row["n"] not in numbers[row["who"]], f"{name}: {row} is stored although it was refused"
        for who, found in numbers.items():
            repeated = [n for n, count in Counter(found).items() if count > 1]
            assert not repeated, f"{name}: rows {repeated[:20]} of {who} are stored more than once"
        for who in self.exactly_once:
            found = numbers[who]
            assert found == list(range(1, len(found) + 1)), f"{name}: the rows of {who} have a gap or are out of order"
            assert len(found) >= self.stored[who], f"{name}: {who} has {len(found)} of {self.stored[who]} rows"

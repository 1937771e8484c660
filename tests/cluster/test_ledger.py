"""The ledger reports each kind of damage that the fault test looks for."""

import pytest

from cluster.ledger import Ledger, make_row


def history() -> tuple[Ledger, dict]:
    """A correct stream: offset 2 was erased with the marker 4, and offsets 5 and 6 were neither acknowledged nor shown."""
    ledger = Ledger("s")
    ledger.exactly_once.add("p")
    first, second, third, fourth = ledger.send("p", 1, 4)
    [secret] = ledger.send("q", 1, 1)
    ledger.acknowledge([first, secret], [1, 2], 0)
    ledger.erased.add(2)
    ledger.show("reader", 2, 3, 30, second)
    return ledger, {1: (10, first), 3: (30, second), 5: (50, third), 6: (60, fourth)}


def test_a_correct_stream_passes():
    ledger, rows = history()
    ledger.verify(rows, [4])


@pytest.mark.parametrize("offset, value, message", [
    (5, None, "are missing"),
    (2, (20, make_row("q", 1)), "have rows"),
    (1, (10, make_row("p", 2)), "was acknowledged"),
    (3, (31, make_row("p", 2)), "was shown"),
    (6, (60, make_row("p", 3)), "more than once"),
    (5, (50, make_row("q", 1)), "have a gap"),
    (6, (60, make_row("p", 5)), "never sent"),
    (6, (40, make_row("p", 4)), "decreases"),
])
def test_a_damaged_stream_fails(offset, value, message):
    ledger, rows = history()
    rows[offset] = value
    with pytest.raises(AssertionError, match=message):
        ledger.verify({offset: value for offset, value in rows.items() if value}, [4])


def test_readers_and_marks_are_checked():
    ledger, rows = history()
    with pytest.raises(AssertionError, match="the mark 0"):
        ledger.check_mark("p", 0, "a")
    with pytest.raises(AssertionError, match="which was"):
        ledger.show("other", 3, 3, 31, rows[3][1])
    ledger.refused.append(rows[5][1])
    with pytest.raises(AssertionError, match="was refused"):
        ledger.verify(rows, [4])
    ledger.show("reader", 4, 6, *rows[6])
    with pytest.raises(AssertionError, match="skipped offset 5"):
        ledger.verify(rows, [4])

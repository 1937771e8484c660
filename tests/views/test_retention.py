"""The retention of a source, and that of a view."""

import time

from views.view_api import BARS, IDS, TOTALS, poll, trade


def run_retention(broker, stream: str) -> None:
    """A change of the limit starts a retention pass, which would otherwise take a minute to come."""
    for limit in "2s", "1s":
        broker.output("retain", stream, "--max-age", limit, "--yes")
    time.sleep(0.5)


def expire(broker, stream: str) -> None:
    """Lets all rows of a stream expire, and keeps later ones. One pass must do it, because the next waits for its files to be deleted."""
    broker.output("flush", stream)
    time.sleep(2)
    poll(lambda: run_retention(broker, stream) or broker.rows(f"SELECT count(*) FROM {stream}"), lambda rows: rows == [[0]])
    broker.output("retain", stream, "--max-age", "none", "--yes")


def test_a_paused_view_holds_back_retention_across_a_restart(broker):
    broker.create_view("v", IDS)
    broker.output("pause", "v")
    broker.add("trades", trade(1, 0), trade(2, 1))
    broker.output("retain", "trades", "--max-age", "1s", "--yes")
    broker.stop()
    broker.start()
    time.sleep(2)
    run_retention(broker, "trades")
    view = poll(lambda: broker.status("v"), lambda view: view["positions"])
    assert (view["state"], view["lagRows"], broker.entries("v")) == ("paused", 2, {})
    broker.output("resume", "v")
    assert broker.column("v", "id") == [1, 2]
    expire(broker, "trades")
    assert broker.column("v", "id") == [1, 2]


def test_bars_outlive_their_ticks_and_ignore_a_row_that_is_too_late(broker):
    broker.create_view("bars", BARS, latenessS=0)
    broker.add("trades", *(trade(second, second) for second in range(5)))
    broker.settled("bars")
    expire(broker, "trades")
    broker.add("trades", trade(9, 2, size=50))
    assert broker.column("bars", "volume") == [1] * 5
    assert broker.status("bars")["ignoredRows"] == 1


def test_results_of_expired_rows_can_be_erased_in_the_view(broker):
    broker.create_view("v", IDS)
    broker.create_view("bars", BARS, latenessS=0)
    broker.add("trades", trade(1, 0, "A"), trade(2, 0, "B"))
    broker.settled("bars")
    expire(broker, "trades")
    broker.add("trades", trade(3, 9, "A"))
    for name, column in ("v", "id"), ("bars", "open"):
        broker.settled(name)
        broker.remove(name, symbol="A")
        # The source still has the third row.
        assert broker.column(name, column) == [2, 3]


def test_a_revision_does_not_bring_back_expired_bars(broker):
    broker.create_view("bars", BARS, latenessS=0)
    broker.add("trades", trade(1, 0, "A"), trade(2, 0, "B"), trade(3, 1, "B"))
    broker.settled("bars")
    expire(broker, "bars")
    broker.add("trades", trade(4, 9, "A"), trade(5, 9, "A"))
    broker.settled("bars")
    broker.remove("trades", id=[1, 4])
    assert broker.column("bars", "open") == [5]


def test_retention_keeps_the_latest_row_of_a_quiet_key(broker):
    broker.create_view("totals", TOTALS)
    broker.output("retain", "totals", "--max-age", "1s", "--yes")
    broker.add("trades", trade(1, 0, "QUIET", size=7))
    broker.settled("totals")
    first = min(broker.entries("totals"))

    def publish_and_read() -> dict:
        broker.add("trades", trade(2, 0, size=0))
        run_retention(broker, "totals")
        return broker.entries("totals")

    poll(publish_and_read, lambda entries: first not in entries)
    assert broker.column("totals", "volume") == [0, 7]

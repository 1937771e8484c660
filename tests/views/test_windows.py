"""When windows close, how they are revised, and their forming rows."""

import http.client
import json
from contextlib import closing
from datetime import UTC, datetime, timedelta

from support.broker import TIMEOUT_S
from support.lake_broker import offsets_of
from views.view_api import BARS, START, Subscriber, poll, trade

HOURS = "SELECT date_bin('1 hour', time) AS time, symbol, sum(size) AS volume FROM trades GROUP BY 1, 2"


def test_event_time_closes_a_window_after_the_lateness(broker):
    created = broker.create_view("bars", BARS, latenessS=3600)
    assert (created["key"], created["time"]) == (["symbol"], "time")
    broker.add("trades", trade(1, 0.5, "A"), trade(2, 3600.9, "B"))
    broker.settled("bars", may_have_open_windows=True)
    assert broker.entries("bars") == {}
    broker.add("trades", trade(3, 3601, "B"))
    assert broker.settled("bars", may_have_open_windows=True)["lateRows"] == 0
    assert [row["symbol"] for row in broker.entries("bars").values()] == ["A"]


def test_silence_closes_the_last_bar_of_a_live_market(broker):
    broker.create_view("bars", BARS)
    subscriber = Subscriber(broker, "bars")
    broker.add("trades", trade(1, 0, size=7, start=datetime.now(UTC)))
    assert [row["volume"] for _, row in subscriber.finish(1)] == [7]


def test_rows_that_the_view_ignores_keep_no_bar_open(broker):
    broker.create_view("bars", BARS.replace("GROUP BY", "WHERE symbol = 'A' GROUP BY"))
    now = datetime.now(UTC)
    broker.add("trades", trade(1, 0, start=now))

    def publish_and_read() -> dict:
        broker.add("trades", trade(2, 0, "B", start=datetime.now(UTC)), trade(3, 0, "A"))
        return broker.entries("bars")

    poll(publish_and_read, lambda bars: "1.00" in [bar["open"] for bar in bars.values()])


def test_a_late_row_replaces_its_bar_for_subscribers_sql_and_the_table(broker):
    broker.create_view("bars", BARS, latenessS=0)
    subscriber = Subscriber(broker, "bars")
    broker.add("trades", trade(1, 0, "A", 1), trade(2, 0, "B", 10), trade(3, 1, "A", 100))
    poll(lambda: subscriber.received, lambda received: len(received) == 3)
    broker.add("trades", trade(4, 0.5, "A", 2))
    assert broker.column("bars", "volume") == [3, 10, 100]
    stored = broker.entries("bars")
    assert [row["volume"] for _, row in subscriber.finish(max(stored))][3:] == [3]
    assert broker.status("bars")["lateRows"] == broker.metrics("bars")["streamcast_view_late_rows_total"] == 1
    poll(lambda: offsets_of(broker.root / "bars/bars/published/bars"), lambda offsets: offsets == sorted(stored))
    latest = broker.output("subscribe", "bars", "--snapshot", "latest", "--limit", "2").splitlines()
    assert sorted(json.loads(line)[2]["volume"] for line in latest) == [10, 100]


def test_a_time_far_ahead_makes_no_other_row_late(broker):
    broker.create_view("bars", BARS, latenessS=0)
    broker.add("trades", trade(1, 0, start=datetime.now(UTC) + timedelta(days=400)), trade(2, 0), trade(3, 1))
    assert broker.column("bars", "open") == [1, 2, 3]
    assert broker.status("bars")["lateRows"] == 0


def test_days_follow_their_zone_across_a_change_of_the_clocks(broker):
    broker.create_view("days", "SELECT time_bucket('1 day', time, 'America/New_York') AS day, count(*) AS trades FROM trades GROUP BY 1")
    midnight = datetime(2025, 3, 8, 5, tzinfo=UTC)
    broker.add("trades", *(trade(hour, hour * 3600, start=midnight) for hour in range(24 + 23 + 2)))
    assert broker.column("days", "trades") == [2, 23, 24]


def test_forming_rows_are_sent_on_request_and_not_stored(broker):
    broker.create_view("hours", HOURS, latenessS=3600)
    broker.add("trades", trade(1, 0, "A", 1), trade(2, 0, "B", 5))
    broker.settled("hours", may_have_open_windows=True)
    assert sorted(row["volume"] for row in broker.succeed("GET", "/v1/streams/hours/forming").json["entries"]) == [1, 5]
    with closing(http.client.HTTPConnection("127.0.0.1", broker.port, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", "/v1/streams/hours/forming?where=%7B%22symbol%22:%22A%22%7D", headers={"Accept": "text/event-stream"})
        events = (json.loads(line[6:])["entries"] for line in connection.getresponse() if line.startswith(b"data: "))
        assert [row["volume"] for row in next(events)] == [1]
        broker.add("trades", trade(3, 1, "A", 2))
        assert [row["volume"] for row in next(events)] == [3]
    assert broker.entries("hours") == {}


def test_since_skips_earlier_rows(broker):
    broker.add("trades", trade(1, 0), trade(2, 10), trade(3, 5))
    broker.create_view("bars", BARS, since=(START + timedelta(seconds=5)).isoformat())
    assert broker.column("bars", "open") == [2, 3]

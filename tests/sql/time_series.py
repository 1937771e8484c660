"""Random as-of joins, gap fills and market-data functions, each with a query for DuckDB that has the same answer.

DuckDB's own as-of join picks any of the rows that share a time, so the joins are written for it as subqueries.
"""

import random
from datetime import timedelta

from sql import market

#: The columns that can be the time of a match, on the left and on the right, with the distances that suit them.
SPANS = ["INTERVAL '1 second'", "INTERVAL '250 microseconds'", "INTERVAL '2 hours'", "INTERVAL '0 seconds'"]
TIMES = {
    ("trades", "quotes"): [("time", "time", SPANS), ("sent", "time", SPANS), ("size", "size", ["0", "3"]), ("price", "bid", ["0.05"])],
    ("quotes", "trades"): [("time", "time", SPANS), ("time", "sent", SPANS), ("litelink_offset", "litelink_offset", ["2"])],
    ("trades", "trades"): [("sent", "sent", SPANS), ("seen", "seen", []), ("ratio", "ratio", ["0.5"]), ("venue", "venue", [])],
}


class TimeSeriesGrammar:
    def __init__(self, rng: random.Random):
        self.rng = rng

    def query(self) -> tuple[str, str]:
        """Returns a query whose set of rows is determined, and its equivalent for DuckDB."""
        return self.rng.choice([self.as_of_join, self.as_of_join, self.gap_fill, self.window, self.aggregate])()

    def source(self, stream: str) -> str:
        condition = self.rng.choice(["size > 5", "symbol <> 'MSFT'", f"time < '{self.moment()}'"])
        return self.rng.choice([stream, stream, f"(SELECT * FROM {stream} WHERE {condition})"])

    def moment(self) -> str:
        return f"{market.START + timedelta(minutes=self.rng.randrange(3 * 24 * 60)):%Y-%m-%d %H:%M:%S}"

    def as_of_join(self) -> tuple[str, str]:
        rng = self.rng
        left, right = rng.choice(list(TIMES))
        left_column, right_column, spans = rng.choice(TIMES[left, right])
        operator = rng.choice([">=", ">", "<=", "<"])
        is_backward = ">" in operator
        time, other = f"t.{left_column}", f"q.{right_column}"
        if spans and rng.random() < 0.3:
            time = f"{time} {rng.choice('+-')} {rng.choice(spans)}"
        mirrored = operator.translate(str.maketrans("<>", "><"))
        match = rng.choice([f"{time} {operator} {other}", f"{other} {mirrored} {time}"])
        if spans and rng.random() < 0.4:
            span, within = rng.choice(spans), rng.choice(["<", "<="])
            backward = [f"({time}) - {other} {within} {span}", f"{time} - {span} {within} {other}", f"{time} {within} {other} + {span}"]
            forward = [f"{other} - ({time}) {within} {span}", f"{other} {within} {time} + {span}"]
            match += " AND " + rng.choice(backward if is_backward else forward)
        keys = [f"t.{key} = q.{key}" for key in rng.choice([[], ["symbol"], ["symbol"], ["size"], ["symbol", "size"]])]
        left, right, where = self.source(left), self.source(right), rng.choice(["true", "t.symbol = 'AAPL'", "t.size < 20"])
        direction = "DESC" if is_backward else "ASC"
        nearest = (f"SELECT q.litelink_offset FROM {right} q WHERE {' AND '.join([match, *keys])} "
                   f"ORDER BY {other} {direction}, q.litelink_offset {direction} LIMIT 1")
        columns = rng.choice(["t.litelink_offset, q.litelink_offset AS matched, q.symbol", "count(*), count(q.time), sum(q.size * t.size)"])
        on = f"ON {' AND '.join(keys)}" if keys else ""
        return (f"SELECT {columns} FROM {left} t ASOF JOIN {right} q MATCH_CONDITION ({match}) {on} WHERE {where}",
                f"SELECT {columns} FROM (SELECT t.*, ({nearest}) AS nearest FROM {left} t) t "
                f"LEFT JOIN {right} q ON q.litelink_offset = nearest WHERE {where}")

    def gap_fill(self) -> tuple[str, str]:
        rng = self.rng
        width = f"INTERVAL '{rng.choice(['45 minutes', '7 hours', '1 day', '1 week'])}'"
        time, key = rng.choice(["time", "sent"]), rng.choice(["symbol", "venue", "buy"])
        value, source = rng.choice(["sum(size)", "max(price)", "avg(ratio)", "count(mid)"]), self.source("trades")
        start, end = sorted([self.moment(), self.moment()])
        arguments, where = rng.choice([("", "true"), (f", '{start}', '{end}'", "true"), ("", f"{time} >= '{start}' AND {time} < '{end}'")])
        first, last = "(SELECT min(b) FROM present)", "(SELECT max(b) FROM present)"
        if arguments or where != "true":
            first = f"time_bucket({width}, TIMESTAMP '{start}')"
            last = f"time_bucket({width}, TIMESTAMP '{end}' - INTERVAL 1 MICROSECOND)"
        having = rng.choice(["", "", "HAVING count(*) > 1"])
        ours = (f"SELECT time_bucket_gapfill({width}, {time}{arguments}) AS b, {key}, {value}, locf({value}), interpolate({value}), "
                f"coalesce({value}, -1) FROM {source} t WHERE {where} GROUP BY 1, 2 {having}")
        neighbour = ("(SELECT {'at': epoch(p.b), 'v': p.v} FROM present p WHERE p.k IS NOT DISTINCT FROM grid.k AND p.v IS NOT NULL "
                     "AND p.b %s grid.b ORDER BY p.b %s LIMIT 1)")
        theirs = f"""
            WITH present AS (SELECT time_bucket({width}, {time}) AS b, {key} AS k, {value} AS v FROM {source} t
                             WHERE {where} AND {time} IS NOT NULL GROUP BY 1, 2 {having}),
                 grid AS (FROM (SELECT unnest(generate_series({first}, {last}, {width})) AS b), (SELECT DISTINCT k FROM present)),
                 near AS (SELECT *, {neighbour % ("<=", "DESC")} AS l, {neighbour % (">=", "ASC")} AS r FROM grid)
            SELECT near.b, near.k, v, l.v,
                   CASE WHEN l.at = r.at THEN l.v::DOUBLE ELSE l.v + (r.v - l.v) * ((epoch(near.b) - l.at) / (r.at - l.at)) END, coalesce(v, -1)
            FROM near LEFT JOIN present ON present.b = near.b AND present.k IS NOT DISTINCT FROM near.k"""
        return ours, theirs

    def window(self) -> tuple[str, str]:
        rng = self.rng
        time, direction = rng.choice(["time", "time", "sent", "litelink_offset"]), rng.choice(["ASC", "ASC", "DESC"])
        order = f"{rng.choice(['', 'PARTITION BY symbol', 'PARTITION BY symbol, buy'])} ORDER BY {time} {direction}"
        ties = f", litelink_offset {direction}"
        span = "5" if time == "litelink_offset" else rng.choice(SPANS)
        aggregates = ["sum(size)", "sum(price)", "avg(mid)", "min(ratio)", "max(price)", "max(time)", "count(venue)", "count(*)",
                      "var_pop(ratio)", "covar_samp(ratio, size)", "sum(ratio)"]
        ours, theirs = [], []
        for _ in range(rng.randint(1, 3)):
            frame = rng.choice(["ROWS 3 PRECEDING", "ROWS UNBOUNDED PRECEDING", f"RANGE {span} PRECEDING", "RANGE UNBOUNDED PRECEDING", ""])
            by_rows = ["lag(venue)", "lag(price, 3)", "lag(size, 2, -1)", "lead(mid)", "row_number()"]
            call = rng.choice(aggregates if frame else by_rows)
            ours.append(f"{call} OVER ({order} {frame})")
            theirs.append(f"{call} OVER ({order}{'' if 'RANGE' in frame else ties} {frame})")
        source = self.source("trades")
        inner = [f"SELECT litelink_offset, symbol, time, {', '.join(f'{call} AS w{index}' for index, call in enumerate(calls))} FROM {source} t"
                 for calls in (ours, theirs)]
        if rng.random() < 0.7:
            return inner[0], inner[1]
        outer = "SELECT litelink_offset, lag(w0) OVER (PARTITION BY symbol ORDER BY time{}) FROM ({}) w"
        return outer.format("", inner[0]), outer.format(", litelink_offset", inner[1])

    def aggregate(self) -> tuple[str, str]:
        rng = self.rng
        value, time = rng.choice(["price", "size", "mid", "venue", "sent"]), rng.choice(["time", "sent", "ratio"])
        unit = rng.choice(["microsecond", "second", "minute", "hour", "day", "week", "month", "year"])
        present = f"FILTER ({value} IS NOT NULL AND {time} IS NOT NULL)"
        calls = rng.sample([
            (f"first({value})", f"first({value} ORDER BY litelink_offset)"),
            (f"last({value} ORDER BY {time})", f"last({value} ORDER BY {time}, litelink_offset)"),
            (f"first({value}, {time})", f"first({value} ORDER BY {time}, litelink_offset)"),
            (f"last({value}, {time})", f"last({value} ORDER BY {time} NULLS FIRST, litelink_offset)"),
            (f"arg_min({value}, {time})", f"first({value} ORDER BY {time}, litelink_offset) {present}"),
            (f"arg_max({value}, {time})", f"last({value} ORDER BY {time}, litelink_offset) {present}"),
            ("vwap(price, size)", "sum(price * size)::DOUBLE / nullif(sum(size) FILTER (price IS NOT NULL), 0)"),
            ("vwap(mid, size) FILTER (WHERE size > 0)", "weighted_avg(mid, CASE WHEN size > 0 THEN size END)"),
            (f"sum(date_diff('{unit}', sent, time + INTERVAL '200 hours'))",) * 2,
        ], 3)
        width = f"INTERVAL '{rng.choice(['1 second', '1 minute', '7 minutes', '5 hours', '1 week', '2 months'])}'"
        key = rng.choice([f"time_bucket({width}, time)", f"time_bucket({width}, sent)", f"time_bucket({width}, time, INTERVAL '90 minutes')"])
        source = self.source("trades")
        ours, theirs = (", ".join(f"{pair[side]} AS a{index}" for index, pair in enumerate(calls)) for side in (0, 1))
        query = f"SELECT {key} AS k, symbol, {{}} FROM {source} t GROUP BY 1, 2"
        return query.format(ours), query.format(theirs)

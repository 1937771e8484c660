"""Random queries over the streams of `market`, each with exactly one right answer.

Where DuckDB needs other text for the same meaning, a query has `«ours¦DuckDB's»`. Each such place is a point of dialect
that docs/reference/sql.md describes: ties go by offset, casts to integers truncate, and so on.
"""

import random
import re
from datetime import timedelta

from sql import market

ZONES = ["America/New_York", "Asia/Tokyo", "Asia/Kolkata", "UTC"]
COMPARISONS = ["=", "<>", "<", "<=", ">", ">="]


def either(ours: str, theirs: str) -> str:
    return f"«{ours}¦{theirs}»"


def spell(text: str, *, for_duckdb: bool) -> str:
    while "«" in text:
        text = re.sub("«([^«»¦]*)¦([^«»¦]*)»", r"\2" if for_duckdb else r"\1", text)
    return text


class Grammar:
    """Each method returns the text of an expression of one type, over the columns of `trades`."""

    def __init__(self, rng: random.Random):
        self.rng = rng
        self.depth = 0

    def pick(self, leaves, *forms) -> str:
        """Returns a leaf, or a form with each `{method}` in it replaced by a call of that method."""
        self.depth += 1
        is_leaf = leaves and (not forms or self.rng.random() < self.depth / 5)
        form = self.rng.choice(leaves if is_leaf else forms)
        named = {}
        # `{name2}` has the same text at each of its places.
        text = re.sub(r"\{([a-z_]+)(\d?)\}",
                      lambda at: named.setdefault(at[0], getattr(self, at[1])()) if at[2] else getattr(self, at[1])(), form)
        self.depth -= 1
        return text

    def small(self):
        return str(self.rng.randint(1, 4))

    def compare(self):
        return self.rng.choice(COMPARISONS)

    def integer_literal(self):
        return str(self.rng.choice([0, 1, 2, 10, 100, 1000, self.rng.randrange(40), "(-3)"]))

    def decimal_literal(self):
        return self.rng.choice(["0.1", "0.25", "100.10", "64000.12", "99.995", "(-0.5)", "1.0", f"{self.rng.randrange(9950, 10050) / 100:.2f}"])

    def integer(self):
        return self.pick(
            ["size", "lot", "size", "litelink_offset", "{integer_literal}"],
            "({integer} + {integer})", "({integer} - {integer})", "(lot * {integer_literal})", "(size * lot)", "(- {integer})",
            "({integer} «/¦//» {small})", "({integer} % {small})", "abs({integer})", "coalesce({integer}, {integer})",
            "nullif({integer}, {integer})", "greatest({integer}, {integer})", "CASE WHEN {boolean} THEN {integer} ELSE {integer} END",
            "CAST(«¦trunc»({decimal}) AS BIGINT)", "TRY_CAST(«¦trunc»({double}) AS BIGINT)", "length({text})",
            "extract(hour FROM {timestamp})", "extract(dow FROM {timestamp})", "extract(day FROM {timestamp})",
            "«json_get_int(info, 'n')¦(info->>'n')::BIGINT»", "(info->>'n')::BIGINT", "({date} - {date})")

    def decimal(self):
        return self.pick(
            ["price", "price", "{decimal_literal}"],
            "({decimal} + {decimal})", "({decimal} - {integer})", "(price * {decimal_literal})", "(price * size)",
            "({decimal} % {small})", "(price % 0.25)", "(- {decimal})", "abs({decimal})", "round({decimal}, 1)", "floor({decimal})",
            "ceil({decimal})", "coalesce({decimal}, {decimal})", "ifnull({decimal}, {integer})", "least({decimal}, {decimal})",
            "CASE {decimal} WHEN {decimal_literal} THEN {decimal} ELSE {integer} END", "CAST({decimal} AS DECIMAL(20,1))",
            "CAST({integer} AS DECIMAL(22,3))", "(info->>'px')::DECIMAL(20,2)", "({decimal_literal} + {decimal_literal})")

    def wide(self):
        """A decimal with 18 fraction digits. DuckDB would drop some of them beside a computed decimal."""
        return self.pick(["fee", "(fee * {small})", "(fee + price)", "(fee % {small})", "coalesce(fee, {decimal_literal})", "greatest(fee, price)",
                          "CASE fee WHEN {decimal_literal} THEN size ELSE fee END", "round(fee, 1)", "ifnull(fee, 0)"])

    def double(self):
        """A double that is exact, so that it can be compared and grouped."""
        return self.pick(
            ["ratio", "ratio", "size::DOUBLE"],
            "({double} + {double})", "({double} * 0.5)", "({double} - {integer})", "({double} / 4)", "(- {double})", "abs({double})",
            "floor({double})", "coalesce({double}, 0.25)", "greatest({double}, 2.5)", "CASE WHEN {boolean} THEN {double} ELSE 1.5 END",
            "(ratio ^ 2)", "«json_get_float(info, 'legs', 0, 'q')¦(info->'legs'->0->>'q')::DOUBLE»")

    def measure(self):
        """A double with rounding errors."""
        return self.pick(
            ["mid", "mid", "price::DOUBLE"],
            "(price / {small})", "({decimal} / 0.3)", "(mid * price)", "(mid - price)", "sqrt(abs({decimal}))", "ln(price)",
            "power(price, 2)", "coalesce(mid, price)", "extract(epoch FROM time - sent)", "extract(epoch FROM {timestamp})")

    def text(self):
        return self.pick(
            ["symbol", "venue", "'AAPL'", "'Y'"],
            "lower({text})", "({text} || {text})", "coalesce({text}, {text})", "substr({text}, {small}, 2)", "replace({text}, 'A', 'xy')",
            "CAST({integer} AS VARCHAR)", "CAST(price AS VARCHAR)", "(info->>'px')", "CAST({date} AS VARCHAR)", "lpad({text}, 6, '.')")

    def instant(self):
        moment = market.START + timedelta(hours=self.rng.randrange(72), milliseconds=self.rng.choice([0, 0, 500]))
        return moment.replace(tzinfo=None).isoformat(" ")

    def interval(self):
        return f"INTERVAL '{self.rng.choice(['1 second', '1500 milliseconds', '5 minutes', '7 hours', '1 day'])}'"

    def zone(self):
        return f"'{self.rng.choice(ZONES)}'"

    def unit(self):
        return f"'{self.rng.choice(['second', 'minute', 'hour', 'day', 'week', 'month'])}'"

    def local(self):
        return self.pick(["«(time AT TIME ZONE {zone1})¦timezone({zone1}, timezone('UTC', time))»",
                          "«(sent AT TIME ZONE {zone1})::TIMESTAMP¦timezone({zone1}, timezone('UTC', sent))»"])

    def timestamp(self):
        return self.pick(
            ["time", "time", "sent", "{local}", "TIMESTAMP '{instant}'"],
            "({timestamp} + {interval})", "({timestamp} - {interval})", "date_trunc({unit}, {timestamp})«¦::TIMESTAMP»",
            "«date_bin({interval1}, {timestamp2})¦time_bucket({interval1}, {timestamp2}, TIMESTAMP '1970-01-01')»",
            "coalesce(sent, time)", "greatest({timestamp}, {timestamp})", "{date}::TIMESTAMP", "{local}")

    def date(self):
        return self.pick(["DATE '2025-03-09'", "DATE '2025-03-10'", "time::DATE"], "CAST({timestamp} AS DATE)", "({date} + {small})")

    def boolean(self):
        return self.pick(
            ["buy", "(size {compare} {integer_literal})", "(price {compare} {decimal_literal})", "(symbol = 'AAPL')", "(venue IS NULL)",
             "(time {compare} '{instant}')", "(sent {compare} TIMESTAMP '{instant}')", "(fee {compare} {decimal_literal})",
             "(litelink_offset {compare} {small}00)", "(mid {compare} {decimal_literal})"],
            "({boolean} AND {boolean})", "({boolean} OR {boolean})", "(NOT {boolean})", "({boolean} IS NOT TRUE)",
            "({integer} {compare} {integer})", "({decimal} {compare} {decimal})", "({integer} {compare} {decimal_literal})",
            "({double} {compare} {decimal_literal})", "({double} {compare} {integer})", "({wide} {compare} {decimal_literal})",
            "({text} {compare} {text})",
            "({timestamp} {compare} {timestamp})", "({timestamp} {compare} {date})", "({date} {compare} {date})",
            "(seen {compare} time)", "(seen {compare} sent)", "(seen {compare} '{instant}')", "(time - sent {compare} {interval})",
            "({timestamp}::TIME {compare} TIME '{small}:30:00')", "({timestamp}::TIME BETWEEN TIME '09:30:00' AND TIME '21:00:00')",
            "({decimal} BETWEEN {decimal_literal} AND {decimal})", "({decimal} IN ({decimal_literal}, {integer_literal}, {decimal_literal}))",
            "({integer} NOT IN ({integer_literal}, {integer}, 5, 6))", "({value1} IS NULL)", "({decimal} IS DISTINCT FROM {decimal})",
            "({text} LIKE '%A%')", "(symbol NOT LIKE 'A%')", "(date_trunc({unit}, time) {compare} TIMESTAMP '{instant}')",
            "(extract(year FROM {timestamp}) < 9999)", "(CAST(size AS VARCHAR) {compare} '2')", "(floor(price) {compare} 100)")

    def value(self):
        return self.pick(["{integer}", "{decimal}", "{wide}", "{double}", "{text}", "{timestamp}", "{date}", "{boolean}"])

    def column(self):
        return self.pick(["price", "size", "ratio", "venue", "fee", "sent", "litelink_offset"])

    def key(self):
        return self.pick(["symbol", "venue", "buy", "size % 3", "date_trunc('hour', time)", "{local}::DATE", "ratio", "round(price, 1)"])

    def order(self):
        """The keys of an order that has ties, and for DuckDB the offset that breaks them."""
        key = self.pick(["time", "time", "sent", "size", "price", "venue, time", "time::TIME", "ratio"])
        direction = self.rng.choice(["", "", " DESC"])
        return f"{key}{direction}{self.rng.choice(['', '', ' NULLS FIRST'])}«¦, litelink_offset{direction}»"

    def where(self):
        return self.pick(["", "WHERE {boolean}", "WHERE {boolean}"])

    def filter(self):
        return self.pick(["", "", " FILTER (WHERE {boolean})"])

    def summary(self):
        """An aggregate that can also be a window function."""
        return self.pick([
            "count(*)", "count({column})", "sum({integer})", "sum({decimal})", "sum({wide})", "sum({double})", "sum({measure})", "avg({decimal})",
            "avg({integer})", "avg(mid)", "min({column})", "max({column})", "max({text})", "min({timestamp})", "bool_or({boolean})",
            "stddev(mid)", "var_pop(price)", "var_samp(mid)", "covar_pop(mid, ratio)", "covar_samp(size, price)",
            "median(price«¦::DOUBLE»)", "median(size)"])

    def aggregate(self):
        return self.pick([
            "{summary}{filter}", "{summary}{filter}", "count(DISTINCT {value})", "sum(DISTINCT {integer})", "sum(DISTINCT {decimal})",
            "«first_value¦first»({column} ORDER BY {order}){filter}", "«last_value¦last»({column} ORDER BY {order}){filter}",
            "«last_value(price)¦last(price ORDER BY litelink_offset)»", "string_agg(venue, '' ORDER BY time«¦, litelink_offset»)",
            "array_agg(size ORDER BY {order})", "sum(price * size) / nullif(sum(size), 0)", "count(size ORDER BY time)",
            "«corr(size, price)¦nullif(corr(size, price), 'NaN')»", "max(time) - min(time) > {interval}"])

    def partition(self):
        return self.pick(["", "PARTITION BY symbol", "PARTITION BY {key}"])

    def rows_frame(self):
        return self.pick(["ROWS {small} PRECEDING", "ROWS UNBOUNDED PRECEDING", "ROWS BETWEEN {small} PRECEDING AND {small} FOLLOWING",
                          "ROWS BETWEEN 5 PRECEDING AND {small} PRECEDING", "ROWS BETWEEN {small} FOLLOWING AND 6 FOLLOWING",
                          "ROWS BETWEEN CURRENT ROW AND UNBOUNDED FOLLOWING", "ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING"])

    def direction(self):
        return self.pick(["", "", " DESC"])

    def peer_frame(self):
        """An order and a frame that includes the rows that tie."""
        return self.pick([
            "", "ORDER BY {column}{direction}", "ORDER BY time{direction} RANGE {interval} PRECEDING",
            "ORDER BY sent{direction} RANGE BETWEEN {interval} PRECEDING AND {interval} FOLLOWING",
            "ORDER BY time RANGE BETWEEN INTERVAL '5 seconds' PRECEDING AND INTERVAL '1 second' PRECEDING",
            "ORDER BY time RANGE BETWEEN INTERVAL '1 second' FOLLOWING AND INTERVAL '5 minutes' FOLLOWING",
            "ORDER BY size{direction} RANGE BETWEEN {small} PRECEDING AND CURRENT ROW",
            "ORDER BY price RANGE BETWEEN 0.05 PRECEDING AND 0.10 FOLLOWING", "ORDER BY time GROUPS BETWEEN {small} PRECEDING AND 1 FOLLOWING"])

    def nulls(self):
        return self.pick(["", " IGNORE NULLS"])

    def window(self):
        return self.pick([
            "{summary}{filter} OVER ({partition} ORDER BY {order} {rows_frame})", "{summary}{filter} OVER ({partition} {peer_frame})",
            "{summary} OVER (w {rows_frame})", "row_number() OVER ({partition} ORDER BY {order})",
            "row_number() OVER w - rank() OVER (ORDER BY size)",
            "dense_rank() OVER ({partition} ORDER BY {column}{direction})", "cume_dist() OVER ({partition} ORDER BY time)",
            "ntile({small}) OVER w", "lag({column}, {small}{nulls}) OVER w", "lead({column}, {small}{nulls}) OVER ({partition} ORDER BY {order})",
            "lag(price, 1, 0.25) OVER w", "price - lag(price) OVER ({partition}«¦ ORDER BY litelink_offset»)",
            "first_value({column}{nulls}) OVER ({partition} ORDER BY {order} {rows_frame})", "last_value({column}{nulls}) OVER (w {rows_frame})",
            "nth_value({column}, {small}{nulls}) OVER (w {rows_frame})",
            "«last_value(litelink_offset) OVER (PARTITION BY {key1} ORDER BY time)¦max(litelink_offset) OVER (PARTITION BY {key1}, time)»"])

    def windows(self):
        return self.pick(["WINDOW w AS ({partition} ORDER BY {order})"])

    def join(self):
        return self.pick(["JOIN", "LEFT JOIN", "RIGHT JOIN", "FULL JOIN"])

    def source(self):
        return self.pick(["trades", "trades", "(SELECT * FROM trades WHERE {boolean})",
                          "(SELECT * FROM (SELECT * FROM trades ORDER BY {order} LIMIT {small}0) ORDER BY litelink_offset) t"])

    def quote_filter(self):
        return self.pick(["true", "bid {compare} {decimal_literal}", "size IS NOT NULL", "time {compare} '{instant}'", "size < {small}"])

    def unordered_query(self):
        return self.pick([
            "SELECT {value} AS a, {value} AS b, {measure} AS c FROM trades {where}",
            "SELECT litelink_offset FROM trades WHERE {boolean}", "SELECT count(*) FROM trades WHERE {boolean}",
            "SELECT {aggregate} AS a, {aggregate} AS b FROM {source} {where}",
            "SELECT {key} AS k, {aggregate} AS a, {aggregate} AS b FROM {source} {where} GROUP BY 1",
            "SELECT {value} AS k, count(*) AS n FROM trades GROUP BY ALL HAVING count(*) > {small}",
            "SELECT symbol, sum(size) AS size FROM trades {where} GROUP BY symbol HAVING sum(size) > {integer_literal}",
            "SELECT DISTINCT {value} AS a, {key} AS b FROM trades {where}",
            "SELECT litelink_offset, {window} AS a FROM {source} {where} {windows}",
            "SELECT litelink_offset, {window} AS a, {window} AS b FROM trades {where} {windows}",
            "SELECT litelink_offset FROM trades {where} QUALIFY row_number() OVER ({partition} ORDER BY {order}) <= {small}",
            "SELECT DISTINCT ON (symbol) symbol, {column} AS a FROM trades {where} ORDER BY symbol, {order}",
            "WITH t AS (SELECT symbol, time, price«¦, litelink_offset» FROM trades {where}) "
            "SELECT symbol, «last_value¦last»(price ORDER BY time«¦, litelink_offset») FROM t GROUP BY 1",
            "SELECT t.litelink_offset, q.litelink_offset AS o FROM (SELECT * FROM trades WHERE {boolean}) t {join} "
            "(SELECT * FROM quotes WHERE {quote_filter}) q ON t.symbol = q.symbol AND t.price = q.bid",
            "SELECT count(*), count(t.size), sum(q.bid) FROM trades t {join} quotes q ON t.size = q.size AND t.sent {compare} q.time "
            "WHERE t.price {compare} q.bid OR q.bid IS NULL",
            "SELECT * FROM (SELECT size AS k, {aggregate} AS a FROM trades {where} GROUP BY 1) t {join} "
            "(SELECT size AS k, count(*) AS b FROM quotes WHERE {quote_filter} GROUP BY 1) q USING (k)",
            "SELECT size, count(*) FROM (SELECT size FROM trades WHERE {boolean}) a {join} (SELECT DISTINCT size FROM quotes WHERE {quote_filter}) b "
            "USING (size) {join} (SELECT DISTINCT lot AS size FROM trades) c USING (size) GROUP BY size",
            "SELECT litelink_offset FROM trades WHERE {integer} IN (SELECT size FROM quotes WHERE {quote_filter})",
            "SELECT litelink_offset FROM trades WHERE {decimal} NOT IN (SELECT bid FROM quotes WHERE {quote_filter})",
            "SELECT litelink_offset FROM trades t WHERE {boolean} OR NOT EXISTS (SELECT 1 FROM quotes q WHERE q.size = t.size AND q.bid > t.price)",
            "SELECT litelink_offset, (SELECT count(*) FROM quotes q WHERE q.size = t.size AND {quote_filter}) AS n FROM trades t {where}",
            "SELECT litelink_offset FROM trades WHERE price {compare} (SELECT max(bid) - 0.5 FROM quotes WHERE {quote_filter})",
            "SELECT {decimal} AS a FROM trades {where} UNION SELECT {integer} FROM trades {where}",
            "SELECT a / 2.0 FROM (SELECT {double} AS a FROM trades {where} UNION ALL SELECT bid FROM quotes)",
            "SELECT count(*) FROM (SELECT seen FROM trades {where} UNION SELECT sent FROM trades)",
            "SELECT {key1} AS k FROM trades {where} EXCEPT SELECT {key1} FROM trades WHERE {boolean}",
            "SELECT size FROM trades {where} INTERSECT ALL SELECT size FROM quotes WHERE {quote_filter}",
            "SELECT size FROM trades {where} EXCEPT ALL SELECT size FROM quotes WHERE {quote_filter}"])

    def ordered_query(self):
        return self.pick([
            "SELECT litelink_offset, {value} AS a FROM trades {where} ORDER BY {order} LIMIT {small}0 OFFSET {small}",
            "SELECT {column} AS a FROM trades {where} ORDER BY {order}",
            "SELECT price AS gross, price - size AS price FROM trades {where} ORDER BY price, 1 LIMIT 50",
            "SELECT -size AS size FROM trades {where} ORDER BY size + 1 LIMIT 50",
            "SELECT {key} AS k, sum(size) AS size FROM trades {where} GROUP BY 1 ORDER BY sum(size){direction}, 1 LIMIT {small}0",
            "SELECT max({column}) OVER w AS a FROM trades {where} WINDOW w AS (ORDER BY time) ORDER BY a{direction}",
            "SELECT symbol, venue, buy, {summary} AS a, grouping(venue) AS g FROM trades {where} GROUP BY ROLLUP (symbol, venue, buy) "
            "ORDER BY 1, 2{direction}, 3, g, grouping(buy)",
            "SELECT {column1} AS a, count(*) FROM trades WHERE {boolean} GROUP BY 1 ORDER BY 1{direction} LIMIT {small}"])

    def query(self) -> tuple[str, bool]:
        """Returns a query, and whether the order of its rows is determined."""
        is_ordered = self.rng.random() < 0.2
        self.depth = self.rng.choice([-2, -1, 0])
        return self.ordered_query() if is_ordered else self.unordered_query(), is_ordered

// Writes SQL for the user: quoted names, and example queries that fit a table's columns.

/** @typedef {{name: string, type: string}} TableColumn A column with its `data_type` in `information_schema`. */
/** @typedef {{name: string, columns: TableColumn[]}} SqlTable */
/** @typedef {{label: string, sql: string}} ExampleQuery */

/** Words that are read as syntax or as a function where a name could stand. */
const SQL_KEYWORDS = new Set(`all and any array as asc asof between by case cast cross current_date current_time current_timestamp current_user
  desc distinct else end except exists false fetch for from full group having in inner intersect interval into is join lateral left like limit
  natural not null offset on or order outer qualify right select struct table then top true union user using values when where window with`.split(/\s+/));

/**
 * Quotes a name for SQL, unless it is plain lowercase and no keyword.
 * @param {string} name
 */
export function sqlName(name) {
  const isPlain = /^[a-z_][a-z0-9_]*$/.test(name) && !SQL_KEYWORDS.has(name);
  return isPlain ? name : `"${name.replaceAll('"', '""')}"`;
}

/** @type {(table: SqlTable, name: string) => TableColumn | undefined} */
const findColumn = (table, name) => table.columns.find((column) => column.name === name);

/**
 * The quoted name of the column `time`, or else of the first timestamp column. Every stream has `streamcast_ts` as its last.
 * @param {SqlTable} table
 */
function timeColumn(table) {
  const names = table.columns.filter(({ type }) => type.startsWith("timestamp")).map(({ name }) => name);
  return sqlName(names.includes("time") ? "time" : names[0] ?? "streamcast_ts");
}

/**
 * @param {SqlTable} table
 * @returns {ExampleQuery[]}
 */
function barExamples(table) {
  const type = findColumn(table, "price")?.type ?? "";
  if (!/^(numeric|double|real|integer|bigint|text|character)/.test(type)) return [];
  const price = /^(text|character)/.test(type) ? "TRY_CAST(price AS DOUBLE)" : "price";
  const time = timeColumn(table);
  const symbol = findColumn(table, "symbol") ? "symbol, " : "";
  const keys = symbol ? "1, 2" : "1";
  /** @type {(unit: string, period: string) => string} */
  const bars = (unit, period) => `SELECT ${symbol}time_bucket('1 ${unit}', ${time}) AS ${unit},
       first(${price}, ${time}) AS open, max(${price}) AS high,
       min(${price}) AS low, last(${price}, ${time}) AS close, count(*) AS trades
FROM ${sqlName(table.name)}
WHERE streamcast_ts > now() - interval '${period}'
GROUP BY ${keys} ORDER BY ${keys}`;
  return [{ label: "Price, one-second bars", sql: bars("second", "2 minutes") }, { label: "Price, minute bars", sql: bars("minute", "2 hours") }];
}

/**
 * @param {SqlTable} trades
 * @param {SqlTable} quotes
 * @returns {ExampleQuery[]}
 */
function asOfExamples(trades, quotes) {
  const fits = ["symbol", "price"].every((name) => findColumn(trades, name)) && ["symbol", "bid", "ask"].every((name) => findColumn(quotes, name));
  if (!fits) return [];
  const time = `t.${timeColumn(trades)}`;
  return [{ label: "Trades with their quotes", sql: `SELECT ${time}, t.symbol, t.price, q.bid, q.ask
FROM ${sqlName(trades.name)} t
ASOF JOIN ${sqlName(quotes.name)} q MATCH_CONDITION (${time} >= q.${timeColumn(quotes)}) ON t.symbol = q.symbol
WHERE t.streamcast_ts > now() - interval '1 minute'
ORDER BY 1` }];
}

/**
 * @param {SqlTable} table
 * @param {SqlTable} quotes The table named `quotes`, which has no columns if it does not exist.
 * @returns {ExampleQuery[]}
 */
export function exampleQueries(table, quotes) {
  const name = sqlName(table.name);
  return [
    ...barExamples(table),
    ...asOfExamples(table, quotes),
    { label: "Latest rows", sql: `SELECT * FROM ${name}\nORDER BY litelink_offset DESC\nLIMIT 100` },
    { label: "Rows per minute", sql: `SELECT time_bucket('1 minute', streamcast_ts) AS minute, count(*) AS n
FROM ${name}
WHERE streamcast_ts > now() - interval '1 hour'
GROUP BY 1 ORDER BY 1` },
  ];
}

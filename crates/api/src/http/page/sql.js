// The SQL page: runs a query with `POST /v1/query`, and shows its result as a table and a chart.

const QUERY_PATH = "/v1/query", QUERY_REFRESH_MS = 2000, MAX_TABLE_ROWS = 1000, MAX_RESULT_CHARS = 16e6;
/** The broker ends a query at its own timeout. This one only detects a dead connection. */
const QUERY_TIMEOUT_MS = 3600e3;

/** Quotes a name for SQL. Plain lowercase names stay unquoted, except for keywords that cannot be identifiers. */
function sqlName(name) {
  const isPlain = /^[a-z_][a-z0-9_]*$/.test(name) && !/^(all|and|case|from|group|limit|not|null|on|or|order|select|table|user|where|with)$/.test(name);
  return isPlain ? name : `"${name.replaceAll('"', '""')}"`;
}

/** Returns [label, SQL] pairs for a stream. `row` is one of its rows, or undefined if it has none. */
function exampleQueries(name, row) {
  const table = sqlName(name), examples = [];
  if (Number.isFinite(Number(row?.price ?? NaN))) {
    const price = typeof row.price === "string" ? "CAST(price AS DOUBLE)" : "price";
    const symbol = typeof row.symbol === "string" ? `\n  AND symbol = '${row.symbol.replaceAll("'", "''")}'` : "";
    const bars = (width, period) => `SELECT date_bin(interval '${width}', streamcast_ts) AS time,
       first_value(${price} ORDER BY litelink_offset) AS open, max(${price}) AS high,
       min(${price}) AS low, last_value(${price} ORDER BY litelink_offset) AS close, count(*) AS trades
FROM ${table}
WHERE streamcast_ts > now() - interval '${period}'${symbol}
GROUP BY time ORDER BY time`;
    examples.push(["Price, one-second bars", bars("1 second", "2 minutes")], ["Price, minute bars", bars("1 minute", "2 hours")]);
  }
  return [...examples,
    ["Latest rows", `SELECT * FROM ${table}\nORDER BY litelink_offset DESC\nLIMIT 100`],
    ["Rows per minute", `SELECT date_trunc('minute', streamcast_ts) AS time, count(*) AS n\nFROM ${table}\nWHERE streamcast_ts > now() - interval '1 hour'\nGROUP BY time ORDER BY time`],
  ];
}

class SqlPage {
  constructor() {
    Object.assign(this, { node: byId("view-sql"), section: "sql", editor: byId("sql-text"), sql: "", result: null, running: null, examples: [], generation: 0 });
    this.chart = new ResultChart(byId("sql-plot"), byId("sql-legend"));
    this.directory = new StreamDirectory(() => this.listStreams());
    this.poller = new Poller(QUERY_REFRESH_MS, () => this.run());
    onSubmit(byId("sql-form"), () => this.submit());
    this.editor.addEventListener("keydown", (event) => event.key === "Enter" && (event.ctrlKey || event.metaKey) && this.submit());
    byId("sql-cancel").addEventListener("click", () => { this.stop(); setStatus(byId("sql-status"), "Cancelled."); });
    byId("sql-refresh").addEventListener("change", ({ target }) => (target.checked ? this.submit() : this.poller.stop()));
    byId("sql-stream").addEventListener("change", ({ target }) => this.loadExamples(target.value));
    byId("sql-example").addEventListener("change", ({ target }) => this.runExample(target.value));
    byId("sql-series").addEventListener("change", () => this.drawChart());
  }

  /** `q` in the address is a query to run. `stream` selects a stream and runs its first example. `refresh` repeats the query. */
  enter({ query }) {
    this.stop();
    this.show(null);
    setStatus(byId("sql-status"), "Ctrl+Enter runs the query.");
    this.stream = query.get("stream") ?? "";
    this.listStreams();
    this.directory.poller.start();
    byId("sql-refresh").checked = query.has("refresh");
    if (query.has("q")) { this.editor.value = query.get("q"); this.submit(); } else if (this.stream) this.loadExamples(this.stream);
  }

  leave() {
    this.stop();
    this.directory.poller.stop();
  }

  /** Stops refreshing and closes the request, which ends the query in the broker. */
  stop() {
    this.generation += 1;
    this.poller.stop();
    this.running?.abort();
    this.setRunning(null);
  }

  setRunning(controller) {
    this.running = controller;
    byId("sql-cancel").disabled = controller === null;
  }

  listStreams() {
    const names = (this.directory.listed ?? []).filter(({ name, state }) => name && state !== "live_only" && session.can("data.read", name)).map(({ name }) => name);
    const select = byId("sql-stream");
    if (["", ...names].join("\n") !== [...select.options].map(({ value }) => value).join("\n")) {
      select.replaceChildren(el("option", { value: "", text: "select…" }), ...names.map((name) => el("option", { value: name, text: name })));
    }
    select.value = names.includes(this.stream) ? this.stream : "";
  }

  async loadExamples(name) {
    this.stop();
    this.stream = name;
    const { generation } = this;
    const response = name && await session.request("GET", `${streamApiPath(name)}/entries?last=1`);
    if (generation !== this.generation) return;
    this.examples = name ? exampleQueries(name, response.body?.entries?.[0]?.entry) : [];
    byId("sql-example").replaceChildren(...this.examples.map(([text], value) => el("option", { value, text })));
    byId("sql-example").disabled = !name;
    if (name) this.runExample(0);
  }

  runExample(index) {
    this.editor.value = this.examples[index][1];
    this.submit();
  }

  submit() {
    this.stop();
    this.sql = this.editor.value.trim();
    if (!this.sql) return;
    const refreshes = byId("sql-refresh").checked;
    history.replaceState(null, "", `#/sql?${new URLSearchParams({ q: this.sql })}${refreshes ? "&refresh" : ""}`);
    setStatus(byId("sql-status"), "Running…");
    if (refreshes) this.poller.start();
    else this.run();
  }

  async run() {
    const controller = new AbortController(), started = performance.now();
    this.setRunning(controller);
    const response = await session.request("POST", QUERY_PATH, {
      headers: { "Content-Type": "application/json" }, body: JSON.stringify({ sql: this.sql, format: "json" }),
      exact: true, timeoutMs: QUERY_TIMEOUT_MS, maxChars: MAX_RESULT_CHARS, controller,
    });
    if (controller !== this.running) return;
    this.setRunning(null);
    const result = response.status === 200 && !response.body?.error ? response.body : null;
    this.show(result);
    if (result) {
      const shown = result.rows.length > MAX_TABLE_ROWS ? `; the table shows the first ${formatCount(MAX_TABLE_ROWS)}` : "";
      setStatus(byId("sql-status"), `${pluralize(result.rows.length, "row")} in ${formatMicros(1000 * (performance.now() - started))}${shown}`, "good");
      return;
    }
    this.poller.stop();
    const problem = response.tooLarge ? "The result is too large for the console. Add a LIMIT, or use the query command."
      : response.status === 0 ? "The query failed before its result was complete, or the broker is unreachable." : errorText(response);
    setStatus(byId("sql-status"), problem, "bad");
  }

  /** Displays a result, or hides the previous one for null. */
  show(result) {
    this.result = result;
    this.choices = result?.rows.length ? chartChoices(result) : [];
    byId("sql-result").hidden = result === null;
    byId("sql-chart").hidden = this.choices.length === 0;
    if (result === null) return;
    const alignment = result.columns.map(({ type }) => (isNumericType(type) ? "n" : ""));
    const head = result.columns.map(({ name, type }, index) => el("th", { scope: "col", class: alignment[index], title: type, text: name }));
    const rows = result.rows.slice(0, MAX_TABLE_ROWS).map((row) => el("tr", {}, ...row.map((value, index) =>
      el("td", { class: value === null ? `key ${alignment[index]}` : alignment[index], text: formatCell(value) }))));
    if (!rows.length) rows.push(el("tr", {}, el("td", { class: "empty", colspan: head.length, text: "No rows." })));
    byId("sql-table").replaceChildren(el("thead", {}, el("tr", {}, ...head)), el("tbody", {}, ...rows));
    const select = byId("sql-series"), names = this.choices.map(({ name }) => name);
    if (names.join("\n") !== [...select.options].map(({ text }) => text).join("\n")) select.replaceChildren(...names.map((text) => el("option", { text })));
    if (names.length) this.drawChart();
  }

  drawChart() {
    this.chart.show(this.result, this.choices[byId("sql-series").selectedIndex]);
  }
}

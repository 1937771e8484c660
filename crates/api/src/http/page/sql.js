// The SQL page: runs the editor's query, and shows its result as a table and a chart.

const QUERY_REFRESH_MS = 2000, MAX_TABLE_ROWS = 1000, MAX_TABLE_CELLS = 10000;
const RETRY_NOTE = "\nRefresh will try again.";

const queryHref = (sql, refreshes) => `#/sql?${new URLSearchParams({ q: sql })}${refreshes ? "&refresh" : ""}`;

/** The number of rows of a result that its table shows. */
const tableRowCount = ({ columns, rows }) => Math.min(rows.length, MAX_TABLE_ROWS, Math.ceil(MAX_TABLE_CELLS / columns.length));

function renderResultTable(table, result) {
  const alignment = result.columns.map(({ type }) => (isNumericType(type) ? "n" : ""));
  const head = result.columns.map(({ name, type }, index) => el("th", { scope: "col", class: alignment[index], title: type, text: name }));
  const rows = result.rows.slice(0, tableRowCount(result)).map((row) => el("tr", {}, ...row.map((value, index) =>
    el("td", { class: value === null ? `key ${alignment[index]}` : alignment[index], text: formatCell(value) }))));
  if (!rows.length) rows.push(el("tr", {}, el("td", { class: "empty", colspan: head.length, text: "No rows." })));
  table.replaceChildren(el("thead", {}, el("tr", {}, ...head)), el("tbody", {}, ...rows));
}

function resultSummary(result, elapsedMs) {
  const count = pluralize(result.rows.length, "row");
  const shown = tableRowCount(result) < result.rows.length ? `; the table shows the first ${formatCount(tableRowCount(result))}` : "";
  if (result.isTruncated) return `The result is too large for the console, which stopped after ${count}${shown}. A download has all rows.`;
  return `${count} in ${formatMicros(1000 * elapsedMs)}${shown}`;
}

class SqlPage {
  constructor() {
    Object.assign(this, { node: byId("view-sql"), section: "sql", editor: byId("sql-text"), refresh: byId("sql-refresh") });
    // `sql` is the query that was submitted last, and `shownSql` the one whose result was shown last.
    Object.assign(this, { sql: "", shownSql: "", running: null, stream: "", examples: [], exampleSql: "", examplesGeneration: 0 });
    const client = new QueryClient({ session, errorText, Parser: ResultParser });
    this.client = client;
    this.chart = new ResultChart();
    this.poller = new Poller(QUERY_REFRESH_MS, () => this.run());
    this.tables = new TableList({ node: byId("sql-tables"), client, el, onPick: (name) => this.insertName(name), onChange: () => this.listStreams() });
    this.download = new ResultDownload({ client, formatBytes, onStatus: (text, tone) => {
      setStatus(byId("sql-download-status"), text, tone);
      this.updateButtons();
    } });

    onSubmit(byId("sql-form"), () => this.submit());
    this.editor.addEventListener("keydown", (event) => event.key === "Enter" && (event.ctrlKey || event.metaKey) && this.submit());
    this.editor.addEventListener("input", () => this.updateButtons());
    this.refresh.addEventListener("change", () => (this.refresh.checked ? this.submit() : this.stopRefreshing()));
    byId("sql-cancel").addEventListener("click", () => this.cancel());
    byId("sql-stream").addEventListener("change", ({ target }) => this.loadExamples(target.value));
    byId("sql-example").addEventListener("change", ({ target }) => target.value && this.runExample(target.value));
    byId("sql-tables-reload").addEventListener("click", () => this.loadTables());
    byId("sql-copy-link").addEventListener("click", () => this.copyLink());
    byId("sql-create-view").addEventListener("click", () => location.assign(`#/create-view?${new URLSearchParams({ q: this.typedSql })}`));
    for (const button of this.node.querySelectorAll("[data-format]")) {
      button.addEventListener("click", () => this.download.start({ sql: this.typedSql, format: button.dataset.format }));
    }
  }

  get typedSql() { return this.editor.value.trim(); }

  /** Whether the editor holds the user's own work, as opposed to nothing or an unchanged example. */
  get hasOwnQuery() { return this.typedSql !== "" && this.typedSql !== this.exampleSql; }

  /** `q` in the address is a query to run. `stream` selects a stream for the examples. `refresh` repeats the query. */
  enter({ query }) {
    this.stop();
    this.show(null);
    setStatus(byId("sql-status"), "Ctrl+Enter runs the query.");
    if (!this.download.isRunning) setStatus(byId("sql-download-status"), "");
    this.refresh.checked = query.has("refresh");
    if (query.has("q")) {
      this.editor.value = query.get("q");
      this.submit();
    }
    this.loadExamples(query.get("stream") ?? "");
    this.loadTables();
    this.updateButtons();
  }

  leave() {
    this.stop();
    this.download.cancel();
    this.examplesGeneration += 1;
  }

  /** Stops the poller and closes the request, which ends the query in the broker. */
  stop() {
    this.poller.stop();
    this.running?.abort();
    this.setRunning(null);
  }

  stopRefreshing() {
    this.refresh.checked = false;
    this.poller.stop();
    setText(byId("sql-status"), byId("sql-status").textContent.replace(RETRY_NOTE, ""));
    if (this.sql) history.replaceState(null, "", queryHref(this.sql, false));
  }

  cancel() {
    this.download.cancel();
    if (!this.running) return;
    this.stop();
    this.stopRefreshing();
    this.markResult("previous result", true);
    setStatus(byId("sql-status"), "Cancelled.");
  }

  setRunning(controller) {
    this.running = controller;
    for (const id of ["sql-chart", "sql-result"]) setAttribute(byId(id), "aria-busy", controller !== null);
    this.updateButtons();
  }

  updateButtons() {
    byId("sql-cancel").disabled = !this.running && !this.download.isRunning;
    for (const button of byId("sql-actions").children) button.disabled = !this.typedSql;
  }

  loadTables() {
    const denial = session.denialReason("data.read");
    if (denial) this.tables.clear(denial);
    else this.tables.load();
  }

  listStreams() {
    const { names } = this.tables;
    setOptions(byId("sql-stream"), [["", "select…"], ...names.map((name) => [name, name])]);
    byId("sql-stream").value = names.includes(this.stream) ? this.stream : "";
  }

  setExamples(examples) {
    this.examples = examples;
    byId("sql-example").replaceChildren(el("option", { value: "", text: "select…" }), ...examples.map(({ label }, value) => el("option", { value, text: label })));
    byId("sql-example").disabled = !examples.length;
  }

  /** Offers the examples of a stream, and runs the first unless that would replace the user's own query. */
  async loadExamples(name) {
    this.stream = name;
    this.setExamples([]);
    const generation = (this.examplesGeneration += 1);
    if (!name) return;
    const { columns: [columns, quoteColumns] } = await this.tables.columnsOf([name, "quotes"]);
    if (generation !== this.examplesGeneration) return;
    this.setExamples(exampleQueries({ name, columns }, { name: "quotes", columns: quoteColumns }));
    if (!this.hasOwnQuery) this.runExample(0);
  }

  runExample(index) {
    const { sql } = this.examples[index];
    if (this.hasOwnQuery) {
      const focused = document.activeElement;
      this.editor.select();
      this.type(sql);
      focused.focus();
      showToast("The example replaced your query. Ctrl+Z in the editor restores it.");
    } else {
      this.editor.value = sql;
    }
    this.exampleSql = sql;
    byId("sql-example").value = index;
    this.submit();
  }

  insertName(name) {
    const followsWord = /[\w"]$/.test(this.editor.value.slice(0, this.editor.selectionStart));
    this.type(`${followsWord ? " " : ""}${sqlName(name)}`);
  }

  /** Replaces the editor's selection. Only `execCommand` does so in a way that the user can undo. */
  type(text) {
    this.editor.focus();
    if (!document.execCommand("insertText", false, text)) this.editor.setRangeText(text, this.editor.selectionStart, this.editor.selectionEnd, "end");
    this.updateButtons();
  }

  async copyLink() {
    const link = new URL(queryHref(this.typedSql, this.refresh.checked), location.href).href;
    setText(byId("sql-link"), link);
    showToast(await copyText(link, byId("sql-link")) ? "Link copied." : "The clipboard is unavailable. Run the query and copy the page's address.");
  }

  submit() {
    if (!this.typedSql) return;
    this.stop();
    this.sql = this.typedSql;
    if (this.hasOwnQuery) byId("sql-example").value = "";
    history.replaceState(null, "", queryHref(this.sql, this.refresh.checked));
    setStatus(byId("sql-status"), "Running…");
    if (this.refresh.checked) this.poller.start();
    else this.run();
    this.markResult("previous result", true);
  }

  async run() {
    const controller = new AbortController(), started = performance.now();
    this.setRunning(controller);
    // A refresh does not dim the result, which would make it flicker.
    this.markResult("refreshing…", false);
    const { result = null, error } = await this.client.rows(this.sql, controller);
    if (controller !== this.running) return;
    const elapsedMs = performance.now() - started;
    this.setRunning(null);
    this.show(result);
    if (result) setStatus(byId("sql-status"), resultSummary(result, elapsedMs), result.isTruncated ? "warn" : "good");
    else setStatus(byId("sql-status"), this.refresh.checked ? error + RETRY_NOTE : error, "bad");
  }

  /** Labels the chart and the table with `text`, and dims them if they are `outdated`. */
  markResult(text, outdated) {
    for (const id of ["sql-chart", "sql-result"]) {
      byId(id).classList.toggle("outdated", outdated);
      setNotice(byId(`${id}-mark`), text, outdated && "warn");
    }
  }

  /** Displays a result, or hides the previous one for null. */
  show(result) {
    this.markResult("", false);
    byId("sql-result").hidden = result === null;
    this.chart.show(result, this.sql === this.shownSql);
    if (result === null) return;
    this.shownSql = this.sql;
    renderResultTable(byId("sql-table"), result);
  }
}

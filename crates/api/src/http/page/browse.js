// History panel: pages through a stream's stored rows with the batch API, in both directions and with an optional filter.

const STREAMS_PATH = "/v1/streams", SCAN_CHUNK_ROWS = 10000, MAX_SCAN_STEPS = 20;

const streamApiPath = (name) => `${STREAMS_PATH}/${encodeURIComponent(name)}`;

/** Label for the hole that covers offsets [from, until). */
function holeText(from, until) {
  const range = until - from === 1 ? `offset ${formatCount(from)}` : `offsets ${formatCount(from)} to ${formatCount(until - 1)}`;
  return `${range}: hole (erased rows, an erasure mark, or offsets skipped after data loss)`;
}

function fetchEntries(name, start, limit, { where = null } = {}) {
  const query = new URLSearchParams({ limit });
  if (start.after) query.set("after", start.after);
  else if (start.since) query.set("since", start.since);
  else if (start.offset > 0) query.set("offset", start.offset);
  if (where !== null) query.set("where", where);
  return session.request("GET", `${streamApiPath(name)}/entries?${query}`, { exact: true });
}

/**
 * Finds the last row before `end`. Returns {found}, its offset plus one or 0 if there is none, or {failure}, the error response.
 * The API only reads forward and a restore skips 2^40 offsets, so this uses exponential then binary search, while `isCurrent()`.
 */
async function findRowsEnd(name, end, isCurrent) {
  let found = 0;
  for (let low = 0, high = end, step = 1; low < high && isCurrent(); step *= 16) {
    const offset = Math.max(Math.floor((low + high) / 2), high - step);
    const response = await fetchEntries(name, { offset }, 1);
    const earliest = response.body?.error?.details?.earliestOffset;
    if (earliest > offset) low = earliest;
    else if (response.status !== 200) return { failure: response };
    else if (response.body.entries[0]?.offset < high) low = found = response.body.entries[0].offset + 1;
    else high = offset;
  }
  return { found };
}

class HistoryPanel {
  constructor(endOffsetOf) {
    Object.assign(this, { endOffsetOf, name: null, columns: null, generation: 0, where: null, entries: [], from: null, next: null, head: null, first: 1 });
    byId("browse-form").addEventListener("submit", (event) => { event.preventDefault(); this.submit(); });
    byId("browse-first").addEventListener("click", () => this.load({ offset: 0 }));
    byId("browse-last").addEventListener("click", () => this.loadNewest());
    byId("browse-next").addEventListener("click", () => this.load({ after: this.next }));
    byId("browse-previous").addEventListener("click", () => this.previous());
    byId("browse-limit").addEventListener("change", () => this.from !== null && this.load({ offset: this.from }));
    byId("browse-rows").addEventListener("keydown", (event) => this.onKey(event));
  }

  get limit() { return Number(byId("browse-limit").value); }

  /** Selects a stream and loads its newest page. */
  async show(name, state) {
    if (name === this.name) return;
    Object.assign(this, { name, columns: null, where: null, entries: [], from: null, next: null, head: null, first: 1, unavailable: false });
    const generation = ++this.generation;
    byId("browse-where").value = byId("browse-offset").value = "";
    this.setEnabled(false);
    this.setStatus("");
    this.showEmpty("Loading…");
    if (state === "stopped" || state === "failed") { this.showEmpty("The history is available while the stream is served."); return; }
    if (state === "live_only") { this.showEmpty("This stream is not durable, so it has no history."); return; }
    if (name === "") { this.showEmpty("The batch API cannot address the unnamed stream."); return; }
    const denial = session.denialReason("data.read", name);
    if (denial) { this.showEmpty(`Browsing ${denial}.`); return; }
    const response = await session.request("GET", streamApiPath(name));
    if (generation !== this.generation) return;
    if (response.status !== 200) { this.unavailable = true; this.showError(response); return; }
    this.columns = response.body.schema?.properties ?? null;
    this.setEnabled(true);
    this.loadNewest(response.body.endOffset);
  }

  close() {
    this.generation += 1;
    Object.assign(this, { name: null, unavailable: false });
    byId("browse-rows").removeAttribute("aria-busy");
  }

  setEnabled(enabled) {
    for (const id of ["browse-offset", "browse-where", "browse-go", "browse-first", "browse-last", "browse-limit"]) byId(id).disabled = !enabled;
    if (!enabled) byId("browse-next").disabled = byId("browse-previous").disabled = true;
  }

  /** Applies the start offset and filter from the form. */
  submit() {
    const field = byId("browse-where");
    field.removeAttribute("aria-invalid");
    try { this.where = filterText(field.value, this.columns); } catch (error) {
      field.setAttribute("aria-invalid", "true");
      this.setStatus(`Filter: ${error.message}`, "bad");
      return;
    }
    const since = byId("browse-offset").value.trim(), offset = since.replace(/[\s,_']/g, "");
    if (/^(\d{4}-\d\d-|[\d.]+[a-z]+$)/.test(since)) { this.load({ since }); return; }
    if (offset && !/^\d{1,15}$/.test(offset)) { this.setStatus("The offset must be a non-negative integer. A time is RFC 3339, or a duration such as 5m.", "bad"); byId("browse-offset").focus(); return; }
    if (offset) this.load({ offset: Number(offset) });
    else this.loadNewest();
  }

  loadNewest(end = this.endOffsetOf(this.name) ?? 1) {
    if (this.where !== null) this.scanBackwards(end);
    else this.load({ offset: Math.max(0, end - this.limit), end, newest: true });
  }

  previous() {
    if (this.where !== null) this.scanBackwards(this.from, true);
    else this.load({ offset: Math.max(0, this.from - this.limit), end: this.from, before: this.from });
  }

  fetchPage(start, limit) {
    return fetchEntries(this.name, start, limit, { where: this.where });
  }

  /** Calls `findRowsEnd`. Returns null on an error or if a newer request has superseded this one. */
  async findRowsEnd(end, generation) {
    const { found, failure } = await findRowsEnd(this.name, end, () => generation === this.generation);
    if (generation !== this.generation) return null;
    if (failure) this.showError(failure);
    return found ?? null;
  }

  async load(start) {
    const generation = this.beginRequest();
    let response = await this.fetchPage(start, this.limit);
    // If the page starts before the earliest retained offset, start there instead.
    const earliest = response.body?.error?.details?.earliestOffset;
    if (response.status === 410 && (start.newest || earliest < start.before)) {
      start = { ...start, offset: earliest };
      this.first = earliest;
      response = await this.fetchPage(start, this.limit);
    }
    if (generation !== this.generation) return;
    if (response.status !== 200) { this.showError(response); return; }
    let { entries } = response.body;
    if (start.before) entries = entries.filter((entry) => entry.offset < start.before);
    if (start.offset === 0 && this.where === null && response.body.entries.length) this.first = response.body.entries[0].offset;
    if (response.body.entries.at(-1)?.offset + 1 < start.end && response.body.cursor !== response.body.head) {
      // The response size limit truncated the page. Retry with as many rows as fit, ending at the requested offset.
      this.load({ ...start, offset: start.end - entries.length });
      return;
    }
    if ((start.before || start.newest) && !entries.length) {
      const end = await this.findRowsEnd(start.offset, generation);
      if (end === null) return;
      if (end > 0) { this.load({ ...start, offset: Math.max(0, end - this.limit), end }); return; }
      this.first = Math.max(this.first, start.before ?? start.offset);
    }
    if (start.before && !entries.length) { this.showPage(this.entries, this.from, this.next, response.body.head); return; }
    const startOffset = start.offset > 0 ? start.offset : entries[0]?.offset ?? this.from ?? 0;
    const trimmed = start.before && entries.length < response.body.entries.length;
    const previousEnd = this.entries.length ? this.entries.at(-1).offset + 1 : this.from;
    this.showPage(entries, start.after ? entries[0]?.offset ?? previousEnd : startOffset, trimmed ? entries.at(-1)?.cursor ?? response.body.cursor : response.body.cursor, response.body.head);
  }

  /** Loads the filtered page that ends before `end` by scanning backwards. With `keepIfEmpty`, no match keeps the current page. */
  async scanBackwards(end, keepIfEmpty = false) {
    const generation = this.beginRequest();
    let found = [], until = end, head = null, next = null;
    for (let attempt = 0; attempt < MAX_SCAN_STEPS && until > 1 && found.length < this.limit; attempt += 1) {
      const from = Math.max(0, until - SCAN_CHUNK_ROWS);
      const chunk = [];
      for (let start = { offset: from }; start; ) {
        const response = await this.fetchPage(start, SCAN_CHUNK_ROWS);
        if (generation !== this.generation) return;
        const earliest = response.body?.error?.details?.earliestOffset;
        if (response.status === 410 && start.offset !== undefined && earliest < until) { start = { offset: earliest }; continue; }
        if (response.status === 410) { until = 0; break; }
        if (response.status !== 200) { this.showError(response); return; }
        const { entries, cursor } = response.body;
        head = response.body.head;
        next ??= cursor;
        chunk.push(...entries.filter((entry) => entry.offset < until));
        const done = cursor === head || (entries.at(-1)?.offset ?? 0) >= until || entries.length >= SCAN_CHUNK_ROWS;
        start = done ? null : { after: cursor };
      }
      found = [...chunk, ...found];
      until = Math.min(until, from);
      if (!chunk.length) until = await this.findRowsEnd(until, generation);
      if (until === null) return;
    }
    if (keepIfEmpty && !found.length && until <= 1) {
      this.showPage(this.entries, this.from, this.next, head ?? this.head);
      byId("browse-previous").disabled = true;
      return;
    }
    found = found.slice(-this.limit);
    this.showPage(found, found[0]?.offset ?? until, found.at(-1)?.cursor ?? next, head);
  }

  beginRequest() {
    this.setStatus("Reading…");
    byId("browse-rows").setAttribute("aria-busy", "true");
    return ++this.generation;
  }

  showPage(entries, from, next, head) {
    Object.assign(this, { entries, from, next, head });
    byId("browse-rows").removeAttribute("aria-busy");
    this.end = next === head ? this.endOffsetOf(this.name) : null;
    byId("browse-next").disabled = next === null || next === head;
    byId("browse-previous").disabled = from <= this.first;
    const filter = this.where === null ? "" : ` where ${this.where}`;
    const last = next === head ? " (latest)" : "";
    this.setStatus(entries.length
      ? `${pluralize(entries.length, "row")}, offsets ${formatCount(entries[0].offset)} to ${formatCount(entries.at(-1).offset)}${last}${filter}`
      : from === 0 && !filter ? "No rows yet" : `No rows from offset ${formatCount(from)}${filter}`, entries.length ? "good" : null);
    this.draw();
    byId("browse-rows").scrollTop = 0;
  }

  /** Enables the Next button if rows were appended after the newest page was loaded. */
  checkForNewRows() {
    if (this.next !== null && this.next === this.head && this.end !== null && this.endOffsetOf(this.name) > this.end) byId("browse-next").disabled = false;
  }

  showError(response) {
    byId("browse-rows").removeAttribute("aria-busy");
    const error = response.body?.error;
    if (response.status === 410 && error?.code === "cursor_expired") {
      const earliest = error.details.earliestOffset;
      this.entries = [];
      byId("browse-next").disabled = byId("browse-previous").disabled = true;
      this.setStatus(`These rows are no longer available; the earliest offset is ${formatCount(earliest)}`, "warn");
      byId("browse-table").replaceChildren(el("tbody", {}, el("tr", {}, el("td", { class: "empty" },
        el("p", { text: "The requested rows exist only in the Iceberg table, or were deleted by retention." }),
        el("button", { type: "button", text: `Go to offset ${formatCount(earliest)}`, click: () => this.load({ offset: earliest }) })))));
      return;
    }
    if (response.status === 400 && error?.code === "invalid_where") byId("browse-where").setAttribute("aria-invalid", "true");
    if (response.status === 404 || (response.status === 410 && error?.code === "stream_deleted")) {
      this.unavailable = true;
      this.setEnabled(false);
    }
    const text = errorText(response);
    this.setStatus(text, "bad");
    if (!this.entries.length) this.showEmpty(`${text.charAt(0).toUpperCase()}${text.slice(1)}.`);
  }

  setStatus(text, tone) {
    setStatus(byId("browse-status"), text, tone);
  }

  showEmpty(text) {
    byId("browse-table").replaceChildren(el("tbody", {}, el("tr", {}, el("td", { class: "empty", text }))));
  }

  draw() {
    const { columns } = this;
    // Rows from before a migration may have columns that were dropped since.
    const names = columns && [...new Set([columns, ...this.entries.map(({ entry }) => entry)].flatMap((row) => Object.keys(row ?? {})))];
    const fields = names?.length && names.length <= MAX_COLUMNS ? names : null;
    if (!this.entries.length) { this.showEmpty(this.where === null ? "No rows." : "No rows match the filter."); return; }
    const rows = [];
    let expected = this.where === null ? this.entries[0].offset : null;
    const width = 2 + (fields?.length ?? 1);
    for (const { offset, ts, entry } of this.entries) {
      if (expected !== null && offset > expected) rows.push(el("tr", { class: "hole" }, el("td", { colspan: width, text: holeText(expected, offset) })));
      if (expected !== null) expected = offset + 1;
      rows.push(el("tr", {}, ...rowCells([offset, ts, entry], fields, columns, true)));
    }
    byId("browse-table").replaceChildren(el("thead", {}, rowHead(fields, columns)), el("tbody", {}, ...rows));
  }

  /** Keyboard paging: arrow keys, Home and End. */
  onKey(event) {
    const button = { ArrowRight: "browse-next", ArrowLeft: "browse-previous", Home: "browse-first", End: "browse-last" }[event.key];
    if (!button || event.target !== event.currentTarget || byId(button).disabled) return;
    event.preventDefault();
    byId(button).click();
  }
}

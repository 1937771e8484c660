// History panel: pages through a stream's stored rows with the batch API, in both directions and with an optional filter.

const STREAMS_PATH = "/v1/streams";
/** Bounds on the offsets that one step of a backward search covers. Steps grow while matches are rare. */
const MIN_SEARCH_STEP = 10000, MAX_SEARCH_STEP = 2560000;
/** A filtered page gathers responses until it is full, or they have this many characters. */
const MAX_PAGE_CHARS = 4e6;

const streamApiPath = (name) => `${STREAMS_PATH}/${encodeURIComponent(name)}`;

/** Label for the hole that covers offsets [from, until). */
function holeText(from, until) {
  const range = until - from === 1 ? `offset ${formatCount(from)}` : `offsets ${formatCount(from)} to ${formatCount(until - 1)}`;
  return `${range}: hole (erased rows, an erasure mark, or offsets skipped after data loss)`;
}

function fetchEntries(name, start, limit, { where = null, until = null } = {}) {
  const query = new URLSearchParams({ limit });
  if (start.after) query.set("after", start.after);
  else if (start.since) query.set("since", start.since);
  else if (start.offset > 0) query.set("offset", start.offset);
  if (where !== null) query.set("where", where);
  if (until !== null) query.set("until", until);
  return session.request("GET", `${streamApiPath(name)}/entries?${query}`, { exact: true });
}

/**
 * Finds the last row before `end`. Returns {found, ts, head}: its offset plus one or 0 if there is none, its timestamp, and the
 * stream's head cursor. Returns {failure} for an error response.
 * The API only reads forward and a restore skips 2^40 offsets, so this uses exponential then binary search, while `isCurrent()`.
 */
async function findRowsEnd(name, end, isCurrent) {
  let found = 0, ts = null, head = null;
  for (let low = 0, high = end, step = 1; low < high && isCurrent(); step *= 16) {
    const offset = Math.max(Math.floor((low + high) / 2), high - step);
    const response = await fetchEntries(name, { offset }, 1);
    const earliest = response.body?.error?.details?.earliestOffset, row = response.body?.entries?.[0];
    head = response.body?.head ?? head;
    if (earliest > offset) low = earliest;
    else if (response.status !== 200) return { failure: response };
    else if (row?.offset < high) { low = found = row.offset + 1; ts = row.ts; }
    else high = offset;
  }
  return { found, ts, head };
}

class HistoryPanel {
  constructor(endOffsetOf) {
    Object.assign(this, { endOffsetOf, name: null, columns: null, generation: 0, where: null, entries: [], from: null, next: null, head: null, first: 1 });
    const filtered = (action) => () => this.applyFilter() && action();
    const jump = (action) => filtered(() => { this.setOffsetField(""); action(); });
    onSubmit(byId("browse-form"), filtered(() => this.submit()));
    byId("browse-first").addEventListener("click", jump(() => this.load({ offset: 0 })));
    byId("browse-last").addEventListener("click", jump(() => this.loadNewest()));
    byId("browse-next").addEventListener("click", filtered(() => this.load({ after: this.next })));
    byId("browse-previous").addEventListener("click", filtered(() => this.previous()));
    byId("browse-limit").addEventListener("change", filtered(() => (this.from === Infinity ? this.loadNewest() : this.from !== null && this.load({ offset: this.from }))));
    byId("browse-stop").addEventListener("click", () => this.stopSearch());
    byId("browse-rows").addEventListener("keydown", (event) => this.onKey(event));
  }

  get limit() { return Number(byId("browse-limit").value); }

  /** Selects a stream and loads its newest page. */
  async show(name, state) {
    if (name === this.name) return;
    Object.assign(this, { name, columns: null, where: null, entries: [], from: null, next: null, head: null, first: 1, unavailable: false });
    const generation = ++this.generation;
    byId("browse-where").value = "";
    setInvalid(byId("browse-where"), false);
    this.setOffsetField("");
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
    this.hasEventTime = Boolean(response.body.time);
    this.setEnabled(true);
    this.loadNewest(response.body.endOffset);
  }

  close() {
    this.generation += 1;
    Object.assign(this, { name: null, unavailable: false });
    this.endRequest();
  }

  setEnabled(enabled) {
    for (const id of ["browse-offset", "browse-where", "browse-go", "browse-first", "browse-last", "browse-limit"]) byId(id).disabled = !enabled;
    if (!enabled) byId("browse-next").disabled = byId("browse-previous").disabled = true;
  }

  setOffsetField(text) {
    byId("browse-offset").value = text;
    setInvalid(byId("browse-offset"), false);
  }

  /** Adopts the filter as it is typed. Returns false if it is invalid. */
  applyFilter() {
    const field = byId("browse-where");
    let where = null;
    try { where = filterText(field.value, this.columns); } catch (error) {
      this.generation += 1;
      this.endRequest();
      setInvalid(field, true);
      this.setStatus(`Filter: ${error.message}`, "bad");
      return false;
    }
    setInvalid(field, false);
    if (where !== this.where) Object.assign(this, { where, entries: [] });
    return true;
  }

  /** Loads the page at the offset or time in the form. */
  submit() {
    const field = byId("browse-offset"), offset = field.value.replace(/[\s,_']/g, ""), since = timeParameter(field.value);
    const isOffset = /^\d{0,15}$/.test(offset);
    setInvalid(field, !isOffset && since === null);
    if (!offset) this.loadNewest();
    else if (isOffset) this.load({ offset: Number(offset) });
    else if (since !== null) this.load({ since, typed: field.value.trim() });
    else { this.setStatus(`The offset must be a non-negative integer. ${TIME_HINT}`, "bad"); field.focus(); }
  }

  /** Loads the last page. `end` is the stream's end offset, if it has just been read. */
  async loadNewest(end) {
    if (end === undefined) {
      const generation = this.beginRequest(), response = await session.request("GET", streamApiPath(this.name));
      if (generation !== this.generation) return;
      if (response.status !== 200) { this.showError(response); return; }
      end = response.body.endOffset;
    }
    if (this.where !== null) this.searchBackwards(end);
    else this.load({ offset: Math.max(0, end - this.limit), end, newest: true });
  }

  previous() {
    if (this.from === Infinity) this.loadNewest();
    else if (this.where !== null) this.searchBackwards(this.from, this.entries.length > 0);
    else this.load({ offset: Math.max(0, this.from - this.limit), end: this.from, before: this.from });
  }

  /** Calls `findRowsEnd`. Returns null on an error or if a newer request has superseded this one. */
  async findRowsEnd(end, generation) {
    const result = await findRowsEnd(this.name, end, () => generation === this.generation);
    if (generation !== this.generation) return null;
    if (result.failure) this.showError(result.failure);
    return result.failure ? null : result;
  }

  /** Loads the page that begins at `start`: an `offset`, a time `since`, or a cursor `after`. */
  async load(start) {
    if (this.where !== null) { this.searchForwards(start); return; }
    const generation = this.beginRequest();
    let response = await fetchEntries(this.name, start, this.limit);
    // If the page starts before the earliest retained offset, start there instead.
    const earliest = response.body?.error?.details?.earliestOffset;
    if (response.status === 410 && (start.newest || earliest < start.before)) {
      start = { ...start, offset: earliest };
      this.first = earliest;
      response = await fetchEntries(this.name, start, this.limit);
    }
    if (generation !== this.generation) return;
    if (response.status !== 200) { this.showError(response); return; }
    const { cursor, head } = response.body;
    let { entries } = response.body;
    if (start.before) entries = entries.filter((entry) => entry.offset < start.before);
    if (start.offset === 0 && response.body.entries.length) this.first = response.body.entries[0].offset;
    if (response.body.entries.at(-1)?.offset + 1 < start.end && cursor !== head) {
      // The response size limit truncated the page. Retry with as many rows as fit, ending at the requested offset.
      this.load({ ...start, offset: start.end - entries.length });
      return;
    }
    if ((start.before || start.newest) && !entries.length) {
      const end = (await this.findRowsEnd(start.offset, generation))?.found;
      if (end === undefined) return;
      if (end > 0) { this.load({ ...start, offset: Math.max(0, end - this.limit), end }); return; }
      this.first = Math.max(this.first, start.before ?? start.offset);
    }
    if (start.before && !entries.length) { this.showPage({ entries: this.entries, from: this.from, next: this.next, head }); return; }
    const next = entries.length < response.body.entries.length ? entries.at(-1).cursor : cursor;
    this.showPage({ entries, from: this.startOffset(start, entries), next, head, since: start.typed });
  }

  /** The offset before which Previous continues. After a time without rows it is Infinity, because every row is earlier. */
  startOffset(start, entries) {
    if (start.offset > 0) return start.offset;
    if (entries.length) return entries[0].offset;
    if (start.since) return Infinity;
    if (!start.after) return 0;
    return this.entries.length ? this.entries.at(-1).offset + 1 : this.from;
  }

  /** Loads the filtered page that begins at `start`. The broker searches for a limited time, so a page can take many requests. */
  async searchForwards(start) {
    const generation = this.beginRequest(), entries = [];
    for (let position = start, chars = 0; ; ) {
      const response = await fetchEntries(this.name, position, this.limit - entries.length, { where: this.where });
      if (generation !== this.generation) return;
      if (response.status !== 200) { this.showError(response); return; }
      const { cursor, head } = response.body;
      entries.push(...response.body.entries);
      chars += response.text.length;
      const page = { entries, from: this.startOffset(start, entries), next: cursor, head, since: start.typed };
      if (cursor === head || entries.length >= this.limit || chars > MAX_PAGE_CHARS) { this.showPage(page); return; }
      // Until a match is found, the offset of a time is unknown.
      this.showSearch({ ...page, from: page.from === Infinity ? 0 : page.from, unsearched: "Next searches the later rows" }, "Searching…");
      position = { after: cursor };
    }
  }

  /** Loads the filtered page that ends before `end`, however far back it is. With `keepIfEmpty`, no match keeps the current page. */
  async searchBackwards(end, keepIfEmpty = false) {
    const generation = this.beginRequest(), { limit } = this;
    let entries = [], until = end, head = this.head, step = MIN_SEARCH_STEP;
    const page = () => ({ entries, from: entries.length < limit ? until : entries[0].offset, next: entries.at(-1)?.cursor ?? head, head });
    while (until > 1 && entries.length < limit) {
      const last = await this.findRowsEnd(until, generation);
      if (last === null) return;
      head = last.head ?? head;
      until = last.found;
      if (until === 0) break;
      const from = Math.max(0, until - step), matches = await this.readMatches(from, last, generation);
      if (matches === null) return;
      if (matches === undefined) { step /= 4; continue; }
      entries = [...matches, ...entries].slice(-limit);
      until = from;
      step = Math.min(4 * step, MAX_SEARCH_STEP);
      const unsearched = `Previous searches the rows before offset ${formatCount(until)}`;
      if (until > 1 && entries.length < limit) this.showSearch({ ...page(), unsearched }, `Searching before offset ${formatCount(until)}…`);
    }
    if (entries.length || !keepIfEmpty) { this.showPage(page()); return; }
    this.showPage({ entries: this.entries, from: this.from, next: this.next, head });
    byId("browse-previous").disabled = true;
  }

  /**
   * Returns the last page of matches from the offset `from` through `last`, a result of `findRowsEnd`. Returns undefined if a long
   * range has too many matches to download, and null on an error or if a newer request has superseded this one.
   */
  async readMatches(from, last, generation) {
    // A read can end at a time but not at an offset. Without an end, the broker would search all later rows too.
    // An event time says nothing about offsets.
    const until = typeof last.ts === "number" && !this.hasEventTime ? formatRfc3339(last.ts + 1) : null;
    let matches = [], received = 0;
    for (let start = { offset: from }; ; ) {
      const response = await fetchEntries(this.name, start, MIN_SEARCH_STEP, { where: this.where, until });
      if (generation !== this.generation) return null;
      const earliest = response.body?.error?.details?.earliestOffset;
      if (earliest >= last.found) return matches;
      if (earliest > (start.offset ?? 0)) { start = { offset: earliest }; continue; }
      if (response.status !== 200) { this.showError(response); return null; }
      const { entries, cursor, head } = response.body;
      matches = [...matches, ...entries.filter((entry) => entry.offset < last.found)].slice(-this.limit);
      received += entries.length;
      if (cursor === head || entries.at(-1)?.offset + 1 >= last.found) return matches;
      if (received >= MIN_SEARCH_STEP && last.found - from > MIN_SEARCH_STEP) return undefined;
      start = { after: cursor };
    }
  }

  beginRequest() {
    this.endRequest();
    this.setStatus("Reading…");
    byId("browse-rows").setAttribute("aria-busy", "true");
    return ++this.generation;
  }

  endRequest() {
    byId("browse-rows").removeAttribute("aria-busy");
    byId("browse-stop").hidden = true;
  }

  /** Shows the progress of a long search, and offers to stop it with `page`, the matches so far. */
  showSearch(page, text) {
    this.partialPage = page;
    this.setStatus(`${text} ${pluralize(page.entries.length, "row")} found so far.`);
    byId("browse-stop").hidden = false;
  }

  stopSearch() {
    this.generation += 1;
    this.showPage(this.partialPage);
    byId("browse-rows").focus();
  }

  /** `since` is the typed time at which the page starts. `unsearched` says how to continue a search that was stopped. */
  showPage({ entries, from, next, head, since, unsearched }) {
    Object.assign(this, { entries, from, next, head });
    this.endRequest();
    this.end = next === head ? this.endOffsetOf(this.name) : null;
    byId("browse-next").disabled = next === null || next === head;
    byId("browse-previous").disabled = from <= this.first;
    const filter = this.where === null ? "" : ` where ${this.where}`, last = next === head ? " (latest)" : "";
    const position = from === Infinity ? (since ? ` since ${since}` : " since that time") : from > 1 ? ` from offset ${formatCount(from)}` : filter ? "" : " yet";
    const summary = entries.length
      ? `${pluralize(entries.length, "row")}, offsets ${formatCount(entries[0].offset)} to ${formatCount(entries.at(-1).offset)}${last}${filter}`
      : `No rows${unsearched ? " so far" : position}${filter}`;
    if (unsearched) this.setStatus(`Stopped. ${summary}. ${unsearched}.`, "warn");
    else this.setStatus(summary, entries.length ? "good" : null);
    this.draw(unsearched ? "The search is incomplete." : !filter ? "No rows." : from > 1 ? "No later rows match the filter." : "No rows match the filter.");
    byId("browse-rows").scrollTop = 0;
  }

  /** Enables the Next button if rows were appended after the newest page was loaded. */
  checkForNewRows() {
    if (this.next !== null && this.next === this.head && this.end !== null && this.endOffsetOf(this.name) > this.end) byId("browse-next").disabled = false;
  }

  showError(response) {
    this.endRequest();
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

  draw(emptyText) {
    const { columns } = this;
    // Rows from before a migration may have columns that were dropped since.
    const names = columns && [...new Set([columns, ...this.entries.map(({ entry }) => entry)].flatMap((row) => Object.keys(row ?? {})))];
    const fields = names?.length && names.length <= MAX_COLUMNS ? names : null;
    if (!this.entries.length) { this.showEmpty(emptyText); return; }
    const rows = [];
    // The cursors of a read by event time carry that time after a dot. Like a filter, such a read leaves out rows.
    let expected = this.where === null && !this.entries[0].cursor?.includes(".") ? this.entries[0].offset : null;
    const width = 2 + (fields?.length ?? 1);
    for (const { offset, ts, entry } of this.entries) {
      if (expected !== null && offset > expected) rows.push(el("tr", { class: "hole" }, el("td", { colspan: width, text: holeText(expected, offset) })));
      if (expected !== null) expected = offset + 1;
      rows.push(el("tr", {}, ...rowCells([offset, ts, entry], fields, columns)));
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

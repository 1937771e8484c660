// Live tail panel: subscribes to the selected stream with an optional filter and shows the newest rows first.

const TAIL_ROWS = 200, RECENT_ROWS = 100, TAIL_DRAW_MS = 200, OFFSCREEN_DRAW_MS = 1000, MAX_COLUMNS = 16;

/** Whether a JSON Schema column accepts strings. */
function isText(column) {
  const types = [column?.type ?? []].flat();
  return types.includes("string") || (column?.anyOf ?? []).some(isText);
}

/** Whether a JSON Schema column accepts integers or numbers. */
function isNumber(column) {
  const types = [column?.type ?? []].flat();
  return types.includes("integer") || types.includes("number") || (column?.anyOf ?? []).some(isNumber);
}

const JSON_NUMBER = /^-?(0|[1-9]\d*)(\.\d+)?(e[+-]?\d+)?$/i;
/** A name or value in double, single or typographic quotes. Phones type the last kind. */
const QUOTED = /"(?:[^"\\]|\\.)*"|'(?:[^']|'')*'|[“„][^“”]*[”“]|[‘‚][^‘’]*[’‘]/;

/** Returns the text between the quotes, or null if there are none. */
function unquote(text) {
  if (QUOTED.exec(text)?.[0] !== text) return null;
  if (!text.startsWith('"')) return text.startsWith("'") ? text.slice(1, -1).replaceAll("''", "'") : text.slice(1, -1);
  try { return JSON.parse(text); } catch { throw new Error(`invalid escape in ${text}`); }
}

/** Converts one value of the `column=value` syntax to JSON text for the column's type. Staying in text keeps large integers exact. */
function filterValue(text, column) {
  const quoted = unquote(text), value = quoted ?? text, types = [column?.type ?? []].flat();
  if (quoted === null && /^[=<>!~^]|["“”]|^['‘’]|['‘’]$/.test(text)) throw new Error(`cannot read the value ${text}; put it in quotes to match exactly this text`);
  if (text === "null") return text;
  if (isText(column) || (quoted !== null && !types.length)) return JSON.stringify(value);
  const literal = types.includes("boolean") ? value.toLowerCase() : value;
  return JSON_NUMBER.test(literal) || literal === "true" || literal === "false" ? literal : JSON.stringify(value);
}

/** Throws if a column can never equal `value`. The broker accepts such a filter, and matches no row. */
function checkEquality(name, column, value) {
  const type = [column?.type ?? []].flat().find((each) => each !== "null");
  if (value === null || typeof value === "object" || /^(decimal|epoch)/.test(column?.format)) return;
  const expected = {
    string: typeof value !== "string" && "text", number: typeof value === "string" && "numbers",
    integer: (typeof value === "string" || !Number.isInteger(Number(value))) && "integers", boolean: ![true, false, 0, 1].includes(value) && "true or false",
  }[type];
  if (expected) throw new Error(`${name} holds ${expected}, and never equals ${JSON.stringify(value)}`);
}

/** The operators of the shorthand, and their names in a filter. Equality has none. */
const FILTER_OPERATORS = { "==": "", ">=": "gte", "=>": "gte", "<=": "lte", "=<": "lte", "^=": "prefix", "=": "", ">": "gt", "<": "lt" };

/** Finds the JSON Schema of a column, or of a struct field or map value given as `column.field`. */
const columnAt = (columns, path) => columns?.[path]
  ?? path.split(".").reduce((parent, name) => parent?.properties?.[name] ?? parent?.additionalProperties, { properties: columns });

/** Converts the shorthand `column=value other=a|b price>=10 price<20 name^=prefix` to JSON text. */
function shorthandFilter(text, columns) {
  const where = new Map();
  const valuePattern = new RegExp(String.raw`(?:${QUOTED.source})(?![^\s,|])|[^\s,|]+`, "g");
  const operators = ["!=", "<>", ...Object.keys(FILTER_OPERATORS)].join("|").replace("^", "\\^");
  const term = new RegExp(String.raw`\s*(?:,|and\s|&&)?\s*(${QUOTED.source}|[^\s=<>^!,{}"]+)\s*(${operators})\s*((?:${valuePattern.source})(?:\|(?:${valuePattern.source}))*)`, "iy");
  while (term.lastIndex < text.length) {
    const from = term.lastIndex;
    const found = term.exec(text);
    if (!found) throw new Error(`expected column=value at “${text.slice(from).trim()}”`);
    const column = unquote(found[1]) ?? found[1], operator = FILTER_OPERATORS[found[2]], earlier = where.get(column);
    if (operator === undefined) throw new Error(`there is no operator ${found[2]}; list the wanted values, as in ${column}=a|b`);
    if (earlier && (!operator || !Array.isArray(earlier))) throw new Error(`${column} appears twice; use ${column}=a|b to match either value`);
    if (earlier?.some((bound) => bound.startsWith(`"${operator}":`))) throw new Error(`${column}${found[2]} appears twice; keep one of the two`);
    const parsed = found[3].match(valuePattern).map((value) => filterValue(value, columnAt(columns, column)));
    const value = parsed.length === 1 ? parsed[0] : `[${parsed}]`;
    where.set(column, operator ? [...earlier ?? [], `"${operator}":${value}`] : value);
  }
  return `{${[...where].map(([column, value]) => `${JSON.stringify(column)}:${Array.isArray(value) ? `{${value}}` : value}`)}}`;
}

/**
 * Converts filter input to the JSON text of a `where` parameter, or null if it is empty. Accepts a JSON object, passed through
 * unchanged, or the shorthand. Throws on a syntax error, and on a value of the wrong type.
 */
function filterText(input, columns) {
  const text = input.trim();
  if (!text) return null;
  const json = text.startsWith("{") ? text : shorthandFilter(text, columns);
  let where;
  try { where = JSON.parse(json); } catch (error) { throw new Error(`invalid JSON: ${error.message}`); }
  for (const [name, values] of Object.entries(where)) {
    for (const value of [values].flat()) checkEquality(name, columnAt(columns, name), value);
  }
  return json;
}

/** Parses JSON, wrapping numbers that a double would change in `JSON.rawJSON` so that `JSON.stringify` reproduces them exactly. */
function parseRow(text) {
  const digits = (number) => number.replace(/e.*|\D/gi, "").replace(/^0+|0+$/g, "");
  const isChanged = (value, source) => (Number.isInteger(value) && !Number.isSafeInteger(value)) || (source.length > 15 && digits(source) !== digits(String(value)));
  return JSON.parse(text, (key, value, context) =>
    typeof value === "number" && context?.source && isChanged(value, context.source) ? JSON.rawJSON(context.source) : value);
}

/** Cell text is truncated to this length, because laying out megabytes of text blocks the page for seconds. */
const MAX_CELL_CHARS = 1000;

/** Formats a column value for a table cell, truncating long text. */
function formatCell(value) {
  const text = typeof value === "string" ? value : JSON.stringify(value);
  return text.length > MAX_CELL_CHARS ? `${text.slice(0, MAX_CELL_CHARS)}… (${formatCount(text.length)} characters)` : text;
}

/** Builds the header of a row table. `fields` lists the columns, or is null for a single column with the row's JSON. */
function rowHead(fields, columns) {
  const numeric = (title) => fields && columns && isNumber(columns[title]);
  return el("tr", {}, ...["offset", "committed", ...(fields ?? ["row"])].map((title) =>
    el("th", { scope: "col", class: numeric(title) ? "n" : null, text: title })));
}

/** Builds the cells for [offset, timestamp, values]. */
function rowCells([offset, ts, row], fields, columns) {
  const cells = [
    el("td", { class: "key", text: offset === null ? "–" : String(offset) }),
    typeof ts === "number"
      ? el("td", { class: "key instant" }, el("span", { text: formatDate(ts / 1000) }), ` ${formatZonedTime(ts / 1000, true)}`) : el("td", { class: "key", text: "–" }),
  ];
  if (!fields) return [...cells, el("td", { text: formatCell(row) })];
  return [...cells, ...fields.map((field) => {
    const value = row?.[field];
    const alignment = isNumber(columns?.[field]) ? "n" : "";
    return value === undefined || value === null
      ? el("td", { class: `key ${alignment}`, text: "null" }) : el("td", { class: alignment, text: formatCell(value) });
  })];
}

/**
 * Derives the earliest replayable offset from a 4416 close reason, or returns null. A `too_old` reason does not account for holes
 * or newly published rows, so if `end` is given the result is at most half of `max_replay` before it.
 */
function earliestReplayableOffset(reason, end) {
  if (reason.why === "evicted") return reason.earliest;
  if (reason.why !== "too_old") return null;
  return Math.max(reason.offset + reason.behind - reason.max_replay, end === null ? 0 : end - Math.floor(reason.max_replay / 2));
}

/** The default of `max_replay`, for a stream that the metric samples omit. */
const DEFAULT_MAX_REPLAY = 100_000;

class TailPanel {
  constructor(endOffsetOf, onRow) {
    Object.assign(this, { endOffsetOf, onRow, name: null, rows: [], received: 0, paused: false, timer: 0, subscription: null, rateSamples: [] });
    this.table = byId("tail-table");
    byId("tail-form").addEventListener("submit", (event) => { event.preventDefault(); this.restart(); });
    byId("tail-from").addEventListener("change", () => this.restart());
    byId("tail-pause").addEventListener("click", () => this.pause(!this.paused));
    new IntersectionObserver((changes) => {
      this.offscreen = !changes.at(-1).isIntersecting;
      if (!this.offscreen && this.timer) this.flushDraw();
    }).observe(byId("tail-rows"));
    setInterval(() => this.showRate(), 1000);
  }

  show(name, columns) {
    Object.assign(this, { name, columns, fields: null });
    this.restart();
  }

  close() {
    this.subscription?.close();
    Object.assign(this, { name: null, subscription: null });
  }

  restart() {
    if (this.name === null) return;
    this.subscription?.close();
    this.subscription = null;
    Object.assign(this, { rows: [], received: 0, greeting: null, note: "", rateSamples: [], replayRetries: 0, limitedOffset: null });
    this.pause(false);
    this.from = byId("tail-from").value;
    byId("tail-since-field").hidden = byId("tail-until-field").hidden = this.from !== "since";
    const problem = this.readForm();
    if (problem) {
      this.setStatus(problem, "bad");
      this.emptyText = "Not subscribed.";
    } else this.subscribe(this.start());
    this.draw();
  }

  /** Reads the filter, the times and the projection. Marks an invalid field and describes its problem, or returns "". */
  readForm() {
    let problem = "";
    try { this.where = filterText(byId("tail-where").value, this.columns); } catch (error) { problem = `Filter: ${error.message}`; }
    setInvalid(byId("tail-where"), problem !== "");
    for (const bound of ["since", "until"]) {
      const field = byId(`tail-${bound}`), text = this.from === "since" ? field.value.trim() : "";
      this[bound] = text && timeParameter(text);
      setInvalid(field, this[bound] === null);
      if (this[bound] === null) problem ||= TIME_HINT;
    }
    this.untilText = byId("tail-until").value.trim();
    this.projection = splitColumns(byId("tail-columns").value);
    return problem;
  }

  /** `start` holds the option that selects the first row, if any. */
  subscribe(start) {
    this.emptyText = "Waiting for rows…";
    this.setStatus("Connecting…");
    this.subscription = follow(this.name, {
      ...start,
      until: this.until || undefined,
      where: this.where ?? undefined,
      columns: this.projection.length ? this.projection : undefined,
      streamId: this.greeting?.stream_id,
      onGreeting: (greeting) => this.onGreetingFrame(greeting),
      onMessage: ({ text }) => this.onFrame(text),
      onRetry: (error) => this.setStatus(`${streamErrorText(error)} · reconnecting…`, "warn"),
      onError: (error) => this.onError(error),
      onEnd: () => { this.setStatus(`Complete: ${pluralize(this.received, "row")} before ${this.untilText}`, "good"); this.emptyText = "No rows."; this.flushDraw(); },
    });
  }

  start() {
    if (this.from === "latest") return { snapshot: "latest" };
    if (this.from === "since") return { since: this.since || "now" };
    if (this.endOffsetOf(this.name) === null) return {};
    return { earliest: { offset: 0 }, recent: { last: RECENT_ROWS } }[this.from] ?? {};
  }

  /**
   * The broker does not apply `max_replay` on the shared WebSocket. If a replay is longer, this subscribes from a later offset and
   * returns true. A range by event time is exempt, because its offsets do not show its length.
   */
  limitReplay({ replay, since }) {
    const { max_replay: limit = DEFAULT_MAX_REPLAY } = samples.latest?.byName.get(this.name) ?? {};
    if (!replay || since !== undefined || limit === null || replay[1] - replay[0] <= limit || replay[0] === this.limitedOffset) return false;
    this.limitedOffset = replay[1] - limit;
    this.note = `, from offset ${formatCount(this.limitedOffset)} (limited by max_replay)`;
    this.subscription.close();
    this.subscribe({ offset: this.limitedOffset });
    return true;
  }

  onGreetingFrame(greeting) {
    if (this.limitReplay(greeting)) return;
    if (this.greeting && streamcast.stringifyJson(this.greeting.schema) !== streamcast.stringifyJson(greeting.schema)) {
      // The schema was migrated: offsets continue, but the buffered rows have the old columns.
      this.rows = [];
      this.onStreamChanged?.(greeting);
    }
    this.greeting = greeting;
    this.replayRetries = 0;
    if (!this.projection.length) this.columns = greeting.schema?.properties ?? null;
    const names = Object.keys(greeting.schema?.properties ?? {});
    this.fields = names.length && names.length <= MAX_COLUMNS ? names : null;
    const filter = this.where === null ? "" : ` · where ${this.where}`;
    this.setStatus(`Subscribed${this.note}${filter}`, "good");
    this.draw();
    this.onGreeting?.(greeting);
  }

  /**
   * Handles an error that the client does not retry. A recreated stream is read from the selected start again. An out-of-range
   * replay is retried from the earliest replayable offset, then falls back to new rows. Other errors end the subscription.
   */
  onError(error) {
    if (error instanceof streamcast.StreamChangedError) {
      this.onStreamChanged?.(error.greeting);
      this.restart();
      return;
    }
    if (error instanceof streamcast.NotReplayableError && this.replayRetries < 3) {
      const earliest = this.replayRetries < 2 ? earliestReplayableOffset(error.reason, this.replayRetries ? this.endOffsetOf(this.name) : null) : null;
      this.note = earliest === null
        ? ` to new rows only (${error.message})`
        : `, from offset ${formatCount(earliest)} (${this.replayRetries ? "limited by max_replay" : "earliest replayable offset"})`;
      this.replayRetries += 1;
      this.subscribe({ offset: earliest ?? undefined });
      return;
    }
    if (error.code === 4400 && this.where !== null) byId("tail-where").setAttribute("aria-invalid", "true");
    this.setStatus(streamErrorText(error), "bad");
    this.emptyText = "Not subscribed.";
    this.draw();
  }

  onFrame(text) {
    this.received += 1;
    this.rows.push(text);
    if (this.rows.length > 2 * TAIL_ROWS) this.rows.splice(0, this.rows.length - TAIL_ROWS);
    if (this.paused || this.timer) return;
    // Render less often while off screen, where the browser still pays for layout and paint.
    this.timer = setTimeout(() => this.flushDraw(), this.offscreen && this.drawn ? OFFSCREEN_DRAW_MS : TAIL_DRAW_MS);
  }

  /** Cancels the render timer and renders the pending rows now. */
  flushDraw() {
    clearTimeout(this.timer);
    this.timer = 0;
    this.draw();
  }

  pause(paused) {
    this.paused = paused;
    const button = byId("tail-pause");
    button.setAttribute("aria-pressed", String(paused));
    setText(button, paused ? "Resume" : "Pause");
    if (!paused) this.draw();
  }

  setStatus(text, tone) {
    setStatus(byId("tail-status"), text, tone);
  }

  showRate() {
    this.rateSamples = [...this.rateSamples, this.received].slice(-6);
    const rate = (this.rateSamples.at(-1) - this.rateSamples[0]) / Math.max(1, this.rateSamples.length - 1);
    const pausedText = this.paused ? `, ${formatCount(this.received - this.receivedAtLastDraw)} received while paused` : "";
    setText(byId("tail-rate"), this.name === null ? "" : `${formatCount(this.received)} rows, ${formatCompact(rate)}/s${pausedText}`);
  }

  draw() {
    if (this.paused || this.name === null) return;
    const fields = this.fields ?? null;
    const newest = this.rows.slice(-TAIL_ROWS).reverse();
    const fresh = this.received - (this.receivedAtLastDraw ?? 0);
    const highlighted = fresh < 50 && !this.offscreen ? fresh : 0;
    // Reuse existing DOM rows unless the buffer was reset or a new greeting may have changed the columns.
    const incremental = this.drawn?.rows === this.rows && this.drawn.greeting === this.greeting;
    const added = (incremental ? newest.slice(0, fresh) : newest).map((text, index) => this.drawRow(text, fields, index < highlighted));
    if (incremental) {
      const body = this.table.tBodies[0];
      for (const row of body.querySelectorAll(".fresh")) row.classList.remove("fresh");
      body.prepend(...added);
      for (let excess = body.childElementCount - TAIL_ROWS; excess > 0; excess -= 1) body.lastElementChild.remove();
    } else {
      if (!added.length) added.push(el("tr", {}, el("td", { class: "empty", colspan: 2 + (fields?.length ?? 1), text: this.emptyText })));
      this.table.replaceChildren(el("thead", {}, rowHead(fields, this.columns)), el("tbody", {}, ...added));
    }
    this.drawn = newest.length ? { rows: this.rows, greeting: this.greeting } : null;
    this.receivedAtLastDraw = this.received;
    this.showLimit();
    if (newest.length && !this.projection.length) this.onRow(newest[0]);
  }

  /** Says so if the table omits rows that were received. */
  showLimit() {
    byId("tail-limit").hidden = this.received <= TAIL_ROWS;
    setText(byId("tail-limit-text"), `Showing the newest ${TAIL_ROWS} of the ${formatCount(this.received)} rows received.`);
    byId("tail-history").hidden = !this.greeting?.durable;
    setAttribute(byId("tail-history"), "href", streamHref(this.name, "history"));
  }

  drawRow(text, fields, fresh) {
    let frame;
    try { frame = parseRow(text); } catch { frame = [null, null, text]; }
    return el("tr", { class: fresh ? "fresh" : null }, ...rowCells(frame, fields, this.columns));
  }
}

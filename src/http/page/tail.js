// The live tail: one subscription, the newest rows on top, a filter, and what the broker says to it.

const TAIL_ROWS = 200, RECENT_ROWS = 100, TAIL_DRAW_MS = 200, UNSEEN_DRAW_MS = 1000, MAX_COLUMNS = 16;

/** Whether a column of a JSON Schema takes text and no numbers. */
function isText(column) {
  const types = [column?.type ?? []].flat();
  return types.includes("string") || (column?.anyOf ?? []).some(isText);
}

/** Whether a column of a JSON Schema takes numbers. */
function isNumber(column) {
  const types = [column?.type ?? []].flat();
  return types.includes("integer") || types.includes("number") || (column?.anyOf ?? []).some(isNumber);
}

/** One value of the short filter form, as the column wants it: JSON text, so that large integers stay exact. */
function filterValue(text, column) {
  if (text === "null") return text;
  if (!text.startsWith('"') && isText(column)) return JSON.stringify(text);
  try {
    const value = JSON.parse(text);
    return typeof value === "object" ? JSON.stringify(text) : text;
  } catch { return JSON.stringify(text); }
}

/**
 * The filter as JSON text, or null for none. Takes JSON as it is (so that large integers stay exact), and the short form
 * `column=value other=a|b`. Throws an Error that says what is wrong.
 */
function filterText(input, columns) {
  const text = input.trim();
  if (!text) return null;
  if (text.startsWith("{")) {
    try { JSON.parse(text); } catch (error) { throw new Error(`not JSON: ${error.message}`); }
    return text;
  }
  const where = new Map();
  const one = /"(?:[^"\\]|\\.)*"|[^\s,|]+/g;
  const term = new RegExp(String.raw`\s*,?\s*([^\s=,{}"]+)\s*=\s*((?:${one.source})(?:\|(?:${one.source}))*)`, "y");
  while (term.lastIndex < text.length) {
    const from = term.lastIndex;
    const found = term.exec(text);
    if (!found) throw new Error(`expected column=value at “${text.slice(from).trim()}”`);
    const [, column, raw] = found;
    if (where.has(column)) throw new Error(`${column} is named twice; write ${column}=one|other for either`);
    const parsed = raw.match(one).map((value) => filterValue(value, columns?.[column]));
    where.set(column, parsed.length === 1 ? parsed[0] : `[${parsed}]`);
  }
  return `{${[...where].map(([column, value]) => `${JSON.stringify(column)}:${value}`)}}`;
}

/** Parses a row frame; integers that a double cannot hold keep their digits, for `JSON.stringify` to write again. */
function parseRow(text) {
  return JSON.parse(text, (key, value, context) =>
    typeof value === "number" && Number.isInteger(value) && !Number.isSafeInteger(value) && context?.source ? JSON.rawJSON(context.source) : value);
}

/** Characters of a value that are shown: laying out megabytes stops the page for seconds. */
const CELL_CHARACTERS = 1000;

/** A value as a cell shows it. */
function written(value) {
  const text = typeof value === "string" ? value : JSON.stringify(value);
  return text.length > CELL_CHARACTERS ? `${text.slice(0, CELL_CHARACTERS)}… (${count(text.length)} characters)` : text;
}

/** The head of a table of rows: `fields` are the columns to show, or null for the row as it is. */
function rowHead(fields, columns) {
  const numeric = (title) => fields && columns && isNumber(columns[title]);
  return el("tr", {}, ...["offset", "committed", ...(fields ?? ["row"])].map((title) =>
    el("th", { scope: "col", class: numeric(title) ? "n" : null, text: title })));
}

/** The cells of a row [offset, stamp, values]; with `dated` the stamp has its day. */
function rowCells([offset, ts, row], fields, columns, dated = false) {
  const cells = [
    el("td", { class: "key", text: offset === null ? "–" : String(offset) }),
    el("td", { class: "key", text: typeof ts === "number" ? `${dated ? `${day(ts / 1000)} ` : ""}${clock(ts / 1000, true)}` : "–" }),
  ];
  if (!fields) return [...cells, el("td", { text: written(row) })];
  return [...cells, ...fields.map((field) => {
    const value = row?.[field];
    const side = isNumber(columns?.[field]) ? "n" : "";
    return value === undefined || value === null
      ? el("td", { class: `key ${side}`, text: "null" }) : el("td", { class: side, text: written(value) });
  })];
}

/**
 * The first offset that can be replayed, by what a refusal says; null if it says nothing of the kind. The count of a `too_old`
 * leaves out holes, and rows that come meanwhile: given the `end`, the offset leaves room for both.
 */
function earliestOf(event, end) {
  let reason = null;
  try { reason = JSON.parse(event?.reason); } catch { /* nothing of the kind */ }
  if (reason?.why === "evicted") return reason.earliest;
  if (reason?.why !== "too_old") return null;
  return Math.max(reason.offset + reason.behind - reason.max_replay, end === null ? 0 : end - Math.floor(reason.max_replay / 2));
}

class Tail {
  constructor(endOffsetOf, onRow) {
    Object.assign(this, { endOffsetOf, onRow, name: null, rows: [], seen: 0, paused: false, timer: 0, subscription: null, recent: [], turn: 0 });
    this.table = byId("tail-table");
    byId("tail-form").addEventListener("submit", (event) => { event.preventDefault(); this.restart(); });
    byId("tail-from").addEventListener("change", () => this.restart());
    byId("tail-pause").addEventListener("click", () => this.pause(!this.paused));
    new IntersectionObserver((changes) => {
      this.unseen = !changes.at(-1).isIntersecting;
      if (!this.unseen && this.timer) this.drawDue();
    }).observe(byId("tail-rows"));
    setInterval(() => this.showRate(), 1000);
  }

  show(name) {
    if (name === this.name) return;
    this.name = name;
    this.columns = null;
    this.restart();
  }

  async restart() {
    if (this.name === null) return;
    const turn = ++this.turn;
    this.subscription?.close();
    this.subscription = null;
    Object.assign(this, { rows: [], seen: 0, next: null, greeting: null, note: "", recent: [], cuts: 0 });
    this.pause(false);
    const input = byId("tail-where");
    let where = null;
    try { where = filterText(input.value, this.columns); } catch (error) {
      input.setAttribute("aria-invalid", "true");
      this.say(`Filter: ${error.message}`, "bad");
      this.idle = "Not subscribed.";
      this.draw();
      return;
    }
    input.removeAttribute("aria-invalid");
    this.where = where;
    this.from = byId("tail-from").value;
    const end = this.endOffsetOf(this.name);
    if (end !== null && this.from === "recent") {
      this.idle = "Waiting for rows…";
      this.say("Connecting…");
      this.draw();
      const start = await startOfLast(this.name, RECENT_ROWS, end, () => turn === this.turn);
      if (turn !== this.turn) return;
      this.next = start;
    }
    this.subscribe();
    this.draw();
  }

  subscribe() {
    this.idle = "Waiting for rows…";
    this.say("Connecting…");
    this.subscription = new Subscription(this.name, () => this.query(), {
      greeting: (greeting) => this.greeted(greeting),
      frame: (text) => this.took(text),
      waiting: (reason, code) => this.say(`${code} ${reason} · connecting again…`, "warn"),
      refused: (reason, code, event) => this.refused(reason, code, event),
    });
  }

  query() {
    const end = this.endOffsetOf(this.name);
    const parts = [];
    if (this.next !== null) parts.push(`offset=${this.next}`);
    else if (end !== null && this.from === "earliest") parts.push("offset=0");
    this.asked = parts.length > 0;
    if (this.where !== null) parts.push(`where=${encodeURIComponent(this.where)}`);
    return parts.length ? `?${parts.join("&")}` : "";
  }

  greeted(greeting) {
    const differs = (key) => this.greeting !== null && JSON.stringify(this.greeting[key]) !== JSON.stringify(greeting[key]);
    if (differs("stream_id")) {
      // Another stream has the name now, and the offsets that were seen mean nothing in it.
      this.onAnother?.(greeting);
      this.restart();
      return;
    }
    if (differs("schema")) {
      // It was migrated: offsets go on, but the rows that were seen have other columns.
      this.rows = [];
      this.onAnother?.(greeting);
    }
    this.greeting = greeting;
    this.cuts = 0;
    // What comes while the connection is lost is replayed, also if no row came before.
    this.next ??= greeting.replay?.[0] ?? greeting.end_offset ?? null;
    this.columns = greeting.schema?.properties ?? null;
    const names = this.columns ? Object.keys(this.columns) : [];
    this.fields = names.length && names.length <= MAX_COLUMNS ? names : null;
    const filter = this.where === null ? "" : ` · where ${this.where}`;
    this.say(`Subscribed${this.note}${filter}`, "good");
    this.draw();
    this.onGreeting?.(greeting);
  }

  /**
   * A replay that the broker cannot serve begins with the first row that it can; if there is none, it becomes a live
   * subscription. Anything else is final.
   */
  refused(reason, code, event) {
    const earliest = code === 4416 && this.asked ? earliestOf(event, this.cuts ? this.endOffsetOf(this.name) : null) : null;
    if (earliest !== null && this.cuts < 2) {
      this.next = earliest;
      this.note = `, from offset ${count(earliest)} on, ${this.cuts ? "as the beginning is too far back" : "the first that can be replayed"}`;
      this.cuts += 1;
      this.subscribe();
      return;
    }
    if (code === 4416 && this.asked) {
      this.note = ` to new rows only (${reason})`;
      this.next = null;
      this.from = "live";
      this.subscribe();
      return;
    }
    if (code === 4400 && this.where !== null) byId("tail-where").setAttribute("aria-invalid", "true");
    this.say(`${code} ${reason}`, "bad");
    this.idle = "Not subscribed.";
    this.draw();
  }

  took(text) {
    this.seen += 1;
    this.rows.push(text);
    if (this.rows.length > 2 * TAIL_ROWS) this.rows.splice(0, this.rows.length - TAIL_ROWS);
    const offset = /^\[(\d+),/.exec(text);
    if (offset) this.next = Number(offset[1]) + 1;
    if (this.paused || this.timer) return;
    // The browser lays out and paints the table also where it is scrolled out of the window.
    this.timer = setTimeout(() => this.drawDue(), this.unseen && this.drawn ? UNSEEN_DRAW_MS : TAIL_DRAW_MS);
  }

  /** Draws the rows that wait for the timer. */
  drawDue() {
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

  say(text, tone) {
    const status = byId("tail-status");
    setText(status, text);
    status.toggleAttribute("data-tone", false);
    if (tone) status.setAttribute("data-tone", tone);
  }

  showRate() {
    this.recent = [...this.recent, this.seen].slice(-6);
    const rate = (this.recent.at(-1) - this.recent[0]) / Math.max(1, this.recent.length - 1);
    const held = this.paused ? `, ${count(this.seen - this.drawnSeen)} since the pause` : "";
    setText(byId("tail-rate"), this.name === null ? "" : `${count(this.seen)} rows, ${short(rate)}/s${held}`);
  }

  draw() {
    if (this.paused) return;
    if (this.name === null) {
      this.drawn = null;
      this.table.replaceChildren(el("tbody", {}, el("tr", {}, el("td", { class: "empty", text: "Choose a stream." }))));
      return;
    }
    const fields = this.fields ?? null;
    const newest = this.rows.slice(-TAIL_ROWS).reverse();
    const fresh = this.seen - (this.drawnSeen ?? 0);
    const marked = fresh < 50 && !this.unseen ? fresh : 0;
    // Rows that are there stay, unless the list was begun anew or another greeting may have changed the columns.
    const stay = this.drawn?.rows === this.rows && this.drawn.greeting === this.greeting;
    const added = (stay ? newest.slice(0, fresh) : newest).map((text, index) => this.drawRow(text, fields, index < marked));
    if (stay) {
      const body = this.table.tBodies[0];
      for (const row of body.querySelectorAll(".fresh")) row.classList.remove("fresh");
      body.prepend(...added);
      for (let over = body.childElementCount - TAIL_ROWS; over > 0; over -= 1) body.lastElementChild.remove();
    } else {
      if (!added.length) added.push(el("tr", {}, el("td", { class: "empty", colspan: 2 + (fields?.length ?? 1), text: this.idle })));
      this.table.replaceChildren(el("thead", {}, rowHead(fields, this.columns)), el("tbody", {}, ...added));
    }
    this.drawn = newest.length ? { rows: this.rows, greeting: this.greeting } : null;
    this.drawnSeen = this.seen;
    if (newest.length) this.onRow(this.name, newest[0]);
  }

  drawRow(text, fields, fresh) {
    let frame;
    try { frame = parseRow(text); } catch { frame = [null, null, text]; }
    return el("tr", { class: fresh ? "fresh" : null }, ...rowCells(frame, fields, this.columns));
  }
}

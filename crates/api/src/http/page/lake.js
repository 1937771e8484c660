// Storage panel (seal and publish progress of each durable stream) and retention form.

const RETENTION_POLL_MS = 10000, PUBLISH_LAG_WARNING_S = 80;
const UNIT_SECONDS = { s: 1, m: 60, h: 3600, d: 86400 };
const MAX_RETENTION_S = 3155760000;

/** Shows an offset in `cell`, with its distance from `end` if it lags. */
function fillOffsetLag(cell, end, offset) {
  if (offset === null || offset === undefined) { setText(cell, "–"); return; }
  setText(cell, end > offset ? `${formatCount(offset)} (${formatCount(end - offset)} behind)` : formatCount(offset));
}

function storageGrid(selectStream) {
  return new KeyedTable(byId("lake-table"), [
    { title: "Stream", make: (name) => el("button", { type: "button", class: "name", title: `Show ${displayName(name)} below`, text: displayName(name), click: () => selectStream(name, true) }) },
    { title: "Next offset", number: true, text: (item) => formatCount(item.end_offset) },
    { title: "Sealed to", hint: "Rows below this offset are in Parquet files", number: true, fill: (cell, item) => fillOffsetLag(cell, item.rows_end, item.sealed_end) },
    { title: "Published to", hint: "Rows below this offset are in the Iceberg table", number: true, fill: (cell, item) => fillOffsetLag(cell, item.rows_end, item.published_end) },
    { title: "Journal from", hint: "Rows below this offset were evicted from the journal", number: true, text: (item) => formatCount(item.evicted_end) },
    { title: "Oldest unpublished", hint: "Age of the oldest row not yet in the Iceberg table", number: true, fill: (cell, item) => {
      const lagSeconds = item.published_end === null ? null : item.rows_end > item.published_end ? Math.max(1, item.unpublished_s) : 0;
      setText(cell, lagSeconds === null ? "–" : lagSeconds === 0 ? "none" : formatDuration(lagSeconds));
      cell.classList.toggle("warning", lagSeconds > PUBLISH_LAG_WARNING_S);
    } },
    { title: "Files", number: true, text: (item) => formatCount(item.files) },
    { title: "Size", number: true, text: (item) => formatBytes(item.file_bytes) },
    { title: "Maintenance", fill: (cell, item) => {
      const error = item.table_error;
      setText(cell, error ? `${error} (${formatAge(item.table_error_age_s)})` : "ok");
      cell.classList.toggle("warning", Boolean(error));
      cell.classList.add("wrap");
    } },
  ], "No durable streams.");
}

/** Parses a duration such as "30d" into seconds. Returns null for "forever" or "none"; throws on invalid input. */
function parseDuration(text) {
  const found = /^(\d{1,10})\s*([smhd])$/.exec(text.trim());
  if (["for ever", "forever", "none"].includes(text.trim())) return null;
  if (!found) throw new Error("expected a number with unit s, m, h or d (such as 30d), or “forever”");
  const seconds = Number(found[1]) * UNIT_SECONDS[found[2]];
  if (seconds < 1 || seconds > MAX_RETENTION_S) throw new Error("must be between 1s and 100 years");
  return seconds;
}

/** Formats seconds in the largest unit that divides them; the inverse of `parseDuration`. */
function durationInputText(seconds) {
  if (seconds === null) return "forever";
  const unit = ["d", "h", "m"].find((name) => seconds % UNIT_SECONDS[name] === 0) ?? "s";
  return `${seconds / UNIT_SECONDS[unit]}${unit}`;
}

class RetentionForm {
  constructor() {
    Object.assign(this, { name: null, retention: null, edited: false });
    byId("retain-form").addEventListener("submit", (event) => { event.preventDefault(); this.submit(); });
    byId("retain-duration").addEventListener("input", () => { this.edited = true; this.validate(); });
    setInterval(() => document.hidden || session.locked || this.refresh(), RETENTION_POLL_MS);
  }

  show(name, durable) {
    if (name === this.name) return;
    Object.assign(this, { name, durable, retention: null, edited: false });
    setText(byId("retain-stream"), displayName(name));
    byId("retain-duration").value = "";
    this.showDetails([]);
    this.setStatus("");
    this.refresh();
  }

  reload(durable = this.durable) {
    const { name } = this;
    this.name = null;
    if (name !== null) this.show(name, durable);
  }

  async refresh() {
    const name = this.name;
    if (name === null) return;
    if (!this.durable || name === "") { this.showDetails([["Retention", this.durable ? "unavailable for the unnamed stream" : "none (the stream is not durable)"]]); this.validate(); return; }
    const denial = session.denialReason("data.read", name);
    if (denial) { this.showDetails([["Retention", `viewing ${denial}`]]); this.validate(); return; }
    const response = await session.request("GET", `${streamApiPath(name)}/retention`);
    if (name !== this.name) return;
    if (response.status === 200) this.showRetention(response.body);
    else this.showDetails([["Retention", batchErrorText(response)]]);
    this.validate();
  }

  showRetention(retention) {
    this.retention = retention;
    const due = retention.pendingSince === null ? null : Date.parse(retention.pendingSince) + 3600e3;
    this.showDetails([
      ["Retention", retention.maxAgeS === null ? "forever" : formatDuration(retention.maxAgeS)],
      ["Earliest offset", formatCount(retention.firstOffset)],
      ["Pending deletion", due === null ? "none" : `files below offset ${formatCount(retention.pendingFloor)}, after ${formatTime(due)}`],
    ]);
    if (!this.edited) byId("retain-duration").value = durationInputText(retention.maxAgeS);
  }

  showDetails(list) {
    byId("retain-details").replaceChildren(...list.map(([term, text]) => el("div", {}, el("dt", { text: term }), el("dd", { text }))));
  }

  /** Validates the form. Returns seconds, null for unlimited retention, or undefined if it cannot be submitted. */
  validate() {
    const field = byId("retain-duration"), button = byId("retain-button");
    const denial = this.name === null ? "" : session.adminDenialReason(this.name);
    button.disabled = true;
    field.disabled = denial !== "" || this.retention === null;
    field.removeAttribute("aria-invalid");
    if (denial) { this.setStatus(`Changing retention ${denial}.`); return undefined; }
    if (this.retention === null) return undefined;
    try {
      const seconds = parseDuration(field.value);
      button.disabled = seconds === this.retention.maxAgeS;
      if (this.edited) this.setStatus("");
      return seconds;
    } catch (error) {
      field.setAttribute("aria-invalid", "true");
      this.setStatus(`Invalid retention: ${error.message}.`, "bad");
      return undefined;
    }
  }

  async submit() {
    const [name, seconds] = [this.name, this.validate()];
    if (seconds === undefined) return;
    const warning = `Rows of ${displayName(name)} older than ${seconds === null ? "" : formatDuration(seconds)} will expire within seconds, and their files will be deleted an hour later. Continue?`;
    if (seconds !== null && !confirm(warning)) return;
    byId("retain-button").disabled = true;
    const headers = { "Content-Type": "application/json" };
    const response = await session.request("PUT", `${streamApiPath(name)}/retention`, { headers, body: JSON.stringify({ maxAgeS: seconds }) });
    if (name !== this.name) return;
    if (response.status !== 200) { this.validate(); this.setStatus(`Update failed: ${batchErrorText(response)}`, "bad"); return; }
    this.edited = false;
    this.showRetention(response.body);
    this.validate();
    this.setStatus(seconds === null ? "Retention set to forever." : `Retention set to ${formatDuration(seconds)}.`, "good");
  }

  setStatus(text, tone) {
    const status = byId("retain-status");
    setText(status, text);
    status.toggleAttribute("data-tone", false);
    if (tone) status.setAttribute("data-tone", tone);
  }
}

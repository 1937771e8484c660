// Views, the streams that a query maintains: the page that creates one, and the panel that shows and manages one.

/**
 * The member `view` of a stream in the admin API.
 * @typedef {object} ViewReport
 * @property {string} sql
 * @property {string} kind
 * @property {string[]} sources
 * @property {number | null} lateness_us
 * @property {number | null} since_us
 * @property {string} state
 * @property {string | null} error
 * @property {number[]} positions
 * @property {number} lag_rows
 * @property {number} late_rows
 * @property {number} ignored_rows
 * @property {number} state_bytes
 */

/**
 * The shared parts of the console that this file uses.
 * @typedef {object} ViewDependencies
 * @property {{adminDenialReason(action: string, name?: string): string}} session
 * @property {(operation: string, body: object) => Promise<{result?: any, error?: string}>} runAdmin
 * @property {{open(action: {title: string, text: string[], button: string, danger: boolean, run: () => Promise<string | undefined>}): void}} confirmDialog
 * @property {(id: string) => HTMLElement} byId
 * @property {(node: HTMLElement, text: string) => void} setText
 * @property {(node: HTMLElement, text: string, tone?: string) => void} setStatus
 * @property {(node: HTMLElement, text: string, tone?: string) => void} setNotice
 * @property {(list: HTMLElement, entries: [term: string, text: string, tone?: string][]) => void} setDetails
 * @property {(text: string) => void} showToast
 * @property {(name: string) => string} streamHref
 * @property {(name: string) => HTMLElement} streamLink
 * @property {(value: number, noun: string) => string} pluralize
 * @property {(bytes: number) => string} formatBytes
 * @property {(milliseconds: number) => string} formatInstant
 * @property {(input: string) => string | null} timeParameter
 */

const VIEW_STATE_TONES = new Map([["running", "good"], ["paused", "warn"], ["stopped", "warn"], ["failed", "bad"]]);
const VIEW_KIND_NAMES = new Map([
  ["rows", "row by row"], ["running", "running aggregates"], ["join", "as-of join"], ["windows", "time windows"], ["aggregates", "aggregates by key"],
]);
const LATENESS_UNITS_US = new Map([["d", 86400e6], ["h", 3600e6], ["m", 60e6], ["s", 1e6], ["ms", 1e3], ["us", 1]]);

/**
 * Parses a duration such as "500ms" to microseconds. Returns NaN if it is invalid.
 * @param {string} text
 */
function parseLateness(text) {
  if (text === "0") return 0;
  const [, number, unit = ""] = /^(\d+(?:\.\d+)?)\s*([a-z]+)$/.exec(text) ?? [];
  return Math.round(Number(number) * (LATENESS_UNITS_US.get(unit) ?? NaN));
}

/** @param {number} micros */
function formatLateness(micros) {
  const [unit, size] = [...LATENESS_UNITS_US].find(([, each]) => micros >= each && micros % each === 0) ?? ["s", 1e6];
  return `${micros / size}${unit}`;
}

/**
 * Converts the member `view` of a stream in the batch API.
 * @param {any} view
 * @returns {ViewReport | undefined}
 */
export function viewFromBatchApi(view) {
  if (!view) return undefined;
  const { sql, kind, sources, state, error, positions } = view;
  return {
    sql, kind, sources, state, error, positions,
    lateness_us: view.latenessS === null ? null : Math.round(view.latenessS * 1e6),
    since_us: view.since === null ? null : Date.parse(view.since) * 1000,
    lag_rows: view.lagRows, late_rows: view.lateRows, ignored_rows: view.ignoredRows, state_bytes: view.stateBytes,
  };
}

/**
 * Returns the text and the tone of the tag that marks a view. It names the state only if the view has stopped.
 * @param {ViewReport | undefined} view
 * @returns {[text: string, tone?: string]}
 */
export function viewTag(view) {
  if (!view) return [""];
  return ["paused", "failed"].includes(view.state) ? [`${view.state} view`, VIEW_STATE_TONES.get(view.state)] : ["view"];
}

/**
 * Returns the names of the views that read a stream, directly or through other views.
 * @param {string} source
 * @param {{name: string, view?: ViewReport}[]} streams
 */
export function dependentViews(source, streams) {
  const found = new Set([source]);
  // The iteration also visits the names that it adds.
  for (const read of found) {
    for (const { name, view } of streams) if (view?.sources.includes(read)) found.add(name);
  }
  return [...found].slice(1);
}

export class CreateViewPage {
  section = "streams";
  #isRunning = false;
  #error = "";

  /** @param {ViewDependencies} ui */
  constructor(ui) {
    this.ui = ui;
    this.node = ui.byId("view-create-view");
    this.form = /** @type {HTMLFormElement} */ (ui.byId("new-view-form"));
    this.button = /** @type {HTMLButtonElement} */ (ui.byId("new-view-button"));
    const field = (/** @type {string} */ name) => /** @type {HTMLInputElement} */ (ui.byId(`new-view-${name}`));
    this.fields = { name: field("name"), sql: field("sql"), lateness: field("lateness"), since: field("since") };
    this.form.addEventListener("input", () => {
      this.#error = "";
      this.#validate();
    });
    this.form.addEventListener("submit", (event) => {
      event.preventDefault();
      this.#submit();
    });
  }

  /**
   * `q` in the address is the query of the new view.
   * @param {{query: URLSearchParams}} route
   */
  enter({ query }) {
    this.fields.sql.value = query.get("q") ?? this.fields.sql.value;
    this.#error = "";
    this.#validate();
  }

  /** Shows the first problem of the form. Returns the `create` request, or null if the form cannot be submitted. */
  #validate() {
    const [stream, sql, lateness, since] = Object.values(this.fields).map((field) => field.value.trim());
    const view = { sql, lateness_us: lateness ? parseLateness(lateness) : undefined, since: since ? this.ui.timeParameter(since) : undefined };
    const denial = this.ui.session.adminDenialReason("control.mutate", stream || undefined);
    this.fields.lateness.ariaInvalid = Number.isNaN(view.lateness_us) ? "true" : null;
    this.fields.since.ariaInvalid = view.since === null ? "true" : null;
    const problem = (denial && `Creating a view ${denial}.`)
      || (this.fields.lateness.ariaInvalid ? "The lateness must be a duration such as 500ms, 5s or 1m." : "")
      || (this.fields.since.ariaInvalid ? "The start must be a time such as 2025-03-04 15:30, or a duration such as 1h." : "");
    const status = this.ui.byId("new-view-status");
    if (this.#isRunning) this.ui.setStatus(status, "Creating…");
    else this.ui.setStatus(status, this.#error || problem, "bad");
    this.button.disabled = this.#isRunning || !stream || !sql || problem !== "";
    return this.button.disabled ? null : { stream, view };
  }

  async #submit() {
    const request = this.#validate();
    if (!request) return;
    this.#isRunning = true;
    this.#validate();
    const { result, error } = await this.ui.runAdmin("create", request);
    this.#isRunning = false;
    this.#error = error ?? (result.created ? "" : `A view named ${request.stream} exists already. Nothing was changed.`);
    if (!this.#error) {
      this.ui.showToast([`Created ${request.stream}.`, ...result.warnings ?? []].join("\n"));
      this.form.reset();
      if (!this.node.hidden) location.replace(this.ui.streamHref(request.stream));
    }
    this.#validate();
  }
}

/** The definition and the progress of a view, on the details tab of its stream. */
export class ViewPanel {
  #name = "";
  /** @type {ViewReport | undefined} */
  #view;
  #isRunning = false;
  /** The error of the last action. */
  #error = "";

  /**
   * @param {ViewDependencies} ui
   * @param {() => void} onChanged Runs after an action.
   */
  constructor(ui, onChanged) {
    this.ui = ui;
    this.onChanged = onChanged;
    const button = (/** @type {string} */ name) => /** @type {HTMLButtonElement} */ (ui.byId(`definition-${name}`));
    this.buttons = { pause: button("pause"), resume: button("resume"), rebuild: button("rebuild") };
    this.buttons.pause.addEventListener("click", () => this.#change("pause", "Paused"));
    this.buttons.resume.addEventListener("click", () => this.#change("resume", "Resumed"));
    this.buttons.rebuild.addEventListener("click", () => this.#confirmRebuild());
  }

  /**
   * Shows the panel if the stream is a view, and hides it otherwise.
   * @param {{name: string, view?: ViewReport}} stream
   */
  show({ name, view }) {
    if (name !== this.#name) this.#error = "";
    this.#name = name;
    this.#view = view;
    this.#render();
  }

  #render() {
    const { byId, setText, setStatus, setNotice, streamLink } = this.ui;
    const view = this.#view;
    byId("definition").hidden = !view;
    if (!view) return;
    setText(byId("definition-sql"), view.sql);
    const sources = [...new Set(view.sources)];
    if (byId("definition-sources").textContent !== sources.join(", ")) {
      byId("definition-sources").replaceChildren(...sources.flatMap((source) => [", ", streamLink(source)]).slice(1));
    }
    const hasFailed = view.state === "failed";
    const error = view.error ?? (hasFailed ? "Showing the error requires data.read on the view's sources." : "");
    setNotice(byId("definition-error"), error, hasFailed ? "bad" : undefined);
    this.#renderProgress(view);

    const denial = this.ui.session.adminDenialReason("control.mutate", this.#name);
    setStatus(byId("definition-status"), this.#error || (denial && `Managing this view ${denial}.`), this.#error && "bad");
    const isBlocked = denial !== "" || this.#isRunning;
    this.buttons.pause.disabled = isBlocked || view.state === "paused";
    this.buttons.resume.disabled = isBlocked || !(hasFailed || view.state === "paused");
    this.buttons.rebuild.disabled = isBlocked;
  }

  /** @param {ViewReport} view */
  #renderProgress(view) {
    const { byId, setStatus, setDetails, pluralize, formatBytes, formatInstant } = this.ui;
    // Offsets start at 1.
    const processed = view.positions.reduce((sum, position) => sum + Math.max(0, position - 1), 0);
    const percent = Math.floor(100 * processed / Math.max(1, processed + view.lag_rows));
    const isBackfilling = view.state === "backfilling";
    setStatus(byId("definition-state"), isBackfilling ? `backfilling, ${percent}%` : view.state, VIEW_STATE_TONES.get(view.state));
    const bar = /** @type {HTMLProgressElement} */ (byId("definition-progress"));
    bar.hidden = !isBackfilling;
    bar.value = percent;

    const ignored = view.ignored_rows ? `, of which ${pluralize(view.ignored_rows, "row")} came too late to count` : "";
    setDetails(byId("definition-details"), [
      ["Kind", VIEW_KIND_NAMES.get(view.kind) ?? view.kind],
      ["Since", view.since_us === null ? "" : formatInstant(view.since_us / 1000)],
      ["Lateness", view.lateness_us === null ? "" : formatLateness(view.lateness_us)],
      ["Behind its sources", view.positions.length ? pluralize(view.lag_rows, "row") : "unknown"],
      ["Late rows", view.kind === "windows" ? pluralize(view.late_rows, "row") + ignored : "", ignored && "warn"],
      ["State size", formatBytes(view.state_bytes)],
    ]);
  }

  /**
   * @param {"pause" | "resume"} operation
   * @param {string} outcome
   */
  async #change(operation, outcome) {
    const name = this.#name;
    this.#isRunning = true;
    this.#render();
    const { error = "" } = await this.ui.runAdmin(operation, { stream: name });
    this.#isRunning = false;
    if (name === this.#name) this.#error = error;
    if (!error) this.ui.showToast(`${outcome} ${name}.`);
    this.#render();
    this.onChanged();
  }

  #confirmRebuild() {
    const name = this.#name;
    const text = ["Its rows are erased and computed again, and its subscribers receive the new rows.", "Results whose source rows have expired are lost."];
    this.ui.confirmDialog.open({ title: `Rebuild ${name}?`, text, button: "Rebuild", danger: true, run: async () => {
      const { error } = await this.ui.runAdmin("rebuild", { stream: name });
      if (error) return error;
      this.#error = "";
      this.ui.showToast(`Rebuilding ${name}.`);
      this.onChanged();
      return undefined;
    } });
  }
}

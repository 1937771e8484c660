// Control API panel: lists declared streams, changes their state, declares new ones and tracks the resulting operations.

const CONTROL_PATH = "/control/v1", OPERATION_POLL_MS = 250, LIST_POLL_MS = 2000, MAX_OPERATIONS = 20;
const MANAGED_NAME = /^[A-Za-z0-9][A-Za-z0-9_.-]{0,127}$/;

const ERROR_DESCRIPTIONS = {
  management_disabled: "there is no [registry] in the configuration",
  precondition_required: "the stream already exists",
  precondition_failed: "the stream was modified concurrently",
  transition_pending: "an operation is in progress or has failed; retry the same request, or stop the broker and run `undeclare` to abandon it",
  profile_revision_changed: "a stream's storage profile is missing from the configuration or has a different revision; see the broker's log output",
  forbidden: "permission denied",
  static_stream: "the stream is declared in the configuration file",
};

function newIdempotencyKey() {
  return [...crypto.getRandomValues(new Uint8Array(16))].map((byte) => byte.toString(16).padStart(2, "0")).join("");
}

/** Calls the control API. `body` is JSON text; `match` is the expected revision, or null to create. Resolves to {status, body}. */
async function callControl(method, path, body, match) {
  const headers = {};
  if (method !== "GET") {
    headers["Content-Type"] = "application/json";
    headers["Idempotency-Key"] = newIdempotencyKey();
    headers[match === null ? "If-None-Match" : "If-Match"] = match === null ? "*" : `"${match}"`;
  }
  return session.request(method, CONTROL_PATH + path, { headers, body });
}

function controlErrorText({ status, body }) {
  const code = body?.error?.code;
  if (status === 0) return "the broker is unreachable";
  return code ? `${status} ${code.replaceAll("_", " ")}${ERROR_DESCRIPTIONS[code] ? ` (${ERROR_DESCRIPTIONS[code]})` : ""}` : `HTTP ${status}`;
}

/** List of control operations, newest first. Each is polled until it finishes or becomes inaccessible. */
class OperationList {
  constructor(list, onFinished) {
    Object.assign(this, { list, onFinished });
  }

  /** Adds an entry for `response` and polls its operation. Resolves to true if an operation was started and succeeded. */
  async track(label, response) {
    const state = el("span", { class: "tag", text: "sent" });
    const line = el("li", {}, el("span", { text: label }), state);
    this.list.prepend(line);
    while (this.list.children.length > MAX_OPERATIONS) this.list.lastChild.remove();
    const setStatus = (text, tone) => {
      setText(state, text);
      line.setAttribute("data-tone", tone);
      setText(byId("announcer"), `${label}: ${text}`);
    };
    if (response.status !== 200 && response.status !== 202) { setStatus(controlErrorText(response), "bad"); return false; }
    if (response.status === 200) { setStatus("no change", "good"); return false; }
    for (;;) {
      const { status, body } = await callControl("GET", `/operations/${response.body.operation_id}`);
      if (status === 200 && body.status === "succeeded") { setStatus("done", "good"); this.onFinished(); return true; }
      if (status === 200 && body.status === "failed") { setStatus("failed; see the broker's log output", "bad"); this.onFinished(); return false; }
      // Permanent errors: stop polling.
      if (status === 403 || status === 404) { setStatus(`accepted, status unavailable: ${controlErrorText({ status, body })}`, "warn"); return false; }
      setStatus(status === 200 ? body.status : controlErrorText({ status, body }), "warn");
      await new Promise((done) => setTimeout(done, OPERATION_POLL_MS));
    }
  }
}

class ControlPanel {
  constructor() {
    this.operations = new OperationList(byId("operations"), () => this.refresh());
    this.grid = new KeyedTable(byId("control-table"), [
      { title: "Stream", text: (view) => view.name },
      { title: "State", fill: (cell, view) => {
        setText(cell, view.observed.error ? `${view.observed.state} (${view.observed.error.replaceAll("_", " ")})` : view.observed.state);
        cell.classList.toggle("warning", view.observed.state === "error");
      } },
      { title: "Desired state", text: (view) => view.desired },
      { title: "Columns", number: true, text: (view) => formatCount(Object.keys(view.definition.schema.properties ?? {}).length) },
      { title: "Storage", text: (view) => view.definition.storage_profile },
      { title: "Revision", number: true, text: (view) => formatCount(view.revision) },
      { title: "Actions", make: (name) => el("span", { class: "buttons" }, ...[["Serve", "serving"], ["Stop", "stopped"], ["Retire", "retired"]]
        .map(([text, desired]) => el("button", { type: "button", "aria-label": `${text} ${name}`, text, click: () => this.setDesiredState(name, desired) }))),
        fill: (cell, view) => this.updateButtons(cell, view) },
    ], "No declared streams. Use the form below to declare one.");
    Object.assign(this, { views: new Map(), generation: 0, displayedGeneration: 0 });
    byId("declare").addEventListener("submit", (event) => { event.preventDefault(); this.declare(); });
    for (const id of ["declare-name", "declare-schema"]) byId(id).addEventListener("input", () => this.validate());
    session.onChange(() => this.start());
  }

  async start() {
    clearInterval(this.polling);
    byId("control-body").hidden = true;
    const none = "Streams cannot be declared: there is no [registry] in the configuration.";
    if (byId("control").getAttribute("data-managed") !== "yes") { setText(byId("control-aside"), none); return; }
    const denial = session.denialReason("control.read", null);
    if (denial) { setText(byId("control-aside"), `Listing declared streams ${denial}.`); return; }
    const { status, body } = await callControl("GET", "");
    if (status !== 200) {
      setText(byId("control-aside"), controlErrorText({ status, body }));
      if (status === 0 || status === 503) setTimeout(() => this.start(), LIST_POLL_MS);
      return;
    }
    const profiles = Object.keys(body.storage_profiles);
    byId("declare-profile").replaceChildren(...profiles.map((name) => el("option", { value: name, text: name })));
    byId("control-body").hidden = false;
    this.validate();
    await this.refresh();
    clearInterval(this.polling);
    this.polling = setInterval(() => document.hidden || session.locked || this.refresh(), LIST_POLL_MS);
  }

  async refresh() {
    const views = [], generation = ++this.generation;
    for (let query = "?limit=200"; query; ) {
      const { status, body } = await callControl("GET", `/streams${query}`);
      // Discard this response only if a newer one is already displayed. On a slow link a newer request is always in flight.
      if (generation < this.displayedGeneration) return;
      // This error persists until the configuration changes, so display it. Other errors are left to the next poll.
      if (body?.error?.code === "profile_revision_changed") {
        this.displayedGeneration = generation;
        setText(byId("control-aside"), controlErrorText({ status, body }));
      }
      if (status !== 200) return;
      views.push(...body.streams);
      query = body.next_cursor ? `?limit=200&cursor=${encodeURIComponent(body.next_cursor)}` : "";
    }
    this.displayedGeneration = generation;
    this.views = new Map(views.map((view) => [view.name, view]));
    setText(byId("control-aside"), `${pluralize(views.length, "stream")} declared`);
    this.grid.update(views, (view) => view.name);
  }

  updateButtons(cell, view) {
    const [serve, stop, retire] = cell.querySelectorAll("button");
    const denial = session.denialReason("control.mutate", view.name);
    [serve, stop, retire].forEach((button) => (denial ? button.setAttribute("title", `This action ${denial}`) : button.removeAttribute("title")));
    if (denial) { [serve, stop, retire].forEach((button) => { button.disabled = true; }); return; }
    const busy = view.pending !== null && view.observed.state !== "error";
    serve.disabled = busy || view.desired === "retired" || view.observed.state === "serving";
    stop.disabled = busy || view.desired === "retired" || view.observed.state === "stopped";
    retire.disabled = busy || view.stream_id === null || view.observed.state === "retired";
  }

  async setDesiredState(name, state) {
    if (state === "retired" && !confirm(`Retire ${name}? It will permanently stop accepting rows.`)) return;
    const view = this.views.get(name);
    const verb = { serving: "Serve", stopped: "Stop", retired: "Retire" }[state];
    this.operations.track(`${verb} ${name}`, await callControl("PUT", `/streams/${encodeURIComponent(name)}/desired`, JSON.stringify({ state }), view.revision));
    this.refresh();
  }

  /** Validates the form and shows either the error or the resulting columns. Returns true if the form can be submitted. */
  validate() {
    const [name, editor] = [byId("declare-name"), byId("declare-schema")];
    const status = byId("declare-status");
    let schema = null, text = "", tone = "bad";
    const nameValid = MANAGED_NAME.test(name.value);
    try {
      schema = parseEditor(editor.value);
      const columns = columnsOf(schema);
      text = `${pluralize(columns.length, "column")}: ${columns.map(([column, kind]) => `${column} ${kind}`).join(", ")}`;
      tone = "good";
      editor.removeAttribute("aria-invalid");
    } catch (error) {
      text = error.message;
      schema = null;
      editor.setAttribute("aria-invalid", "true");
    }
    if (schema && !nameValid) {
      text = name.value ? "A name must start with a letter or digit and contain only letters, digits, “_”, “.” and “-”" : "Enter a stream name";
      tone = name.value ? "bad" : "warn";
    }
    const denial = nameValid ? session.denialReason("control.mutate", name.value) : "";
    if (schema && denial) { text = `Declaring this stream ${denial}`; tone = "bad"; }
    name.toggleAttribute("aria-invalid", false);
    if (name.value && !nameValid) name.setAttribute("aria-invalid", "true");
    setText(status, text);
    status.setAttribute("data-tone", tone);
    byId("declare-button").disabled = !schema || !nameValid || denial !== "";
    return !byId("declare-button").disabled;
  }

  async declare() {
    if (!this.validate()) return;
    const name = byId("declare-name").value, path = `/streams/${encodeURIComponent(name)}`;
    const options = JSON.stringify({
      storage_profile: byId("declare-profile").value, initialization: "create_if_absent", exactly_once: byId("declare-once").checked,
    });
    // Send the schema text verbatim: a JavaScript object would reorder numeric keys and drop duplicate ones.
    const declaration = `{"schema":${byId("declare-schema").value},${options.slice(1)}`;
    const response = await callControl("PUT", path, declaration, null);
    const declared = this.operations.track(`Declare ${name}`, response);
    this.refresh();
    if (byId("declare-serve").checked && await declared) {
      this.operations.track(`Serve ${name}`, await callControl("PUT", `${path}/desired`, JSON.stringify({ state: "serving" }), response.body.revision));
    }
  }
}

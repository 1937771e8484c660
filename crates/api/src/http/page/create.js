// The page that creates a stream through the admin API, or declares one through the control API.

const MANAGED_NAME = /^[A-Za-z0-9][A-Za-z0-9_.-]{0,127}$/;
/** The broker infers a schema from at most this much of a file. */
const SAMPLE_SCHEMA_PATH = "/console/schema", MAX_SAMPLE_BYTES = 256 << 10;
/** The editor has a row of fields for each column, which would make a wider schema slow to type in. */
const MAX_EDITED_COLUMNS = 500;

/** Reads the first whole records of a CSV or NDJSON file, which may be compressed with gzip. Resolves to {bytes, isWhole}. */
async function readSample(file) {
  const [first, second] = new Uint8Array(await file.slice(0, 2).arrayBuffer());
  const stream = first === 0x1f && second === 0x8b ? file.stream().pipeThrough(new DecompressionStream("gzip")) : file.stream();
  const reader = stream.getReader(), chunks = [];
  for (let size = 0; size <= MAX_SAMPLE_BYTES; size += chunks.at(-1).length) {
    const { done, value } = await reader.read();
    if (done) return { bytes: new Blob(chunks), isWhole: true };
    chunks.push(value);
  }
  reader.cancel();
  const bytes = new Uint8Array(await new Blob(chunks).slice(0, MAX_SAMPLE_BYTES).arrayBuffer());
  // In CSV, a line break between quotes does not end a record.
  const isJson = new TextDecoder().decode(bytes.subarray(0, 512)).trimStart().startsWith("{");
  let end = bytes.length, isQuoted = false;
  bytes.forEach((byte, index) => {
    if (byte === 0x22 && !isJson) isQuoted = !isQuoted;
    else if (byte === 0x0a && !isQuoted) end = index + 1;
  });
  return { bytes: bytes.subarray(0, end), isWhole: false };
}

class CreatePage {
  constructor() {
    Object.assign(this, { node: byId("view-create"), section: "streams", text: byId("create-schema"), running: false, error: "", sampleCount: 0 });
    this.directory = new StreamDirectory(() => this.validate());
    this.editor = new ColumnEditor(byId("create-columns"), () => this.onColumnsEdited());
    onSubmit(byId("create-form"), () => this.submit());
    byId("create-form").addEventListener("input", ({ target }) => {
      this.error = "";
      if (target === this.text) this.showColumns();
      this.validate();
    });
    byId("create-sample-button").addEventListener("click", () => byId("create-sample").click());
    byId("create-sample").addEventListener("change", ({ target }) => target.files.length && this.loadSample(target.files[0]));
    this.showColumns();
  }

  async enter() {
    this.validate();
    this.directory.poller.start();
    const canDeclare = byId("content").dataset.managed === "yes" && !session.adminDenialReason("control.read", null);
    const { status, body } = canDeclare ? await session.request("GET", CONTROL_PATH) : {};
    byId("create-declare-choice").hidden = status !== 200;
    if (status !== 200) return;
    byId("create-profile").replaceChildren(...Object.keys(body.storage_profiles).map((name) => el("option", { value: name, text: name })));
  }

  leave() {
    this.directory.poller.stop();
    this.directory.listed = null;
    this.error = "";
  }

  get declares() { return byId("create-declare").checked && !byId("create-declare-choice").hidden; }

  /** Fills the column editor from the JSON Schema. It is disabled while it cannot show that text, so as not to overwrite it. */
  showColumns() {
    try { this.schema = parseOrdered(this.text.value.trim() || '{"type":"object","properties":{}}'); } catch { this.schema = null; }
    const properties = isObject(this.schema?.properties) ? Object.entries(this.schema.properties) : null;
    const canShow = properties !== null && properties.length <= MAX_EDITED_COLUMNS && properties.every(([, spec]) => isObject(spec));
    byId("create-columns").disabled = !canShow;
    const required = [this.schema?.required ?? []].flat();
    this.editor.show(canShow ? properties.map(([key, spec]) => ({ name: plainKey(key), spec, isRequired: required.includes(plainKey(key)) })) : []);
  }

  onColumnsEdited() {
    const columns = this.editor.read(), named = columns.filter(({ name }) => name);
    const properties = Object.fromEntries(named.map(({ name, spec }) => [orderedKey(name), spec]));
    const required = named.filter(({ isRequired }) => isRequired).map(({ name }) => name);
    this.text.value = named.length ? formatSchema({ ...this.schema, properties, required }) : "";
    this.error = "";
    this.validate();
  }

  /** Replaces the columns with those that the broker infers from the start of a file. */
  async loadSample(file) {
    const status = byId("create-sample-status"), count = ++this.sampleCount;
    setStatus(status, `Reading ${file.name}…`);
    const sample = await readSample(file).catch(() => null);
    // Without this, choosing the same file again would not be a change.
    byId("create-sample").value = "";
    const response = sample && await session.request("POST", `${SAMPLE_SCHEMA_PATH}?name=${encodeURIComponent(file.name)}`, { body: sample.bytes });
    if (count !== this.sampleCount) return;
    if (response?.status !== 200) {
      const advice = response && response.status !== 422 ? "" : "\nFor Parquet, Arrow and other formats, run: streamcast-uring create NAME --from FILE";
      setStatus(status, `${response ? errorText(response) : `cannot read ${file.name}`}${advice}`, "bad");
      return;
    }
    const { schema, warnings } = parseOrdered(response.text), stem = file.name.split(".")[0].replace(/[^\w-]+/g, "-");
    this.text.value = formatSchema(schema);
    if (!byId("create-name").value && MANAGED_NAME.test(stem)) byId("create-name").value = stem;
    const source = sample.isWhole ? file.name : `the first ${formatLimit(MAX_SAMPLE_BYTES, UNIT_BYTES)} of ${file.name}`;
    const summary = `These columns fit ${source}. To load its rows too, run “streamcast-uring ingest” afterwards.`;
    setStatus(status, [summary, ...warnings].join("\n"), warnings.length ? "warn" : "good");
    this.error = "";
    this.showColumns();
    this.validate();
  }

  /** Shows the first problem of the form, or else the resulting columns. Returns true if the form can be submitted. */
  validate() {
    const name = byId("create-name").value;
    byId("create-declaration").hidden = !this.declares;
    let summary = "Rows may be any JSON object.", schemaProblem = "";
    try {
      if (this.text.value.trim()) {
        const columns = editorColumns(this.text.value);
        summary = columns === null ? "The broker checks this schema when it creates the stream."
          : `${pluralize(columns.length, "column")}: ${columns.map((column) => `${column.name} ${shortType(column)}`).join(", ")}`;
      } else if (this.declares) schemaProblem = "A declared stream needs at least one column.";
    } catch (error) { schemaProblem = error.message; }
    const exists = !this.running && this.directory.listed?.some((stream) => stream.name === name);
    const nameProblem = !name ? "" : exists ? `A stream named ${name} exists already. Choose another name, or change that stream in its settings.`
      : MANAGED_NAME.test(name) ? "" : "A name must start with a letter or digit and contain only letters, digits, “_”, “.” and “-”";
    const denial = session.adminDenialReason("control.mutate", name || undefined), columnProblem = this.editor.check();
    const problem = (denial && `Creating a stream ${denial}.`) || nameProblem || columnProblem || schemaProblem;
    setInvalid(this.text, schemaProblem !== "");
    setInvalid(byId("create-name"), nameProblem !== "");
    setText(byId("create-name-status"), nameProblem);
    setStatus(byId("create-status"), this.running ? "Creating…" : this.error || problem || summary, !this.running && (this.error || problem) && "bad");
    byId("create-sample-button").disabled = session.adminDenialReason("control.mutate") !== "";
    byId("create-button").disabled = this.running || !name || problem !== "";
    return !byId("create-button").disabled;
  }

  async submit() {
    if (!this.validate()) return;
    const name = byId("create-name").value, schema = this.text.value.trim() || "null", { declares } = this;
    const options = { sort_by: splitColumns(byId("create-sort").value), exactly_once: byId("create-once").checked };
    const key = splitColumns(byId("create-key").value);
    if (key.length) options.key = key;
    const time = byId("create-time").value.trim(), unique = splitColumns(byId("create-unique").value);
    if (time) options.time = time;
    if (unique.length) options.unique = unique;
    this.running = true;
    this.validate();
    // The list may be seconds old.
    const { streams = [] } = await this.directory.fetch();
    const { result, error } = streams.some((stream) => stream.name === name) ? { result: { created: false } }
      : await (declares ? this.declare(name, schema, options) : runAdmin("create", withSchema({ stream: name, ...options }, schema)));
    Object.assign(this, { running: false, error: error ?? (result?.created === false ? `A stream named ${name} exists already. Nothing was changed.` : "") });
    if (this.error) { this.validate(); return; }
    showToast(withWarnings(`Created ${name}.`, result ?? {}));
    byId("create-form").reset();
    setStatus(byId("create-sample-status"), "");
    this.showColumns();
    this.validate();
    if (!this.node.hidden) location.replace(streamHref(name));
  }

  async declare(name, schema, options) {
    const members = { ...options, storage_profile: byId("create-profile").value, initialization: "create_if_absent" };
    const serve = byId("create-serve").checked;
    const declared = await runControl(declarationPath(name), withSchema(members, schema), null);
    return declared.error || !serve ? declared : setDesiredState(name, "serving", declared.revision);
  }
}

// The forms of a stream's settings tab. `reset` empties a form for another stream, and `show` receives each new description of the
// stream. A form calls `onChanged` after its action.

const UNIT_SECONDS = { d: 86400, h: 3600, m: 60, s: 1 }, MAX_RETENTION_S = 3155760000, MAX_UNIQUE_WINDOW_S = 366 * 86400;
const UNIT_BYTES = { TiB: 2 ** 40, TB: 1e12, GiB: 2 ** 30, GB: 1e9, MiB: 2 ** 20, MB: 1e6, KiB: 2 ** 10, kB: 1e3, B: 1 }, MAX_RETENTION_BYTES = 2 ** 50;

/** Parses a number with one of `units`, such as "30d". Returns null for no limit, and NaN unless the value is from 1 to `max`. */
function parseLimit(text, units, max) {
  if (["", "none", "forever"].includes(text.trim())) return null;
  const [, number, unit] = /^(\d+(?:\.\d+)?)\s*([a-z]+)$/i.exec(text.trim()) ?? [];
  // Sizes ignore case. Durations do not, because "1M" may be meant as a month.
  const matches = (name) => (units === UNIT_BYTES ? name.toLowerCase() === unit?.toLowerCase() : name === unit);
  const value = Math.round(number * units[Object.keys(units).find(matches)]);
  return value >= 1 && value <= max ? value : NaN;
}

/** Formats a limit in the largest unit that divides it; the inverse of `parseLimit`. */
function formatLimit(value, units) {
  if (value === null) return "";
  const unit = Object.keys(units).find((name) => value % units[name] === 0) ?? Object.keys(units).at(-1);
  return `${value / units[unit]}${unit}`;
}

function describeRetention(maxAgeUs, maxBytes) {
  const limits = [maxAgeUs && formatDuration(maxAgeUs / 1e6), maxBytes && `at most ${formatLimit(maxBytes, UNIT_BYTES)}`];
  return limits.filter(Boolean).join(", ") || "forever";
}

/** A longer retention does not bring back the rows that have expired already. */
const pendingDeletionText = (floor) => (floor ? `Rows below offset ${formatCount(floor)} have expired already, and will still be deleted.` : "");

/** Describes a retention in sentences. `verb` is "are" or "will be". */
function retentionSentences(verb, maxAgeUs, maxBytes, pendingFloor) {
  const rows = pendingFloor ? `Rows from offset ${formatCount(pendingFloor)}` : "Rows";
  return `${pendingDeletionText(pendingFloor)} ${rows} ${verb} kept: ${describeRetention(maxAgeUs, maxBytes)}.`.trim();
}

/** Explains why an action on the stored rows of a stream is unavailable, or returns "". */
function unavailableReason(activity, action, info) {
  const denial = session.adminDenialReason(action, info.name);
  if (denial) return `${activity} ${denial}.`;
  if (info.state === "live_only") return `${activity} requires a durable stream. This one stores no rows.`;
  if (info.state === "failed") return `${activity} requires a stream that is in service.`;
  return info.stream_id === null ? `${activity} requires a stream that has been served once.` : "";
}

function setFormEnabled(form, enabled) {
  for (const field of form.elements) field.disabled = !enabled;
}

const withWarnings = (text, { warnings = [] }) => [text, ...warnings].join("\n");

/** Serves, stops and retires a stream that is declared through the control API. */
class ServingForm {
  constructor(onChanged) {
    Object.assign(this, { onChanged, view: null, running: false });
    byId("serving-serve").addEventListener("click", () => this.request("serving"));
    byId("serving-stop").addEventListener("click", () => this.confirm("stopped", "Stop", "Its clients are disconnected until it is served again."));
    byId("serving-retire").addEventListener("click", () => this.confirm("retired", "Retire", "It stops accepting rows. Its rows stay readable."));
  }

  reset() {
    Object.assign(this, { view: null, error: "" });
    byId("serving").hidden = true;
    this.render();
  }

  async show(info, isCurrent) {
    byId("serving").hidden = info.declared_in !== "control_api";
    if (byId("serving").hidden) return;
    const response = await session.request("GET", declarationPath(info.name));
    if (!isCurrent()) return;
    this.view = response.status === 200 ? response.body : null;
    this.render(this.view ? "" : errorText(response));
  }

  render(loadError) {
    const { name, desired, observed = {}, pending, stream_id, definition, revision } = this.view ?? {};
    setDetails(byId("serving-details"), [
      ["State", observed.error ? `${observed.state} (${stateText(observed.error)})` : observed.state, observed.error && "warn"],
      ["Desired state", desired], ["Storage profile", definition?.storage_profile], ["Revision", revision && formatCount(revision)],
    ]);
    const denial = this.view && session.adminDenialReason("control.mutate", name), error = loadError || this.error;
    setStatus(byId("serving-status"), error || (denial ? `Changing the state ${denial}.` : ""), error && "bad");
    const isBlocked = !this.view || Boolean(denial) || this.running || (pending !== null && observed.state !== "error");
    byId("serving-serve").disabled = isBlocked || desired === "retired" || observed.state === "serving";
    byId("serving-stop").disabled = isBlocked || desired === "retired" || observed.state === "stopped";
    byId("serving-retire").disabled = isBlocked || stream_id === null || observed.state === "retired";
  }

  confirm(state, verb, consequence) {
    const { view } = this;
    confirmDialog.open({ title: `${verb} ${view.name}?`, text: [consequence], button: verb, danger: true, run: () => this.request(state, view) });
  }

  async request(state, { name, revision } = this.view) {
    Object.assign(this, { running: true, error: "" });
    this.render();
    const { error = "" } = await setDesiredState(name, state, revision);
    Object.assign(this, { running: false, error: this.view?.name === name ? error : "" });
    if (!error) showToast(`${name} is ${state}.`);
    this.onChanged();
    return error;
  }
}

/** Changes the key, the event-time column and the unique columns. */
class RolesForm {
  constructor(onChanged) {
    Object.assign(this, { onChanged, form: byId("roles-form") });
    onSubmit(this.form, () => this.submit());
    this.form.addEventListener("input", () => { this.edited = true; this.validate(); });
  }

  reset() {
    this.edited = false;
    this.form.reset();
    setFormEnabled(this.form, false);
    setStatus(byId("roles-status"), "");
  }

  show(info) {
    this.name = info.name;
    const unknown = info.unique === undefined && (info.detailsError ?? "The current settings are unavailable.");
    const reason = unavailableReason("Changing these columns", "control.mutate", info) || unknown;
    if (!this.edited) {
      const window = formatLimit(info.unique_window_us ? info.unique_window_us / 1e6 : null, UNIT_SECONDS);
      this.shown = { key: (info.key ?? []).join(", "), time: info.time ?? "", unique: (info.unique ?? []).join(", "), window };
      for (const [name, text] of Object.entries(this.shown)) if (byId(`roles-${name}`).value !== text) byId(`roles-${name}`).value = text;
      setStatus(byId("roles-status"), "");
    }
    setFormEnabled(this.form, !reason);
    if (reason) setStatus(byId("roles-status"), reason, "warn");
    else byId("roles-button").disabled = this.changes() === null;
  }

  /** Returns the settings that the user changed as members of an `alter` request, or null if there are none or the window is invalid. */
  changes() {
    const text = (name) => byId(`roles-${name}`).value.trim(), isChanged = (name) => text(name) !== this.shown[name];
    const seconds = isChanged("window") && text("unique") ? parseLimit(text("window") || "10m", UNIT_SECONDS, MAX_UNIQUE_WINDOW_S) ?? NaN : null;
    setInvalid(byId("roles-window"), Number.isNaN(seconds));
    const changes = {
      ...(isChanged("key") && { key: splitColumns(text("key")) }),
      ...(isChanged("time") && { time: text("time") || null }),
      ...(isChanged("unique") && { unique: splitColumns(text("unique")) }),
      ...(seconds && { unique_window_us: seconds * 1e6 }),
    };
    return Number.isNaN(seconds) || Object.keys(changes).length === 0 ? null : changes;
  }

  validate() {
    byId("roles-button").disabled = this.changes() === null;
    const isInvalid = byId("roles-window").getAttribute("aria-invalid") === "true";
    setStatus(byId("roles-status"), isInvalid ? "The window must be from 1s to 366d, with the unit s, m, h or d." : "", "bad");
  }

  async submit() {
    const changes = this.changes(), { name } = this;
    if (!changes) return;
    const { error } = await runAdmin("alter", { stream: name, ...changes });
    if (this.name !== name) return;
    if (error) { setStatus(byId("roles-status"), error, "bad"); return; }
    showToast(`Changed the columns of ${displayName(name)}.`);
    this.edited = false;
    this.onChanged();
  }
}

class RetentionForm {
  constructor(onChanged) {
    Object.assign(this, { onChanged, form: byId("retain-form"), age: byId("retain-age"), size: byId("retain-size") });
    onSubmit(this.form, () => this.submit());
    this.form.addEventListener("input", () => { this.edited = true; this.validate(); });
  }

  reset() {
    Object.assign(this, { edited: false, shown: null });
    this.form.reset();
    setFormEnabled(this.form, false);
    setStatus(byId("retain-status"), "");
  }

  show(info) {
    this.info = info;
    const unknown = info.retention_us === undefined && (info.detailsError ?? "The current retention is unavailable.");
    const reason = unavailableReason("Changing retention", "control.mutate", info) || unknown;
    if (!this.edited) {
      this.shown = { age: formatLimit(info.retention_us ? info.retention_us / 1e6 : null, UNIT_SECONDS), size: formatLimit(info.retention_bytes ?? null, UNIT_BYTES) };
      for (const key of ["age", "size"]) if (this[key].value !== this.shown[key]) this[key].value = this.shown[key];
      byId("retain-event").checked = Boolean(info.age_by_event_time);
    }
    byId("retain-event-choice").hidden = !info.time;
    setFormEnabled(this.form, !reason);
    if (reason) setStatus(byId("retain-status"), reason, "warn");
    else this.validate();
  }

  /** Returns the limits that the user changed as members of a `retain` request, or null if there are none or one is invalid. */
  validate() {
    const seconds = parseLimit(this.age.value, UNIT_SECONDS, MAX_RETENTION_S), bytes = parseLimit(this.size.value, UNIT_BYTES, MAX_RETENTION_BYTES);
    setInvalid(this.age, Number.isNaN(seconds));
    setInvalid(this.size, Number.isNaN(bytes));
    const problem = Number.isNaN(seconds) ? "The age must be from 1s to 100 years, with the unit s, m, h or d."
      : Number.isNaN(bytes) ? "The size must be from 1B to 1024TiB, with a unit such as MB, GB or GiB." : "";
    const { retention_us, retention_bytes, pending_floor } = this.info;
    setStatus(byId("retain-status"), problem || retentionSentences("are", retention_us, retention_bytes, pending_floor), problem ? "bad" : pending_floor && "warn");
    const changes = {
      ...(formatLimit(seconds, UNIT_SECONDS) === this.shown.age ? {} : { max_age_us: seconds && seconds * 1e6 }),
      ...(formatLimit(bytes, UNIT_BYTES) === this.shown.size ? {} : { max_bytes: bytes }),
      ...(byId("retain-event").checked === Boolean(this.info.age_by_event_time) ? {} : { age_by_event_time: byId("retain-event").checked }),
    };
    byId("retain-button").disabled = problem !== "" || Object.keys(changes).length === 0;
    return byId("retain-button").disabled ? null : changes;
  }

  async submit() {
    const changes = this.validate(), { name, retention_us, retention_bytes } = this.info;
    if (!changes) return;
    const request = { stream: name, ...changes };
    const { max_age_us = retention_us, max_bytes = retention_bytes } = changes;
    const { result: planned, error: previewError } = await runAdmin("retain", { ...request, dry_run: true });
    if (!this.form.checkVisibility() || this.info.name !== name) return;
    const pendingFloor = planned ? planned.pending_floor : this.info.pending_floor, hasLimit = Boolean(max_age_us || max_bytes);
    const text = [retentionSentences("will be", max_age_us, max_bytes, pendingFloor)];
    if (hasLimit) {
      const effect = planned?.preview?.floor > (pendingFloor ?? 0) ? `Rows below offset ${formatCount(planned.preview.floor)} expire now.`
        : pendingFloor ? "More rows can expire after that deletion." : "No rows expire now.";
      text.push(previewError ? `The preview failed: ${previewError}` : `${effect} Expired rows are deleted and cannot be recovered.`);
    }
    confirmDialog.open({ title: `Change the retention of ${displayName(name)}?`, text, button: "Set retention", danger: hasLimit, run: async () => {
      const { result, error } = await runAdmin("retain", request);
      if (error) return error;
      showToast(`Retention of ${displayName(name)}: ${describeRetention(result.retention_us, result.retention_bytes)}. ${pendingDeletionText(result.pending_floor)}`.trim());
      this.edited = false;
      this.onChanged();
    } });
  }
}

class MigrationForm {
  constructor(onChanged) {
    Object.assign(this, { onChanged, forms: [byId("column-form"), byId("migrate-form")], editor: byId("migrate-schema"), sort: byId("migrate-sort") });
    onSubmit(byId("column-form"), () => this.addColumn());
    onSubmit(byId("migrate-form"), () => this.submit());
    byId("migrate-form").addEventListener("input", () => this.onEdit());
    byId("migrate-reset").addEventListener("click", () => { this.edited = false; this.show(this.info); });
  }

  reset() {
    Object.assign(this, { edited: false, outcome: "" });
    for (const form of this.forms) { form.reset(); setFormEnabled(form, false); }
    setStatus(byId("migrate-status"), "");
  }

  show(info) {
    this.info = info;
    const reason = unavailableReason("Migrating", "control.migrate", info)
      || (info.state === "retired" && "A retired stream cannot be migrated.") || (info.orderedSchema === undefined && "The current schema is unavailable.");
    if (!this.edited) {
      this.columnsSeen = Object.keys(info.schema?.properties ?? {});
      const schema = info.orderedSchema ? formatSchema(info.orderedSchema) : "", sort = (info.sort_by ?? []).join(", ");
      if (this.editor.value !== schema) this.editor.value = schema;
      if (this.sort.value !== sort) this.sort.value = sort;
    }
    for (const form of this.forms) setFormEnabled(form, !reason);
    if (reason) setStatus(byId("migrate-status"), reason, "warn");
    else this.validate();
  }

  onEdit() {
    Object.assign(this, { edited: true, outcome: "" });
    this.validate();
  }

  /** Appends a nullable column to the schema in the editor, so that existing publishers keep working. */
  addColumn() {
    const field = byId("column-name"), name = field.value.trim();
    let schema = null;
    try { schema = parseOrdered(this.editor.value.trim() || '{"type":"object","properties":{}}'); } catch { /* `validate` reports it */ }
    if (!isObject(schema?.properties)) { this.editor.focus(); return; }
    const key = orderedKey(name), problem = !name ? "Enter a column name." : Object.hasOwn(schema.properties, key) ? `${name} is a column already.` : "";
    if (problem) { setStatus(byId("migrate-status"), problem, "bad"); field.focus(); return; }
    const choice = byId("column-type").value;
    const column = choice in SCALAR_FORMATS ? { type: [choice, "null"] } : { type: ["string", "null"], format: choice };
    schema.properties = { ...schema.properties, [key]: column };
    this.editor.value = formatSchema(schema);
    field.value = "";
    this.onEdit();
  }

  /** Shows the first problem of the form, or else its changes. Returns the changes as sentences. */
  validate() {
    let changes = [], problem = "";
    try {
      if (this.edited) changes = this.changes(editorColumns(this.editor.value));
    } catch (error) { problem = error.message; }
    setInvalid(this.editor, problem !== "");
    setStatus(byId("migrate-status"), problem || changes.join("\n") || this.outcome || "No changes.", problem ? "bad" : this.outcome && "good");
    byId("migrate-button").disabled = changes.length === 0;
    byId("migrate-reset").disabled = !this.edited;
    return changes;
  }

  /** Describes the migration to `columns`, which is null if only the broker can resolve them. */
  changes(columns) {
    if (columns === null) return ["Replaces the columns with those of this schema, which the broker checks."];
    const inWords = ({ name, type, nullable, constraints }) => [name, `${nullable ? "nullable " : ""}${type}${constraints && ` with ${constraints}`}`];
    const before = new Map(describeColumns(this.info.orderedSchema).map(inWords)), after = new Map(columns.map(inWords));
    const changes = [
      ...[...after].filter(([name]) => !before.has(name)).map(([name, type]) => `Adds column ${name} (${type}).`),
      ...[...after].filter(([name, type]) => before.has(name) && before.get(name) !== type)
        .map(([name, type]) => `Changes column ${name} from ${before.get(name)} to ${type}.`),
      ...[...before.keys()].filter((name) => !after.has(name)).map((name) => `Drops column ${name}.`),
    ];
    if (!changes.length && formatSchema(parseOrdered(this.editor.value)) !== formatSchema(this.info.orderedSchema)) changes.push("Changes the order or the keywords of the columns.");
    const sortBy = this.changedSortBy();
    return sortBy ? [...changes, `Sorts by ${sortBy.join(", ") || "offset"}.`] : changes;
  }

  /** The new sort columns, or null to keep the current ones. */
  changedSortBy() {
    const sortBy = splitColumns(this.sort.value);
    return sortBy.join() === (this.info.sort_by ?? []).join() ? null : sortBy;
  }

  async submit() {
    const changes = this.validate(), { name } = this.info;
    if (!changes.length) return;
    // Only columns that the editor began with were removed on purpose. The broker refuses to lose one that was added since.
    const members = { stream: name, sort_by: this.changedSortBy(), drop: this.columnsSeen };
    const request = withSchema(members, this.editor.value);
    const { result: plan } = await runAdmin("migrate", withSchema({ ...members, dry_run: true }, this.editor.value));
    const rejections = (plan?.rejects ?? []).map((rows) => `The stream will reject ${rows}.`);
    const text = [changes.join(" "), ...rejections, "New rows go to a new table. Connected clients are closed and reconnect."];
    if (this.info.declared_in === "configuration") text.push("If the configuration file has this stream's schema, update it there too.");
    confirmDialog.open({ title: `Migrate ${displayName(name)}?`, text, button: "Migrate", run: async () => {
      const { result, error } = await runAdmin("migrate", request);
      if (error) return error;
      const outcome = result.changed ? `Migrated. Rows from offset ${formatCount(result.start_offset)} go to ${result.table}` : "The stream already has this schema.";
      if (this.info.name === name) Object.assign(this, { edited: false, outcome: withWarnings(outcome, result) });
      if (result.changed) showToast(`Migrated ${displayName(name)}.`);
      this.onChanged();
    } });
  }
}

class DeletionForm {
  constructor() {
    byId("delete-button").addEventListener("click", () => this.confirm(this.name));
  }

  reset() {
    byId("delete-button").disabled = true;
    setStatus(byId("delete-status"), "");
  }

  show({ name, declared_in }) {
    this.name = name;
    const denial = session.adminDenialReason("control.mutate", name);
    const reason = denial ? `Deleting ${denial}.` : declared_in === "configuration" ? "This stream is declared in the broker's configuration. Remove it there first." : "";
    setStatus(byId("delete-status"), reason, "warn");
    byId("delete-button").disabled = reason !== "";
  }

  async confirm(name) {
    const { streams = [], error: listError } = await new StreamDirectory().fetch();
    if (!byId("delete-button").checkVisibility() || this.name !== name) return;
    const text = ["All its rows and tables are deleted, and its clients are disconnected. This cannot be undone."];
    const views = dependentViews(name, streams);
    if (views.length) text.push(`These views depend on it and are deleted too: ${views.join(", ")}.`);
    const isListPartial = listError || (session.access.policy && !session.canOnAllStreams("control.read"));
    if (isListPartial) text.push("Any view that depends on it is deleted, even one that cannot be listed here.");
    confirmDialog.open({ title: `Delete ${displayName(name)}?`, text, button: "Delete stream", danger: true, typed: displayName(name), run: async () => {
      const { result, error } = await runAdmin("delete", { stream: name });
      if (error) return error;
      const deleted = [name, ...result.views ?? []];
      showToast(withWarnings(`Deleted ${deleted.map(displayName).join(", ")}.`, result));
      for (const each of deleted) samples.latest?.byName.delete(each);
      if (location.hash === streamHref(name, "settings")) location.replace("#/streams");
    } });
  }
}

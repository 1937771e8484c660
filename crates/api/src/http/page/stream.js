// The page of one stream: loads its description, and opens the panels of the selected tab.

const STREAM_POLL_MS = 3000, PUBLISH_LAG_WARNING_S = 80;
const STREAM_TABS = ["details", "tail", "history", "connections", "snippets", "settings"];
const DECLARATION_SOURCES = { configuration: "configuration file", control_api: "control API" };

/**
 * Describes a stream in the format of the admin API's `streams` or, if `detailed`, `show`. Resolves to {info}, {missing} or {error}.
 * `info.orderedSchema` is the schema from `parseOrdered`, and is absent if it is unknown.
 */
async function describeStream(name, detailed) {
  if (session.adminDenialReason("control.read", name)) return describeWithoutAdminApi(name, detailed);
  const response = await readAdmin("streams", { stream: name });
  if (response.status !== 200) return response.status === 404 ? { missing: true } : { error: errorText(response) };
  const info = { ...response.body.streams[0], orderedSchema: parseOrdered(response.text).streams[0].schema };
  // A stream without a schema stores each row as JSON text in the column `entry`.
  if (info.schema?.properties?.entry?.contentMediaType === "application/json") info.schema = info.orderedSchema = null;
  if (!detailed || info.stream_id === null || info.state === "failed") return { info };
  const details = await readAdmin("show", { stream: name });
  return { info: details.status === 200 ? { ...details.body, ...info } : { ...info, detailsError: errorText(details) } };
}

/** Collects as much of the description as the batch API and the latest metric sample provide. */
async function describeWithoutAdminApi(name, detailed) {
  const sampled = samples.latest?.byName.get(name);
  if (sampled?.durable === false || name === "" || !session.can("data.read", name)) {
    return { info: { name, state: sampled ? sampledState(sampled) : null, end_offset: sampled?.end_offset ?? null } };
  }
  const response = await session.request("GET", streamApiPath(name));
  if (response.body?.error?.code === "stream_not_durable") return { info: { name, state: "live_only", end_offset: null } };
  if (response.status !== 200) return response.status === 404 ? { missing: true } : { error: errorText(response) };
  const { id, state, endOffset, schema, validator } = response.body;
  const view = viewFromBatchApi(response.body.view);
  const info = { name, state, stream_id: id, end_offset: endOffset, schema, validator, view, orderedSchema: parseOrdered(response.text).schema ?? null };
  const retention = detailed ? await session.request("GET", `${streamApiPath(name)}/retention`) : {};
  if (retention.status !== 200) return { info };
  const { maxAgeS, maxBytes = null, firstOffset, pendingFloor } = retention.body;
  return { info: { ...info, retention_us: maxAgeS && maxAgeS * 1e6, retention_bytes: maxBytes, first_offset: firstOffset, pending_floor: pendingFloor } };
}

/** Formats an offset, with the number of rows that follow it. */
function formatProgress(offset, rowsBehind) {
  if (offset === null || offset === undefined) return "";
  return rowsBehind > 0 ? `${formatCount(offset)} (${formatCount(rowsBehind)} behind)` : formatCount(offset);
}

/** The details tab: live metrics, columns, storage progress and table locations. */
class StreamDetails {
  constructor() {
    this.tiles = new SummaryTiles(byId("stream-tiles"), [["rate", "Rows"], ["end", "Next offset"], ["subscribers", "Subscribers"],
      ["lag", "Lag"], ["size", "Size"], ["rejected", "Rejected frames"]]);
    this.columns = new KeyedTable(byId("columns-table"), [
      { title: "Name", class: "code wrap", text: ({ name }) => name },
      { title: "Type", class: "code wrap", make: () => el("span", {}, el("span"), el("small", { class: "constraints" })), fill: (cell, { type, constraints }) => {
        setText(cell.firstChild.firstChild, type);
        setText(cell.firstChild.lastChild, constraints);
      } },
      { title: "Nullable", text: ({ nullable }) => (nullable ? "yes" : "no") },
    ]);
    this.logs = new KeyedTable(byId("logs-table"), [
      { title: "Location", class: "wrap", make: (table, log) => {
        const code = el("code", { text: table });
        return el("span", { class: "copyable" }, code, copyButton(`Location of ${log.name}`, code));
      } },
      { title: "Offsets", text: ({ start_offset: start, end_offset: end }) =>
        (end === null ? `from ${formatCount(start)}` : end > start ? `${formatCount(start)} to ${formatCount(end - 1)}` : "none") },
      { title: "Columns", number: true, text: (log) => formatCount(log.columns.length) },
      { title: "Files", number: true, text: (log) => formatCount(log.files?.files) },
      { title: "Size", number: true, text: (log) => formatBytes(log.files?.bytes) },
    ]);
  }

  render(info, sampled) {
    const isDurable = info.state !== "live_only", live = sampled ?? {};
    const sumOfFiles = (key) => (info.logs ? total(info.logs.map((log) => log.files ?? {}), key) : null);
    const bytes = isDurable ? sumOfFiles("bytes") ?? live.file_bytes ?? null : null, files = sumOfFiles("files") ?? live.files;
    const detail = (text) => (sampled ? text : "no live metrics");
    this.tiles.set("rate", sampled ? [formatCompact(live.rows_per_s), "/s"] : ["–"], detail(`${formatBytes(live.bytes_per_s)}/s`));
    this.tiles.set("end", [info.end_offset >= 1e9 ? formatCompact(info.end_offset) : formatCount(info.end_offset)], detail(`last row: ${lastRowText(live)}`));
    this.tiles.set("subscribers", [formatCount(live.subscribers)], detail(pluralize(live.publishers, "publisher")));
    this.tiles.set("lag", [formatCount(live.lag_frames), sampled && "frames"], detail(`${pluralize(live.queued_rows, "row")} queued`));
    this.tiles.set("size", bytes === null ? ["–"] : scaleToUnit(bytes, BYTE_UNITS), bytes === null ? "" : pluralize(files, "Parquet file"));
    this.tiles.set("rejected", [formatCount(live.refused_frames)], detail(`${pluralize(live.rows, "row")} accepted`));

    const denial = session.adminDenialReason("control.read", info.name);
    const columns = describeColumns(info.orderedSchema);
    this.columns.update(columns, ({ name }) => name, info.orderedSchema === undefined ? `Showing the columns ${denial}.` : "No schema. Rows may be any JSON object.");
    const roles = [["key:", info.key], ["time:", info.time && [info.time]], ["unique:", info.unique], ["sorted by", info.sort_by]].filter(([, names]) => names?.length);
    setText(byId("columns-aside"), roles.map(([role, names]) => `${role} ${names.join(", ")}`).join(" · "));
    setDetails(byId("storage-details"), isDurable ? this.storageEntries(info, live) : [["Rows", "sent to connected subscribers and not stored"]]);
    byId("logs").hidden = !isDurable;
    this.logs.update([...info.logs ?? []].reverse(), (log) => log.table,
      denial ? `Showing table locations ${denial}.` : info.detailsError ?? (info.state === "failed" ? "Unavailable." : info.stream_id === null ? "No table yet." : "Loading…"));
  }

  storageEntries(info, live) {
    const files = info.logs?.at(-1)?.files;
    const unpublished = info.unpublished_rows ?? live.rows_end - live.published_end;
    const entries = [
      ["Stream id", info.stream_id],
      ["Created", info.created_us && formatInstant(info.created_us / 1000)],
      ["Retired", info.retired_us && formatInstant(info.retired_us / 1000)],
      ["Offsets", info.first_offset && (info.end_offset > info.first_offset ? `${formatCount(info.first_offset)} to ${formatCount(info.end_offset - 1)}` : "no rows")],
      ["Sealed to", formatProgress(files?.sealed_end ?? live.sealed_end, info.unsealed_rows ?? live.rows_end - live.sealed_end)],
      ["Published to", formatProgress(files?.published_end ?? live.published_end, unpublished)],
      ["Journal from", formatProgress(live.evicted_end)],
      ["Publishing lag", live.unpublished_s !== undefined && live.unpublished_s !== null && (unpublished > 0 ? formatDuration(Math.max(1, live.unpublished_s)) : "none"),
        unpublished > 0 && live.unpublished_s > PUBLISH_LAG_WARNING_S && "warn"],
      ["Retention", info.retention_us !== undefined
        && `${describeRetention(info.retention_us, info.retention_bytes)}${info.pending_floor ? `, from offset ${formatCount(info.pending_floor)}` : ""}`],
      ["Pending deletion", info.pending_floor && `rows below offset ${formatCount(info.pending_floor)}`, "warn"],
      ["Maintenance", live.table_error ? `${live.table_error} (${formatAge(live.table_error_age_s)})` : live.durable && "ok", live.table_error && "warn"],
    ];
    return entries.some(([, text]) => text) ? entries : [["Details", "unavailable"]];
  }
}

class StreamPage {
  constructor(viewDependencies) {
    Object.assign(this, { node: byId("view-stream"), section: "streams", name: null, tab: null, info: null, example: null });
    const endOffsetOf = () => this.info?.end_offset ?? null;
    this.poller = new Poller(STREAM_POLL_MS, (isCurrent) => this.load(isCurrent));
    const reload = () => this.name === null || this.poller.start();
    this.details = new StreamDetails();
    this.definition = new ViewPanel(viewDependencies, reload);
    this.tail = new TailPanel(endOffsetOf, (text) => this.example?.offer(text) && this.showPublishForm());
    this.tail.onGreeting = (greeting) => {
      this.info.end_offset = greeting.end_offset ?? null;
      // With a projection, the greeting has only some of the columns.
      if (!this.tail.projection.length) this.example.adoptSchema(greeting);
      this.showPublishForm();
    };
    this.tail.onStreamChanged = ({ end_offset }) => { this.info.end_offset = end_offset ?? null; reload(); };
    this.publish = new PublishForm();
    this.history = new HistoryPanel(endOffsetOf);
    this.connections = new ConnectionsPanel(byId("tab-connections"), false);
    this.snippets = new ConnectPanel();
    this.settings = [ServingForm, RolesForm, RetentionForm, MigrationForm, DeletionForm].map((Form) => new Form(reload));
  }

  enter({ name, tab }) {
    if (name !== this.name) {
      this.leave();
      byId("tail-where").value = byId("tail-columns").value = "";
      byId("publish-replies").replaceChildren();
      this.settings.forEach((form) => form.reset());
      setNotice(byId("stream-notice"), "");
    }
    this.closePanels();
    Object.assign(this, { name, tab });
    setText(byId("stream-name"), displayName(name));
    for (const link of byId("stream-tabs").children) {
      link.href = streamHref(name, link.dataset.tab);
      setAttribute(link, "aria-current", link.dataset.tab === tab && "page");
    }
    this.poller.start();
  }

  leave() {
    this.poller.stop();
    this.closePanels();
    Object.assign(this, { name: null, info: null, example: null });
  }

  closePanels() {
    for (const panel of [this.tail, this.publish, this.history, this.connections, this.example]) panel?.close();
  }

  async load(isCurrent) {
    const { name, tab } = this;
    const { info, missing, error } = await describeStream(name, ["details", "snippets", "settings"].includes(tab));
    if (!isCurrent()) return;
    const notice = byId("stream-notice");
    if (error) { setNotice(notice, `Cannot load the stream: ${error}`, "bad"); return; }
    const identity = (stream) => JSON.stringify([stream?.stream_id, stream?.state, stream?.schema]);
    const hasChanged = this.info === null || identity(info) !== identity(this.info);
    if (hasChanged || this.history.unavailable) this.history.close();
    if (hasChanged && !missing) {
      this.example?.close();
      this.example = new StreamExample(info.orderedSchema);
    }
    this.info = missing ? null : info;
    if (missing) {
      this.closePanels();
      setNotice(notice, `There is no stream named ${displayName(name)}.`);
    } else if (describeProblem(info)) setNotice(notice, `This stream ${describeProblem(info)}`, "bad");
    else setNotice(notice, info.state === "stopped" ? "This stream is stopped and accepts no clients." : "");
    this.render();
    if (tab === "settings" && !missing) await Promise.all(this.settings.map((form) => form.show(info, isCurrent)));
  }

  onSample(sample) {
    const sampled = sample.byName.get(this.name);
    if (sampled && this.info) this.info.end_offset = sampled.end_offset;
  }

  showPublishForm() {
    this.publish.show(this.name, this.example.text);
  }

  render() {
    const { name, tab, info } = this;
    byId("stream-tabs").hidden = info === null;
    for (const other of STREAM_TABS) byId(`tab-${other}`).hidden = info === null || other !== tab;
    this.showTags();
    if (info === null) return;
    const sampled = samples.latest?.byName.get(name), columns = info.schema?.properties ?? null;
    for (const section of this.node.querySelectorAll("[data-refused-by-views]")) section.hidden = Boolean(info.view);
    if (tab === "details") { this.details.render(info, sampled); this.definition.show(info); }
    if (tab === "tail" && this.tail.name === null) { this.tail.show(name, columns); this.showPublishForm(); }
    if (tab === "history") { this.history.show(name, info.state); this.history.checkForNewRows(); }
    if (tab === "connections") this.connections.show(name);
    if (tab === "snippets") {
      this.example.load(info, () => this.render());
      this.snippets.show({ ...info, max_replay: sampled?.max_replay }, this.example, samples.latest?.stats_path);
    }
  }

  showTags() {
    const { state, exactly_once, declared_in, view } = this.info ?? {};
    const tags = [[state && stateText(state), STATE_TONES[state]], viewTag(view), [exactly_once && "exactly once"], [DECLARATION_SOURCES[declared_in]]]
      .filter(([text]) => text);
    if (byId("stream-tags").textContent === tags.map(([text]) => text).join("")) return;
    byId("stream-tags").replaceChildren(...tags.map(([text, tone]) => el("span", { class: "tag", "data-tone": tone, text })));
  }
}

// Entry point: subscribes to the broker's internal `_console` stream of metric samples and renders the dashboard from them.

const SAMPLES_STREAM = "_console", HISTORY_PATH = "/console/history";
const MAX_SAMPLES = 300, STALE_AFTER_MS = 4000, NAMES_POLL_MS = 5000, MAX_CHARTED_STREAMS = 5;

const state = { samples: [], listedStreams: null, selected: null, selectedInfo: null, lastRow: null, lastSampleAt: 0 };

const total = (items, key) => items.reduce((sum, item) => sum + (item[key] ?? 0), 0);
const sumOverStreams = (sample, key) => total(sample.streams, key) + sample.unlisted[key];
const latest = () => state.samples.at(-1);
const streamOf = (name) => [...state.listedStreams ?? latest()?.streams ?? [], state.selectedInfo].find((stream) => stream?.name === name) ?? null;
const endOffsetOf = (name) => streamOf(name)?.end_offset ?? null;

/** Rows per second of a stream over the last 60 samples, oldest first. */
function ratesOf(name) {
  return state.samples.slice(-60).map((sample) => sample.rates.get(name) ?? 0);
}

/** Chart series of rows per second for the busiest streams; the remainder is summed as "others". */
function rowSeries(samples) {
  const sums = new Map();
  for (const sample of samples) for (const [name, rate] of sample.rates) sums.set(name, (sums.get(name) ?? 0) + rate);
  const names = [...sums.keys()];
  const busiest = names.slice().sort((one, other) => sums.get(other) - sums.get(one)).slice(0, MAX_CHARTED_STREAMS);
  const drawn = names.filter((name) => busiest.includes(name));
  const series = drawn.map((name, index) => ({
    name: displayName(name), color: SERIES_COLORS[index], values: samples.map((sample) => sample.rates.get(name) ?? null),
  }));
  if (names.length > drawn.length) {
    const rest = (sample) => [...sample.rates].reduce((sum, [name, rate]) => sum + (busiest.includes(name) ? 0 : rate), sample.unlisted.rows_per_s);
    series.push({ name: "others", color: "s6", values: samples.map(rest) });
  }
  return series;
}

const shardSeries = (key) => (samples) => (samples.at(-1)?.shards ?? []).map((shard, index) => ({
  name: `shard ${index}`, color: SERIES_COLORS[index % SERIES_COLORS.length], values: samples.map((sample) => sample.shards[index]?.[key] ?? null),
}));

const lineSeries = (name, color, value) => (samples) => ({ name, color, values: samples.map(value) });

const charts = [
  { title: "Rows", unit: "per second, by stream", format: formatCompact, stacked: true, series: rowSeries, empty: "no rows in the last five minutes" },
  { title: "Deliveries", unit: "row frames per second, by shard", format: formatCompact, stacked: true, series: shardSeries("deliveries_per_s"),
    empty: "no deliveries in the last five minutes" },
  { title: "Commit latency", unit: "begin to fsync", format: formatMicros, logarithmic: true, minTop: 1000, empty: "no commits in the last five minutes",
    series: (samples) => [lineSeries("p99", "s3", (sample) => sample.writer.commit_p99_us)(samples), lineSeries("p50", "s1", (sample) => sample.writer.commit_p50_us)(samples)] },
  { title: "Network", unit: "bytes per second", format: formatBytes, minTop: 1000, empty: "no traffic in the last five minutes",
    series: (samples) => [lineSeries("out", "s2", (sample) => total(sample.shards, "sent_bytes_per_s"))(samples),
      lineSeries("in", "s4", (sample) => total(sample.shards, "received_bytes_per_s"))(samples)] },
  { title: "Subscribers", unit: "all streams", format: formatCompact, minTop: 4, empty: "no subscribers in the last five minutes",
    series: (samples) => [lineSeries("connected", "s1", (sample) => sumOverStreams(sample, "subscribers"))(samples)] },
  { title: "Lag", unit: "slowest subscriber, frames, by shard", format: formatCompact, minTop: 4, series: shardSeries("lag_frames"),
    empty: "no subscriber lag in the last five minutes" },
].map((options) => new Chart(byId("charts"), options));

const tiles = new SummaryTiles(byId("tiles"), [["rows", "Rows"], ["deliveries", "Deliveries"], ["out", "Sent"],
  ["connections", "Connections"], ["commit", "Commit p99"], ["drops", "Slow subscribers dropped"]]);
const streams = streamsGrid(selectStream, ratesOf), shards = shardsGrid(), drops = closeCausesGrid();
const tables = storageGrid(selectStream), retention = new RetentionForm(), browse = new HistoryPanel(endOffsetOf);
const connect = new ConnectPanel(), publish = new PublishForm();
new ControlPanel();
new AccessPanel();
const tail = new TailPanel(endOffsetOf, (name, text) => {
  if (state.lastRow?.name === name) return;
  // Slice the row out of the [offset,timestamp,row] frame text. Parsing it would round large integers.
  state.lastRow = { name, row: text.slice(text.indexOf("{"), text.lastIndexOf("}") + 1) };
  showConnect();
});

tail.onGreeting = (greeting) => { if (browse.unavailable) reloadSelected(greeting); showConnect(); };
tail.onStreamChanged = reloadSelected;

/** Reloads the panels after the selected stream was recreated, migrated or restarted. The greeting reports that before the next sample. */
function reloadSelected({ durable, end_offset }) {
  state.selectedInfo = Object.assign(streamOf(state.selected) ?? { name: state.selected }, { durable, end_offset });
  state.lastRow = null;
  browse.reload();
  retention.reload(durable);
}

/** Updates the client snippets and, if `withForm`, the publish form. Per-sample refreshes skip the form, which may be in use. */
function showConnect({ withForm } = { withForm: true }) {
  const stream = streamOf(state.selected);
  if (!stream) return;
  const row = state.lastRow?.name === stream.name ? state.lastRow.row : JSON.stringify(exampleRow(tail.columns));
  connect.show(stream, row, latest()?.stats_path);
  if (withForm) publish.show(stream.name, row);
}

/** Selects the stream for the tail, publish, connect, history and retention panels. */
function selectStream(name, byUser) {
  if (byUser) byId("tail-where").value = "";
  state.selected = name;
  state.selectedInfo = streamOf(name);
  byId("tail-stream").value = name;
  if (byUser) history.replaceState(null, "", `#${encodeURIComponent(name)}`);
  tail.show(name);
  browse.show(name, streamOf(name)?.durable ?? false);
  retention.show(name, streamOf(name)?.durable ?? false);
  showConnect();
  showTables(latest());
}

/** Appends a sample, first dropping stored samples with the same or a later time (duplicates, or the broker's clock stepped back). */
function addSample(sample) {
  if (!Array.isArray(sample?.streams) || !Array.isArray(sample.shards) || !sample.writer) return;
  // The broker may have been downgraded, while the page was open, to a version without this field.
  sample.unlisted ??= { rows_per_s: 0, subscribers: 0, publishers: 0 };
  sample.rates = new Map(sample.streams.map((stream) => [stream.name, stream.rows_per_s]));
  state.samples = [...state.samples.filter((stored) => stored.at < sample.at), sample];
  // Drop samples outside the chart window, and the first sample after a broker start, which has no rates.
  const inWindow = (stored) => stored.at > sample.at - MAX_WINDOW_S - 5 && (stored.elapsed_s !== null || state.samples.length === 1);
  state.samples = state.samples.filter(inWindow).slice(-MAX_SAMPLES);
}

/** Fetches the end offset of a stream that the samples omit, and selects that stream. */
async function fetchUnlistedStream(name) {
  const { selected } = state;
  if (!session.can("data.read", name)) return;
  const { status, body } = await session.request("GET", streamApiPath(name));
  if (state.selected !== selected) return;
  if (status === 404 && name === selected) state.selectedInfo = null;
  const durable = status === 200;
  if (!durable && body?.error?.code !== "stream_not_durable") return;
  state.selectedInfo = { name, durable, end_offset: durable ? body.endOffset : null };
  if (name === selected) return;
  selectStream(name, false);
  render();
}

function showOptions(sample) {
  const select = byId("tail-stream");
  const names = sample.streams.map((stream) => stream.name);
  // With many streams, a sample lists only the busiest. Keep the selected stream even if it is omitted.
  const isListed = names.includes(state.selected), isTruncated = sample.stream_count > names.length;
  state.selectedInfo = isListed || isTruncated ? streamOf(state.selected) : null;
  if (state.selectedInfo && !isListed) names.push(state.selected);
  if (state.selectedInfo?.durable && !isListed) fetchUnlistedStream(state.selected);
  const listed = [...select.options].map((option) => option.value);
  if (names.length !== listed.length || names.some((name, index) => name !== listed[index])) {
    select.replaceChildren(...names.map((name) => el("option", { value: name, text: displayName(name) })));
    if (names.includes(state.selected)) select.value = state.selected;
  }
  if (!names.includes(state.selected) && names.length) {
    let linked = "";
    try { linked = decodeURIComponent(location.hash.slice(1)); } catch { /* malformed URL fragment */ }
    selectStream(names.includes(linked) ? linked : names[0], false);
    if (isTruncated && linked && !names.includes(linked)) fetchUnlistedStream(linked);
  }
}

function showTables(sample) {
  if (!sample) return;
  const label = `${formatCount(sample.stream_count)} active`;
  const truncatedLabel = sample.stream_count > sample.streams.length ? `the busiest ${sample.streams.length} of ${label}` : null;
  setText(byId("streams-aside"), truncatedLabel ?? label);
  streams.update(sample.streams, (stream) => stream.name, (row, stream) => row.classList.toggle("selected", stream.name === state.selected));
  tables.update(sample.streams.filter((stream) => stream.durable), (stream) => stream.name,
    (row, stream) => row.classList.toggle("selected", stream.name === state.selected));
  setText(byId("lake-aside"), `${truncatedLabel ? `limited to ${truncatedLabel} · ` : ""}journal ${formatBytes(sample.writer.journal_bytes)}, WAL ${formatBytes(sample.writer.wal_bytes)}`);
  shards.update(sample.shards.map((shard, index) => ({ ...shard, index })), (shard) => shard.index);
  // Counters restart from zero when the broker restarts.
  const first = state.samples[0].process.started === sample.process.started ? state.samples[0].closed : {};
  const causes = Object.entries(sample.closed).map(([cause, all]) => ({ cause, total: all, recent: Math.max(0, all - (first[cause] ?? 0)) }));
  const max = Math.max(1, ...causes.map(({ total: all }) => all));
  const visible = causes.filter(({ cause, total: all }) => all > 0 || ALWAYS_SHOWN.has(cause));
  drops.update(visible.map((entry) => ({ ...entry, share: entry.total / max })), (entry) => entry.cause);
}

function showTiles(sample) {
  const { writer, process } = sample;
  const rows = sumOverStreams(sample, "rows_per_s"), deliveries = total(sample.shards, "deliveries_per_s");
  const subscribers = sumOverStreams(sample, "subscribers"), publishers = sumOverStreams(sample, "publishers");
  const perSecond = (value, units) => { const [number, unit] = scaleToUnit(value, units); return [number, `${unit}/s`]; };
  tiles.set("rows", perSecond(rows, ["", "k", "M", "G"]), `${formatCompact(writer.commits_per_s)} commits/s`);
  tiles.set("deliveries", perSecond(deliveries, ["", "k", "M", "G"]), rows > 0 ? `${formatCompact(deliveries / rows)} per row` : "row frames to subscribers");
  tiles.set("out", perSecond(total(sample.shards, "sent_bytes_per_s"), BYTE_UNITS), `${formatBytes(total(sample.shards, "received_bytes_per_s"))}/s received`);
  tiles.set("connections", [formatCount(total(sample.shards, "connections")), ""], `${pluralize(subscribers, "subscriber")}, ${pluralize(publishers, "publisher")}`);
  tiles.set("commit", writer.commit_p99_us === null ? ["–", ""] : scaleToUnit(writer.commit_p99_us, ["µs", "ms", "s"]),
    writer.failed_commits ? `${formatCount(writer.failed_commits)} failed` : `p50 ${formatMicros(writer.commit_p50_us)}`, writer.failed_commits ? "bad" : null);
  const slow = sample.closed.too_slow ?? 0;
  tiles.set("drops", [formatCount(slow), ""], `${formatBytes(total(sample.shards, "feed_bytes"))} buffered in feeds`, slow ? "bad" : null);
  const processStats = [["Uptime", process.started ? formatDuration(sample.at - process.started) : "–"],
    ["CPU", process.cpu_cores === null ? "–" : `${process.cpu_cores.toFixed(2)} cores`], ["Memory", formatBytes(process.resident_bytes)],
    ["WAL", formatBytes(writer.wal_bytes)], ["Open files", `${formatCount(process.open_fds)} of ${process.max_fds === null ? "∞" : formatCompact(process.max_fds)}`]];
  byId("process-stats").replaceChildren(...processStats.map(([name, value]) => el("div", {}, el("dt", { text: name }), el("dd", { text: value }))));
  document.title = `${formatCompact(rows)} rows/s · streamcast-uring`;
}

function render() {
  const sample = latest();
  if (!sample) return;
  showOptions(sample);
  showTiles(sample);
  showTables(sample);
  showConnect({ withForm: false });
  browse.checkForNewRows();
  charts.forEach((chart) => chart.update(state.samples));
}

function showConnectionState(link, text) {
  byId("connection").setAttribute("data-state", link);
  setText(byId("connection"), text);
}

async function loadHistory() {
  if (!session.canOnAllStreams("stats.read")) return;
  const last = latest();
  const { status, body } = await session.request("GET", HISTORY_PATH);
  const newer = state.samples.slice(state.samples.indexOf(last) + 1);
  // If the history is unavailable, the charts fill from live samples only.
  if (status === 200) [...body, ...newer].forEach(addSample);
  render();
}

const sampleHandlers = {
  greeting: loadHistory,
  frame: (text) => {
    state.lastSampleAt = performance.now();
    showConnectionState("live", "live");
    try { addSample(JSON.parse(text)[2]); } catch { return; }
    if (!document.hidden) render();
  },
  retrying: (reason) => showConnectionState("lost", `${reason}, retrying`),
  rejected: (reason, code) => {
    showConnectionState(code === 403 ? "waiting" : "lost", code === 403 ? "no live metrics" : `${code} ${reason}`);
    if (code === 403) pollStreamNames();
  },
};

/** Polls the stream list through the batch API, for users without permission to read metric samples. */
async function pollStreamNames() {
  if (session.can("data.read", SAMPLES_STREAM)) return;
  const listedStreams = [];
  for (let after = ""; ; ) {
    const { status, body } = await session.request("GET", `${STREAMS_PATH}?limit=1000${after}`);
    if (status !== 200) break;
    listedStreams.push(...body.streams.map((stream) => ({ name: stream.name, durable: true, end_offset: stream.endOffset })));
    if (body.next === null) {
      state.listedStreams = listedStreams;
      showOptions({ streams: listedStreams });
      break;
    }
    after = `&after=${encodeURIComponent(body.next)}`;
  }
  clearTimeout(state.listing);
  state.listing = setTimeout(pollStreamNames, NAMES_POLL_MS);
}

/** Resubscribes and reloads the panels after each sign-in. */
session.onChange(() => {
  state.subscription?.close();
  const canReadMetrics = session.can("data.read", SAMPLES_STREAM);
  if (canReadMetrics) state.listedStreams = null;
  for (const part of document.querySelectorAll("[data-metrics]")) part.hidden = !canReadMetrics;
  byId("no-metrics").hidden = canReadMetrics;
  state.subscription = new Subscription(SAMPLES_STREAM, () => "", sampleHandlers);
  if (state.selected === null) return;
  tail.restart();
  publish.validate();
  browse.reload();
  retention.reload();
});
session.start();
setInterval(() => {
  const stale = performance.now() - state.lastSampleAt > STALE_AFTER_MS;
  if (stale && byId("connection").getAttribute("data-state") === "live") showConnectionState("waiting", "no recent samples");
}, 1000);
document.addEventListener("visibilitychange", () => document.hidden || render());
byId("tail-stream").addEventListener("change", (event) => selectStream(event.target.value, true));

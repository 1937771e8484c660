// The overview page: broker-wide metrics, the busiest streams, and streams with errors.

const MAX_CHARTED_STREAMS = 5, MAX_PROBLEMS = 5;
const SERIES_COLORS = ["s1", "s2", "s3", "s4", "s5", "s6"];

const sumOverStreams = (sample, key) => total(sample.streams, key) + sample.unlisted[key];

/** Chart series of rows per second for the busiest streams; the remainder is summed as "others". */
function rowSeries(samples) {
  const sums = new Map();
  for (const sample of samples) for (const { name, rows_per_s } of sample.streams) sums.set(name, (sums.get(name) ?? 0) + rows_per_s);
  const names = [...sums.keys()];
  const busiest = names.slice().sort((one, other) => sums.get(other) - sums.get(one)).slice(0, MAX_CHARTED_STREAMS);
  const drawn = names.filter((name) => busiest.includes(name));
  const series = drawn.map((name, index) => ({
    name: displayName(name), color: SERIES_COLORS[index], values: samples.map((sample) => sample.byName.get(name)?.rows_per_s ?? null),
  }));
  if (names.length > drawn.length) {
    const rest = (sample) => total(sample.streams.filter(({ name }) => !busiest.includes(name)), "rows_per_s") + sample.unlisted.rows_per_s;
    series.push({ name: "others", color: "s6", values: samples.map(rest) });
  }
  return series;
}

const shardSeries = (key) => (samples) => (samples.at(-1)?.shards ?? []).map((shard, index) => ({
  name: `shard ${index}`, color: SERIES_COLORS[index % SERIES_COLORS.length], values: samples.map((sample) => sample.shards[index]?.[key] ?? null),
}));

const lineSeries = (name, color, value) => (samples) => ({ name, color, values: samples.map(value) });

const CHARTS = [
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
];

function shardsGrid() {
  return new KeyedTable(byId("shards-table"), [
    { title: "Shard", text: (item) => String(item.index) },
    { title: "Core", number: true, text: (item) => (item.core === null ? "–" : String(item.core)) },
    { title: "Busy", hint: "CPU utilisation of the shard thread", number: true, text: (item) => (item.busy === null ? "–" : `${Math.round(item.busy * 100)} %`) },
    { title: "Connections", number: true, text: (item) => formatCount(item.connections) },
    { title: "Deliveries/s", hint: "Row frames written to sockets", number: true, text: (item) => formatCompact(item.deliveries_per_s) },
    { title: "Out", number: true, text: (item) => `${formatBytes(item.sent_bytes_per_s)}/s` },
    { title: "In", number: true, text: (item) => `${formatBytes(item.received_bytes_per_s)}/s` },
    { title: "Feeds", number: true, text: (item) => formatCount(item.feeds) },
    { title: "Feed bytes", hint: "Bytes buffered for subscribers", number: true, text: (item) => formatBytes(item.feed_bytes) },
    { title: "Lag", hint: "Lag of the slowest subscriber, in frames", number: true, text: (item) => formatCount(item.lag_frames) },
    { title: "Stalls", hint: "Event loop iterations longer than 10 ms", number: true, text: (item) => formatCount(item.stalls) },
    { title: "Max iteration", number: true, text: (item) => formatMicros(item.longest_turn_us) },
  ], "No shards.");
}

/** Close causes that are listed even when their count is zero. */
const ALWAYS_SHOWN = new Set(["peer", "too_slow", "keepalive"]);

const CLOSE_CAUSES = {
  peer: ["closed by the peer", "The peer closed the connection, or the connection failed", ""],
  too_slow: ["too slow (4429)", "A subscriber's backlog exceeded max_backlog", "bad"],
  keepalive: ["keepalive timeout (1011)", "A peer did not answer a ping", "warn"],
  protocol: ["protocol error (1002, 1007, 1009)", "A peer violated the protocol or a size limit", "warn"],
  refused: ["rejected (44xx)", "The request could not be served", "warn"],
  superseded: ["superseded (4409)", "A newer publisher claimed the same publisher id", ""],
  stopping: ["stopping (1001)", "The stream or the broker stopped", ""],
  unfinished: ["out of buffer memory (1013)", "A peer stalled mid-message while buffer memory was exhausted, or its large filter did not fit", "warn"],
  failed: ["read error (1011)", "Stored rows could not be read; see the broker's log output", "bad"],
};

function closeCausesGrid() {
  const make = () => el("span", { class: "bar" }, el("i"));
  return new KeyedTable(byId("drops-table"), [
    { title: "Cause", make: (cause) => el("span", { title: CLOSE_CAUSES[cause]?.[1] ?? null, text: CLOSE_CAUSES[cause]?.[0] ?? cause }) },
    { title: "", make, fill: (cell, item) => {
      const bar = cell.firstChild.firstChild;
      bar.style.width = `${item.share * 100}%`;
      bar.className = CLOSE_CAUSES[item.cause]?.[2] ?? "";
    } },
    { title: "Last 5 min", number: true, text: (item) => formatCount(item.recent) },
    { title: "Total", number: true, text: (item) => formatCount(item.total) },
  ], "None yet.");
}

/** The node's part in its replication group; nothing if replication is off. */
function replicationDetails(replication) {
  if (!replication) return [];
  const { role, epoch, position, lag_us, unavailable } = replication;
  return [
    unavailable ? ["Role", `${role}, not ready`, "warn"] : ["Role", role],
    ["Epoch", formatCount(epoch)], ["Position", formatCount(position)], ["Replication lag", formatMicros(lag_us)],
  ];
}

class OverviewPage {
  constructor() {
    Object.assign(this, { node: byId("view-overview"), section: "overview", shards: shardsGrid(), drops: closeCausesGrid() });
    this.directory = new StreamDirectory(() => this.showProblems());
    this.charts = CHARTS.map((options) => new Chart(byId("charts"), options));
    this.tiles = new SummaryTiles(byId("tiles"), [["rows", "Rows"], ["deliveries", "Deliveries"], ["out", "Sent"],
      ["connections", "Connections"], ["commit", "Commit p99"], ["drops", "Dropped as too slow"]]);
    const columns = ["name", "activity", "rate", "subscribers", "lag"].map((key) => STREAM_COLUMNS[key]);
    this.busiest = new KeyedTable(byId("busiest-table"), columns, "No streams yet.");
  }

  enter() {
    for (const part of this.node.querySelectorAll("[data-metrics]")) part.hidden = !samples.isAllowed;
    byId("no-metrics").hidden = samples.isAllowed;
    if (!session.adminDenialReason("control.read")) this.directory.poller.start();
  }

  leave() {
    this.directory.poller.stop();
    this.directory.listed = null;
  }

  render() {
    this.showProblems();
    const sample = samples.latest;
    if (!sample) return;
    this.showTiles(sample);
    this.showTables(sample);
    this.charts.forEach((chart) => chart.update(samples.all));
  }

  showProblems() {
    const problems = this.directory.streams().filter((stream) => describeProblem(stream) || stream.table_error);
    const items = problems.slice(0, MAX_PROBLEMS).map((stream) =>
      el("li", {}, streamLink(stream.name), ` ${describeProblem(stream) || `has a maintenance error: ${stream.table_error}`}`));
    if (problems.length > items.length) items.push(el("li", { text: `and ${formatCount(problems.length - items.length)} more` }));
    if (byId("problems").textContent !== items.map((item) => item.textContent).join("")) byId("problems").replaceChildren(...items);
    byId("problems").hidden = items.length === 0;
  }

  showTiles(sample) {
    const { tiles } = this;
    const { writer, process } = sample;
    const rows = sumOverStreams(sample, "rows_per_s"), deliveries = total(sample.shards, "deliveries_per_s");
    const subscribers = sumOverStreams(sample, "subscribers"), publishers = sumOverStreams(sample, "publishers");
    const perSecond = (value, units) => { const [number, unit] = scaleToUnit(value, units); return [number, `${unit}/s`]; };
    tiles.set("rows", perSecond(rows, ["", "k", "M", "G"]), `${formatCompact(writer.commits_per_s)} commits/s`);
    tiles.set("deliveries", perSecond(deliveries, ["", "k", "M", "G"]), rows > 0 ? `${formatCompact(deliveries / rows)} per row` : "to subscribers");
    tiles.set("out", perSecond(total(sample.shards, "sent_bytes_per_s"), BYTE_UNITS), `${formatBytes(total(sample.shards, "received_bytes_per_s"))}/s received`);
    tiles.set("connections", [formatCount(total(sample.shards, "connections")), ""], `${pluralize(subscribers, "subscriber")}, ${pluralize(publishers, "publisher")}`);
    tiles.set("commit", writer.commit_p99_us === null ? ["–", ""] : scaleToUnit(writer.commit_p99_us, ["µs", "ms", "s"]),
      writer.failed_commits ? `${formatCount(writer.failed_commits)} failed` : `p50 ${formatMicros(writer.commit_p50_us)}`, writer.failed_commits ? "bad" : null);
    const slow = sample.closed.too_slow ?? 0;
    tiles.set("drops", [formatCount(slow), ""], `${formatBytes(total(sample.shards, "feed_bytes"))} buffered in feeds`, slow ? "bad" : null);
    setDetails(byId("process-stats"), [
      ...replicationDetails(sample.replication),
      ["Uptime", process.started ? formatDuration(sample.at - process.started) : "–"],
      ["CPU", process.cpu_cores === null ? "–" : `${process.cpu_cores.toFixed(2)} cores`], ["Memory", formatBytes(process.resident_bytes)],
      ["Journal", formatBytes(writer.journal_bytes)], ["WAL", formatBytes(writer.wal_bytes)],
      ["Open files", `${formatCount(process.open_fds)} of ${process.max_fds === null ? "∞" : formatCompact(process.max_fds)}`],
      ["Time zone", formatZone(Date.now())],
    ]);
  }

  showTables(sample) {
    // Ranked by the last minute, so that the order does not change with every sample.
    const ranked = sample.streams.map((stream) => [samples.ratesOf(stream.name).reduce((sum, rate) => sum + rate, 0), stream]).sort(([one], [other]) => other - one);
    this.busiest.update(ranked.slice(0, MAX_CHARTED_STREAMS).map(([, stream]) => stream), (stream) => stream.name);
    this.shards.update(sample.shards.map((shard, index) => ({ ...shard, index })), (shard) => shard.index);
    // Counters restart from zero when the broker restarts.
    const first = samples.all[0].process.started === sample.process.started ? samples.all[0].closed : {};
    const causes = Object.entries(sample.closed).map(([cause, all]) => ({ cause, total: all, recent: Math.max(0, all - (first[cause] ?? 0)) }));
    const max = Math.max(1, ...causes.map(({ total: all }) => all));
    const visible = causes.filter(({ cause, total: all }) => all > 0 || ALWAYS_SHOWN.has(cause));
    this.drops.update(visible.map((entry) => ({ ...entry, share: entry.total / max })), (entry) => entry.cause);
  }
}

// The list of all streams, and its page.

const LIST_POLL_MS = 10000, STREAMS_PER_PAGE = 50;
const STATE_TONES = { active: "good", stopped: "warn", fenced: "bad", failed: "bad" };

const nameOrder = new Intl.Collator("en-US", { numeric: true });
const stateText = (state) => state.replaceAll("_", " ");
const sampledState = (stream) => (stream.durable ? "active" : "live_only");

/** Completes the sentence "The stream …" for a stream in a state that needs attention. Returns "" for the others. */
function describeProblem({ state, error, view }) {
  if (state === "fenced") return "refuses publishers, because this broker does not own it or cannot confirm that it does";
  if (state === "failed") return `is out of service: ${error ?? "see the broker's log output"}`;
  return view?.state === "failed" ? "is a view that has failed, and gets no new rows" : "";
}

/** Formats the age of a sampled stream's last row. Only for a durable stream is it known that it never had a row. */
function lastRowText({ last_send_age_s: age = null, end_offset }) {
  if (age !== null) return formatAge(age);
  return end_offset === 1 ? "never" : "–";
}

/** Polls the list of streams, because a metric sample holds only the busiest of those that are being served. */
class StreamDirectory {
  constructor(onChange) {
    Object.assign(this, { listed: null, error: "" });
    this.poller = new Poller(LIST_POLL_MS, async (isCurrent) => {
      const { streams, error = "" } = await this.fetch();
      if (!isCurrent()) return;
      Object.assign(this, { listed: streams?.sort((one, other) => nameOrder.compare(one.name, other.name)) ?? this.listed, error });
      onChange();
    });
  }

  /** Without control.read, falls back to the batch API, which lists the durable streams that the caller may read. */
  async fetch() {
    if (!session.adminDenialReason("control.read")) {
      const response = await readAdmin("streams", {});
      if (response.status !== 200) return { error: errorText(response) };
      return { streams: response.body.streams.map(({ name, state, error, end_offset, view }) => ({ name, state, error, end_offset, view })) };
    }
    const streams = [];
    for (let after = ""; session.can("data.read"); ) {
      const response = await session.request("GET", `${STREAMS_PATH}?limit=1000${after}`);
      if (response.status !== 200) return { error: errorText(response) };
      streams.push(...response.body.streams.map(({ name, state, endOffset, view }) => ({ name, state, end_offset: endOffset, view: viewFromBatchApi(view) })));
      if (response.body.next === null) break;
      after = `&after=${encodeURIComponent(response.body.next)}`;
    }
    return { streams };
  }

  /** The listed streams in name order, with the metrics of the latest sample, and the streams that only the sample has. */
  streams() {
    const sampled = new Map(samples.latest?.byName);
    const merged = (this.listed ?? []).map((stream) => {
      const metrics = sampled.get(stream.name);
      sampled.delete(stream.name);
      return metrics ? { ...stream, ...metrics } : stream;
    });
    if (!sampled.size) return merged;
    merged.push(...[...sampled.values()].map((stream) => ({ ...stream, state: sampledState(stream) })));
    return merged.sort((one, other) => nameOrder.compare(one.name, other.name));
  }
}

/** Columns of stream tables. `wide` ones are hidden on phones, and `minor` ones on tablets too. */
const STREAM_COLUMNS = {
  name: { title: "Stream", class: "wrap", make: streamLink, fill: (cell, { view }) => {
    if (view) setStatus(cell.children[1] ?? cell.appendChild(el("span", { class: "tag" })), ...viewTag(view));
    else cell.children[1]?.remove();
  } },
  state: { title: "State", make: () => el("span", { class: "tag" }), fill: (cell, { state, error }) => {
    setStatus(cell.firstChild, stateText(state), STATE_TONES[state]);
    setAttribute(cell.firstChild, "title", error);
  } },
  activity: { title: "Last minute", class: "wide", make: makeSparkline, fill: (cell, { name }) => sparkline(cell.firstChild, samples.ratesOf(name)) },
  rate: { title: "Rows/s", number: true, text: (item) => formatCompact(item.rows_per_s) },
  end: { title: "Next offset", class: "wide", number: true, text: (item) => formatCount(item.end_offset) },
  subscribers: { title: "Subscribers", class: "wide", number: true, text: (item) => formatCount(item.subscribers) },
  publishers: { title: "Publishers", class: "minor", number: true, text: (item) => formatCount(item.publishers) },
  lag: { title: "Lag", hint: "Lag of the slowest subscriber, in frames", number: true, fill: (cell, item) => fillLag(cell, item.lag_frames) },
  size: { title: "Size", hint: "Size of the Parquet files of all tables", class: "minor", number: true, text: (item) => formatBytes(item.durable ? item.file_bytes : null) },
  last: { title: "Last row", class: "minor", number: true, text: lastRowText },
};

class StreamsPage {
  constructor() {
    Object.assign(this, { node: byId("view-streams"), section: "streams", page: 1 });
    this.directory = new StreamDirectory(() => this.render());
    this.table = new KeyedTable(byId("streams-table"), Object.values(STREAM_COLUMNS));
    this.fields = { q: byId("streams-search"), state: byId("streams-state"), sort: byId("streams-sort") };
    byId("streams-form").addEventListener("input", () => this.showPage(1));
    onSubmit(byId("streams-form"), () => byId("streams-table").querySelector("a")?.focus());
    byId("streams-previous").addEventListener("click", () => this.showPage(this.page - 1));
    byId("streams-next").addEventListener("click", () => this.showPage(this.page + 1));
  }

  enter({ query }) {
    for (const [key, field] of Object.entries(this.fields)) field.value = query.get(key) ?? "";
    this.page = Math.max(1, parseInt(query.get("page"), 10) || 1);
    this.directory.poller.start();
  }

  leave() {
    this.directory.poller.stop();
    this.directory.listed = null;
  }

  /** Applies the form and records it in the address, so that links and the back button restore it. */
  showPage(page) {
    if (page !== this.page) scrollTo(0, 0);
    this.page = page;
    const entries = [...Object.entries(this.fields).map(([key, field]) => [key, field.value]), ["page", page > 1 && page]];
    const query = String(new URLSearchParams(entries.filter(([, value]) => value)));
    this.render();
    history.replaceState(null, "", `#/streams${query && `?${query}`}`);
  }

  render() {
    const { listed, error } = this.directory, all = this.directory.streams();
    const search = this.fields.q.value.trim().toLowerCase(), state = this.fields.state.value, sort = this.fields.sort.value;
    const matching = all.filter((stream) => stream.name.toLowerCase().includes(search) && (!state || stream.state === state));
    if (sort) matching.sort((one, other) => (other[sort] ?? -1) - (one[sort] ?? -1));
    const pages = Math.max(1, Math.ceil(matching.length / STREAMS_PER_PAGE));
    if (listed) this.page = Math.min(this.page, pages);
    const first = (this.page - 1) * STREAMS_PER_PAGE, shown = matching.slice(first, first + STREAMS_PER_PAGE);
    this.table.update(shown, (stream) => stream.name, !listed ? "Loading…" : all.length ? "No stream matches." : "No streams yet.");

    const sample = samples.latest;
    const range = pages > 1 && shown.length ? `${formatCount(first + 1)} to ${formatCount(first + shown.length)} of ` : "";
    const sampled = sample?.stream_count > sample?.streams.length ? ` · live metrics cover the busiest ${sample.streams.length}` : "";
    setText(byId("streams-count"), listed ? `${range}${pluralize(matching.length, "stream")}${sampled}` : "");
    byId("streams-pages").hidden = pages === 1;
    byId("streams-previous").disabled = this.page === 1;
    byId("streams-next").disabled = this.page >= pages;
    const denial = session.adminDenialReason("control.read");
    setNotice(byId("streams-notice"), error ? `Cannot list the streams: ${error}` : denial && `This list may be incomplete. The full list ${denial}.`, error && "bad");
  }
}

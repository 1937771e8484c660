// Metric samples: subscribes to the broker's internal `_console` stream and keeps the last five minutes.

const SAMPLES_STREAM = "_console", HISTORY_PATH = "/console/history", MAX_SAMPLES = 300, STALE_AFTER_MS = 4000;

const total = (items, key) => items.reduce((sum, item) => sum + (item[key] ?? 0), 0);

function showConnectionState(link, text) {
  byId("connection").setAttribute("data-state", link);
  setText(byId("connection"), text);
}

class SampleFeed {
  constructor() {
    Object.assign(this, { all: [], receivedAt: 0, subscription: null, onSample: null });
    setInterval(() => {
      const isStale = performance.now() - this.receivedAt > STALE_AFTER_MS;
      if (isStale && byId("connection").getAttribute("data-state") === "live") showConnectionState("waiting", "no recent samples");
    }, 1000);
  }

  get latest() { return this.all.at(-1); }

  get isAllowed() { return session.can("data.read", SAMPLES_STREAM); }

  /** Rows per second of a stream over the last 60 samples, oldest first. Empty if the latest sample omits the stream. */
  ratesOf(name) {
    return this.latest?.byName.has(name) ? this.all.slice(-60).map((sample) => sample.byName.get(name)?.rows_per_s ?? 0) : [];
  }

  /** Subscribes with the current credentials. */
  restart() {
    this.subscription?.close();
    this.all = [];
    this.subscription = follow(SAMPLES_STREAM, {
      onGreeting: () => this.loadHistory(),
      onMessage: ({ row }) => {
        this.receivedAt = performance.now();
        showConnectionState("live", "live");
        this.add(row);
        if (this.latest) this.onSample(this.latest);
      },
      onRetry: (error) => showConnectionState("lost", `${error.message}, retrying`),
      onError: (error) => ([FORBIDDEN, ACCESS_DENIED].includes(error.code)
        ? showConnectionState("waiting", "no live metrics") : showConnectionState("lost", streamErrorText(error))),
    });
  }

  async loadHistory() {
    if (!session.canOnAllStreams("stats.read")) return;
    const last = this.latest;
    const { status, body } = await session.request("GET", HISTORY_PATH);
    // If the history is unavailable, the charts fill from live samples only.
    if (status !== 200) return;
    [...body, ...this.all.slice(this.all.indexOf(last) + 1)].forEach((sample) => this.add(sample));
    this.onSample(null);
  }

  /** Appends a sample, first dropping stored samples with the same or a later time (duplicates, or the broker's clock stepped back). */
  add(sample) {
    if (!Array.isArray(sample?.streams) || !Array.isArray(sample.shards) || !sample.writer) return;
    // The broker may have been downgraded, while the page was open, to a version without this field.
    sample.unlisted ??= { rows_per_s: 0, subscribers: 0, publishers: 0 };
    sample.byName = new Map(sample.streams.map((stream) => [stream.name, stream]));
    this.all = [...this.all.filter((stored) => stored.at < sample.at), sample];
    // Drop samples outside the chart window, and the first sample after a broker start, which has no rates.
    const inWindow = (stored) => stored.at > sample.at - MAX_WINDOW_S - 5 && (stored.elapsed_s !== null || this.all.length === 1);
    this.all = this.all.filter(inWindow).slice(-MAX_SAMPLES);
  }
}

const samples = new SampleFeed();

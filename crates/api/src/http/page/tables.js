// Summary tiles and the tables of streams, shards and closed connections.

const SERIES_COLORS = ["s1", "s2", "s3", "s4", "s5", "s6"];

/** A keyed table: each row's DOM nodes are created once and updated in place. */
class KeyedTable {
  /** `columns` is [{title, hint, number, make(key, item), fill(cell, item), text(item)}]; `empty` is shown when there are no rows. */
  constructor(table, columns, empty) {
    Object.assign(this, { columns, rows: new Map(), body: el("tbody") });
    const head = el("tr", {}, ...columns.map(({ title, hint, number }) =>
      el("th", { scope: "col", class: number ? "n" : null, title: hint, text: title })));
    this.emptyRow = el("tr", {}, el("td", { class: "empty", colspan: columns.length, text: empty }));
    table.replaceChildren(el("thead", {}, head), this.body);
  }

  update(items, key, decorate) {
    const present = new Set(items.map(key));
    for (const [name, row] of this.rows) {
      if (!present.has(name)) { row.node.remove(); this.rows.delete(name); }
    }
    items.forEach((item, index) => {
      const name = key(item);
      let row = this.rows.get(name);
      if (!row) {
        const cells = this.columns.map(({ number, make }) => el("td", { class: number ? "n" : null }, make ? make(name, item) : null));
        row = { node: el("tr", {}, ...cells), cells };
        this.rows.set(name, row);
      }
      this.columns.forEach(({ fill, text }, column) => (fill ? fill(row.cells[column], item) : text && setText(row.cells[column], text(item))));
      if (decorate) decorate(row.node, item);
      if (this.body.children[index] !== row.node) this.body.insertBefore(row.node, this.body.children[index] ?? null);
    });
    if (items.length) this.emptyRow.remove();
    else this.body.append(this.emptyRow);
  }
}

/** Draws `values` into a sparkline SVG, scaled to their maximum. */
function sparkline(svg, values) {
  const max = Math.max(1e-9, ...values);
  const points = values.map((value, index) => `${((index / Math.max(1, values.length - 1)) * 92).toFixed(1)},${(19 - (value / max) * 17).toFixed(1)}`);
  const text = points.join(" ");
  if (svg.firstChild.getAttribute("points") !== text) svg.firstChild.setAttribute("points", text);
}

function makeSparkline() {
  const svg = document.createElementNS(SVG_NAMESPACE, "svg");
  svg.setAttribute("class", "spark");
  svg.setAttribute("viewBox", "0 0 92 20");
  svg.setAttribute("aria-hidden", "true");
  svg.append(document.createElementNS(SVG_NAMESPACE, "polyline"));
  return svg;
}

function streamsGrid(selectStream, ratesOf) {
  const lag = (cell, { lag_frames: frames }) => {
    setText(cell, formatCount(frames));
    cell.classList.toggle("warning", frames > 1000);
  };
  return new KeyedTable(byId("streams-table"), [
    { title: "Stream", make: (name, item) => {
      const button = el("button", { type: "button", class: "name", title: `Show ${displayName(name)} below`, text: displayName(name), click: () => selectStream(name, true) });
      const tag = item.durable ? ["durable", "Rows are stored and can be replayed"] : ["live", "Rows are not stored"];
      return el("span", {}, button, el("span", { class: "tag", title: tag[1], text: tag[0] }));
    } },
    { title: "Last minute", make: makeSparkline, fill: (cell, item) => sparkline(cell.firstChild, ratesOf(item.name)) },
    { title: "Rows/s", number: true, text: (item) => formatCompact(item.rows_per_s) },
    { title: "Bytes/s", hint: "Row frame bytes per unfiltered subscriber", number: true, text: (item) => formatBytes(item.bytes_per_s) },
    { title: "Rows", hint: "Since the broker started", number: true, text: (item) => formatCount(item.rows) },
    { title: "End offset", hint: "Offset of the next row", number: true, text: (item) => formatCount(item.end_offset) },
    { title: "Subscribers", number: true, text: (item) => formatCount(item.subscribers) },
    { title: "Publishers", number: true, text: (item) => formatCount(item.publishers) },
    { title: "Lag", hint: "Lag of the slowest subscriber in the last second, in frames", number: true, fill: lag },
    { title: "Queued", hint: "Rows waiting to be committed", number: true, text: (item) => formatCount(item.queued_rows) },
    { title: "Rejected", hint: "Publish frames rejected since the broker started", number: true, text: (item) => formatCount(item.refused_frames) },
    { title: "Last row", number: true, text: (item) => formatAge(item.last_send_age_s) },
  ], "No streams. Declare one in streamcast.toml, or start the demo: streamcast-uring demo");
}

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

class SummaryTiles {
  constructor(parent, names) {
    this.tiles = Object.fromEntries(names.map(([key, name]) => {
      const tile = { value: el("span"), unit: el("small"), detail: el("p", { class: "detail" }) };
      tile.node = el("div", { class: "panel tile", "data-tile": key }, el("p", { class: "name", text: name }),
        el("p", { class: "value" }, tile.value, tile.unit), tile.detail);
      parent.append(tile.node);
      return [key, tile];
    }));
  }

  set(key, [value, unit], detail, tone) {
    const tile = this.tiles[key];
    setText(tile.value, value);
    setText(tile.unit, unit ?? "");
    setText(tile.detail, detail);
    tile.node.toggleAttribute("data-tone", false);
    if (tone) tile.node.setAttribute("data-tone", tone);
  }
}

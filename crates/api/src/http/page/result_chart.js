// The chart of a query result: candles for open, high, low and close columns, and lines for anything else.

const RESULT_CHART_HEIGHT_PX = 280, MAX_CATEGORIES = 50;
const CANDLE_COLUMNS = ["open", "high", "low", "close"];

const isTimeType = (type) => /^(timestamp|date)/i.test(type);
const isNumericType = (type) => /^(u?int|tinyint|smallint|bigint|float|double|real|decimal)/i.test(type);

/** Converts a cell of a time or numeric column to a chart coordinate. Times become Unix seconds; those without a zone are UTC. */
function coordinate(value, type) {
  if (value === null) return null;
  const number = isTimeType(type) ? Date.parse(/T[\d:.]+$/.test(value) ? `${value}Z` : value) / 1000 : Number(value.rawJSON ?? value);
  return Number.isFinite(number) ? number : null;
}

/** Lists what a result can plot over its first column, as {name, indices} with the positions of the plotted columns. */
function chartChoices({ columns }) {
  const numeric = columns.flatMap(({ name, type }, index) => (index > 0 && isNumericType(type) ? [{ name, indices: [index] }] : []));
  const candle = CANDLE_COLUMNS.flatMap((wanted) => numeric.find(({ name }) => name.toLowerCase() === wanted)?.indices ?? []);
  return candle.length === CANDLE_COLUMNS.length ? [{ name: "candles", indices: candle }, ...numeric] : numeric;
}

/**
 * Arranges a result for uPlot. Returns {xs, series: [{name, values}], labels, note}. A first column that is neither a time nor a
 * number gives one bar per row, named by `labels`. Otherwise the first text column splits the rows into series.
 */
function chartData({ columns, rows }, { indices }) {
  const cell = (row, index) => coordinate(row[index], columns[index].type);
  if (!isTimeType(columns[0].type) && !isNumericType(columns[0].type)) {
    const shown = rows.slice(0, MAX_CATEGORIES);
    const series = indices.map((index) => ({ name: columns[index].name, values: shown.map((row) => cell(row, index)) }));
    const note = shown.length < rows.length ? `the first ${MAX_CATEGORIES} rows` : "";
    return { xs: shown.map((row, x) => x), series, labels: shown.map((row) => formatCell(row[0])), note };
  }
  const split = columns.findIndex(({ type }) => /^(varchar|text|string|utf8)/i.test(type));
  const groups = [...Map.groupBy(rows.filter((row) => cell(row, 0) !== null), (row) => (split < 0 ? null : String(row[split])))];
  const shown = groups.slice(0, indices.length > 1 ? 1 : SERIES_COLORS.length);
  const xs = [...new Set(shown.flatMap(([, members]) => members.map((row) => cell(row, 0))))].sort((one, other) => one - other);
  const series = shown.flatMap(([group, members]) => indices.map((index) => {
    const byX = new Map(members.map((row) => [cell(row, 0), cell(row, index)]));
    return { name: (indices.length === 1 && group) || columns[index].name, values: xs.map((x) => byX.get(x) ?? null) };
  }));
  const note = shown.length < groups.length ? `only ${shown.map(([group]) => group).join(", ")}` : "";
  return { xs, series, labels: null, note };
}

/** Draws one candle per x value from the four series of `plot`. */
function drawCandles(plot) {
  const { ctx, data: [xs, opens, highs, lows, closes] } = plot;
  const at = (value, scale) => plot.valToPos(value, scale, true);
  const step = xs.reduce((least, x, index) => (index ? Math.min(least, at(x, "x") - at(xs[index - 1], "x")) : least), Infinity);
  const width = Math.max(1, Math.min(0.7 * step, 16 * devicePixelRatio)), line = Math.max(1, Math.round(devicePixelRatio));
  const [rising, falling] = [themeValue("good"), themeValue("bad")];
  xs.forEach((x, index) => {
    const prices = [opens, highs, lows, closes].map((values) => values[index]);
    if (prices.includes(null)) return;
    const [open, high, low, close] = prices.map((price) => at(price, "y"));
    ctx.fillStyle = closes[index] >= opens[index] ? rising : falling;
    ctx.fillRect(Math.round(at(x, "x") - line / 2), high, line, low - high);
    ctx.fillRect(at(x, "x") - width / 2, Math.min(open, close), width, Math.max(line, Math.abs(open - close)));
  });
}

class ResultChart {
  constructor(container, legend) {
    Object.assign(this, { container, legend, plot: null });
    new ResizeObserver(([{ contentRect: { width } }]) => width && this.plot?.setSize({ width, height: RESULT_CHART_HEIGHT_PX })).observe(container);
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.plot?.redraw());
  }

  /** Plots `choice`, an entry of `chartChoices(result)`. */
  show(result, choice) {
    const data = chartData(result, choice), { xs, series, labels } = data;
    const isCandles = choice.indices.length > 1, isTime = isTimeType(result.columns[0].type);
    const axis = { font: `11px ${themeValue("sans")}`, stroke: () => themeValue("faint"), ticks: { show: false } };
    const categories = labels ? { incrs: [1, 2, 5, 10], values: (plot, ticks) => ticks.map((x) => labels[x]?.slice(0, 14) ?? "") } : {};
    const isBars = labels && !isCandles;
    const paths = isCandles ? () => null : isBars ? uPlot.paths.bars({ size: [0.6, 60] }) : undefined;
    const margin = xs.length > 1 ? (xs.at(-1) - xs[0]) / (xs.length - 1) : 1;
    this.plot?.destroy();
    this.plot = new uPlot({
      width: this.container.clientWidth, height: RESULT_CHART_HEIGHT_PX, padding: [10, 24, 0, 0],
      legend: { show: false }, cursor: { y: false, drag: { x: false, y: false }, points: { show: !isCandles && undefined } },
      tzDate: (seconds) => uPlot.tzDate(new Date(seconds * 1000), "Etc/UTC"),
      scales: {
        x: { time: isTime, range: [xs[0] - margin, xs.at(-1) + margin] },
        y: isBars ? { range: (plot, min, max) => uPlot.rangeNum(Math.min(0, min), Math.max(0, max), 0.1, true) } : {},
      },
      axes: [
        { ...axis, space: 90, grid: { show: false }, ...categories },
        { ...axis, size: 72, grid: { width: 1, stroke: () => themeValue("line") }, values: (plot, ticks) => ticks.map((tick) => String(Number(tick.toPrecision(10)))) },
      ],
      series: [{}, ...series.map((entry, index) => {
        const color = () => themeValue(SERIES_COLORS[index]);
        return { width: 1.5, spanGaps: true, paths, stroke: color, fill: isBars ? color : undefined, points: { show: !paths && xs.length < 60 } };
      })],
      hooks: { draw: isCandles ? [drawCandles] : [], setCursor: [(plot) => this.renderLegend(data, isTime, isCandles, plot.cursor.idx)] },
    }, [xs, ...series.map(({ values }) => values)], this.container);
    this.plot.ctx.canvas.setAttribute("role", "img");
    this.plot.ctx.canvas.setAttribute("aria-label", `${choice.name} by ${result.columns[0].name}. The result table has the values.`);
    this.renderLegend(data, isTime, isCandles, null);
  }

  /** Shows the values under the cursor, or else the last ones. */
  renderLegend({ xs, series, labels, note }, isTime, isCandles, cursor) {
    const index = cursor ?? xs.length - 1;
    const x = index < 0 ? "" : labels?.[index] ?? (isTime ? new Date(xs[index] * 1000).toISOString() : String(xs[index]));
    const entries = series.map(({ name, values }, position) => {
      const swatch = isCandles ? null : el("i");
      if (swatch) swatch.style.background = `var(--${SERIES_COLORS[position]})`;
      return el("span", {}, swatch, `${name} `, el("b", { text: String(values[index] ?? "–") }));
    });
    this.legend.replaceChildren(el("span", { class: "time", text: x }), ...entries, el("span", { class: "time", text: note }));
  }
}

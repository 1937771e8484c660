// The chart of a query result: candles for open, high, low and close columns, bars for categories, and lines for anything else.

const RESULT_CHART_HEIGHT_PX = 280, MAX_LISTED_SERIES = 1000, SECONDS_PER_DAY = 86400;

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

/** Formats ticks in Unix seconds as UTC, as precisely as their `step` needs. The first tick of each day has the date below it. */
function timeTickLabels(plot, ticks, axis, space, step) {
  const parts = ticks.map((seconds) => new Date(Math.round(seconds * 1000)).toISOString().split("T"));
  const length = step < 1 ? 12 : step < 60 ? 8 : 5;
  return parts.map(([date, time], index) => {
    if (step >= SECONDS_PER_DAY) return date;
    return date === parts[index - 1]?.[0] ? time.slice(0, length) : `${time.slice(0, length)}\n${date}`;
  });
}

function numberTickLabels(plot, ticks) {
  return ticks.map((tick) => Number(tick.toPrecision(13))).map((tick) => (Math.abs(tick) < 1e12 ? String(tick) : tick.toExponential()));
}

/** Replaces the options of a select with [value, text] pairs, and keeps the selected value if it remains. */
function setOptions(select, options) {
  if (JSON.stringify(options) === JSON.stringify([...select.options].map(({ value, textContent }) => [value, textContent]))) return;
  const selected = select.value;
  select.replaceChildren(...options.map(([value, text]) => el("option", { value, text, selected: value === selected })));
}

class ResultChart {
  constructor() {
    Object.assign(this, { node: byId("sql-chart"), container: byId("sql-plot"), layout: null, plot: null });
    byId("sql-series").addEventListener("change", () => this.draw());
    byId("sql-group").addEventListener("change", () => this.draw());
    new ResizeObserver(([{ contentRect: { width } }]) => width && this.plot?.setSize({ width, height: RESULT_CHART_HEIGHT_PX })).observe(this.container);
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.plot?.redraw());
  }

  /** Plots a result, or hides the chart if the result is null or has nothing to plot. `isRefresh` keeps the user's selections. */
  show(result, isRefresh) {
    if (!isRefresh) for (const select of this.node.querySelectorAll("select")) select.replaceChildren();
    this.layout = result?.rows.length && result.columns.length > 1 ? new ChartLayout(result) : null;
    this.node.hidden = !this.layout?.choices.length;
    if (this.node.hidden) return;
    setOptions(byId("sql-series"), this.layout.choices.map(({ name }) => [name, name]));
    this.draw();
  }

  /** Offers the series in their select, and returns those to plot. Candles would hide each other, so they show one series. */
  selectedGroups(isCandles) {
    const { groups, keyIndices, result } = this.layout, select = byId("sql-group");
    const together = isCandles ? [] : [["", groups.length > SERIES_COLORS.length ? `the first ${SERIES_COLORS.length}` : "all"]];
    setOptions(select, [...together, ...groups.slice(0, MAX_LISTED_SERIES).map(({ key, name }) => [key, name])]);
    setText(byId("sql-group-name"), keyIndices.map((index) => result.columns[index].name).join(" · "));
    select.parentElement.hidden = !keyIndices.length || !groups.length;
    return select.value ? groups.filter(({ key }) => key === select.value) : groups.slice(0, SERIES_COLORS.length);
  }

  draw() {
    const choice = this.layout.choices[byId("sql-series").selectedIndex], isCandles = choice.indices.length > 1;
    const data = this.layout.data(choice, this.selectedGroups(isCandles));
    setText(byId("sql-axis"), data.axisTitle);
    setText(byId("sql-chart-note"), data.notes.join(" "));
    this.plot?.destroy();
    this.plot = new uPlot(this.options(data, isCandles), [data.xs, ...data.series.map(({ values }) => values)], this.container);
    this.plot.ctx.canvas.setAttribute("role", "img");
    this.plot.ctx.canvas.setAttribute("aria-label", `${choice.name} by ${data.axisTitle}. The result table has the values.`);
    this.renderLegend(data, isCandles, null);
  }

  options(data, isCandles) {
    const { scale, xs, labels, series } = data, isBars = scale === "category" && !isCandles;
    const axis = { font: `11px ${themeValue("sans")}`, stroke: () => themeValue("faint"), ticks: { show: false } };
    const xTicks = {
      time: { values: timeTickLabels, size: 40 },
      number: { values: numberTickLabels, size: 26, space: 130 },
      category: { incrs: [1, 2, 5, 10, 25], values: (plot, ticks) => ticks.map((x) => labels[x]?.slice(0, 14) ?? ""), size: 26 },
    }[scale];
    const paths = isCandles ? () => null : isBars ? uPlot.paths.bars({ size: [0.6, 60] }) : undefined;
    const first = xs[0] ?? 0, last = xs.at(-1) ?? 0;
    const yRange = (plot, min, max) => {
      if (min === null) return [0, 1];
      if (isBars) return min === 0 && max === 0 ? [0, 1] : [1.1 * Math.min(0, min), 1.1 * Math.max(0, max)];
      return axisRange(min, max, 0.1 * (max - min) || 0.01 * Math.abs(max));
    };
    return {
      width: this.container.clientWidth, height: RESULT_CHART_HEIGHT_PX, padding: [10, 24, 0, 0],
      legend: { show: false }, cursor: { y: false, drag: { x: false, y: false }, points: { show: !isCandles && undefined } },
      tzDate: (seconds) => uPlot.tzDate(new Date(seconds * 1000), "Etc/UTC"),
      scales: {
        x: { time: scale === "time", range: () => axisRange(first, last, last > first ? 0.6 * (last - first) / (xs.length - 1) : 1) },
        y: { range: yRange },
      },
      axes: [
        { ...axis, space: 90, grid: { show: false }, ...xTicks },
        { ...axis, size: (plot, texts) => Math.max(56, ...(texts ?? []).map((text) => 16 + 7 * text.length)), grid: { width: 1, stroke: () => themeValue("line") }, values: numberTickLabels },
      ],
      series: [{}, ...series.map(({ values }, index) => {
        const color = () => themeValue(SERIES_COLORS[index]), isSparse = values.filter((value) => value !== null).length < 60;
        return { width: 1.5, spanGaps: true, paths, stroke: color, fill: isBars ? color : undefined, points: { show: !paths && isSparse } };
      })],
      hooks: { draw: isCandles ? [drawCandles] : [], setCursor: [(plot) => this.renderLegend(data, isCandles, plot.cursor.idx)] },
    };
  }

  /** Shows the values under the cursor, or else the last ones. */
  renderLegend({ labels, series }, isCandles, cursor) {
    const index = cursor ?? labels.length - 1;
    const entries = series.map(({ name, cells }, position) => {
      const swatch = isCandles ? null : el("i");
      if (swatch) swatch.style.background = `var(--${SERIES_COLORS[position]})`;
      return el("span", {}, swatch, `${name} `, el("b", { text: cells[index] ?? "–" }));
    });
    byId("sql-legend").replaceChildren(el("span", { class: "time", text: labels[index] ?? "" }), ...entries);
  }
}

// Time-series charts drawn with uPlot. This wrapper adds stacking, theme colours, a legend and keyboard navigation.

/** The x axis grows with the available samples from the minimum to the maximum window. */
const MIN_WINDOW_S = 60, MAX_WINDOW_S = 300;
/** Lines are interrupted between samples that are further apart than this. */
const MAX_SAMPLE_GAP_S = 4;
const CHART_HEIGHT_PX = 148;

/** Current value of a CSS custom property, which depends on the light or dark theme. */
const themeValue = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

/** Removes trailing decimal zeros from an axis label: "1.50 kB" becomes "1.5 kB". */
const trimZeros = (text) => text.replace(/(\.\d*?)0+(?=\D|$)/, "$1").replace(/\.(?=\D|$)/, "");

class Chart {
  /**
   * `series(samples)` returns [{name, color, values}] with one value, or null, per sample. The y axis reaches at least `minTop`.
   * `empty` is displayed while no value is positive.
   */
  constructor(parent, { title, unit, format, series, stacked, logarithmic, minTop = 1, empty }) {
    Object.assign(this, { title, format, buildSeries: series, stacked, logarithmic, minTop, empty });
    Object.assign(this, { times: [], series: [], plottedColors: null, cursor: null, keyboardTime: null });
    this.legend = el("div", { class: "legend" });
    this.placeholder = el("p", { class: "placeholder", text: "collecting…" });
    const container = el("div", { class: "plot" }, this.placeholder);
    parent.append(el("figure", { class: "panel chart" },
      el("figcaption", {}, el("h2", { text: title }, el("span", { class: "unit", text: unit })), this.legend), container));
    this.plot = new uPlot(this.options(), [[], []], container);

    this.canvas = this.plot.ctx.canvas;
    this.canvas.tabIndex = 0;
    this.canvas.setAttribute("role", "img");
    this.canvas.setAttribute("aria-label", title);
    this.canvas.addEventListener("keydown", (event) => this.onKey(event));
    this.canvas.addEventListener("blur", () => this.moveCursor(null));
    this.plot.over.addEventListener("pointermove", () => { this.keyboardTime = null; });
    new ResizeObserver(([{ contentRect: { width } }]) => width && this.plot.setSize({ width, height: CHART_HEIGHT_PX })).observe(container);
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.plot.redraw());
  }

  options() {
    const axis = { font: `11px ${themeValue("sans")}`, stroke: () => themeValue("faint"), ticks: { show: false } };
    const timeLabels = (plot, ticks, index, space, step) => ticks.map((at) => formatTime(at * 1000).slice(0, step < 60 ? 8 : 5));
    const valueLabels = (plot, ticks) => ticks.map((value) => (value === null ? null : trimZeros(this.format(value))));
    // On a logarithmic axis, draw grid lines only at powers of ten.
    const gridTicks = (plot, ticks) => ticks.map((value) => (!this.logarithmic || Number.isInteger(Math.log10(value)) ? value : null));
    const grid = { width: 1, stroke: () => themeValue("line"), filter: gridTicks };
    return {
      width: 300, height: CHART_HEIGHT_PX, padding: [10, 24, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false, y: false }, points: { size: 6 } },
      scales: {
        x: { range: () => this.timeRange() },
        y: { distr: this.logarithmic ? 3 : 1, range: (plot, min, max) => this.valueRange(min, max) },
      },
      axes: [
        { ...axis, size: 22, space: 70, incrs: [15, 30, 60, 120], grid: { show: false }, values: timeLabels },
        { ...axis, size: 54, space: this.logarithmic ? 16 : 28, grid, values: valueLabels },
      ],
      series: [{}, {}],
      hooks: { setCursor: [(plot) => { this.cursor = plot.cursor.idx ?? null; this.renderLegend(); }] },
    };
  }

  timeRange() {
    const end = this.times.at(-1) ?? Date.now() / 1000;
    return [end - Math.min(MAX_WINDOW_S, Math.max(MIN_WINDOW_S, end - (this.times[0] ?? end))), end];
  }

  valueRange(min, max) {
    const top = Math.max(this.minTop, max ?? 0);
    if (!this.logarithmic) return [0, uPlot.rangeNum(0, top, 0.1, true)[1]];
    return uPlot.rangeLog(min > 0 ? Math.min(min, top / 10) : top / 10, top, 10, true);
  }

  update(samples) {
    // Sample index for each x value. A null entry is inserted into each gap, because uPlot breaks lines at nulls.
    const indices = samples.flatMap(({ at }, index) => (index && at - samples[index - 1].at > MAX_SAMPLE_GAP_S ? [null, index] : [index]));
    this.times = indices.map((index, x) => (index === null ? samples[indices[x - 1]].at + 1 : samples[index].at));
    this.series = this.buildSeries(samples).map((series) => ({ ...series, values: indices.map((index) => series.values[index] ?? null) }));

    const sums = indices.map(() => 0);
    const accumulate = (values) => values.map((value, x) => (indices[x] === null ? null : (sums[x] += value ?? 0)));
    // Reversed so that the first series is drawn last, on top of stacked series that add nothing to it.
    const plotted = this.series.filter(({ values }) => values.some((value) => value > 0))
      .map(({ color, values }) => ({ color, values: this.stacked ? accumulate(values) : values })).reverse();
    this.placeholder.hidden = plotted.length > 0;
    setText(this.placeholder, samples.length < 2 ? "collecting…" : this.empty);
    // uPlot hides an axis that has no series.
    if (!plotted.length) plotted.push({ color: "s6", values: indices.map(() => null) });

    this.plot.batch(() => {
      this.setPlottedSeries(plotted.map(({ color }) => color));
      this.plot.setData([this.times, ...plotted.map(({ values }) => values)]);
    });
    if (this.keyboardTime !== null) this.moveCursor(this.times.includes(this.keyboardTime) ? this.keyboardTime : null);
    this.renderLegend();
  }

  /** Replaces uPlot's series in place. Recreating the plot would drop the keyboard focus. */
  setPlottedSeries(colors) {
    if (colors.join() === this.plottedColors) return;
    this.plottedColors = colors.join();
    const { plot } = this, alphaHex = this.stacked ? "33" : "12";
    plot.delBand(null);
    while (plot.series.length > 1) plot.delSeries(plot.series.length - 1);
    colors.forEach((color, index) => {
      plot.addSeries({ width: 1.5, points: { show: false }, stroke: () => themeValue(color), fill: () => themeValue(color) + alphaHex });
      if (this.stacked && index > 0) plot.addBand({ series: [index, index + 1] });
    });
  }

  /** Moves the cursor with the keyboard and announces the selected values to screen readers. */
  onKey(event) {
    if (event.key === "Escape") { this.moveCursor(null); return; }
    const last = this.times.length - 1;
    const from = this.cursor ?? last + 1;
    const to = { ArrowLeft: from - 1, ArrowRight: from + 1, PageUp: from - 30, PageDown: from + 30, Home: 0, End: last }[event.key];
    if (to === undefined || last < 0) return;
    event.preventDefault();
    this.moveCursor(this.times[Math.min(last, Math.max(0, to))]);
    setText(byId("announcer"), `${this.title}, ${this.legend.textContent}`);
  }

  /** Pins the cursor to a time in Unix seconds, or hides it for null. */
  moveCursor(time) {
    this.keyboardTime = time;
    this.plot.setCursor(time === null ? { left: -10, top: -10 } : { left: Math.max(0, this.plot.valToPos(time, "x")), top: 0 });
  }

  /** Shows the unstacked values under the cursor, or the latest values, in the legend and the canvas's accessible name. */
  renderLegend() {
    const index = this.cursor ?? this.times.length - 1;
    const entries = this.series.map(({ name, color, values }) => {
      const swatch = el("i"), value = values[index] ?? null;
      swatch.style.background = `var(--${color})`;
      return el("span", {}, swatch, `${name} `, el("b", { text: value === null ? "–" : this.format(value) }));
    });
    if (this.cursor !== null && index < this.times.length) entries.unshift(el("span", { class: "time", text: formatZonedTime(this.times[index] * 1000) }));
    this.legend.replaceChildren(...entries);
    this.canvas?.setAttribute("aria-label", `${this.title}, the last five minutes. Now: ${this.legend.textContent || "no data"}`);
  }
}

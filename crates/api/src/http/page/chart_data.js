// Arranges a query result for a chart, and describes whatever the chart leaves out.

/** @typedef {import("./result_parser.js").QueryResult} QueryResult */
/** @typedef {import("./result_parser.js").ResultCell} ResultCell */
/** @typedef {{name: string, indices: number[]}} ChartChoice One plotted column, or the four of a candle. */
/** @typedef {{x: number, label: string, row: ResultCell[]}} ChartPoint */
/** @typedef {{name: string, values: (number | null)[], cells: ResultCell[]}} ChartSeries Both lists have one entry per x value. */
/**
 * @typedef {object} ChartData
 * @property {"time" | "number" | "category"} scale
 * @property {string} axisTitle
 * @property {number[]} xs In ascending order, in Unix seconds for times. A value repeats if a series has several rows for it.
 * @property {string[]} labels The text of each x value.
 * @property {ChartSeries[]} series
 * @property {string[]} notes
 */

const MAX_CATEGORIES = 50, MAX_NAMED_OMISSIONS = 8, MAX_LABEL_CHARS = 80;
const CANDLE_COLUMNS = ["open", "high", "low", "close"];
/** Integers whose spread is less than this fraction of their size are plotted as distances from the least. */
const MIN_RELATIVE_SPREAD = 1e-6;

/** @type {(type: string) => boolean} */
export const isNumericType = (type) => /^(U?(TINYINT|SMALLINT|INTEGER|BIGINT)|FLOAT|DOUBLE|DECIMAL\(.*\))$/.test(type);
/** @type {(type: string) => boolean} */
const isTimeType = (type) => /^(TIMESTAMP|TIMESTAMPTZ|DATE)$/.test(type);
/** @type {(count: number) => string} */
const rowCountText = (count) => `${count.toLocaleString("en-US")} ${count === 1 ? "row" : "rows"}`;

/** @param {ResultCell} cell */
function finiteNumber(cell) {
  const number = Number(cell ?? NaN);
  return Number.isFinite(number) ? number : null;
}

/**
 * Converts a date or a timestamp to Unix seconds. One without a zone is read as UTC, so that the axis shows it unchanged.
 * @param {ResultCell} cell
 */
function unixSeconds(cell) {
  const [, date, time = "T00:00:00", fraction = "0"] = /^(\d{4}-\d\d-\d\d)(T[\d:]+)?(\.\d+)?Z?$/.exec(cell ?? "") ?? [];
  return date ? Date.parse(`${date}${time}Z`) / 1000 + Number(fraction) : null;
}

/**
 * @param {ResultCell[]} row
 * @param {number[]} indices
 */
function rowLabel(row, indices) {
  const label = indices.map((index) => row[index] ?? "null").join(" · ");
  return label.length > MAX_LABEL_CHARS ? `${label.slice(0, MAX_LABEL_CHARS)}…` : label;
}

/**
 * @param {ResultCell[][]} rows
 * @param {number[]} indices
 */
const areRowsDistinct = (rows, indices) => new Set(rows.map((row) => rowKey(row, indices))).size === rows.length;
/** @type {(row: ResultCell[], indices: number[]) => string} */
const rowKey = (row, indices) => JSON.stringify(indices.map((index) => row[index]));

/**
 * Returns an axis range that contains `min` and `max`. uPlot's search for ticks never ends if their distance is lost in rounding,
 * so the range is wide enough for the size of its ends.
 * @param {number} min
 * @param {number} max
 * @param {number} margin
 */
export function axisRange(min, max, margin) {
  const least = Math.max(Math.abs(min), Math.abs(max)) * 1e-11;
  const padding = Math.max(margin, least) || 1;
  return [min - padding, max + padding];
}

/** The roles of a result's columns: the x axis, the keys that split the rows into series, and the values on offer. */
export class ChartLayout {
  /** @param {QueryResult} result */
  constructor(result) {
    const { columns, rows } = result;
    /** @type {(test: (type: string) => boolean) => number[]} */
    const indicesOf = (test) => columns.flatMap(({ type }, index) => (test(type) ? [index] : []));
    const numeric = indicesOf(isNumericType).filter((index) => index > 0);
    const candle = CANDLE_COLUMNS.flatMap((wanted) => numeric.find((index) => columns[index].name.toLowerCase() === wanted) ?? []);
    const hasCandles = candle.length === CANDLE_COLUMNS.length;
    const [firstTime] = indicesOf(isTimeType);
    const startsWithKey = !isNumericType(columns[0].type) && firstTime > 0;

    this.result = result;
    /** @type {ChartChoice[]} */
    this.choices = numeric.map((index) => ({ name: columns[index].name, indices: [index] }));
    if (hasCandles) this.choices.unshift({ name: "candles", indices: candle });
    // With one row per key, such as the latest trade of each symbol, bars say more than isolated points.
    this.xIndex = startsWithKey && (hasCandles || !areRowsDistinct(rows, [0])) ? firstTime : 0;
    this.xColumn = columns[this.xIndex];
    this.isCategorical = !isTimeType(this.xColumn.type) && !isNumericType(this.xColumn.type);
    this.keyIndices = this.#chooseKeys(indicesOf((type) => type === "VARCHAR" || type === "BOOLEAN").filter((index) => index !== this.xIndex));
    /** The rows of each series, in the order of their first appearance. It is empty for categories. */
    this.groups = [...Map.groupBy(this.isCategorical ? [] : rows, (row) => rowKey(row, this.keyIndices))]
      .map(([key, members]) => ({ key, name: rowLabel(members[0], this.keyIndices), rows: members }));
  }

  /**
   * Returns the fewest leading `candidates` that distinguish the rows of each x value, or else the first.
   * @param {number[]} candidates
   */
  #chooseKeys(candidates) {
    for (let count = 1; candidates.length > 1 && count <= Math.min(candidates.length, 3); count += 1) {
      const keys = candidates.slice(0, count);
      if (areRowsDistinct(this.result.rows, [this.xIndex, ...keys])) return keys;
    }
    return candidates.slice(0, 1);
  }

  /**
   * @param {ChartChoice} choice
   * @param {ChartLayout["groups"]} groups The entries of `groups` to plot.
   * @returns {ChartData}
   */
  data(choice, groups) {
    const data = this.isCategorical ? this.#categories(choice) : this.#series(choice, groups);
    const { isTruncated, rows } = this.result;
    if (isTruncated) data.notes.unshift(`The result was cut off after ${rowCountText(rows.length)}.`);
    const unplottable = data.series.reduce((sum, { cells, values }) => sum + cells.filter((cell, at) => cell !== null && values[at] === null).length, 0);
    if (unplottable) data.notes.push(`Not shown: ${unplottable} of the values, for being infinite or NaN.`);
    return data;
  }

  /**
   * @param {string} name
   * @param {ResultCell[]} cells
   */
  static #toSeries(name, cells) {
    return { name, cells, values: cells.map(finiteNumber) };
  }

  /**
   * @param {ChartChoice} choice
   * @returns {ChartData}
   */
  #categories({ indices }) {
    const { columns, rows } = this.result;
    const shown = rows.slice(0, MAX_CATEGORIES);
    const labelIndices = areRowsDistinct(shown, [0]) ? [0] : [0, ...this.keyIndices];
    return {
      scale: "category",
      axisTitle: labelIndices.map((index) => columns[index].name).join(" · "),
      xs: shown.map((row, x) => x),
      labels: shown.map((row) => rowLabel(row, labelIndices)),
      series: indices.map((index) => ChartLayout.#toSeries(columns[index].name, shown.map((row) => row[index]))),
      notes: shown.length < rows.length ? [`Not shown: ${rowCountText(rows.length - shown.length)} after the first ${MAX_CATEGORIES}.`] : [],
    };
  }

  /**
   * @param {ChartChoice} choice
   * @param {ChartLayout["groups"]} groups
   * @returns {ChartData}
   */
  #series({ indices }, groups) {
    const allRows = groups.flatMap(({ rows }) => rows);
    const { scale, axisTitle, position } = this.#xAxis(allRows);
    const pointsByGroup = groups.map(({ rows }) => rows.flatMap((row) => {
      const x = position(row[this.xIndex]);
      return x === null ? [] : [{ x, label: row[this.xIndex] ?? "", row }];
    }));
    const { slots, repeats } = alignPoints(pointsByGroup);
    const series = groups.flatMap(({ name }, group) => indices.map((index) => ChartLayout.#toSeries(
      (indices.length === 1 && name) || this.result.columns[index].name, slots.map(({ rows }) => rows[group]?.[index] ?? null))));

    const notes = [];
    const omitted = this.groups.filter((group) => !groups.includes(group));
    if (omitted.length) {
      const more = omitted.length > MAX_NAMED_OMISSIONS ? ` and ${(omitted.length - MAX_NAMED_OMISSIONS).toLocaleString("en-US")} more` : "";
      notes.push(`Not shown: ${omitted.slice(0, MAX_NAMED_OMISSIONS).map(({ name }) => name).join(", ")}${more}.`);
    }
    const unplaced = allRows.length - pointsByGroup.flat().length;
    if (unplaced) notes.push(`Not shown: ${rowCountText(unplaced)} whose ${this.xColumn.name} is null or out of range.`);
    if (repeats) notes.push(`Drawn at the same ${this.xColumn.name} as an earlier row of the series: ${rowCountText(repeats)}.`);
    return { scale, axisTitle, xs: slots.map(({ x }) => x), labels: slots.map(({ label }) => label), series, notes };
  }

  /**
   * @param {ResultCell[][]} rows
   * @returns {{scale: "time" | "number", axisTitle: string, position: (cell: ResultCell) => number | null}}
   */
  #xAxis(rows) {
    const { name, type } = this.xColumn;
    if (isTimeType(type)) {
      const zone = { TIMESTAMPTZ: " (UTC)", TIMESTAMP: " (local time, without a zone)" }[type] ?? "";
      return { scale: "time", axisTitle: name + zone, position: unixSeconds };
    }
    const cells = rows.flatMap((row) => row[this.xIndex] ?? []);
    if (cells.length && cells.every((cell) => /^-?\d+$/.test(cell))) {
      const integers = cells.map(BigInt);
      const min = integers.reduce((least, value) => (value < least ? value : least));
      const max = integers.reduce((most, value) => (value > most ? value : most));
      if (Math.abs(Number(min)) * MIN_RELATIVE_SPREAD > Math.max(1, Number(max - min))) {
        const axisTitle = `${name} ${min < 0n ? `+ ${-min}` : `− ${min}`}`;
        return { scale: "number", axisTitle, position: (cell) => (cell === null ? null : Number(BigInt(cell) - min)) };
      }
    }
    return { scale: "number", axisTitle: name, position: finiteNumber };
  }
}

/**
 * Merges the points of several series into the common x values that uPlot requires. A slot holds at most one row of each series,
 * and `repeats` counts the rows that needed a further slot for their x value.
 * @param {ChartPoint[][]} pointsBySeries
 */
function alignPoints(pointsBySeries) {
  /** @type {Map<number, {x: number, label: string, rows: ResultCell[][]}[]>} */
  const slotsByX = new Map();
  let repeats = 0;
  pointsBySeries.forEach((points, series) => {
    for (const [x, sharing] of Map.groupBy(points, (point) => point.x)) {
      const slots = slotsByX.get(x) ?? [];
      slotsByX.set(x, slots);
      sharing.forEach(({ label, row }, index) => {
        slots[index] ??= { x, label, rows: [] };
        slots[index].rows[series] = row;
      });
      repeats += sharing.length - 1;
    }
  });
  return { slots: [...slotsByX.values()].flat().toSorted((one, other) => one.x - other.x), repeats };
}

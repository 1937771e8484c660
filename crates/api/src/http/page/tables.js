// Tables, sparklines and summary tiles.

const LAG_WARNING = 1000;

const columnClass = (column) => [column.number && "n", column.class].filter(Boolean).join(" ") || null;

/** A keyed table: each row's DOM nodes are created once and updated in place. */
class KeyedTable {
  /** `columns` is [{title, hint, class, number, make(key, item), fill(cell, item), text(item)}]; `empty` is shown when there are no rows. */
  constructor(table, columns, empty = "") {
    Object.assign(this, { columns, empty, rows: new Map(), body: el("tbody") });
    const head = el("tr", {}, ...columns.map((column) => el("th", { scope: "col", class: columnClass(column), title: column.hint, text: column.title })));
    this.emptyRow = el("tr", {}, el("td", { class: "empty", colspan: columns.length }));
    table.replaceChildren(el("thead", {}, head), this.body);
  }

  update(items, key, empty = this.empty) {
    const present = new Set(items.map(key));
    for (const [name, row] of this.rows) {
      if (!present.has(name)) { row.node.remove(); this.rows.delete(name); }
    }
    items.forEach((item, index) => {
      const name = key(item);
      let row = this.rows.get(name);
      if (!row) {
        const cells = this.columns.map((column) => el("td", { class: columnClass(column), "data-label": column.title }, column.make?.(name, item)));
        row = { node: el("tr", {}, ...cells), cells };
        this.rows.set(name, row);
      }
      this.columns.forEach(({ fill, text }, column) => (fill ? fill(row.cells[column], item) : text && setText(row.cells[column], text(item))));
      for (const cell of row.cells) cell.classList.toggle("blank", cell.textContent === "–");
      if (this.body.children[index] !== row.node) this.body.insertBefore(row.node, this.body.children[index] ?? null);
    });
    setText(this.emptyRow.firstChild, empty);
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

function fillLag(cell, lag) {
  setText(cell, formatCount(lag));
  cell.classList.toggle("warning", lag > LAG_WARNING);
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
    setAttribute(tile.node, "data-tone", tone);
  }
}

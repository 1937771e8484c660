// The list of the tables that the user may read, with their columns, from `information_schema`.

/** @typedef {import("./query_client.js").QueryClient} QueryClient */
/** @typedef {import("./sql_examples.js").TableColumn} TableColumn */

const MAX_LISTED_TABLES = 200;
/** Short forms of the longest type names. Each is also valid in a cast. */
const SHORT_TYPE_NAMES = new Map([["timestamp with time zone", "timestamptz"], ["double precision", "double"], ["character varying", "varchar"]]);

export class TableList {
  /** @type {string[]} */
  names = [];
  #generation = 0;

  /**
   * @param {object} options
   * @param {HTMLElement} options.node
   * @param {QueryClient} options.client
   * @param {(tag: string, attributes?: object, ...children: Node[]) => HTMLElement} options.el
   * @param {(name: string) => void} options.onPick Receives the name of a table or column that the user clicks.
   * @param {() => void} options.onChange Runs after `names` has changed.
   */
  constructor({ node, client, el, onPick, onChange }) {
    this.client = client;
    this.el = el;
    this.onPick = onPick;
    this.onChange = onChange;
    this.list = /** @type {HTMLElement} */ (node.querySelector("ul"));
    this.status = /** @type {HTMLElement} */ (node.querySelector(".status"));
    this.search = /** @type {HTMLInputElement} */ (node.querySelector("input"));
    this.search.addEventListener("input", () => this.#render());
  }

  /**
   * Empties the list and shows `text` in its place.
   * @param {string} text
   */
  clear(text) {
    this.#generation += 1;
    this.names = [];
    this.list.replaceChildren();
    this.status.textContent = text;
    this.onChange();
  }

  async load() {
    this.clear("Loading…");
    const generation = this.#generation;
    const { result, error } = await this.client.rows("SELECT table_name FROM information_schema.tables ORDER BY table_name");
    if (generation !== this.#generation) return;
    if (!result) {
      this.clear(error);
      return;
    }
    this.names = result.rows.map(([name]) => name ?? "");
    this.#render();
    this.onChange();
  }

  /**
   * Fetches the columns of some tables. A table that does not exist has none.
   * @param {string[]} names
   * @returns {Promise<{columns: TableColumn[][], error?: string}>}
   */
  async columnsOf(names) {
    const literals = names.map((name) => `'${name.replaceAll("'", "''")}'`).join(", ");
    const { result, error } = await this.client.rows(
      `SELECT table_name, column_name, data_type FROM information_schema.columns WHERE table_name IN (${literals}) ORDER BY ordinal_position`);
    const rows = result?.rows ?? [];
    const columns = names.map((wanted) => rows.filter(([table]) => table === wanted).map(([, name, type]) => ({ name: name ?? "", type: type ?? "" })));
    return { columns, error };
  }

  #render() {
    const wanted = this.search.value.trim().toLowerCase();
    const found = this.names.filter((name) => name.toLowerCase().includes(wanted));
    this.list.replaceChildren(...found.slice(0, MAX_LISTED_TABLES).map((name) => this.#tableItem(name)));
    if (found.length > MAX_LISTED_TABLES) this.status.textContent = `Search to see the other ${found.length - MAX_LISTED_TABLES} tables.`;
    else this.status.textContent = found.length ? "" : "No tables.";
  }

  /** @param {string} name */
  #nameButton(name) {
    return this.el("button", { type: "button", class: "name", title: "Insert into the query", text: name, click: () => this.onPick(name) });
  }

  /** @param {string} name */
  #tableItem(name) {
    const columns = this.el("ul", { hidden: true });
    const toggle = this.el("button", { type: "button", class: "toggle", "aria-label": `Columns of ${name}`, "aria-expanded": "false" });
    toggle.addEventListener("click", () => {
      columns.hidden = !columns.hidden;
      toggle.ariaExpanded = String(!columns.hidden);
      if (!columns.hidden) this.#showColumns(name, columns);
    });
    return this.el("li", {}, toggle, this.#nameButton(name), columns);
  }

  /**
   * @param {string} table
   * @param {HTMLElement} list
   */
  async #showColumns(table, list) {
    if (!list.hasChildNodes()) list.append(this.el("li", { text: "Loading…" }));
    const { columns: [columns], error } = await this.columnsOf([table]);
    list.replaceChildren(...columns.map(({ name, type }) =>
      this.el("li", {}, this.#nameButton(name), this.el("span", { text: SHORT_TYPE_NAMES.get(type) ?? type }))));
    if (!columns.length) list.append(this.el("li", { text: error ?? "The table no longer exists." }));
  }
}

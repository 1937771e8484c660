// A table of columns with a name, a type and a nullable flag each: a view of a row schema for those who do not know JSON Schema.

/** @typedef {Record<string, any>} ColumnSchema */
/** @typedef {{name: string, spec: ColumnSchema, isRequired: boolean}} EditedColumn */

/**
 * The types on offer, as labels and the keywords that select them. The first that fits a column describes it.
 * @type {Record<string, ColumnSchema>}
 */
const COLUMN_TYPES = {
  "text": { type: "string" },
  "integer": { type: "integer" },
  "decimal (exact)": { type: "string", format: "decimal" },
  "floating point": { type: "number" },
  "timestamp": { type: "string", format: "date-time" },
  "date": { type: "string", format: "date" },
  "boolean": { type: "boolean" },
  "epoch seconds": { type: "integer", format: "epoch-s" },
  "epoch milliseconds": { type: "integer", format: "epoch-ms" },
  "epoch microseconds": { type: "integer", format: "epoch-us" },
  "epoch nanoseconds": { type: "integer", format: "epoch-ns" },
  "32-bit integer": { type: "integer", format: "int32" },
  "32-bit floating point": { type: "number", format: "float" },
  "binary, as base64": { type: "string", contentEncoding: "base64" },
  "binary, as hex": { type: "string", contentEncoding: "base16" },
};
const DECIMAL_TYPE = "decimal (exact)", OTHER_TYPE = "see the JSON Schema", MAX_DECIMAL_DIGITS = 38;

/**
 * Returns the key of `COLUMN_TYPES` that describes a column, or `OTHER_TYPE`.
 * @param {ColumnSchema} spec
 */
function columnTypeLabel(spec) {
  const type = [spec.type].flat().filter((name) => name !== "null").join();
  const format = String(spec.format ?? "").replace(/^(int64|double)$/, "").replace(/^decimal\(\d+,\d+\)$/, "decimal");
  const found = Object.entries(COLUMN_TYPES).find(([, known]) =>
    known.type === type && (known.format ?? "") === format && known.contentEncoding === spec.contentEncoding);
  return found && spec.format !== "decimal" ? found[0] : OTHER_TYPE;
}

/** The fields of one column. */
class ColumnFields {
  /**
   * @param {HTMLTemplateElement} template
   * @param {EditedColumn} column
   */
  constructor(template, column) {
    this.column = column;
    this.node = /** @type {HTMLElement} */ (template.content.children[0].cloneNode(true));
    /** @type {(name: string) => HTMLInputElement} */
    const field = (name) => /** @type {HTMLInputElement} */ (this.node.querySelector(`[data-field="${name}"]`));
    this.name = field("name");
    this.type = field("type");
    this.nullable = field("nullable");
    this.digits = field("digits");
    this.scale = field("scale");
    this.decimal = field("decimal");
    this.remove = field("remove");

    const { name, spec, isRequired } = column;
    this.initialType = columnTypeLabel(spec);
    const labels = [...Object.keys(COLUMN_TYPES), ...this.initialType === OTHER_TYPE ? [OTHER_TYPE] : []];
    this.type.append(...labels.map((label) => new Option(label, label)));
    this.type.value = this.initialType;
    this.name.value = name;
    this.nullable.checked = !isRequired || [spec.type, spec.anyOf?.map?.((/** @type {ColumnSchema} */ member) => member?.type)].flat().includes("null");
    const [, digits, scale] = /^decimal\((\d+),(\d+)\)$/.exec(spec.format) ?? [];
    if (digits) [this.digits.value, this.scale.value] = [digits, scale];
    this.showTypeFields();
  }

  showTypeFields() {
    this.decimal.hidden = this.type.value !== DECIMAL_TYPE;
    // A reference or a union has no `type` to which null could be added.
    this.nullable.disabled = this.type.value === OTHER_TYPE && this.column.spec.type === undefined;
  }

  /**
   * Returns the column as edited. It keeps its other keywords, such as constraints, unless its type was changed.
   * @returns {EditedColumn}
   */
  read() {
    const name = this.name.value.trim(), isNullable = this.nullable.checked;
    if (this.nullable.disabled) return { ...this.column, name };
    const spec = { ...this.type.value === this.initialType ? this.column.spec : COLUMN_TYPES[this.type.value] };
    const types = [...[spec.type].flat().filter((type) => type !== "null"), ...isNullable ? ["null"] : []];
    spec.type = types.length === 1 ? types[0] : types;
    if (this.type.value === DECIMAL_TYPE) spec.format = `decimal(${this.digits.valueAsNumber || 0},${this.scale.valueAsNumber || 0})`;
    return { name, spec, isRequired: !isNullable };
  }

  /**
   * Marks the first invalid field and describes its problem, or returns "".
   * @param {string[]} earlierNames
   */
  check(earlierNames) {
    const name = this.name.value.trim(), isDecimal = this.type.value === DECIMAL_TYPE;
    /** @type {(field: HTMLInputElement, least: number, most: number) => boolean} */
    const isOutside = ({ valueAsNumber: value }, least, most) => isDecimal && !(Number.isInteger(value) && value >= least && value <= most);
    /** @type {[HTMLInputElement, string | false][]} */
    const problems = [
      [this.name, !name && `Column ${earlierNames.length + 1} needs a name.`],
      [this.name, earlierNames.includes(name) && `Two columns are named ${name}.`],
      [this.digits, isOutside(this.digits, 1, MAX_DECIMAL_DIGITS) && `${name}: a decimal has 1 to ${MAX_DECIMAL_DIGITS} digits.`],
      [this.scale, isOutside(this.scale, 0, this.digits.valueAsNumber) && `${name}: 0 to ${this.digits.value} of its digits can follow the point.`],
    ];
    const [invalid, problem] = problems.find(([, text]) => text) ?? [];
    for (const [field] of problems) field.ariaInvalid = field === invalid ? "true" : null;
    return problem || "";
  }
}

export class ColumnEditor {
  /** @type {ColumnFields[]} */
  #rows = [];
  #list;
  #template;
  #addButton;
  #onEdit;

  /**
   * @param {HTMLFieldSetElement} node Holds the list of columns, the template of a column, and the button that adds one.
   * @param {() => void} onEdit Called after each change by the user.
   */
  constructor(node, onEdit) {
    this.#list = /** @type {HTMLElement} */ (node.querySelector("ol"));
    this.#template = /** @type {HTMLTemplateElement} */ (node.querySelector("template"));
    this.#addButton = /** @type {HTMLElement} */ (node.querySelector('[data-field="add"]'));
    this.#onEdit = onEdit;
    this.#addButton.addEventListener("click", () => {
      this.#append({ name: "", spec: COLUMN_TYPES.text, isRequired: true }).name.focus();
      onEdit();
    });
  }

  /** @param {EditedColumn[]} columns */
  show(columns) {
    this.#rows = [];
    this.#list.replaceChildren();
    for (const column of columns) this.#append(column);
  }

  read() {
    return this.#rows.map((row) => row.read());
  }

  /** Marks the invalid fields, and describes the first problem or returns "". */
  check() {
    const names = this.#rows.map((row) => row.name.value.trim());
    return this.#rows.map((row, index) => row.check(names.slice(0, index))).find(Boolean) ?? "";
  }

  /** @param {EditedColumn} column */
  #append(column) {
    const row = new ColumnFields(this.#template, column);
    row.node.addEventListener("input", () => {
      row.showTypeFields();
      this.#onEdit();
    });
    row.remove.addEventListener("click", () => {
      const index = this.#rows.indexOf(row);
      this.#rows.splice(index, 1);
      row.node.remove();
      (this.#rows[index]?.name ?? this.#addButton).focus();
      this.#onEdit();
    });
    this.#rows.push(row);
    this.#list.append(row.node);
    return row;
  }
}

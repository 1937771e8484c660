// Parses a query result in the `json` format as it arrives, and keeps a bounded part of it.

/** @typedef {{name: string, type: string}} ResultColumn */
/** @typedef {string | null} ResultCell The content of a string, or the JSON text of any other value, so that no number is rounded. */
/** @typedef {{columns: ResultColumn[], rows: ResultCell[][], isTruncated: boolean}} QueryResult */

const MAX_RESULT_ROWS = 50000, MAX_RESULT_CELLS = 500000, MAX_RESULT_BYTES = 16e6;
/** The number of open brackets in the document, in its lists of columns and rows, and in one column or row. */
const DOCUMENT_DEPTH = 1, LIST_DEPTH = 2, ROW_DEPTH = 3;

export class ResultParser {
  /** @type {QueryResult} */
  result = { columns: [], rows: [], isTruncated: false };
  /** True once the document's closing brace has arrived. */
  isComplete = false;

  #decoder = new TextDecoder();
  #bytes = 0;
  #depth = 0;
  #isInString = false;
  #isEscaped = false;
  #hasColumns = false;
  /** The start of the current cell, or of the list of columns, from earlier chunks. */
  #pending = "";
  /** @type {ResultCell[] | null} */
  #row = null;

  /**
   * Consumes the next chunk. Returns false if the result has reached a limit, after which no more chunks may follow.
   * @param {Uint8Array} bytes
   */
  push(bytes) {
    this.#bytes += bytes.length;
    this.#scan(this.#decoder.decode(bytes, { stream: true }));
    if (this.#bytes > MAX_RESULT_BYTES && !this.isComplete) this.result.isTruncated = true;
    return !this.result.isTruncated;
  }

  /** @param {string} text */
  #scan(text) {
    let start = 0;
    /** @param {number} end */
    const take = (end) => {
      const taken = this.#pending + text.slice(start, end);
      this.#pending = "";
      start = end + 1;
      return taken;
    };
    for (let at = 0; at < text.length && !this.result.isTruncated; at += 1) {
      const character = text[at];
      if (this.#isInString) {
        this.#isInString = this.#isEscaped || character !== '"';
        this.#isEscaped = !this.#isEscaped && character === "\\";
      } else if (character === '"') {
        this.#isInString = true;
      } else if (character === "[" || character === "{") {
        this.#depth += 1;
        if (character === "[" && this.#depth === (this.#hasColumns ? ROW_DEPTH : LIST_DEPTH)) {
          take(at);
          if (this.#hasColumns) this.#startRow();
        }
      } else if (character === "," && this.#depth === ROW_DEPTH && this.#row) {
        this.#addCell(take(at));
      } else if (character === "]" || character === "}") {
        if (this.#depth === ROW_DEPTH && this.#row) this.#endRow(take(at));
        else if (this.#depth === LIST_DEPTH && !this.#hasColumns) this.#setColumns(take(at));
        else if (this.#depth === DOCUMENT_DEPTH) this.isComplete = this.#hasColumns;
        this.#depth -= 1;
      }
    }
    this.#pending += text.slice(start);
  }

  /** @param {string} text */
  #setColumns(text) {
    this.result.columns = JSON.parse(`[${text}]`);
    this.#hasColumns = true;
  }

  #startRow() {
    const { columns, rows } = this.result;
    if (rows.length >= MAX_RESULT_ROWS || rows.length * columns.length >= MAX_RESULT_CELLS) this.result.isTruncated = true;
    else this.#row = [];
  }

  /** @param {string} text */
  #addCell(text) {
    if (text === "null") this.#row?.push(null);
    else this.#row?.push(text.startsWith('"') ? JSON.parse(text) : text);
  }

  /** @param {string} lastCell */
  #endRow(lastCell) {
    if (lastCell) this.#addCell(lastCell);
    if (this.#row) this.result.rows.push(this.#row);
    this.#row = null;
  }
}

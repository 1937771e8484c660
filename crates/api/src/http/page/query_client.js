// The client of `POST /v1/query`.

/** @typedef {import("./result_parser.js").QueryResult} QueryResult */
/** @typedef {{status: number, body: any}} HttpOutcome */

const QUERY_PATH = "/v1/query";
/** The broker ends a query at its own timeout. This one only detects a dead connection. */
const QUERY_TIMEOUT_MS = 3600e3;
/** The browser holds a download until it is complete, so that a failed query leaves no partial file. */
const MAX_DOWNLOAD_BYTES = 500e6;
const MAX_ERROR_LINE_BYTES = 1 << 16;
const INCOMPLETE_RESULT = "The connection ended before the result was complete.";

/**
 * Returns the error line with which the broker ends a response that fails after its first byte, or null.
 * @param {Uint8Array[]} lastChunks
 */
function lateError(lastChunks) {
  const decoder = new TextDecoder();
  const text = lastChunks.map((chunk) => decoder.decode(chunk, { stream: true })).join("");
  const line = text.slice(text.lastIndexOf("\n", text.length - 2) + 1);
  if (!line.startsWith('{"error":{')) return null;
  try { return JSON.parse(line); } catch { return null; }
}

export class QueryClient {
  /**
   * @param {object} dependencies
   * @param {{request(method: string, path: string, options: object): Promise<HttpOutcome>}} dependencies.session
   * @param {(outcome: HttpOutcome) => string} dependencies.errorText
   * @param {typeof import("./result_parser.js").ResultParser} dependencies.Parser
   */
  constructor({ session, errorText, Parser }) {
    this.session = session;
    this.errorText = errorText;
    this.Parser = Parser;
  }

  /**
   * Runs a query, and ends it as soon as its result exceeds what the console keeps.
   * @param {string} sql
   * @param {AbortController} [controller]
   * @returns {Promise<{result: QueryResult, error?: undefined} | {result?: undefined, error: string}>}
   */
  async rows(sql, controller) {
    const parser = new this.Parser();
    const error = await this.#stream({ sql, format: "json" }, controller, (chunk) => parser.push(chunk));
    if (error) return { error };
    const { result } = parser;
    if (result.isTruncated && !result.rows.length) return { error: "The first row is too large for the console. Download the result instead." };
    return parser.isComplete || result.isTruncated ? { result } : { error: INCOMPLETE_RESULT };
  }

  /**
   * Runs a query and returns its whole result as a file.
   * @param {{sql: string, format: string}} query
   * @param {AbortController} controller
   * @param {(bytes: number) => void} onProgress
   * @returns {Promise<{file: Blob, error?: undefined} | {file?: undefined, error: string}>}
   */
  async file(query, controller, onProgress) {
    /** @type {Uint8Array<ArrayBuffer>[]} */
    const chunks = [];
    let bytes = 0;
    const error = await this.#stream(query, controller, (chunk) => {
      chunks.push(chunk);
      bytes += chunk.length;
      onProgress(bytes);
      return bytes <= MAX_DOWNLOAD_BYTES;
    });
    if (bytes > MAX_DOWNLOAD_BYTES) return { error: `The result exceeds ${MAX_DOWNLOAD_BYTES / 1e6} MB. Export it with the query command.` };
    return error ? { error } : { file: new Blob(chunks, { type: "application/octet-stream" }) };
  }

  /**
   * Passes the response to `consume` until that returns false. Resolves to the text of an error, or to "".
   * @param {{sql: string, format: string}} query
   * @param {AbortController | undefined} controller
   * @param {(chunk: Uint8Array<ArrayBuffer>) => boolean} consume
   */
  async #stream(query, controller, consume) {
    /** @type {Uint8Array[]} */
    const lastChunks = [];
    let lastBytes = 0;
    const outcome = await this.session.request("POST", QUERY_PATH, {
      headers: { "Content-Type": "application/json" }, body: JSON.stringify(query), timeoutMs: QUERY_TIMEOUT_MS, controller,
      /** @param {Uint8Array<ArrayBuffer>} chunk */
      onChunk(chunk) {
        lastChunks.push(chunk);
        lastBytes += chunk.length;
        while (lastBytes - lastChunks[0].length > MAX_ERROR_LINE_BYTES) lastBytes -= lastChunks.shift()?.length ?? 0;
        return consume(chunk);
      },
    });
    const body = lateError(lastChunks);
    if (body) return this.errorText({ status: 200, body });
    if (outcome.status === 200) return "";
    return lastChunks.length ? INCOMPLETE_RESULT : this.errorText(outcome);
  }
}

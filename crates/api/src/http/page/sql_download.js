// Saves the whole result of a query as a file.

/** @typedef {import("./query_client.js").QueryClient} QueryClient */

/** Time for the browser to start saving a file before its URL is revoked. */
const DOWNLOAD_URL_LIFETIME_MS = 60000;

export class ResultDownload {
  /** @type {AbortController | null} */
  #controller = null;

  /**
   * @param {object} options
   * @param {QueryClient} options.client
   * @param {(bytes: number) => string} options.formatBytes
   * @param {(text: string, tone?: string) => void} options.onStatus Runs at each step, after `isRunning` has changed.
   */
  constructor({ client, formatBytes, onStatus }) {
    this.client = client;
    this.formatBytes = formatBytes;
    this.onStatus = onStatus;
  }

  get isRunning() { return this.#controller !== null; }

  /**
   * Runs the query and saves its result. A link to the endpoint would not do, because it cannot carry the credentials.
   * @param {{sql: string, format: string}} query
   */
  async start(query) {
    this.cancel();
    const controller = new AbortController();
    const name = `result.${query.format}`;
    this.#controller = controller;
    this.onStatus(`Downloading ${name}…`);
    const { file, error } = await this.client.file(query, controller, (bytes) => {
      if (controller === this.#controller) this.onStatus(`Downloading ${name}… ${this.formatBytes(bytes)}`);
    });
    if (controller !== this.#controller) return;
    this.#controller = null;
    if (!file) {
      this.onStatus(`The download failed: ${error}`, "bad");
      return;
    }
    const link = document.createElement("a");
    link.href = URL.createObjectURL(file);
    link.download = name;
    link.click();
    setTimeout(() => URL.revokeObjectURL(link.href), DOWNLOAD_URL_LIFETIME_MS);
    this.onStatus(`Downloaded ${name}, ${this.formatBytes(file.size)}.`, "good");
  }

  cancel() {
    if (!this.#controller) return;
    this.#controller.abort();
    this.#controller = null;
    this.onStatus("The download was cancelled.");
  }
}

// Splits a response into lines.

import { interrupted } from "./http.js";

/** The lines of a response body, which is read only on demand. */
export class LineReader {
  readonly #reader: ReadableStreamDefaultReader<Uint8Array>;
  readonly #decoder = new TextDecoder();
  #lines: string[] = [];
  #index = 0;
  #incomplete = "";

  constructor(body: ReadableStream<Uint8Array>) {
    this.#reader = body.getReader();
  }

  /** The next line, or undefined if that needs `fill`. */
  get line(): string | undefined {
    return this.#lines[this.#index];
  }

  advance(): void {
    this.#index += 1;
  }

  /** Reads until there is a line. Returns false at the end of the body. */
  async fill(): Promise<boolean> {
    while (this.line === undefined) {
      const { done, value } = await this.#reader.read().catch((cause) => Promise.reject(interrupted(cause)));
      if (done) return false;
      this.#lines = this.#decoder.decode(value, { stream: true }).split("\n");
      this.#lines[0] = this.#incomplete + this.#lines[0];
      this.#incomplete = this.#lines.pop()!;
      this.#index = 0;
    }
    return true;
  }
}

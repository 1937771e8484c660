// The buffer between a subscription's streams and its consumer.

import type { Message } from "./message.js";

export interface BufferOptions {
  /** Limits on unconsumed rows; default 10,000 rows and 32 Mi characters. A snapshot is always buffered whole. */
  maxBufferedRows?: number;
  maxBufferedChars?: number;
}

/** Rows in order, and between them the actions that run once the consumer has handled all earlier rows. */
export class MessageQueue<Row> {
  /** The number of buffered rows. */
  rows = 0;
  #chars = 0;
  readonly #maxRows: number;
  readonly #maxChars: number;
  /** New entries are appended to `#incoming`, and taken from the end of `#outgoing`. */
  #incoming: (Message<Row> | (() => void))[] = [];
  #outgoing: (Message<Row> | (() => void))[] = [];
  #arrival: PromiseWithResolvers<void> | undefined;

  constructor({ maxBufferedRows = 10_000, maxBufferedChars = 32 << 20 }: BufferOptions) {
    this.#maxRows = maxBufferedRows;
    this.#maxChars = maxBufferedChars;
  }

  hasRoomFor(text: string): boolean {
    return !this.rows || (this.rows < this.#maxRows && this.#chars + text.length <= this.#maxChars);
  }

  push(message: Message<Row>): void {
    this.#incoming.push(message);
    this.rows += 1;
    this.#chars += message.text.length;
    this.wake();
  }

  defer(action: () => void): void {
    this.#incoming.push(action);
    this.wake();
  }

  /** Runs the actions before the next row. */
  runActions(): void {
    for (;;) {
      if (!this.#outgoing.length) {
        if (!this.#incoming.length) return;
        this.#outgoing = this.#incoming.toReversed();
        this.#incoming = [];
      }
      const next = this.#outgoing[this.#outgoing.length - 1];
      if (typeof next !== "function") return;
      this.#outgoing.pop();
      next();
    }
  }

  /** Runs the actions before the next row, and removes that row. */
  take(): Message<Row> | undefined {
    this.runActions();
    const message = this.#outgoing.pop() as Message<Row> | undefined;
    if (message) {
      this.rows -= 1;
      this.#chars -= message.text.length;
    }
    return message;
  }

  clear(): void {
    this.#incoming = [];
    this.#outgoing = [];
    this.rows = this.#chars = 0;
  }

  /** Resolves with the next entry, or the next call of `wake`. */
  arrival(): Promise<void> {
    return (this.#arrival ??= Promise.withResolvers()).promise;
  }

  wake(): void {
    this.#arrival?.resolve();
    this.#arrival = undefined;
  }
}

// The resuming subscriber.

import { BufferFullError, ConnectionError, NORMAL_CLOSURE } from "./errors.js";
import { parseJson, stringifyJson } from "./json.js";
import { type ConnectionOptions, type Greeting, ReconnectingSocket } from "./socket.js";

/** Give at most one of `offset`, `since`, `last` and `snapshot`. Without any, the subscription starts with the next new row. */
export interface SubscribeOptions extends ConnectionOptions {
  /** First offset to receive; 0 is the earliest available row. */
  offset?: number;
  /** A `Date`, an RFC 3339 time, or a duration before now such as `"5m"`. */
  since?: Date | string;
  /** Ends the iteration after all rows before this time. */
  until?: Date | string;
  /** Starts this many rows back. */
  last?: number;
  /** Starts with the latest row of each key. The stream needs a `key`. */
  snapshot?: "latest";
  /** A filter such as `{ symbol: ["A", "B"], price: { gte: 10 } }`, or its JSON text. */
  where?: Record<string, unknown> | string;
  /** Receives only these columns. */
  columns?: string[];
  /** Receives only the latest row per value of these columns, about once per `everyMs`. */
  conflate?: string[];
  everyMs?: number;
  /** Limits on unconsumed rows; default 10,000 rows and 32 Mi characters. A snapshot is always buffered whole. */
  maxBufferedRows?: number;
  maxBufferedChars?: number;
}

/** A received row. */
export interface Message<Row = Record<string, unknown>> {
  /** Null on a live-only stream. */
  offset: number | null;
  /** When the broker accepted the row, in microseconds since the Unix epoch. */
  timestamp: number;
  /** Integers beyond `Number.MAX_SAFE_INTEGER` are `bigint`s. */
  row: Row;
  /** The frame as received: `[offset, timestamp, row]`. */
  text: string;
}

const timeParameter = (time: Date | string | undefined) => (time instanceof Date ? time.toISOString() : time);

/** Formats microseconds since the Unix epoch as RFC 3339. */
function formatMicros(micros: number | bigint): string {
  const fraction = ((BigInt(micros) % 1000n) + 1000n) % 1000n;
  return new Date(Number((BigInt(micros) - fraction) / 1000n)).toISOString().replace("Z", `${String(fraction).padStart(3, "0")}Z`);
}

/** Replaces a relative time, which would move with each reconnect, by the one in the greeting. */
function pinnedTime(time: Date | string | undefined, micros: number | bigint | undefined): string | undefined {
  const text = timeParameter(time);
  return micros === undefined || text?.includes(":") ? text : formatMicros(micros);
}

/**
 * The rows of a stream, for one `for await` loop. Leaving the loop closes the subscription.
 *
 * On a durable stream, rows arrive once each and in order, across reconnects. A failure is thrown after the rows that preceded it.
 * A WebSocket cannot be paused, so a full buffer closes the connection, which resumes once the buffer is empty.
 */
export class Subscription<Row = Record<string, unknown>> implements AsyncIterable<Message<Row>> {
  /** The greeting of the latest connection. */
  greeting: Greeting | undefined;
  readonly #options: SubscribeOptions;
  readonly #socket: ReconnectingSocket;
  readonly #iterator = this.#messages();
  #nextOffset: number | undefined;
  /** The rows of an incomplete snapshot. They are withheld because a snapshot cannot be resumed, only requested again. */
  #snapshot: Message<Row>[] | undefined;
  #buffer: Message<Row>[] = [];
  #bufferedRows = 0;
  #bufferedChars = 0;
  #isPaused = false;
  #isCancelled = false;
  #error: unknown;
  #wake: (() => void) | undefined;

  constructor(url: string | URL, options: SubscribeOptions = {}) {
    this.#options = options;
    this.#socket = new ReconnectingSocket(url, options, {
      query: () => this.#query(),
      greeting: (greeting) => this.#onGreeting(greeting),
      message: (text) => this.#onMessage(text),
      disconnected: (error) => {
        if (options.until !== undefined && error instanceof ConnectionError && error.code === NORMAL_CLOSURE) this.#socket.close();
      },
      closed: (error) => {
        this.#error = error;
        this.#wake?.();
      },
    });
    void this.#socket.connect();
  }

  [Symbol.asyncIterator](): AsyncIterator<Message<Row>, void> {
    return this.#iterator;
  }

  /** Closes the connection and ends the iteration, discarding buffered rows. */
  close(): void {
    this.#isCancelled = true;
    this.#socket.close();
  }

  async *#messages(): AsyncGenerator<Message<Row>, void> {
    try {
      while (!this.#isCancelled) {
        if (this.#buffer.length) {
          for (const message of this.#buffer.splice(0)) {
            if (this.#isCancelled) return;
            this.#options.signal?.throwIfAborted();
            this.#bufferedRows -= 1;
            this.#bufferedChars -= message.text.length;
            yield message;
          }
        } else if (this.#socket.isClosed) {
          if (this.#error !== undefined) throw this.#error;
          return;
        } else if (this.#isPaused) {
          this.#isPaused = false;
          void this.#socket.connect();
        } else {
          await new Promise<void>((resolve) => (this.#wake = resolve));
        }
      }
    } finally {
      this.close();
    }
  }

  #query(): Record<string, string | number | undefined> {
    const { offset, since, until, last, snapshot, where, columns, conflate, everyMs } = this.#options;
    return {
      ...(this.#nextOffset === undefined ? { offset, since: timeParameter(since), last, snapshot } : { offset: this.#nextOffset }),
      // By event time, `since` selects rows at any offset, so it applies beside one.
      ...(this.greeting?.since !== undefined && { since: pinnedTime(since, this.greeting.since) }),
      // A subscriber who asked only for new rows keeps that choice. Servers without event time refuse the parameter.
      ...(this.greeting?.time !== undefined && (offset ?? since ?? last) === undefined && { backfills: "false" }),
      until: pinnedTime(until, this.greeting?.until),
      where: typeof where === "object" ? stringifyJson(where) : where,
      columns: columns?.join(),
      conflate: conflate?.join(),
      every_ms: everyMs,
    };
  }

  #onGreeting(greeting: Greeting): void {
    this.greeting = greeting;
    this.#snapshot = greeting.snapshot?.rows ? [] : undefined;
    // Record the position now, so that a disconnect before the first row loses nothing.
    if (!this.#snapshot) this.#nextOffset = greeting.snapshot?.end_offset ?? greeting.replay?.[0] ?? greeting.end_offset ?? undefined;
  }

  #onMessage(text: string): void {
    const [offset, timestamp, row] = parseJson(text);
    const message = { offset, timestamp, row, text };
    if (this.#snapshot) {
      const { rows, end_offset } = this.greeting!.snapshot!;
      if (this.#snapshot.push(message) < rows) return;
      this.#snapshot.forEach((each) => this.#enqueue(each));
      this.#snapshot = undefined;
      this.#nextOffset = end_offset;
      return;
    }
    const { maxBufferedRows = 10_000, maxBufferedChars = 32 << 20 } = this.#options;
    if (this.#bufferedRows && (this.#bufferedRows >= maxBufferedRows || this.#bufferedChars + text.length > maxBufferedChars)) {
      if (offset === null) throw new BufferFullError(`${this.#bufferedRows} rows are unconsumed, and a live-only stream cannot be resumed`);
      this.#isPaused = true;
      this.#socket.disconnect();
      return;
    }
    if (offset !== null) this.#nextOffset = offset + 1;
    this.#enqueue(message);
  }

  #enqueue(message: Message<Row>): void {
    this.#buffer.push(message);
    this.#bufferedRows += 1;
    this.#bufferedChars += message.text.length;
    this.#wake?.();
    this.#wake = undefined;
  }
}

/** Subscribes to the stream at `url`, such as `ws://127.0.0.1:8765/trades`. In a page, the URL may be relative. */
export function subscribe<Row = Record<string, unknown>>(url: string | URL, options?: SubscribeOptions): Subscription<Row> {
  return new Subscription(url, options);
}

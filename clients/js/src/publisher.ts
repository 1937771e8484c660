// The pipelining publisher.

import { BufferFullError, CommitFailedError, RejectedError, SequenceGapError, StreamcastError, SupersededError, UnacknowledgedError } from "./errors.js";
import { stringifyJson } from "./json.js";
import { type ConnectionOptions, type Greeting, ReconnectingSocket } from "./socket.js";

export interface PublishOptions extends ConnectionOptions {
  /** Publishes exactly once under this id, resending after a reconnect. The stream needs `exactly_once = true`. */
  publisherId?: string;
  /** Limit on batches that were sent but not yet acknowledged; default 64. */
  maxInFlight?: number;
  /** Limit on all unacknowledged batches; default 10,000. Beyond it, sends fail with {@link BufferFullError}. */
  maxPending?: number;
}

interface PendingBatch {
  json: string;
  rows: number;
  /** Sequence number of the last row, as last sent. */
  lastSeq: number;
  resolve(offsets: (number | null)[]): void;
  reject(error: unknown): void;
}

/**
 * Publishes rows in call order. Calls that are not awaited one by one are pipelined, and wait while the connection is down.
 *
 * A send resolves once its rows are durable. An offset is null on a live-only stream, and for a resent row whose offset the
 * broker no longer remembers. Without a `publisherId`, a lost connection fails the batches in flight with {@link UnacknowledgedError}.
 */
export class Publisher<Row extends object = Record<string, unknown>> {
  readonly #options: PublishOptions;
  readonly #socket: ReconnectingSocket;
  /** Batches to be sent, including resends. */
  #queued: PendingBatch[] = [];
  #inFlight: PendingBatch[] = [];
  /** Batches refused with `gap` because an earlier one was rejected. They are renumbered once nothing is in flight. */
  #refused: PendingBatch[] = [];
  #isConnected = false;
  #isDraining = false;
  /** The highest sequence number known to be stored; undefined before the first greeting. */
  #storedSeq: number | undefined;
  #sentSeq = 0;
  #error: unknown;
  readonly #unsettled = new Set<Promise<unknown>>();

  constructor(url: string | URL, options: PublishOptions = {}) {
    this.#options = options;
    this.#socket = new ReconnectingSocket(url, options, {
      query: () => ({ publish: "", publisher: options.publisherId }),
      greeting: (greeting) => this.#onGreeting(greeting),
      message: (text) => this.#onReply(JSON.parse(text)),
      disconnected: (error) => {
        this.#isConnected = false;
        if (options.publisherId === undefined) this.#abandonInFlight(error);
        else this.#queued = [...this.#refused.splice(0), ...this.#inFlight.splice(0), ...this.#queued];
      },
      closed: (error) => {
        this.#error = error ?? new StreamcastError("the publisher is closed");
        for (const batch of [this.#refused, this.#inFlight, this.#queued].flatMap((batches) => batches.splice(0))) batch.reject(this.#error);
      },
    });
    void this.#socket.connect();
  }

  /** True after `close`, an abort or an error that is not retried. Every further send fails. */
  get isClosed(): boolean {
    return this.#socket.isClosed;
  }

  /** Publishes one row and returns its offset. */
  async send(row: Row): Promise<number | null> {
    return (await this.sendMany([row]))[0];
  }

  /** Publishes the rows atomically and returns their offsets. */
  async sendMany(rows: readonly Row[]): Promise<(number | null)[]> {
    return rows.length ? this.#submit(stringifyJson(rows), rows.length) : [];
  }

  /** Like `sendMany`, for the JSON text of a row or of an array of rows, which is sent unchanged. */
  async sendJson(json: string): Promise<(number | null)[]> {
    const value = JSON.parse(json);
    return this.#submit(json, Array.isArray(value) ? value.length : 1);
  }

  /** Waits until all earlier sends have succeeded or failed, then closes the connection. Use `signal` to close at once. */
  async close(): Promise<void> {
    await Promise.allSettled(this.#unsettled);
    this.#socket.close();
  }

  #submit(json: string, rows: number): Promise<(number | null)[]> {
    const { maxPending = 10_000 } = this.#options;
    if (this.isClosed) throw this.#error;
    if (!rows) throw new RejectedError("rejected: the batch is empty");
    if (this.#unsettled.size >= maxPending) throw new BufferFullError(`${maxPending} batches are unacknowledged`);
    const result = new Promise<(number | null)[]>((resolve, reject) => this.#queued.push({ json, rows, lastSeq: Infinity, resolve, reject }));
    const forget = () => this.#unsettled.delete(result);
    this.#unsettled.add(result);
    result.then(forget, forget);
    this.#sendQueued();
    return result;
  }

  #onGreeting({ publisher }: Greeting): void {
    if (publisher && this.#storedSeq !== undefined) {
      const found = `publisher ${publisher.id} is at sequence number ${publisher.last_seq}`;
      if (publisher.last_seq < this.#storedSeq) throw new SequenceGapError(`${found}, but ${this.#storedSeq} was acknowledged`);
      if (publisher.last_seq > this.#sentSeq) throw new SupersededError(`${found}, but only ${this.#sentSeq} was sent`, 4409);
    }
    this.#storedSeq = publisher?.last_seq ?? 0;
    this.#restartNumbering();
    this.#isConnected = true;
    this.#sendQueued();
  }

  /** Continues after the last stored row. Stored batches keep their numbers: they are resent only to learn their offsets. */
  #restartNumbering(): void {
    this.#queued = [...this.#refused.splice(0), ...this.#queued];
    for (const batch of this.#queued) if (batch.lastSeq > this.#storedSeq!) batch.lastSeq = Infinity;
    this.#sentSeq = this.#storedSeq!;
    this.#isDraining = false;
  }

  #sendQueued(): void {
    const { maxInFlight = 64, publisherId } = this.#options;
    if (this.#isDraining && this.#isConnected && !this.#inFlight.length) this.#restartNumbering();
    while (this.#isConnected && !this.#isDraining && this.#queued.length && this.#inFlight.length < maxInFlight) {
      const batch = this.#queued.shift()!;
      this.#inFlight.push(batch);
      if (publisherId !== undefined && batch.lastSeq === Infinity) batch.lastSeq = this.#sentSeq += batch.rows;
      this.#socket.send(publisherId === undefined ? batch.json : `[${batch.lastSeq - batch.rows + 1},${batch.json}]`);
    }
  }

  #onReply({ ok, error, detail, expected, got }: { ok?: (number | null)[]; error?: string; detail?: string; expected?: number; got?: number }): void {
    const isExactlyOnce = this.#options.publisherId !== undefined;
    const batch = this.#inFlight[0], message = `${error?.replaceAll("_", " ")}: ${detail}`;
    // Reconnect and resend, which keeps the order. The next greeting shows whether the batch was stored.
    if (error === "commit_failed" && isExactlyOnce) throw new CommitFailedError(message);
    if (error === "gap" && !this.#isDraining) throw new SequenceGapError(`the broker expected sequence number ${expected}, got ${got}`);
    this.#inFlight.shift();
    if (ok || batch.lastSeq <= this.#storedSeq!) {
      if (isExactlyOnce) this.#storedSeq = Math.max(this.#storedSeq!, batch.lastSeq);
      batch.resolve(ok ?? Array(batch.rows).fill(null));
    } else if (error === "gap") {
      this.#refused.push(batch);
    } else {
      this.#isDraining = isExactlyOnce;
      batch.reject(error === "commit_failed" ? new CommitFailedError(message) : new RejectedError(message));
    }
    this.#sendQueued();
  }

  #abandonInFlight(cause: unknown): void {
    const message = `not acknowledged: ${cause instanceof Error ? cause.message : cause}`;
    for (const batch of this.#inFlight.splice(0)) batch.reject(new UnacknowledgedError(message, { cause }));
  }
}

/** Connects a publisher to the stream at `url`. */
export function publish<Row extends object = Record<string, unknown>>(url: string | URL, options?: PublishOptions): Publisher<Row> {
  return new Publisher(url, options);
}

// The pipelining publisher.

import {
  BufferFullError, CommitFailedError, ConnectionError, MESSAGE_TOO_BIG, RejectedError, SequenceGapError, StreamcastError, SupersededError,
  UnacknowledgedError,
} from "./errors.js";
import { stringifyJson } from "./json.js";
import { type ConnectionOptions, type Greeting, ReconnectingSocket } from "./socket.js";

/** A shared frame of this length fits the broker's default limit of 1 MiB, at three bytes per character. */
const MAX_SHARED_FRAME_CHARS = 256 << 10;
/** Longer or fewer batches gain little from sharing a frame. */
const MAX_SHARING_BATCH_CHARS = 4096, MIN_SHARING_BATCHES = 8;
/** A shared frame that fails is sent again in this many parts, until the batch at fault has a frame of its own. */
const SPLIT_PARTS = 16;

export interface PublishOptions extends ConnectionOptions {
  /** Publishes exactly once under this id, resending after a reconnect. The stream needs `exactly_once = true`. */
  publisherId?: string;
  /** Limit on frames that were sent but not yet acknowledged; default 64. */
  maxInFlight?: number;
  /** Limit on all unacknowledged batches; default 10,000. Beyond it, sends fail with {@link BufferFullError}. */
  maxPending?: number;
}

/** The rows of one call. */
interface PendingBatch {
  kind: "row" | "rows" | "verbatim";
  /** The rows without the enclosing brackets, unless the text is verbatim. */
  json: string;
  rows: number;
  /** Sequence number of the last row, as last sent. */
  lastSeq: number;
  /** The most batches in a frame with this one. */
  maxSharing: number;
  /** Takes one offset if the kind is `row`, and otherwise an array. */
  resolve(result: any): void;
  reject(error: unknown): void;
}

/** The batches of one frame. */
type Frame = PendingBatch[];

const charsOf = (frame: Frame) => frame.reduce((chars, batch) => chars + batch.json.length + 1, 0);

/**
 * Publishes rows in call order. Calls that are not awaited one by one are pipelined, and wait while the connection is down.
 * Many small ones share a frame. Each still has its own result, and a rejected one does not fail the others.
 *
 * A send resolves once its rows are durable. An offset is null on a live-only stream, and for a resent row whose offset the
 * broker no longer remembers. Without a `publisherId`, a lost connection fails the batches in flight with {@link UnacknowledgedError}.
 */
export class Publisher<Row extends object = Record<string, unknown>> {
  readonly #options: PublishOptions;
  readonly #socket: ReconnectingSocket;
  /** Batches to be sent, including resends. */
  #queued: PendingBatch[] = [];
  #inFlight: Frame[] = [];
  /** The batches of a shared frame that failed, and those refused with `gap` behind a rejected one. They are renumbered once nothing is in flight. */
  #refused: PendingBatch[] = [];
  #isConnected = false;
  #isDraining = false;
  /** The highest sequence number known to be stored; undefined before the first greeting. */
  #storedSeq: number | undefined;
  #sentSeq = 0;
  #error: unknown;
  #maxSharedChars = MAX_SHARED_FRAME_CHARS;
  #isSendScheduled = false;
  /** The number of batches that have no result yet. */
  #unsettled = 0;
  /** For each call of `close`, the earlier batches that have no result yet. */
  readonly #closers: { awaited: Set<PendingBatch>; resolve(): void }[] = [];

  constructor(url: string | URL, options: PublishOptions = {}) {
    this.#options = options;
    this.#socket = new ReconnectingSocket(url, options, {
      query: () => ({ publish: "", publisher: options.publisherId }),
      greeting: (greeting) => this.#onGreeting(greeting),
      message: (text) => this.#onReply(JSON.parse(text)),
      disconnected: (error) => this.#onDisconnected(error),
      closed: (error) => {
        this.#error = error ?? new StreamcastError("the publisher is closed");
        this.#requeue();
        this.#reject(this.#queued.splice(0), this.#error);
      },
    });
    void this.#socket.connect();
  }

  /** True after `close`, an abort or an error that is not retried. Every further send fails. */
  get isClosed(): boolean {
    return this.#socket.isClosed;
  }

  /** Publishes one row and returns its offset. */
  send(row: Row): Promise<number | null> {
    return this.#submit("row", 1, () => stringifyJson(row) ?? "null");
  }

  /** Publishes the rows atomically and returns their offsets. */
  async sendMany(rows: readonly Row[]): Promise<(number | null)[]> {
    if (!Array.isArray(rows)) throw new TypeError("sendMany takes an array");
    return rows.length ? this.#submit("rows", rows.length, () => stringifyJson(rows).slice(1, -1)) : [];
  }

  /** Like `sendMany`, for the JSON text of a row or of an array of rows, which is sent unchanged. */
  async sendJson(json: string): Promise<(number | null)[]> {
    const value = JSON.parse(json);
    return this.#submit("verbatim", Array.isArray(value) ? value.length : 1, () => json);
  }

  /** Waits until all earlier sends have succeeded or failed, then closes the connection. Use `signal` to close at once. */
  async close(): Promise<void> {
    const awaited = new Set([...this.#refused, ...this.#inFlight.flat(), ...this.#queued]);
    if (awaited.size) await new Promise<void>((resolve) => this.#closers.push({ awaited, resolve }));
    this.#socket.close();
  }

  #submit<Result>(kind: PendingBatch["kind"], rows: number, encode: () => string): Promise<Result> {
    return new Promise((resolve, reject) => {
      const { maxPending = 10_000 } = this.#options, json = encode();
      if (this.isClosed) throw this.#error;
      if (!rows) throw new RejectedError("rejected: the batch is empty");
      if (this.#unsettled >= maxPending) throw new BufferFullError(`${maxPending} batches are unacknowledged`);
      const maxSharing = kind === "verbatim" || json.length > MAX_SHARING_BATCH_CHARS ? 1 : Infinity;
      this.#queued.push({ kind, json, rows, lastSeq: Infinity, maxSharing, resolve, reject });
      this.#unsettled += 1;
      this.#scheduleSend();
    });
  }

  /** Sends once the caller's synchronous code has finished, so that its sends can share a frame. */
  #scheduleSend(): void {
    if (this.#isSendScheduled) return;
    this.#isSendScheduled = true;
    queueMicrotask(() => {
      this.#isSendScheduled = false;
      this.#sendQueued();
    });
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
    const { maxInFlight = 64, publisherId } = this.#options, isExactlyOnce = publisherId !== undefined;
    if (this.#isDraining && this.#isConnected && !this.#inFlight.length) this.#restartNumbering();
    while (this.#isConnected && !this.#isDraining && this.#queued.length && this.#inFlight.length < maxInFlight) {
      // Without sequence numbers, a shared frame travels alone. Later frames would overtake its rows if it had to be split.
      const mustWait = !isExactlyOnce && this.#inFlight.length > 0;
      if (mustWait && (this.#inFlight[0].length > 1 || this.#countSharing(MIN_SHARING_BATCHES) > 1)) return;
      const frame = this.#queued.splice(0, this.#countSharing(Infinity)), [first] = frame;
      this.#inFlight.push(frame);
      if (isExactlyOnce && first.lastSeq === Infinity) for (const batch of frame) batch.lastSeq = this.#sentSeq += batch.rows;
      const json = first.kind === "verbatim" ? first.json : `[${frame.map((batch) => batch.json).join()}]`;
      this.#socket.send(isExactlyOnce ? `[${first.lastSeq - first.rows + 1},${json}]` : json);
    }
  }

  /** Returns the number of queued batches for the next frame, up to `limit`. Stored batches share none with new ones. */
  #countSharing(limit: number): number {
    const isNew = this.#queued[0].lastSeq === Infinity;
    let count = 0, chars = 0;
    for (const { json, lastSeq, maxSharing } of this.#queued) {
      limit = Math.min(limit, maxSharing);
      chars += json.length + 1;
      if (count >= limit || chars > this.#maxSharedChars || (lastSeq === Infinity) !== isNew) break;
      count += 1;
    }
    return count < MIN_SHARING_BATCHES ? 1 : count;
  }

  /** Returns whether a batch got its result. */
  #onReply({ ok, error, detail, expected, got }: { ok?: (number | null)[]; error?: string; detail?: string; expected?: number; got?: number }): boolean {
    const isExactlyOnce = this.#options.publisherId !== undefined;
    const frame = this.#inFlight[0], { lastSeq } = frame.at(-1)!, message = `${error?.replaceAll("_", " ")}: ${detail}`;
    if (!ok && error !== "gap") for (const batch of frame) batch.maxSharing = Math.ceil(frame.length / SPLIT_PARTS);
    // Reconnect and resend, which keeps the order. The next greeting shows whether the frame was stored.
    if (error === "commit_failed" && isExactlyOnce) throw new CommitFailedError(message);
    if (error === "gap" && !this.#isDraining) throw new SequenceGapError(`the broker expected sequence number ${expected}, got ${got}`);
    this.#inFlight.shift();
    this.#scheduleSend();
    if (ok || lastSeq <= this.#storedSeq!) {
      if (isExactlyOnce) this.#storedSeq = Math.max(this.#storedSeq!, lastSeq);
      this.#resolve(frame, ok);
      return true;
    }
    this.#isDraining = isExactlyOnce || frame.length > 1;
    if (error === "gap" || frame.length > 1) {
      this.#refused = this.#refused.concat(frame);
      return false;
    }
    this.#reject(frame, error === "commit_failed" ? new CommitFailedError(message) : new RejectedError(message));
    return true;
  }

  /** Returns true if the failure is retried whatever the options say. */
  #onDisconnected(error: unknown): boolean {
    this.#isConnected = false;
    // A broker with a lower limit than the default has refused a shared frame, and has stored none of its rows.
    const isTooBig = error instanceof ConnectionError && error.code === MESSAGE_TOO_BIG;
    const longest = isTooBig ? this.#inFlight.toSorted((one, other) => charsOf(other) - charsOf(one)).at(0) : undefined;
    const canSplit = longest !== undefined && longest.length > 1;
    if (canSplit) this.#maxSharedChars = charsOf(longest) / 4;
    if (this.#options.publisherId === undefined && !canSplit) {
      const message = `not acknowledged: ${error instanceof Error ? error.message : error}`;
      this.#reject(this.#inFlight.splice(0).flat(), new UnacknowledgedError(message, { cause: error }));
    }
    this.#requeue();
    return canSplit;
  }

  #requeue(): void {
    this.#queued = [...this.#refused.splice(0), ...this.#inFlight.splice(0).flat(), ...this.#queued];
  }

  /** `offsets` is undefined if the broker no longer remembers them. */
  #resolve(frame: Frame, offsets: (number | null)[] | undefined): void {
    let start = 0;
    for (const { kind, rows, resolve } of frame) {
      resolve(kind === "row" ? (offsets?.[start] ?? null) : (offsets?.slice(start, start + rows) ?? Array(rows).fill(null)));
      start += rows;
    }
    this.#forget(frame);
  }

  #reject(batches: PendingBatch[], error: unknown): void {
    for (const batch of batches) batch.reject(error);
    this.#forget(batches);
  }

  #forget(settled: PendingBatch[]): void {
    this.#unsettled -= settled.length;
    for (const { awaited, resolve } of this.#closers) {
      for (const batch of settled) awaited.delete(batch);
      if (!awaited.size) resolve();
    }
  }
}

/** Connects a publisher to the stream at `url`. */
export function publish<Row extends object = Record<string, unknown>>(url: string | URL, options?: PublishOptions): Publisher<Row> {
  return new Publisher(url, options);
}

// Reads one stream, and resumes it after an interruption.

import type { CursorWriter } from "./cursor.js";
import { BufferFullError, ConnectionError, NORMAL_CLOSURE, NoSuchStreamError, NotReplayableError, RejectedError } from "./errors.js";
import type { EncodedSelection, Filter } from "./filter.js";
import { type Message, parseMessage } from "./message.js";
import type { BufferOptions, MessageQueue } from "./queue.js";
import type { ConnectionHandler, Greeting, Link, Query } from "./socket.js";
import { pinnedTime, timeParameter } from "./time.js";

/** An erasure, or the first half of an amendment. */
export interface Erasure {
  stream: string;
  /** The offset of the erasure's marker. */
  offset: number;
  /** In microseconds since the Unix epoch. The rows of an amendment follow, and have this timestamp. */
  timestamp: number;
  /** Half-open ranges of the erased offsets. */
  erased: [number, number][];
}

/** Give at most one of `offset`, `since`, `last` and `snapshot`. Without any, the subscription starts with the next new row. */
export interface ReadOptions extends BufferOptions {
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
  /** A value that JSON cannot represent, such as `undefined`, a function or a `Map`, is a `TypeError`. */
  where?: Filter;
  /** Receives only these columns. */
  columns?: string[];
  /** Receives only the latest row per value of these columns, about once per `everyMs`. */
  conflate?: string[];
  everyMs?: number;
  /**
   * Starts at the broker's cursor of this name, if it exists, and stores the position there once a second and at the end.
   * A row counts as handled when the next one is requested. On a broker with a policy, this needs `authorization`.
   */
  cursor?: string;
  /** If false, only `commit` advances the cursor. */
  autoCommit?: boolean;
  /** Called by the iteration, once per stream, between its stored rows and its live ones. */
  onReplayEnd?: (end: { stream: string; endOffset: number | null }) => void;
  /** Called by the iteration, in order with the rows. A relay refuses this option. */
  onErasure?: (erasure: Erasure) => void;
}

/** What a reader needs from its subscription. */
export interface ReaderContext<Row> {
  options: ReadOptions;
  queue: MessageQueue<Row>;
  cursor: CursorWriter | undefined;
  /** Whether the broker is asked for the position, from which a quiet filter resumes. */
  wantsPosition: boolean;
  /** Set if a pattern has matched the stream, from the start or only later. */
  match?: "initial" | "later";
  open(handler: ConnectionHandler): Link;
  greeted(greeting: Greeting): void;
  closed(error: unknown): void;
}

type Notice =
  | { control: "position"; offset: number }
  | { control: "replay_end"; end_offset: number | null }
  | ({ control: "erasure" } & Omit<Erasure, "stream">)
  | { control: "changed"; offset: number | null; where: string; snapshot_rows: number }
  | { control: "change_refused"; detail: string };

/** A snapshot cannot be resumed, only requested again, so its rows are withheld until it is complete. */
interface Snapshot<Row> {
  messages: Message<Row>[];
  rows: number;
  /** The offset at which the rows after it start. */
  endOffset: number | null;
  /** The new filter, if the snapshot belongs to a change. */
  where?: string;
}

const OPENING_BRACKET = 0x5b;

/** Puts the rows of one stream into a queue, once each and in order. */
export class StreamReader<Row> {
  /** The filter as JSON text, with all acknowledged changes. */
  where: string | undefined;
  readonly #columns: string[] | undefined;
  readonly #context: ReaderContext<Row>;
  readonly #link: Link;
  #stream: string;
  #greeting: Greeting | undefined;
  #nextOffset: number | undefined;
  #snapshot: Snapshot<Row> | undefined;
  /** A reader is paused while the queue is full, and absent while its pattern does not list the stream. */
  #state: "connecting" | "reading" | "paused" | "absent" = "connecting";
  #change: (PromiseWithResolvers<number | null | undefined> & { text: string; isSent: boolean }) | undefined;
  /** Whether the rows began with a snapshot. The cursor is then first stored once that is handled. */
  #hasSnapshot = false;
  #hasReplayed = false;
  #lastErasure = 0;

  constructor({ stream, where, columns }: EncodedSelection, context: ReaderContext<Row>) {
    this.#stream = stream;
    this.where = where;
    this.#columns = columns;
    this.#context = context;
    const { offset, since, last, snapshot } = context.options, hasStart = [offset, since, last, snapshot].some((start) => start !== undefined);
    // With a named cursor, the stream may have been created while the consumer was down.
    if ((context.match === "later" && since === undefined) || (context.match && context.cursor && !hasStart)) this.#nextOffset = 0;
    this.#link = context.open({
      query: () => this.#query(),
      greeting: (greeting) => this.#onGreeting(greeting),
      message: (text) => (text.charCodeAt(0) === OPENING_BRACKET ? this.#onRow(text) : this.#onNotice(JSON.parse(text))),
      disconnected: (error) => this.#onDisconnected(error),
      closed: (error) => {
        if (error === undefined) this.#change?.resolve(undefined);
        else this.#change?.reject(error);
        context.closed(error);
      },
    });
    void this.#link.connect();
  }

  /** Whether further rows are expected. */
  get isActive(): boolean {
    return !this.#link.isClosed && this.#state !== "absent";
  }

  close(): void {
    this.#link.close();
  }

  /** Stops reading a stream that has left its pattern. */
  leave(): void {
    this.#state = "absent";
    this.#link.disconnect();
    this.#change?.resolve(undefined);
    this.#change = undefined;
  }

  /** Continues after `leave`, with the pattern's current filter. */
  rejoin(where: string | undefined): void {
    if (this.#state !== "absent") return;
    this.where = where;
    this.#state = "paused";
    this.#resume();
  }

  /** Requests a change after the last one has settled. Returns its offset, or undefined if the stream has ended. */
  async change(text: string): Promise<number | null | undefined> {
    if (!this.isActive) return undefined;
    const { promise } = (this.#change = { ...Promise.withResolvers(), text, isSent: false });
    this.#resume();
    this.#sendChange();
    return promise;
  }

  #sendChange(): void {
    if (this.#state !== "reading" || !this.#change || this.#change.isSent) return;
    this.#change.isSent = true;
    this.#link.send(this.#change.text);
  }

  #resume(): void {
    if (this.#state !== "paused") return;
    this.#state = "connecting";
    void this.#link.connect();
  }

  async #query(): Promise<Query> {
    const { options, cursor, wantsPosition } = this.#context, greeting = this.#greeting;
    const { offset, since, until, last, snapshot, conflate, everyMs, onReplayEnd, onErasure } = options;
    this.#state = "connecting";
    if (this.#change) this.#change.isSent = false;
    if (cursor && !greeting) {
      const stored = await cursor.load();
      if (!this.#greeting) this.#nextOffset = stored ?? this.#nextOffset;
    }
    return {
      ...(this.#nextOffset === undefined ? { offset, since: timeParameter(since), last, snapshot } : { offset: this.#nextOffset }),
      // By event time, `since` selects rows at any offset, so it applies beside one.
      ...(greeting?.since !== undefined && { since: pinnedTime(since, greeting.since) }),
      // A subscriber who asked only for new rows keeps that choice. Servers without event time refuse the parameter.
      ...(greeting?.time !== undefined && (offset ?? since ?? last) === undefined && { backfills: "false" }),
      until: pinnedTime(until, greeting?.until),
      where: this.where,
      columns: this.#columns?.join(),
      conflate: conflate?.join(),
      every_ms: everyMs,
      control: [onReplayEnd && "replay_end", wantsPosition && "position", onErasure && "erasure"].filter(Boolean).join() || undefined,
    };
  }

  /** Returns true if the failure is retried whatever the options say. */
  #onDisconnected(error: unknown): boolean {
    const { options, match } = this.#context;
    this.#state = "connecting";
    if (options.until !== undefined && error instanceof ConnectionError && error.code === NORMAL_CLOSURE) this.close();
    // A live-only stream that has joined a pattern has no first row.
    if (error instanceof NotReplayableError && error.reason.why === "not_durable" && match && this.#nextOffset === 0) {
      this.#nextOffset = undefined;
      return true;
    }
    // The pattern's next list of names shows whether the stream is gone.
    return match !== undefined && error instanceof NoSuchStreamError;
  }

  #onGreeting(greeting: Greeting): void {
    const { snapshot, replay, end_offset } = (this.#greeting = greeting);
    this.#stream = greeting.stream;
    if (this.#context.cursor) this.#context.cursor.streamId ??= greeting.stream_id;
    this.#state = "reading";
    this.#snapshot = snapshot?.rows ? { messages: [], rows: snapshot.rows, endOffset: snapshot.end_offset } : undefined;
    if (!this.#snapshot) {
      // Record the position now, so that a disconnect before the first row loses nothing.
      this.#nextOffset = snapshot?.end_offset ?? replay?.[0] ?? end_offset ?? undefined;
      if (this.#nextOffset !== undefined && !this.#hasSnapshot) this.#context.cursor?.begin(this.#nextOffset);
    }
    this.#hasSnapshot ||= this.#snapshot !== undefined;
    this.#context.greeted(greeting);
    this.#sendChange();
  }

  /** Like the other handlers of messages, returns whether the reader has made progress. */
  #onRow(text: string): boolean {
    const message = parseMessage<Row>(this.#stream, text), { queue } = this.#context;
    if (this.#snapshot) {
      this.#snapshot.messages.push(message);
      return this.#releaseIfComplete(this.#snapshot);
    }
    // A consumer that awaits a change takes no rows, so the limits must not keep the acknowledgement from arriving.
    if (queue.hasRoomFor(text) || this.#change) {
      queue.push(message);
      if (message.offset !== null) this.#advance(message.offset + 1);
    } else if (message.offset === null) {
      throw new BufferFullError(`${queue.rows} rows are unconsumed, and a live-only stream cannot be resumed`);
    } else {
      this.#state = "paused";
      this.#link.disconnect();
      queue.defer(() => this.#resume());
    }
    return true;
  }

  #advance(offset: number | null): boolean {
    if (offset === null || offset <= (this.#nextOffset ?? 0)) return false;
    const { queue, cursor } = this.#context;
    this.#nextOffset = offset;
    if (cursor) queue.defer(() => cursor.reach(offset));
    return true;
  }

  #releaseIfComplete(snapshot: Snapshot<Row>): boolean {
    if (snapshot.messages.length < snapshot.rows) return false;
    this.#snapshot = undefined;
    for (const message of snapshot.messages) this.#context.queue.push(message);
    this.#advance(snapshot.endOffset);
    if (snapshot.where !== undefined) {
      this.where = snapshot.where;
      this.#change?.resolve(snapshot.endOffset);
      this.#change = undefined;
    }
    return true;
  }

  #onNotice(notice: Notice): boolean {
    const { queue, options } = this.#context, stream = this.#stream;
    switch (notice.control) {
      case "position":
        return this.#advance(notice.offset);
      case "replay_end":
        if (!this.#hasReplayed) queue.defer(() => options.onReplayEnd?.({ stream, endOffset: notice.end_offset }));
        this.#hasReplayed = true;
        return this.#advance(notice.end_offset);
      case "erasure": {
        const { offset, timestamp, erased } = notice;
        if (offset <= this.#lastErasure) return false;
        this.#lastErasure = offset;
        queue.defer(() => options.onErasure?.({ stream, offset, timestamp, erased }));
        return true;
      }
      case "changed":
        this.#snapshot = { messages: [], rows: notice.snapshot_rows, endOffset: notice.offset, where: notice.where };
        return this.#releaseIfComplete(this.#snapshot);
      case "change_refused":
        this.#change?.reject(new RejectedError(`change refused: ${notice.detail}`));
        this.#change = undefined;
        return false;
      default:
        return false;
    }
  }
}

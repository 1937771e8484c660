// Subscriptions, as their consumers see them.

import { CursorWriter } from "./cursor.js";
import { type EncodedSelection, encodeFilter } from "./filter.js";
import { HttpApi, socketUrl } from "./http.js";
import type { Message } from "./message.js";
import { MessageQueue } from "./queue.js";
import { type ReadOptions, type ReaderContext, StreamReader } from "./reader.js";
import { type ConnectionOptions, type Greeting, ReconnectingSocket } from "./socket.js";

export interface SubscribeOptions extends ReadOptions, ConnectionOptions {}

/**
 * The rows of one or more streams, for one `for await` loop. Leaving the loop closes the subscription.
 *
 * The rows of a durable stream arrive once each and in order, across reconnects. A failure is thrown after the rows that preceded it.
 * A WebSocket cannot be paused, so a full buffer ends the request to the broker, which resumes once the buffer is empty.
 */
export abstract class BaseSubscription<Row> implements AsyncIterable<Message<Row>> {
  /** The latest greeting. */
  greeting: Greeting | undefined;
  /** By stream name. */
  protected readonly readers = new Map<string, StreamReader<Row>>();
  readonly #options: SubscribeOptions;
  readonly #api: HttpApi;
  readonly #queue: MessageQueue<Row>;
  readonly #cursors: CursorWriter[] = [];
  /** Set once no further rows are received. */
  #end: { error: unknown } | undefined;
  readonly #iterator: AsyncIterator<Message<Row>, void> = {
    next: () => this.#next(),
    return: () => this.#finish(),
  };

  protected constructor(api: HttpApi, options: SubscribeOptions) {
    this.#api = api;
    this.#options = options;
    this.#queue = new MessageQueue(options);
  }

  [Symbol.asyncIterator](): AsyncIterator<Message<Row>, void> {
    return this.#iterator;
  }

  /** Stores the named cursor after the last row that the iteration has returned. */
  async commit(): Promise<void> {
    if (this.#options.cursor === undefined) throw new TypeError("commit needs the cursor option");
    this.#queue.runActions();
    await Promise.all(this.#cursors.map((cursor) => cursor.commit()));
  }

  /** Ends the subscription and its iteration, discarding buffered rows. */
  close(): void {
    void this.#finish();
  }

  /** Whether no further rows are received. */
  protected get hasEnded(): boolean {
    return this.#end !== undefined;
  }

  /** Whether streams may still be added, so that the subscription outlasts its readers. */
  protected get expectsStreams(): boolean {
    return false;
  }

  protected read(selection: EncodedSelection, context: Pick<ReaderContext<Row>, "open" | "wantsPosition" | "match">): StreamReader<Row> {
    const options = this.#options, { cursor: name, autoCommit = true } = options;
    const cursor = name === undefined ? undefined : new CursorWriter(this.#api, selection.stream, name, autoCommit, (error) => this.end(error));
    const reader = new StreamReader(selection, {
      ...context,
      options,
      cursor,
      queue: this.#queue,
      greeted: (greeting) => (this.greeting = greeting),
      closed: (error) => (error === undefined ? this.endIfComplete() : this.end(error)),
    });
    if (cursor) this.#cursors.push(cursor);
    this.readers.set(selection.stream, reader);
    return reader;
  }

  protected endIfComplete(): void {
    if (!this.hasEnded && !this.expectsStreams && ![...this.readers.values()].some((reader) => reader.isActive)) this.end();
  }

  /** Stops receiving. The iteration ends after the buffered rows, with `error` if there is one. */
  protected end(error?: unknown): void {
    if (this.#end) return;
    this.#end = { error };
    for (const reader of this.readers.values()) reader.close();
    this.#queue.wake();
  }

  /** An asynchronous generator would cost several promises per row. */
  async #next(): Promise<IteratorResult<Message<Row>, void>> {
    try {
      for (;;) {
        if (this.#queue.rows) this.#options.signal?.throwIfAborted();
        const value = this.#queue.take();
        if (value) return { done: false, value };
        if (this.#end?.error !== undefined) throw this.#end.error;
        if (this.#end) return this.#finish();
        await this.#queue.arrival();
      }
    } catch (error) {
      await this.#finish();
      throw error;
    }
  }

  async #finish(): Promise<IteratorReturnResult<void>> {
    this.end();
    this.#end = { error: undefined };
    this.#queue.clear();
    // A cursor that cannot be stored only causes rows to be delivered again. `commit` reports such failures.
    await Promise.allSettled(this.#cursors.map((cursor) => cursor.stop()));
    return { done: true, value: undefined };
  }
}

/** A subscription to one stream, on a connection of its own. */
export class Subscription<Row = Record<string, unknown>> extends BaseSubscription<Row> {
  constructor(url: string | URL, options: SubscribeOptions = {}) {
    const address = socketUrl(url), where = encodeFilter(options.where);
    super(new HttpApi(address, options.authorization), options);
    const name = address.pathname.slice(address.pathname.lastIndexOf("/") + 1);
    this.read({ stream: options.cursor === undefined ? name : decodeURIComponent(name), where, columns: options.columns }, {
      open: (handler) => new ReconnectingSocket(address, options, handler),
      // The Python server, which is used without heartbeats, has no such notice.
      wantsPosition: options.heartbeatS !== 0 && (where ?? options.since ?? options.cursor) !== undefined,
    });
  }
}

/** Subscribes to the stream at `url`, such as `ws://127.0.0.1:8765/trades`. In a page, the URL may be relative. */
export function subscribe<Row = Record<string, unknown>>(url: string | URL, options?: SubscribeOptions): Subscription<Row> {
  return new Subscription(url, options);
}

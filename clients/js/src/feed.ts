// Subscriptions that share one connection: patterns, and changes of keys.

import { type NamedCursor, requestCursors } from "./cursor.js";
import { StreamcastError } from "./errors.js";
import { type EncodedSelection, type KeyChange, type StreamSelection, applyChange, encodeChange, encodeSelections } from "./filter.js";
import { HttpApi, brokerUrl } from "./http.js";
import { type ChannelOptions, Multiplexer } from "./multiplexer.js";
import type { ReadOptions, ReaderContext, StreamReader } from "./reader.js";
import type { ConnectionOptions, Link } from "./socket.js";
import { BaseSubscription } from "./subscription.js";

/** The options of retries default to those of the feed. `onRetry` also learns of the failures of the shared connection. */
export interface FeedSubscribeOptions extends ReadOptions, ChannelOptions {}

/** One name or pattern of a subscription. Its `where` has all acknowledged changes. */
interface Selection<Row> extends EncodedSelection {
  readers: Map<string, StreamReader<Row>>;
  /** For a pattern: its channel, and the latest names that match. */
  link?: Link;
  names?: string[];
  /** Resolves once the first streams are being read, or the subscription has ended. */
  started: PromiseWithResolvers<void>;
  isChanging: boolean;
}

/** A subscription of a {@link Feed}. The failure of one of its streams ends it, but not the feed's other subscriptions. */
export class FeedSubscription<Row = Record<string, unknown>> extends BaseSubscription<Row> {
  readonly #multiplexer: Multiplexer;
  readonly #options: FeedSubscribeOptions;
  readonly #selections: Selection<Row>[];
  /** The latest change. Each waits for the one before. */
  #changing: Promise<unknown> = Promise.resolve();

  /** Use {@link Feed.subscribe}. */
  constructor(multiplexer: Multiplexer, api: HttpApi, selections: EncodedSelection[], options: FeedSubscribeOptions) {
    super(api, options);
    this.#multiplexer = multiplexer;
    this.#options = options;
    this.#selections = selections.map((each) => ({ ...each, readers: new Map(), started: Promise.withResolvers(), isChanging: false }));
    for (const selection of this.#selections) {
      if (selection.stream.endsWith("*")) {
        this.#watch(selection);
      } else {
        this.#add(selection, selection.stream);
        selection.started.resolve();
      }
    }
  }

  /**
   * Changes the keys that `where` lists, which may be none at first. Returns the offset from which that applies, by stream name;
   * it is null on a live-only stream. Buffered rows below that offset are still delivered.
   * A refusal is a `RejectedError`, and leaves that stream as it was. The buffer's limits do not apply while a change is pending.
   */
  async change(change: KeyChange): Promise<Record<string, number | null>> {
    const text = encodeChange(change, this.#selections);
    const selections = this.#selections.filter(({ stream }) => stream === (change.stream ?? stream));
    const changing = this.#changing.then(() => Promise.allSettled(selections.map((each) => this.#change(each, text))));
    this.#changing = changing;
    return Object.fromEntries((await changing).flatMap(valueOf));
  }

  protected override get expectsStreams(): boolean {
    const hasUntil = this.#options.until !== undefined;
    return this.#selections.some(({ link, names }) => link && !link.isClosed && !(names && hasUntil));
  }

  protected override end(error?: unknown): void {
    super.end(error);
    for (const { link, started } of this.#selections) {
      link?.close();
      started.resolve();
    }
  }

  #add(selection: Selection<Row>, stream: string, match?: ReaderContext<Row>["match"]): void {
    const open: ReaderContext<Row>["open"] = (handler) => this.#multiplexer.open(stream, this.#options, handler);
    selection.readers.set(stream, this.read({ ...selection, stream }, { open, match, wantsPosition: true }));
  }

  #watch(pattern: Selection<Row>): void {
    pattern.link = this.#multiplexer.open(pattern.stream, this.#options, {
      query: () => ({}),
      greeting: () => this.end(new StreamcastError(`the broker took the pattern ${pattern.stream} for a stream`)),
      message: (text) => {
        const { control, names } = JSON.parse(text), match = pattern.names ? "later" : "initial";
        if (control !== "streams") return false;
        pattern.names = names;
        this.#followNames(pattern, match);
        pattern.started.resolve();
        return false;
      },
      disconnected: () => false,
      closed: (error) => this.end(error),
    });
    void pattern.link.connect();
  }

  /** Reads the streams that a pattern lists. During a change, new ones wait for the new filter. */
  #followNames(pattern: Selection<Row>, match: "initial" | "later"): void {
    if (this.hasEnded || !pattern.names) return;
    const names = new Set(pattern.names.filter((name) => !name.endsWith("*")));
    for (const [name, reader] of pattern.readers) if (!names.has(name)) reader.leave();
    if (pattern.isChanging) return;
    for (const name of names) {
      if (this.readers.has(name)) pattern.readers.get(name)?.rejoin(pattern.where);
      else this.#add(pattern, name, match);
    }
    this.endIfComplete();
  }

  async #change(selection: Selection<Row>, text: string): Promise<[string, number | null][]> {
    await selection.started.promise;
    if (this.hasEnded) throw new StreamcastError("the subscription has ended");
    let where: string | undefined;
    const changeStream = async ([name, reader]: [string, StreamReader<Row>]): Promise<[string, number | null][]> => {
      const offset = await reader.change(text);
      if (offset === undefined) return [];
      where = reader.where;
      return [[name, offset]];
    };
    selection.isChanging = true;
    try {
      const offsets = (await Promise.allSettled([...selection.readers].map(changeStream))).flatMap(valueOf);
      if (where === undefined && this.hasEnded) throw new StreamcastError("the subscription has ended");
      where ??= applyChange(selection.where, text);
      return offsets;
    } finally {
      selection.where = where ?? selection.where;
      selection.isChanging = false;
      this.#followNames(selection, "later");
    }
  }
}

function valueOf<Value>(result: PromiseSettledResult<Value>): Value {
  if (result.status === "rejected") throw result.reason;
  return result.value;
}

/** Many subscriptions on one WebSocket, which is open while there are any. */
export class Feed {
  readonly #multiplexer: Multiplexer;
  readonly #api: HttpApi;

  constructor(url: string | URL, options: Omit<ConnectionOptions, "streamId"> = {}) {
    const address = brokerUrl(url);
    this.#multiplexer = new Multiplexer(address, options);
    this.#api = new HttpApi(address, options.authorization);
  }

  /** True after `close`, an abort or a failure of the connection that is not retried. `subscribe` then throws. */
  get isClosed(): boolean {
    return this.#multiplexer.isClosed;
  }

  /**
   * Subscribes to one or more streams or patterns, such as `"quotes.*"`. Rows of different streams arrive in no fixed order.
   * A stream that matches a pattern only later is read from its first row, or from `since`.
   */
  subscribe<Row = Record<string, unknown>>(
    streams: StreamSelection | readonly StreamSelection[],
    options: FeedSubscribeOptions = {},
  ): FeedSubscription<Row> {
    return new FeedSubscription(this.#multiplexer, this.#api, encodeSelections(streams, options), options);
  }

  /** Lists the caller's named cursors on a stream. */
  cursors(stream: string): Promise<NamedCursor[]> {
    return requestCursors(this.#api, "GET", stream);
  }

  /** Creates or moves a named cursor. `offset` is that of the next row to read. */
  async setCursor(stream: string, name: string, offset: number): Promise<void> {
    await requestCursors(this.#api, "PUT", stream, name, { offset });
  }

  async deleteCursor(stream: string, name: string): Promise<void> {
    await requestCursors(this.#api, "DELETE", stream, name);
  }

  /** Closes the connection. Each subscription ends after its buffered rows. */
  close(): void {
    this.#multiplexer.close();
  }
}

/** Returns a feed for the broker at `url`, such as `ws://127.0.0.1:8765`. */
export function connect(url: string | URL, options?: Omit<ConnectionOptions, "streamId">): Feed {
  return new Feed(url, options);
}

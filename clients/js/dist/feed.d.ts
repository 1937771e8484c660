import { type NamedCursor } from "./cursor.js";
import { type EncodedSelection, type KeyChange, type StreamSelection } from "./filter.js";
import { HttpApi } from "./http.js";
import { type ChannelOptions, Multiplexer } from "./multiplexer.js";
import type { ReadOptions } from "./reader.js";
import type { ConnectionOptions } from "./socket.js";
import { BaseSubscription } from "./subscription.js";
/** The options of retries default to those of the feed. `onRetry` also learns of the failures of the shared connection. */
export interface FeedSubscribeOptions extends ReadOptions, ChannelOptions {
}
/** A subscription of a {@link Feed}. The failure of one of its streams ends it, but not the feed's other subscriptions. */
export declare class FeedSubscription<Row = Record<string, unknown>> extends BaseSubscription<Row> {
    #private;
    /** Use {@link Feed.subscribe}. */
    constructor(multiplexer: Multiplexer, api: HttpApi, selections: EncodedSelection[], options: FeedSubscribeOptions);
    /**
     * Changes the keys that `where` lists, which may be none at first. Returns the offset from which that applies, by stream name;
     * it is null on a live-only stream. Buffered rows below that offset are still delivered.
     * A refusal is a `RejectedError`, and leaves that stream as it was. The buffer's limits do not apply while a change is pending.
     */
    change(change: KeyChange): Promise<Record<string, number | null>>;
    protected get expectsStreams(): boolean;
    protected end(error?: unknown): void;
}
/** Many subscriptions on one WebSocket, which is open while there are any. */
export declare class Feed {
    #private;
    constructor(url: string | URL, options?: Omit<ConnectionOptions, "streamId">);
    /** True after `close`, an abort or a failure of the connection that is not retried. `subscribe` then throws. */
    get isClosed(): boolean;
    /**
     * Subscribes to one or more streams or patterns, such as `"quotes.*"`. Rows of different streams arrive in no fixed order.
     * A stream that matches a pattern only later is read from its first row, or from `since`.
     */
    subscribe<Row = Record<string, unknown>>(streams: StreamSelection | readonly StreamSelection[], options?: FeedSubscribeOptions): FeedSubscription<Row>;
    /** Lists the caller's named cursors on a stream. */
    cursors(stream: string): Promise<NamedCursor[]>;
    /** Creates or moves a named cursor. `offset` is that of the next row to read. */
    setCursor(stream: string, name: string, offset: number): Promise<void>;
    deleteCursor(stream: string, name: string): Promise<void>;
    /** Closes the connection. Each subscription ends after its buffered rows. */
    close(): void;
}
/** Returns a feed for the broker at `url`, such as `ws://127.0.0.1:8765`. */
export declare function connect(url: string | URL, options?: Omit<ConnectionOptions, "streamId">): Feed;

import { type EncodedSelection } from "./filter.js";
import { HttpApi } from "./http.js";
import type { Message } from "./message.js";
import { type ReadOptions, type ReaderContext, StreamReader } from "./reader.js";
import { type ConnectionOptions, type Greeting } from "./socket.js";
export interface SubscribeOptions extends ReadOptions, ConnectionOptions {
}
/**
 * The rows of one or more streams, for one `for await` loop. Leaving the loop closes the subscription.
 *
 * The rows of a durable stream arrive once each and in order, across reconnects. A failure is thrown after the rows that preceded it.
 * A WebSocket cannot be paused, so a full buffer ends the request to the broker, which resumes once the buffer is empty.
 */
export declare abstract class BaseSubscription<Row> implements AsyncIterable<Message<Row>> {
    #private;
    /** The latest greeting. */
    greeting: Greeting | undefined;
    /** By stream name. */
    protected readonly readers: Map<string, StreamReader<Row>>;
    protected constructor(api: HttpApi, options: SubscribeOptions);
    [Symbol.asyncIterator](): AsyncIterator<Message<Row>, void>;
    /** Stores the named cursor after the last row that the iteration has returned. */
    commit(): Promise<void>;
    /** Ends the subscription and its iteration, discarding buffered rows. */
    close(): void;
    /** Whether no further rows are received. */
    protected get hasEnded(): boolean;
    /** Whether streams may still be added, so that the subscription outlasts its readers. */
    protected get expectsStreams(): boolean;
    protected read(selection: EncodedSelection, context: Pick<ReaderContext<Row>, "open" | "wantsPosition" | "match">): StreamReader<Row>;
    protected endIfComplete(): void;
    /** Stops receiving. The iteration ends after the buffered rows, with `error` if there is one. */
    protected end(error?: unknown): void;
}
/** A subscription to one stream, on a connection of its own. */
export declare class Subscription<Row = Record<string, unknown>> extends BaseSubscription<Row> {
    constructor(url: string | URL, options?: SubscribeOptions);
}
/** Subscribes to the stream at `url`, such as `ws://127.0.0.1:8765/trades`. In a page, the URL may be relative. */
export declare function subscribe<Row = Record<string, unknown>>(url: string | URL, options?: SubscribeOptions): Subscription<Row>;

import { type ConnectionOptions } from "./socket.js";
export interface PublishOptions extends ConnectionOptions {
    /** Publishes exactly once under this id, resending after a reconnect. The stream needs `exactly_once = true`. */
    publisherId?: string;
    /** Limit on frames that were sent but not yet acknowledged; default 64. */
    maxInFlight?: number;
    /** Limit on all unacknowledged batches; default 10,000. Beyond it, sends fail with {@link BufferFullError}. */
    maxPending?: number;
}
/**
 * Publishes rows in call order. Calls that are not awaited one by one are pipelined, and wait while the connection is down.
 * Many small ones share a frame. Each still has its own result, and a rejected one does not fail the others.
 *
 * A send resolves once its rows are durable. An offset is null on a live-only stream, and for a resent row whose offset the
 * broker no longer remembers. Without a `publisherId`, a lost connection fails the batches in flight with {@link UnacknowledgedError}.
 */
export declare class Publisher<Row extends object = Record<string, unknown>> {
    #private;
    constructor(url: string | URL, options?: PublishOptions);
    /** True after `close`, an abort or an error that is not retried. Every further send fails. */
    get isClosed(): boolean;
    /** Publishes one row and returns its offset. */
    send(row: Row): Promise<number | null>;
    /** Publishes the rows atomically and returns their offsets. */
    sendMany(rows: readonly Row[]): Promise<(number | null)[]>;
    /** Like `sendMany`, for the JSON text of a row or of an array of rows, which is sent unchanged. */
    sendJson(json: string): Promise<(number | null)[]>;
    /** Waits until all earlier sends have succeeded or failed, then closes the connection. Use `signal` to close at once. */
    close(): Promise<void>;
}
/** Connects a publisher to the stream at `url`. */
export declare function publish<Row extends object = Record<string, unknown>>(url: string | URL, options?: PublishOptions): Publisher<Row>;

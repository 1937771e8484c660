import { type ConnectionOptions, type Greeting } from "./socket.js";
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
/**
 * The rows of a stream, for one `for await` loop. Leaving the loop closes the subscription.
 *
 * On a durable stream, rows arrive once each and in order, across reconnects. A failure is thrown after the rows that preceded it.
 * A WebSocket cannot be paused, so a full buffer closes the connection, which resumes once the buffer is empty.
 */
export declare class Subscription<Row = Record<string, unknown>> implements AsyncIterable<Message<Row>> {
    #private;
    /** The greeting of the latest connection. */
    greeting: Greeting | undefined;
    constructor(url: string | URL, options?: SubscribeOptions);
    [Symbol.asyncIterator](): AsyncIterator<Message<Row>, void>;
    /** Closes the connection and ends the iteration, discarding buffered rows. */
    close(): void;
}
/** Subscribes to the stream at `url`, such as `ws://127.0.0.1:8765/trades`. In a page, the URL may be relative. */
export declare function subscribe<Row = Record<string, unknown>>(url: string | URL, options?: SubscribeOptions): Subscription<Row>;

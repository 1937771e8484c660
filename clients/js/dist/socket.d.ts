import { type RetryOptions } from "./backoff.js";
import { type Authorization } from "./http.js";
/** The broker's first message on each connection. The protocol reference lists further keys. */
export interface Greeting {
    stream: string;
    /** Identity of the stream; null if it is live-only. */
    stream_id: string | null;
    durable: boolean;
    /** The offset that the next row will get; null if the stream is live-only. */
    end_offset: number | null;
    /** Half-open range of the offsets to be replayed. */
    replay: [number, number] | null;
    /** JSON Schema of the rows. */
    schema: Record<string, unknown> | null;
    snapshot?: {
        rows: number;
        end_offset: number;
    };
    /** The event-time column, if the stream has one. */
    time?: string;
    since?: number | bigint;
    until?: number | bigint;
    publisher?: {
        id: string;
        last_seq: number;
        last_offset: number | null;
    };
    [key: string]: unknown;
}
/** Options of both subscribers and publishers. */
export interface ConnectionOptions extends RetryOptions {
    /** An `Authorization` header value, or a function that returns the current one. It is exchanged for a ticket before each attempt. */
    authorization?: Authorization;
    /** Supplies a ticket before each attempt, for example from your backend. Takes precedence over `authorization`. */
    ticket?: () => string | undefined | Promise<string | undefined>;
    /** The `stream_id` that saved offsets belong to. Defaults to that of the first greeting. */
    streamId?: string | null;
    /** Heartbeat interval, 1 to 60 seconds; default 5. Three silent intervals cause a reconnect. Use 0 with the Python server. */
    heartbeatS?: number;
    /** Time limit from the ticket request to the greeting; default 30,000. */
    connectTimeoutMs?: number;
    /** Called for each established connection. */
    onGreeting?: (greeting: Greeting) => void;
    /** Closes the connection. Pending operations fail with the signal's reason. */
    signal?: AbortSignal;
    /** A WebSocket class to use instead of the global one, such as that of the `ws` package. */
    WebSocket?: new (url: string) => unknown;
}
/** The parameters of a request. An undefined value omits the parameter. */
export type Query = Record<string, string | number | undefined>;
/** Returns the parameters that are given, as text. */
export declare function stringValues(query: Query): Record<string, string>;
/** Returns the stream's identity, which must be the `expected` one if that is known. */
export declare function checkIdentity(expected: string | null | undefined, greeting: Greeting): string | null;
/** A connection that retries by itself: a WebSocket, or one channel of a shared WebSocket. */
export interface Link {
    readonly isClosed: boolean;
    connect(): Promise<void>;
    send(text: string): void;
    /** Ends the current attempt without scheduling another. */
    disconnect(): void;
    close(error?: unknown): void;
}
/** The role-specific half of a connection. An exception from `query`, `greeting` or `message` counts as a connection failure. */
export interface ConnectionHandler {
    /** The parameters of the next attempt. */
    query(): Query | Promise<Query>;
    greeting(greeting: Greeting): void;
    /** Returns whether the message shows progress, which resets the backoff. */
    message(text: string): boolean;
    /** Called after each failure. May close the connection to prevent a retry, or return true to force one. */
    disconnected(error: unknown): boolean | void;
    /** Called once, when no further attempt will be made. `error` is undefined after a normal close. */
    closed(error: unknown): void;
}
/** A WebSocket that authenticates, checks the stream's identity, detects silence and reconnects with backoff. */
export declare class ReconnectingSocket implements Link {
    #private;
    isClosed: boolean;
    constructor(url: string | URL, options: ConnectionOptions, handler: ConnectionHandler);
    connect(): Promise<void>;
    send(text: string): void;
    disconnect(): void;
    close(error?: unknown): void;
}

import { StreamcastError } from "./errors.js";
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
export interface ConnectionOptions {
    /** An `Authorization` header value, or a function that returns the current one. It is exchanged for a ticket before each attempt. */
    authorization?: string | (() => string | Promise<string>);
    /** Supplies a ticket before each attempt, for example from your backend. Takes precedence over `authorization`. */
    ticket?: () => string | undefined | Promise<string | undefined>;
    /** The `stream_id` that saved offsets belong to. Defaults to that of the first greeting. */
    streamId?: string | null;
    /** Heartbeat interval, 1 to 60 seconds; default 5. Three silent intervals cause a reconnect. Use 0 with the Python server. */
    heartbeatS?: number;
    /** Time limit from the ticket request to the greeting; default 30,000. */
    connectTimeoutMs?: number;
    /** The reconnect delay doubles from `minBackoffMs` (default 250) to `maxBackoffMs` (default 8,000), less up to half as jitter. */
    minBackoffMs?: number;
    maxBackoffMs?: number;
    /** Decides whether to reconnect after the given number of consecutive failures. Defaults to {@link isRetryable}. */
    shouldRetry?: (error: StreamcastError, failures: number) => boolean;
    /** Called before each reconnect delay. */
    onRetry?: (error: StreamcastError, delayMs: number) => void;
    /** Called for each established connection. */
    onGreeting?: (greeting: Greeting) => void;
    /** Closes the connection. Pending operations fail with the signal's reason. */
    signal?: AbortSignal;
    /** A WebSocket class to use instead of the global one, such as that of the `ws` package. */
    WebSocket?: new (url: string) => unknown;
}
/** The role-specific half of a connection. An exception from `greeting` or `message` counts as a connection failure. */
interface ConnectionHandler {
    /** Query parameters of the next attempt. An undefined value omits the parameter. */
    query(): Record<string, string | number | undefined>;
    greeting(greeting: Greeting): void;
    message(text: string): void;
    /** Called after each failure. May close the connection to prevent a retry. */
    disconnected(error: unknown): void;
    /** Called once, when no further attempt will be made. `error` is undefined after a normal close. */
    closed(error: unknown): void;
}
/** A WebSocket that authenticates, checks the stream's identity, detects silence and reconnects with backoff. */
export declare class ReconnectingSocket {
    #private;
    isClosed: boolean;
    constructor(url: string | URL, options: ConnectionOptions, handler: ConnectionHandler);
    connect(): Promise<void>;
    send(text: string): void;
    /** Ends the current attempt without scheduling another. */
    disconnect(): void;
    close(error?: unknown): void;
}
export {};

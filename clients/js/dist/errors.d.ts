import type { Greeting } from "./socket.js";
/** Base class of this module's errors. */
export declare class StreamcastError extends Error {
    name: string;
}
/** A connection failed, or the broker closed it. */
export declare class ConnectionError extends StreamcastError {
    readonly code: number;
    /** The fields of the broker's JSON close reason, such as `error` and `detail`. Empty if it sent none. */
    readonly reason: Record<string, unknown>;
    /** `code` is the WebSocket close code, or 1006 if there was no close frame. */
    constructor(message: string, code?: number, reason?: Record<string, unknown>);
}
/** The credentials were refused (`code` is the HTTP status), have expired (4401), or lack a grant (4403). */
export declare class AuthenticationError extends ConnectionError {
}
/** The stream is unknown or stopped (4404). */
export declare class NoSuchStreamError extends ConnectionError {
}
/** Another connection or process uses this publisher id (4409). */
export declare class SupersededError extends ConnectionError {
}
/** The broker cannot replay from the requested offset (4416). `reason.why` gives the cause. */
export declare class NotReplayableError extends ConnectionError {
}
/** The stream was deleted and recreated, so saved offsets and sequence numbers are invalid. */
export declare class StreamChangedError extends StreamcastError {
    readonly greeting: Greeting;
    /** `greeting` describes the new stream. */
    constructor(message: string, greeting: Greeting);
}
/** A publisher's queue is full, or the consumer of a live-only stream fell behind by the whole buffer. */
export declare class BufferFullError extends StreamcastError {
}
/** The batch is malformed, or violates the schema or the validator. None of its rows was stored. Also a refused change of keys. */
export declare class RejectedError extends StreamcastError {
}
/** The broker could not write the batch. Sending it again may succeed. */
export declare class CommitFailedError extends StreamcastError {
}
/** The broker has lost rows that it acknowledged to this publisher id, for example in a restore. */
export declare class SequenceGapError extends StreamcastError {
}
/** The connection ended after the batch was sent, so it may or may not be stored. `cause` is the reason. */
export declare class UnacknowledgedError extends StreamcastError {
}
/** The broker refused an HTTP request, for a cursor or a merged replay. */
export declare class RequestError extends StreamcastError {
    readonly status: number;
    readonly code: string | undefined;
    /** `code` is the broker's error code, such as `query_timeout`. */
    constructor(message: string, status: number, code: string | undefined);
}
export declare const NORMAL_CLOSURE = 1000, MESSAGE_TOO_BIG = 1009, CREDENTIALS_EXPIRED = 4401;
/** Whether a new connection can succeed after `error`. Expired credentials are retried, because each attempt gets a new ticket. */
export declare function isRetryable(error: unknown): boolean;
/** Converts a close frame's code and reason. */
export declare function closeError(code: number, text: string): ConnectionError;

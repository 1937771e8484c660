// Error types, and the mapping from close frames to them.

import type { Greeting } from "./socket.js";

/** Base class of this module's errors. */
export class StreamcastError extends Error {
  override name = this.constructor.name;
}

/** A connection failed, or the broker closed it. */
export class ConnectionError extends StreamcastError {
  /** The fields of the broker's JSON close reason, such as `error` and `detail`. Empty if it sent none. */
  readonly reason: Record<string, unknown>;
  /** `code` is the WebSocket close code, or 1006 if there was no close frame. */
  constructor(message: string, readonly code = 1006, reason: Record<string, unknown> = {}) {
    super(message);
    this.reason = reason;
  }
}

/** The credentials were refused (`code` is the HTTP status), have expired (4401), or lack a grant (4403). */
export class AuthenticationError extends ConnectionError {}
/** The stream is unknown or stopped (4404). */
export class NoSuchStreamError extends ConnectionError {}
/** Another connection or process uses this publisher id (4409). */
export class SupersededError extends ConnectionError {}
/** The broker cannot replay from the requested offset (4416). `reason.why` gives the cause. */
export class NotReplayableError extends ConnectionError {}
/** The stream was deleted and recreated, so saved offsets and sequence numbers are invalid. */
export class StreamChangedError extends StreamcastError {
  /** `greeting` describes the new stream. */
  constructor(message: string, readonly greeting: Greeting) {
    super(message);
  }
}
/** A publisher's queue is full, or the consumer of a live-only stream fell behind by the whole buffer. */
export class BufferFullError extends StreamcastError {}
/** The batch is malformed, or violates the schema or the validator. None of its rows was stored. Also a refused change of keys. */
export class RejectedError extends StreamcastError {}
/** The broker could not write the batch. Sending it again may succeed. */
export class CommitFailedError extends StreamcastError {}
/** The broker has lost rows that it acknowledged to this publisher id, for example in a restore. */
export class SequenceGapError extends StreamcastError {}
/** The connection ended after the batch was sent, so it may or may not be stored. `cause` is the reason. */
export class UnacknowledgedError extends StreamcastError {}
/** The broker refused an HTTP request, for a cursor or a merged replay. */
export class RequestError extends StreamcastError {
  /** `code` is the broker's error code, such as `query_timeout`. */
  constructor(message: string, readonly status: number, readonly code: string | undefined) {
    super(message);
  }
}

export const NORMAL_CLOSURE = 1000, MESSAGE_TOO_BIG = 1009, CREDENTIALS_EXPIRED = 4401;
const RETRYABLE_CODES = new Set([NORMAL_CLOSURE, 1001, 1005, 1006, 1011, 1012, 1013, 1014, 1015, 4401, 4429]);
const CLOSE_ERRORS: Record<number, typeof ConnectionError> = {
  4401: AuthenticationError, 4403: AuthenticationError, 4404: NoSuchStreamError, 4409: SupersededError, 4416: NotReplayableError,
};

/** Whether a new connection can succeed after `error`. Expired credentials are retried, because each attempt gets a new ticket. */
export function isRetryable(error: unknown): boolean {
  return error instanceof CommitFailedError || (error instanceof ConnectionError && RETRYABLE_CODES.has(error.code));
}

/** Converts a close frame's code and reason. */
export function closeError(code: number, text: string): ConnectionError {
  let reason: Record<string, unknown>;
  try {
    reason = { ...JSON.parse(text) };
  } catch {
    return new ConnectionError(text || (code === 1006 ? "connection lost" : "closed"), code);
  }
  const { error = "closed", detail, ...rest } = reason;
  const fields = Object.entries(rest).map(([key, value]) => `${key} ${[value].flat().join(", ")}`);
  const message = [String(error).replaceAll("_", " "), detail, fields.join(", ")].filter(Boolean).join(": ");
  return new (CLOSE_ERRORS[code] ?? ConnectionError)(message, code, reason);
}

import { StreamcastError } from "./errors.js";
export interface RetryOptions {
    /** The reconnect delay doubles from `minBackoffMs` (default 250) to `maxBackoffMs` (default 8,000), less up to half as jitter. */
    minBackoffMs?: number;
    maxBackoffMs?: number;
    /** Decides whether to reconnect after the given number of failures without progress. Defaults to {@link isRetryable}. */
    shouldRetry?: (error: StreamcastError, failures: number) => boolean;
    /** Called before each reconnect delay. */
    onRetry?: (error: StreamcastError, delayMs: number) => void;
}
/** Counts the failures since the last progress. A greeting is no progress, because a failing broker may still send it. */
export declare class Backoff {
    #private;
    constructor(options: RetryOptions);
    reset(): void;
    /** Makes it count as progress if no failure follows for a while. */
    resetWhenStable(): void;
    /** Returns the delay before the next attempt, or throws `error` if there is to be none. */
    delayAfter(error: unknown, isAlwaysRetried?: boolean): number;
}

// The delays between connection attempts.

import { StreamcastError, isRetryable } from "./errors.js";

/** Where no heartbeat can show that a connection works, this much time without a failure does. */
const STABLE_AFTER_MS = 10_000;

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
export class Backoff {
  readonly #options: RetryOptions;
  #failures = 0;
  #stableAt = Infinity;

  constructor(options: RetryOptions) {
    this.#options = options;
  }

  reset(): void {
    this.#failures = 0;
  }

  /** Makes it count as progress if no failure follows for a while. */
  resetWhenStable(): void {
    this.#stableAt = performance.now() + STABLE_AFTER_MS;
  }

  /** Returns the delay before the next attempt, or throws `error` if there is to be none. */
  delayAfter(error: unknown, isAlwaysRetried = false): number {
    const { shouldRetry = isRetryable, onRetry, minBackoffMs = 250, maxBackoffMs = 8000 } = this.#options;
    this.#failures = performance.now() >= this.#stableAt ? 1 : this.#failures + 1;
    this.#stableAt = Infinity;
    if (!(error instanceof StreamcastError) || !(isAlwaysRetried || shouldRetry(error, this.#failures))) throw error;
    const delayMs = Math.min(minBackoffMs * 2 ** (this.#failures - 1), maxBackoffMs) * (1 - Math.random() / 2);
    onRetry?.(error, delayMs);
    return delayMs;
  }
}

// Named cursors: positions that the broker stores.

import { NoSuchStreamError, RequestError, isRetryable } from "./errors.js";
import type { HttpApi } from "./http.js";

const SAVE_INTERVAL_MS = 1000, REQUEST_TIMEOUT_MS = 10_000;

/** A position that the broker stores under a name. */
export interface NamedCursor {
  name: string;
  /** The offset at which the consumer resumes. */
  offset: number;
  /** The number of offsets that the consumer has yet to read. */
  lag: number;
}

/** With `streamId`, the broker refuses the position if the stream was recreated. */
interface CursorPosition {
  offset: number;
  streamId?: string | null | undefined;
}

/** Requests the list of a stream's cursors, or with `name`, one of them. */
export async function requestCursors(api: HttpApi, method: string, stream: string, name?: string, position?: CursorPosition): Promise<NamedCursor[]> {
  const path = `v1/streams/${encodeURIComponent(stream)}/cursors${name === undefined ? "" : `/${encodeURIComponent(name)}`}`;
  const body = position && JSON.stringify(position);
  return (await api.json<{ cursors: NamedCursor[] }>(method, path, AbortSignal.timeout(REQUEST_TIMEOUT_MS), body)).cursors;
}

/** Keeps the cursor of one stream up to date. */
export class CursorWriter {
  readonly #api: HttpApi;
  readonly #stream: string;
  readonly #name: string;
  readonly #isAutomatic: boolean;
  readonly #onError: (error: unknown) => void;
  /** The consumer's position, the one to store, and the stored one. Each is 0 before there is one. */
  #reached = 0;
  #committed = 0;
  #stored = 0;
  /** The latest request. Each waits for the one before, so that the cursor does not move back. */
  #saving: Promise<void> = Promise.resolve();
  #timer: ReturnType<typeof setTimeout> | undefined;
  #isStopped = false;
  /** The id of the stream whose rows the consumer has read. */
  streamId: string | null | undefined;

  /** `onError` gets the failures in the background that cannot be retried. */
  constructor(api: HttpApi, stream: string, name: string, isAutomatic: boolean, onError: (error: unknown) => void) {
    this.#api = api;
    this.#stream = stream;
    this.#name = name;
    this.#isAutomatic = isAutomatic;
    this.#onError = onError;
  }

  /** Returns the stored offset, if there is one. A live-only stream has none. */
  async load(): Promise<number | undefined> {
    try {
      const offset = (await requestCursors(this.#api, "GET", this.#stream)).find(({ name }) => name === this.#name)?.offset;
      this.#reached = this.#committed = this.#stored = offset ?? 0;
      return offset;
    } catch (error) {
      if (!(error instanceof RequestError)) throw error;
      if (error.code === "stream_not_durable") return undefined;
      if (error.status === 404) throw new NoSuchStreamError(error.message, 4404);
      throw error;
    }
  }

  /** Stores the first position at once, so that a consumer that fails on its first row does not restart at a later "now". */
  begin(offset: number): void {
    if (this.#committed) return;
    this.#reached = this.#committed = offset;
    this.#saveInBackground();
  }

  /** Records that the consumer has handled all rows below `offset`. */
  reach(offset: number): void {
    this.#reached = offset;
    if (!this.#isAutomatic) return;
    this.#committed = offset;
    this.#schedule();
  }

  /** Stores the consumer's position. */
  commit(): Promise<void> {
    this.#committed = this.#reached;
    return this.#save();
  }

  /** Makes a last attempt to store the committed position. */
  stop(): Promise<void> {
    this.#isStopped = true;
    clearTimeout(this.#timer);
    return this.#save();
  }

  #schedule(): void {
    if (!this.#isStopped) this.#timer ??= setTimeout(() => this.#saveInBackground(), SAVE_INTERVAL_MS);
  }

  #saveInBackground(): void {
    this.#save().then(() => true, (error) => isRetryable(error) || this.#onError(error)).then((mayContinue) => {
      clearTimeout(this.#timer);
      this.#timer = undefined;
      return mayContinue && this.#stored !== this.#committed && this.#schedule();
    });
  }

  #save(): Promise<void> {
    const put = async () => {
      const offset = this.#committed;
      try {
        if (offset !== this.#stored) await requestCursors(this.#api, "PUT", this.#stream, this.#name, { offset, streamId: this.streamId });
      } catch (error) {
        // The cursor of a deleted stream is gone with it.
        if (!(error instanceof RequestError && (error.status === 404 || error.status === 410))) throw error;
      }
      this.#stored = offset;
    };
    return (this.#saving = this.#saving.then(put, put));
  }
}

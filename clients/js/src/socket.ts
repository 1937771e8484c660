// The connection handling that subscribers and publishers share.

import { Backoff, type RetryOptions } from "./backoff.js";
import { AuthenticationError, ConnectionError, StreamChangedError, StreamcastError, closeError } from "./errors.js";
import { type Authorization, HttpApi, socketUrl } from "./http.js";
import { parseJson } from "./json.js";

/** A connection that gets notices has the second form. */
const HEARTBEAT = '{"heartbeat":true}', CONTROL_HEARTBEAT = '{"control":"heartbeat"}';
const SILENT_INTERVALS = 3;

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
  snapshot?: { rows: number; end_offset: number };
  /** The event-time column, if the stream has one. */
  time?: string;
  since?: number | bigint;
  until?: number | bigint;
  publisher?: { id: string; last_seq: number; last_offset: number | null };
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
export function stringValues(query: Query): Record<string, string> {
  return Object.fromEntries(Object.entries(query).filter(([, value]) => value !== undefined).map(([key, value]) => [key, String(value)]));
}

/** Returns the stream's identity, which must be the `expected` one if that is known. */
export function checkIdentity(expected: string | null | undefined, greeting: Greeting): string | null {
  if (expected === undefined || expected === greeting.stream_id) return greeting.stream_id;
  throw new StreamChangedError(`stream ${greeting.stream} has id ${greeting.stream_id}, expected ${expected}`, greeting);
}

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
export class ReconnectingSocket implements Link {
  isClosed = false;
  readonly #url: URL;
  readonly #options: ConnectionOptions;
  readonly #handler: ConnectionHandler;
  readonly #WebSocket: typeof WebSocket;
  #streamId: string | null | undefined;
  #socket: WebSocket | undefined;
  /** Aborted when the current attempt ends. */
  #attempt = new AbortController();
  /** The connect timeout, the silence check or the reconnect delay, whichever applies. */
  #timer: ReturnType<typeof setTimeout> | undefined;
  #silentIntervals = 0;
  readonly #backoff: Backoff;
  readonly #onAbort = () => this.close(this.#options.signal?.reason);

  constructor(url: string | URL, options: ConnectionOptions, handler: ConnectionHandler) {
    options.signal?.throwIfAborted();
    this.#url = socketUrl(url);
    this.#WebSocket = (options.WebSocket ?? globalThis.WebSocket) as typeof WebSocket;
    if (!this.#WebSocket) throw new TypeError("no global WebSocket; pass the WebSocket option");
    this.#options = options;
    this.#handler = handler;
    this.#backoff = new Backoff(options);
    this.#streamId = options.streamId;
    options.signal?.addEventListener("abort", this.#onAbort);
  }

  async connect(): Promise<void> {
    if (this.isClosed) return;
    const { connectTimeoutMs = 30_000, heartbeatS = 5 } = this.#options;
    const { signal } = (this.#attempt = new AbortController());
    this.#timer = setTimeout(() => this.#fail(new ConnectionError(`no greeting within ${connectTimeoutMs} ms`)), connectTimeoutMs);
    let socket: WebSocket;
    try {
      const query = await this.#handler.query(), ticket = await this.#ticket(signal);
      if (signal.aborted) return;
      const parameters = new URLSearchParams(stringValues({ ...query, heartbeat_s: heartbeatS || undefined, ticket }));
      socket = this.#socket = new this.#WebSocket(`${this.#url}?${parameters}`);
    } catch (error) {
      if (!signal.aborted) this.#fail(error);
      return;
    }
    let isGreeted = false;
    socket.onmessage = ({ data }) => {
      if (socket !== this.#socket) return;
      this.#silentIntervals = 0;
      try {
        if (isGreeted) {
          if (data === HEARTBEAT || data === CONTROL_HEARTBEAT || this.#handler.message(data)) this.#backoff.reset();
        } else {
          isGreeted = true;
          this.#onGreeting(parseJson(data), heartbeatS);
        }
      } catch (error) {
        this.#fail(error);
      }
    };
    socket.onclose = ({ code, reason }) => signal.aborted || this.#fail(closeError(code, reason));
    // Some versions of Node.js report a failed connection attempt without a close event.
    socket.onerror = () => signal.aborted || this.#fail(closeError(1006, ""));
  }

  send(text: string): void {
    if (this.#socket?.readyState === this.#WebSocket.OPEN) this.#socket.send(text);
  }

  disconnect(): void {
    const socket = this.#socket;
    this.#socket = undefined;
    this.#attempt.abort();
    clearTimeout(this.#timer);
    // Browsers log a warning when a socket is closed while it connects.
    if (socket?.readyState === this.#WebSocket.CONNECTING && "document" in globalThis) socket.onopen = () => socket.close();
    else socket?.close();
  }

  close(error?: unknown): void {
    if (this.isClosed) return;
    this.isClosed = true;
    this.#options.signal?.removeEventListener("abort", this.#onAbort);
    this.disconnect();
    this.#handler.closed(error);
  }

  async #ticket(signal: AbortSignal): Promise<string | undefined> {
    const { ticket, authorization } = this.#options;
    try {
      if (ticket || authorization === undefined) return await ticket?.();
      return (await new HttpApi(this.#url, authorization).json<{ ticket: string }>("POST", "v1/tickets", signal)).ticket;
    } catch (cause) {
      if (cause instanceof AuthenticationError || (ticket && cause instanceof StreamcastError)) throw cause;
      throw Object.assign(new ConnectionError(`ticket request failed: ${cause}`), { cause });
    }
  }

  #onGreeting(greeting: Greeting, heartbeatS: number): void {
    this.#streamId = checkIdentity(this.#streamId, greeting);
    clearTimeout(this.#timer);
    if (heartbeatS) this.#checkSilence(heartbeatS);
    else this.#backoff.resetWhenStable();
    this.#handler.greeting(greeting);
    this.#options.onGreeting?.(greeting);
  }

  /** Counts timer expirations instead of elapsed time, so that a blocked event loop is not mistaken for a dead connection. */
  #checkSilence(heartbeatS: number): void {
    this.#timer = setTimeout(() => {
      if (++this.#silentIntervals <= SILENT_INTERVALS) this.#checkSilence(heartbeatS);
      else this.#fail(new ConnectionError(`no heartbeat for ${SILENT_INTERVALS * heartbeatS} s`));
    }, heartbeatS * 1000);
  }

  #fail(error: unknown): void {
    this.disconnect();
    // The callbacks below may disconnect, which cancels the retry.
    const { signal } = (this.#attempt = new AbortController());
    const isAlwaysRetried = this.#handler.disconnected(error) ?? false;
    if (this.isClosed) return;
    try {
      const delayMs = this.#backoff.delayAfter(error, isAlwaysRetried);
      if (!signal.aborted) this.#timer = setTimeout(() => this.connect(), delayMs);
    } catch (fatal) {
      this.close(fatal);
    }
  }
}

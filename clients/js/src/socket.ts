// The connection handling that subscribers and publishers share.

import { AuthenticationError, CommitFailedError, ConnectionError, StreamChangedError, StreamcastError, closeError, isRetryable } from "./errors.js";
import { parseJson } from "./json.js";

const HEARTBEAT = '{"heartbeat":true}';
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
export class ReconnectingSocket {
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
  #failures = 0;
  #commitFailed = false;
  readonly #onAbort = () => this.close(this.#options.signal?.reason);

  constructor(url: string | URL, options: ConnectionOptions, handler: ConnectionHandler) {
    options.signal?.throwIfAborted();
    this.#url = new URL(url, globalThis.location?.href);
    this.#url.protocol = this.#url.protocol.replace("http", "ws");
    if (!/^wss?:$/.test(this.#url.protocol) || this.#url.search || this.#url.hash) {
      throw new TypeError("expected a ws or wss URL without a query; pass parameters as options");
    }
    this.#WebSocket = (options.WebSocket ?? globalThis.WebSocket) as typeof WebSocket;
    if (!this.#WebSocket) throw new TypeError("no global WebSocket; pass the WebSocket option");
    this.#options = options;
    this.#handler = handler;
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
      const ticket = await this.#ticket(signal);
      if (signal.aborted) return;
      const query = Object.entries({ ...this.#handler.query(), heartbeat_s: heartbeatS || undefined, ticket });
      const given = query.filter(([, value]) => value !== undefined).map(([key, value]) => [key, String(value)]);
      socket = this.#socket = new this.#WebSocket(`${this.#url}?${new URLSearchParams(given)}`);
    } catch (error) {
      if (!signal.aborted) this.#fail(error);
      return;
    }
    let isGreeted = false;
    socket.onmessage = ({ data }) => {
      if (signal.aborted) return;
      this.#silentIntervals = 0;
      try {
        if (isGreeted) {
          if (data !== HEARTBEAT) this.#handler.message(data);
          this.#failures = 0;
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

  /** Ends the current attempt without scheduling another. */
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
      const headers = { Authorization: typeof authorization === "string" ? authorization : await authorization() };
      const response = await fetch(new URL("v1/tickets", this.#url.href.replace("ws", "http")), { method: "POST", headers, signal, credentials: "omit" });
      const { ok, status } = response, body = await response.text();
      if (ok) return JSON.parse(body).ticket;
      const message = `ticket request failed with HTTP ${status}`;
      throw status === 401 || status === 403 ? new AuthenticationError(message, status) : new ConnectionError(message);
    } catch (cause) {
      throw cause instanceof StreamcastError ? cause : Object.assign(new ConnectionError(`ticket request failed: ${cause}`), { cause });
    }
  }

  #onGreeting(greeting: Greeting, heartbeatS: number): void {
    if (this.#streamId !== undefined && this.#streamId !== greeting.stream_id) {
      throw new StreamChangedError(`stream ${greeting.stream} has id ${greeting.stream_id}, expected ${this.#streamId}`, greeting);
    }
    this.#streamId = greeting.stream_id;
    // A broker that cannot commit still sends greetings, which must not reset the backoff.
    if (!this.#commitFailed) this.#failures = 0;
    clearTimeout(this.#timer);
    if (heartbeatS) this.#checkSilence(heartbeatS);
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
    const { shouldRetry = isRetryable, onRetry, minBackoffMs = 250, maxBackoffMs = 8000 } = this.#options;
    this.disconnect();
    this.#handler.disconnected(error);
    if (this.isClosed) return;
    this.#commitFailed = error instanceof CommitFailedError;
    try {
      if (!(error instanceof StreamcastError) || !shouldRetry(error, ++this.#failures)) throw error;
      const delayMs = Math.min(minBackoffMs * 2 ** (this.#failures - 1), maxBackoffMs) * (1 - Math.random() / 2);
      onRetry?.(error, delayMs);
      if (!this.isClosed) this.#timer = setTimeout(() => this.connect(), delayMs);
    } catch (fatal) {
      this.close(fatal);
    }
  }
}

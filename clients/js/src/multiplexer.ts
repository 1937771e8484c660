// Carries many subscriptions on one WebSocket.

import { Backoff, type RetryOptions } from "./backoff.js";
import { CREDENTIALS_EXPIRED, StreamcastError, closeError } from "./errors.js";
import { parseJson } from "./json.js";
import { type ConnectionHandler, type ConnectionOptions, type Link, ReconnectingSocket, checkIdentity, stringValues } from "./socket.js";

const OPENING_BRACKET = 0x5b, OPENING_BRACE = 0x7b;
const GREETING = '{"streamcast":', CLOSED = '{"control":"closed"';
/** The broker closes the whole connection for a request above 256 KiB. It refuses a filter above 64 KiB anyway. */
const MAX_REQUEST_BYTES = 200_000;

/** The options that each subscription of a shared connection has for itself. */
export type ChannelOptions = RetryOptions & Pick<ConnectionOptions, "streamId" | "onGreeting" | "signal">;

/** One WebSocket, which is open while it has channels. After a reconnect, each channel makes its request again. */
export class Multiplexer {
  readonly options: ConnectionOptions;
  isConnected = false;
  readonly #socket: ReconnectingSocket;
  readonly #channels = new Set<Channel>();
  /** The channels that have a request on the current connection, by its id. */
  readonly #requests = new Map<number, Channel>();
  #selected: Channel | undefined;
  #lastId = 0;
  #error: unknown;

  constructor(url: URL, options: ConnectionOptions) {
    this.options = options;
    const onRetry = (error: StreamcastError, delayMs: number) => {
      options.onRetry?.(error, delayMs);
      for (const channel of this.#channels) channel.reportRetry(error, delayMs);
    };
    this.#socket = new ReconnectingSocket(url, { ...options, onRetry, onGreeting: undefined, streamId: undefined }, {
      query: () => ({ multiplex: "" }),
      greeting: () => {
        this.isConnected = true;
        for (const channel of this.#channels) void channel.request();
      },
      message: (text) => this.#onMessage(text),
      disconnected: () => this.#forgetRequests(),
      closed: (error) => {
        this.#error = error;
        this.#forgetRequests();
        for (const channel of this.#channels) channel.close(error);
      },
    });
  }

  get isClosed(): boolean {
    return this.#socket.isClosed;
  }

  /** Returns a channel for a stream or pattern. Throws if the connection is permanently closed. */
  open(stream: string, options: ChannelOptions, handler: ConnectionHandler): Link {
    if (this.isClosed) throw this.#error ?? new StreamcastError("the feed is closed");
    const channel = new Channel(this, stream, options, handler);
    if (this.#channels.add(channel).size === 1) void this.#socket.connect();
    return channel;
  }

  close(): void {
    this.#socket.close();
  }

  /** Returns an id that no earlier request had, so that their remaining messages are ignored. */
  register(channel: Channel): number {
    this.#lastId = (this.#lastId + 1) >>> 0;
    this.#requests.set(this.#lastId, channel);
    return this.#lastId;
  }

  unregister(id: number): void {
    if (this.#selected === this.#requests.get(id)) this.#selected = undefined;
    this.#requests.delete(id);
  }

  /** Sends a request. `members` is the JSON text of a non-empty object. */
  send(op: string, id: number, members?: string): void {
    const text = `{"op":"${op}","id":${id}${members === undefined ? "}" : `,${members.slice(1)}`}`;
    if (new TextEncoder().encode(text).length > MAX_REQUEST_BYTES) throw new RangeError(`the request exceeds ${MAX_REQUEST_BYTES} bytes`);
    this.#socket.send(text);
  }

  remove(channel: Channel): void {
    this.#channels.delete(channel);
    if (this.#channels.size) return;
    this.#socket.disconnect();
    this.#forgetRequests();
  }

  #forgetRequests(): void {
    this.isConnected = false;
    for (const channel of this.#channels) channel.forgetRequest();
  }

  #onMessage(text: string): boolean {
    const first = text.charCodeAt(0);
    if (first === OPENING_BRACKET || first === OPENING_BRACE) return this.#selected?.receive(text, first === OPENING_BRACE) ?? false;
    this.#selected = this.#requests.get(Number(text));
    return false;
  }
}

/** One subscription of a multiplexer. To its handler, it is like a connection of its own. */
class Channel implements Link {
  isClosed = false;
  readonly #options: ChannelOptions;
  readonly #multiplexer: Multiplexer;
  readonly #stream: string;
  readonly #handler: ConnectionHandler;
  readonly #backoff: Backoff;
  #streamId: string | null | undefined;
  /** Whether the channel is to have a request whenever there is a connection. */
  #isWanted = false;
  /** The id of the current request. */
  #id: number | undefined;
  #timer: ReturnType<typeof setTimeout> | undefined;
  readonly #onAbort = () => this.close(this.#options.signal?.reason);

  constructor(multiplexer: Multiplexer, stream: string, options: ChannelOptions, handler: ConnectionHandler) {
    options.signal?.throwIfAborted();
    this.#options = options;
    this.#multiplexer = multiplexer;
    this.#stream = stream;
    this.#handler = handler;
    this.#backoff = new Backoff({ ...multiplexer.options, ...options });
    this.#streamId = options.streamId;
    options.signal?.addEventListener("abort", this.#onAbort);
  }

  connect(): Promise<void> {
    this.#isWanted = !this.isClosed;
    return this.request();
  }

  async request(): Promise<void> {
    if (!this.#isWanted || !this.#multiplexer.isConnected || this.#id !== undefined) return;
    const id = (this.#id = this.#multiplexer.register(this));
    try {
      const query = await this.#handler.query();
      if (id === this.#id) this.#multiplexer.send("subscribe", id, JSON.stringify({ stream: this.#stream, ...stringValues(query) }));
    } catch (error) {
      if (id === this.#id) this.#fail(error);
    }
  }

  /** Sends a change of keys. */
  send(text: string): void {
    try {
      if (this.#id !== undefined) this.#multiplexer.send("change", this.#id, text);
    } catch (error) {
      this.#handler.message(JSON.stringify({ control: "change_refused", detail: String(error) }));
    }
  }

  disconnect(): void {
    if (this.#id !== undefined) this.#multiplexer.send("unsubscribe", this.#id);
    this.forgetRequest();
    this.#isWanted = false;
    clearTimeout(this.#timer);
  }

  /** Reports a failure of the shared connection. An exception from the callback ends only this channel. */
  reportRetry(error: StreamcastError, delayMs: number): void {
    try {
      this.#options.onRetry?.(error, delayMs);
    } catch (fatal) {
      this.close(fatal);
    }
  }

  forgetRequest(): void {
    if (this.#id !== undefined) this.#multiplexer.unregister(this.#id);
    this.#id = undefined;
  }

  close(error?: unknown): void {
    if (this.isClosed) return;
    this.isClosed = true;
    this.#options.signal?.removeEventListener("abort", this.#onAbort);
    this.disconnect();
    this.#multiplexer.remove(this);
    this.#handler.closed(error);
  }

  /** Handles a message, and returns whether it shows progress. Throws if the whole connection must be replaced. */
  receive(text: string, isObject: boolean): boolean {
    if (isObject && text.startsWith(CLOSED)) {
      const { code, reason } = JSON.parse(text);
      this.forgetRequest();
      // Only a new connection can present new credentials.
      if (code === CREDENTIALS_EXPIRED) throw closeError(code, reason);
      this.#fail(closeError(code, reason));
      return false;
    }
    try {
      if (isObject && text.startsWith(GREETING)) {
        this.#onGreeting(text);
      } else if (this.#handler.message(text)) {
        this.#backoff.reset();
        return true;
      }
    } catch (error) {
      this.#fail(error);
    }
    return false;
  }

  /** An upgrade of the broker repeats the greeting. */
  #onGreeting(text: string): void {
    const greeting = parseJson(text);
    this.#streamId = checkIdentity(this.#streamId, greeting);
    this.#backoff.resetWhenStable();
    this.#handler.greeting(greeting);
    (this.#options.onGreeting ?? this.#multiplexer.options.onGreeting)?.(greeting);
  }

  #fail(error: unknown): void {
    this.disconnect();
    const isAlwaysRetried = this.#handler.disconnected(error) ?? false;
    if (this.isClosed) return;
    try {
      const delayMs = this.#backoff.delayAfter(error, isAlwaysRetried);
      if (!this.isClosed) this.#timer = setTimeout(() => this.connect(), delayMs);
    } catch (fatal) {
      this.close(fatal);
    }
  }
}

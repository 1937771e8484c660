import { type RetryOptions } from "./backoff.js";
import { StreamcastError } from "./errors.js";
import { type ConnectionHandler, type ConnectionOptions, type Link } from "./socket.js";
/** The options that each subscription of a shared connection has for itself. */
export type ChannelOptions = RetryOptions & Pick<ConnectionOptions, "streamId" | "onGreeting" | "signal">;
/** One WebSocket, which is open while it has channels. After a reconnect, each channel makes its request again. */
export declare class Multiplexer {
    #private;
    readonly options: ConnectionOptions;
    isConnected: boolean;
    constructor(url: URL, options: ConnectionOptions);
    get isClosed(): boolean;
    /** Returns a channel for a stream or pattern. Throws if the connection is permanently closed. */
    open(stream: string, options: ChannelOptions, handler: ConnectionHandler): Link;
    close(): void;
    /** Returns an id that no earlier request had, so that their remaining messages are ignored. */
    register(channel: Channel): number;
    unregister(id: number): void;
    /** Sends a request. `members` is the JSON text of a non-empty object. */
    send(op: string, id: number, members?: string): void;
    remove(channel: Channel): void;
}
/** One subscription of a multiplexer. To its handler, it is like a connection of its own. */
declare class Channel implements Link {
    #private;
    isClosed: boolean;
    constructor(multiplexer: Multiplexer, stream: string, options: ChannelOptions, handler: ConnectionHandler);
    connect(): Promise<void>;
    request(): Promise<void>;
    /** Sends a change of keys. */
    send(text: string): void;
    disconnect(): void;
    /** Reports a failure of the shared connection. An exception from the callback ends only this channel. */
    reportRetry(error: StreamcastError, delayMs: number): void;
    forgetRequest(): void;
    close(error?: unknown): void;
    /** Handles a message, and returns whether it shows progress. Throws if the whole connection must be replaced. */
    receive(text: string, isObject: boolean): boolean;
}
export {};

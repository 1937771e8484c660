import { ConnectionError } from "./errors.js";
/** An `Authorization` header value, or a function that returns the current one. */
export type Authorization = string | (() => string | Promise<string>);
/** Resolves `url`, which may be relative in a page, to a WebSocket URL. */
export declare function socketUrl(url: string | URL): URL;
/** Like `socketUrl`, for the URL of a broker, below which its streams and its API are. */
export declare function brokerUrl(url: string | URL): URL;
/** Returns the retryable error for a request or response that `cause` has interrupted. */
export declare function interrupted(cause: unknown): ConnectionError;
/** Converts the body of an error response. */
export declare function responseError(status: number, text: string): Error;
/** The HTTP API of one broker. */
export declare class HttpApi {
    #private;
    /** `url` is the WebSocket URL of the broker or of one of its streams. */
    constructor(url: URL, authorization: Authorization | undefined);
    /** Returns a successful response, whose body is unread. `body` is JSON text. */
    request(method: string, path: string, signal: AbortSignal, body?: string): Promise<Response>;
    /** Like `request`, but returns the parsed body. */
    json<Body>(method: string, path: string, signal: AbortSignal, body?: string): Promise<Body>;
}

// Requests to the broker's HTTP API.

import { AuthenticationError, ConnectionError, RequestError } from "./errors.js";

/** An `Authorization` header value, or a function that returns the current one. */
export type Authorization = string | (() => string | Promise<string>);

/** Resolves `url`, which may be relative in a page, to a WebSocket URL. */
export function socketUrl(url: string | URL): URL {
  const resolved = new URL(url, globalThis.location?.href);
  resolved.protocol = resolved.protocol.replace("http", "ws");
  if (!/^wss?:$/.test(resolved.protocol) || resolved.search || resolved.hash) {
    throw new TypeError("expected a ws or wss URL without a query; pass parameters as options");
  }
  return resolved;
}

/** Like `socketUrl`, for the URL of a broker, below which its streams and its API are. */
export function brokerUrl(url: string | URL): URL {
  const resolved = socketUrl(url);
  resolved.pathname = resolved.pathname.replace(/\/*$/, "/");
  return resolved;
}

/** Returns the retryable error for a request or response that `cause` has interrupted. */
export function interrupted(cause: unknown): ConnectionError {
  return Object.assign(new ConnectionError(`request failed: ${cause}`), { cause });
}

/** Converts the body of an error response. */
export function responseError(status: number, text: string): Error {
  let reason: { code?: string; message?: string };
  try {
    reason = { ...JSON.parse(text).error };
  } catch {
    reason = {};
  }
  const message = reason.message ?? `request failed with HTTP ${status}`;
  if (status === 401 || status === 403) return new AuthenticationError(message, status, reason);
  const mayPass = [408, 429, 502, 503, 504].includes(status) && reason.code !== "query_timeout";
  return mayPass ? new ConnectionError(message, 1006, reason) : new RequestError(message, status, reason.code);
}

/** The HTTP API of one broker. */
export class HttpApi {
  readonly #base: string;
  readonly #authorization: Authorization | undefined;

  /** `url` is the WebSocket URL of the broker or of one of its streams. */
  constructor(url: URL, authorization: Authorization | undefined) {
    this.#base = url.href.replace("ws", "http");
    this.#authorization = authorization;
  }

  /** Returns a successful response, whose body is unread. `body` is JSON text. */
  async request(method: string, path: string, signal: AbortSignal, body?: string): Promise<Response> {
    let response: Response, text: string;
    try {
      const headers = new Headers(body === undefined ? {} : { "Content-Type": "application/json" });
      const authorization = typeof this.#authorization === "function" ? await this.#authorization() : this.#authorization;
      if (authorization !== undefined) headers.set("Authorization", authorization);
      response = await fetch(new URL(path, this.#base), { method, headers, body, signal, credentials: "omit" });
      if (response.ok) return response;
      text = await response.text();
    } catch (cause) {
      throw interrupted(cause);
    }
    throw responseError(response.status, text);
  }

  /** Like `request`, but returns the parsed body. */
  async json<Body>(method: string, path: string, signal: AbortSignal, body?: string): Promise<Body> {
    const response = await this.request(method, path, signal, body);
    return response.json().catch((cause) => Promise.reject(interrupted(cause)));
  }
}

// WebSocket subscriptions, one per stream, that reconnect with exponential backoff.

const MIN_BACKOFF_MS = 500, MAX_BACKOFF_MS = 8000;
const CREDENTIALS_EXPIRED = 4401;
/** Close codes that are not retried. 4404 is retried, because the stream may be restarted or recreated. */
const FATAL_CLOSE_CODES = new Set([4400, 4410, 4412, 4416]);

function streamPath(name) {
  return "/" + encodeURIComponent(name).replace(/'/g, "%27");
}

function streamAddress(name) {
  return (location.protocol === "https:" ? "wss://" : "ws://") + location.host + streamPath(name);
}

/** Formats the reason of a close frame, including its JSON fields, for display. */
function closeReason(event) {
  let reason = null;
  try { reason = JSON.parse(event.reason); } catch { /* plain-text reason */ }
  if (reason === null || typeof reason !== "object") return event.reason || (event.code === 1006 ? "connection lost" : "closed");
  const { error, detail, ...rest } = reason;
  const fields = Object.entries(rest).map(([key, value]) => `${key} ${Array.isArray(value) ? value.join(", ") : value}`);
  return [String(error ?? "closed").replaceAll("_", " "), detail, fields.join(", ")].filter(Boolean).join(": ");
}

/** Closes a socket, deferring until it is open: browsers log a warning when a connecting socket is closed. */
function closeSocket(socket) {
  if (socket.readyState === WebSocket.CONNECTING) socket.addEventListener("open", () => socket.close());
  else socket.close();
}

/**
 * A reconnecting subscription. `query` is called before each attempt, so that it can supply the offset to resume from.
 * Callbacks: greeting(object), frame(text), retrying(reason, code), rejected(reason, code, event). With the optional
 * ended(), a normal close ends the subscription.
 */
class Subscription {
  constructor(name, query, callbacks) {
    Object.assign(this, { name, query, callbacks, backoffMs: MIN_BACKOFF_MS, closed: false, timer: 0 });
    this.open();
  }

  async open() {
    const query = await session.withTicket(this.query());
    if (this.closed) return;
    const denial = session.denialReason("data.read", this.name);
    if (denial && session.access.policy) { this.closed = true; this.callbacks.rejected(`reading ${denial}`, 403, null); return; }
    if (query === null) {
      if (session.originRejected) this.callbacks.retrying("the proxy must forward the Host header, including the port", 403);
      this.scheduleReconnect();
      return;
    }
    let greeted = false;
    const socket = new WebSocket(streamAddress(this.name) + query);
    this.socket = socket;
    socket.onmessage = ({ data }) => {
      if (this.closed || typeof data !== "string") return;
      if (greeted) { this.callbacks.frame(data); return; }
      greeted = true;
      this.backoffMs = MIN_BACKOFF_MS;
      let greeting = {};
      try { greeting = JSON.parse(data); } catch { /* treat an invalid greeting as empty */ }
      this.callbacks.greeting(greeting);
    };
    socket.onclose = (event) => {
      if (this.closed) return;
      if (event.code === 1000 && this.callbacks.ended) { this.closed = true; this.callbacks.ended(); return; }
      const reason = closeReason(event);
      if (FATAL_CLOSE_CODES.has(event.code)) { this.closed = true; this.callbacks.rejected(reason, event.code, event); return; }
      this.callbacks.retrying(reason, event.code);
      if (event.code === CREDENTIALS_EXPIRED) session.expire("Your credentials are no longer valid.");
      else if (event.code === 1006 && session.signedIn) session.refresh();
      this.scheduleReconnect();
    };
  }

  scheduleReconnect() {
    this.timer = setTimeout(() => this.open(), this.backoffMs * (0.75 + Math.random() / 2));
    this.backoffMs = Math.min(this.backoffMs * 2, MAX_BACKOFF_MS);
  }

  close() {
    this.closed = true;
    clearTimeout(this.timer);
    if (this.socket) closeSocket(this.socket);
  }
}

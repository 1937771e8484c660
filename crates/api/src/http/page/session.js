// Authentication state and HTTP client. Credentials are held only in memory. HTTP requests send them in the Authorization
// header; WebSockets use a ticket obtained with them.

/** The path below which a proxy serves the broker, without a trailing slash. */
const PATH_PREFIX = location.pathname.replace(/\/+$/, "");
const ACCESS_PATH = "/v1/access", TICKETS_PATH = "/v1/tickets", ADMIN_PATH = "/v1/admin/";
const ACCESS_RETRY_MS = 2000, ACCESS_POLL_MS = 3000, MAX_TIMER_MS = 2 ** 31 - 1;
/** Default inactivity timeout of an HTTP request; longer than the broker's own request timeouts. */
const REQUEST_TIMEOUT_MS = 50000;

const SIGN_IN_ERRORS = {
  401: "Invalid, expired or revoked credentials.",
  429: "Too many failed attempts from this address. All sign-ins from it are throttled; try again later.",
  503: "Authentication is overloaded, or the token issuer's keys are unavailable. Try again.",
  0: "The broker is unreachable.",
};

/** Base64 of the UTF-8 bytes, as HTTP Basic authentication requires. */
function base64(text) {
  return btoa(String.fromCharCode(...new TextEncoder().encode(text)));
}

/** Whether a policy pattern matches a stream name. A null name stands for listing endpoints, and undefined for any stream. */
function patternMatches(pattern, name) {
  if (pattern === "*" || name === undefined) return true;
  if (name === null) return pattern === "/";
  return pattern.endsWith("*") ? name.startsWith(pattern.slice(0, -1)) : pattern !== "/" && name === pattern;
}

class Session {
  constructor() {
    Object.assign(this, { authorization: null, access: null, listeners: [], expiry: 0, adminDenial: "" });
    this.blockRequests();
    byId("signin-form").addEventListener("submit", (event) => { event.preventDefault(); this.signIn(); });
    byId("signin-anonymous").addEventListener("click", () => this.open());
    byId("account-button").addEventListener("click", () => (this.authorization ? location.reload() : this.showSignIn("", true)));
  }

  /** True while the pages are hidden pending sign-in. Periodic polling is suspended meanwhile. */
  get locked() { return byId("content").hidden; }

  blockRequests() { this.ready = new Promise((open) => { this.unblockRequests = open; }); }

  /** Fetches the caller's grants, then shows the sign-in form or the pages. Retries until the broker responds. */
  async start() {
    const { status, body } = await this.send("GET", ACCESS_PATH);
    if (status !== 200) { setTimeout(() => this.start(), ACCESS_RETRY_MS); return; }
    this.access = body;
    if (body.policy && body.principal === null) this.showSignIn("");
    else this.open();
  }

  /** Registers a listener that runs whenever `locked` or the credentials change. */
  onChange(listener) { this.listeners.push(listener); }

  get signedIn() { return this.authorization !== null; }

  get usesPassword() { return this.authorization?.startsWith("Basic ") ?? false; }

  showSignIn(message, cancellable = false) {
    byId("content").hidden = byId("menu").hidden = byId("account").hidden = true;
    this.listeners.forEach((listener) => listener());
    byId("signin").hidden = false;
    byId("signin-anonymous").hidden = !cancellable;
    if (!cancellable) showConnectionState("waiting", "not signed in");
    this.setStatus(message);
    byId(byId("signin-name").value ? "signin-secret" : "signin-name").focus();
  }

  setStatus(text) {
    setStatus(byId("signin-status"), text, "bad");
  }

  async signIn() {
    const [name, secret] = [byId("signin-name").value, byId("signin-secret").value];
    if (!secret) { this.setStatus("Enter a password, API key or token."); byId("signin-secret").focus(); return; }
    const credentials = name ? `Basic ${base64(`${name}:${secret}`)}` : `Bearer ${secret}`;
    if (!/^[\x20-\x7e]+$/.test(credentials)) { this.setStatus("Invalid characters in the key or token. To use a password, also enter a name."); return; }
    byId("signin-button").disabled = true;
    this.setStatus("");
    const { status, body } = await this.send("GET", ACCESS_PATH, { headers: { Authorization: credentials } });
    byId("signin-button").disabled = false;
    if (status !== 200) { this.setStatus(SIGN_IN_ERRORS[status] ?? `Sign-in failed with HTTP ${status}.`); byId("signin-secret").select(); return; }
    byId("signin-secret").value = "";
    Object.assign(this, { authorization: credentials, access: body });
    this.open();
  }

  /** Finds out whether this address serves the admin API to the caller. Without a policy, the grants do not show that. */
  async probeAdminApi() {
    this.adminDenial = "";
    if (this.access.policy && !this.can("control.read")) return;
    const { status } = await this.send("POST", `${ADMIN_PATH}status`, { headers: this.authorization ? { Authorization: this.authorization } : {} });
    if (status === 404) this.adminDenial = "requires the broker's control_listen address";
    else if (!this.access.policy && (status === 401 || status === 403)) this.adminDenial = "requires a policy, or a direct connection from the broker's own user on its host";
  }

  async open() {
    await this.probeAdminApi();
    byId("signin").hidden = true;
    byId("content").hidden = byId("menu").hidden = false;
    clearTimeout(this.expiry);
    const { policy, principal, anonymous, expires } = this.access;
    if (this.authorization && expires) {
      const remainingMs = expires * 1000 - Date.now();
      if (remainingMs < MAX_TIMER_MS) this.expiry = setTimeout(() => this.expire("Your token has expired. Sign in with a new one."), Math.max(0, remainingMs));
    }
    byId("account").hidden = !policy;
    setText(byId("account-name"), anonymous ? "not signed in" : principal ?? "");
    setText(byId("account-button"), this.authorization ? "Sign out" : "Sign in");
    this.unblockRequests();
    this.listeners.forEach((listener) => listener());
  }

  /** Discards expired or revoked credentials and shows the sign-in form. New requests block until the next sign-in. */
  expire(message) {
    if (!this.authorization) return;
    clearTimeout(this.expiry);
    this.authorization = null;
    this.blockRequests();
    this.showSignIn(message);
  }

  /** Reloads the caller's grants, and reopens the page if a new policy has changed them. */
  async refresh() {
    const { access } = this, { status, body } = await this.request("GET", ACCESS_PATH);
    const rights = ({ policy, principal, grants }) => JSON.stringify([policy, principal, grants]);
    if (status !== 200 || this.locked || access !== this.access || rights(body) === rights(access)) return;
    this.access = body;
    if (body.policy && body.principal === null) this.showSignIn("This broker now requires credentials.");
    else await this.open();
  }

  /** Whether the cached grants allow `action` on a stream. */
  can(action, name) {
    return (this.access?.grants[action] ?? []).some((pattern) => patternMatches(pattern, name));
  }

  /** Whether the cached grants allow `action` on all streams (pattern "*"). */
  canOnAllStreams(action) { return (this.access?.grants[action] ?? []).includes("*"); }

  /** Describes the missing permission, or returns "" if the action is allowed. */
  denialReason(action, name) {
    if (this.can(action, name)) return "";
    const on = name === null || name === undefined ? "" : ` on ${displayName(name)}`;
    return `requires ${action}${on}${this.signedIn ? "" : " (not signed in)"}`;
  }

  /** Like `denialReason`, for the admin API. */
  adminDenialReason(action, name) { return (this.access.policy && this.denialReason(action, name)) || this.adminDenial; }

  /**
   * Sends a request without adding credentials. Resolves to {status, body, text}; status is 0 after a network error or `timeoutMs`
   * without data. `exact` preserves integers beyond 2^53. `controller` lets the caller abort the request.
   * `onChunk` receives the bytes of a 200 response in place of `body` and `text`, and returns false to skip the rest.
   */
  async send(method, path, { headers = {}, body, exact = false, timeoutMs = REQUEST_TIMEOUT_MS, onChunk, controller = new AbortController() } = {}) {
    let timer = 0;
    const resetTimeout = () => { clearTimeout(timer); timer = setTimeout(() => controller.abort(), timeoutMs); };
    try {
      resetTimeout();
      const response = await fetch(location.origin + PATH_PREFIX + path, { method, headers, body, signal: controller.signal, credentials: "omit", cache: "no-store" });
      const reader = response.body?.getReader(), decoder = new TextDecoder();
      let text = "";
      while (reader) {
        resetTimeout();
        const { done, value } = await reader.read();
        if (done) break;
        if (!onChunk || response.status !== 200) text += decoder.decode(value, { stream: true });
        else if (!onChunk(value)) { controller.abort(); break; }
      }
      let parsed = null;
      try { parsed = exact ? parseRow(text) : JSON.parse(text); } catch { /* empty or non-JSON body */ }
      return { status: response.status, body: parsed, text };
    } catch {
      return { status: 0, body: null, text: "" };
    } finally {
      clearTimeout(timer);
    }
  }

  /** Sends a request with the current credentials. A 401 response ends the session. */
  async request(method, path, options = {}) {
    await this.ready;
    const credentials = this.authorization;
    const headers = { ...options.headers, ...(credentials ? { Authorization: credentials } : {}) };
    const response = await this.send(method, path, { ...options, headers });
    if (response.status === 401 && credentials && credentials === this.authorization) this.expire("Your credentials are no longer valid.");
    return response;
  }

  /** Returns a ticket for one WebSocket, or undefined when not signed in. Throws a retryable error if the request fails. */
  async ticket() {
    await this.ready;
    if (!this.authorization) return undefined;
    const { status, body } = await this.request("POST", TICKETS_PATH);
    if (status === 201) return body.ticket;
    // Tickets require no grant, so a 403 means the Origin check failed. Same-origin GET requests send no Origin header.
    throw new streamcast.ConnectionError(status === 403 ? "the proxy must forward the Host header, including the port" : "could not obtain a WebSocket ticket");
  }
}

const session = new Session();

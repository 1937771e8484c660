// Connects the JavaScript client (clients/js) to the console's session: tickets, permissions and expiry.

import * as streamcast from "./streamcast.js";

const FORBIDDEN = 403, CREDENTIALS_EXPIRED = 4401, ACCESS_DENIED = 4403;

function streamPath(name) {
  return "/" + encodeURIComponent(name).replace(/'/g, "%27");
}

function streamAddress(name) {
  return (location.protocol === "https:" ? "wss://" : "ws://") + location.host + PATH_PREFIX + streamPath(name);
}

/** Formats an error of the client, with its close code if it has one. */
const streamErrorText = ({ code, message }) => (code ? `${code} ${message}` : message);

/** The options of every connection. */
const CONNECTION_OPTIONS = {
  ticket: () => session.ticket(),
  // A missing stream may be restarted or recreated.
  shouldRetry: (error) => streamcast.isRetryable(error) || error instanceof streamcast.NoSuchStreamError,
};

let sharedFeed = null;

/**
 * Subscribes on the shared WebSocket. On a node of a replication group, each subscription has its own instead: a follower passes a
 * shared one to its leader, whose metrics the page would then show, and which may be down.
 */
function openSubscription(name, options) {
  // On the shared WebSocket, a name that ends with an asterisk is a pattern.
  if (byId("content").dataset.replicated !== "no" || name.endsWith("*")) {
    return streamcast.subscribe(streamAddress(name), { ...CONNECTION_OPTIONS, ...options });
  }
  if (!sharedFeed || sharedFeed.isClosed) sharedFeed = streamcast.connect(streamAddress(""), CONNECTION_OPTIONS);
  return sharedFeed.subscribe(name, options);
}

/**
 * Subscribes to a stream with the session's credentials, and returns the subscription. `options` are those of the client, plus
 * onMessage(message), onError(error) for a failure that is not retried, and the optional onEnd().
 */
function follow(name, { onMessage, onError, onEnd, onRetry, ...options }) {
  const controller = new AbortController();
  // A browser hides why a handshake failed, so the page consults the grants.
  const checkGrant = () => {
    const denial = session.denialReason("data.read", name);
    if (denial && session.access.policy) throw new streamcast.AuthenticationError(`reading ${denial}`, FORBIDDEN);
  };
  const beforeRetry = (error) => {
    if (!session.locked) checkGrant();
    onRetry(error);
    if (error.code === CREDENTIALS_EXPIRED) session.expire("Your credentials are no longer valid.");
    else if (error.code === 1006 && session.signedIn) session.refresh();
  };
  const consume = async () => {
    checkGrant();
    for await (const message of openSubscription(name, { ...options, signal: controller.signal, onRetry: beforeRetry })) onMessage(message);
  };
  consume().then(() => controller.signal.aborted || onEnd?.(), (error) => controller.signal.aborted || onError(error));
  return { close: () => controller.abort() };
}

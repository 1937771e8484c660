// Connects the JavaScript client (clients/js) to the console's session: tickets, permissions and expiry.

import * as streamcast from "./streamcast.js";

const FORBIDDEN = 403, CREDENTIALS_EXPIRED = 4401;

function streamPath(name) {
  return "/" + encodeURIComponent(name).replace(/'/g, "%27");
}

function streamAddress(name) {
  return (location.protocol === "https:" ? "wss://" : "ws://") + location.host + PATH_PREFIX + streamPath(name);
}

/** Formats an error of the client, with its close code if it has one. */
const streamErrorText = ({ code, message }) => (code ? `${code} ${message}` : message);

/**
 * Subscribes to a stream with the session's credentials, and returns the subscription. `options` are those of the client, plus
 * onMessage(message), onError(error) for a failure that is not retried, and the optional onEnd().
 */
function follow(name, { onMessage, onError, onEnd, onRetry, ...options }) {
  const controller = new AbortController();
  const subscription = streamcast.subscribe(streamAddress(name), {
    ...options,
    signal: controller.signal,
    async ticket() {
      const ticket = await session.ticket();
      const denial = session.denialReason("data.read", name);
      if (denial && session.access.policy) throw new streamcast.AuthenticationError(`reading ${denial}`, FORBIDDEN);
      return ticket;
    },
    // A missing stream may be restarted or recreated.
    shouldRetry: (error) => streamcast.isRetryable(error) || error instanceof streamcast.NoSuchStreamError,
    onRetry(error) {
      onRetry(error);
      if (error.code === CREDENTIALS_EXPIRED) session.expire("Your credentials are no longer valid.");
      else if (error.code === 1006 && session.signedIn) session.refresh();
    },
  });
  const consume = async () => { for await (const message of subscription) onMessage(message); };
  consume().then(() => controller.signal.aborted || onEnd?.(), (error) => controller.signal.aborted || onError(error));
  return { close: () => controller.abort() };
}

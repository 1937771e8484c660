export { AuthenticationError, BufferFullError, CommitFailedError, ConnectionError, NoSuchStreamError, NotReplayableError, RejectedError, SequenceGapError, StreamChangedError, StreamcastError, SupersededError, UnacknowledgedError, isRetryable, } from "./errors.js";
export { parseJson, stringifyJson } from "./json.js";
export { type PublishOptions, Publisher, publish } from "./publisher.js";
export type { ConnectionOptions, Greeting } from "./socket.js";
export { type Message, type SubscribeOptions, Subscription, subscribe } from "./subscription.js";

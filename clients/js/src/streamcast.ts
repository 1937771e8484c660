// Client of the streamcast WebSocket protocol, for browsers and Node.js. These exports are the whole API.

export type { NamedCursor } from "./cursor.js";
export {
  AuthenticationError, BufferFullError, CommitFailedError, ConnectionError, NoSuchStreamError, NotReplayableError, RejectedError,
  RequestError, SequenceGapError, StreamChangedError, StreamcastError, SupersededError, UnacknowledgedError, isRetryable,
} from "./errors.js";
export { Feed, type FeedSubscribeOptions, type FeedSubscription, connect } from "./feed.js";
export type { Filter, KeyChange, StreamSelection } from "./filter.js";
export { parseJson, stringifyJson } from "./json.js";
export type { Message } from "./message.js";
export { type PublishOptions, Publisher, publish } from "./publisher.js";
export type { Erasure } from "./reader.js";
export { MergedReplay, type ReplayOptions, replay } from "./replay.js";
export type { ConnectionOptions, Greeting } from "./socket.js";
export { type SubscribeOptions, Subscription, subscribe } from "./subscription.js";

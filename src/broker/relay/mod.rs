//! Relays: brokers without a journal, which fan out the streams of an upstream server (docs/guides/relays.md).
//!
//! A relay runs the same shards and sessions as any broker, and replaces what is behind them. In place of the writer,
//! one [subscription] per stream sends the upstream's frames to the shards. In place of the reader pool and the seek
//! thread, [replays](replay) and [ranges](range) are served from a [cache] and fetched upstream.

mod cache;
mod cursor;
mod demand;
mod directory;
mod fetches;
mod node;
mod range;
mod replay;
mod router;
mod stream;
mod subscription;
mod upstream;

pub(super) use node::RelayService;
pub(super) use upstream::UpstreamGroup;

//! The events of a feed or a merged replay.

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use streamcast_proto::{ErasureNotice, GreetingFrame};

use crate::error::ClientError;
use crate::subscribe::connection::RowFrame;

/// Identifies one call of [`Feed::subscribe`](crate::Feed::subscribe).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubscriptionId(pub(super) u32);

/// The origin of an event. The events of one stream share an allocation until its schema may have changed.
#[derive(Debug, Clone, PartialEq)]
pub struct Source {
    /// The subscription that selects the stream.
    pub subscription: SubscriptionId,
    /// Name of the stream.
    pub stream: String,
    /// JSON Schema of the rows; `None` if the stream has none, or before the broker has accepted the subscription.
    pub schema: Option<Value>,
}

/// An event of a [`Feed`](crate::Feed). A [`MergedReplay`](crate::MergedReplay) has only rows and batches.
#[derive(Debug)]
#[non_exhaustive]
pub enum FeedEvent {
    /// The next row of a stream.
    Row(Arc<Source>, RowFrame),
    /// The next rows of a stream, if they were requested as Arrow.
    #[cfg(feature = "arrow")]
    Batch(Arc<Source>, arrow::array::RecordBatch),
    /// The broker has accepted a subscription to a stream, for the first time or after an interruption.
    Subscribed(Arc<Source>, Box<GreetingFrame>),
    /// The stored rows of a stream have been delivered, and live rows follow. Holds the end of the replay.
    ReplayEnd(Arc<Source>, Option<u64>),
    /// A change of keys applies from this offset on. The latest rows of the added keys follow, if they were requested.
    Changed(Arc<Source>, Option<u64>),
    /// The broker has refused a change of keys. The subscription continues without it.
    ChangeRefused(Arc<Source>, ClientError),
    /// Rows were erased or amended.
    Erased(Arc<Source>, ErasureNotice),
    /// The streams that match a pattern have changed.
    Streams {
        /// The subscription with the pattern.
        subscription: SubscriptionId,
        /// The sorted names of all matching streams.
        names: Vec<String>,
    },
    /// All rows of a stream before the `until` time have been delivered.
    Finished(Arc<Source>),
    /// The subscription to a stream was refused or cannot be resumed. The others continue.
    Failed {
        /// The subscription and its stream or pattern.
        source: Arc<Source>,
        /// The reason.
        error: ClientError,
    },
    /// The connection or one subscription was interrupted, and will be resumed. A live-only stream loses rows meanwhile.
    Retrying {
        /// The interrupted subscription; `None` for the connection.
        source: Option<Arc<Source>>,
        /// The reason.
        error: ClientError,
        /// Time until the next attempt.
        delay: Duration,
    },
}

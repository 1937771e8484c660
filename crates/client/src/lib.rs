//! Client for the streamcast protocol.

mod address;
mod backoff;
mod close;
mod connection;
mod control;
mod error;
mod greeting;
mod publish;
mod roots;
mod row;
mod subscribe;
mod transport;

pub use address::{StreamAddress, percent_encode};
pub use backoff::RetryBackoff;
pub use close::{CloseKind, NotReplayableReason, ReceivedClose};
pub use connection::ConnectionOptions;
pub use control::{ControlClient, ControlResponse, RevisionPrecondition};
pub use error::ClientError;
pub use greeting::{Greeting, PublisherMark};
pub use hyper::Method;
pub use publish::batch::{BatchEvent, BatchLimits, DeadLetterLines, InputBatcher};
pub use publish::connection::{PublishReply, PublisherConnection};
pub use publish::input::{InputItem, MAX_LINE_BYTES, read_lines};
pub use publish::reconnecting::{PublishError, PublishEvent, PublishOptions, feed};
pub use publish::window::{InputLine, PublishWindow, RejectedLine, ReplyOutcome};
pub use roots::TrustError;
pub use row::RowFrame;
pub use subscribe::connection::SubscriberConnection;
pub use subscribe::cursor::{CursorError, CursorFile, CursorLock, CursorPosition, sync_parent_directory};
pub use subscribe::resuming::{ResumingSubscriber, SubscribeOptions, SubscriberEvent};
pub use transport::TrustStore;

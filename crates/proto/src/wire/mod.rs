//! Messages of the WebSocket protocol: request targets, greetings, publish frames, replies, row frames and close
//! reasons (docs/reference/protocol.md).

pub mod batch;
pub mod close;
pub mod greeting;
pub mod publish;
pub mod reply;
pub mod row;
pub mod run;
pub mod target;

pub use batch::RowBatch;
pub use close::CloseReason;
pub use greeting::{GreetingRef, PublisherMarkRef};
pub use publish::{PublishFrame, PublishFrameError, PublishFrameParser, PublishMode, SequenceNumber};
pub use run::{PublisherRun, RUN_HEADER};
pub use target::{ConflationParams, InvalidTarget, OffsetParam, RequestTarget};

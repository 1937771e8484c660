mod diagnostic;
mod filter;
pub mod json;
mod loopback;
mod row;
mod s3_uri;
mod schema;
#[cfg(any(test, feature = "proptest"))]
pub mod strategies;
mod stream;
mod websocket;
mod wire;

pub use diagnostic::ErrorExt;
pub use filter::compile::CompiledFilter;
pub use filter::conflation_key::ConflationKey;
pub use filter::filter_index::FilterIndex;
pub use filter::parse::{FilterError, RowFilter};
pub use filter::value_index::{CandidateRows, RowValueIndex};
pub use loopback::is_loopback_authority;
pub use row::encode::{RowEncodeError, push_canonical_row};
pub use row::index::RowIndex;
pub use row::node::{BigInteger, JsonNode, JsonView, TreeEntries};
pub use s3_uri::{check_bucket_name, check_object_key, is_s3_uri, split_s3_uri};
pub use schema::columns::{ColumnSet, ElementType};
pub use schema::{BinaryEncoding, Column, ColumnKind, MAX_SCHEMA_NESTING, Schema, SchemaError};
pub use stream::calendar::Civil;
pub use stream::holes::{ErasureRecord, OffsetHole};
pub use stream::marks::{DedupDecision, MarkCache, SequenceMark};
pub use stream::name::{DATA_ROOT_FILES, StreamNameError, TRASH_DIRECTORY, check_durable_name};
pub use stream::offsets::{AssignedOffset, CommitProof, DurableOffset, FIRST_OFFSET, OffsetAllocator};
pub use stream::record::{StreamRecord, StreamSpec};
pub use stream::replay::{
    LogOffsets, ReplayDecision, ReplayRefusal, ReplayStartRequest, RequestedOffset, resolve_replay,
};
pub use websocket::block::FrameBlock;
pub use websocket::frame::{
    frame_header_bytes, frame_payload, iter_frames, opcode, push_close_frame, push_frame, push_frame_header,
    split_first_frame,
};
pub use wire::close::MAX_CLOSE_REASON_BYTES;
pub use wire::publish::SequenceNumber;
pub use wire::reply::{
    push_bad_frame_reply, push_commit_failed_reply, push_gap_reply, push_ok_reply, push_rejected_reply, truncate_detail,
};
pub use wire::row::{RowFramer, build_block, frame_bytes_below, offset_of_frame, row_frame_bytes, row_of_frame};
pub use wire::target::{is_managed_name, parse_target, percent_decode, target_access};
pub use wire::{
    CloseReason, ConflationParams, GreetingRef, InvalidTarget, OffsetParam, PublishFrame, PublishFrameError,
    PublishFrameParser, PublishMode, PublisherMarkRef, PublisherRun, RUN_HEADER, RequestTarget, RowBatch,
};

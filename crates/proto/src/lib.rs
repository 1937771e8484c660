//! Schemas, wire protocol and stream rules of streamcast-uring, shared by the broker and the client.
//!
//! This crate does no I/O, reads no clock and depends on no other streamcast crate. Time and stored state are passed
//! in as arguments.
//!
//! | Subject | Entry points |
//! |---|---|
//! | Schemas | [`Schema`], compiled from JSON Schema |
//! | Timestamps and decimals | [`parse_timestamp`], [`write_timestamp`], [`parse_decimal`], [`write_decimal`] |
//! | Publishing | [`PublishFrameParser`], [`RowBatch`], [`push_ok_reply`], [`PublisherMarkCache`] for exactly-once |
//! | Subscribing | [`parse_target`], [`CompiledFilter`], [`resolve_replay`], [`RowFrameEncoder`], [`EncodedFrameBatch`] |
//! | Connection setup and close | [`BorrowedGreetingFrame`], [`WebSocketCloseReason`] |
//! | Decoding, for clients | [`GreetingFrame`], [`DecodedRow`], [`PublishReply`], [`ReceivedCloseFrame`] |
//! | Offsets | [`OffsetAllocator`], [`AssignedOffset`], [`DurableOffset`] |
//! | JSON | [`json`]: strict parsing and canonical encoding |
//!
//! # Invariants
//!
//! - A row is validated once, when it is published, and has exactly one canonical JSON text from then on. Live
//!   delivery and replay send the same bytes, and filters compare those bytes without parsing the row again.
//! - An assigned offset becomes a [`DurableOffset`] only in exchange for a [`CommitProof`].
//!
//! # Example
//!
//! Validate a publish frame, test its row against a filter, and frame the row for subscribers:
//!
//! ```
//! use streamcast_proto::{
//!     CompiledFilter, PublishFrameParser, PublishFrameFormat, ParsedRowFilter, Schema, build_block, frame_payload,
//! };
//!
//! let document = r#"{
//!     "properties": {"symbol": {"type": "string"}, "price": {"type": "number"}},
//!     "required": ["symbol", "price"]
//! }"#;
//! let schema = Schema::compile_text(document, true)?;
//!
//! let payload = br#"{"price": 2, "symbol": "ABC"}"#;
//! let rows = PublishFrameParser::new().parse(Some(&schema), PublishFrameFormat::Plain, payload)?.rows;
//! assert_eq!(rows.row(0), br#"{"symbol":"ABC","price":2.0}"#);
//!
//! let filter = CompiledFilter::compile(&ParsedRowFilter::parse(r#"{"price": [1, 2]}"#)?, Some(&schema))?;
//! assert!(filter.matches(rows.row(0)));
//!
//! let block = build_block(Some(7), &[(1, 1_000)], rows.iter(), rows.body.len());
//! assert_eq!(frame_payload(block.frame(0)), br#"[7,1000,{"symbol":"ABC","price":2.0}]"#);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "the rules in clippy.toml are for production code"))]

mod diagnostic;
mod filter;
pub mod json;
mod loopback;
mod redact;
mod row;
mod s3_uri;
mod schema;
#[cfg(any(test, feature = "proptest"))]
pub mod strategies;
mod stream;
mod text;
mod unix_peer;
mod value;
mod websocket;
mod wire;

pub use diagnostic::{DiagnosticDisplayExt, TypeErasedDiagnostic};
pub use filter::column_history::ColumnHistory;
pub use filter::compile::CompiledFilter;
pub use filter::conflation_key::{ConflationKey, UnknownKeyColumn};
pub use filter::field_path::FieldPath;
pub use filter::filter_index::FilterIndex;
pub use filter::key_change::{ChangedFilter, KeyChange, MAX_FILTER_BYTES};
pub use filter::parse::{FilterError, ParsedRowFilter};
pub use filter::projection::{FrameProjector, ProjectionError, RowProjection, RowProjector};
pub use filter::value_index::{FilterCandidateRows, RowsByColumnValueIndex};
pub use loopback::is_loopback_authority;
pub use redact::redact_secrets;
pub use row::encode::{RowEncodeError, push_canonical_row};
pub use row::fast_path::member_order::MemberOrder;
pub use row::index::{RowFieldIndex, find_member};
pub use row::node::{BigInteger, JsonNode, JsonObjectIter, JsonValueView};
pub use s3_uri::{InvalidS3Location, check_bucket_name, check_object_key, is_s3_uri, split_s3_uri};
pub use schema::{
    BinaryTextEncoding, Column, ColumnDataType, ListOrMapElementType, MAX_CANONICAL_SCHEMA_BYTES, MAX_SCHEMA_NESTING,
    OrderedColumns, Schema, SchemaError, schema_warnings,
};
pub use stream::event_time::{EventTimeColumn, EventTimeWindow};
pub use stream::holes::{EmptyOffsetRange, RowErasureRecord};
pub use stream::marks::{DedupDecision, MarkAdvance, PublisherMarkCache, PublisherSequenceMark};
pub use stream::name::{
    CONSOLE_STREAM, DATA_ROOT_FILES, MAX_STREAM_NAME_BYTES, StreamNameError, TRASH_DIRECTORY, check_durable_name,
    check_new_durable_name, is_internal_stream,
};
pub use stream::offsets::{AssignedOffset, CommitProof, DurableOffset, FIRST_OFFSET, OffsetAllocator};
pub use stream::record::{DurableStreamSpec, JournalStreamMetadata, KEY_INDEX_FILE};
pub use stream::replay::{
    LogOffsetLookup, ReplayDecision, ReplayRefusal, ReplayStartPosition, ReplayStartRequest, resolve_replay,
};
pub use stream::retention::{RetentionPolicy, RetentionUpdate};
pub use stream::roles::{
    ColumnRoles, ColumnRolesUpdate, DEFAULT_UNIQUE_WINDOW_US, InvalidColumnRole, UniqueKey, resolve_stream_key,
};
pub use stream::time_bound::{InvalidTimeBound, TimeBound};
pub use stream::view::{ViewDefinition, ViewDescription, ViewKind, ViewSource, ViewStart};
pub use text::is_unprintable;
pub use unix_peer::{format_peer, unix_peer_ip, unix_peer_uid};
pub use value::{
    DATE_RANGE_DAYS, EpochUnit, MAX_DECIMAL_PRECISION, TIMESTAMP_RANGE_MICROS, ValueError, parse_date, parse_decimal,
    parse_timestamp, parse_timestamp_nanos, write_date, write_decimal, write_timestamp,
};
pub use websocket::block::EncodedFrameBatch;
pub use websocket::frame::{
    OPCODE_BINARY, OPCODE_CLOSE, OPCODE_PING, OPCODE_PONG, OPCODE_TEXT, frame_header_bytes, frame_opcode,
    frame_payload, iter_frames, push_close_frame, push_frame, push_frame_header, split_first_frame,
};
pub use wire::MAX_SQL_BYTES;
pub use wire::batch::RowBatch;
pub use wire::close::decode::{DecodedCloseReason, NotReplayableReason, ReceivedCloseFrame};
pub use wire::close::{MAX_CLOSE_REASON_BYTES, WebSocketCloseReason};
pub use wire::control::{CONTROL_SUBPROTOCOL, ControlMessage, ErasureNotice, Notices, OPCODE_DETACH, RingNotice};
pub use wire::error::FrameDecodeError;
pub use wire::greeting::{
    BorrowedGreetingFrame, GreetingFrame, HEARTBEAT_MESSAGE, MULTIPLEX_GREETING, PublisherResumePosition,
    PublisherResumePositionRef, SnapshotSummary,
};
pub use wire::multiplex::{MAX_REQUEST_BYTES, MultiplexOperation, MultiplexRequest, SubscriptionRequest};
pub use wire::progress::StreamProgress;
pub use wire::publish::{
    PublishFrame, PublishFrameError, PublishFrameFormat, PublishFrameParser, SequenceNumber, canonical_size_limit,
};
pub use wire::range::{InvalidRange, RangeParams, RangeStart};
pub use wire::reply::{
    PublishReply, push_bad_frame_reply, push_commit_failed_reply, push_gap_reply, push_ok_reply,
    push_ok_reply_with_drops, push_rejected_reply, truncate_detail,
};
pub use wire::row::{
    DecodedRow, RowFrameEncoder, RowTooLarge, build_block, check_row_size, frame_bytes_below, offset_of_frame,
    row_frame_bytes, row_of_frame, timestamp_of_frame,
};
pub use wire::run::{DIGEST_RUN_ID, PublisherProcessIdentity, RUN_HEADER, split_digest};
pub use wire::target::{
    ConflationQueryParams, InvalidRequestTarget, MAX_PUBLISHER_ID_BYTES, OffsetQueryParam, RequestTarget, WireFormat,
    has_parameter, is_managed_name, parse_target, percent_decode, target_access,
};

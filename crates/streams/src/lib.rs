//! The stream service: every operation on a stream, whatever the transport.
//!
//! The HTTP APIs, the command line, the configuration and the embedding API translate their requests into calls of
//! this crate, and its results and errors into their own. It depends on no HTTP library.
//!
//! | Part | Entry point | Purpose |
//! |---|---|---|
//! | `operations` | [`AdminRequest`], [`AdminCall`] | One file per change to a stream: create, alter, migrate, delete |
//! | `entries` | [`StreamService`], [`DurableStream`] | Inserts, reads, erasures and validators |
//! | `manager` | [`StreamManager`] | Starts, pauses and stops streams, and holds the lock of each name |
//! | `views` | [`ViewArgs`], [`ViewChange`] | Creation and settings of views, and their commits |
//! | `registry` | [`StreamRegistry`] | Declarations of the control API, and their reconciliation |
//!
//! # Invariants
//!
//! - A change to a stream holds the lock of its name from its checks to its last write.
//! - Inserts, erasures and changes are acknowledged only after they are synced to disk.
//! - Cursors and entry ids depend only on a stream's UUID and an offset. Their encoding must never change.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "the rules in clippy.toml are for production code"))]

mod entries;
mod error;
mod load;
mod manager;
mod operations;
mod registry;
mod views;

pub use entries::blocking::try_spawn_blocking;
pub use entries::body::parse_json_object;
pub use entries::error::{ErrorKind, RequestError};
pub use entries::followers::{FollowerConnection, FollowerRegistration, FollowerRegistry};
pub use entries::limits::{
    DEFAULT_PAGE_ROWS, MAX_BODY_BYTES, MAX_LISTED, MAX_PAGE_ROWS, MAX_POLL_WAIT, MAX_QUEUE_WAIT, VALIDATOR_STACK_BYTES,
};
pub use entries::log_tables::LogTableMetadata;
pub use entries::memory_budget::{GrowableMemoryReservation, MemoryBudget, MemoryReservation, memory_exhausted};
pub use entries::name::{id_from_uuid, is_valid_stream_name, uuid_from_id};
pub use entries::quotas::{InsertRateLimits, RETRY_AFTER_DETAIL, WaitingReaderPermit, wait_for_share};
pub use entries::read::arrow_stream::ArrowResponseEncoder;
pub use entries::read::coalesce::CachedReadPage;
pub use entries::read::follow::StreamingRead;
pub use entries::read::page::{PageOfRows, ROW_OVERHEAD_BYTES, ReadRequest};
pub use entries::read::projection::ReadProjection;
pub use entries::read::range::ReadBound;
pub use entries::service::{DurableStream, OperationPool, StreamService, VersionedRowValidator};
pub use entries::time::rfc3339_millis;
pub use entries::token::CursorCodec;
pub use entries::waiters::{CommitEvent, CommitWaiters, HTTP_SHARD_ID};
pub use entries::write::insert::{CommittedBatch, InsertBodyFormat};
pub use entries::write::retention::RetentionStatus;
pub use error::ServiceError;
pub use load::{
    FileLoad, LoadArgs, LoadChunk, LoadError, LoadFailure, LoadInput, LoadPlan, LoadProgress, LoadReport, LoadRowsArgs,
    LoadTarget, LoadedRows, LocalLoadTarget, load_files,
};
pub use manager::build::{
    ServedStreamConstructorArgs, StartupStreams, build_initial_streams, check_name, compile_schema, follower_streams,
    served_stream, stream_settings,
};
pub use manager::cleanup::{vacate_all_names, warn_of_orphaned_streams};
pub use manager::declared_streams::{
    declared_names, new_registry, reconcile_declarations, recover_registry, warn_of_unused_guards,
};
pub use manager::lake_setup::{
    StreamMetadataSummary, accept_loss, lake_settings, migrate_declared, open_data_root, store_config,
};
pub use manager::name_locks::StreamNameLockGuard;
pub use manager::placement::check_not_replicated;
pub use manager::probe::{OPEN_PROBE_TIMEOUT, check_responsive};
pub use manager::startup::StartupFailures;
pub use manager::stream_manager::{NewStreamValidator, ReplicationProgress, StreamManager, StreamManagerParts};
pub use manager::takeover_queue::TakeoverQueue;
pub use manager::throttle::AdminOperationPermit;
pub use operations::admin_error::{AdminError, AdminErrorKind, InvalidAdminRequest};
pub use operations::connections::{ConnectionList, ListedConnection};
pub use operations::create::{IfExists, check_request};
pub use operations::delete::DeleteMode;
pub use operations::error::{RejectedOperation, lifecycle_error};
pub use operations::offline::execute_offline;
pub use operations::publishers::{ListedPublisher, PublisherList};
pub use operations::report::{
    AlteredStream, AppendedRows, CreatedStream, DeclarationSource, DeletedStreamReport, FlushedStream, LiveLogChange,
    MigratedStream, RestoredBackup, RestoredStream, RetainedStream, RetentionPreview, RetiredStream, StreamDetails,
    StreamList, StreamState, StreamSummary,
};
pub use operations::request::{
    AdminRequest, AlterArgs, CreateStreamArgs, GrantScope, MigrateArgs, RestoreBackupArgs, RestoreStreamArgs,
    RetentionArgs, required_action,
};
pub use operations::service::{AdminCall, StreamRef};
pub use registry::api_error::ControlApiError;
pub use registry::cursor::StreamListCursor;
pub use registry::definition::{
    StreamCreationPolicy, StreamDeclarationConstraints, StreamDefinition, StreamDefinitionLimits,
};
pub use registry::error::StreamRegistryError;
pub use registry::handle::{IdempotentStreamChangeRequest, StreamRegistry};
pub use registry::profile::{FullHistoryRequirement, StorageProfile};
pub use registry::record::{DesiredStreamState, StreamChangeKind, StreamRegistryRecord};
pub use registry::settings::StreamRegistrySettings;
pub use registry::store::{
    StoredIdempotentResponse, check_registry, read_declaration, read_declarations, sync_declaration,
};
pub use registry::validate::{StreamChangeRequest, revision_etag};
pub use registry::view::{BrokerCapabilities, DeclaredStreamPage, DeclaredStreamView, OperationView};
pub use streamcast_lake::StreamLogs;
pub use views::commit::MAX_VIEW_ERASURE_ROWS;
pub use views::define::{ViewArgs, ViewPlanner};
pub use views::report::ViewReport;
pub use views::settings::ViewChange;
pub use views::signals::ViewSignals;

//! Linux primitives shared by the broker's crates. Depends on no other crate of the workspace.
//!
//! - CPU placement and priority: [`plan_cores`], [`pin_current_thread`], [`lower_thread_priority`].
//! - Sharing a core: [`throttle`] for background work, [`ShardWriterYieldFlags`] between a shard and the writer.
//! - Resource limits: [`cgroup_cpu_quota`], [`cgroup_memory_limit`], [`SharedMemoryBudget`].
//! - Files: [`create_dir_durable`], [`remove_durable`], [`IncrementalWritebackWriter`], and [`failpoint`] for crash tests.
//! - State that threads share: [`ProcessState`], [`SharedStreamState`], [`Watched`].
//! - Metrics: [`BrokerTelemetry`] and [`StreamCounters`], which are only reported.
//! - Time: [`now_us`], which ignores temporary steps of the system clock.
//! - TLS: [`load_certificates`], [`tls_client_config`].
//!
//! Scheduling requests are best effort: the broker stays correct if the kernel refuses them. Functions named `durable`
//! return only after the directory change has been fsynced.

mod allocator;
mod backfills;
mod backoff;
mod cgroup;
mod clock;
mod commit_health;
mod cores;
mod cursors;
mod disk;
mod failpoints;
mod histogram;
mod log_limits;
mod memory_budget;
mod node_status;
mod panic_monitor;
mod pem;
mod process_state;
mod replication_counters;
mod runtime;
mod shared_core;
mod stream_state;
mod subscriber_lag;
mod table_progress;
mod telemetry;
mod throttling;
mod tls_roots;
mod upstream_links;
mod view_progress;
mod watched;
mod writeback;

pub use allocator::{AccountingAllocator, charge_allocations};
pub use backfills::BackfillRanges;
pub use backoff::Backoff;
pub use cgroup::{CgroupCpuQuota, CgroupMemoryLimit, cgroup_cpu_quota, cgroup_memory_limit};
pub use clock::{clock_ahead_s, now_us, observe_clock, thread_cpu_time};
pub use commit_health::{COMMIT_STALL_TIME, CommitFault, CommitHealth, WriterActivity, record_writer_io};
pub use cores::{
    BackgroundNiceLevel, CpuAffinityOptions, CpuAssignmentError, PinnedThreadKind, PriorityBoost, ThreadCpuAssignment,
    allowed_cores, confine_current_thread, format_core_list, lower_thread_priority, parse_core_list,
    pin_current_thread, plan_cores, request_time_slice, try_pin_current_thread,
};
pub use cursors::{CursorName, NamedCursors};
pub use disk::{
    DISK_RESERVE_FILE, DiskSpace, DiskState, chown_to_parent_owner, create_dir_durable, create_dir_durable_below,
    enospc_hint, grow_disk_reserve, ignore_not_found, is_absent_or_inaccessible, is_empty_directory,
    is_missing_or_empty, may_exist, nofollow_options, release_disk_reserve, remove_durable, sync_directory,
};
pub use failpoints::failpoint;
pub use histogram::{Log2Histogram, LogLinearHistogramBuckets};
pub use log_limits::{LOST_LOG_LINES_TOTAL, LogRateLimiter, should_log_blocker};
pub use memory_budget::{BudgetReservation, MemoryConsumer, SharedMemoryBudget, WAITING_READER_BYTES};
pub use node_status::{NodeRole, NodeStatus};
pub use panic_monitor::{PanicGuard, PanicMonitor};
pub use pem::{
    KeyPairError, PemFileError, TlsConfigError, add_trust_anchors, load_certificates, parse_certificates, read_pem_file,
};
pub use process_state::{JournalLoad, ProcessState};
pub use replication_counters::ReplicationCounters;
pub use runtime::{TypeErasedBlockingTask, TypeErasedResult, block_on, spawn_blocking};
pub use shared_core::ShardWriterYieldFlags;
pub use stream_state::{SharedStreamState, StreamStatus};
pub use table_progress::{StreamParquetFileStats, TableProgress};
pub use telemetry::{
    BrokerTelemetry, KeyIndexMetrics, RelayCounters, ShardCounters, StreamCounters, WebSocketCloseCause, WriterCounters,
};
pub use throttling::{ThrottlePriority, enable_throttle, throttle, with_priority};
pub use tls_roots::{crypto_provider, install_crypto_provider, system_root_certificates, tls_client_config};
pub use upstream_links::{UpstreamLinkStatus, UpstreamLinks};
pub use view_progress::{ViewActivity, ViewProgress, ViewStatus};
pub use watched::{ByteState, ChangeSignal, Watched};
pub use writeback::{IncrementalWriteback, IncrementalWritebackWriter, copy_with_writeback};

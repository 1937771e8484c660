//! The choice of backend, and the protocol's timers and size limits.

use std::path::PathBuf;
use std::time::Duration;

/// The store that holds a group's slots. Keys, checkpoints and the floor are always in the bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogBackend {
    /// One object per slot in the group's bucket.
    Bucket,
    /// One key per slot in an etcd cluster that is used for nothing else, because trimming compacts its history.
    Etcd(EtcdAccess),
}

/// The addresses of an etcd cluster, and the credentials for it. The files are read again after a denial.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EtcdAccess {
    /// Client URLs of the members, such as `https://user:password@10.0.0.1:2379`.
    pub endpoints: Vec<String>,
    /// File with the password of a user whose URL has none.
    pub password_file: Option<PathBuf>,
    /// PEM file of CA certificates to trust, besides the system's.
    pub ca: Option<PathBuf>,
    /// PEM files of the client certificate and of its private key.
    pub identity: Option<(PathBuf, PathBuf)>,
}

/// Timers and size limits of the protocol. They affect availability and cost, never safety.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogSettings {
    /// Idle time after which a leader's heartbeat is due.
    pub heartbeat_interval: Duration,
    /// Time for which reads must find the next slot empty before a follower may claim it.
    pub claim_after: Duration,
    /// Pause between reads at the end of the log, and between the attempts of an append.
    pub poll_interval: Duration,
    /// Timeout of the first attempt to write a small slot. Larger slots and later attempts get longer.
    pub append_timeout: Duration,
    /// Timeout of reading one slot.
    pub read_timeout: Duration,
    /// Age of the last checkpoint at which the next is due.
    pub checkpoint_interval: Duration,
    /// Time that the caller leaves between committing a checkpoint and trimming, for followers to pass it.
    pub trim_delay: Duration,
    /// A checkpoint is also due when the log since the last one exceeds both this and that checkpoint's size.
    pub checkpoint_min_bytes: u64,
    /// Maximum payload of a slot, after compression. A larger record takes several slots.
    pub max_slot_bytes: usize,
}

impl LogSettings {
    /// Defaults for [`LogBackend::Bucket`].
    pub const BUCKET: Self = Self {
        heartbeat_interval: Duration::from_secs(1),
        claim_after: Duration::from_secs(5),
        poll_interval: Duration::from_millis(100),
        append_timeout: Duration::from_secs(2),
        read_timeout: Duration::from_secs(30),
        checkpoint_interval: Duration::from_secs(600),
        trim_delay: Duration::from_secs(30),
        checkpoint_min_bytes: 64 << 20,
        max_slot_bytes: 16 << 20,
    };

    /// Defaults for [`LogBackend::Etcd`]. Slots are small because etcd keeps recent ones in memory.
    pub const ETCD: Self = Self {
        heartbeat_interval: Duration::from_millis(250),
        claim_after: Duration::from_millis(1500),
        poll_interval: Duration::from_millis(20),
        append_timeout: Duration::from_millis(500),
        read_timeout: Duration::from_secs(1),
        max_slot_bytes: 256 << 10,
        ..Self::BUCKET
    };
}

//! The disk reserve: blocks set aside in the data root for deletion, retention and erasure, which must write before they
//! can free anything.
//!
//! The reserve is a file of length zero with blocks allocated beyond its end, so a copy of the data root does not carry
//! them. It is released only when an operation needs it; otherwise the process that filled the disk would take it too.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64};

use rustix::fs::FallocateFlags;

use super::files::{chown_to_parent_owner, nofollow_options};

/// Name of the reserve file in the data root. No stream can have it, because it starts with a dot.
pub const DISK_RESERVE_FILE: &str = ".reserve";

/// One measurement of a data root's file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSpace {
    /// Size of the file system; 0 if it does not report one.
    pub total_bytes: u64,
    /// Space available to unprivileged processes.
    pub free_bytes: u64,
    /// Space that the reserve file holds.
    pub reserve_bytes: u64,
}

impl DiskSpace {
    /// Measures the file system of the data root `root`.
    ///
    /// # Errors
    /// Fails if `statvfs` fails.
    pub fn measure(root: &Path) -> io::Result<Self> {
        // Read the reserve last, so that blocks released in between are not counted twice.
        let disk = rustix::fs::statvfs(root)?;
        let reserve = root.join(DISK_RESERVE_FILE).symlink_metadata();
        Ok(Self {
            total_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
            free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
            reserve_bytes: reserve.map_or(0, |file| file.blocks() * 512),
        })
    }
}

/// The latest measurement of the data root's file system, shared with maintenance and the metrics.
#[derive(Debug)]
pub struct DiskState {
    /// Space available to unprivileged processes.
    pub free_bytes: AtomicU64,
    /// Space that the reserve file holds.
    pub reserve_bytes: AtomicU64,
    /// Free space that new rows and files may use, while the disk is low; otherwise `u64::MAX`.
    pub headroom_bytes: AtomicU64,
    /// Whether the rows of any stream are refused for lack of space.
    pub is_refusing: AtomicBool,
}

impl Default for DiskState {
    fn default() -> Self {
        Self {
            free_bytes: AtomicU64::new(0),
            reserve_bytes: AtomicU64::new(0),
            headroom_bytes: AtomicU64::new(u64::MAX),
            is_refusing: AtomicBool::new(false),
        }
    }
}

/// Allocates blocks until the reserve of the data root `root` holds `bytes`.
///
/// # Errors
/// Fails on a full or read-only disk, or if the file system does not support `fallocate`.
pub fn grow_disk_reserve(root: &Path, bytes: u64) -> io::Result<()> {
    let path = root.join(DISK_RESERVE_FILE);
    let file = nofollow_options().write(true).create(true).open(&path)?;
    chown_to_parent_owner(&path);
    Ok(rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, 0, bytes)?)
}

/// Releases the reserve of the data root `root` if the file system has less free space than the reserve holds. Call it
/// before an operation that frees space. A running broker allocates the reserve again once there is room.
pub fn release_disk_reserve(root: &Path) {
    let Ok(DiskSpace { free_bytes, reserve_bytes, .. }) = DiskSpace::measure(root) else { return };
    if free_bytes >= reserve_bytes {
        return;
    }
    // ext4 reuses freed blocks only after its journal has committed, which the sync forces.
    let file = nofollow_options().write(true).open(root.join(DISK_RESERVE_FILE));
    match file.and_then(|file| file.set_len(0).and_then(|()| file.sync_all())) {
        Ok(()) => tracing::warn!(free_bytes, reserve_bytes, "disk full; released the reserve to remove data"),
        Err(error) => tracing::warn!(%error, "cannot release the disk reserve"),
    }
}

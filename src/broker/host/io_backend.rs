//! Startup choice of the shards' I/O backend.

use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_shards::{IoBackend, probe_io_uring};

use super::limits;
use crate::broker::error::BrokerError;

/// Replaces [`IoBackend::Auto`] with epoll if this process cannot use io_uring. Otherwise it is kept, so that a shard
/// can still fall back if the user's other processes hold too much locked memory.
///
/// # Errors
/// Fails if `requested` is [`IoBackend::Uring`] and io_uring is unusable.
pub(crate) fn resolve(requested: IoBackend, shards: usize) -> Result<IoBackend, BrokerError> {
    if requested == IoBackend::Epoll {
        return Ok(requested);
    }
    match limits::check_locked_memory(shards).and_then(|()| Ok(probe_io_uring()?)) {
        Err(error) if requested == IoBackend::Auto => {
            tracing::warn!(error = %error.coded(), help = error.help_text(), "cannot use io_uring; falling back to epoll");
            Ok(IoBackend::Epoll)
        }
        checked => checked.map(|()| requested),
    }
}

//! Stream ownership: one record beside a stream's tables decides which data root may write it
//! (docs/internals/storage-format.md#ownership).
//!
//! [`protocol`] has the rules and does no I/O of its own, so a simulation can drive it. [`store`] keeps the record in a
//! bucket or a directory. `maintenance::consistency` applies the rules at startup, while serving and at shutdown.

pub(crate) mod identity;
pub(crate) mod membership;
pub(crate) mod protocol;
pub(crate) mod record;
pub(crate) mod store;

pub use identity::root_identity;
pub(crate) use identity::this_root;
pub use membership::GroupMembership;
pub(crate) use protocol::{LocalClaim, OwnershipStore, RESTORE_OFFSET_GAP, unrecorded_gap};
pub(crate) use record::{OwnershipRecord, OwnershipState};
pub(crate) use store::OWNERSHIP_FILE;

#[cfg(test)]
mod simulation;

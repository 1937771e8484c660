pub(crate) mod directory_claim;
pub(crate) mod relocation;
pub(crate) mod staleness;
pub(crate) mod tombstone;

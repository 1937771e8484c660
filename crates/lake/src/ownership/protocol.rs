//! The rules of stream ownership. Storage and time are arguments.
//!
//! Two invariants hold. Each epoch has one holder, because an epoch is taken by a conditional put. No offset is assigned
//! twice, because a data root continues without a gap only from a released record, and otherwise skips offsets.

use streamcast_table::OwnerFencingToken;

use super::record::{OwnershipRecord, OwnershipState};
use crate::metadata::MetadataError;

/// Number of offsets that a new owner skips if its predecessor may have assigned more than are known.
pub(crate) const RESTORE_OFFSET_GAP: i64 = 1 << 40;

/// Maximum attempts to write the record when other writes keep winning.
const MAX_ATTEMPTS: usize = 3;

/// Returns the number of offsets to skip when the jump cannot be stored in an ownership record first. Both times are in
/// Unix microseconds; `created_us` is 0 if it is unknown.
///
/// The gap grows by one offset per microsecond since the stream's creation, so a backup that is restored twice
/// continues in two different ranges. It starts halfway between the offsets that one and two restores would reach.
pub(crate) fn unrecorded_gap(created_us: i64, now_us: i64) -> i64 {
    let age_us = if created_us > 0 { now_us.saturating_sub(created_us).max(0) } else { now_us % RESTORE_OFFSET_GAP };
    age_us.saturating_add(RESTORE_OFFSET_GAP + RESTORE_OFFSET_GAP / 2)
}

/// Storage of one stream's ownership record.
pub(crate) trait OwnershipStore {
    /// Reads the record, or returns `None` if there is none.
    fn read(&self) -> impl Future<Output = Result<Option<OwnershipRecord>, MetadataError>>;

    /// Writes `new` only if the record equals `expected`, and returns whether it did. After an error the write may
    /// still take effect.
    fn swap(
        &self,
        expected: Option<&OwnershipRecord>,
        new: &OwnershipRecord,
    ) -> impl Future<Output = Result<bool, MetadataError>>;
}

/// A data root's own knowledge of a stream, from its metadata, journal and catalog.
#[derive(Debug, Clone)]
pub(crate) struct LocalClaim {
    pub stream: String,
    pub stream_id: String,
    /// Token under which the stream was last written from these files.
    pub owner: OwnerFencingToken,
    /// Next offset, not counting rows accepted while the record could not be checked.
    pub end: i64,
    /// Whether the files are a copy of the data root that `owner` names.
    pub is_copy: bool,
    /// Whether a release may have reached the record, or may still reach it.
    pub may_be_released: bool,
    /// Whether the record is outside the data root. One inside is copied with it and cannot vouch for a copy, so it is
    /// written only by a data root that takes the tables over.
    pub is_external: bool,
}

/// Result of comparing a data root with the ownership record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum OwnershipVerdict {
    /// The data root owns the stream.
    Owned,
    /// The data root owns the stream, but must make the record active before it assigns its next offset.
    Inactive,
    /// The data root is a copy, and must take a new epoch.
    Copied,
    /// The described data root or stream owns the location.
    Fenced(String),
    /// The record shows offsets up to this one, which the data root has not reached.
    Stale(i64),
}

impl LocalClaim {
    /// Compares the data root with the record. `holder` is the data root's identity.
    pub(crate) fn assess(&self, holder: &str, record: Option<&OwnershipRecord>) -> OwnershipVerdict {
        match record {
            Some(record) if self.is_copy && self.is_interrupted_takeover(holder, record) => OwnershipVerdict::Copied,
            Some(record)
                if record.fences(&self.stream_id, Some(&self.owner)) || record.state == OwnershipState::Deleted =>
            {
                OwnershipVerdict::Fenced(record.describe(&self.stream_id))
            }
            Some(record) if record.issued_through >= self.end => OwnershipVerdict::Stale(record.issued_through),
            _ if self.is_copy => OwnershipVerdict::Copied,
            _ if !self.is_external => OwnershipVerdict::Owned,
            Some(record)
                if record.state == OwnershipState::Active
                    && !self.may_be_released
                    && !self.owner.supersedes(&record.owner) =>
            {
                OwnershipVerdict::Owned
            }
            _ => OwnershipVerdict::Inactive,
        }
    }

    /// Whether this data root took the record's epoch but crashed before storing it in the stream metadata.
    fn is_interrupted_takeover(&self, holder: &str, record: &OwnershipRecord) -> bool {
        record.stream_id == self.stream_id && record.owner.holder == holder && record.state == OwnershipState::Released
    }

    /// Like [`LocalClaim::assess`], but a verdict that forbids writing is an error.
    fn require(&self, holder: &str, record: Option<&OwnershipRecord>) -> Result<OwnershipVerdict, MetadataError> {
        let stream = || self.stream.clone();
        match self.assess(holder, record) {
            OwnershipVerdict::Fenced(owner) => Err(MetadataError::Fenced { stream: stream(), owner }),
            OwnershipVerdict::Stale(issued) => Err(MetadataError::Stale {
                stream: stream(),
                evidence: format!("its ownership record has offsets up to {issued}, but the next here is {}", self.end),
            }),
            verdict => Ok(verdict),
        }
    }

    fn conflict(&self) -> MetadataError {
        MetadataError::Conflict { stream: self.stream.clone() }
    }

    /// Checks that the data root owns the stream, and makes the record active if it is not. `this` describes the data
    /// root.
    ///
    /// # Errors
    /// [`MetadataError::Fenced`], [`MetadataError::Stale`], [`MetadataError::NotReleased`] for a copy, or a store error.
    pub(crate) async fn confirm(
        &self,
        store: &impl OwnershipStore,
        this: &OwnerFencingToken,
    ) -> Result<(), MetadataError> {
        for _ in 0..MAX_ATTEMPTS {
            let record = store.read().await?;
            match self.require(&this.holder, record.as_ref())? {
                OwnershipVerdict::Owned => return Ok(()),
                OwnershipVerdict::Copied => return Err(self.not_released(record.as_ref())),
                _ if self.write(store, this, record.as_ref(), OwnershipState::Active).await? => return Ok(()),
                _ => {}
            }
        }
        Err(self.conflict())
    }

    /// Records that all rows are published and that the data root has stopped assigning offsets. The caller must first
    /// store [`LocalClaim::may_be_released`] durably.
    ///
    /// # Errors
    /// As [`LocalClaim::confirm`].
    pub(crate) async fn release(
        &self,
        store: &impl OwnershipStore,
        this: &OwnerFencingToken,
    ) -> Result<(), MetadataError> {
        let record = store.read().await?;
        if self.require(&this.holder, record.as_ref())? == OwnershipVerdict::Copied {
            return Err(self.not_released(record.as_ref()));
        }
        self.write(store, this, record.as_ref(), OwnershipState::Released).await?.then_some(()).ok_or(self.conflict())
    }

    async fn write(
        &self,
        store: &impl OwnershipStore,
        this: &OwnerFencingToken,
        record: Option<&OwnershipRecord>,
        state: OwnershipState,
    ) -> Result<bool, MetadataError> {
        let owner = OwnerFencingToken { epoch: self.owner.epoch, at: self.owner.at.clone(), ..this.clone() };
        store.swap(record, &OwnershipRecord::after(record, (&self.stream_id, &owner), self.end - 1, state)).await
    }

    fn not_released(&self, record: Option<&OwnershipRecord>) -> MetadataError {
        let owner = record.map_or(&self.owner, |record| &record.owner);
        MetadataError::NotReleased { stream: self.stream.clone(), owner: owner.to_string() }
    }

    /// Takes a new epoch for a copied data root. Returns its token and the next offset, which the caller stores before
    /// it calls [`LocalClaim::confirm`]. `unrecorded_gap` comes from [`unrecorded_gap`].
    ///
    /// An original that has not released the stream may be running. It is fenced only if the copy has taken its place
    /// on the same host, or if `force` is set. A copy always skips offsets, because the record may come from the same
    /// backup.
    ///
    /// # Errors
    /// As [`LocalClaim::confirm`].
    pub(crate) async fn adopt_copy(
        &self,
        store: &impl OwnershipStore,
        this: &OwnerFencingToken,
        unrecorded_gap: i64,
        force: bool,
    ) -> Result<(OwnerFencingToken, i64), MetadataError> {
        let record = store.read().await?;
        self.require(&this.holder, record.as_ref())?;
        let before = record.as_ref().filter(|_| self.is_external).map_or(&self.owner, |record| &record.owner);
        let is_in_place = before.data_root == this.data_root && (before.host == this.host || before.host.is_empty());
        let takeover = Takeover {
            stream: &self.stream,
            stream_id: &self.stream_id,
            known_epoch: self.owner.epoch,
            known_end: self.end,
            gap: unrecorded_gap,
            trusts_release: false,
            force: force || is_in_place || !self.is_external,
            state: OwnershipState::Released,
        };
        if !takeover.force && record.is_none() {
            return Err(self.not_released(None));
        }
        let taken = match self.is_external {
            true => takeover.commit(store, this, record.as_ref()).await?,
            false => takeover.plan(this, None)?,
        };
        Ok((taken.owner, taken.issued_through + 1))
    }
}

/// A change of owner: a restore, a copied data root, or a new stream.
#[derive(Debug)]
pub(crate) struct Takeover<'a> {
    pub stream: &'a str,
    pub stream_id: &'a str,
    /// Highest epoch that the stream's metadata and tables show.
    pub known_epoch: u64,
    /// Offset after the last one known to be assigned.
    pub known_end: i64,
    /// Number of offsets to skip unless the record proves that no more were assigned.
    pub gap: i64,
    /// Whether a released record is such a proof. One that may have been restored from a backup is not.
    pub trusts_release: bool,
    /// Whether to fence an owner that has not released the stream.
    pub force: bool,
    /// State of the new record. It is `Released` if the new owner calls [`LocalClaim::confirm`] before it assigns an
    /// offset, so that repeating an interrupted takeover skips no further offsets.
    pub state: OwnershipState,
}

impl Takeover<'_> {
    /// Computes the record with which the data root `this` succeeds `record`.
    pub(crate) fn plan(
        &self,
        this: &OwnerFencingToken,
        record: Option<&OwnershipRecord>,
    ) -> Result<OwnershipRecord, MetadataError> {
        let live = record.filter(|record| record.state != OwnershipState::Deleted);
        let is_released = live.is_some_and(|record| {
            record.state == OwnershipState::Released && record.issued_through >= self.known_end - 1
        });
        if let Some(record) = live.filter(|record| !is_released && !self.force && record.owner.holder != this.holder) {
            return Err(MetadataError::NotReleased { stream: self.stream.to_owned(), owner: record.owner.to_string() });
        }
        let issued = live.map_or(i64::MIN, |record| record.issued_through).max(self.known_end - 1);
        let exhausted = || MetadataError::OffsetsExhausted { stream: self.stream.to_owned() };
        let gap = if is_released && self.trusts_release { 0 } else { self.gap };
        let next = issued.checked_add(1).and_then(|end| end.checked_add(gap));
        let epoch = record.map_or(0, |record| record.owner.epoch).max(self.known_epoch).checked_add(1);
        let owner = OwnerFencingToken { epoch: epoch.ok_or_else(exhausted)?, ..this.clone() };
        Ok(OwnershipRecord::after(record, (self.stream_id, &owner), next.ok_or_else(exhausted)? - 1, self.state))
    }

    /// Takes the next epoch for the data root `this`, if the record still equals `record`, and returns the new record.
    ///
    /// # Errors
    /// [`MetadataError::NotReleased`], [`MetadataError::Conflict`], [`MetadataError::OffsetsExhausted`], or a store
    /// error.
    pub(crate) async fn commit(
        &self,
        store: &impl OwnershipStore,
        this: &OwnerFencingToken,
        record: Option<&OwnershipRecord>,
    ) -> Result<OwnershipRecord, MetadataError> {
        let new = self.plan(this, record)?;
        let is_written = store.swap(record, &new).await?;
        is_written.then_some(new).ok_or_else(|| MetadataError::Conflict { stream: self.stream.to_owned() })
    }
}

//! Amendments: erasures whose transaction also appends the rows that replace the erased ones.

use std::collections::HashSet;

use streamcast_proto::{OffsetAllocator, RowBatch};

use super::command::CommandContext;
use super::erase::RowErasureOutcome;
use crate::error::JournalError;
use crate::storage::timestamps::TimestampRun;
use crate::unique::NO_KEY;
use crate::unique::table::KeyRun;
use crate::writer::plan::UncommittedRowBatch;

/// The rows that an amendment appends after its marker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplacementRows {
    /// At least one validated row, in canonical encoding.
    pub rows: RowBatch,
    /// Generation of the stream against whose schema the rows were validated.
    pub generation: u64,
    /// Version of the validator that accepted the rows.
    pub validator_version: u64,
}

impl CommandContext<'_> {
    /// Assigns offsets and keys to `replacements`, which follow the erasure at `marker` of the ascending offsets
    /// `erased`. Changes nothing. The inner error is the reason for refusing the amendment.
    pub(super) fn plan_replacements(
        &mut self,
        stream: u32,
        (marker, ts_us): (i64, i64),
        erased: &[i64],
        replacements: ReplacementRows,
    ) -> Result<Result<UncommittedRowBatch, RowErasureOutcome>, JournalError> {
        let ReplacementRows { rows, generation, validator_version } = replacements;
        let state = self.writer.as_mut().and_then(|writer| writer.stream(stream));
        let Some(state) = state.filter(|state| state.is_generation(generation) && !state.is_refused_for_space()) else {
            return Ok(Err(RowErasureOutcome::NotServed));
        };
        if state.validator.version != validator_version {
            return Ok(Err(RowErasureOutcome::StaleValidator));
        }
        let count = rows.count() as u32;
        let Some(first) = OffsetAllocator::new(marker + 1).assign(count) else {
            return Ok(Err(RowErasureOutcome::OffsetsExhausted));
        };
        let ts_us = ts_us.max(state.exclusive_ts_us) + 1;
        state.read_unique_keys(self.connection, self.path, self.max_unique_keys)?;
        let mut keys = KeyRun { first_offset: first.get(), ts_us, ..KeyRun::default() };
        if let Some(unique) = &mut state.unique {
            unique.expire(ts_us);
            keys.floor = unique.floor();
            let mut seen = HashSet::new();
            for (index, row) in rows.iter().enumerate() {
                let key = unique.key_of(row);
                let kept = unique.offset_of(key).filter(|offset| erased.binary_search(offset).is_err());
                if key != NO_KEY && (kept.is_some() || !seen.insert(key)) {
                    return Ok(Err(RowErasureOutcome::DuplicateKey { index, offset: kept }));
                }
                keys.keys.push(key);
            }
        }
        Ok(Ok(UncommittedRowBatch { stream: 0, first, rows, runs: vec![TimestampRun { rows: count, ts_us }], keys }))
    }
}

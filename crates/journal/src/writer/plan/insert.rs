//! Planning of HTTP batch inserts, which may carry an idempotency key (docs/reference/http-api.md, "Idempotency").

use super::{
    AppendedRows, HttpInsertFirstOffset, PendingAppendOutcome, STREAM_STOPPED_MESSAGE, TransactionPlan,
    WriterStreamState,
};
use crate::storage::receipts::{IdempotencyKey, IdempotencyReceipt, PendingIdempotencyReceipt};
use crate::storage::views::ViewCommit;
use crate::writer::job::AppendRequest;

/// The checks that the writer applies to an HTTP batch insert in addition to those for a publish frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpInsertPreconditions {
    /// Idempotency key of the request, if it has one.
    pub idempotency_key: Option<IdempotencyKey>,
    /// Version of the validator that accepted the rows.
    pub validator_version: u64,
    /// Set if a view appends the rows, of which there may then be none.
    pub view: Option<ViewCommit>,
}

/// The current time and the view of the idempotency receipt table with which the writer decides whether an HTTP insert
/// is new, a retry, or rejected.
pub(crate) struct IdempotencyCheckInputs<F> {
    /// Wall-clock time in microseconds.
    pub now_us: i64,
    /// Whether the receipt table can take one more receipt.
    pub has_receipt_capacity: bool,
    /// Looks up a committed receipt.
    pub find_receipt: F,
}

impl TransactionPlan {
    /// Adds an insert to the transaction unless it is a duplicate or is rejected. Its rows get the current time, or one
    /// microsecond after the stream's last timestamp if that is later.
    pub(crate) fn insert<E: std::fmt::Display>(
        &mut self,
        stream: usize,
        state: &mut WriterStreamState,
        (append, insert): (AppendRequest, HttpInsertPreconditions),
        context: IdempotencyCheckInputs<impl FnOnce(&IdempotencyKey) -> Result<Option<IdempotencyReceipt>, E>>,
    ) {
        let token = append.token;
        let outcome = self.evaluate_insert(stream, state, (append, insert), context);
        self.push_outcome(token, state.id, outcome);
    }

    fn evaluate_insert<E: std::fmt::Display>(
        &mut self,
        stream: usize,
        state: &mut WriterStreamState,
        (append, insert): (AppendRequest, HttpInsertPreconditions),
        context: IdempotencyCheckInputs<impl FnOnce(&IdempotencyKey) -> Result<Option<IdempotencyReceipt>, E>>,
    ) -> PendingAppendOutcome {
        if let Some(idempotency_key) = &insert.idempotency_key {
            match self.check_duplicate(state.id, idempotency_key, context.find_receipt) {
                Ok(Some(outcome)) => return outcome,
                Ok(None) if !context.has_receipt_capacity => return PendingAppendOutcome::ReceiptsFull,
                Ok(None) => {}
                Err(error) => return PendingAppendOutcome::Failed(format!("cannot read the receipts: {error}")),
            }
        }
        if !state.is_generation(append.generation) || state.is_stopping() {
            return PendingAppendOutcome::Failed(STREAM_STOPPED_MESSAGE.to_owned());
        }
        if insert.validator_version != state.validator.version {
            return PendingAppendOutcome::StaleValidator;
        }
        if let Some(refusal) = state.view_refusal(insert.view.as_ref(), self.end_offset(stream, state)) {
            return PendingAppendOutcome::Failed(refusal.to_owned());
        }
        if append.rows.count() == 0 && insert.view.is_none() {
            return PendingAppendOutcome::Failed("a batch must have at least one row".to_owned());
        }
        state.exclusive_ts_us = self.last_ts_us(stream, state).max(state.exclusive_ts_us);
        let AppendedRows { first, count, ts_us, dropped } =
            match self.append_rows(stream, state, append.rows, 0, context.now_us) {
                Ok(appended) => appended,
                Err(detail) => return PendingAppendOutcome::Failed(detail),
            };
        let no_rows = HttpInsertFirstOffset::NoRows(self.end_offset(stream, state));
        let first = first.map_or(no_rows, HttpInsertFirstOffset::Uncommitted);
        state.exclusive_ts_us = state.exclusive_ts_us.max(ts_us);
        self.view_changes
            .extend(insert.view.into_iter().flat_map(|view| view.changes).map(|change| (state.id, change)));
        if let Some(IdempotencyKey { operation, key, body_hash }) = insert.idempotency_key {
            self.receipts
                .insert((state.id, operation, key), PendingIdempotencyReceipt { body_hash, first, count, ts_us });
        }
        PendingAppendOutcome::Inserted { first, count, ts_us, duplicate: false, dropped }
    }

    /// Returns the outcome for an idempotency key already used in this or an earlier transaction; `None` if the key is
    /// new.
    fn check_duplicate<E>(
        &self,
        stream: u32,
        idempotency_key: &IdempotencyKey,
        find_receipt: impl FnOnce(&IdempotencyKey) -> Result<Option<IdempotencyReceipt>, E>,
    ) -> Result<Option<PendingAppendOutcome>, E> {
        // Most transactions have no uncommitted idempotency receipts. Skip the map lookup then, because it needs a
        // clone of the key.
        let pending = match self.receipts.is_empty() {
            true => None,
            false => self.receipts.get(&(stream, idempotency_key.operation, idempotency_key.key.clone())),
        };
        let earlier = match pending {
            Some(pending) => Some((pending.body_hash, pending.first, pending.count, pending.ts_us)),
            None => find_receipt(idempotency_key)?.map(|found| {
                (found.body_hash, HttpInsertFirstOffset::Committed(found.first_offset), found.count, found.ts_us)
            }),
        };
        Ok(earlier.map(|(body_hash, first, count, ts_us)| {
            if body_hash == idempotency_key.body_hash {
                PendingAppendOutcome::Inserted { first, count, ts_us, duplicate: true, dropped: Vec::new() }
            } else {
                PendingAppendOutcome::KeyReused { by: first }
            }
        }))
    }
}

//! Refuses claims on a publisher id that belongs to another principal, or that would exceed a quota.

use std::time::{Duration, Instant};

use super::WriterThread;
use super::plan::TransactionPlan;

/// Minimum interval between exact counts of one principal's publisher ids.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(1);

impl WriterThread {
    /// Returns whether a principal with a limit on its publisher ids may claim this one, and otherwise answers
    /// connection `token`. An id is stored with its first row, so claims without rows count only until the next recount.
    pub(super) fn check_quota(
        &mut self,
        index: usize,
        publisher: &str,
        quota: Option<(&str, u64)>,
        token: u64,
    ) -> bool {
        let Some(((principal, max_ids), state)) = quota.zip(self.streams.get(index)) else { return true };
        let (stream, store) = (state.id, &self.store);
        let admitted = store.read_owner(stream, publisher).and_then(|owner| match owner {
            Some(_) => Ok(true),
            None => {
                let (times, count) = ((Instant::now(), RECOUNT_INTERVAL), || store.count_owned_ids(principal));
                self.owned_ids.try_increment(principal.to_owned(), max_ids, times, count)
            }
        });
        match &admitted {
            Err(error) => self.sink.claim_failed(stream, token, error.to_string()),
            Ok(false) if self.may_answer_claim(stream, token) => self.sink.claim_over_quota(stream, token),
            Ok(_) => {}
        }
        admitted.unwrap_or(false)
    }

    /// Returns whether `principal` may use a publisher id, and otherwise answers connection `token`.
    ///
    /// `pending` is the open transaction of a claim that is being queued. An id without a stored owner then belongs to
    /// the principal that has rows in that transaction, or else to the id's current holder.
    pub(super) fn check_owner(
        &mut self,
        index: usize,
        publisher: &str,
        principal: Option<&str>,
        token: u64,
        pending: Option<&TransactionPlan>,
    ) -> bool {
        let Some((principal, state)) = principal.zip(self.streams.get(index)) else { return true };
        let stream = state.id;
        let stored = match self.store.read_owner(stream, publisher) {
            Ok(stored) => stored,
            Err(error) => {
                self.sink.claim_failed(stream, token, error.to_string());
                return false;
            }
        };
        let holder = || state.claims.get(publisher)?.principal.as_deref();
        let owner = stored.as_deref().or_else(|| pending?.principal(index, publisher).or_else(holder));
        let is_allowed = owner.is_none_or(|owner| owner == principal);
        if !is_allowed && self.may_answer_claim(stream, token) {
            self.sink.claim_denied(stream, token);
        }
        is_allowed
    }
}

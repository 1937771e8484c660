//! Refuses claims on a publisher id that belongs to another principal.

use super::WriterThread;
use super::plan::TransactionPlan;

impl WriterThread {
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

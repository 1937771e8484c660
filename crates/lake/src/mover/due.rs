//! Work that may be asked for once more while it is being done.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

/// Whether something is to be done. What was asked for while it was being done is still to be done afterwards: a mark that is
/// taken away at the end would take that with it.
#[derive(Debug, Default)]
pub(super) struct Due {
    asked: AtomicU64,
    done: AtomicU64,
}

/// The requests that were there when somebody began.
#[must_use = "the work stays due until its end is told"]
pub(super) struct Begun(u64);

impl Due {
    /// Due from the beginning, or not before somebody asks.
    pub fn new(is_due: bool) -> Self {
        Self { asked: AtomicU64::new(is_due.into()), done: AtomicU64::new(0) }
    }

    pub fn ask(&self) {
        self.asked.fetch_add(1, SeqCst);
    }

    pub fn is_due(&self) -> bool {
        // In this order: what is asked for in between only makes it due.
        let done = self.done.load(SeqCst);
        self.asked.load(SeqCst) > done
    }

    /// To be called before the work begins.
    pub fn begin(&self) -> Begun {
        Begun(self.asked.load(SeqCst))
    }

    /// What was asked for before it was `begun` is done.
    pub fn end(&self, begun: &Begun) {
        self.done.fetch_max(begun.0, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_asked_for_meanwhile_stays_due() {
        let due = Due::new(true);
        assert!(due.is_due());
        let begun = due.begin();
        due.ask();
        due.end(&begun);
        assert!(due.is_due(), "it was asked for after the work had begun");
        let (early, late) = (due.begin(), due.begin());
        due.end(&late);
        due.end(&early);
        assert!(!due.is_due());
        let fresh = Due::new(false);
        assert!(!fresh.is_due());
        fresh.ask();
        assert!(fresh.is_due());
    }
}

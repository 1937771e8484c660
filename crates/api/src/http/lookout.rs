//! Who stays: whether they may still do what they do.

use std::time::{Duration, Instant};

use streamcast_auth::Action;

use crate::batches::ApiError;
use crate::http::caller::Caller;

/// How long what was found out about somebody is believed.
const BELIEVED: Duration = Duration::from_secs(1);

/// Looks now and then whether the credentials of a reader, or of who sends slowly, still hold, as those of WebSockets are looked
/// after (docs/security.md).
pub struct Lookout {
    caller: Caller,
    action: Action,
    looked: Instant,
}

impl Lookout {
    /// The caller was let in for this at this moment.
    pub fn new(caller: &Caller, action: Action) -> Self {
        Self { caller: caller.clone(), action, looked: Instant::now() }
    }

    /// Whether the caller may still do this to the stream of this name.
    pub fn holds(&mut self, stream: &str) -> bool {
        let now = Instant::now();
        if now.saturating_duration_since(self.looked) < BELIEVED {
            return true;
        }
        self.looked = now;
        self.caller.still_allows(self.action, stream)
    }

    /// To be asked before rows are given to whoever has waited for them, or anything is done that somebody has asked for slowly.
    ///
    /// # Errors
    /// 401 when the caller may not do that any more.
    pub fn look(&mut self, stream: &str) -> Result<(), ApiError> {
        if self.holds(stream) {
            return Ok(());
        }
        let message = "what the request was let in with does not hold any more; ask again with other credentials";
        Err(ApiError::new(401, "authentication_required", message))
    }
}

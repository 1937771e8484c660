//! Optimistic concurrency for metadata commits. Retention, purging and API requests can commit concurrently.

use super::error::LifecycleError;
use crate::MetadataError;

const MAX_ATTEMPTS: usize = 5;

/// Runs `work`, a read-modify-commit of the metadata, and retries it after a commit conflict.
///
/// # Errors
/// Returns the error of the last attempt.
pub(crate) async fn retry_on_conflict<T, F: Future<Output = Result<T, LifecycleError>>>(
    work: impl Fn() -> F,
) -> Result<T, LifecycleError> {
    for _ in 1..MAX_ATTEMPTS {
        match work().await {
            Err(LifecycleError::Metadata(MetadataError::Conflict { .. })) => {}
            result => return result,
        }
    }
    work().await
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn only_conflicts_are_retried_up_to_the_limit() {
        let attempts = |conflicts: usize| {
            let calls = Cell::new(0);
            let work = || async {
                let stream = "t".to_owned();
                Err::<(), _>(match calls.replace(calls.get() + 1) < conflicts {
                    true => MetadataError::Conflict { stream }.into(),
                    false => LifecycleError::StreamNotFound { stream },
                })
            };
            assert!(retry_on_conflict(work).now_or_never().is_some());
            calls.get()
        };
        assert_eq!([0, 2, usize::MAX].map(attempts), [1, 3, MAX_ATTEMPTS]);
    }
}

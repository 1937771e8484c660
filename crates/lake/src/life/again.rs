//! Work on a document that others commit to as well: retention, a purge and a request.

use super::error::LifeError;
use crate::LakeError;

const ATTEMPTS: usize = 5;

/// Does `work`, which reads the current document and commits another, once more when somebody has committed in between.
///
/// # Errors
/// Those of its last attempt.
pub(super) async fn again_if_changed<T, F: Future<Output = Result<T, LifeError>>>(
    work: impl Fn() -> F,
) -> Result<T, LifeError> {
    for _ in 1..ATTEMPTS {
        match work().await {
            Err(LifeError::Lake(LakeError::Changed { .. })) => {}
            done => return done,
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
    fn only_a_lost_race_is_tried_again_and_not_for_ever() {
        let attempts = |lost: usize| {
            let made = Cell::new(0);
            let work = || async {
                let stream = "t".to_owned();
                Err::<(), _>(match made.replace(made.get() + 1) < lost {
                    true => LakeError::Changed { stream }.into(),
                    false => LifeError::NoStream { stream },
                })
            };
            assert!(again_if_changed(work).now_or_never().is_some());
            made.get()
        };
        assert_eq!([0, 2, usize::MAX].map(attempts), [1, 3, ATTEMPTS]);
    }
}

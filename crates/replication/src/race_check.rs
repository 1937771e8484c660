//! Checks that an object store orders concurrent conditional writes. Some stores reject a sequential conflict, yet let
//! several concurrent writers succeed.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use streamcast_store::{ObjectStoreClient, PutOutcome};

use crate::environment::{Environment, SystemEnvironment, random_bytes};
use crate::error::{ReplicationError, Result};
use crate::group::timeout;
use crate::store::{ObjectStore, PrefixedObjectStore};

const WRITERS: usize = 4;
/// Time for which a thorough race waits for its writers.
const FULL_WAIT: Duration = Duration::from_secs(60);
/// Time for which a quick race waits. SeaweedFS answers the winner at once, but takes seconds for each loser.
const QUICK_WAIT: Duration = Duration::from_millis(500);

/// Races four writers, `rounds` times, to create one scratch object below `url` and to replace another.
///
/// # Errors
/// [`ReplicationError::UnsafeStore`] unless each race has exactly one winner, whose bytes are stored; or if a request
/// fails.
pub async fn check_conditional_writes(client: &ObjectStoreClient, url: &str, rounds: usize) -> Result<()> {
    let (objects, environment) = (PrefixedObjectStore::new(client.clone(), url), SystemEnvironment::new());
    for _ in 0..rounds {
        race_both(&objects, &environment, FULL_WAIT).await?;
    }
    Ok(())
}

/// Runs one round that does not wait for slow losers. One of those may leave a scratch object behind.
pub(crate) async fn race_quickly(objects: &dyn ObjectStore, environment: &dyn Environment) -> Result<()> {
    match race_both(objects, environment, QUICK_WAIT).await {
        Err(error) if error.is_transient() => race_both(objects, environment, FULL_WAIT).await,
        outcome => outcome,
    }
}

async fn race_both(objects: &dyn ObjectStore, environment: &dyn Environment, wait: Duration) -> Result<()> {
    let id = u128::from_le_bytes(random_bytes(environment));
    let names = [format!("probe/{id:032x}-create"), format!("probe/{id:032x}-replace")];
    let old = Bytes::from_static(b"old");
    objects.put_if(&names[1], None, old.clone()).await?;
    let create = race(objects, environment, wait, &names[0], None);
    let (created, replaced) = join(create, race(objects, environment, wait, &names[1], Some(old))).await;
    created.and(replaced).and(objects.delete(&names).await)
}

async fn race(
    objects: &dyn ObjectStore,
    environment: &dyn Environment,
    wait: Duration,
    name: &str,
    old: Option<Bytes>,
) -> Result<()> {
    let contents: Vec<Bytes> = (0..WRITERS).map(|writer| format!("writer {writer}").into()).collect();
    let write = |bytes: &Bytes| timeout(environment, wait, objects.put_if(name, old.clone(), bytes.clone()));
    let outcomes = join_all(contents.iter().map(write)).await;
    let (mut winners, mut failure) = (Vec::new(), None);
    for (bytes, outcome) in contents.into_iter().zip(outcomes) {
        match outcome {
            Ok(PutOutcome::Written) => winners.push(bytes),
            Ok(PutOutcome::Conflict) => {}
            Err(error) => failure = Some(error),
        }
    }
    // Without a winner, the write that succeeded may be one of those without an answer.
    if let Some(error) = failure.filter(|_| winners.is_empty()) {
        return Err(error);
    }
    if objects.get(name).await?.is_some_and(|stored| winners == [stored]) {
        return Ok(());
    }
    let condition = if old.is_some() { "If-Match" } else { "If-None-Match" };
    Err(ReplicationError::UnsafeStore { condition, winners: winners.len() })
}

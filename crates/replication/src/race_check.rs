//! Checks that an object store orders concurrent conditional writes. Some stores reject a sequential conflict, yet let
//! several concurrent writers succeed.

use bytes::Bytes;
use futures_util::future::join_all;
use streamcast_table::{ObjectStoreClient, PutOutcome};

use crate::environment::{Environment, SystemEnvironment, random_bytes};
use crate::error::{ReplicationError, Result};
use crate::store::{ObjectStore, PrefixedObjectStore};

const WRITERS: usize = 4;

/// Races four writers, `rounds` times, to create and then to replace a scratch object below `url`.
///
/// # Errors
/// [`ReplicationError::UnsafeStore`] unless each race has exactly one winner, whose bytes are stored; or if a request
/// fails.
pub async fn check_conditional_writes(client: &ObjectStoreClient, url: &str, rounds: usize) -> Result<()> {
    let (objects, environment) = (PrefixedObjectStore::new(client.clone(), url), SystemEnvironment::new());
    for _ in 0..rounds {
        race_once(&objects, &environment).await?;
    }
    Ok(())
}

pub(crate) async fn race_once(objects: &dyn ObjectStore, environment: &dyn Environment) -> Result<()> {
    let name = format!("probe/{:032x}", u128::from_le_bytes(random_bytes(environment)));
    let outcome = async {
        let created = race(objects, &name, "If-None-Match", None).await?;
        race(objects, &name, "If-Match", Some(created)).await
    }
    .await;
    let deleted = objects.delete(&[name]).await;
    outcome.and(deleted)
}

/// Returns the winner's bytes.
async fn race(objects: &dyn ObjectStore, name: &str, condition: &'static str, old: Option<Bytes>) -> Result<Bytes> {
    let contents: Vec<Bytes> = (0..WRITERS).map(|writer| format!("{condition} {writer}").into()).collect();
    let outcomes = join_all(contents.iter().map(|bytes| objects.put_if(name, old.clone(), bytes.clone()))).await;
    let mut winners = Vec::new();
    for (bytes, outcome) in contents.into_iter().zip(outcomes) {
        if outcome? == PutOutcome::Written {
            winners.push(bytes);
        }
    }
    match objects.get(name).await? {
        Some(stored) if winners == [&stored] => Ok(stored),
        _ => Err(ReplicationError::UnsafeStore { condition, winners: winners.len() }),
    }
}

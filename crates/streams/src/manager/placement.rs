//! Keeps a replication group from changing the streams of another, and a data root from changing without its group.

use std::path::Path;

use streamcast_config::BrokerConfig;
use streamcast_lake::GroupMembership;

use crate::error::ServiceError;

/// Refuses a stream of another group.
///
/// # Errors
/// [`ServiceError::ForeignStream`].
pub(crate) fn check_own_stream(config: &BrokerConfig, name: &str) -> Result<(), ServiceError> {
    let Some(group) = config.foreign_group(name) else { return Ok(()) };
    Err(ServiceError::ForeignStream { name: name.to_owned(), url: group.url.clone() })
}

/// Refuses to restore a stream from the tables at `published` if they are in another group's default location.
///
/// # Errors
/// [`ServiceError::ForeignTables`].
pub(crate) fn check_restore_source(config: &BrokerConfig, published: &str) -> Result<(), ServiceError> {
    let Some(own) = &config.replication else { return Ok(()) };
    let is_below = |url: &str| format!("{published}/").starts_with(&format!("{url}/tables/"));
    match own.groups.iter().find(|group| group.url != own.url && is_below(&group.url)) {
        Some(group) => Err(ServiceError::ForeignTables { url: group.url.clone() }),
        None => Ok(()),
    }
}

/// Fails if the data root `root` belongs to a replication group, whose log would miss a change made without it.
///
/// # Errors
/// [`ServiceError::Replicated`].
pub fn check_not_replicated(root: &Path) -> Result<(), ServiceError> {
    match GroupMembership::read(root)? {
        Some(membership) => Err(ServiceError::Replicated { root: root.to_owned(), url: membership.url }),
        None => Ok(()),
    }
}

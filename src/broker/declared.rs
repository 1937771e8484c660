//! Whether a configuration fits its data root. All of it is looked at before anything is recorded or migrated for it, so that
//! a start that is refused leaves the data root to the configuration that it had.

use std::borrow::Cow;
use std::collections::HashSet;
use std::sync::Arc;

use streamcast_journal::{Journal, StreamRecord, StreamSpec};
use streamcast_lake::LakeError;
use streamcast_lake::documents::{Declared, Documents, check_published, prepare_new};
use streamcast_lake::life::may_migrate;
use streamcast_proto::schema::Schema;
use streamcast_table::store::Store;

use super::build::{as_recorded, check_name, compile, spec};
use super::error::BrokerError;
use super::remains::{is_in_the_way, unfinished};
use crate::config::{Config, StreamConfig};

/// A declaration that the data root can take, with the columns that are recorded if it names none itself.
pub(super) struct Admitted<'c> {
    pub(super) declared: Cow<'c, StreamConfig>,
    pub(super) schema: Option<Schema>,
}

/// Whether the streams that are declared with `migrate = true` have been migrated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Migrations {
    /// They are going to be.
    Due,
    /// They have.
    Done,
}

/// Looks at every stream of the configuration, but for those whose records are `behind` their documents.
pub(super) fn admit_all<'c>(
    config: &'c Config,
    behind: &[String],
    journal: &Journal,
    store: &Store,
    migrations: Migrations,
) -> Result<Vec<Admitted<'c>>, BrokerError> {
    let mut names = HashSet::new();
    let each = |declared: &'c StreamConfig| {
        if !names.insert(declared.name.as_str()) {
            return Err(BrokerError::Twice { name: declared.name.clone() });
        }
        let migrates = migrations == Migrations::Due && declared.may_migrate();
        admit(completed(declared, journal.record(&declared.name))?, journal, store, migrates)
    };
    config.streams.iter().filter(|declared| !behind.contains(&declared.name)).map(each).collect()
}

/// Looks at one stream. Nothing is changed, but that the directory for the tables of a new one is made.
pub(super) fn admit<'c>(
    declared: Cow<'c, StreamConfig>,
    journal: &Journal,
    store: &Store,
    migrates: bool,
) -> Result<Admitted<'c>, BrokerError> {
    check_name(&declared)?;
    let (root, name, published) = (journal.root(), &declared.name, declared.published.as_deref());
    let record = journal.record(name);
    let schema = compile(&declared, record.is_none())?;
    if let (Some(spec), Some(schema)) = (spec(&declared, schema.as_ref()), &schema) {
        match record {
            Some(_) if migrates => may_migrate(root, name, schema, declared.order())?,
            // Whether its rows may be numbered is chosen at every start.
            Some(record) => journal.check(&StreamSpec { exactly_once: record.exactly_once, ..spec })?,
            None => {
                journal.check(&spec)?;
                if let Some(published) = published
                    && unfinished(journal, name)?.iter().any(|deleted| is_in_the_way(root, deleted, published))
                {
                    return Err(BrokerError::Deleting { name: name.clone() });
                }
                let declared = Declared { published, bucket: Some(Arc::new(store.clone())), ..Declared::default() };
                match prepare_new(root, name, &declared) {
                    Err(LakeError::Taken { .. } | LakeError::Stray { .. } | LakeError::Claimed { .. })
                        if !unfinished(journal, name)?.is_empty() =>
                    {
                        return Err(BrokerError::Deleting { name: name.clone() });
                    }
                    prepared => prepared?,
                }
            }
        }
        if published.is_some()
            && let Some(current) = Documents::read_home(root, name)?
            // The oldest documents name no place; they are looked at when it has been filled in.
            && current.document.live_log.published.is_some()
        {
            check_published(&current.document, published)?;
        }
    }
    Ok(Admitted { declared, schema })
}

/// A declaration with the columns that are recorded, if it names none itself. A stream that has a log is served with it.
pub(super) fn completed<'c>(
    declared: &'c StreamConfig,
    record: Option<&StreamRecord>,
) -> Result<Cow<'c, StreamConfig>, BrokerError> {
    let Some(record) = record else { return Ok(Cow::Borrowed(declared)) };
    if !declared.durable && !declared.open {
        return Err(BrokerError::HasLog { name: declared.name.clone() });
    }
    if declared.schema.is_some() {
        return Ok(Cow::Borrowed(declared));
    }
    let exactly_once = declared.exactly_once.or(Some(record.exactly_once));
    let recorded = as_recorded(record.clone())?;
    Ok(Cow::Owned(StreamConfig { schema: recorded.schema, durable: true, exactly_once, ..declared.clone() }))
}

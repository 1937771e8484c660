//! Finds and commits Iceberg metadata versions.
//!
//! Versions form a chain in which each name is derived from the previous one ([`next_stem`](super::paths::next_stem)).
//! A put-if-absent of the next version is the commit point, so exactly one concurrent writer wins. `version-hint.text`
//! is updated afterwards; if a crash leaves it stale, the next writer follows the chain and repairs it.

use bytes::Bytes;
use iceberg::spec::{FormatVersion, TableMetadata};
use streamcast_proto::json;
use uuid::Uuid;

use super::parse::parse_blocking;
use super::paths;
use crate::iceberg_table::error::TableError;
use crate::iceberg_table::spec::OFFSET_COLUMN;
use streamcast_store::{ObjectMetadata, ObjectStoreClient, PutOutcome, StoreError};

/// Maximum number of metadata versions read beyond the one named in `version-hint.text`, which normally lags by at most
/// one.
const MAX_CHAIN_LENGTH: usize = 1000;

/// Maximum number of compare-and-swap attempts on `version-hint.text`.
const MAX_HINT_ATTEMPTS: usize = 10;

/// First bytes of a metadata file written with `write.metadata.compression-codec = gzip`.
const GZIP_MAGIC: &[u8] = b"\x1f\x8b";

/// One Iceberg metadata file: its name stem and parsed content.
#[derive(Debug, Clone)]
pub(crate) struct MetadataVersion {
    pub stem: String,
    pub metadata: TableMetadata,
}

/// The latest metadata version of an Iceberg table, and the possibly older version that `version-hint.text` names.
pub(crate) struct LatestMetadataVersion {
    pub version: MetadataVersion,
    /// File name stem of the metadata version that `version-hint.text` names.
    pub hinted_stem: String,
}

/// Finds a table's latest metadata version by reading forward from the one named in `version-hint.text`; `None` if that
/// file does not exist.
pub(crate) async fn find_current(
    store: &ObjectStoreClient,
    location: &str,
) -> Result<Option<LatestMetadataVersion>, TableError> {
    let Some(hinted_stem) = read_hint(store, location).await? else { return Ok(None) };
    let uri = paths::metadata(location, &hinted_stem);
    let Some(bytes) = store.get(&uri).await? else {
        // `version-hint.text` names a missing Iceberg metadata file. Report the hint as corrupt if an equal or higher
        // version exists; otherwise report that the table's newest metadata file is lost.
        let newest = highest_stem(store, location, |_| true).await.ok().flatten();
        if newest.is_some_and(|newest| paths::version_number(&newest) >= paths::version_number(&hinted_stem)) {
            let reason = format!("version {hinted_stem} does not exist");
            return Err(TableError::CorruptVersionHint { uri: paths::hint(location), reason });
        }
        let reason = "the file named by version-hint.text does not exist".to_owned();
        return Err(TableError::Corrupt { uri, reason });
    };
    let version = MetadataVersion { metadata: decode(location, &uri, bytes).await?, stem: hinted_stem.clone() };
    let later = follow_chain(store, location, version.metadata.uuid(), &hinted_stem).await?;
    Ok(Some(LatestMetadataVersion { version: later.unwrap_or(version), hinted_stem }))
}

/// Reads the successive metadata versions after `stem` and returns the latest; `None` if `stem` is already the latest.
pub(crate) async fn follow_chain(
    store: &ObjectStoreClient,
    location: &str,
    table: Uuid,
    stem: &str,
) -> Result<Option<MetadataVersion>, TableError> {
    let mut latest = None;
    let mut stem = stem.to_owned();
    for _ in 0..MAX_CHAIN_LENGTH {
        let Some(next) = paths::next_stem(table, &stem) else { return Ok(latest) };
        stem = next;
        let uri = paths::metadata(location, &stem);
        let Some(bytes) = store.get(&uri).await? else { return Ok(latest) };
        latest = Some(MetadataVersion { metadata: decode(location, &uri, bytes).await?, stem: stem.clone() });
    }
    Err(TableError::CorruptVersionHint {
        uri: paths::hint(location),
        reason: format!("more than {MAX_CHAIN_LENGTH} versions follow the hinted one"),
    })
}

/// Reads the name of the current metadata version from `version-hint.text`; `None` if the file does not exist.
pub(crate) async fn read_hint(store: &ObjectStoreClient, location: &str) -> Result<Option<String>, TableError> {
    let uri = paths::hint(location);
    let Some(bytes) = store.get(&uri).await? else { return Ok(None) };
    let invalid = || TableError::CorruptVersionHint { uri, reason: "not a valid version name".to_owned() };
    parse_hint(&bytes).map(|stem| Some(stem.to_owned())).ok_or_else(invalid)
}

fn parse_hint(bytes: &[u8]) -> Option<&str> {
    let stem = std::str::from_utf8(bytes).ok()?.trim();
    // Strip the extension, because some Iceberg writers store the full metadata file name in `version-hint.text`.
    Some(stem.strip_suffix(".metadata.json").unwrap_or(stem)).filter(|stem| paths::is_stem(stem))
}

/// Points `version-hint.text` at the version `stem`. Changes nothing if it names a later version.
///
/// The hint never moves back: while a writer is paused, another may commit later versions and delete this one.
pub(crate) async fn advance_hint(store: &ObjectStoreClient, location: &str, stem: &str) -> Result<(), TableError> {
    let (uri, ours) = (paths::hint(location), Bytes::copy_from_slice(stem.as_bytes()));
    for _ in 0..MAX_HINT_ATTEMPTS {
        let outcome = match store.get(&uri).await? {
            Some(found) if parse_hint(&found).map(paths::version_number) > Some(paths::version_number(stem)) => {
                return Ok(());
            }
            Some(found) => store.compare_and_swap(&uri, &found, ours.clone()).await?,
            None => store.put_if_absent(&uri, ours.clone()).await?,
        };
        if outcome == PutOutcome::Written {
            return Ok(());
        }
    }
    Err(StoreError::AmbiguousWrite { uri, reason: "concurrent writes keep conflicting".to_owned() }.into())
}

/// Commits the Iceberg metadata version after `current` with put-if-absent; `None` if a concurrent writer committed
/// first.
pub(crate) async fn try_commit(
    store: &ObjectStoreClient,
    location: &str,
    current: &str,
    metadata: TableMetadata,
) -> Result<Option<MetadataVersion>, TableError> {
    let stem = paths::next_stem(metadata.uuid(), current).ok_or_else(|| TableError::Corrupt {
        uri: paths::metadata(location, current),
        reason: "the version number cannot be incremented".to_owned(),
    })?;
    let uri = paths::metadata(location, &stem);
    match store.put_if_absent(&uri, encode(&uri, &metadata)?).await? {
        PutOutcome::Written => Ok(Some(MetadataVersion { stem, metadata })),
        PutOutcome::Conflict => Ok(None),
    }
}

pub(crate) fn encode(uri: &str, metadata: &TableMetadata) -> Result<Bytes, TableError> {
    let corrupt =
        |error| TableError::Corrupt { uri: uri.to_owned(), reason: format!("cannot serialize the metadata ({error})") };
    let mut json = serde_json::to_value(metadata).map_err(corrupt)?;
    // Sort the snapshots and sort orders, which the iceberg crate keeps in hash maps: some readers assume that the last
    // snapshot is the newest.
    for (list, key) in [("snapshots", "sequence-number"), ("sort-orders", "order-id")] {
        if let Some(items) = json.get_mut(list).and_then(serde_json::Value::as_array_mut) {
            items.sort_by_key(|item| item[key].as_i64());
        }
    }
    serde_json::to_vec(&json).map(Bytes::from).map_err(corrupt)
}

/// Parses a metadata file without checking for unsupported features.
pub(crate) async fn parse(uri: &str, bytes: Bytes) -> Result<TableMetadata, TableError> {
    parse_blocking(uri, move || json::deserialize::<TableMetadata>(&bytes)).await
}

/// Parses a metadata file and rejects tables that this crate cannot write to.
pub(crate) async fn decode(location: &str, uri: &str, bytes: Bytes) -> Result<TableMetadata, TableError> {
    let unsupported =
        |reason: &str| TableError::Unsupported { location: location.to_owned(), feature: reason.to_owned() };
    if bytes.starts_with(GZIP_MAGIC) {
        return Err(unsupported("compressed metadata"));
    }
    let metadata = parse(uri, bytes).await?;
    if metadata.format_version() != FormatVersion::V2 {
        return Err(unsupported("Iceberg format version is not 2"));
    }
    if !metadata.default_partition_spec().fields().is_empty() {
        return Err(unsupported("the table is partitioned"));
    }
    if metadata.current_schema().field_by_name(OFFSET_COLUMN).is_none() {
        return Err(unsupported("no litelink_offset column"));
    }
    Ok(metadata)
}

/// Reads the highest-numbered metadata version, ignoring `version-hint.text`.
pub(crate) async fn read_highest(
    store: &ObjectStoreClient,
    location: &str,
) -> Result<Option<MetadataVersion>, TableError> {
    let Some(stem) = highest_stem(store, location, |_| true).await? else { return Ok(None) };
    let uri = paths::metadata(location, &stem);
    let Some(bytes) = store.get(&uri).await? else { return Ok(None) };
    Ok(Some(MetadataVersion { metadata: decode(location, &uri, bytes).await?, stem }))
}

/// Reads the Iceberg table's highest-numbered metadata file that parses and uses no unsupported features.
pub(crate) async fn read_highest_valid(
    store: &ObjectStoreClient,
    location: &str,
) -> Result<Option<MetadataVersion>, TableError> {
    let mut above = u64::MAX;
    loop {
        let is_lower =
            move |it: &ObjectMetadata| paths::stem_of(&it.uri).is_some_and(|stem| paths::version_number(stem) < above);
        let Some(stem) = highest_stem(store, location, is_lower).await? else { return Ok(None) };
        let uri = paths::metadata(location, &stem);
        if let Some(bytes) = store.get(&uri).await?
            && let Ok(metadata) = decode(location, &uri, bytes).await
        {
            return Ok(Some(MetadataVersion { stem, metadata }));
        }
        above = paths::version_number(&stem);
    }
}

/// Lists a table's metadata files and returns the file name stem of the highest version that passes `filter`.
pub(crate) async fn highest_stem(
    store: &ObjectStoreClient,
    location: &str,
    filter: impl Fn(&ObjectMetadata) -> bool,
) -> Result<Option<String>, TableError> {
    let mut best = None;
    let listing = store.list(&paths::metadata_directory(location))?;
    listing
        .for_each(|object| {
            let stem = paths::stem_of(&object.uri).filter(|_| filter(&object));
            best = best.take().max(stem.map(|stem| (paths::version_number(stem), stem.to_owned())));
        })
        .await?;
    Ok(best.map(|(_, stem)| stem))
}

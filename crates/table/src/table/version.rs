//! Versions of a table's metadata: finding the current one and putting the next one in its place.
//!
//! The version a table is at is the last of a chain. The hint names one of its links, normally the last; the name of the
//! next link follows from the one before ([`names::next_stem`]). A version is written with "only if it is not there",
//! which is the moment of commit: of two writers one gets it, and the other starts over from what is there now. The hint
//! is written after it. A writer that dies in between leaves a hint that is behind, and whoever opens the table for
//! writing goes along the chain to its end and repairs the hint.

use bytes::Bytes;
use iceberg::spec::{FormatVersion, TableMetadata};
use streamcast_proto::schema::json;
use uuid::Uuid;

use super::error::TableError;
use super::names;
use super::parse::apart;
use super::spec::OFFSET_COLUMN;
use crate::store::{Object, Placed, Store};

/// More links than that are not followed at once. A hint is behind by one, if at all.
const MAX_LINKS: usize = 1000;

/// How a version begins that was written with `write.metadata.compression-codec = gzip`.
const GZIP_MAGIC: &[u8] = b"\x1f\x8b";

/// One version of a table's metadata.
#[derive(Debug, Clone)]
pub(super) struct Version {
    pub stem: String,
    pub metadata: TableMetadata,
}

/// The current version, and what the hint says.
pub(super) struct Found {
    pub version: Version,
    /// The stem in the hint.
    pub hinted: String,
}

/// Finds the current version of the table at `location`; `None` where there is no hint.
pub(super) async fn find(store: &Store, location: &str) -> Result<Option<Found>, TableError> {
    let Some(hinted) = hinted(store, location).await? else { return Ok(None) };
    let uri = names::metadata(location, &hinted);
    let Some(bytes) = store.get(&uri).await? else {
        // A hint that is old or cut. Without it nothing is lost, unless the newest version is the one that is missing.
        let newest = highest(store, location, |_| true).await.ok().flatten();
        if newest.is_some_and(|newest| names::number(&newest) >= names::number(&hinted)) {
            let what = format!("it names {hinted}, which does not exist");
            return Err(TableError::Damaged { uri: names::hint(location), what });
        }
        let what = "it does not exist, although version-hint.text names it".to_owned();
        return Err(TableError::Damaged { uri, what });
    };
    let version = Version { metadata: decode(location, &uri, bytes).await?, stem: hinted.clone() };
    let later = follow(store, location, version.metadata.uuid(), &hinted).await?;
    Ok(Some(Found { version: later.unwrap_or(version), hinted }))
}

/// The end of the chain after the version `stem` of a table; `None` if that is the end.
pub(super) async fn follow(
    store: &Store,
    location: &str,
    table: Uuid,
    stem: &str,
) -> Result<Option<Version>, TableError> {
    let mut last = None;
    let mut stem = stem.to_owned();
    for _ in 0..MAX_LINKS {
        let Some(next) = names::next_stem(table, &stem) else { return Ok(last) };
        stem = next;
        let uri = names::metadata(location, &stem);
        let Some(bytes) = store.get(&uri).await? else { return Ok(last) };
        last = Some(Version { metadata: decode(location, &uri, bytes).await?, stem: stem.clone() });
    }
    Err(TableError::Damaged {
        uri: names::hint(location),
        what: format!("there are more than {MAX_LINKS} versions after the one it names"),
    })
}

/// The stem that the hint holds.
pub(super) async fn hinted(store: &Store, location: &str) -> Result<Option<String>, TableError> {
    let uri = names::hint(location);
    let Some(bytes) = store.get(&uri).await? else { return Ok(None) };
    let stem = std::str::from_utf8(&bytes).map(str::trim).unwrap_or_default();
    // Some programs write the whole name of the file.
    let stem = stem.strip_suffix(".metadata.json").unwrap_or(stem);
    if names::is_stem(stem) {
        Ok(Some(stem.to_owned()))
    } else {
        Err(TableError::Damaged { uri, what: "it does not name a version".to_owned() })
    }
}

pub(super) async fn write_hint(store: &Store, location: &str, stem: &str) -> Result<(), TableError> {
    Ok(store.replace(&names::hint(location), Bytes::copy_from_slice(stem.as_bytes())).await?)
}

/// Writes the version after `current`; `None` if somebody else has written it.
pub(super) async fn install(
    store: &Store,
    location: &str,
    current: &str,
    metadata: TableMetadata,
) -> Result<Option<Version>, TableError> {
    let stem = names::next_stem(metadata.uuid(), current).ok_or_else(|| TableError::Damaged {
        uri: names::metadata(location, current),
        what: "its name has the highest number that there is, so no version can follow it".to_owned(),
    })?;
    let uri = names::metadata(location, &stem);
    match store.put_if_absent(&uri, encode(&uri, &metadata)?).await? {
        Placed::Ours => Ok(Some(Version { stem, metadata })),
        Placed::Taken => Ok(None),
    }
}

pub(super) fn encode(uri: &str, metadata: &TableMetadata) -> Result<Bytes, TableError> {
    let damaged = |error| TableError::Damaged { uri: uri.to_owned(), what: format!("it cannot be written ({error})") };
    let mut document = serde_json::to_value(metadata).map_err(damaged)?;
    // The library keeps these in hash maps, and readers take the last snapshot for the newest.
    for (list, key) in [("snapshots", "sequence-number"), ("sort-orders", "order-id")] {
        if let Some(items) = document.get_mut(list).and_then(serde_json::Value::as_array_mut) {
            items.sort_by_key(|item| item[key].as_i64());
        }
    }
    serde_json::to_vec(&document).map(Bytes::from).map_err(damaged)
}

/// Reads a version, of whatever kind of table.
pub(super) async fn parse(uri: &str, bytes: Bytes) -> Result<TableMetadata, TableError> {
    apart(uri, move || json::deserialize::<TableMetadata>(&bytes)).await
}

/// Reads a version to go on from. What this program cannot work with is refused here, once.
pub(super) async fn decode(location: &str, uri: &str, bytes: Bytes) -> Result<TableMetadata, TableError> {
    let foreign = |what: &str| TableError::Foreign { location: location.to_owned(), what: what.to_owned() };
    if bytes.starts_with(GZIP_MAGIC) {
        return Err(foreign("has compressed metadata"));
    }
    let metadata = parse(uri, bytes).await?;
    if metadata.format_version() != FormatVersion::V2 {
        return Err(foreign("is not of Iceberg's format version 2"));
    }
    if !metadata.default_partition_spec().fields().is_empty() {
        return Err(foreign("is partitioned"));
    }
    if metadata.current_schema().field_by_name(OFFSET_COLUMN).is_none() {
        return Err(foreign("has no offsets, and is no stream's"));
    }
    Ok(metadata)
}

/// The highest version below `location`, whatever the hint says.
pub(super) async fn last(store: &Store, location: &str) -> Result<Option<Version>, TableError> {
    let Some(stem) = highest(store, location, |_| true).await? else { return Ok(None) };
    let uri = names::metadata(location, &stem);
    let Some(bytes) = store.get(&uri).await? else { return Ok(None) };
    Ok(Some(Version { metadata: decode(location, &uri, bytes).await?, stem }))
}

/// The highest version below `location` that makes sense.
pub(super) async fn last_sound(store: &Store, location: &str) -> Result<Option<Version>, TableError> {
    let mut above = u64::MAX;
    loop {
        let is_lower = move |it: &Object| names::stem_of(&it.uri).is_some_and(|stem| names::number(stem) < above);
        let Some(stem) = highest(store, location, is_lower).await? else { return Ok(None) };
        let uri = names::metadata(location, &stem);
        if let Some(bytes) = store.get(&uri).await?
            && let Ok(metadata) = decode(location, &uri, bytes).await
        {
            return Ok(Some(Version { stem, metadata }));
        }
        above = names::number(&stem);
    }
}

/// The stem of the highest version below `location` among the files that `counts`, whatever the hint says.
pub(super) async fn highest(
    store: &Store,
    location: &str,
    counts: impl Fn(&Object) -> bool,
) -> Result<Option<String>, TableError> {
    let mut highest = None;
    let listing = store.list(&names::metadata_directory(location))?;
    listing
        .for_each(|object| {
            let stem = names::stem_of(&object.uri).filter(|_| counts(&object));
            highest = highest.take().max(stem.map(|stem| (names::number(stem), stem.to_owned())));
        })
        .await?;
    Ok(highest.map(|(_, stem)| stem))
}

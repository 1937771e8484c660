//! The `[lake]`, `[stream.lake]` and `[s3]` sections of the configuration.

use std::time::Duration;

use streamcast_proto::{check_bucket_name, check_object_key, split_s3_uri};
use toml::de::DeValue;

use super::error::ConfigError;
use super::table::{At, Table, describe, short};

/// Schedule, file sizes and retention of maintenance (docs/internals/storage-format.md, "Maintenance").
#[derive(Debug, Clone, PartialEq)]
pub struct LakeMaintenanceConfig {
    /// Whether the broker runs maintenance itself, rather than leaving it to the `maintain` command.
    pub maintain: bool,
    /// Maximum time until a row is sealed and published; `None` waits until there are enough rows for a file.
    pub flush_every: Option<Duration>,
    /// Interval between checks for enough journal rows to seal a Parquet file.
    pub seal_every: Duration,
    /// Interval between commits of sealed files to the Iceberg table.
    pub publish_every: Duration,
    /// Interval between checks for files to compact.
    pub compact_every: Duration,
    /// Interval between garbage collection passes.
    pub clean_every: Duration,
    /// Target size of a sealed file, measured as the in-memory size of its rows.
    pub target_seal_bytes: u64,
    /// Row count that seals a file before it reaches `target_seal_bytes`; `None` for no row limit.
    pub target_seal_rows: Option<u64>,
    /// On-disk size at which a file is no longer compacted, and at which `ingest` starts a new file.
    pub target_compact_bytes: u64,
    /// Number of similarly sized files that one compaction merges.
    pub compact_min_files: u32,
    /// Size limit of the local copies of files whose table is remote; `None` for no limit.
    pub local_max_bytes: Option<u64>,
    /// Maximum age of the local copies of files whose table is remote; `None` for no limit.
    pub local_retention: Option<Duration>,
    /// Time for which a superseded Iceberg snapshot stays readable.
    pub snapshot_retention: Duration,
    /// Whether an HTTP insert is acknowledged only after its rows are in the published table.
    pub acknowledge_after_publish: bool,
}

impl Default for LakeMaintenanceConfig {
    fn default() -> Self {
        Self {
            maintain: true,
            flush_every: Some(Duration::from_secs(60)),
            seal_every: Duration::from_millis(250),
            publish_every: Duration::from_secs(10),
            compact_every: Duration::from_secs(10),
            clean_every: Duration::from_secs(10),
            target_seal_bytes: 8 << 20,
            target_seal_rows: None,
            target_compact_bytes: 512 << 20,
            compact_min_files: 8,
            local_max_bytes: Some(4 << 30),
            local_retention: None,
            snapshot_retention: Duration::from_secs(3600),
            acknowledge_after_publish: false,
        }
    }
}

/// S3 connection settings. Credentials are never part of the configuration: they come from the environment, an AWS
/// profile or instance metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct S3AccessConfig {
    /// Endpoint URL, such as `https://s3.eu-central-1.amazonaws.com`; `None` uses the environment, then AWS.
    pub endpoint: Option<String>,
    /// AWS region; `None` uses the environment.
    pub region: Option<String>,
    /// Profile name in the AWS credentials file.
    pub profile: Option<String>,
    /// Whether to use path-style addressing; `None` uses it only with a custom endpoint or a dot in the bucket name.
    pub path_style: Option<bool>,
    /// Whether plain HTTP is allowed to a non-loopback endpoint.
    pub allow_http: bool,
    /// Whether the object store supports `If-None-Match: *` on a PUT.
    pub conditional_put: bool,
}

impl Default for S3AccessConfig {
    fn default() -> Self {
        Self { endpoint: None, region: None, profile: None, path_style: None, allow_http: false, conditional_put: true }
    }
}

/// Reads `[lake]` or `[stream.lake]`, if it is there; `default` has what it does not say.
pub(super) fn lake(
    outer: &mut Table<'_>,
    what: &'static str,
    default: &LakeMaintenanceConfig,
) -> Result<Option<LakeMaintenanceConfig>, ConfigError> {
    let Some(mut table) = table(outer, "lake", what)? else { return Ok(None) };
    let mut lake = default.clone();
    set(&mut lake.maintain, table.boolean("maintain")?);
    let day = 86_400.0;
    if let Some(every) = seconds(&mut table, "flush_every_s", 0.0, 30.0 * day)? {
        lake.flush_every = Some(every).filter(|every| !every.is_zero());
    }
    set(&mut lake.seal_every, seconds(&mut table, "seal_every_s", 0.01, day)?);
    set(&mut lake.publish_every, seconds(&mut table, "publish_every_s", 0.01, day)?);
    set(&mut lake.compact_every, seconds(&mut table, "compact_every_s", 0.01, day)?);
    set(&mut lake.clean_every, seconds(&mut table, "clean_every_s", 0.01, day)?);
    set(&mut lake.target_seal_bytes, table.whole("target_seal_bytes", 1_024..=1 << 30, "bytes")?);
    if let Some(rows) = table.whole("target_seal_rows", 0..=1 << 40, "rows")? {
        lake.target_seal_rows = Some(rows).filter(|rows| *rows > 0);
    }
    set(&mut lake.target_compact_bytes, table.whole("target_compact_bytes", 1_024..=1 << 40, "bytes")?);
    set(&mut lake.compact_min_files, table.whole("compact_min_files", 2..=64, "files")?);
    if let Some(bytes) = table.whole("local_max_bytes", 0..=1 << 50, "bytes")? {
        lake.local_max_bytes = Some(bytes).filter(|bytes| *bytes > 0);
    }
    if let Some(kept) = seconds(&mut table, "local_retention_s", 0.0, 36_500.0 * day)? {
        lake.local_retention = Some(kept).filter(|kept| !kept.is_zero());
    }
    set(&mut lake.snapshot_retention, seconds(&mut table, "snapshot_retention_s", 1.0, 3_650.0 * day)?);
    let acknowledge = table.take("acknowledge");
    if let Some(entry) = &acknowledge {
        lake.acknowledge_after_publish = match entry.get_ref() {
            DeValue::String(word) if *word == "journal" => false,
            DeValue::String(word) if *word == "table" => true,
            _ => return Err(table.mismatch("acknowledge", "\"journal\" or \"table\"", entry)),
        };
    }
    if lake.acknowledge_after_publish && !lake.maintain {
        let span = acknowledge.map_or(table.span.clone(), |entry| entry.span());
        let message = "`acknowledge = \"table\"` needs `maintain = true`: another process does not know who waits";
        return Err(table.source.error(span, message));
    }
    table.finish()?;
    Ok(Some(lake))
}

/// Reads `[s3]`, if it is there.
pub(super) fn s3(top: &mut Table<'_>) -> Result<S3AccessConfig, ConfigError> {
    let mut s3 = S3AccessConfig::default();
    let Some(mut table) = table(top, "s3", "[s3]")? else { return Ok(s3) };
    if let Some(At { value, span }) = table.text("endpoint")? {
        let scheme = value.starts_with("http://") || value.starts_with("https://");
        if !scheme || value.contains('@') {
            let message = "`endpoint` must be a URL such as \"https://s3.example.org\", without keys in it";
            return Err(table.source.error(span, message).without_excerpt());
        }
        s3.endpoint = Some(value.trim_end_matches('/').to_owned());
    }
    s3.region = table.text("region")?.map(|at| at.value);
    s3.profile = table.text("profile")?.map(|at| at.value);
    s3.path_style = table.boolean("path_style")?;
    set(&mut s3.allow_http, table.boolean("allow_http")?);
    set(&mut s3.conditional_put, table.boolean("conditional_put")?);
    for key in ["access_key_id", "secret_access_key", "session_token"] {
        if let Some(entry) = table.take(key) {
            let message = format!(
                "`{key}` does not belong in this file; put the keys into the environment (AWS_ACCESS_KEY_ID, \
                 AWS_SECRET_ACCESS_KEY) or into a profile of ~/.aws/credentials, and name that with `profile`"
            );
            return Err(table.source.error(entry.span(), message).without_excerpt());
        }
    }
    table.finish()?;
    Ok(s3)
}

/// A place for tables as it was written: `file:///absolute/path` or `s3://bucket/prefix`.
pub(super) fn published(table: &mut Table<'_>) -> Result<Option<String>, ConfigError> {
    let Some(At { value, span }) = table.text("published")? else { return Ok(None) };
    let trimmed = value.trim_end_matches('/');
    let plain = |rest: &str| !rest.contains(['%', '?', '#', '@', '"']) && !rest.chars().any(char::is_control);
    let good = match (trimmed.strip_prefix("file://"), split_s3_uri(trimmed)) {
        (Some(path), _) => path.starts_with('/') && plain(path),
        (_, Some((bucket, _))) => !bucket.is_empty() && plain(trimmed),
        _ => false,
    };
    if good {
        let checked = match split_s3_uri(trimmed) {
            Some((bucket, key)) => check_bucket_name(bucket).and_then(|()| check_object_key(key)),
            None if trimmed.split('/').any(|part| part == "..") => Err("the path goes up (`..`)"),
            None => Ok(()),
        };
        let refused = |why| table.source.error(span, format!("`published` cannot be \"{}\": {why}", short(&value)));
        return checked.map(|()| Some(trimmed.to_owned())).map_err(refused);
    }
    let message = "`published` must be a place such as \"s3://bucket/prefix\" or \"file:///srv/tables\", without `%`, `?`, `#`, \
                   `@` and quotes";
    // That is how keys are written into a URL.
    if value.contains(['@', '?']) {
        return Err(table.source.error(span, message).without_excerpt());
    }
    Err(table.source.error(span, format!("{message}, not \"{}\"", short(&value))))
}

fn table<'s>(outer: &mut Table<'s>, key: &'static str, what: &'static str) -> Result<Option<Table<'s>>, ConfigError> {
    let Some(entry) = outer.take(key) else { return Ok(None) };
    let span = entry.span();
    match entry.into_inner() {
        DeValue::Table(entries) => Ok(Some(Table::new(outer.source, what, span, entries))),
        other => {
            let message = format!("`{key}` must be a table, written {what}, not {}", describe(&other));
            Err(outer.source.error(span, message))
        }
    }
}

/// A number of seconds, with or without a fraction.
fn seconds(table: &mut Table<'_>, key: &'static str, least: f64, most: f64) -> Result<Option<Duration>, ConfigError> {
    let Some(entry) = table.take(key) else { return Ok(None) };
    let number = match entry.get_ref() {
        DeValue::Integer(number) => i64::from_str_radix(number.as_str(), number.radix()).ok().map(|whole| whole as f64),
        DeValue::Float(number) => number.as_str().parse::<f64>().ok(),
        _ => None,
    };
    match number.filter(|seconds| (least..=most).contains(seconds)) {
        Some(seconds) => Ok(Some(Duration::from_secs_f64(seconds))),
        None => Err(table.mismatch(key, &format!("a number of seconds from {least} to {most}"), &entry)),
    }
}

fn set<T>(field: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *field = value;
    }
}

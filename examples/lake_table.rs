//! Drives one Iceberg table for interoperability tests: reads one JSON request per line from stdin and prints one JSON
//! response per line.
//!
//! Start with `{"op": "create", "location": URI, "schema": ICEBERG_SCHEMA, "sort_by": [], "arrow_schema": HEX}`, then
//! send `append`, `replace`, `truncate`, `expire`, `sweep`, `retire`, `set`, `files`, `state` or `delete`. S3 settings
//! come from the environment.

#![expect(clippy::print_stdout, clippy::disallowed_methods, reason = "a test driver with trusted input")]

use std::collections::BTreeMap;
use std::io::BufRead as _;
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_store::{ObjectStoreClient, StoreConfig};
use streamcast_table::{
    CommitOptions, DataFile, IcebergTable, LogRetirementMarker, OrphanScanOptions, SnapshotExpiryOptions,
    TableCommitResult, TableError, TableSpec, delete_table,
};

#[derive(Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
enum TableRequest {
    Create {
        location: String,
        schema: Box<iceberg::spec::Schema>,
        #[serde(default)]
        sort_by: Vec<String>,
        arrow_schema: Option<String>,
    },
    Open {
        location: String,
    },
    Append {
        files: Vec<DataFile>,
        issued_through: Option<i64>,
        now_ms: Option<i64>,
    },
    Replace {
        start: i64,
        end: i64,
        files: Vec<DataFile>,
        now_ms: Option<i64>,
    },
    Truncate {
        floor: i64,
        now_ms: Option<i64>,
    },
    Expire {
        retention_s: u64,
        now_ms: Option<i64>,
    },
    Sweep {
        dry_run: bool,
        min_age_s: u64,
    },
    Retire {
        through: Option<i64>,
        at: String,
    },
    Set {
        properties: BTreeMap<String, Option<String>>,
    },
    Upload {
        from: String,
        to: String,
    },
    Download {
        from: String,
        to: String,
    },
    /// Reopens the table and lists its files, reporting the elapsed time and peak memory.
    Measure {
        location: String,
    },
    Files,
    State,
    Delete {
        location: String,
        dry_run: bool,
    },
}

struct TableDriver {
    store: ObjectStoreClient,
    table: Option<IcebergTable>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> std::io::Result<()> {
    let mut driver = TableDriver { store: ObjectStoreClient::new(StoreConfig::default()), table: None };
    for line in std::io::stdin().lock().lines() {
        let response = match serde_json::from_str(&line?) {
            Ok(request) => driver.handle(request).await.unwrap_or_else(|error| {
                let transient = error.is_transient();
                json!({"error": error.coded().to_string(), "transient": transient})
            }),
            Err(error) => json!({"error": format!("invalid request: {error}")}),
        };
        println!("{response}");
    }
    Ok(())
}

impl TableDriver {
    async fn handle(&mut self, request: TableRequest) -> Result<Value, TableError> {
        let now = |now_ms| CommitOptions { now_ms, ..CommitOptions::default() };
        match request {
            TableRequest::Create { location, schema, sort_by, arrow_schema } => {
                let spec = TableSpec { location, schema: *schema, sort_by, arrow_schema, properties: BTreeMap::new() };
                self.table = Some(match IcebergTable::open(&self.store, &spec.location).await? {
                    Some(table) => table,
                    None => IcebergTable::create_or_open(&self.store, &spec).await?,
                });
                self.state().await
            }
            TableRequest::Open { location } => {
                self.table = IcebergTable::open(&self.store, &location).await?;
                if self.table.is_none() { Ok(json!(null)) } else { self.state().await }
            }
            TableRequest::Append { files, issued_through, now_ms } => {
                let commit = CommitOptions { issued_through, now_ms, ..CommitOptions::default() };
                Ok(committed(&self.table()?.append(&files, &commit).await?))
            }
            TableRequest::Replace { start, end, files, now_ms } => {
                Ok(committed(&self.table()?.replace(start..end, &files, &now(now_ms)).await?))
            }
            TableRequest::Truncate { floor, now_ms } => {
                Ok(committed(&self.table()?.truncate(floor, &now(now_ms)).await?))
            }
            TableRequest::Expire { retention_s, now_ms } => {
                let expire = SnapshotExpiryOptions {
                    retention: Duration::from_secs(retention_s),
                    now_ms,
                    ..SnapshotExpiryOptions::default()
                };
                let expired = self.table()?.expire(&expire).await?;
                Ok(
                    json!({"snapshots": expired.snapshots, "data_files": expired.data_files, "metadata_files": expired.metadata_files}),
                )
            }
            TableRequest::Sweep { dry_run, min_age_s } => {
                let options =
                    OrphanScanOptions { min_age: Duration::from_secs(min_age_s), ..OrphanScanOptions::default() };
                let scan = self.table()?.find_orphans(&options).await?;
                if !dry_run {
                    scan.delete(&self.store).await?;
                }
                let orphans: Vec<_> = scan.orphans.iter().map(|object| &object.uri).collect();
                Ok(json!({"orphans": orphans, "seen": scan.scanned, "more": scan.is_truncated}))
            }
            TableRequest::Retire { through, at } => {
                self.table()?.retire(&LogRetirementMarker { through, at }, None).await?;
                self.state().await
            }
            TableRequest::Set { properties } => {
                self.table()?.set_properties(&properties, None).await?;
                self.state().await
            }
            TableRequest::Upload { from, to } => Ok(json!(self.store.upload(from.as_ref(), &to).await?)),
            TableRequest::Download { from, to } => Ok(json!(self.store.download(&from, to.as_ref()).await?)),
            TableRequest::Measure { location } => {
                let before = peak_resident_kib();
                let started = std::time::Instant::now();
                let mut table =
                    IcebergTable::open(&self.store, &location).await?.ok_or(TableError::NotFound { location })?;
                let files = table.files().await?.len();
                let elapsed_ms = started.elapsed().as_secs_f64() * 1000.0;
                drop(table);
                Ok(
                    json!({"files": files, "elapsed_ms": elapsed_ms, "before_kib": before, "after_kib": peak_resident_kib()}),
                )
            }
            TableRequest::Files => Ok(json!(self.table()?.files_with_columns().await?)),
            TableRequest::State => {
                self.table()?.repair().await?;
                self.state().await
            }
            TableRequest::Delete { location, dry_run } => {
                let deletion = delete_table(&self.store, &location, dry_run).await?;
                Ok(json!({"files": deletion.files, "bytes": deletion.bytes}))
            }
        }
    }

    fn table(&mut self) -> Result<&mut IcebergTable, TableError> {
        self.table.as_mut().ok_or(TableError::NotFound { location: "(none is open)".to_owned() })
    }

    async fn state(&mut self) -> Result<Value, TableError> {
        let table = self.table()?;
        Ok(json!({
            "metadata": table.metadata_uri(),
            "version": table.version_number(),
            "extent": table.extent().await?,
            "rows": table.row_count().await?,
            "issued_through": table.issued_through(),
            "retired": table.retired(),
            "sort_by": table.sort_by(),
            "arrow_schema": table.arrow_schema(),
            "snapshots": table.snapshot_count(),
        }))
    }
}

fn peak_resident_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap_or_default();
    line.trim().trim_end_matches(" kB").parse().unwrap_or(0)
}

fn committed(committed: &TableCommitResult) -> Value {
    json!({
        "version": committed.version,
        "snapshot": committed.snapshot_id,
        "added": committed.added,
        "removed": committed.removed,
        "extent": committed.extent,
    })
}

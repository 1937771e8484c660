//! Property test: random table operations checked against a list of offset ranges.

use proptest::prelude::*;

use super::fixture::{commit_at, file, files_at, named_file, table};
use crate::iceberg_table::{IcebergTable, SnapshotExpiryOptions};
use streamcast_store::ObjectStoreClient;

#[derive(Debug, Clone)]
enum ModelOperation {
    /// Append files with these row counts, after skipping this many offsets.
    Append(Vec<u8>, u8),
    /// Repeat the last append.
    Repeat,
    /// Compact a run of files, given as start index and count, into one.
    Merge(u8, u8),
    Truncate(u8),
    Expire(u8),
    Reopen,
    /// Revert the version hint, as if its last write was lost.
    LoseHint,
}

fn steps() -> impl Strategy<Value = Vec<ModelOperation>> {
    let step = prop_oneof![
        4 => (prop::collection::vec(1..5u8, 1..4), 0..3u8).prop_map(|(sizes, hole)| ModelOperation::Append(sizes, hole)),
        1 => Just(ModelOperation::Repeat),
        2 => (any::<u8>(), 1..6u8).prop_map(|(at, many)| ModelOperation::Merge(at, many)),
        1 => any::<u8>().prop_map(ModelOperation::Truncate),
        1 => any::<u8>().prop_map(ModelOperation::Expire),
        1 => Just(ModelOperation::Reopen),
        1 => Just(ModelOperation::LoseHint),
    ];
    prop::collection::vec(step, 1..25)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn table_matches_the_model(steps in steps()) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        runtime.block_on(run(steps))?;
    }
}

async fn run(steps: Vec<ModelOperation>) -> Result<(), TestCaseError> {
    let dir = tempfile::tempdir().expect("a directory");
    let store = ObjectStoreClient::default();
    let hint = dir.path().join("log/metadata/version-hint.text");
    let mut table = table(dir.path()).await;
    let mut model: Vec<(i64, i64, u64)> = Vec::new();
    let mut earlier_hint = None;
    let (mut end, mut last) = (1, Vec::new());
    let mut now_ms = crate::iceberg_table::write::commit::now_ms();
    for (number, step) in steps.into_iter().enumerate() {
        now_ms += 600_000;
        let hinted = std::fs::read(&hint).expect("a hint");
        let expires = matches!(step, ModelOperation::Expire(_));
        match step {
            ModelOperation::Append(sizes, hole) => {
                end += i64::from(hole);
                last.clear();
                for size in sizes {
                    last.push(file(&table, end, end + i64::from(size)));
                    model.push((end, end + i64::from(size), u64::from(size)));
                    end += i64::from(size);
                }
                table.append(&last, &commit_at(now_ms)).await.expect("added");
            }
            ModelOperation::Repeat => {
                // Only repeat an append whose files have not been compacted or truncated since.
                if last.iter().all(|file| model.contains(&(file.start, file.end, file.rows))) {
                    prop_assert_eq!(table.append(&last, &commit_at(now_ms)).await.expect("nothing to add").added, 0);
                }
            }
            ModelOperation::Merge(from, many) => {
                let from = usize::from(from) % model.len().max(1);
                let to = (from + usize::from(many)).min(model.len());
                if let Some((first, last)) = model[from..to].first().zip(model[from..to].last()) {
                    let range = first.0..last.1;
                    let mut merged = named_file(&table, &format!("compacted/{number}"), range.start, range.end);
                    merged.rows = model[from..to].iter().map(|(_, _, rows)| rows).sum();
                    model.splice(from..to, [(range.start, range.end, merged.rows)]);
                    table.replace(range, &[merged], &commit_at(now_ms)).await.expect("replaced");
                }
            }
            ModelOperation::Truncate(at_file) => {
                let at_file = usize::from(at_file) % (model.len() + 1);
                let floor = model.get(at_file).map_or(end, |file| file.0 + 1);
                table.truncate(floor, &commit_at(now_ms)).await.expect("truncated");
                model.retain(|(_, end, _)| *end > floor);
            }
            ModelOperation::Expire(minutes) => {
                let expire = SnapshotExpiryOptions {
                    now_ms: Some(now_ms + i64::from(minutes) * 60_000),
                    ..SnapshotExpiryOptions::default()
                };
                table.expire(&expire).await.expect("expired");
            }
            ModelOperation::Reopen => {
                table = IcebergTable::open(&store, table.location()).await.expect("read").expect("a table")
            }
            ModelOperation::LoseHint => {
                if let Some(earlier) = earlier_hint.take() {
                    std::fs::write(&hint, &earlier).expect("hint reverted");
                    table = IcebergTable::open(&store, table.location()).await.expect("read").expect("a table");
                }
            }
        }
        // A hint cannot be stale across an expiry, which writes the hint before deleting old versions.
        earlier_hint = (!expires).then_some(hinted);
        let files = table.files().await.expect("read");
        let ranges: Vec<_> = files.iter().map(|file| (file.start, file.end, file.rows)).collect();
        prop_assert_eq!(&ranges, &model);
        for file in &files {
            prop_assert!(std::fs::exists(file.uri.trim_start_matches("file://")).expect("stat"), "{}", file.uri);
        }
        for snapshot in table.ordered_snapshots() {
            for file in files_at(&table, snapshot.snapshot_id()).await {
                prop_assert!(std::fs::exists(file.uri.trim_start_matches("file://")).expect("stat"), "{}", file.uri);
            }
        }
    }
    Ok(())
}

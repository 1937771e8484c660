//! Reconstructs a log's holes from its Parquet files. A restored stream needs them, or replays would report the gaps as
//! lost rows.

use streamcast_columnar::TableLayout;
use streamcast_proto::EmptyOffsetRange;
use streamcast_store::ObjectStoreClient;
use streamcast_table::{DataFile, read_offset_ranges};

use crate::lifecycle::error::LifecycleError;
use crate::lifecycle::file_reader::read_data_file;

/// Returns all holes below `until`: the `known` ones plus every offset from `from` on that no file contains.
///
/// The offset column is read only for files with fewer rows than offsets. Holes are permanent, so a file that yields a
/// new hole is read in full to verify its checksums.
pub(crate) async fn scan_holes(
    store: &ObjectStoreClient,
    layout: &TableLayout,
    known: Vec<EmptyOffsetRange>,
    files: &[DataFile],
    (from, until): (i64, i64),
) -> Result<Vec<EmptyOffsetRange>, LifecycleError> {
    let mut rows: Vec<(i64, i64)> = Vec::with_capacity(files.len());
    for file in files {
        if file.rows >= file.end.abs_diff(file.start) {
            rows.push((file.start, file.end));
            continue;
        }
        let later = &known[known.partition_point(|hole| hole.end <= file.start)..];
        let inside = &later[..later.partition_point(|hole| hole.first < file.end)];
        let is_explained = |runs: Vec<_>| fill_gaps(inside.to_vec(), &runs, file.start, file.end).len() == inside.len();
        if read_offset_runs(store, layout, file, false).await.is_ok_and(is_explained) {
            rows.push((file.start, file.end));
        } else {
            rows.extend(read_offset_runs(store, layout, file, true).await?);
        }
    }
    Ok(fill_gaps(known, &rows, from, until))
}

/// Returns the holes found by [`scan_holes`] that are not in `known`.
pub(crate) async fn unknown_holes(
    store: &ObjectStoreClient,
    layout: &TableLayout,
    known: &[EmptyOffsetRange],
    files: &[DataFile],
    range: (i64, i64),
) -> Result<Vec<EmptyOffsetRange>, LifecycleError> {
    let mut found = scan_holes(store, layout, known.to_vec(), files, range).await?;
    found.retain(|hole| known.binary_search_by_key(&hole.first, |known| known.first).is_err());
    Ok(found)
}

async fn read_offset_runs(
    store: &ObjectStoreClient,
    layout: &TableLayout,
    file: &DataFile,
    verify_checksums: bool,
) -> Result<Vec<(i64, i64)>, LifecycleError> {
    let layout = layout.clone();
    read_data_file(store, file, move |source| read_offset_ranges(source, &layout, verify_checksums)).await
}

/// Returns the holes (offset ranges without rows) below `until`: the `known` ones, plus every gap in `from..until` that
/// is covered by neither a known hole nor a range in `rows`.
fn fill_gaps(known: Vec<EmptyOffsetRange>, rows: &[(i64, i64)], from: i64, until: i64) -> Vec<EmptyOffsetRange> {
    let known = known.into_iter().filter(|hole| hole.first < until);
    let known: Vec<EmptyOffsetRange> =
        known.map(|hole| EmptyOffsetRange { end: hole.end.min(until), ..hole }).collect();
    let mut covered: Vec<(i64, i64)> =
        known.iter().map(|hole| (hole.first, hole.end)).chain(rows.iter().copied()).collect();
    covered.sort_unstable();
    let mut holes = known;
    let mut next = from;
    for (first, end) in covered.into_iter().chain([(until, until)]) {
        if next < first.min(until) {
            holes.push(EmptyOffsetRange { first: next, end: first.min(until), marker: None });
        }
        next = next.max(end);
    }
    holes.sort_unstable_by_key(|hole| hole.first);
    holes
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use streamcast_proto::Schema;
    use streamcast_store::local_uri;
    use streamcast_table::{FileNameFormat, JsonToParquetWriter, ParquetWriteOptions};

    use super::*;

    #[tokio::test]
    async fn bit_flips_never_turn_rows_into_holes() {
        let schema = Schema::compile_text(r#"{"type":"object","properties":{"n":{"type":["integer","null"]}}}"#, true);
        let (layout, store) =
            (TableLayout::new(&schema.expect("a schema")).expect("a layout"), ObjectStoreClient::default());
        let directory = tempfile::tempdir().expect("a directory");
        let mut sealer =
            JsonToParquetWriter::create(&layout, directory.path(), &ParquetWriteOptions::new(&[])).expect("created");
        for offset in (1..30).filter(|offset| offset % 10 != 0) {
            sealer.push(offset, 0, br#"{"n":null}"#).expect("taken");
        }
        let file = sealer.finish_named(FileNameFormat::StartAndEnd).expect("written");
        let hole = |first, marker| EmptyOffsetRange { first, end: first + 1, marker };
        let erased = vec![hole(10, Some(99)), hole(20, Some(99))];
        let found = scan_holes(&store, &layout, erased[..1].to_vec(), std::slice::from_ref(&file), (1, 30)).await;
        assert_eq!(found.expect("read"), [erased[0], hole(20, None)]);
        let original = std::fs::read(file.uri.trim_start_matches("file://")).expect("read");
        // The offset column comes first, after the four magic bytes.
        for position in 4..4 + file.columns[0].size_bytes as usize {
            let (mut bytes, path) = (original.clone(), directory.path().join(position.to_string()));
            bytes[position] ^= 1 << (position % 8);
            std::fs::write(&path, bytes).expect("written");
            let corrupt = [DataFile { uri: local_uri(&path), ..file.clone() }];
            assert_eq!(
                scan_holes(&store, &layout, erased.clone(), &corrupt, (1, 30)).await.expect("read"),
                erased,
                "{position}"
            );
        }
    }

    proptest! {
        #[test]
        fn every_offset_is_a_row_or_in_one_hole(
            parts in prop::collection::vec((0..4_u8, 1_i64..6), 0..20),
            tail in 0_i64..9,
        ) {
            let (mut known, mut rows, mut missing, mut next) = (Vec::new(), Vec::new(), Vec::new(), 1);
            for (kind, length) in parts {
                let range = (next, next + length);
                match kind {
                    0 => rows.push(range),
                    1 => known.push(EmptyOffsetRange { first: range.0, end: range.1, marker: Some(99) }),
                    // Erased rows that are still in a file.
                    2 => {
                        known.push(EmptyOffsetRange { first: range.0, end: range.1, marker: Some(99) });
                        rows.push(range);
                    }
                    _ => missing.extend(range.0..range.1),
                }
                next += length;
            }
            missing.extend(next..next + tail);
            let scan_holes = fill_gaps(known.clone(), &rows, 1, next + tail);
            prop_assert!(scan_holes.windows(2).all(|pair| pair[0].end <= pair[1].first));
            let added = scan_holes.iter().filter(|hole| hole.marker.is_none()).flat_map(|hole| hole.first..hole.end);
            prop_assert_eq!(added.collect::<Vec<_>>(), missing);
            let kept: Vec<_> = scan_holes.iter().filter(|hole| hole.marker.is_some()).copied().collect();
            prop_assert_eq!(kept, known);
        }
    }
}

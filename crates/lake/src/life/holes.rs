//! Which offsets of a published log hold no rows: what a stream that is restored has to know, or a replay would take
//! them for rows that are lost.

use streamcast_proto::stream::holes::Hole;
use streamcast_table::DataFile;
use streamcast_table::columns::{Layout, offset_runs};
use streamcast_table::store::Store;

use super::error::LifeError;
use super::read::read_file;

/// All holes below `until`: the `known` ones, and every other offset from `from` on that is in none of `files`. A file is
/// read, and only for its offsets, if it has fewer rows than offsets. A hole is for ever, so where that would make a new one all
/// of the file is read, for its checksums.
pub(super) async fn holes(
    store: &Store,
    layout: &Layout,
    known: Vec<Hole>,
    files: &[DataFile],
    (from, until): (i64, i64),
) -> Result<Vec<Hole>, LifeError> {
    let mut rows: Vec<(i64, i64)> = Vec::with_capacity(files.len());
    for file in files {
        if file.rows >= file.end.abs_diff(file.start) {
            rows.push((file.start, file.end));
            continue;
        }
        let later = &known[known.partition_point(|hole| hole.end <= file.start)..];
        let inside = &later[..later.partition_point(|hole| hole.first < file.end)];
        let is_explained = |runs: Vec<_>| complete(inside.to_vec(), &runs, file.start, file.end).len() == inside.len();
        if runs_of(store, layout, file, false).await.is_ok_and(is_explained) {
            rows.push((file.start, file.end));
        } else {
            rows.extend(runs_of(store, layout, file, true).await?);
        }
    }
    Ok(complete(known, &rows, from, until))
}

/// Those of [`holes`] that are not `known`.
pub(super) async fn unknown_holes(
    store: &Store,
    layout: &Layout,
    known: &[Hole],
    files: &[DataFile],
    range: (i64, i64),
) -> Result<Vec<Hole>, LifeError> {
    let mut found = holes(store, layout, known.to_vec(), files, range).await?;
    found.retain(|hole| known.binary_search_by_key(&hole.first, |known| known.first).is_err());
    Ok(found)
}

async fn runs_of(
    store: &Store,
    layout: &Layout,
    file: &DataFile,
    is_checked: bool,
) -> Result<Vec<(i64, i64)>, LifeError> {
    let layout = layout.clone();
    read_file(store, file, move |source| offset_runs(source, &layout, is_checked)).await
}

/// The known holes below `until`, and between them those offsets from `from` on that are not in `rows` either.
fn complete(known: Vec<Hole>, rows: &[(i64, i64)], from: i64, until: i64) -> Vec<Hole> {
    let known = known.into_iter().filter(|hole| hole.first < until);
    let known: Vec<Hole> = known.map(|hole| Hole { end: hole.end.min(until), ..hole }).collect();
    let mut covered: Vec<(i64, i64)> =
        known.iter().map(|hole| (hole.first, hole.end)).chain(rows.iter().copied()).collect();
    covered.sort_unstable();
    let mut holes = known;
    let mut next = from;
    for (first, end) in covered.into_iter().chain([(until, until)]) {
        if next < first.min(until) {
            holes.push(Hole { first: next, end: first.min(until), marker: None });
        }
        next = next.max(end);
    }
    holes.sort_unstable_by_key(|hole| hole.first);
    holes
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use streamcast_proto::schema::Schema;
    use streamcast_table::columns::{FileName, Sealer, WriteOptions};
    use streamcast_table::store::local_uri;

    use super::*;

    #[tokio::test]
    async fn no_bit_of_a_file_makes_a_hole_of_a_row() {
        let schema = Schema::compile_text(r#"{"type":"object","properties":{"n":{"type":["integer","null"]}}}"#, true);
        let (layout, store) = (Layout::new(&schema.expect("a schema")).expect("a layout"), Store::default());
        let directory = tempfile::tempdir().expect("a directory");
        let mut sealer = Sealer::create(&layout, directory.path(), &WriteOptions::new(&[])).expect("created");
        for offset in (1..30).filter(|offset| offset % 10 != 0) {
            sealer.push(offset, 0, br#"{"n":null}"#).expect("taken");
        }
        let file = sealer.finish_named(FileName::Extent).expect("written");
        let hole = |first, marker| Hole { first, end: first + 1, marker };
        let erased = vec![hole(10, Some(99)), hole(20, Some(99))];
        let found = holes(&store, &layout, erased[..1].to_vec(), std::slice::from_ref(&file), (1, 30)).await;
        assert_eq!(found.expect("read"), [erased[0], hole(20, None)]);
        let original = std::fs::read(file.uri.trim_start_matches("file://")).expect("read");
        // The offsets come first, behind four magic bytes.
        for place in 4..4 + file.columns[0].size_bytes as usize {
            let (mut bytes, path) = (original.clone(), directory.path().join(place.to_string()));
            bytes[place] ^= 1 << (place % 8);
            std::fs::write(&path, bytes).expect("written");
            let damaged = [DataFile { uri: local_uri(&path), ..file.clone() }];
            assert_eq!(
                holes(&store, &layout, erased.clone(), &damaged, (1, 30)).await.expect("read"),
                erased,
                "{place}"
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
                    1 => known.push(Hole { first: range.0, end: range.1, marker: Some(99) }),
                    // Erased, and still in a file.
                    2 => {
                        known.push(Hole { first: range.0, end: range.1, marker: Some(99) });
                        rows.push(range);
                    }
                    _ => missing.extend(range.0..range.1),
                }
                next += length;
            }
            missing.extend(next..next + tail);
            let holes = complete(known.clone(), &rows, 1, next + tail);
            prop_assert!(holes.windows(2).all(|pair| pair[0].end <= pair[1].first));
            let added = holes.iter().filter(|hole| hole.marker.is_none()).flat_map(|hole| hole.first..hole.end);
            prop_assert_eq!(added.collect::<Vec<_>>(), missing);
            let kept: Vec<_> = holes.iter().filter(|hole| hole.marker.is_some()).copied().collect();
            prop_assert_eq!(kept, known);
        }
    }
}

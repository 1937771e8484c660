//! In-memory index of a snapshot's live data files by offset.

use std::collections::HashSet;
use std::ops::Range;

use iceberg::spec::ManifestFile;

use crate::data_file::DataFile;

/// A data file of the current snapshot, without its column statistics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SnapshotDataFile {
    pub uri: Box<str>,
    pub start: i64,
    pub end: i64,
    pub rows: u64,
    pub size_bytes: u64,
    pub ts_us: (i64, i64),
    pub split_offsets: Box<[i64]>,
}

impl SnapshotDataFile {
    pub(crate) fn from_data_file(file: &DataFile) -> Self {
        Self {
            uri: file.uri.as_str().into(),
            start: file.start,
            end: file.end,
            rows: file.rows,
            size_bytes: file.size_bytes,
            ts_us: file.ts_us,
            split_offsets: file.split_offsets.as_slice().into(),
        }
    }

    pub(crate) fn to_data_file(&self) -> DataFile {
        DataFile {
            uri: self.uri.to_string(),
            start: self.start,
            end: self.end,
            rows: self.rows,
            size_bytes: self.size_bytes,
            ts_us: self.ts_us,
            split_offsets: self.split_offsets.to_vec(),
            columns: Vec::new(),
        }
    }
}

/// The live data files of a snapshot, sorted by offset, and the manifests that list them.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct SnapshotFileIndex {
    /// Data files of the Iceberg snapshot, with disjoint, ascending offset ranges.
    pub files: Vec<SnapshotDataFile>,
    /// The entries of the snapshot's manifest list.
    pub manifests: Vec<ManifestFile>,
}

/// Result of comparing a new data file's offset range with the files already in the Iceberg table, before appending it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AppendOffsetOverlap {
    /// The data file's offsets all come after those already in the table, so it can be appended.
    After,
    /// All of the data file's rows are already in the Iceberg table, so the append skips it.
    Covered,
    /// The append must fail: the data file's offsets partly overlap the table's, fall into a gap between its files, or
    /// cannot be shown to duplicate committed rows.
    Conflict(&'static str),
}

impl SnapshotFileIndex {
    pub(crate) fn extent(&self) -> Option<(i64, i64)> {
        Some((self.files.first()?.start, self.files.last()?.end))
    }

    pub(crate) fn rows(&self) -> u64 {
        self.files.iter().map(|file| file.rows).sum()
    }

    pub(crate) fn size_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.size_bytes).sum()
    }

    /// Returns the index range of the files that overlap the offsets in `range`.
    pub(crate) fn overlapping(&self, range: &Range<i64>) -> Range<usize> {
        let first = self.files.partition_point(|file| file.end <= range.start);
        let last = self.files.partition_point(|file| file.start < range.end);
        first..last.max(first)
    }

    pub(crate) fn check_append(&self, file: &DataFile) -> AppendOffsetOverlap {
        let (start, end) = (file.start, file.end);
        if self.extent().is_none_or(|(_, last)| start >= last) {
            return AppendOffsetOverlap::After;
        }
        let overlapped = &self.files[self.overlapping(&(start..end))];
        let (Some(first), Some(last)) = (overlapped.first(), overlapped.last()) else {
            return AppendOffsetOverlap::Conflict("the file precedes committed files but is not covered by any");
        };
        if overlapped.iter().any(|existing| *existing.uri == file.uri) {
            return AppendOffsetOverlap::Covered;
        }
        let gapless = overlapped.windows(2).all(|pair| pair[0].end == pair[1].start);
        if first.start > start || end > last.end || !gapless {
            return AppendOffsetOverlap::Conflict("the file partly overlaps committed files");
        }
        let timestamps = (first.ts_us.0, overlapped.iter().map(|existing| existing.ts_us.1).max().unwrap_or(i64::MAX));
        if file.ts_us.0 < timestamps.0 || file.ts_us.1 > timestamps.1 {
            return AppendOffsetOverlap::Conflict("the offsets are already committed with different timestamps");
        }
        // Do not treat the new data file as a duplicate if the committed files in its offset range have more missing
        // offsets than it has. Its rows could be exactly those missing ones, and skipping it would lose them.
        let gap_count = |start: i64, end: i64, rows| end.abs_diff(start).saturating_sub(rows);
        let existing = gap_count(first.start, last.end, overlapped.iter().map(|existing| existing.rows).sum());
        if existing > gap_count(start, end, file.rows) {
            return AppendOffsetOverlap::Conflict(
                "the committed files for these offsets have gaps that may be this file's rows",
            );
        }
        AppendOffsetOverlap::Covered
    }

    /// Replaces the indexed data files that overlap the offsets in `range` with `files`.
    pub(crate) fn splice(&mut self, range: &Range<i64>, files: impl IntoIterator<Item = SnapshotDataFile>) {
        let positions = self.overlapping(range);
        self.files.splice(positions, files);
    }

    /// Returns the first pair of files with overlapping offsets or the same URI.
    pub(crate) fn find_overlap(&self) -> Option<(&SnapshotDataFile, &SnapshotDataFile)> {
        let pair = self.files.windows(2).find(|pair| pair[0].end > pair[1].start || pair[0].start >= pair[0].end);
        if let Some([one, two]) = pair {
            return Some((one, two));
        }
        let mut names = HashSet::with_capacity(self.files.len());
        let duplicate = self.files.iter().find(|file| !names.insert(&*file.uri))?;
        Some((duplicate, duplicate))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn index(ranges: &[(i64, i64)]) -> SnapshotFileIndex {
        let live = |&(start, end): &(i64, i64)| SnapshotDataFile {
            uri: format!("file:///{start}").into(),
            start,
            end,
            rows: end.abs_diff(start),
            size_bytes: 1,
            ts_us: (0, 0),
            split_offsets: Box::new([]),
        };
        SnapshotFileIndex { files: ranges.iter().map(live).collect(), manifests: Vec::new() }
    }

    fn file(start: i64, end: i64, rows: u64) -> DataFile {
        let mut file = index(&[(start, end)]).files.remove(0).to_data_file();
        (file.uri, file.rows) = ("file:///new".to_owned(), rows);
        file
    }

    #[test]
    fn sparse_file_does_not_cover_a_file_within_its_range() {
        let mut index = index(&[(1, 1000)]);
        // Simulates another writer that compacted its rows with rows at much higher offsets.
        index.files[0].rows = 110;
        assert!(matches!(index.check_append(&file(101, 121, 20)), AppendOffsetOverlap::Conflict(_)));
        let same = DataFile { uri: index.files[0].uri.to_string(), ..file(1, 1000, 110) };
        assert_eq!(index.check_append(&same), AppendOffsetOverlap::Covered);
        // A file with the same number of offset gaps counts as covered.
        assert_eq!(index.check_append(&file(1, 1000, 110)), AppendOffsetOverlap::Covered);
        assert!(matches!(index.check_append(&file(1, 1000, 111)), AppendOffsetOverlap::Conflict(_)));
    }

    #[test]
    fn appended_files_must_follow_or_be_covered() {
        let index = index(&[(1, 10), (10, 20), (30, 40)]);
        let fit = |start: i64, end: i64| index.check_append(&file(start, end, end.abs_diff(start)));
        for (start, end, fits) in
            [(40, 50, true), (45, 50, true), (1, 10, true), (5, 15, true), (1, 20, true), (30, 31, true)]
        {
            assert!(!matches!(fit(start, end), AppendOffsetOverlap::Conflict(_)), "{start} {end} {fits}");
        }
        assert_eq!(fit(40, 41), AppendOffsetOverlap::After);
        assert_eq!(fit(3, 4), AppendOffsetOverlap::Covered);
        for (start, end) in [(0, 1), (0, 5), (15, 25), (20, 30), (22, 23), (15, 35), (35, 45)] {
            assert!(matches!(fit(start, end), AppendOffsetOverlap::Conflict(_)), "{start} {end}");
        }
        assert_eq!(super::SnapshotFileIndex::default().check_append(&file(7, 9, 2)), AppendOffsetOverlap::After);
    }

    #[test]
    fn rows_with_other_timestamps_do_not_cover_a_file() {
        let mut index = index(&[(1, 10), (10, 20)]);
        (index.files[0].ts_us, index.files[1].ts_us) = ((100, 200), (200, 300));
        for (ts_us, covered) in [((100, 300), true), ((150, 250), true), ((150, 301), false), ((99, 200), false)] {
            let fit = index.check_append(&DataFile { ts_us, ..file(1, 20, 19) });
            assert_eq!(fit == AppendOffsetOverlap::Covered, covered, "{ts_us:?} {fit:?}");
        }
    }

    #[test]
    fn files_are_found_by_range() {
        let index = index(&[(1, 10), (10, 20), (30, 40)]);
        assert_eq!(index.overlapping(&(10..20)), 1..2);
        assert_eq!(index.overlapping(&(9..31)), 0..3);
        assert_eq!(index.overlapping(&(20..30)), 2..2);
        assert_eq!(index.extent(), Some((1, 40)));
        assert!(index.find_overlap().is_none());
        let mut broken = index;
        broken.files[1].start = 9;
        assert!(broken.find_overlap().is_some());
    }
}

//! The live files of one snapshot, in short.

use std::collections::HashSet;
use std::ops::Range;

use iceberg::spec::ManifestFile;

use crate::data_file::DataFile;

/// One live file, without what is known of its columns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Live {
    pub uri: Box<str>,
    pub start: i64,
    pub end: i64,
    pub rows: u64,
    pub size_bytes: u64,
    pub ts_us: (i64, i64),
    pub split_offsets: Box<[i64]>,
}

impl Live {
    pub(super) fn of(file: &DataFile) -> Self {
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

    pub(super) fn data_file(&self) -> DataFile {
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

/// The live files of a snapshot by offset, and the manifests they are in.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Index {
    /// Disjoint and increasing.
    pub files: Vec<Live>,
    /// As the manifest list has them.
    pub manifests: Vec<ManifestFile>,
}

/// How a file stands to those that are there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fit {
    /// After all of them.
    After,
    /// All its rows are in files that are there.
    Covered,
    /// Some are and some are not, none is and there are later ones, or nobody can tell.
    Misfit(&'static str),
}

impl Index {
    pub(super) fn extent(&self) -> Option<(i64, i64)> {
        Some((self.files.first()?.start, self.files.last()?.end))
    }

    pub(super) fn rows(&self) -> u64 {
        self.files.iter().map(|file| file.rows).sum()
    }

    pub(super) fn size_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.size_bytes).sum()
    }

    /// The files that have offsets in `range`, as positions.
    pub(super) fn touching(&self, range: &Range<i64>) -> Range<usize> {
        let first = self.files.partition_point(|file| file.end <= range.start);
        let last = self.files.partition_point(|file| file.start < range.end);
        first..last.max(first)
    }

    pub(super) fn fit(&self, file: &DataFile) -> Fit {
        let (start, end) = (file.start, file.end);
        if self.extent().is_none_or(|(_, last)| start >= last) {
            return Fit::After;
        }
        let touched = &self.files[self.touching(&(start..end))];
        let (Some(first), Some(last)) = (touched.first(), touched.last()) else {
            return Fit::Misfit("it is before files that are there, and its offsets are in none of them");
        };
        if touched.iter().any(|there| *there.uri == file.uri) {
            return Fit::Covered;
        }
        let gapless = touched.windows(2).all(|pair| pair[0].end == pair[1].start);
        if first.start > start || end > last.end || !gapless {
            return Fit::Misfit("some of its offsets are there already and some are not");
        }
        let stamps = (first.ts_us.0, touched.iter().map(|there| there.ts_us.1).max().unwrap_or(i64::MAX));
        if file.ts_us.0 < stamps.0 || file.ts_us.1 > stamps.1 {
            return Fit::Misfit(
                "its offsets are there with rows of another time: the data root was put back from an older copy, and has given \
                 them out again",
            );
        }
        // Offsets without a row are left out for ever if this file has none there either. Any others may be those of its rows.
        let without_row = |start: i64, end: i64, rows| end.abs_diff(start).saturating_sub(rows);
        let there = without_row(first.start, last.end, touched.iter().map(|there| there.rows).sum());
        if there > without_row(start, end, file.rows) {
            return Fit::Misfit("the files with its offsets lack rows, and nobody can tell that they are not its own");
        }
        Fit::Covered
    }

    /// Puts `files` in the place of those in `range`.
    pub(super) fn splice(&mut self, range: &Range<i64>, files: impl IntoIterator<Item = Live>) {
        let place = self.touching(range);
        self.files.splice(place, files);
    }

    /// The first pair of files that share offsets or have the same name.
    pub(super) fn overlap(&self) -> Option<(&Live, &Live)> {
        let pair = self.files.windows(2).find(|pair| pair[0].end > pair[1].start || pair[0].start >= pair[0].end);
        if let Some([one, two]) = pair {
            return Some((one, two));
        }
        let mut names = HashSet::with_capacity(self.files.len());
        let twice = self.files.iter().find(|file| !names.insert(&*file.uri))?;
        Some((twice, twice))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn index(ranges: &[(i64, i64)]) -> Index {
        let live = |&(start, end): &(i64, i64)| Live {
            uri: format!("file:///{start}").into(),
            start,
            end,
            rows: end.abs_diff(start),
            size_bytes: 1,
            ts_us: (0, 0),
            split_offsets: Box::new([]),
        };
        Index { files: ranges.iter().map(live).collect(), manifests: Vec::new() }
    }

    fn file(start: i64, end: i64, rows: u64) -> DataFile {
        let mut file = index(&[(start, end)]).files.remove(0).data_file();
        (file.uri, file.rows) = ("file:///new".to_owned(), rows);
        file
    }

    #[test]
    fn a_file_is_not_covered_by_one_that_only_spans_it() {
        let mut index = index(&[(1, 1000)]);
        // Another writer has merged what it had with rows far above.
        index.files[0].rows = 110;
        assert!(matches!(index.fit(&file(101, 121, 20)), Fit::Misfit(_)));
        let same = DataFile { uri: index.files[0].uri.to_string(), ..file(1, 1000, 110) };
        assert_eq!(index.fit(&same), Fit::Covered);
        // It lacks what this one lacks, too.
        assert_eq!(index.fit(&file(1, 1000, 110)), Fit::Covered);
        assert!(matches!(index.fit(&file(1, 1000, 111)), Fit::Misfit(_)));
    }

    #[test]
    fn files_fit_after_or_are_covered() {
        let index = index(&[(1, 10), (10, 20), (30, 40)]);
        let fit = |start: i64, end: i64| index.fit(&file(start, end, end.abs_diff(start)));
        for (start, end, fits) in
            [(40, 50, true), (45, 50, true), (1, 10, true), (5, 15, true), (1, 20, true), (30, 31, true)]
        {
            assert!(!matches!(fit(start, end), Fit::Misfit(_)), "{start} {end} {fits}");
        }
        assert_eq!(fit(40, 41), Fit::After);
        assert_eq!(fit(3, 4), Fit::Covered);
        for (start, end) in [(0, 1), (0, 5), (15, 25), (20, 30), (22, 23), (15, 35), (35, 45)] {
            assert!(matches!(fit(start, end), Fit::Misfit(_)), "{start} {end}");
        }
        assert_eq!(super::Index::default().fit(&file(7, 9, 2)), Fit::After);
    }

    #[test]
    fn rows_of_another_time_do_not_cover_a_file() {
        let mut index = index(&[(1, 10), (10, 20)]);
        (index.files[0].ts_us, index.files[1].ts_us) = ((100, 200), (200, 300));
        for (ts_us, covered) in [((100, 300), true), ((150, 250), true), ((150, 301), false), ((99, 200), false)] {
            let fit = index.fit(&DataFile { ts_us, ..file(1, 20, 19) });
            assert_eq!(fit == Fit::Covered, covered, "{ts_us:?} {fit:?}");
        }
    }

    #[test]
    fn files_are_found_by_range() {
        let index = index(&[(1, 10), (10, 20), (30, 40)]);
        assert_eq!(index.touching(&(10..20)), 1..2);
        assert_eq!(index.touching(&(9..31)), 0..3);
        assert_eq!(index.touching(&(20..30)), 2..2);
        assert_eq!(index.extent(), Some((1, 40)));
        assert!(index.overlap().is_none());
        let mut broken = index;
        broken.files[1].start = 9;
        assert!(broken.overlap().is_some());
    }
}

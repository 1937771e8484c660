//! Finds the parts of a Parquet file that a read by event time needs, from the cached bounds of its row groups.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

use streamcast_proto::EventTimeWindow;
use streamcast_table::{ParquetCodecError, RowGroupTimeBounds};

/// Number of row groups beyond which the cache starts over. Each takes about 100 bytes.
const MAX_CACHED_GROUPS: usize = 200_000;

/// Journal id of a stream, URI of one of its files, and name of the event-time column.
type FileColumn = (u32, String, String);

#[derive(Default)]
struct CachedBounds {
    by_file: HashMap<FileColumn, Arc<[RowGroupTimeBounds]>>,
    groups: usize,
}

/// The event-time bounds of the files that reads have visited. Files are immutable, so no entry becomes wrong.
#[derive(Default)]
pub(super) struct TimeBoundsCache(Mutex<CachedBounds>);

impl TimeBoundsCache {
    /// Returns the first run of the file's offsets from `from` on that may have rows in `window`, if there is one.
    /// `read` provides the file's bounds unless they are cached.
    pub(super) fn next_run(
        &self,
        stream: u32,
        uri: &str,
        window: &EventTimeWindow,
        from: i64,
        read: impl FnOnce() -> Result<Vec<RowGroupTimeBounds>, ParquetCodecError>,
    ) -> Result<Option<Range<i64>>, ParquetCodecError> {
        let lock = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (stream, uri.to_owned(), window.column.name().to_owned());
        let cached = lock().by_file.get(&key).cloned();
        if let Some(groups) = cached {
            return Ok(first_run(&groups, window, from));
        }
        let groups: Arc<[_]> = read()?.into();
        let run = first_run(&groups, window, from);
        let mut cache = lock();
        if cache.groups >= MAX_CACHED_GROUPS {
            *cache = CachedBounds::default();
        }
        // The key takes about as much memory as two groups.
        cache.groups += groups.len() + 2;
        cache.by_file.insert(key, groups);
        Ok(run)
    }
}

fn first_run(groups: &[RowGroupTimeBounds], window: &EventTimeWindow, from: i64) -> Option<Range<i64>> {
    let is_needed = |group: &&RowGroupTimeBounds| {
        group.offsets.end > from && group.times_ns.as_ref().is_some_and(|times_ns| window.overlaps(times_ns))
    };
    let mut needed = groups.iter().filter(is_needed).map(|group| &group.offsets);
    let mut run = needed.next()?.clone();
    for offsets in needed {
        if offsets.start > run.end {
            break;
        }
        run.end = run.end.max(offsets.end);
    }
    Some(run.start.max(from)..run.end)
}

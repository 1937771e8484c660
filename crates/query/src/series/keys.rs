//! Numbers the keys of an operator's rows.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, MAX_INLINE_VIEW_LEN, StringViewArray, UInt32Array};
use arrow::compute::take;
use arrow::datatypes::{Field, Fields, Schema};
use datafusion::error::Result;
use datafusion::physical_plan::aggregates::group_values::{GroupValues, new_group_values};
use datafusion::physical_plan::aggregates::order::GroupClustering;

/// The base-2 logarithm of the number of entries in the cache of short strings.
const CACHE_BITS: u32 = 14;

/// Smaller batches, such as those of a quiet view, do not pay for the cache.
const MIN_CACHED_ROWS: usize = 256;

/// No string has this view.
const VACANT: u128 = u128::MAX;

/// Gives each distinct key a number, counting from 0. Without key columns, all rows have the key 0.
#[derive(Default)]
pub(crate) struct KeyIds {
    values: Option<Box<dyn GroupValues>>,
    /// A direct-mapped cache. A view contains a string of up to 12 bytes, as most symbols are, and so identifies it.
    short_strings: Vec<(u128, usize)>,
}

impl KeyIds {
    pub(crate) fn intern(&mut self, columns: &[ArrayRef], rows: usize) -> Result<Vec<usize>> {
        match columns {
            [] => Ok(vec![0; rows]),
            [column]
                if rows >= MIN_CACHED_ROWS
                    && self.count() < 1 << (CACHE_BITS - 2)
                    && let Some(strings) = column.as_string_view_opt().filter(|strings| strings.null_count() == 0) =>
            {
                self.intern_strings(strings)
            }
            _ => self.intern_any(columns),
        }
    }

    fn intern_strings(&mut self, strings: &StringViewArray) -> Result<Vec<usize>> {
        self.short_strings.resize(1 << CACHE_BITS, (VACANT, 0));
        let views = strings.views();
        let mut ids = vec![0; views.len()];
        let mut missed = Vec::new();
        for (row, (id, view)) in ids.iter_mut().zip(views).enumerate() {
            match self.short_strings[cache_index(*view)] {
                (known, known_id) if known == *view => *id = known_id,
                _ => missed.push(row as u32),
            }
        }
        let missed = UInt32Array::from(missed);
        for (row, id) in missed.values().iter().zip(self.intern_any(&[take(strings, &missed, None)?])?) {
            let view = views[*row as usize];
            ids[*row as usize] = id;
            if view as u32 <= MAX_INLINE_VIEW_LEN {
                self.short_strings[cache_index(view)] = (view, id);
            }
        }
        Ok(ids)
    }

    fn intern_any(&mut self, columns: &[ArrayRef]) -> Result<Vec<usize>> {
        let values = match &mut self.values {
            Some(values) => values,
            None => {
                let fields = columns.iter().map(|column| Field::new("", column.data_type().clone(), true));
                let schema = Arc::new(Schema::new(fields.collect::<Fields>()));
                self.values.insert(new_group_values(schema, &GroupClustering::None)?)
            }
        };
        let mut ids = Vec::with_capacity(columns[0].len());
        values.intern(columns, &mut ids)?;
        Ok(ids)
    }

    /// An upper bound of the numbers so far.
    pub(crate) fn count(&self) -> usize {
        self.values.as_ref().map_or(1, |values| values.len())
    }

    /// Omits the cache, whose size is fixed.
    pub(crate) fn size_bytes(&self) -> usize {
        self.values.as_ref().map_or(0, |values| values.size())
    }
}

/// Fibonacci hashing of both halves.
fn cache_index(view: u128) -> usize {
    let folded = (view as u64).rotate_right(32) ^ ((view >> u64::BITS) as u64).rotate_left(29);
    (folded.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> (u64::BITS - CACHE_BITS)) as usize
}

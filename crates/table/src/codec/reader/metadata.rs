//! Reads a Parquet file's metadata for query engines and for compaction planning.

use parquet::file::metadata::ParquetMetaData;
use streamcast_columnar::{TableLayout, catch_decode_panic};

use super::plan;
use super::source::ParquetSource;
use crate::TableFileNames as _;
use crate::codec::error::ParquetCodecError;
use crate::codec::integrity::{footer, page_index};

/// Reads a file's footer and page index in three ranged reads, and verifies their checksums. The result has the
/// table's field names; see [`TableFileNames::with_table_names`](crate::TableFileNames::with_table_names).
///
/// # Errors
/// [`ParquetCodecError::Unreadable`] if the footer or the page index is corrupt or cannot be fetched.
pub fn read_parquet_metadata(
    source: &ParquetSource,
    layout: &TableLayout,
) -> Result<ParquetMetaData, ParquetCodecError> {
    catch_decode_panic(|| {
        let metadata = page_index::load(source, footer::decode(source)?)?;
        layout.with_table_names(metadata).map_err(|error| error.to_string())
    })
    .map_err(|reason| ParquetCodecError::file(source.name(), reason))
}

/// Estimates from a file's footer how many bytes its rows take as Arrow arrays. Errs on the high side.
///
/// # Errors
/// [`ParquetCodecError::Unreadable`] if the footer is corrupt or cannot be fetched.
pub fn read_arrow_bytes(source: &ParquetSource) -> Result<u64, ParquetCodecError> {
    catch_decode_panic(|| {
        footer::decode(source)
            .map(|footer| footer.row_groups().iter().map(plan::arrow_bytes).fold(0, u64::saturating_add))
    })
    .map_err(|reason| ParquetCodecError::file(source.name(), reason))
}

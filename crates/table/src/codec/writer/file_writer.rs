//! Writes one Parquet file under a temporary name, one row group at a time.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arrow::array::{AsArray as _, RecordBatch};
use arrow::compute::concat_batches;
use arrow::datatypes::{DataType, FieldRef, Int64Type, Schema};
use parquet::arrow::ArrowWriter;
use parquet::arrow::arrow_writer::{
    ArrowColumnWriter, ArrowLeafColumn, ArrowRowGroupWriterFactory, ArrowWriterOptions, compute_leaves,
};
use parquet::errors::ParquetError;
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::types::Type;
use streamcast_columnar::TableLayout;
use streamcast_sys::{IncrementalWritebackWriter, chown_to_parent_owner, create_dir_durable_below, throttle};

use super::staged_file::{StagedParquetFile, remove_temp_file};
use super::{encodings, renumber};
use crate::TableFileNames as _;
use crate::codec::error::ParquetCodecError;
use crate::codec::integrity::checksum::ChecksumWriter;
use crate::codec::integrity::{footer, page_index};
use crate::codec::stats::file_stats;
use crate::codec::{bands, sort};

/// Options for writing a log's Parquet files.
#[derive(Debug, Clone)]
pub struct ParquetWriteOptions {
    /// Columns by which rows are sorted across the file, ascending with nulls last. Empty keeps offset order.
    pub sort_by: Vec<String>,
    /// Target size of a row group in uncompressed Arrow bytes.
    pub row_group_bytes: u64,
    /// Target size of a file with `sort_by` in uncompressed Arrow bytes, which callers must observe. The rows are sorted
    /// in memory; a file of more than twice this size consists of several sorted runs.
    pub sorted_file_bytes: u64,
    /// Number of threads that encode the columns of a large batch, including the calling thread.
    pub threads: usize,
    /// An ancestor of the output directory that must already exist. It is never created, because its absence means an
    /// unmounted volume.
    pub required_directory: Option<PathBuf>,
}

/// Default size of an unsorted row group, which is written and read incrementally.
const ROW_GROUP_BYTES: u64 = 64 << 20;

/// Default size limit of a row group in a sorted file.
const SORTED_ROW_GROUP_BYTES: u64 = 8 << 20;

/// Default target size of a sorted file. It bounds the memory for sorting, and the number of passes that read the file
/// in offset order.
const SORTED_FILE_BYTES: u64 = 64 << 20;

/// A sorted file is split into this many row groups, so that readers without page index support can skip most of it.
const SORTED_ROW_GROUPS: usize = 16;

/// Rows per row group below which a small sorted file gets fewer than [`SORTED_ROW_GROUPS`].
const MIN_SORTED_GROUP_ROWS: usize = 8192;

impl ParquetWriteOptions {
    /// Returns the default options for rows sorted by `sort_by`.
    #[must_use]
    pub fn new(sort_by: &[String]) -> Self {
        let row_group_bytes = if sort_by.is_empty() { ROW_GROUP_BYTES } else { SORTED_ROW_GROUP_BYTES };
        Self {
            sort_by: sort_by.to_vec(),
            row_group_bytes,
            sorted_file_bytes: SORTED_FILE_BYTES,
            threads: 1,
            required_directory: None,
        }
    }

    /// Caps the size of row groups and of sorted files at `max_row_group_bytes`.
    #[must_use]
    pub fn with_max_row_group_bytes(self, max_row_group_bytes: u64) -> Self {
        Self {
            row_group_bytes: self.row_group_bytes.min(max_row_group_bytes),
            sorted_file_bytes: self.sorted_file_bytes.min(max_row_group_bytes),
            ..self
        }
    }
}

/// Naming scheme of a log's Parquet files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileNameFormat {
    /// `<start>-<end>-<8 hex>.parquet`, with an exclusive end offset. Used by seals.
    StartAndEnd,
    /// `<start>-<8 hex>.parquet`. Used by compaction and bulk loads, which may choose names before the end is known.
    StartOnly,
}

impl FileNameFormat {
    /// Generates a unique name for a file with the offsets `[start, end)`.
    #[must_use]
    pub fn new_name(self, start: i64, end: i64) -> String {
        let suffix = random_suffix();
        match self {
            Self::StartAndEnd => format!("{start}-{end}-{suffix}.parquet"),
            Self::StartOnly => format!("{start}-{suffix}.parquet"),
        }
    }

    /// Parses the first offset from a file name in either format.
    #[must_use]
    pub fn first_offset(path: &Path) -> Option<i64> {
        path.file_name()?.to_str()?.split_once('-')?.0.parse().ok()
    }

    /// Parses the offset range from a [`FileNameFormat::StartAndEnd`] file name.
    #[must_use]
    pub fn sealed_offsets(path: &Path) -> Option<std::ops::Range<i64>> {
        let (start, rest) = path.file_name()?.to_str()?.strip_suffix(".parquet")?.split_once('-')?;
        let (end, suffix) = rest.split_once('-')?;
        let is_suffix = suffix.len() == 8 && suffix.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_suffix.then_some(start.parse().ok()?..end.parse().ok()?)
    }
}

/// Returns eight random hex digits.
fn random_suffix() -> String {
    let mut suffix = uuid::Uuid::new_v4().simple().to_string();
    suffix.truncate(8);
    suffix
}

/// File name suffix of Parquet files that are still being written. Such files can be deleted after a crash.
pub const TEMP_FILE_SUFFIX: &str = ".parquet.tmp";

/// Minimum rows in a batch for multi-threaded encoding.
const PARALLEL_ROWS: usize = 8192;

/// Approximate fixed memory overhead of an Arrow array. The Parquet writer concatenates buffered batches that hold less
/// data per column than this, to save memory.
const ARRAY_OVERHEAD_BYTES: u64 = 512;

/// Length of the `PAR1` magic at the start of a Parquet file.
const MAGIC_BYTES: u64 = 4;

/// Writes record batches to a temporary Parquet file, which is deleted if the writer is dropped unfinished.
pub(crate) struct ParquetFileWriter {
    layout: TableLayout,
    sort_indices: Vec<usize>,
    row_group_bytes: u64,
    sorted_file_bytes: u64,
    threads: usize,
    directory: PathBuf,
    temp_path: PathBuf,
    file: File,
    /// The Parquet encoder. It is created with the first batch of rows, which determines the column encodings.
    encoder: Option<ParquetFileEncoder>,
    group: Option<InProgressRowGroup>,
    offsets: Option<(i64, i64)>,
    ts_us: Option<(i64, i64)>,
}

/// The underlying Parquet writer, and the subsets of the file's columns that are encoded one after another.
struct ParquetFileEncoder {
    writer: SerializedFileWriter<ChecksumWriter<IncrementalWritebackWriter<File>>>,
    bands: Vec<ColumnSubsetEncoder>,
}

/// Encodes one subset of a wide Parquet file's columns. Subsets are encoded one after another, so that not all column
/// encoders are in memory at once.
struct ColumnSubsetEncoder {
    indices: Vec<usize>,
    factory: ArrowRowGroupWriterFactory,
}

impl ColumnSubsetEncoder {
    /// Creates a Parquet encoder for only the columns at `indices`. The parquet crate only creates encoders for all
    /// columns of a file, so they are taken from a dummy file with just those columns.
    fn new<W: std::io::Write + Send>(
        writer: &SerializedFileWriter<W>,
        schema: &Schema,
        indices: Vec<usize>,
    ) -> Result<Self, ParquetError> {
        let root = writer.schema_descr().root_schema();
        let fields = indices.iter().map(|index| root.get_fields()[*index].clone()).collect();
        let root = Type::group_type_builder(root.name()).with_fields(fields).build()?;
        let narrow = SerializedFileWriter::new(std::io::sink(), Arc::new(root), writer.properties().clone())?;
        Ok(Self {
            factory: ArrowRowGroupWriterFactory::try_new(&narrow, Arc::new(schema.project(&indices)?))?,
            indices,
        })
    }
}

/// The row group currently being written, or all row groups of a sorted run.
#[derive(Default)]
struct InProgressRowGroup {
    bytes: u64,
    /// Column encoders of the open row group, used when rows need no sorting and the file is narrow enough to encode
    /// all columns at once.
    columns: Option<Vec<ArrowColumnWriter>>,
    /// Record batches held in memory until the Parquet row group is complete, because they must be sorted or have too
    /// many columns to encode at once.
    buffered: Vec<RecordBatch>,
    /// Memory size of the last buffered record batch, which decides whether the next batch is concatenated to it.
    last_bytes: u64,
}

impl InProgressRowGroup {
    /// Buffers a batch whose Arrow size is `bytes`, concatenating tiny batches.
    fn buffer(&mut self, batch: RecordBatch, bytes: u64) -> Result<(), ParquetError> {
        match self.buffered.last_mut() {
            Some(last) if self.last_bytes < ARRAY_OVERHEAD_BYTES * batch.num_columns() as u64 => {
                *last = concat_batches(batch.schema_ref(), [&*last, &batch])?;
                self.last_bytes += bytes;
            }
            _ => {
                self.buffered.push(batch);
                self.last_bytes = bytes;
            }
        }
        Ok(())
    }
}

impl ParquetFileWriter {
    /// Creates a temporary file in `directory`, creating the directory if needed.
    pub(crate) fn create(
        layout: &TableLayout,
        directory: &Path,
        options: &ParquetWriteOptions,
    ) -> Result<Self, ParquetCodecError> {
        let sort_indices = layout.sort_indices(&options.sort_by)?;
        create_dir_durable_below(options.required_directory.as_deref(), directory)
            .map_err(ParquetCodecError::io("create directory", directory))?;
        let temp_path = directory.join(format!(".{}{TEMP_FILE_SUFFIX}", random_suffix()));
        let file = File::create_new(&temp_path).map_err(ParquetCodecError::io("create", &temp_path))?;
        chown_to_parent_owner(&temp_path);
        Ok(Self {
            layout: layout.clone(),
            sort_indices,
            row_group_bytes: options.row_group_bytes.max(1),
            sorted_file_bytes: options.sorted_file_bytes.max(1),
            threads: options.threads.max(1),
            directory: directory.to_owned(),
            temp_path,
            file,
            encoder: None,
            group: None,
            offsets: None,
            ts_us: None,
        })
    }

    /// Returns the size in bytes of the Parquet file so far, excluding the unfinished row group.
    pub(crate) fn written_bytes(&self) -> u64 {
        self.encoder.as_ref().map_or(MAGIC_BYTES, |encoder| encoder.writer.bytes_written() as u64)
    }

    /// Whether the file has reached `target_bytes` on disk, or a sorted file its size limit. Rows that wait to be sorted
    /// count with their Arrow size.
    pub(crate) fn is_full(&self, target_bytes: u64) -> bool {
        let unsorted_bytes = self.group.as_ref().map_or(0, |group| group.bytes);
        match self.sort_indices.is_empty() {
            true => self.written_bytes() >= target_bytes,
            false => self.written_bytes() > MAGIC_BYTES || unsorted_bytes >= self.sorted_file_bytes.min(target_bytes),
        }
    }

    /// Returns the file's Parquet schema and writer properties.
    fn writer_options(&self, first: &RecordBatch) -> Result<ArrowWriterOptions, ParquetError> {
        let leaves = |index: &usize| self.layout.arrow().fields()[..*index].iter().map(leaf_count).sum();
        let sorted_by: Vec<usize> = self.sort_indices.iter().map(leaves).collect();
        let Some(escaped) = self.layout.escaped_parquet_schema()? else {
            return Ok(ArrowWriterOptions::new().with_properties(encodings::properties(first, &sorted_by)));
        };
        let names = escaped.root_schema().get_fields().iter().map(|field| field.name());
        let first = RecordBatch::try_from_iter(names.zip(first.columns().iter().cloned()))?;
        Ok(ArrowWriterOptions::new()
            .with_properties(encodings::properties(&first, &sorted_by))
            .with_parquet_schema(escaped)
            .with_skip_arrow_metadata(true))
    }

    /// Creates the Parquet encoder, choosing column encodings from the first batch.
    fn start(&self, first: &RecordBatch) -> Result<ParquetFileEncoder, ParquetCodecError> {
        let file = self.file.try_clone().map_err(ParquetCodecError::io("open", &self.temp_path))?;
        let options = self.writer_options(first).map_err(ParquetCodecError::write(&self.temp_path))?;
        let encoder = ArrowWriter::try_new_with_options(
            ChecksumWriter::new(IncrementalWritebackWriter::new(file)),
            self.layout.arrow().clone(),
            options,
        )
        .and_then(ArrowWriter::into_serialized_writer);
        let (writer, _) = encoder.map_err(ParquetCodecError::write(&self.temp_path))?;
        let bands = bands::column_bands(writer.schema_descr()).into_iter();
        let bands: Result<_, _> =
            bands.map(|indices| ColumnSubsetEncoder::new(&writer, self.layout.arrow(), indices.collect())).collect();
        Ok(ParquetFileEncoder { writer, bands: bands.map_err(ParquetCodecError::write(&self.temp_path))? })
    }

    /// Appends a batch in offset order whose Arrow size is `bytes`. Ends the row group or sorted run once it is full.
    pub(crate) fn write(&mut self, batch: RecordBatch, bytes: u64) -> Result<(), ParquetCodecError> {
        if batch.num_rows() == 0 {
            return Ok(());
        }
        self.track_ranges(&batch)?;
        let encoder = match self.encoder.take() {
            Some(encoder) => encoder,
            None => self.start(&batch)?,
        };
        let ParquetFileEncoder { writer, bands } = self.encoder.insert(encoder);
        let group = self.group.get_or_insert_default();
        if let ([band], [], None) = (&bands[..], &self.sort_indices[..], &group.columns) {
            let columns = band.factory.create_column_writers(writer.flushed_row_groups().len());
            group.columns = Some(columns.map_err(ParquetCodecError::write(&self.temp_path))?);
        }
        let result = match &mut group.columns {
            Some(columns) => encode(columns, &batch, self.threads),
            None => group.buffer(batch, bytes),
        };
        result.map_err(ParquetCodecError::write(&self.temp_path))?;
        group.bytes += bytes;
        let limit =
            if self.sort_indices.is_empty() { self.row_group_bytes } else { self.sorted_file_bytes.saturating_mul(2) };
        if group.bytes >= limit { self.end_group() } else { Ok(()) }
    }

    fn track_ranges(&mut self, batch: &RecordBatch) -> Result<(), ParquetCodecError> {
        let ints = |index: usize| batch.column(index).as_primitive_opt::<Int64Type>().map(|values| values.values());
        for offset in ints(0).into_iter().flatten().copied() {
            self.offsets = Some(match self.offsets {
                Some((_, previous)) if offset <= previous => {
                    return Err(ParquetCodecError::OffsetOutOfOrder { offset, previous });
                }
                Some((first, _)) => (first, offset),
                None => (offset, offset),
            });
        }
        for ts_us in ints(self.layout.timestamp_index()).into_iter().flatten().copied() {
            self.ts_us = Some(self.ts_us.map_or((ts_us, ts_us), |(a, b)| (a.min(ts_us), b.max(ts_us))));
        }
        Ok(())
    }

    /// Writes out the open row group or sorted run, if any.
    pub(crate) fn end_group(&mut self) -> Result<(), ParquetCodecError> {
        let Some(group) = self.group.take() else { return Ok(()) };
        let failed = ParquetCodecError::write(&self.temp_path);
        if self.sort_indices.is_empty() { self.write_group(group) } else { self.write_sorted(&group) }.map_err(failed)
    }

    fn write_sorted(&mut self, run: &InProgressRowGroup) -> Result<(), ParquetError> {
        let rows: usize = run.buffered.iter().map(RecordBatch::num_rows).sum();
        let groups = (rows / MIN_SORTED_GROUP_ROWS).clamp(1, SORTED_ROW_GROUPS);
        let groups = groups.max(run.bytes.div_ceil(self.row_group_bytes) as usize);
        sort::by_columns(&run.buffered, &self.sort_indices.clone(), rows.div_ceil(groups), |buffered| {
            self.write_group(InProgressRowGroup { buffered, ..InProgressRowGroup::default() })
        })
    }

    fn write_group(&mut self, mut group: InProgressRowGroup) -> Result<(), ParquetError> {
        let Some(ParquetFileEncoder { writer, bands }) = &mut self.encoder else { return Ok(()) };
        writer.flush()?;
        writer.inner_mut().begin_group();
        let number = writer.flushed_row_groups().len();
        let mut row_group = writer.next_row_group()?;
        for band in bands {
            let mut columns = group.columns.take().map_or_else(|| band.factory.create_column_writers(number), Ok)?;
            for batch in &group.buffered {
                encode(&mut columns, &batch.project(&band.indices)?, self.threads)?;
            }
            for column in columns {
                column.close()?.append_to_row_group(&mut row_group)?;
                throttle();
            }
        }
        row_group.close()?;
        writer.flush()?;
        writer.inner_mut().end_group();
        Ok(())
    }

    /// Copies the row groups of `source`, a finished file of this layout, with `shift` added to each offset and `ts_us`
    /// as each timestamp. The declared columns are not decoded.
    pub(crate) fn copy_renumbered(
        &mut self,
        source: &StagedParquetFile,
        shift: i64,
        ts_us: i64,
    ) -> Result<(), ParquetCodecError> {
        let file = File::open(source.temp_path()).map_err(ParquetCodecError::io("open", source.temp_path()))?;
        let ParquetFileEncoder { mut writer, bands } =
            self.start(&RecordBatch::new_empty(self.layout.arrow().clone()))?;
        let mut copy = || {
            let indices = vec![0, self.layout.timestamp_index()];
            let system = ColumnSubsetEncoder::new(&writer, self.layout.arrow(), indices)?;
            let schema = Arc::new(self.layout.arrow().project(&system.indices)?);
            let metadata = renumber::read_metadata(&file)?;
            for group in 0..metadata.metadata().num_row_groups() {
                let mut columns = system.factory.create_column_writers(group)?;
                for batch in renumber::system_columns(&file, &metadata, group, &schema, shift, ts_us)? {
                    encode(&mut columns, &batch?, 1)?;
                }
                writer.flush()?;
                writer.inner_mut().begin_group();
                renumber::write_group(writer.next_row_group()?, &file, metadata.metadata(), group, columns)?;
                writer.flush()?;
                writer.inner_mut().end_group();
            }
            Ok::<_, ParquetError>(())
        };
        copy().map_err(ParquetCodecError::write(&self.temp_path))?;
        self.encoder = Some(ParquetFileEncoder { writer, bands });
        self.offsets = Some((source.file().start + shift, source.file().end - 1 + shift));
        self.ts_us = Some((ts_us, ts_us));
        Ok(())
    }

    /// Writes the footer and checksums and syncs the file, which keeps its temporary name.
    pub(crate) fn finish(mut self) -> Result<StagedParquetFile, ParquetCodecError> {
        self.end_group()?;
        let (Some(offsets), Some(ts_us)) = (self.offsets, self.ts_us) else { return Err(ParquetCodecError::NoRows) };
        let Some(encoder) = &mut self.encoder else { return Err(ParquetCodecError::NoRows) };
        encoder.writer.append_key_value_metadata(encoder.writer.inner().footer_entry());
        encoder.writer.append_key_value_metadata(page_index::checksum_placeholder());
        encoder.writer.append_key_value_metadata(footer::checksum_placeholder());
        let metadata = encoder.writer.finish().and_then(|metadata| self.layout.with_table_names(metadata));
        let metadata = metadata.map_err(ParquetCodecError::write(&self.temp_path))?;
        page_index::write_checksum(&self.file, &metadata)
            .and_then(|()| footer::write_checksum(&self.file))
            .map_err(ParquetCodecError::io("write", &self.temp_path))?;
        self.file.sync_all().map_err(ParquetCodecError::io("sync", &self.temp_path))?;
        let size = self.file.metadata().map_err(ParquetCodecError::io("stat", &self.temp_path))?.len();
        let name = self.temp_path.display().to_string();
        let file = file_stats::data_file(&metadata, &self.layout, String::new(), size, offsets, ts_us)
            .map_err(|reason| ParquetCodecError::file(&name, reason))?;
        // Clear the temporary path, so that the returned `StagedParquetFile`, not the writer, deletes the file on drop.
        Ok(StagedParquetFile::new(self.directory.clone(), std::mem::take(&mut self.temp_path), file))
    }
}

impl Drop for ParquetFileWriter {
    fn drop(&mut self) {
        if !self.temp_path.as_os_str().is_empty() {
            remove_temp_file(&self.temp_path);
        }
    }
}

impl std::fmt::Debug for ParquetFileWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileWriter").field("temporary", &self.temp_path).finish_non_exhaustive()
    }
}

/// Rows of one column encoded between checks of the CPU throttle for background work (tens of microseconds of work).
const ENCODE_SLICE_ROWS: usize = 2048;

/// Encodes a batch with one writer per leaf column, on up to `threads` threads.
fn encode(writers: &mut [ArrowColumnWriter], batch: &RecordBatch, threads: usize) -> Result<(), ParquetError> {
    if threads < 2 || batch.num_rows() < PARALLEL_ROWS || writers.len() < 2 {
        return (0..batch.num_rows()).step_by(ENCODE_SLICE_ROWS).try_for_each(|start| {
            let slice = batch.slice(start, ENCODE_SLICE_ROWS.min(batch.num_rows() - start));
            writers.iter_mut().zip(&leaves(&slice)?).try_for_each(|(writer, leaf)| {
                throttle();
                writer.write(leaf)
            })
        });
    }
    let leaves = leaves(batch)?;
    // Threads pull columns from a shared queue, because encoding time varies widely between columns.
    let jobs = std::sync::Mutex::new(writers.iter_mut().zip(&leaves));
    let next = || jobs.lock().ok()?.next();
    let work = || {
        while let Some((writer, leaf)) = next() {
            writer.write(leaf)?;
        }
        Ok::<_, ParquetError>(())
    };
    std::thread::scope(|scope| {
        // If a thread cannot be spawned, the other threads encode its share.
        let start = |_| std::thread::Builder::new().spawn_scoped(scope, work).ok();
        let others: Vec<_> = (1..threads).map_while(start).collect();
        let own = work();
        others.into_iter().map(|thread| thread.join().unwrap_or_else(|_| Err(panicked()))).fold(own, Result::and)
    })
}

/// Flattens the columns of a batch into Parquet leaf columns.
fn leaves(batch: &RecordBatch) -> Result<Vec<ArrowLeafColumn>, ParquetError> {
    let mut leaves = Vec::with_capacity(batch.num_columns());
    for (field, column) in batch.schema_ref().fields().iter().zip(batch.columns()) {
        leaves.extend(compute_leaves(field, column)?);
    }
    Ok(leaves)
}

/// Returns the number of Parquet leaf columns of a field.
fn leaf_count(field: &FieldRef) -> usize {
    match field.data_type() {
        DataType::Struct(fields) => fields.iter().map(leaf_count).sum(),
        DataType::List(inner) | DataType::Map(inner, _) => leaf_count(inner),
        _ => 1,
    }
}

fn panicked() -> ParquetError {
    ParquetError::General("a column encoder thread panicked".to_owned())
}

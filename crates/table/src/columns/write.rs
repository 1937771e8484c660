//! Writing one Parquet file: under a temporary name, row group by row group, and then under its own.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arrow::array::{AsArray as _, RecordBatch};
use arrow::compute::concat_batches;
use arrow::datatypes::{Int64Type, Schema};
use parquet::arrow::ArrowWriter;
use parquet::arrow::arrow_writer::{
    ArrowColumnWriter, ArrowLeafColumn, ArrowRowGroupWriterFactory, ArrowWriterOptions, compute_leaves,
};
use parquet::errors::ParquetError;
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::types::Type;
use streamcast_sys::disk::{hand_over, make_directory_below};
use streamcast_sys::manner::give_way;
use streamcast_sys::writeback::Pieces;

use super::checksum::Summing;
use super::error::ColumnsError;
use super::layout::Layout;
use super::unnamed::{Unnamed, remove};
use super::{bands, encodings, facts, footer, sort};

/// How files are written.
#[derive(Debug, Clone)]
pub struct WriteOptions {
    /// The columns that rows are sorted by inside each row group, ascending, nulls last; empty for the order of offsets.
    pub sort_by: Vec<String>,
    /// A row group ends when its rows take this many bytes as Arrow.
    pub row_group_bytes: u64,
    /// Threads that encode the columns of a large batch, 1 for none but the caller's.
    pub threads: usize,
    /// A directory above that of the files which is never made: it is missing while its disk is not mounted.
    pub required: Option<PathBuf>,
}

/// The size of a row group in the order of offsets, which is written and read as a stream.
const ROW_GROUP_BYTES: u64 = 64 << 20;

/// The size of a sorted row group. Whoever reads it in the order of offsets holds all of it.
const SORTED_ROW_GROUP_BYTES: u64 = 8 << 20;

impl WriteOptions {
    /// The usual options for rows sorted by `sort_by`.
    #[must_use]
    pub fn new(sort_by: &[String]) -> Self {
        let row_group_bytes = if sort_by.is_empty() { ROW_GROUP_BYTES } else { SORTED_ROW_GROUP_BYTES };
        Self { sort_by: sort_by.to_vec(), row_group_bytes, threads: 1, required: None }
    }

    /// The same with row groups of so many bytes at most.
    #[must_use]
    pub fn within(self, max_row_group_bytes: u64) -> Self {
        Self { row_group_bytes: self.row_group_bytes.min(max_row_group_bytes), ..self }
    }
}

/// What a file's name says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileName {
    /// `<start>-<end>-<8 hex>.parquet`: from a seal; the end is exclusive.
    Extent,
    /// `<start>-<8 hex>.parquet`: from a merge or a bulk load, whose names are chosen before the end is known.
    Start,
}

impl FileName {
    /// A new name for a file of `[start, end)`.
    #[must_use]
    pub fn new_name(self, start: i64, end: i64) -> String {
        let token = token();
        match self {
            Self::Extent => format!("{start}-{end}-{token}.parquet"),
            Self::Start => format!("{start}-{token}.parquet"),
        }
    }

    /// The first offset of a file with either kind of name.
    #[must_use]
    pub fn first_offset(path: &Path) -> Option<i64> {
        path.file_name()?.to_str()?.split_once('-')?.0.parse().ok()
    }

    /// The offsets of a file whose name is a [`FileName::Extent`].
    #[must_use]
    pub fn sealed_offsets(path: &Path) -> Option<std::ops::Range<i64>> {
        let (start, rest) = path.file_name()?.to_str()?.strip_suffix(".parquet")?.split_once('-')?;
        let (end, token) = rest.split_once('-')?;
        let is_token = token.len() == 8 && token.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_token.then_some(start.parse().ok()?..end.parse().ok()?)
    }
}

/// Eight random hexadecimal digits.
fn token() -> String {
    let mut token = uuid::Uuid::new_v4().simple().to_string();
    token.truncate(8);
    token
}

/// The end of the names of files that are being written. What is left of one after a crash is of no use.
pub const UNFINISHED_SUFFIX: &str = ".parquet.tmp";

/// Batches from this many rows on are encoded by several threads, if there may be several.
const PARALLEL_ROWS: usize = 8192;

/// About what an array takes besides its values. Batches that are held are put together until their values are more.
const ARRAY_BYTES: u64 = 512;

/// What every Parquet file begins with.
const MAGIC_BYTES: u64 = 4;

/// A Parquet file in the making. Dropped unfinished, it is deleted.
pub(super) struct FileWriter {
    layout: Layout,
    sort_places: Vec<usize>,
    row_group_bytes: u64,
    threads: usize,
    directory: PathBuf,
    temporary: PathBuf,
    file: File,
    /// From the first rows on, which decide how columns are encoded.
    started: Option<Started>,
    group: Option<Group>,
    offsets: Option<(i64, i64)>,
    ts_us: Option<(i64, i64)>,
}

/// What writes the file.
struct Started {
    writer: SerializedFileWriter<Summing<Pieces<File>>>,
    bands: Vec<Band>,
}

/// Columns that are encoded together.
struct Band {
    places: Vec<usize>,
    factory: ArrowRowGroupWriterFactory,
}

impl Band {
    /// The columns at `places` of the file that `writer` writes. A factory makes writers for all columns of its file, so it is
    /// that of a file with no others, which goes nowhere.
    fn new<W: std::io::Write + Send>(
        writer: &SerializedFileWriter<W>,
        schema: &Schema,
        places: Vec<usize>,
    ) -> Result<Self, ParquetError> {
        let root = writer.schema_descr().root_schema();
        let fields = places.iter().map(|place| root.get_fields()[*place].clone()).collect();
        let root = Type::group_type_builder(root.name()).with_fields(fields).build()?;
        let narrow = SerializedFileWriter::new(std::io::sink(), Arc::new(root), writer.properties().clone())?;
        Ok(Self { factory: ArrowRowGroupWriterFactory::new(&narrow, Arc::new(schema.project(&places)?)), places })
    }
}

/// A row group in the making.
#[derive(Default)]
struct Group {
    bytes: u64,
    /// What encodes rows as they come, if they need no sorting and their columns are one band.
    columns: Option<Vec<ArrowColumnWriter>>,
    /// Otherwise the rows, until the group ends.
    held: Vec<RecordBatch>,
    /// What the last of these batches takes.
    last_bytes: u64,
}

impl Group {
    /// Keeps rows that take `bytes` as Arrow.
    fn hold(&mut self, batch: RecordBatch, bytes: u64) -> Result<(), ParquetError> {
        match self.held.last_mut() {
            Some(last) if self.last_bytes < ARRAY_BYTES * batch.num_columns() as u64 => {
                *last = concat_batches(batch.schema_ref(), [&*last, &batch])?;
                self.last_bytes += bytes;
            }
            _ => {
                self.held.push(batch);
                self.last_bytes = bytes;
            }
        }
        Ok(())
    }
}

impl FileWriter {
    /// Starts a file in `directory`, which is made if it is not there.
    pub fn create(layout: &Layout, directory: &Path, options: &WriteOptions) -> Result<Self, ColumnsError> {
        let sort_places = layout.sort_places(&options.sort_by)?;
        make_directory_below(options.required.as_deref(), directory)
            .map_err(ColumnsError::io("make the directory", directory))?;
        let temporary = directory.join(format!(".{}{UNFINISHED_SUFFIX}", token()));
        let file = File::create_new(&temporary).map_err(ColumnsError::io("create", &temporary))?;
        hand_over(&temporary);
        Ok(Self {
            layout: layout.clone(),
            sort_places,
            row_group_bytes: options.row_group_bytes.max(1),
            threads: options.threads.max(1),
            directory: directory.to_owned(),
            temporary,
            file,
            started: None,
            group: None,
            offsets: None,
            ts_us: None,
        })
    }

    /// Bytes of the file that are written; those of the open row group are not counted.
    pub fn written_bytes(&self) -> u64 {
        self.started.as_ref().map_or(MAGIC_BYTES, |started| started.writer.bytes_written() as u64)
    }

    /// Begins the file, whose first rows these are.
    fn start(&self, first: &RecordBatch) -> Result<Started, ColumnsError> {
        let file = self.file.try_clone().map_err(ColumnsError::io("open", &self.temporary))?;
        let options = ArrowWriterOptions::new().with_properties(encodings::properties(first));
        let started =
            ArrowWriter::try_new_with_options(Summing::new(Pieces::new(file)), self.layout.arrow().clone(), options)
                .and_then(ArrowWriter::into_serialized_writer);
        let (writer, _) = started.map_err(ColumnsError::write(&self.temporary))?;
        let bands = bands::of(writer.schema_descr()).into_iter();
        let bands: Result<_, _> =
            bands.map(|places| Band::new(&writer, self.layout.arrow(), places.collect())).collect();
        Ok(Started { writer, bands: bands.map_err(ColumnsError::write(&self.temporary))? })
    }

    /// Takes rows in the order of their offsets, which take `bytes` as Arrow. A row group ends behind the batch that
    /// fills it.
    pub fn write(&mut self, batch: RecordBatch, bytes: u64) -> Result<(), ColumnsError> {
        if batch.num_rows() == 0 {
            return Ok(());
        }
        self.note(&batch)?;
        let started = match self.started.take() {
            Some(started) => started,
            None => self.start(&batch)?,
        };
        let Started { writer, bands } = self.started.insert(started);
        let group = self.group.get_or_insert_default();
        if let ([band], [], None) = (&bands[..], &self.sort_places[..], &group.columns) {
            let columns = band.factory.create_column_writers(writer.flushed_row_groups().len());
            group.columns = Some(columns.map_err(ColumnsError::write(&self.temporary))?);
        }
        let taken = match &mut group.columns {
            Some(columns) => encode(columns, &batch, self.threads),
            None => group.hold(batch, bytes),
        };
        taken.map_err(ColumnsError::write(&self.temporary))?;
        group.bytes += bytes;
        if group.bytes >= self.row_group_bytes { self.end_group() } else { Ok(()) }
    }

    fn note(&mut self, batch: &RecordBatch) -> Result<(), ColumnsError> {
        let ints = |place: usize| batch.column(place).as_primitive_opt::<Int64Type>().map(|values| values.values());
        for offset in ints(0).into_iter().flatten().copied() {
            self.offsets = Some(match self.offsets {
                Some((_, after)) if offset <= after => return Err(ColumnsError::Order { offset, after }),
                Some((first, _)) => (first, offset),
                None => (offset, offset),
            });
        }
        for ts_us in ints(self.layout.stamp_place()).into_iter().flatten().copied() {
            self.ts_us = Some(self.ts_us.map_or((ts_us, ts_us), |(a, b)| (a.min(ts_us), b.max(ts_us))));
        }
        Ok(())
    }

    /// Ends the open row group, if there is one.
    pub fn end_group(&mut self) -> Result<(), ColumnsError> {
        let Some(group) = self.group.take() else { return Ok(()) };
        let failed = ColumnsError::write(&self.temporary);
        self.write_group(group).map_err(failed)
    }

    fn write_group(&mut self, mut group: Group) -> Result<(), ParquetError> {
        if !self.sort_places.is_empty() {
            group.held = vec![sort::by_columns(self.layout.arrow(), group.held, &self.sort_places)?];
        }
        let Some(Started { writer, bands }) = &mut self.started else { return Ok(()) };
        writer.flush()?;
        writer.inner_mut().begin_group();
        let number = writer.flushed_row_groups().len();
        let mut row_group = writer.next_row_group()?;
        for band in bands {
            let mut columns = group.columns.take().map_or_else(|| band.factory.create_column_writers(number), Ok)?;
            for batch in &group.held {
                encode(&mut columns, &batch.project(&band.places)?, self.threads)?;
            }
            for column in columns {
                column.close()?.append_to_row_group(&mut row_group)?;
                give_way();
            }
        }
        row_group.close()?;
        writer.flush()?;
        writer.inner_mut().end_group();
        Ok(())
    }

    /// Ends the file. It is complete and on disk, but it has no name yet.
    pub fn finish(mut self) -> Result<Unnamed, ColumnsError> {
        self.end_group()?;
        let (Some(offsets), Some(ts_us)) = (self.offsets, self.ts_us) else { return Err(ColumnsError::Empty) };
        let Some(started) = &mut self.started else { return Err(ColumnsError::Empty) };
        started.writer.append_key_value_metadata(started.writer.inner().key());
        started.writer.append_key_value_metadata(footer::blank_key());
        let metadata = started.writer.finish().map_err(ColumnsError::write(&self.temporary))?;
        footer::sum_up(&self.file).map_err(ColumnsError::io("write", &self.temporary))?;
        self.file.sync_all().map_err(ColumnsError::io("sync", &self.temporary))?;
        let size = self.file.metadata().map_err(ColumnsError::io("look at", &self.temporary))?.len();
        let name = self.temporary.display().to_string();
        let file = facts::data_file(&metadata, &self.layout, String::new(), size, offsets, ts_us)
            .map_err(|why| ColumnsError::file(&name, why))?;
        // From now on the file belongs to the value returned.
        Ok(Unnamed::new(self.directory.clone(), std::mem::take(&mut self.temporary), file))
    }
}

impl Drop for FileWriter {
    fn drop(&mut self) {
        if !self.temporary.as_os_str().is_empty() {
            remove(&self.temporary);
        }
    }
}

impl std::fmt::Debug for FileWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileWriter").field("temporary", &self.temporary).finish_non_exhaustive()
    }
}

/// Rows of a column that are encoded in one piece: some tens of microseconds.
const PIECE_ROWS: usize = 2048;

/// Encodes a batch, leaf by leaf.
fn encode(writers: &mut [ArrowColumnWriter], batch: &RecordBatch, threads: usize) -> Result<(), ParquetError> {
    if threads < 2 || batch.num_rows() < PARALLEL_ROWS || writers.len() < 2 {
        return (0..batch.num_rows()).step_by(PIECE_ROWS).try_for_each(|start| {
            let piece = batch.slice(start, PIECE_ROWS.min(batch.num_rows() - start));
            writers.iter_mut().zip(&leaves(&piece)?).try_for_each(|(writer, leaf)| {
                give_way();
                writer.write(leaf)
            })
        });
    }
    let leaves = leaves(batch)?;
    // Whoever is free takes the next column, for some take much longer than others.
    let jobs = std::sync::Mutex::new(writers.iter_mut().zip(&leaves));
    let next = || jobs.lock().ok()?.next();
    let work = || {
        while let Some((writer, leaf)) = next() {
            writer.write(leaf)?;
        }
        Ok::<_, ParquetError>(())
    };
    std::thread::scope(|scope| {
        // The columns of one that cannot start are left to the others.
        let start = |_| std::thread::Builder::new().spawn_scoped(scope, work).ok();
        let others: Vec<_> = (1..threads).map_while(start).collect();
        let own = work();
        others.into_iter().map(|thread| thread.join().unwrap_or_else(|_| Err(panicked()))).fold(own, Result::and)
    })
}

/// What the columns of a batch consist of.
fn leaves(batch: &RecordBatch) -> Result<Vec<ArrowLeafColumn>, ParquetError> {
    let mut leaves = Vec::with_capacity(batch.num_columns());
    for (field, column) in batch.schema_ref().fields().iter().zip(batch.columns()) {
        leaves.extend(compute_leaves(field, column)?);
    }
    Ok(leaves)
}

fn panicked() -> ParquetError {
    ParquetError::General("a thread that encoded a column panicked".to_owned())
}

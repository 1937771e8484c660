//! The `load` operation: checks and stages rows, and then commits them all.

use std::collections::{HashSet, VecDeque};

use streamcast_columnar::{BulkLoadRowBatch, ColumnarError, TableLayout};
use streamcast_journal::{
    JournalAccess, JournalRowReader, KeyHash, LoadCommit, LoadRecord, StoredValidator, UniqueKeyFilter,
};
use streamcast_lake::{LifecycleError, MetadataStore, StagedLoad};
use streamcast_sys::now_us;

use super::messages::{LoadArgs, LoadChunk, LoadError, LoadPlan, LoadedRows};
use crate::entries::write::ndjson::check_ndjson_rows;
use crate::operations::context::StreamOperations;
use crate::operations::error::not_found;
use crate::{DesiredStreamState, ServiceError};

/// Bytes of JSON that the validator checks at a time.
const VALIDATED_BYTES: usize = 1 << 20;

/// Maximum length of a load's id and of a digest, which the journal keeps.
const MAX_ID_BYTES: usize = 128;

/// A load between its beginning and its commit.
pub(crate) struct PendingLoad {
    args: LoadArgs,
    skipped: Vec<usize>,
    is_backfill: bool,
    staged: StagedLoad,
    validator: StoredValidator,
    unique: Option<UniqueKeyFilter>,
    /// Unique keys of the last rows.
    keys: VecDeque<KeyHash>,
    /// Half of a stream's limit, so that a large load does not displace the keys of live rows.
    max_keys: usize,
    dropped: u64,
}

impl PendingLoad {
    pub(super) fn layout(&self) -> &TableLayout {
        self.staged.layout()
    }

    /// Checks rows against the validator, drops their duplicates, and writes the others.
    pub(super) fn push(&mut self, mut chunk: LoadChunk) -> Result<(), ServiceError> {
        if chunk.input >= self.args.inputs.len() || self.skipped.binary_search(&chunk.input).is_ok() {
            return Err(LoadError::InvalidRequest(format!("input {} is not part of the load", chunk.input)).into());
        }
        if let Some(source) = &self.validator.source {
            self.validate(source, &chunk)?;
        }
        self.drop_duplicates(&mut chunk.rows)?;
        Ok(self.staged.push(&chunk.rows)?)
    }

    /// Completes the last file.
    pub(super) fn finish(&mut self) -> Result<(), ServiceError> {
        Ok(self.staged.finish()?)
    }

    fn validate(&self, source: &str, chunk: &LoadChunk) -> Result<(), ServiceError> {
        let check = |lines: &[u8], first_row: u64| {
            check_ndjson_rows(source, lines, self.layout().schema()).map_err(|error| {
                let failure = error.details.as_ref().map(|details| &details["failures"][0]);
                let failure = failure.and_then(|it| Some((it["index"].as_u64()?, it["reason"].as_str()?)));
                let (index, reason) = failure.unwrap_or((0, &error.message));
                let file = self.args.inputs[chunk.input].name.clone();
                LoadError::RowRejected { file, row: first_row.saturating_add(index + 1), reason: reason.to_owned() }
            })
        };
        let mut lines = Vec::new();
        let mut checked_rows = 0;
        let mut rows = 0;
        chunk.rows.for_each_json(self.layout(), |row| {
            lines.extend_from_slice(row);
            lines.push(b'\n');
            rows += 1;
            if lines.len() >= VALIDATED_BYTES || rows == chunk.rows.rows as u64 {
                check(&lines, chunk.first_row.saturating_add(checked_rows))?;
                lines.clear();
                checked_rows = rows;
            }
            Ok(())
        })
    }

    fn drop_duplicates(&mut self, rows: &mut BulkLoadRowBatch) -> Result<(), ColumnarError> {
        let Some(unique) = &mut self.unique else { return Ok(()) };
        let mut offset = self.staged.next_offset();
        let mut is_kept = Vec::with_capacity(rows.rows);
        rows.for_each_json(self.staged.layout(), |row| {
            // The keys of one load do not expire by time, so their timestamp does not matter.
            let key = unique.admit(row, offset, i64::MAX);
            is_kept.push(key.is_some());
            offset = offset.saturating_add(key.is_some().into());
            self.keys.extend(key);
            Ok::<_, ColumnarError>(())
        })?;
        self.keys.drain(..self.keys.len().saturating_sub(self.max_keys));
        let count = rows.rows;
        *rows = rows.filter(is_kept)?;
        self.dropped += (count - rows.rows) as u64;
        Ok(())
    }
}

impl From<ColumnarError> for ServiceError {
    fn from(error: ColumnarError) -> Self {
        LifecycleError::from(error).into()
    }
}

impl From<&LoadRecord> for LoadedRows {
    fn from(LoadRecord { offsets, dropped, .. }: &LoadRecord) -> Self {
        let rows = offsets.end.abs_diff(offsets.start);
        Self { rows, first_offset: offsets.start, end_offset: offsets.end, dropped: *dropped }
    }
}

fn no_rows(end_offset: i64, dropped: u64) -> LoadedRows {
    LoadedRows { rows: 0, first_offset: end_offset, end_offset, dropped }
}

/// Returns the indexes of the inputs that one of the `earlier` loads, or an earlier input, has.
fn loaded_inputs(args: &LoadArgs, earlier: &[LoadRecord]) -> Result<Vec<usize>, LoadError> {
    let mut digests: HashSet<&str> = earlier.iter().flat_map(|load| &load.inputs).map(String::as_str).collect();
    let partial: HashSet<&str> = digests.iter().filter_map(|digest| Some(digest.split_once('+')?.0)).collect();
    let mut loaded = Vec::new();
    for (index, input) in args.inputs.iter().enumerate().filter(|_| !args.again) {
        let whole = input.digest.split('+').next().unwrap_or_default();
        if digests.contains(whole) || !digests.insert(&input.digest) {
            loaded.push(index);
        } else if partial.contains(whole) {
            return Err(LoadError::LoadedInPart { file: input.name.clone() });
        }
    }
    Ok(loaded)
}

impl<J: JournalAccess> StreamOperations<'_, J> {
    /// Begins a load. Returns no [`PendingLoad`] if the plan has the result.
    pub(super) fn begin_load(&mut self, args: &LoadArgs) -> Result<(LoadPlan, Option<PendingLoad>), ServiceError> {
        self.ensure_not_view(&args.stream)?;
        if args.inputs.iter().map(|input| &input.digest).chain([&args.id]).any(|text| text.len() > MAX_ID_BYTES) {
            return Err(LoadError::InvalidRequest(format!("an id or digest exceeds {MAX_ID_BYTES} bytes")).into());
        }
        self.check_loadable(&args.stream)?;
        let record = self.record(&args.stream)?.ok_or_else(|| not_found(&args.stream))?;
        let reader = JournalRowReader::open(self.root.journal().path())?;
        let loads = reader.loads(record.id, i64::MIN)?;
        let own = loads.iter().position(|load| load.id == args.id);
        let skipped = loaded_inputs(args, &loads[..own.unwrap_or(loads.len())])?;
        let mut plan = LoadPlan {
            upload: uuid::Uuid::new_v4().to_string(),
            stream_id: record.stream_id,
            schema: record.schema_canonical,
            field_ids: Vec::new(),
            max_row_bytes: self.config.max_row_bytes,
            skipped: skipped.clone(),
            done: own.map(|index| (&loads[index]).into()),
        };
        if plan.done.is_none() && skipped.len() == args.inputs.len() {
            plan.done = Some(no_rows(record.end_offset, 0));
        }
        if plan.done.is_some() {
            return Ok((plan, None));
        }
        let max_keys = self.config.max_unique_keys as usize;
        let staged = self.root.begin_load(&args.stream)?;
        plan.field_ids = staged.layout().field_ids();
        let mut unique = reader.unique_keys(staged.record(), max_keys)?;
        unique.iter_mut().for_each(|unique| unique.expire(now_us()));
        let metadata = MetadataStore::read_local(self.root.path(), &args.stream)?;
        let load = PendingLoad {
            args: args.clone(),
            skipped,
            is_backfill: args.backfill.unwrap_or(metadata.is_some_and(|it| it.metadata.roles.time.is_some())),
            validator: self.root.journal().validator(record.id)?,
            staged,
            unique,
            keys: VecDeque::new(),
            max_keys: max_keys / 2,
            dropped: 0,
        };
        Ok((plan, Some(load)))
    }

    fn check_loadable(&self, name: &str) -> Result<(), ServiceError> {
        let Some(manager) = self.manager() else { return Ok(()) };
        let state = match manager.find(name) {
            Some(served) if !served.durable() => "live-only",
            Some(served) if served.shared.status.get().is_fenced => "fenced",
            Some(_) => return Ok(()),
            None if self.declared(name)?.is_some_and(|it| it.desired == DesiredStreamState::Stopped) => "stopped",
            None if self.record(name)?.is_none() => return Err(not_found(name)),
            None => return Err(ServiceError::NotServed { name: name.to_owned() }),
        };
        Err(LoadError::NotLoadable { stream: name.to_owned(), state }.into())
    }

    /// Commits a load, unless the stream has got one of its files or unique keys since it began.
    pub(super) fn commit_load(&mut self, load: PendingLoad) -> Result<LoadedRows, ServiceError> {
        let PendingLoad { args, skipped, is_backfill, staged, validator, unique, keys, dropped, .. } = load;
        let stream = staged.record().id;
        let began_at = staged.record().end_offset;
        if staged.next_offset() == began_at {
            return Ok(no_rows(began_at, dropped));
        }
        let inputs = args.inputs.iter().enumerate().filter(|(index, _)| skipped.binary_search(index).is_err());
        let inputs = inputs.map(|(_, input)| input.digest.clone()).collect();
        let load = LoadRecord { id: args.id.clone(), is_backfill, dropped, inputs, ..LoadRecord::default() };
        let commit = LoadCommit { stream, load, validator_version: validator.version, keys: keys.into() };
        let is_outdated = |reader: &JournalRowReader| {
            let loads = reader.loads(stream, i64::MIN)?;
            let collides = unique.map(|unique| unique.collides_with(reader, began_at)).transpose()?;
            Ok(loads.iter().any(|load| load.id == args.id)
                || loaded_inputs(&args, &loads).ok().as_ref() != Some(&skipped)
                || collides == Some(true))
        };
        Ok((&self.root.commit_load(staged, commit, is_outdated)?).into())
    }
}

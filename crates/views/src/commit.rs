//! Stores a view's rows and its progress in the journal, and loads the progress.

use std::collections::BTreeSet;
use std::ops::Range;

use futures_util::FutureExt as _;
use serde::Serialize;
use serde::de::DeserializeOwned;
use streamcast_journal::{RETENTION_STOPS_KEY, VIEW_STATE_PREFIX, ViewCommit, ViewProgressChange};
use streamcast_proto::{RowBatch, ViewDefinition, json};
use streamcast_query::ViewState;
use streamcast_streams::{DurableStream, MAX_VIEW_ERASURE_ROWS};
use streamcast_sys::failpoint;

use crate::context::ViewContext;
use crate::holes::Holes;
use crate::interruption::{Interruption, Result};
use crate::progress::{Progress, SavedState, Segment, tracks_output};
use crate::runner::Runner;
use crate::task::is_stopped;

const PROGRESS_KEY: &str = "progress";
const SEGMENT_PREFIX: &str = "segment/";

/// Size of one part of a saved state. Each part has its own transaction, so that publishers do not wait for all.
const STATE_PART_BYTES: usize = 1 << 20;

/// Size limit of the rows of one transaction.
const MAX_COMMIT_BYTES: usize = 8 << 20;

fn segment_key(segment: &Segment) -> String {
    format!("{SEGMENT_PREFIX}{:020}", segment.id)
}

fn state_keys(state: SavedState) -> impl Iterator<Item = String> {
    (0..state.bytes.div_ceil(STATE_PART_BYTES)).map(move |part| format!("{VIEW_STATE_PREFIX}{}/{part}", state.id))
}

fn entry(key: impl Into<String>, value: &impl Serialize) -> ViewProgressChange {
    // Serializing numbers and strings cannot fail.
    (key.into(), Some(serde_json::to_vec(value).unwrap_or_default()))
}

/// The difference between the stored entries and the loaded progress.
pub(crate) struct LoadedEntries {
    /// Whether the progress is stored.
    pub(crate) is_stored: bool,
    /// Whether a saved state is missing, as after a restore from the published tables.
    pub(crate) lacks_state: bool,
    /// Deletions of the entries that nothing refers to.
    pub(crate) garbage: Vec<ViewProgressChange>,
}

/// Reads the committed progress of the present build, or else returns the initial one.
pub(crate) fn load_progress(
    context: &ViewContext,
    view: &DurableStream,
    definition: &ViewDefinition,
) -> Result<(Progress, LoadedEntries)> {
    fn read<T: DeserializeOwned>(context: &ViewContext, view: &DurableStream, key: &str) -> Result<Option<T>> {
        let text = context.read_journal(|journal| journal.view_entry(view.journal_id, key))?;
        let corrupt = |error| Interruption::Failed(format!("the stored progress is corrupt: {error}"));
        text.map(|text| json::deserialize(&text).map_err(corrupt)).transpose()
    }
    let mut keys = BTreeSet::from_iter(context.read_journal(|journal| journal.view_keys(view.journal_id))?);
    let stored = read::<Progress>(context, view, PROGRESS_KEY)?.filter(|stored| stored.build == definition.build);
    let is_stored = stored.is_some();
    let mut progress = stored.unwrap_or_else(|| Progress::new(definition, view.end()));
    for key in keys.extract_if(.., |key| is_stored && key.starts_with(SEGMENT_PREFIX)) {
        progress.earlier.extend(read(context, view, &key)?);
    }
    let states = progress.segments().filter_map(|segment| segment.state).flat_map(state_keys);
    let lacks_state = states.filter(|key| !keys.remove(key)).count() > 0;
    let garbage = keys.into_iter().filter(|key| key != PROGRESS_KEY && key != RETENTION_STOPS_KEY);
    Ok((progress, LoadedEntries { is_stored, lacks_state, garbage: garbage.map(|key| (key, None)).collect() }))
}

/// Divides `rows` into at least one batch, of which each fits a transaction.
fn split(rows: RowBatch) -> Vec<RowBatch> {
    if rows.body.len() <= MAX_COMMIT_BYTES {
        return vec![rows];
    }
    let mut batches: Vec<RowBatch> = Vec::new();
    for row in rows.iter() {
        if batches.last().is_none_or(|batch| batch.body.len() + row.len() > MAX_COMMIT_BYTES / 2) {
            batches.push(RowBatch::default());
        }
        batches.last_mut().into_iter().for_each(|batch| batch.push(row));
    }
    batches
}

impl Runner<'_> {
    /// Returns the entries that turn the committed progress into `next`.
    fn changes_to(&self, next: &Progress) -> Vec<ViewProgressChange> {
        let before = self.committed.as_ref();
        let earlier = before.map_or(&[][..], |before| &before.earlier);
        let mut changes = vec![entry(PROGRESS_KEY, next)];
        if earlier != next.earlier {
            let removed = earlier.iter().filter(|old| next.earlier.iter().all(|new| new.id != old.id));
            changes.extend(removed.map(|segment| (segment_key(segment), None)));
            changes.extend(next.earlier.iter().filter(|it| !earlier.contains(it)).map(|it| entry(segment_key(it), it)));
        }
        let states = before.iter().flat_map(|before| before.segments()).filter_map(|segment| segment.state);
        let unused = states.filter(|state| next.segments().all(|segment| segment.state != Some(*state)));
        changes.extend(unused.flat_map(state_keys).map(|key| (key, None)));
        let view_id = self.task.view.served.stream_id.as_deref().unwrap_or_default();
        let stops = next.retention_stops(&self.definition, view_id);
        if before.is_none_or(|before| before.retention_stops(&self.definition, view_id) != stops) {
            changes.push(entry(RETENTION_STOPS_KEY, &stops));
        }
        changes
    }

    /// The offsets that `rows` get in a transaction that erases rows or not.
    fn next_offsets(&self, erases: bool, rows: &RowBatch) -> Range<i64> {
        let first = self.progress.view_end + i64::from(erases);
        first..first + rows.count() as i64
    }

    /// Runs one transaction, which stores `next` if it is given.
    async fn transact(&mut self, erased: Vec<i64>, rows: RowBatch, mut next: Option<Progress>) -> Result<()> {
        let (service, view) = (self.task.context.service.clone(), self.task.view.clone());
        if is_stopped(&view) {
            return Err(Interruption::Retry("the view is out of service".to_owned()));
        }
        let mut commit = ViewCommit { expected_end: self.progress.view_end, changes: std::mem::take(&mut self.unsent) };
        self.progress.view_end = self.next_offsets(!erased.is_empty(), &rows).end;
        if let Some(next) = &mut next {
            next.view_end = self.progress.view_end;
            commit.changes.extend(self.changes_to(next));
        }
        self.task.in_flight = Some(async move { service.commit_view(&view, erased, rows, commit).await }.boxed());
        self.task.settle().await?;
        failpoint("view committed");
        self.committed = next.or(self.committed.take());
        Ok(())
    }

    pub(crate) async fn commit_progress(&mut self) -> Result<()> {
        self.transact(Vec::new(), RowBatch::default(), Some(self.progress.clone())).await
    }

    /// Adds `rows` to the last segment, and returns the view's end offset after them. The caller then commits them with
    /// [`Self::append`].
    pub(crate) fn assign_output(&mut self, rows: &RowBatch) -> i64 {
        let offsets = self.next_offsets(false, rows);
        self.progress.last.add_output(tracks_output(self.definition.kind).then(|| offsets.clone()));
        offsets.end
    }

    /// Commits `rows` with the progress. If they need several transactions, a crash between them discards them all.
    pub(crate) async fn append(&mut self, rows: RowBatch) -> Result<()> {
        let first = self.progress.view_end;
        let mut batches = split(rows).into_iter().peekable();
        while let Some(batch) = batches.next() {
            let next = match (&self.committed, batches.peek()) {
                (Some(before), Some(_)) => {
                    Progress { discard: first..self.next_offsets(false, &batch).end, ..before.clone() }
                }
                _ => self.progress.clone(),
            };
            self.transact(Vec::new(), batch, Some(next)).await?;
        }
        Ok(())
    }

    /// Erases the rows at the ascending offsets `erased` and appends `rows`, which belong to the segment `owner`. A small
    /// amendment is atomic. The progress must say that these results are outdated, so that a crash repeats the work.
    pub(crate) async fn amend(&mut self, erased: Vec<i64>, rows: RowBatch, owner: Option<usize>) -> Result<()> {
        self.check_row_sizes(&rows, 0)?;
        let mut erased = erased.chunks(MAX_VIEW_ERASURE_ROWS);
        let mut batches = split(rows).into_iter().filter(|batch| batch.count() > 0);
        while let (erased, batch) = (erased.next(), batches.next())
            && (erased.is_some() || batch.is_some())
        {
            let batch = batch.unwrap_or_default();
            if let Some(owner) = owner {
                let offsets = self.next_offsets(erased.is_some(), &batch);
                self.progress.segment(owner).add_output([offsets]);
            }
            self.transact(erased.unwrap_or_default().to_vec(), batch, Some(self.progress.clone())).await?;
        }
        Ok(())
    }

    /// Erases the rows that the progress marks for that.
    pub(crate) async fn discard(&mut self) -> Result<()> {
        if self.progress.discard.is_empty() {
            return Ok(());
        }
        self.report();
        let snapshot = self.view_snapshot().await?;
        let (holes, floor) = (Holes::of(&snapshot), snapshot.offsets.start);
        drop(snapshot);
        while !self.progress.discard.is_empty() {
            let Range { start, end } = self.progress.discard;
            let erased: Vec<i64> = holes.rows(start.max(floor)..end).take(MAX_VIEW_ERASURE_ROWS).collect();
            self.progress.discard.start = erased.get(MAX_VIEW_ERASURE_ROWS - 1).map_or(end, |last| last + 1);
            self.transact(erased, RowBatch::default(), Some(self.progress.clone())).await?;
        }
        Ok(())
    }

    /// Stores a state. It lasts only if the next commit of the progress refers to it.
    pub(crate) async fn put_state(&mut self, bytes: &[u8]) -> Result<SavedState> {
        let state = SavedState { id: self.progress.new_id(), bytes: bytes.len() };
        for (index, (key, part)) in state_keys(state).zip(bytes.chunks(STATE_PART_BYTES)).enumerate() {
            if index > 0 {
                self.transact(Vec::new(), RowBatch::default(), None).await?;
            }
            self.unsent.push((key, Some(part.to_vec())));
        }
        Ok(state)
    }

    /// Reads a committed state; `None` if it is missing.
    pub(crate) fn get_state(&self, state: SavedState) -> Result<Option<Vec<u8>>> {
        let id = self.task.view.journal_id;
        let parts: Option<Vec<Vec<u8>>> = self
            .task
            .context
            .read_journal(|journal| {
                state_keys(state).map(|key| journal.view_entry(id, &key)).collect::<Result<Vec<_>, _>>()
            })?
            .into_iter()
            .collect();
        Ok(parts.map(|parts| parts.concat()))
    }

    /// Returns the operators as they are before a segment with the saved state `saved`.
    pub(crate) fn load_state(&self, saved: Option<SavedState>) -> Result<ViewState> {
        let Some(saved) = saved else { return Ok(ViewState::new(&self.plan)?) };
        let unusable =
            |reason: &str| Interruption::Failed(format!("the state of its expired rows {reason}; rebuild the view"));
        let bytes = self.get_state(saved)?.ok_or_else(|| unusable("was not restored"))?;
        ViewState::load(&self.plan, &bytes).map_err(|error| unusable(&format!("cannot be read ({error})")))
    }
}

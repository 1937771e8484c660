//! Holds publish frames until their stream's validator has checked them (docs/reference/http-api.md, "Validators").
//!
//! Evaluating a validator can take seconds, so neither a shard nor the writer does it. The writer queues the stream's
//! jobs in order, sends a copy of the rows to its [`CommitResultListener`](super::job::CommitResultListener), and
//! continues with other streams. The verdicts come back as [`WriterJob::Validated`]. Verdicts of a replaced validator
//! are discarded, and the frames are checked again. HTTP inserts are not held, because they arrive already checked.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use streamcast_proto::RowBatch;

use super::WriterThread;
use super::job::WriterJob;

/// Row bytes after which no further append is added to a [`FrameValidationRequest`].
const MAX_REQUEST_BYTES: usize = 256 << 10;

/// The current version of a stream's validator.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoredValidator {
    /// Incremented by every change; 0 if the stream never had a validator.
    pub version: u64,
    /// CEL source; `None` if the stream has no validator.
    pub source: Option<Arc<str>>,
}

/// Publish frames of one stream that wait for its validator. A stream has at most one request outstanding.
#[derive(Debug)]
pub struct FrameValidationRequest {
    /// Journal id of the stream.
    pub stream: u32,
    /// The validator that the rows must pass.
    pub validator: StoredValidator,
    /// Canonical rows of all frames.
    pub rows: RowBatch,
    /// The indexes in `rows` of each frame, in queue order; never empty.
    pub frames: Vec<Range<usize>>,
}

/// The answer to a [`FrameValidationRequest`].
#[derive(Debug)]
pub struct FrameValidationResult {
    /// Journal id of the stream.
    pub stream: u32,
    /// Version of the validator that was evaluated.
    pub version: u64,
    /// One verdict for each of the request's first frames; `None` accepts the frame. The writer requests the remaining
    /// frames again.
    pub verdicts: Vec<Option<FrameRefusal>>,
}

/// Reason why a validator did not accept a publish frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FrameRefusal {
    /// A row failed the validator.
    InvalidRow {
        /// Index in the frame of the last row that failed. The last one matters because the leading rows of an
        /// exactly-once frame may be duplicates, which an earlier validator accepted.
        index: usize,
        /// Explanation for the publisher.
        reason: String,
    },
    /// The validator could not be evaluated, for example within its time limit. A retry may succeed.
    Unavailable(String),
}

/// The publish frames that make up an [`AppendRequest`](crate::AppendRequest). The default is a single frame.
#[derive(Debug, Default)]
pub struct PublishFrames {
    /// Index of the first row of each frame after the first.
    starts: Vec<u32>,
    /// The digest that an exactly-once frame carried, which is stored with the mark in place of the run number.
    pub digest: Option<u64>,
    /// Version of the validator that has checked the frames; 0 if none has.
    pub(super) validator_version: u64,
    /// The frames that the validator refused, by ascending frame index.
    pub(super) refusals: Vec<(usize, FrameRefusal)>,
}

impl PublishFrames {
    /// Records that a further frame starts at the row with index `first_row`.
    pub fn push(&mut self, first_row: usize) {
        self.starts.push(first_row as u32);
    }

    /// Number of frames.
    #[must_use]
    pub fn count(&self) -> usize {
        self.starts.len() + 1
    }

    /// Returns the row indexes of each frame, given the total number of rows.
    fn ranges(&self, rows: usize) -> impl Iterator<Item = Range<usize>> {
        let starts = self.starts.iter().map(|start| *start as usize);
        std::iter::once(0).chain(starts.clone()).zip(starts.chain([rows])).map(|(start, end)| start..end)
    }

    /// Copies the rows of the frames that were not refused.
    pub(super) fn accepted_rows(&self, rows: &RowBatch) -> RowBatch {
        let is_refused = |frame| self.refusals.binary_search_by_key(&frame, |(refused, _)| *refused).is_ok();
        let frames = self.ranges(rows.count()).enumerate().filter(|(frame, _)| !is_refused(*frame));
        let mut accepted = RowBatch::default();
        for index in frames.flat_map(|(_, range)| range) {
            accepted.push(rows.row(index));
        }
        accepted
    }
}

/// The jobs of one stream that wait for its validator, or behind a frame that does. The queue exists only while a
/// request is outstanding. Its frames still count against the limits of the writer's queue.
#[derive(Default)]
pub(super) struct ValidationQueue {
    jobs: VecDeque<WriterJob>,
    /// Verdicts of the current validator for the first frames of the first job.
    verdicts: VecDeque<Option<FrameRefusal>>,
    /// Whether the outstanding request no longer matches the first frames of `jobs`.
    is_request_stale: bool,
}

impl ValidationQueue {
    /// Moves the leading jobs whose frames all have a verdict of validator `version` to `admitted`.
    fn release(&mut self, version: u64, admitted: &mut VecDeque<WriterJob>) {
        while let Some(job) = self.jobs.front_mut() {
            if let WriterJob::Append(append) = job {
                let count = append.frames.count();
                if count > self.verdicts.len() {
                    return;
                }
                let verdicts = self.verdicts.drain(..count).enumerate();
                append.frames.refusals = verdicts.filter_map(|(frame, verdict)| Some((frame, verdict?))).collect();
                append.frames.validator_version = version;
            }
            admitted.extend(self.jobs.pop_front());
        }
    }

    /// Builds the request for the first frames that have no verdict.
    fn next_request(&self, stream: u32, validator: StoredValidator) -> FrameValidationRequest {
        let (mut rows, mut frames, mut checked) = (RowBatch::default(), Vec::new(), self.verdicts.len());
        for job in &self.jobs {
            let WriterJob::Append(append) = job else { continue };
            let mut ranges = append.frames.ranges(append.rows.count()).skip(std::mem::take(&mut checked)).peekable();
            let (base, skip) = (rows.count(), ranges.peek().map_or(0, |range| range.start));
            rows.append(&append.rows, skip);
            frames.extend(ranges.map(|range| base + range.start - skip..base + range.end - skip));
            if rows.body.len() >= MAX_REQUEST_BYTES {
                break;
            }
        }
        FrameValidationRequest { stream, validator, rows, frames }
    }
}

/// Returns the stream of a job that must keep its position among that stream's publish frames.
fn publisher_stream(job: &WriterJob) -> Option<u32> {
    job.stream().filter(|_| !matches!(job, WriterJob::Append(append) if append.insert.is_some()))
}

impl WriterThread {
    /// Returns the validator of a stream that is attached and has one.
    fn validator(&self, stream: u32) -> Option<&StoredValidator> {
        let validator = &self.streams[*self.index.get(&stream)?].validator;
        validator.source.is_some().then_some(validator)
    }

    /// Queues `job` if it has to wait for a validator, and otherwise returns it.
    pub(super) fn hold_for_validation(&mut self, job: WriterJob) -> Option<WriterJob> {
        let Some(stream) = publisher_stream(&job) else { return Some(job) };
        if let Some(queue) = self.validating.get_mut(&stream) {
            queue.jobs.push_back(job);
        } else if self.validator(stream).is_some() {
            self.advance_validation(stream, ValidationQueue { jobs: [job].into(), ..ValidationQueue::default() });
        } else {
            return Some(job);
        }
        None
    }

    /// Applies a validator's verdicts, unless the validator was replaced in the meantime.
    pub(super) fn on_validated(&mut self, result: FrameValidationResult) {
        let Some(mut queue) = self.validating.remove(&result.stream) else { return };
        let is_current = self.validator(result.stream).is_some_and(|validator| validator.version == result.version);
        if !std::mem::take(&mut queue.is_request_stale) && is_current {
            queue.verdicts.extend(result.verdicts);
        }
        self.advance_validation(result.stream, queue);
    }

    /// Admits the jobs of `queue` that no longer have to wait, and requests verdicts for the next ones.
    fn advance_validation(&mut self, stream: u32, mut queue: ValidationQueue) {
        if let Some(validator) = self.validator(stream).cloned() {
            queue.release(validator.version, &mut self.admitted);
            if !queue.jobs.is_empty() && self.sink.validate(queue.next_request(stream, validator)) {
                self.validating.insert(stream, queue);
                return;
            }
        }
        // If the stream still has a validator, these frames have no verdict, and planning fails them.
        self.admitted.append(&mut queue.jobs);
    }

    /// Keeps `done` until the frames that now wait for the validator of `stream`, or of any stream, are admitted.
    pub(super) fn await_validation(&mut self, stream: Option<u32>, done: &std::sync::mpsc::Sender<()>) {
        for (_, queue) in self.validating.iter_mut().filter(|(id, _)| stream.is_none_or(|stream| stream == **id)) {
            queue.jobs.push_back(WriterJob::AwaitValidation { stream, done: done.clone() });
        }
    }

    /// Discards the verdicts of validators that an admin command has replaced. The command may have overtaken deferred
    /// frames, which therefore wait for the validator again.
    pub(super) fn revalidate_after_change(&mut self) {
        let mut changed = Vec::new();
        for state in &mut self.streams {
            if std::mem::replace(&mut state.admitted_version, state.validator.version) != state.validator.version {
                changed.push(state.id);
            }
        }
        for stream in changed {
            self.readmit_deferred();
            let deferred = self.held.get_mut(&stream).map(std::mem::take).into_iter().flatten();
            let deferred = deferred.chain(self.admitted.drain(..));
            let (mut jobs, others): (VecDeque<_>, _) = deferred.partition(|job| publisher_stream(job) == Some(stream));
            self.admitted = others;
            match self.validating.get_mut(&stream) {
                Some(queue) => {
                    jobs.append(&mut queue.jobs);
                    *queue = ValidationQueue { jobs, verdicts: VecDeque::new(), is_request_stale: true };
                }
                None => self.advance_validation(stream, ValidationQueue { jobs, ..ValidationQueue::default() }),
            }
        }
    }
}

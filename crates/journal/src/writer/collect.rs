//! Collects jobs from the writer's queue into the next group commit.

use std::time::Instant;

use super::WriterThread;
use super::commit_delay::GroupCommitDelay;
use super::group::GroupCommitJobBatch;
use super::job::WriterJob;
use super::sender::WriterMessage;

/// One item from the writer's queue: a job or the stop signal.
pub(super) enum WriterJobOrStop {
    Job(WriterJob),
    /// A job that needs no further validation.
    Admitted(WriterJob),
    Stop,
}

impl WriterThread {
    /// Returns the writer's next queued job or stop signal without blocking.
    pub(super) fn try_next(&mut self) -> Option<WriterJobOrStop> {
        if let Some(job) = self.admitted.pop_front() {
            return Some(WriterJobOrStop::Admitted(job));
        }
        loop {
            if let Some(job) = self.backlog.pop_front() {
                return Some(WriterJobOrStop::Job(job));
            }
            let command = self.queue.try_recv().ok()?;
            if let Some(next) = self.unpack(command) {
                return Some(next);
            }
        }
    }

    pub(super) fn unpack(&mut self, command: WriterMessage) -> Option<WriterJobOrStop> {
        match command {
            WriterMessage::Job(job) => Some(WriterJobOrStop::Job(job)),
            WriterMessage::Stop => Some(WriterJobOrStop::Stop),
            WriterMessage::Jobs(jobs) => {
                self.backlog = jobs.into();
                self.backlog.pop_front().map(WriterJobOrStop::Job)
            }
        }
    }

    /// Waits for the next item until the group-commit delay expires.
    fn next_within_commit_delay(&mut self, frames: usize) -> Option<WriterJobOrStop> {
        loop {
            let until = self.commit_delay.deadline(frames, Instant::now())?;
            let command = self.waiter.receive(&self.queue, until, &self.shared_core).ok()?;
            if let Some(next) = self.unpack(command) {
                return Some(next);
            }
        }
    }

    /// Whether any jobs were deferred to a later writer iteration, either from a backfilling stream or from a stream
    /// without group commit.
    pub(super) fn has_deferred_jobs(&self) -> bool {
        !(self.ungrouped.is_empty() && self.backfill.is_empty())
    }

    /// Collects queued jobs up to the limits of one transaction. Half of the capacity is reserved for deferred backfill
    /// jobs, if there are any.
    pub(super) fn collect(&mut self, first: Option<WriterJobOrStop>) -> GroupCommitJobBatch {
        let mut group = GroupCommitJobBatch::new(&self.store.settings);
        let mut next = first;
        while let Some(item) = next {
            self.route(&mut group, item);
            if group.stop
                || group.admin_job.is_some()
                || group.is_filled_to(if self.backfill.is_empty() { 1 } else { 2 })
            {
                break;
            }
            next = self.try_next();
            if next.is_none() && self.backfill.is_empty() {
                next = self.next_within_commit_delay(group.frames);
            }
        }
        let commit_delay = &mut self.commit_delay;
        self.backfill.fill(&mut group, |group, job| add_to_group(group, commit_delay, job));
        self.commit_delay.on_begin(group.frames, Instant::now);
        self.ungrouped.fill(&mut group, &self.backfill);
        group
    }

    fn route(&mut self, group: &mut GroupCommitJobBatch, next: WriterJobOrStop) {
        match next {
            WriterJobOrStop::Stop => {
                self.resume(None);
                group.stop = true;
            }
            WriterJobOrStop::Job(WriterJob::Hold { stream }) => self.hold(stream),
            WriterJobOrStop::Job(WriterJob::Resume { stream }) => self.resume(Some(stream)),
            WriterJobOrStop::Job(WriterJob::SetInterest { stream, shard, on }) => {
                self.sink.set_interest(stream, shard, on)
            }
            WriterJobOrStop::Job(WriterJob::Admin(command)) => group.admin_job = Some(command),
            WriterJobOrStop::Job(WriterJob::Drain { stream }) => {
                let stopping = self.streams.iter_mut().filter(|state| stream.is_none_or(|stream| state.id == stream));
                stopping.for_each(|state| state.is_draining = true);
                // Requeue all jobs that were deferred for fairness between streams, so that the jobs of the stopping
                // streams can finish quickly in a group commit. Jobs of other streams are deferred again.
                self.readmit_deferred();
                self.resume(stream);
            }
            WriterJobOrStop::Job(WriterJob::Validated(result)) => self.on_validated(result),
            WriterJobOrStop::Job(WriterJob::AwaitValidation { stream, done }) => self.await_validation(stream, &done),
            WriterJobOrStop::Admitted(WriterJob::AwaitValidation { done, .. }) => drop(done),
            WriterJobOrStop::Job(job) => {
                if let Some(job) = self.hold_for_validation(job) {
                    self.route(group, WriterJobOrStop::Admitted(job));
                }
            }
            WriterJobOrStop::Admitted(job) => {
                let Some(job) = self.unless_held(job) else { return };
                let state = job.stream().and_then(|stream| self.index.get(&stream)).map(|index| &self.streams[*index]);
                let job = match state.filter(|state| !state.is_draining) {
                    Some(state) => {
                        self.backfill.observe(state.id);
                        if !state.group_commit {
                            return group.jobs.extend(self.ungrouped.defer(state.id, job));
                        }
                        self.backfill.defer(state.id, job)
                    }
                    None => Some(job),
                };
                if let Some(job) = job {
                    add_to_group(group, &mut self.commit_delay, job);
                }
            }
        }
    }
}

/// Adds a job to the group commit being collected, and updates the group's frame, row and byte totals.
fn add_to_group(group: &mut GroupCommitJobBatch, commit_delay: &mut GroupCommitDelay, job: WriterJob) {
    if let WriterJob::Append(append) = &job {
        group.frames += append.frames.count();
        group.rows += append.rows.ends.len();
        group.bytes += append.rows.body.len();
        // An HTTP insert is a one-off request, so the group-commit delay never waits for another frame from its sender.
        if append.insert.is_none() {
            commit_delay.record_frame(append.token);
        }
    }
    group.jobs.push(job);
}

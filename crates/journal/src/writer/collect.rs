//! From the writer's queue to the jobs of one turn.

use std::time::Instant;

use super::Worker;
use crate::gather::Gathering;
use crate::group::Group;
use crate::job::Job;
use crate::sender::Command;

/// What the writer does next.
pub(super) enum Next {
    Job(Job),
    Stop,
}

impl Worker {
    /// The next thing to do, if it is there already.
    pub(super) fn next_now(&mut self) -> Option<Next> {
        loop {
            if let Some(job) = self.backlog.pop_front() {
                return Some(Next::Job(job));
            }
            let command = self.queue.try_recv().ok()?;
            if let Some(next) = self.unpack(command) {
                return Some(next);
            }
        }
    }

    pub(super) fn unpack(&mut self, command: Command) -> Option<Next> {
        match command {
            Command::Job(job) => Some(Next::Job(job)),
            Command::Stop => Some(Next::Stop),
            Command::Jobs(jobs) => {
                self.backlog = jobs.into();
                self.backlog.pop_front().map(Next::Job)
            }
        }
    }

    /// The next thing to do while a transaction waits for those that were just answered.
    fn next_returning(&mut self, frames: usize) -> Option<Next> {
        loop {
            let until = self.gathering.until(frames, Instant::now())?;
            let command = self.waiting.receive(&self.queue, until, &self.shared).ok()?;
            if let Some(next) = self.unpack(command) {
                return Some(next);
            }
        }
    }

    /// Whether jobs that were taken from the queue wait for a later turn.
    pub(super) fn has_aside(&self) -> bool {
        !(self.alone.is_empty() && self.bulk.is_empty())
    }

    /// Takes everything that is queued, up to the bounds of one transaction. Half of those is left to backfills that wait.
    pub(super) fn collect(&mut self, first: Option<Next>) -> Group {
        let mut group = Group::new(&self.store.settings);
        let mut next = first;
        while let Some(taken) = next {
            self.take(&mut group, taken);
            if group.stop || group.errand.is_some() || group.has_filled(if self.bulk.is_empty() { 1 } else { 2 }) {
                break;
            }
            next = self.next_now();
            if next.is_none() && self.bulk.is_empty() {
                next = self.next_returning(group.frames);
            }
        }
        let gathering = &mut self.gathering;
        self.bulk.complete(&mut group, |group, job| share(group, gathering, job));
        self.gathering.closed(group.frames, Instant::now);
        self.alone.complete(&mut group, &self.bulk);
        group
    }

    fn take(&mut self, group: &mut Group, next: Next) {
        match next {
            Next::Stop => group.stop = true,
            Next::Job(Job::Note(a, b, c)) => self.sink.note(a, b, c),
            Next::Job(Job::Errand(errand)) => group.errand = Some(errand),
            Next::Job(Job::Hurry(stream)) => {
                let stopping = self.streams.iter_mut().filter(|state| stream.is_none_or(|stream| state.id == stream));
                stopping.for_each(|state| state.is_hurried = true);
                // They are taken once more; those of other streams go back to wait.
                self.backlog = self.alone.drain().chain(self.bulk.drain()).chain(self.backlog.drain(..)).collect();
            }
            Next::Job(job) => {
                let state = job.stream().and_then(|stream| self.index.get(&stream)).map(|index| &self.streams[*index]);
                let job = match state.filter(|state| !state.is_hurried) {
                    Some(state) => {
                        self.bulk.saw(state.id);
                        if !state.group_commit {
                            return group.jobs.extend(self.alone.keep(state.id, job));
                        }
                        self.bulk.keep(state.id, job)
                    }
                    None => Some(job),
                };
                if let Some(job) = job {
                    share(group, &mut self.gathering, job);
                }
            }
        }
    }
}

/// Adds a job to those that share the transaction.
fn share(group: &mut Group, gathering: &mut Gathering, job: Job) {
    if let Job::Append(append) = &job {
        group.frames += append.frames as usize;
        group.rows += append.rows.ends.len();
        group.bytes += append.rows.body.len();
        // A request of the batch API comes once.
        if append.insert.is_none() {
            gathering.took(append.token);
        }
    }
    group.jobs.push(job);
}

//! From the writer's queue to the jobs of one turn.

use std::time::Instant;

use super::Worker;
use crate::journal::group::Group;
use crate::journal::job::Job;
use crate::journal::sender::Command;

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
            let command = self.queue.recv_deadline(until).ok()?;
            if let Some(next) = self.unpack(command) {
                return Some(next);
            }
        }
    }

    /// Takes everything that is queued, up to the bounds of one transaction.
    pub(super) fn collect(&mut self, first: Option<Next>) -> Group {
        let mut group = Group::default();
        if let Some(first) = first {
            self.take(&mut group, first);
        }
        let (max_rows, max_bytes) = (self.store.settings.max_group_rows as usize, self.store.settings.max_group_bytes);
        while !group.stop && group.errand.is_none() && group.rows < max_rows && group.bytes < max_bytes {
            let Some(next) = self.next_now().or_else(|| self.next_returning(group.frames)) else { break };
            self.take(&mut group, next);
        }
        self.gathering.closed(group.frames, Instant::now);
        self.alone.complete(&mut group);
        group
    }

    fn take(&mut self, group: &mut Group, next: Next) {
        match next {
            Next::Stop => group.stop = true,
            Next::Job(Job::Note(a, b, c)) => self.sink.note(a, b, c),
            Next::Job(Job::Errand(errand)) => group.errand = Some(errand),
            Next::Job(Job::Hurry(stream)) => {
                let stopping = self.streams.iter_mut().filter(|state| stream.is_none_or(|stream| state.id == stream));
                stopping.for_each(|state| state.group_commit = true);
                // They are taken once more; those of other streams go back to wait.
                self.backlog = self.alone.drain().chain(self.backlog.drain(..)).collect();
            }
            Next::Job(job) => {
                let state = job.stream().and_then(|stream| self.index.get(&stream)).map(|index| &self.streams[*index]);
                if let Some(state) = state.filter(|state| !state.group_commit) {
                    return group.jobs.extend(self.alone.keep(state.id, job));
                }
                if let Job::Append(append) = &job {
                    group.frames += append.frames as usize;
                    group.rows += append.rows.ends.len();
                    group.bytes += append.rows.body.len();
                    // A request of the batch API comes once.
                    if append.insert.is_none() {
                        self.gathering.took(append.token);
                    }
                }
                group.jobs.push(job);
            }
        }
    }
}

//! Holds back the jobs of a stream while a bulk load is attached at its end. Publishers only see a delay.

use std::collections::VecDeque;

use super::WriterThread;
use super::job::WriterJob;

impl WriterThread {
    /// Starts holding back a stream's jobs, including those that are already deferred.
    pub(super) fn hold(&mut self, stream: u32) {
        if self.index.get(&stream).is_some_and(|index| !self.streams[*index].is_draining) {
            self.held.entry(stream).or_default();
            self.readmit_deferred();
        }
    }

    /// Queues `job` if its stream is held, and otherwise returns it.
    pub(super) fn unless_held(&mut self, job: WriterJob) -> Option<WriterJob> {
        let Some(jobs) = job.stream().filter(|_| !self.held.is_empty()).and_then(|it| self.held.get_mut(&it)) else {
            return Some(job);
        };
        jobs.push_back(job);
        None
    }

    /// Admits the held jobs of `stream`, or of all streams, ahead of later ones.
    pub(super) fn resume(&mut self, stream: Option<u32>) {
        let resumed = self.held.extract_if(|id, _| stream.is_none_or(|stream| stream == *id));
        let mut jobs: VecDeque<_> = resumed.flat_map(|(_, jobs)| jobs).collect();
        jobs.append(&mut self.admitted);
        self.admitted = jobs;
    }

    /// Routes all jobs again that were deferred for fairness between streams.
    pub(super) fn readmit_deferred(&mut self) {
        self.admitted = self.ungrouped.drain().chain(self.backfill.drain()).chain(self.admitted.drain(..)).collect();
    }
}

//! Jobs for the writer that go together.

use streamcast_journal::{Append, Job};

/// Bytes of rows at which jobs go without those that are still to be read, so that the writer commits while the rest is read.
const FULL_BYTES: usize = 32 << 10;

/// The same on the writer's own core. Only its waits for the disk overlap with reading there, and another transaction costs more
/// than that saves.
const FULL_SHARED_BYTES: usize = 256 << 10;

/// Whoever was readable at the same time shares the writer's next transaction.
#[derive(Debug)]
pub(super) struct Outbox {
    jobs: Vec<Job>,
    /// What their rows take.
    bytes: usize,
    full_bytes: usize,
}

impl Outbox {
    /// An empty one, for a shard that has its core for itself or together with the writer.
    pub(super) fn new(shares_core: bool) -> Self {
        Self { jobs: Vec::new(), bytes: 0, full_bytes: if shares_core { FULL_SHARED_BYTES } else { FULL_BYTES } }
    }

    /// Takes a frame of a plain publisher together with the one before it, if that is of the same connection and still here.
    /// Otherwise gives it back. Returns whether the jobs should go now.
    #[expect(
        clippy::result_large_err,
        reason = "it is given back as it came; a box would be an allocation for each frame"
    )]
    pub(super) fn merge(&mut self, append: Append) -> Result<bool, Append> {
        let last = match self.jobs.last_mut() {
            Some(Job::Append(last)) if last.token == append.token && last.claim.is_none() && append.claim.is_none() => {
                last
            }
            _ => return Err(append),
        };
        self.bytes += append.rows.body.len();
        last.rows.append(&append.rows, 0);
        last.frames += append.frames;
        // None of the rows is older than its stamp says.
        last.ts_us = append.ts_us;
        Ok(self.bytes >= self.full_bytes)
    }

    /// Takes a job; returns whether the jobs should go now.
    pub(super) fn push(&mut self, job: Job) -> bool {
        if let Job::Append(append) = &job {
            self.bytes += append.rows.body.len();
        }
        self.jobs.push(job);
        self.bytes >= self.full_bytes
    }

    /// The jobs, in order.
    pub(super) fn take(&mut self) -> Vec<Job> {
        self.bytes = 0;
        std::mem::take(&mut self.jobs)
    }
}

#[cfg(test)]
mod tests {
    use streamcast_proto::wire::batch::RowBatch;

    use super::*;

    fn append(token: u64, bytes: usize) -> Job {
        let rows = RowBatch { body: vec![b'x'; bytes], ends: vec![bytes as u32] };
        Job::Append(Append {
            stream: 1,
            service: 1,
            token,
            claim: None,
            first_seq: None,
            rows,
            frames: 1,
            ts_us: 0,
            insert: None,
        })
    }

    #[test]
    fn frames_of_a_plain_connection_that_follow_each_other_are_one_job() {
        let merge = |outbox: &mut Outbox, job| match job {
            Job::Append(append) => outbox.merge(append).ok(),
            _ => None,
        };
        let mut outbox = Outbox::new(false);
        assert_eq!(merge(&mut outbox, append(1, 5)), None, "nothing is there");
        outbox.push(append(1, 5));
        assert_eq!(merge(&mut outbox, append(1, 7)), Some(false));
        assert_eq!(merge(&mut outbox, append(2, 5)), None, "another connection");
        outbox.push(append(2, 5));
        assert_eq!(merge(&mut outbox, append(1, 5)), None, "the order stays");
        assert_eq!(merge(&mut outbox, append(2, FULL_BYTES)), Some(true));
        let jobs = outbox.take();
        let Job::Append(first) = &jobs[0] else { panic!("rows") };
        assert_eq!((jobs.len(), first.frames, first.rows.ends.as_slice()), (2, 2, [5, 12].as_slice()));
        let mut claimed = append(3, 5);
        if let Job::Append(append) = &mut claimed {
            append.claim = Some("p".into());
        }
        outbox.push(claimed);
        assert_eq!(merge(&mut outbox, append(3, 5)), None, "numbered rows are judged frame by frame");
    }

    #[test]
    fn small_frames_go_together_and_many_bytes_at_once() {
        let mut outbox = Outbox::new(false);
        for token in 0..200 {
            assert!(!outbox.push(append(token, 100)));
        }
        assert!(!outbox.push(Job::Note(0, 0, 0)));
        assert_eq!(outbox.take().len(), 201);
        assert!(outbox.take().is_empty());
        assert!(!outbox.push(append(1, FULL_BYTES / 2)), "what went counts no more");
        assert!(outbox.push(append(2, FULL_BYTES / 2)));
        let tokens = outbox.take().into_iter().map(|job| match job {
            Job::Append(append) => append.token,
            _ => 0,
        });
        assert_eq!(tokens.collect::<Vec<_>>(), [1, 2]);
        assert!(outbox.push(append(3, FULL_BYTES)));
    }

    #[test]
    fn on_the_writers_core_more_goes_together() {
        let mut outbox = Outbox::new(true);
        assert!(!outbox.push(append(1, FULL_SHARED_BYTES - 1)));
        assert!(outbox.push(append(2, 1)));
    }
}

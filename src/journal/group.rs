//! What one turn of the writer takes, and what it leaves for later ones.

use std::sync::Arc;

use super::job::{Append, Job};
use super::office::Errand;
use super::turns::Rounds;

/// Frames with a transaction of their own that one turn commits at most, so that others get their turn.
const MAX_ALONE_FRAMES: usize = 16;

/// Frames that one turn commits, and what ended the taking.
#[derive(Default)]
pub(super) struct Group {
    pub jobs: Vec<Job>,
    /// Of those that share a transaction.
    pub frames: usize,
    pub rows: usize,
    pub bytes: usize,
    /// What is to be done after the frames; it ends the taking.
    pub errand: Option<Errand>,
    pub stop: bool,
}

/// The jobs of streams without group commit. Each of their frames takes a sync, so other streams do not queue behind them: they
/// wait here, those of a stream in order and the streams in turns.
pub(super) struct Alone(Rounds<u32, Job>);

impl Alone {
    pub(super) fn new() -> Self {
        Self(Rounds::new())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Keeps a job, or gives it back if it need not wait. A claim waits only for the jobs of its own publisher id, which are all that
    /// its mark depends on: the frames of others may take minutes, and its connection is not read meanwhile.
    pub(super) fn keep(&mut self, stream: u32, job: Job) -> Option<Job> {
        match &job {
            Job::Claim { publisher, .. } | Job::Release { publisher, .. } => {
                let publisher = Arc::clone(publisher);
                self.0.put_behind(stream, job, |other| other.publisher() == Some(&publisher))
            }
            _ => {
                self.0.push(stream, job);
                None
            }
        }
    }

    /// All that wait, those of a stream in order.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = Job> {
        std::iter::from_fn(|| self.0.pop())
    }

    /// Gives a group its part: all, if it is the last. One that an errand has ended gets one frame, for hundreds of those
    /// may follow each other, and the frames of all other streams wait behind them.
    pub(super) fn complete(&mut self, group: &mut Group) {
        let (mut frames, most) = (0, if group.errand.is_some() { 1 } else { MAX_ALONE_FRAMES });
        while (group.stop || frames < most)
            && let Some(job) = self.0.pop()
        {
            frames += usize::from(matches!(job, Job::Append(_)));
            group.jobs.push(job);
        }
    }
}

/// What a frame counts for while it is queued.
pub(super) struct Weight {
    pub stream: usize,
    pub frames: usize,
    /// Those that the stream's counters have. Each service has its own, and those of an earlier one have gone with it.
    pub rows: usize,
    pub bytes: usize,
}

impl Weight {
    pub(super) fn new(stream: usize, append: &Append, is_of_this_service: bool) -> Self {
        let (rows, bytes) = (if is_of_this_service { append.rows.ends.len() } else { 0 }, append.rows.body.len());
        Self { stream, frames: append.frames as usize, rows, bytes }
    }
}

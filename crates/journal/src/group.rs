//! What one turn of the writer takes, and what it leaves for later ones.

use std::collections::HashMap;
use std::sync::Arc;

use super::job::{Append, Job};
use super::office::Errand;
use super::settings::JournalSettings;
use super::turns::Rounds;

/// Frames with a transaction of their own that one turn commits at most, so that others get their turn.
const MAX_ALONE_FRAMES: usize = 16;

/// The same while a backfill waits, whose transactions are short.
const MAX_ALONE_FRAMES_BESIDE_BULK: usize = 4;

/// What a stream may have in a transaction ahead of those that wait aside, in bytes, and what a row counts for beside its own.
const PASSING_BYTES: usize = 32 << 10;
const ROW_BYTES: usize = 32;

/// What a stream that waits aside gets into a transaction before it is the next one's turn, and what all get while there are several
/// streams: whoever comes meanwhile waits for that.
const TURN_BYTES: usize = 256 << 10;
const MAX_BULK_BYTES: usize = 2 << 20;

/// Transactions after the last job of another stream in which a stream does not have the writer to itself: some seconds of a backfill.
const COMPANY_TRANSACTIONS: u32 = 256;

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
    max_rows: usize,
    max_bytes: usize,
}

impl Group {
    pub(super) fn new(settings: &JournalSettings) -> Self {
        Self { max_rows: settings.max_group_rows as usize, max_bytes: settings.max_group_bytes, ..Self::default() }
    }

    /// Whether it has the first of so many `parts` of what a transaction takes.
    pub(super) fn has_filled(&self, parts: usize) -> bool {
        self.rows * parts >= self.max_rows || self.bytes * parts >= self.max_bytes
    }
}

/// Jobs of streams whose rows come faster than they are committed. A backfill fills the queue with the work of many transactions, and the live
/// rows of other streams do not queue behind it: it waits here, the jobs of a stream in order and the streams in turns.
pub(super) struct Bulk {
    waiting: Rounds<u32, Job>,
    /// Whether the last transaction had as much as one gets from here.
    is_behind: bool,
    /// What streams have brought for this transaction while that is so.
    brought_bytes: HashMap<u32, usize>,
    /// The stream of the last job, and for how many more transactions it does not count as the only one.
    last_stream: u32,
    company: u32,
}

impl Bulk {
    pub(super) fn new() -> Self {
        Self { waiting: Rounds::new(), is_behind: false, brought_bytes: HashMap::new(), last_stream: 0, company: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// A job of `stream` has come, wherever it goes.
    pub(super) fn saw(&mut self, stream: u32) {
        if std::mem::replace(&mut self.last_stream, stream) != stream {
            self.company = COMPANY_TRANSACTIONS;
        }
    }

    /// Keeps a job, or gives it back if it need not wait.
    pub(super) fn keep(&mut self, stream: u32, job: Job) -> Option<Job> {
        if !self.is_behind {
            return Some(job);
        }
        if !self.waiting.has(stream) {
            let brought = self.brought_bytes.entry(stream).or_default();
            if let Job::Append(append) = &job {
                *brought += append.rows.body.len() + ROW_BYTES * append.rows.ends.len();
            }
            if *brought <= PASSING_BYTES {
                return Some(job);
            }
        }
        self.waiting.push(stream, job);
        None
    }

    /// All that wait, those of a stream in order.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = Job> {
        std::iter::from_fn(|| self.waiting.pop())
    }

    /// Gives a group its part by `add`: one job at least. One that an errand has ended gets a turn's worth, as hundreds of those may follow.
    pub(super) fn complete(&mut self, group: &mut Group, mut add: impl FnMut(&mut Group, Job)) {
        let most_bytes = match (&group.errand, self.company) {
            (Some(_), _) => group.bytes + TURN_BYTES,
            (None, 0) => usize::MAX,
            (None, _) => group.bytes + MAX_BULK_BYTES,
        };
        self.company = self.company.saturating_sub(1);
        let has_room = |group: &Group| group.bytes < most_bytes && !group.has_filled(1);
        while !self.is_empty() {
            let turn_end = group.bytes + TURN_BYTES;
            self.waiting.pop_while(|job| {
                add(group, job);
                group.bytes < turn_end && has_room(group)
            });
            if !has_room(group) {
                break;
            }
        }
        self.brought_bytes.clear();
        self.is_behind = !self.is_empty() || group.bytes >= MAX_BULK_BYTES || group.has_filled(1);
    }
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
    pub(super) fn complete(&mut self, group: &mut Group, bulk: &Bulk) {
        let most = match (&group.errand, bulk.is_empty()) {
            (Some(_), _) => 1,
            (None, false) => MAX_ALONE_FRAMES_BESIDE_BULK,
            (None, true) => MAX_ALONE_FRAMES,
        };
        let mut frames = 0;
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

//! The way to the writer from other threads.

use std::sync::Arc;

use crossbeam_channel::Sender;
use streamcast_sys::SharedCore;

use super::job::Job;

/// What the writer is told.
pub(super) enum Command {
    Job(Job),
    /// Jobs that came together, and may be committed together.
    Jobs(Vec<Job>),
    Stop,
}

/// Sends jobs to the writer; cheap to clone, never blocks. The number of jobs is bounded by the callers:
/// at most `max_inbound` rows per stream and `max_in_flight` frames per connection are under way.
#[derive(Clone)]
pub struct JobSender {
    pub(super) queue: Sender<Command>,
    /// The writer's core, where a shard may have to know that there is work for the writer.
    pub(super) core: Arc<SharedCore>,
}

impl std::fmt::Debug for JobSender {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JobSender").field("queued", &self.queue.len()).finish()
    }
}

impl JobSender {
    /// Queues `job`. The caller has counted its rows and bytes as queued; the writer takes them off again
    /// with the outcome.
    ///
    /// # Errors
    /// Gives the job back when the writer has stopped.
    #[expect(
        clippy::result_large_err,
        reason = "it is given back as it came; a box would be an allocation for each frame"
    )]
    pub fn send(&self, job: Job) -> Result<(), Job> {
        self.core.works();
        self.queue.send(Command::Job(job)).map_err(|refused| match refused.0 {
            Command::Job(job) => job,
            Command::Jobs(_) | Command::Stop => Job::Note(0, 0, 0),
        })
    }

    /// Queues jobs in one go, so that the writer finds them all when it wakes. The same holds for them.
    ///
    /// # Errors
    /// Gives the jobs back when the writer has stopped.
    pub fn send_all(&self, jobs: Vec<Job>) -> Result<(), Vec<Job>> {
        self.core.works();
        self.queue.send(Command::Jobs(jobs)).map_err(|refused| match refused.0 {
            Command::Jobs(jobs) => jobs,
            Command::Job(_) | Command::Stop => Vec::new(),
        })
    }
}

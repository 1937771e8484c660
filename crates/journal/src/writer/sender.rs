//! The channel through which other threads submit jobs to the writer.

use std::sync::Arc;

use crossbeam_channel::Sender;
use streamcast_sys::ShardWriterYieldFlags;

use super::job::WriterJob;

/// A message on the writer's channel.
pub(crate) enum WriterMessage {
    Job(WriterJob),
    /// Jobs submitted together, which can share a transaction.
    Jobs(Vec<WriterJob>),
    Stop,
}

/// Cloneable, non-blocking handle for submitting jobs to the writer. The queue is unbounded, so callers apply
/// backpressure: at most `max_inbound` rows per stream and `max_in_flight` frames per connection.
#[derive(Clone)]
pub struct JobSender {
    queue: Sender<WriterMessage>,
    /// Declared after `queue`, so that the channel is disconnected when the last clone drops it.
    waker: Arc<WriterWaker>,
}

/// Wakes the writer on drop, so that it exits as soon as all senders are gone.
struct WriterWaker(Arc<ShardWriterYieldFlags>);

impl Drop for WriterWaker {
    fn drop(&mut self) {
        self.0.wake_writer();
    }
}

impl std::fmt::Debug for JobSender {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JobSender").field("queued", &self.queue.len()).finish()
    }
}

impl JobSender {
    pub(super) fn new(queue: Sender<WriterMessage>, core: Arc<ShardWriterYieldFlags>) -> Self {
        Self { queue, waker: Arc::new(WriterWaker(core)) }
    }

    /// Creates the sender of a process that has no journal. It returns every job, as if the writer had stopped.
    #[must_use]
    pub fn disconnected() -> Self {
        Self::new(crossbeam_channel::unbounded().0, Arc::default())
    }

    /// Queues `job`. The caller must already have added its rows and bytes to the queue gauges; the writer subtracts
    /// them when the outcome is known.
    ///
    /// # Errors
    /// Returns the job if the writer has stopped.
    #[expect(clippy::result_large_err, reason = "the error returns the argument, which is passed by value anyway")]
    pub fn send(&self, job: WriterJob) -> Result<(), WriterJob> {
        self.submit(WriterMessage::Job(job)).map_err(|rejected| match rejected {
            WriterMessage::Job(job) => job,
            // Unreachable in practice: a failed send returns the message that was sent, which is always a `Job`.
            WriterMessage::Jobs(_) | WriterMessage::Stop => WriterJob::SetInterest { stream: 0, shard: 0, on: false },
        })
    }

    /// Queues several jobs as one message, so that the writer sees them all when it wakes. Queue accounting is as for
    /// [`JobSender::send`].
    ///
    /// # Errors
    /// Returns the jobs if the writer has stopped.
    pub fn send_all(&self, jobs: Vec<WriterJob>) -> Result<(), Vec<WriterJob>> {
        self.submit(WriterMessage::Jobs(jobs)).map_err(|rejected| match rejected {
            WriterMessage::Jobs(jobs) => jobs,
            WriterMessage::Job(_) | WriterMessage::Stop => Vec::new(),
        })
    }

    /// Queues a message and wakes the writer.
    #[expect(clippy::result_large_err, reason = "the error returns the argument, which is passed by value anyway")]
    pub(super) fn submit(&self, message: WriterMessage) -> Result<(), WriterMessage> {
        self.waker.0.set_writer_busy();
        self.queue.send(message).map_err(|rejected| rejected.0)?;
        self.waker.0.wake_writer();
        Ok(())
    }
}

//! Gauges of the publish frames that are in the writer's queue or wait for it.

use std::sync::atomic::Ordering::Relaxed;

use streamcast_journal::WriterJob;

use super::BufferedPublishFrame;
use crate::app::{ConnectionSession, PubSubSessionHandler, PubSubShardEngine};

impl PubSubSessionHandler {
    /// Releases the queue capacity of a job that the stopped writer did not accept.
    pub(crate) fn release_unsent_job(&self, job: WriterJob) {
        let WriterJob::Append(append) = job else { return };
        if let Some(stream) = self.streams.find_by_journal_id(append.stream) {
            stream.shared.queued_rows.fetch_sub(append.rows.count() as i64, Relaxed);
        }
        self.context.process.load.queued_bytes.fetch_sub(append.rows.body.len() as i64, Relaxed);
    }

    /// Updates the gauge of bytes waiting for queue capacity.
    pub(crate) fn measure_backpressured(&self, engine: &mut PubSubShardEngine) {
        let waiting = self.hubs.iter().flat_map(|hub| &hub.waiting_publishers);
        let sizes = waiting.map(|id| match engine.session(*id) {
            Some(ConnectionSession::Publisher(session)) => {
                session.backpressured.as_ref().map_or(0, |waiting_frame| match &waiting_frame.buffered {
                    BufferedPublishFrame::Parsed(_) => waiting_frame.size.bytes,
                    BufferedPublishFrame::Text(text) => text.len(),
                })
            }
            _ => 0,
        });
        self.counters().backpressured_bytes.store(sizes.sum::<usize>() as i64, Relaxed);
    }
}

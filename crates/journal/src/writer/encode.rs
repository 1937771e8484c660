//! Encodes committed rows as the block of WebSocket frames that all subscribers share.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, Release};

use streamcast_proto::{CommitProof, DurableOffset, EncodedFrameBatch, RowBatch, build_block, row_frame_bytes};

use super::job::StreamAdvance;
use super::plan::{UncommittedRowBatch, WriterStreamState};
use crate::storage::timestamps::TimestampRun;

impl WriterStreamState {
    /// Updates the stream's shared state after `batch` was committed, and returns the message for its subscribers.
    pub(crate) fn announce(
        &self,
        batch: &UncommittedRowBatch,
        wants_frames: bool,
        proof: &CommitProof,
    ) -> StreamAdvance {
        let encode = if wants_frames { encode_block } else { measure_block };
        let (block, frame_bytes) = encode(batch.first.into_durable(proof), &batch.rows, &batch.runs);
        let (count, last_ts_us) = (batch.count(), batch.last_ts_us());
        if let Some(shared) = &self.shared {
            // Stored first, so that a reader of the end offset sees a timestamp that covers all rows below it.
            shared.last_send_us.store(last_ts_us, Relaxed);
            shared.end_offset.store(self.end.durable(), Release);
            shared.metrics.rows_total.fetch_add(u64::from(count), Relaxed);
            shared.frame_bytes_total.fetch_add(frame_bytes, Relaxed);
            shared.last_send_after_us.store(shared.started.1.elapsed().as_micros() as i64, Relaxed);
        }
        (self.id, Arc::new(block), count, last_ts_us)
    }
}

/// Encodes `rows` as frames, starting at offset `first` with the timestamps `runs`. Returns the block and its size in
/// bytes. Requiring a [`DurableOffset`] ensures that only committed rows are encoded.
pub(crate) fn encode_block(first: DurableOffset, rows: &RowBatch, runs: &[TimestampRun]) -> (EncodedFrameBatch, u64) {
    let stamps: Vec<(u32, i64)> = runs.iter().map(|run| (run.rows, run.ts_us)).collect();
    let block = build_block(Some(first.get()), &stamps, rows.iter(), rows.body.len());
    let bytes = block.frames.len() as u64;
    (block, bytes)
}

/// Used instead of encoding rows as WebSocket frames when a stream has no subscribers. Returns a message that carries
/// only the new end offset, and the size that the frames would have had.
pub(crate) fn measure_block(first: DurableOffset, rows: &RowBatch, runs: &[TimestampRun]) -> (EncodedFrameBatch, u64) {
    let stamps = runs.iter().flat_map(|run| std::iter::repeat_n(run.ts_us, run.rows as usize));
    let frames = rows.iter().zip(stamps).zip(first.get()..);
    let bytes = frames.map(|((row, ts_us), offset)| row_frame_bytes(Some(offset), ts_us, row.len()) as u64).sum();
    (EncodedFrameBatch { end_offset: Some(first.get() + rows.count() as i64), ..EncodedFrameBatch::default() }, bytes)
}

//! Encodes committed rows as the block of WebSocket frames that all subscribers share.

use streamcast_proto::{DurableOffset, EncodedFrameBatch, RowBatch, build_block, row_frame_bytes};

use crate::storage::timestamps::TimestampRun;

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

//! Encodes committed rows as the block of WebSocket frames that all subscribers share.

use streamcast_proto::{DurableOffset, FrameBlock, RowBatch, build_block, row_frame_bytes};

use crate::storage::timestamps::TimestampRun;

/// Encodes `rows` as frames, starting at offset `first` with the timestamps `runs`. Returns the block and its size in
/// bytes. Requiring a [`DurableOffset`] ensures that only committed rows are encoded.
pub(crate) fn encode_block(first: DurableOffset, rows: &RowBatch, runs: &[TimestampRun]) -> (FrameBlock, u64) {
    let stamps: Vec<(u32, i64)> = runs.iter().map(|run| (run.rows, run.ts_us)).collect();
    let block = build_block(Some(first.get()), &stamps, rows.iter(), rows.body.len());
    let bytes = block.frames.len() as u64;
    (block, bytes)
}

/// Skips encoding for a stream without subscribers: returns a `FrameBlock` with only the new end offset, and the size
/// that the encoded frames would have had.
pub(crate) fn measure_block(first: DurableOffset, rows: &RowBatch, runs: &[TimestampRun]) -> (FrameBlock, u64) {
    let stamps = runs.iter().flat_map(|run| std::iter::repeat_n(run.ts_us, run.rows as usize));
    let frames = rows.iter().zip(stamps).zip(first.get()..);
    let bytes = frames.map(|((row, ts_us), offset)| row_frame_bytes(Some(offset), ts_us, row.len()) as u64).sum();
    (FrameBlock { end_offset: Some(first.get() + rows.count() as i64), ..FrameBlock::default() }, bytes)
}

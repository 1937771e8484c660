//! Batches a shard's jobs for the journal writer.

use streamcast_journal::{AppendRequest, WriterJob};

/// Row bytes at which a batch is submitted early, so that the writer commits while the shard keeps reading.
const FLUSH_BYTES: usize = 32 << 10;

/// Row bytes at which batched jobs are submitted early if the journal writer shares the shard's core. It is higher
/// there, because only the writer's disk waits can overlap with socket reads, which saves less than an extra
/// transaction costs.
const SHARED_CORE_FLUSH_BYTES: usize = 256 << 10;

/// Jobs collected in one loop iteration and submitted together, so that they share a transaction.
#[derive(Debug)]
pub(super) struct WriterJobBatch {
    jobs: Vec<WriterJob>,
    /// Total size in bytes of the rows in the batched journal writer jobs.
    bytes: usize,
    flush_bytes: usize,
}

impl WriterJobBatch {
    /// Creates an empty batch. `shares_core` is whether the writer runs on the shard's core.
    pub(super) fn new(shares_core: bool) -> Self {
        Self {
            jobs: Vec::new(),
            bytes: 0,
            flush_bytes: if shares_core { SHARED_CORE_FLUSH_BYTES } else { FLUSH_BYTES },
        }
    }

    /// Merges an append request into the last batched writer job, if both come from the same connection and have no
    /// publisher id; otherwise returns the request as the error. On success, returns whether the batch is large enough
    /// to submit now.
    #[expect(
        clippy::result_large_err,
        reason = "the error returns the request unchanged; boxing it would allocate per frame"
    )]
    pub(super) fn merge(&mut self, append: AppendRequest) -> Result<bool, AppendRequest> {
        let last = match self.jobs.last_mut() {
            Some(WriterJob::Append(last))
                if last.token == append.token && last.claim.is_none() && append.claim.is_none() =>
            {
                last
            }
            _ => return Err(append),
        };
        self.bytes += append.rows.body.len();
        last.frames.push(last.rows.count());
        last.rows.append(&append.rows, 0);
        // A merged append takes the later of the two timestamps, so that no row is stamped before it arrived.
        last.ts_us = append.ts_us;
        Ok(self.bytes >= self.flush_bytes)
    }

    /// Adds a job for the journal writer to the batch. Returns whether the batch is now large enough to submit.
    pub(super) fn push(&mut self, job: WriterJob) -> bool {
        if let WriterJob::Append(append) = &job {
            self.bytes += append.rows.body.len();
        }
        self.jobs.push(job);
        self.bytes >= self.flush_bytes
    }

    /// Empties the batch and returns its journal writer jobs in order.
    pub(super) fn take(&mut self) -> Vec<WriterJob> {
        self.bytes = 0;
        std::mem::take(&mut self.jobs)
    }
}

#[cfg(test)]
mod tests {
    use streamcast_proto::RowBatch;

    use super::*;

    fn append(token: u64, bytes: usize) -> WriterJob {
        let rows = RowBatch { body: vec![b'x'; bytes], ends: vec![bytes as u32] };
        WriterJob::Append(AppendRequest {
            stream: 1,
            generation: 1,
            token,
            claim: None,
            first_seq: None,
            rows,
            frames: Default::default(),
            ts_us: 0,
            insert: None,
        })
    }

    #[test]
    fn consecutive_frames_of_plain_publisher_are_merged() {
        let merge = |batch: &mut WriterJobBatch, job| match job {
            WriterJob::Append(append) => batch.merge(append).ok(),
            _ => None,
        };
        let mut batch = WriterJobBatch::new(false);
        assert_eq!(merge(&mut batch, append(1, 5)), None, "the batch is empty");
        batch.push(append(1, 5));
        assert_eq!(merge(&mut batch, append(1, 7)), Some(false));
        assert_eq!(merge(&mut batch, append(2, 5)), None, "another connection");
        batch.push(append(2, 5));
        assert_eq!(merge(&mut batch, append(1, 5)), None, "merging must not reorder jobs");
        assert_eq!(merge(&mut batch, append(2, FLUSH_BYTES)), Some(true));
        let jobs = batch.take();
        let WriterJob::Append(first) = &jobs[0] else { panic!("rows") };
        assert_eq!((jobs.len(), first.frames.count(), first.rows.ends.as_slice()), (2, 2, [5, 12].as_slice()));
        let mut claimed = append(3, 5);
        if let WriterJob::Append(append) = &mut claimed {
            append.claim = Some("p".into());
        }
        batch.push(claimed);
        assert_eq!(merge(&mut batch, append(3, 5)), None, "exactly-once frames are never merged");
    }

    #[test]
    fn batch_is_flushed_at_byte_threshold() {
        let mut batch = WriterJobBatch::new(false);
        for token in 0..200 {
            assert!(!batch.push(append(token, 100)));
        }
        assert!(!batch.push(WriterJob::SetInterest { stream: 0, shard: 0, on: false }));
        assert_eq!(batch.take().len(), 201);
        assert!(batch.take().is_empty());
        assert!(!batch.push(append(1, FLUSH_BYTES / 2)), "take resets the byte count");
        assert!(batch.push(append(2, FLUSH_BYTES / 2)));
        let tokens = batch.take().into_iter().map(|job| match job {
            WriterJob::Append(append) => append.token,
            _ => 0,
        });
        assert_eq!(tokens.collect::<Vec<_>>(), [1, 2]);
        assert!(batch.push(append(3, FLUSH_BYTES)));
    }

    #[test]
    fn shared_core_uses_larger_threshold() {
        let mut batch = WriterJobBatch::new(true);
        assert!(!batch.push(append(1, SHARED_CORE_FLUSH_BYTES - 1)));
        assert!(batch.push(append(2, 1)));
    }
}

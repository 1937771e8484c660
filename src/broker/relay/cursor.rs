//! Upstream connections that replay rows, and are kept between the pages of a replay.

use std::sync::{Arc, Mutex};
use std::time::Instant;

use streamcast_client::SubscriberMessage;
use streamcast_proto::EncodedFrameBatch;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::cache::{CACHE_TTL, RowSegment};
use super::node::lock;
use super::stream::push_row;
use super::upstream::{UpstreamConnection, UpstreamError};

/// Size at which a fetched page ends.
pub(super) const PAGE_BYTES: usize = 256 << 10;

/// An upstream connection that replays unfiltered rows.
pub(super) struct ReplayCursor {
    pub connection: UpstreamConnection,
    /// All rows below this offset have been read or are skipped.
    pub next: i64,
    /// The stream's count of erasures before the connection was opened.
    pub erasures: u64,
}

impl ReplayCursor {
    /// Reads rows below `limit` into `page`. Cancel-safe. If offsets just below the limit have no rows, the cursor may
    /// end up beyond it.
    pub(super) async fn read(&mut self, page: &mut EncodedFrameBatch, limit: i64) -> Result<(), UpstreamError> {
        loop {
            self.next = self.connection.progress.skip_empty_offsets(self.next);
            if self.next >= limit || page.frames.len() >= PAGE_BYTES {
                return Ok(());
            }
            let SubscriberMessage::Row(row) = self.connection.next().await? else { continue };
            let offset = row.offset.unwrap_or_default().cast_signed();
            if (self.next..limit).contains(&offset) {
                push_row(page, &row);
            }
            self.next = self.next.max(offset.saturating_add(1));
        }
    }
}

struct IdleCursor {
    cursor: ReplayCursor,
    /// The page that the cursor read last. If the cache evicted it first, its replay would need a new connection.
    page: Option<RowSegment>,
    used_at: Instant,
    permit: OwnedSemaphorePermit,
}

/// The cursors of one stream that wait for their replay to ask for the next page, least recently used first.
#[derive(Default)]
pub(super) struct IdleCursors(Mutex<Vec<IdleCursor>>);

impl IdleCursors {
    /// Keeps `cursor` under one of the relay's `permits`. If none is free, it replaces the stream's oldest cursor.
    pub(super) fn keep(&self, cursor: ReplayCursor, page: Option<RowSegment>, permits: &Arc<Semaphore>) {
        let mut idle = lock(&self.0);
        let permit = match Arc::clone(permits).try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) if idle.is_empty() => return,
            Err(_) => idle.remove(0).permit,
        };
        idle.push(IdleCursor { cursor, page, used_at: Instant::now(), permit });
    }

    /// Returns the kept page that contains `offset`, unless the stream has had further `erasures` since.
    pub(super) fn find_page(&self, offset: i64, erasures: u64) -> Option<RowSegment> {
        let idle = lock(&self.0);
        let mut pages = idle.iter().filter(|it| it.cursor.erasures == erasures).filter_map(|it| it.page.as_ref());
        pages.find(|page| (page.start..page.end()).contains(&offset)).cloned()
    }

    /// Takes the cursor that is nearest to `offset` and at most `max_skipped` offsets below it, and moves it there.
    pub(super) fn take(&self, offset: i64, max_skipped: i64, erasures: u64) -> Option<ReplayCursor> {
        let mut idle = lock(&self.0);
        idle.retain(|it| it.cursor.erasures == erasures);
        let distances = idle.iter().map(|it| offset.saturating_sub(it.cursor.next)).zip(0..);
        let (_, nearest) = distances.filter(|(distance, _)| (0..=max_skipped).contains(distance)).min()?;
        Some(ReplayCursor { next: offset, ..idle.remove(nearest).cursor })
    }

    /// Closes the cursors whose rows are as old as those that leave the cache.
    pub(super) fn close_expired(&self) {
        lock(&self.0).retain(|it| it.used_at.elapsed() < CACHE_TTL);
    }
}

//! Reading on and on: to the head of the moment and no further, or for as long as somebody reads.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::answers::Watch;
use super::error::ApiError;
use super::read::{NEAR_ITEMS, Wanted};
use super::service::{Service, Stream};
use super::shared::{MAX_READ_BYTES, Shared};

/// Bytes of frames that are read at once.
const PIECE_BYTES: usize = 512 << 10;

/// How long a row for which there was no room is not in memory either.
const READ_AGAIN: Duration = Duration::from_secs(1);

/// A read in pieces.
pub struct Follower {
    service: Arc<Service>,
    stream: Arc<Stream>,
    wanted: Wanted,
    /// What was read before anybody asked.
    first: Option<Arc<Shared>>,
    /// Where it ends; it does not if absent.
    until: Option<i64>,
    watch: Option<Watch>,
    lacks_room: bool,
}

impl Follower {
    /// A read up to the present head. The first piece is read already, so that what is wrong is known.
    ///
    /// # Errors
    /// As [`Service::read_until`].
    pub async fn to_head(service: Arc<Service>, stream: Arc<Stream>, wanted: Wanted) -> Result<Self, ApiError> {
        let until = Some(stream.end());
        let mut follower = Self { service, stream, wanted, first: None, until, watch: None, lacks_room: false };
        follower.first = Some(follower.read().await?);
        Ok(follower)
    }

    /// A read without end.
    ///
    /// # Errors
    /// As [`Service::read_until`], and 429 when too many follow already.
    pub async fn for_ever(service: Arc<Service>, stream: Arc<Stream>, wanted: Wanted) -> Result<Self, ApiError> {
        let (watch, wanted) = (Some(service.watch(&stream)?), Wanted { is_following: true, ..wanted });
        let mut follower = Self { service, stream, wanted, first: None, until: None, watch, lacks_room: false };
        follower.first = Some(follower.read().await?);
        Ok(follower)
    }

    /// The stream.
    #[must_use]
    pub fn stream(&self) -> &Arc<Stream> {
        &self.stream
    }

    /// The boundary at which it ends.
    #[must_use]
    pub fn until(&self) -> Option<i64> {
        self.until.filter(|until| *until > self.stream.served.first_offset)
    }

    /// Whether the last piece was empty because there was no room for its first row.
    #[must_use]
    pub fn lacks_room(&self) -> bool {
        self.lacks_room
    }

    /// The next piece; without rows once `deadline` has passed and none has come. `None` at the end.
    ///
    /// # Errors
    /// As [`Service::read_until`].
    pub async fn next(&mut self, deadline: Instant) -> Result<Option<Arc<Shared>>, ApiError> {
        if let Some(first) = self.first.take()
            && first.rows > 0
        {
            return Ok(Some(first));
        }
        loop {
            let found = match &self.watch {
                None if self.wanted.after.is_none_or(|after| self.until.is_some_and(|until| after >= until)) => {
                    return Ok(None);
                }
                None => {
                    self.service.still_served(&self.stream)?;
                    self.read().await
                }
                Some(watch) => {
                    let (wanted, max_bytes) = self.piece();
                    let next = self.service.read_next(&self.stream, &wanted, watch, max_bytes, deadline).await;
                    next.inspect(|next| self.wanted.after = next.next)
                }
            };
            // A long row that has found no room is read again: an answer that has begun cannot be refused.
            self.lacks_room = found.as_ref().is_err_and(|error| error.status == 429);
            let found = if self.lacks_room {
                tokio::time::sleep(READ_AGAIN).await;
                Arc::default()
            } else {
                found?
            };
            if found.rows > 0 || Instant::now() >= deadline {
                return Ok(Some(found));
            }
        }
    }

    /// The next piece of a read without end, and its most bytes. Far from the head, pieces end at round offsets, where readers meet
    /// unless holes carry them past, and are small enough to be remembered.
    fn piece(&self) -> (Wanted, usize) {
        let wanted = self.wanted.clone();
        match wanted.behind(self.stream.end()).filter(|(_, items)| *items > NEAR_ITEMS) {
            Some((after, _)) => {
                (Wanted { limit: (NEAR_ITEMS - after % NEAR_ITEMS) as usize, ..wanted }, MAX_READ_BYTES)
            }
            None => (wanted, PIECE_BYTES),
        }
    }

    async fn read(&mut self) -> Result<Arc<Shared>, ApiError> {
        let found = match self.until {
            None => {
                let (wanted, max_bytes) = self.piece();
                self.service.read_shared(&self.stream, &wanted, max_bytes, None).await?
            }
            until => Shared::new(self.service.read_until(&self.stream, &self.wanted, until, PIECE_BYTES).await?),
        };
        self.wanted.after = found.next;
        Ok(found)
    }
}

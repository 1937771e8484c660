//! Memory that requests share: of bodies, of the rows that they become, of answers, and of filters.
//!
//! A read takes room for its rows as they come, and whoever takes the answer away gives the room back. Where
//! there is none, pages get shorter: a reader who is slow costs others a few more requests, and no refusals.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::error::ApiError;
use super::limits::{FREE_ANSWER_BYTES, MAX_ANSWER_WAIT, MAX_QUEUE_WAIT};

/// Bytes of a unit.
const UNIT_BYTES: usize = 1 << 10;

/// So much memory, for all requests: for their bodies, their rows, their answers or their filters.
#[derive(Debug)]
pub struct Room {
    free: Arc<Semaphore>,
    all_units: usize,
}

/// What one answer has of it; given back once the last copy is gone.
pub type Taken = Option<Arc<OwnedSemaphorePermit>>;

/// What an answer in the making has of the room.
pub(super) struct Growing<'a> {
    room: &'a Room,
    taken: Option<OwnedSemaphorePermit>,
}

impl Room {
    pub(super) fn new(bytes: usize) -> Self {
        let all_units = bytes / UNIT_BYTES;
        Self { free: Arc::new(Semaphore::new(all_units)), all_units }
    }

    /// So many bytes of it: 429 when there is none for a while.
    pub(super) async fn take(&self, bytes: usize) -> Result<OwnedSemaphorePermit, ApiError> {
        let units = self.units(bytes).max(1) as u32;
        match tokio::time::timeout(MAX_QUEUE_WAIT, Arc::clone(&self.free).acquire_many_owned(units)).await {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) | Err(_) => Err(full()),
        }
    }

    /// The same for what is in memory already, and so cannot wait.
    pub(super) fn take_now(&self, bytes: usize) -> Result<OwnedSemaphorePermit, ApiError> {
        Arc::clone(&self.free).try_acquire_many_owned(self.units(bytes) as u32).map_err(|_| full())
    }

    /// Units for so many bytes, but no more than there are.
    fn units(&self, bytes: usize) -> usize {
        bytes.div_ceil(UNIT_BYTES).min(self.all_units)
    }

    /// For an answer that has nothing yet.
    pub(super) fn begin(&self) -> Growing<'_> {
        Growing { room: self, taken: None }
    }
}

impl Growing<'_> {
    /// How many bytes the answer could have at this moment.
    pub fn within_reach(&self) -> usize {
        FREE_ANSWER_BYTES.max((self.had() + self.room.free.available_permits()) * UNIT_BYTES)
    }

    /// How many bytes the answer may have, of the `wanted` ones: all if there is room, and never fewer than are free of charge.
    pub fn reach(&mut self, wanted: usize) -> usize {
        let had = self.had();
        let missing = self.room.units(wanted).saturating_sub(had);
        if wanted > FREE_ANSWER_BYTES && missing > 0 {
            match Arc::clone(&self.room.free).try_acquire_many_owned(missing as u32) {
                Ok(more) => self.add(more),
                Err(_) => return FREE_ANSWER_BYTES.max(had * UNIT_BYTES),
            }
        }
        wanted
    }

    /// Ends the answer at so many bytes, and gives back what it has too much. One that has more than it has room for, as a
    /// single row may, waits for it.
    ///
    /// # Errors
    /// 429 when there is none for a while.
    pub async fn end(mut self, bytes: usize) -> Result<Taken, ApiError> {
        if bytes <= FREE_ANSWER_BYTES {
            return Ok(None);
        }
        let had = self.had();
        let needed = self.room.units(bytes);
        if needed > had {
            let missing = Arc::clone(&self.room.free).acquire_many_owned((needed - had) as u32);
            match tokio::time::timeout(MAX_ANSWER_WAIT, missing).await {
                Ok(Ok(more)) => self.add(more),
                Ok(Err(_)) | Err(_) => {
                    return Err(ApiError::busy("too many large answers wait to be read; try again"));
                }
            }
        } else if let Some(taken) = &mut self.taken {
            drop(taken.split(had - needed));
        }
        Ok(self.taken.map(Arc::new))
    }

    /// The units that it has.
    fn had(&self) -> usize {
        self.taken.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }

    fn add(&mut self, more: OwnedSemaphorePermit) {
        match &mut self.taken {
            Some(taken) => taken.merge(more),
            None => self.taken = Some(more),
        }
    }
}

fn full() -> ApiError {
    ApiError::busy("too many large requests are under way; try again")
}

/// What is kept of room that was taken, for so many bytes; the rest is free again.
pub(super) fn keep(mut taken: OwnedSemaphorePermit, bytes: usize) -> Option<OwnedSemaphorePermit> {
    let units = bytes.div_ceil(UNIT_BYTES).min(taken.num_permits());
    taken.split(units)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_ANSWERS_BYTES: usize = 256 << 20;
    const ALL: usize = MAX_ANSWERS_BYTES / UNIT_BYTES;

    #[tokio::test]
    async fn an_answer_takes_what_it_needs_and_gives_it_back() {
        let room = Room::new(MAX_ANSWERS_BYTES);
        let mut small = room.begin();
        assert_eq!(small.reach(FREE_ANSWER_BYTES), FREE_ANSWER_BYTES);
        assert!(small.end(FREE_ANSWER_BYTES).await.expect("free of charge").is_none());
        let mut large = room.begin();
        assert_eq!(large.reach(1 << 20), 1 << 20);
        assert_eq!(large.reach(3 << 20), 3 << 20);
        assert_eq!(room.free.available_permits(), ALL - (3 << 10));
        let taken = large.end(2 << 20).await.expect("less than it has");
        assert_eq!(room.free.available_permits(), ALL - (2 << 10));
        let copy = taken.clone();
        drop(taken);
        assert_eq!(room.free.available_permits(), ALL - (2 << 10), "somebody still has it");
        drop(copy);
        assert_eq!(room.free.available_permits(), ALL);
    }

    #[tokio::test]
    async fn without_room_answers_are_short_and_only_a_row_that_is_long_itself_is_refused() {
        let room = Room::new(MAX_ANSWERS_BYTES);
        let mut first = room.begin();
        assert_eq!(first.reach(MAX_ANSWERS_BYTES - (100 << 10)), MAX_ANSWERS_BYTES - (100 << 10));
        let mut second = room.begin();
        assert_eq!(second.reach(100 << 10), 100 << 10);
        assert_eq!(second.reach(200 << 10), 100 << 10, "what it has");
        let mut third = room.begin();
        assert_eq!(third.reach(1 << 20), FREE_ANSWER_BYTES);
        assert!(third.end(FREE_ANSWER_BYTES).await.is_ok());
        assert_eq!(room.begin().end(1 << 20).await.expect_err("no room").status, 429);
        let taken = first.end(1 << 20).await;
        assert!(room.begin().end(1 << 20).await.is_ok());
        drop((taken, second));
        assert_eq!(room.free.available_permits(), ALL);
    }
}

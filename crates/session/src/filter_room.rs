//! Memory for the filters of one shard's subscribers. A list of thousands of values takes some seventy times its text.

use std::rc::Rc;

use streamcast_proto::schema::{Filter, Predicate};
use streamcast_proto::wire::CloseReason;
use streamcast_shards::{Charge, Meter};

/// What the filters of a shard may take, and do.
pub(super) struct FilterRoom {
    most_bytes: u64,
    taken: Meter,
}

impl FilterRoom {
    pub(super) fn new(most_bytes: u64) -> Self {
        Self { most_bytes, taken: Meter::default() }
    }

    pub(super) fn taken_bytes(&self) -> u64 {
        self.taken.bytes()
    }

    /// Room for a subscriber's filter until it is dropped, or what to tell the subscriber. One that comes back has what it `left`.
    pub(super) fn take(
        &self,
        filter: &Filter,
        predicate: &Predicate,
        left: Option<&Rc<Charge>>,
    ) -> Result<Rc<Charge>, CloseReason> {
        // The text may be long of a value that it repeats.
        let bytes = filter.text().len() + predicate.memory_bytes();
        if let Some(left) = left.filter(|left| left.bytes() >= bytes) {
            return Ok(Rc::clone(left));
        }
        if bytes > Predicate::SMALL_BYTES && self.taken_bytes() + bytes as u64 > self.most_bytes {
            // Clients take a 4400 for final, so it is for a filter that never fits.
            return Err(if bytes as u64 > self.most_bytes {
                CloseReason::BadRequest { detail: "no room for so long a where; name fewer values".to_owned() }
            } else {
                CloseReason::NoRoomForFilter
            });
        }
        Ok(Rc::new(self.taken.charge(bytes)))
    }
}

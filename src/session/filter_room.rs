//! Memory for the filters of one shard's subscribers. A list of thousands of values takes some seventy times its text.

use std::cell::Cell;
use std::rc::Rc;

use crate::schema::Predicate;

/// A filter up to this size is never refused, in bytes: a connection may have as much for other things.
const SMALL_BYTES: u64 = 48 << 10;

/// What the filters of a shard may take, and do.
pub(super) struct FilterRoom {
    most_bytes: u64,
    taken_bytes: Rc<Cell<u64>>,
}

/// The room of one filter, until it is dropped.
pub(super) struct Taken {
    bytes: u64,
    of: Rc<Cell<u64>>,
}

impl FilterRoom {
    pub(super) fn new(most_bytes: u64) -> Self {
        Self { most_bytes, taken_bytes: Rc::default() }
    }

    pub(super) fn taken_bytes(&self) -> u64 {
        self.taken_bytes.get()
    }

    /// Room for a subscriber's filter, or what to tell the subscriber.
    pub(super) fn take(&self, predicate: &Predicate) -> Result<Taken, String> {
        let bytes = predicate.memory_bytes() as u64;
        if bytes > SMALL_BYTES && self.taken_bytes() + bytes > self.most_bytes {
            return Err("no room for so long a where now; name fewer values, or ask again later".to_owned());
        }
        self.taken_bytes.set(self.taken_bytes() + bytes);
        Ok(Taken { bytes, of: Rc::clone(&self.taken_bytes) })
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        self.of.set(self.of.get() - self.bytes);
    }
}

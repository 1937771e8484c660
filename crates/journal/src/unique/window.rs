//! The set of keys that a stream has stored recently, bounded by time and by count.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hash, Hasher};

/// The hash of a row's unique key.
pub type KeyHash = [u8; 16];

/// The hash of a row that was erased, or whose key has a null. Such a row has no duplicates.
pub(crate) const NO_KEY: KeyHash = [0; 16];

/// Number of hash tables per stream. Rebuilding one of them delays a commit only briefly.
const TABLES: usize = 64;

/// Keys expire in about this many groups, so a key outlasts the window by at most this fraction of it.
const GROUPS: usize = 1024;

/// A key in a table. It is a hash already, so it is not hashed again.
#[derive(Clone, Copy, PartialEq, Eq)]
struct TableKey(KeyHash);

impl Hash for TableKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64((u128::from_le_bytes(self.0) >> 64) as u64);
    }
}

#[derive(Default)]
struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn write(&mut self, _: &[u8]) {
        debug_assert!(false, "a table key writes one integer");
    }

    fn write_u64(&mut self, value: u64) {
        self.0 = value;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// Maps keys to the offsets of their rows. Expired keys stay until the table is full.
type KeyTable = HashMap<TableKey, i64, BuildHasherDefault<IdentityHasher>>;

/// Consecutive rows whose keys expire together.
struct KeyGroup {
    first_ts_us: i64,
    last_ts_us: i64,
    end_offset: i64,
    keys: usize,
}

/// The keys of a stream's recent rows.
pub(super) struct KeyWindow {
    tables: Vec<KeyTable>,
    groups: VecDeque<KeyGroup>,
    /// Offset below which keys have expired.
    floor: i64,
    keys: usize,
    window_us: i64,
    max_keys: usize,
    /// Whether keys have expired early, because there were more than `max_keys`.
    pub has_overflowed: bool,
}

impl KeyWindow {
    pub(super) fn new(window_us: i64, max_keys: usize) -> Self {
        let tables = vec![KeyTable::default(); TABLES];
        Self { tables, groups: VecDeque::new(), floor: i64::MIN, keys: 0, window_us, max_keys, has_overflowed: false }
    }

    pub(super) fn floor(&self) -> i64 {
        self.floor
    }

    /// Returns the offset of the unexpired row with `key`.
    #[inline]
    pub(super) fn get(&self, key: KeyHash) -> Option<i64> {
        let offset = self.tables[usize::from(key[0]) % TABLES].get(&TableKey(key));
        offset.copied().filter(|offset| *offset >= self.floor)
    }

    /// Records the key of the row at `offset`. Offsets and timestamps must not decrease.
    #[inline]
    pub(super) fn insert(&mut self, key: KeyHash, offset: i64, ts_us: i64) {
        if key != NO_KEY {
            let table = &mut self.tables[usize::from(key[0]) % TABLES];
            if table.len() == table.capacity() {
                rebuild(table, self.floor);
            }
            table.insert(TableKey(key), offset);
        }
        let has_room = |group: &&mut KeyGroup| {
            group.keys < self.max_keys / GROUPS
                && ts_us.saturating_sub(group.first_ts_us) <= self.window_us / GROUPS as i64
        };
        match self.groups.back_mut().filter(has_room) {
            Some(group) => {
                group.last_ts_us = ts_us;
                group.end_offset = offset + 1;
                group.keys += 1;
            }
            None => {
                let group = KeyGroup { first_ts_us: ts_us, last_ts_us: ts_us, end_offset: offset + 1, keys: 1 };
                self.groups.push_back(group);
            }
        }
        self.keys += 1;
        if self.keys > self.max_keys {
            self.has_overflowed = true;
            self.expire_oldest();
        }
    }

    /// Expires the keys whose window has ended at `now_us`.
    pub(super) fn expire(&mut self, now_us: i64) {
        while self.groups.front().is_some_and(|group| now_us.saturating_sub(group.last_ts_us) >= self.window_us) {
            self.expire_oldest();
        }
    }

    fn expire_oldest(&mut self) {
        if let Some(group) = self.groups.pop_front() {
            self.floor = group.end_offset;
            self.keys -= group.keys;
        }
    }

    /// Forgets `key` if it belongs to the row at `offset`.
    pub(super) fn remove(&mut self, key: KeyHash, offset: i64) {
        if self.get(key) == Some(offset) {
            self.tables[usize::from(key[0]) % TABLES].remove(&TableKey(key));
        }
    }

    /// Forgets `keys`, the last ones inserted, whose offsets from `first_offset` on will be assigned again.
    pub(super) fn roll_back(&mut self, first_offset: i64, keys: &[KeyHash]) {
        for key in keys {
            self.tables[usize::from(key[0]) % TABLES].remove(&TableKey(*key));
        }
        self.floor = self.floor.min(first_offset);
        let mut excess = keys.len().min(self.keys);
        self.keys -= excess;
        while let Some(group) = self.groups.back_mut() {
            if group.keys > excess {
                group.keys -= excess;
                group.end_offset = group.end_offset.min(first_offset);
                break;
            }
            excess -= group.keys;
            self.groups.pop_back();
        }
    }
}

/// Replaces a full table by one with its unexpired keys and room for more.
#[cold]
fn rebuild(table: &mut KeyTable, floor: i64) {
    let live = table.values().filter(|offset| **offset >= floor).count();
    let mut rebuilt = KeyTable::with_capacity_and_hasher(live + live / 4 + 2, BuildHasherDefault::new());
    rebuilt.extend(table.drain().filter(|(_, offset)| *offset >= floor));
    *table = rebuilt;
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key(number: u8) -> KeyHash {
        (u128::from(number) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835).to_le_bytes()
    }

    proptest! {
        #[test]
        fn window_matches_a_list_of_rows(
            commits in prop::collection::vec((prop::collection::vec(0..40_u8, 1..6), 0..4_i64, any::<bool>()), 1..60),
        ) {
            const WINDOW_US: i64 = 20;
            let mut window = KeyWindow::new(WINDOW_US, 1000);
            let mut rows: Vec<(u8, i64)> = Vec::new();
            let mut now_us = 0;
            for (numbers, pause_us, is_committed) in commits {
                now_us += pause_us;
                window.expire(now_us);
                let first = rows.len();
                for number in numbers {
                    let stored = rows.iter().rposition(|(it, ts_us)| *it == number && now_us - ts_us < WINDOW_US);
                    prop_assert_eq!(window.get(key(number)), stored.map(|offset| offset as i64));
                    if stored.is_none() {
                        window.insert(key(number), rows.len() as i64, now_us);
                        rows.push((number, now_us));
                    }
                }
                if !is_committed {
                    window.roll_back(first as i64, &Vec::from_iter(rows.drain(first..).map(|(it, _)| key(it))));
                }
            }
        }
    }

    #[test]
    fn the_oldest_keys_give_way_at_the_limit() {
        let mut window = KeyWindow::new(i64::MAX, 100);
        (0..250).for_each(|number| window.insert(key(number), number.into(), 0));
        assert!((0..250).map(|number| window.get(key(number)).is_some()).eq((0..250).map(|number| number >= 150)));
        assert!(window.has_overflowed);
    }
}

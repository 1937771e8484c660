//! Keeps the rows of one key and event time in their order when some of them are revised.
//!
//! A revised row is appended, and of two such rows a snapshot takes the one with the higher offset. The unchanged rows
//! that follow a revised one must therefore be appended again too.

use std::collections::{BTreeSet, HashMap};

use serde_json::Value;
use streamcast_proto::json;

/// The event time and the key of a row, as JSON.
type Tie = (String, String);

/// A fresh row's position, and the offset and the text of the stored row that equals it.
pub(crate) type Follower = (i64, i64, Box<[u8]>);

#[derive(Default)]
struct TiedRows {
    /// Positions of the fresh rows that have no stored equal so far; 0 for one that has been appended.
    unmatched: BTreeSet<i64>,
    followers: Vec<Follower>,
}

pub(crate) struct Ties {
    key: Vec<String>,
    time: String,
    open: HashMap<Tie, TiedRows>,
    /// The event time of the last fresh row.
    last_time: String,
}

impl Ties {
    pub(crate) fn new(key: Vec<String>, time: String) -> Self {
        Self { key, time, open: HashMap::new(), last_time: String::new() }
    }

    fn tie_of(&self, row: &[u8]) -> Tie {
        let row: Value = json::deserialize(row).unwrap_or_default();
        (row[&self.time].to_string(), Value::from_iter(self.key.iter().map(|column| row[column].clone())).to_string())
    }

    pub(crate) fn add_fresh(&mut self, row: &[u8], position: i64) {
        let tie = self.tie_of(row);
        self.last_time.clone_from(&tie.0);
        self.open.entry(tie).or_default().unmatched.insert(position);
    }

    /// Records that the fresh row at `position` equals the stored row at `offset`.
    pub(crate) fn add_match(&mut self, row: &[u8], position: i64, offset: i64) {
        let tie = self.tie_of(row);
        let Some(rows) = self.open.get_mut(&tie) else { return };
        rows.unmatched.remove(&position);
        match rows.unmatched.first() {
            Some(first) if *first < position => rows.followers.push((position, offset, row.into())),
            Some(_) => {}
            None => drop(self.open.remove(&tie)),
        }
    }

    /// Returns the rows that must follow the unmatched ones, which are now appended.
    pub(crate) fn take_followers(&mut self) -> Vec<Follower> {
        let mut followers = Vec::new();
        self.open.retain(|(time, _), rows| {
            let first = std::mem::replace(&mut rows.unmatched, BTreeSet::from([0])).pop_first();
            followers.extend(rows.followers.drain(..).filter(|(position, ..)| Some(*position) > first));
            *time == self.last_time
        });
        followers
    }

    /// Whether later rows may tie with one that was appended.
    pub(crate) fn is_open(&self) -> bool {
        !self.open.is_empty()
    }
}

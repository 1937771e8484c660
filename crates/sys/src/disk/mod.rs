//! What the journal, the lake and the registry need alike to keep something on a disk: files that belong to the owner of the data
//! root, names that outlast a loss of power, and SQLite databases that build on nothing whose sync has failed.

pub mod owner;
mod room;

pub use owner::{
    hand_over, is_empty_directory, is_missing_or_empty, is_out_of_sight, make_directory, make_directory_below,
    may_exist, no_link, remove_for_good, sync_directory, unless_gone,
};
pub use room::what_it_lacks;

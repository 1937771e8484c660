//! What a durable stream shows of itself on disk for other programs: its metadata documents.
//!
//! Readers such as the Python client's snapshots start from these documents and find the published tables
//! through them. A stream has its documents before it takes a row.

mod boxed;
pub mod catalog;
pub mod columns;
mod data_file;
pub mod documents;
mod error;
mod guard;
pub mod life;
pub mod mover;
mod owner;
mod remote;
pub mod steps;
pub mod store;
pub mod table;

pub use data_file::{ColumnStats, DataFile, UNKNOWN_STAMPS};
pub use error::LakeError;
pub use owner::Owner;

//! What a durable stream shows of itself on disk for other programs: its metadata documents.
//!
//! Readers such as the Python client's snapshots start from these documents and find the published tables
//! through them. A stream has its documents before it takes a row.

mod boxed;
pub mod catalog;
pub mod documents;
mod error;
pub mod life;
pub mod mover;
mod remote;

pub use error::LakeError;

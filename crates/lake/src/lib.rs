//! Stream metadata, table maintenance and stream lifecycle operations.

mod boxed;
pub mod catalog;
pub mod documents;
mod error;
pub mod life;
pub mod mover;
mod remote;

pub use error::MetadataError;

//! Reads the streams under a published prefix, without a broker or a data root.

mod metadata;
mod source;

pub use source::{PublishedSource, PublishedStream};

pub mod columns;
pub mod data_file;
pub mod guard;
pub mod owner;
pub mod store;
pub mod table;

pub use data_file::{ColumnStats, DataFile, UNKNOWN_TIMESTAMPS};
pub use owner::StreamOwner;

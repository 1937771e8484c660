//! Encodes query results (docs/reference/sql.md#formats).

mod encoder;
mod format;
mod text;
mod types;
mod values;

pub(crate) use encoder::{ResultEncoder, split_batch};
pub use format::OutputFormat;
pub(crate) use types::sql_type_name;

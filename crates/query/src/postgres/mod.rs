//! The types and settings that PostgreSQL clients see, in the catalog and on the wire.

mod settings;
mod types;

pub use settings::{SETTINGS, setting};
pub use types::{PgScalar, PgType};

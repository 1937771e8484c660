//! The metadata documents of a stream (docs/storage.md, "Metadata documents"; wire.md section 14.8): what they say,
//! how they are committed, and keeping them there.
//!
//! A document is the list of a stream's logs. Committing one is what makes a migration, a retirement or a retention
//! floor true; everything else on disk follows from it and is repaired from it.

mod claim;
mod commit;
mod copy;
mod ensure;
mod files;
mod formats;
mod holes;
mod home;
mod model;
mod place;
mod remote;
mod remove;
mod tombstone;
mod uri;

pub use claim::may_have_claimed;
pub use commit::{Change, Current, Documents, Order};
pub use copy::{Standing, unless_damaged};
pub use ensure::{
    Declared, TABLE_PARTS, below, check_new, check_published, check_unused, default_prefix, ensure, prepare_new,
};
pub(crate) use ensure::{check_same, first_document};
pub(crate) use files::at_home;
pub use holes::Holes;
pub use home::vacate;
pub(crate) use home::{in_the_way, note_of};
pub(crate) use model::log_number;
pub use model::{Document, Dropped, LiveLog, Pending, Retirement, SealedLog, system_schema};
pub(crate) use place::{has_stream, has_table, lies_in, lies_in_log};
pub use remote::Objects;
pub(crate) use uri::data_directory;
pub use uri::{local_path, uris};

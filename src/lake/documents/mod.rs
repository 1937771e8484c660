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
pub(crate) use ensure::check_same;
pub(in crate::lake) use ensure::first_document;
pub use ensure::{Declared, TABLE_PARTS, check_new, check_published, check_unused, ensure, prepare_new};
pub(crate) use ensure::{below, default_prefix};
pub(in crate::lake) use files::at_home;
pub use holes::Holes;
pub use home::vacate;
pub(in crate::lake) use home::{in_the_way, note_of};
pub(in crate::lake) use model::log_number;
pub use model::{Document, Dropped, LiveLog, Pending, Retirement, SealedLog, system_schema};
pub(in crate::lake) use place::{has_stream, has_table, lies_in, lies_in_log};
pub use remote::Objects;
pub(in crate::lake) use uri::data_directory;
pub use uri::{local_path, uris};

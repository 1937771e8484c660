//! The path of a row from the journal to the Iceberg table: sealing, publishing and the accompanying metadata.

pub(crate) mod loading;
pub(crate) mod metadata_sync;
pub(crate) mod publish_wait;
pub(crate) mod publisher_sync;
pub(crate) mod publishing;
pub(crate) mod republish;
pub(crate) mod sealing;

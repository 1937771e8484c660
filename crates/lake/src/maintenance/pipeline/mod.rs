pub(crate) mod metadata_sync;
pub(crate) mod publish_wait;
pub(crate) mod publishing;
pub(crate) mod republish;
pub(crate) mod sealing;

pub(crate) mod intent_recovery;
pub(crate) mod merge;
pub(crate) mod plan;
pub(crate) mod pre_publish;

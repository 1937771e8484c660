pub(crate) mod erase;
pub(crate) mod fingerprint;
pub(crate) mod insert;
pub(crate) mod manage;
pub(crate) mod purge;
pub(crate) mod retention;

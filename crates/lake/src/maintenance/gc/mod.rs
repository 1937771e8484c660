pub(crate) mod cleanup;
pub(crate) mod eviction;
pub(crate) mod finished_tables;

pub(crate) mod finished_logs;
pub(crate) mod purging;
pub(crate) mod search;

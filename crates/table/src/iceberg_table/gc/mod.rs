pub(crate) mod delete;
pub(crate) mod expire;
pub(crate) mod orphans;

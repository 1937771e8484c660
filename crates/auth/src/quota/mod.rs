//! Quotas per principal, and per address for anonymous clients (docs/reference/limits.md).

pub(crate) mod account;
pub(crate) mod limits;
pub(crate) mod share;
pub(crate) mod table;
#[cfg(test)]
mod tests;

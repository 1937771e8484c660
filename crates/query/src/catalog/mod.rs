//! `information_schema` and `pg_catalog`, with the streams that the caller may read.
//!
//! The relations are [views] of a few [tables](base_tables). A statement is [rewritten](rewrite) to use them in the
//! place of its qualified names, and of the syntax and functions with which PostgreSQL clients query them.

mod base_tables;
mod empty;
mod functions;
mod rewrite;
mod views;

pub(crate) use base_tables::{Catalog, is_base_table};
pub(crate) use functions::register_functions;
pub(crate) use rewrite::{is_catalog_relation, rewrite_for_catalog, stream_name};

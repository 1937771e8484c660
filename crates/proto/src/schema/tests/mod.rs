//! Tests of the schema module through its public interface.

mod compile;
mod generated;

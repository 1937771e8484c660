pub mod batches;
pub mod http;
pub mod registry;

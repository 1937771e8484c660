//! The module `streamcast_uring._native`: the Rust client for Python.
//!
//! Every call that waits returns a `Pending`, which the package's blocking and asyncio interfaces drive in their own
//! way. `python/streamcast_uring/_native.pyi` declares the module's types.

mod client;
mod decode;
mod encode;
mod errors;
mod events;
mod pending;
mod publish;
mod table;

#[pyo3::pymodule(module = "streamcast_uring")]
mod _native {
    #[pymodule_export]
    use crate::client::Connection;
    #[pymodule_export]
    use crate::events::{Events, Row};
    #[pymodule_export]
    use crate::pending::Pending;
    #[pymodule_export]
    use crate::publish::{Publisher, Upload};
    #[pymodule_export]
    use crate::table::{Batches, QueryResult};
}

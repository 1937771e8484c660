//! The broker's use of the operating system: resource limits, sockets, signals, directories and the service manager.

pub(super) mod clock;
pub(super) mod directories;
pub(super) mod io_backend;
pub(super) mod limits;
pub(super) mod memory;
pub(super) mod notify;
pub(super) mod signals;
pub(super) mod sockets;
pub(super) mod unix_socket;

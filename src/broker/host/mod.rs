pub(crate) mod clock;
pub(crate) mod directories;
pub(crate) mod limits;
pub(crate) mod memory;
pub(crate) mod notify;
pub(crate) mod signals;
pub(crate) mod sockets;

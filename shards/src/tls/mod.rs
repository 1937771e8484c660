//! The data path of TLS connections, in userspace or in the kernel. Handshakes happen outside this crate.

pub(crate) mod cipher;
pub(crate) mod ktls;

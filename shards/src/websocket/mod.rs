pub(crate) mod decoder;
pub(crate) mod extension;
pub(crate) mod handshake;

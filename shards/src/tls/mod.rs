pub(crate) mod cipher;
pub(crate) mod ktls;

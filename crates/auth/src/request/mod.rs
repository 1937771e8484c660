pub(crate) mod credential;
pub(crate) mod head;
pub(crate) mod origin;

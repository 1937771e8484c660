pub(crate) mod encode;
pub(crate) mod explain;
pub(crate) mod fast_path;
pub(crate) mod index;
pub(crate) mod node;
#[cfg(test)]
mod tests;

pub(crate) mod compile;
pub(crate) mod conflation_key;
pub(crate) mod filter_index;
pub(crate) mod parse;
#[cfg(test)]
mod tests;
pub(crate) mod value_index;

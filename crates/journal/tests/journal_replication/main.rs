//! Replication of the journal through an in-memory log: a real writer leads, and other journals apply its bodies.

#[cfg(test)]
mod apply;
#[cfg(test)]
mod equivalence;
#[cfg(test)]
mod leader;
#[cfg(test)]
mod support;

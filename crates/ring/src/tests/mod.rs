//! Tests of the rings: their memory orderings with loom, and their files with the kernel.

mod files;
mod model;

"""A crate outside the workspace builds and runs the Rust programs of the README (about ten minutes)."""

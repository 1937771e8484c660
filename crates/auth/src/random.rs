//! Randomness for secrets.

/// Fills `bytes` from the kernel's generator.
pub(crate) fn fill_random(bytes: &mut [u8]) {
    // panics: only if the kernel has no random generator, and every supported one has.
    getrandom::fill(bytes).expect("the kernel provides random bytes");
}

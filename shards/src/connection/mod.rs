pub(crate) mod buffers;
pub(crate) mod chunk;
#[cfg(test)]
pub(crate) mod close_tests;
pub(crate) mod linger;
pub(crate) mod state;
pub(crate) mod timer_wheel;
pub(crate) mod timers;

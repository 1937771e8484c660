//! Per-connection state: output queues, buffer limits, timeouts and lingering close.

pub(crate) mod buffers;
pub(crate) mod chunk;
#[cfg(test)]
mod close_tests;
pub(crate) mod detach;
pub(crate) mod heartbeat;
pub(crate) mod limit;
pub(crate) mod linger;
pub(crate) mod state;
pub(crate) mod timer_wheel;
pub(crate) mod timers;

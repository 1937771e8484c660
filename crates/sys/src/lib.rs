pub mod cores;
pub mod disk;
pub mod manner;
pub mod pem;
pub mod quota;
pub mod roots;
pub mod runtime;
pub mod shared;
pub mod steps;
pub mod telemetry;
pub mod writeback;

pub use shared::SharedCoreSignals;

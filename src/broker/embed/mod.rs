//! The public API of a broker inside another program.

mod blocking;
mod builder;
mod error;
mod handle;
mod manage;
mod send;
mod stream;
mod subscribe;

pub use blocking::block_on;
pub use builder::{Broker, BrokerBuilder};
pub(crate) use builder::{HostSettings, check_settings};
pub use error::StreamError;
pub use handle::BrokerHandle;
pub(crate) use handle::{BrokerLink, BrokerServices};
pub use manage::RetentionLimits;
pub use stream::{StreamHandle, StreamStats};
pub use subscribe::{Received, StartAt, Subscription};

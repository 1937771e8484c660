//! Load generation: one thread and one epoll instance drive all subscribers and publishers.

mod connection;
mod driver;
mod http_clients;
mod http_script;
#[cfg(test)]
mod mock_server;
mod prebuilt_frames;
mod publisher;
mod subscriber;
#[cfg(test)]
mod tests;

pub(crate) use connection::{ConnectionRole, PendingConnection};
pub(crate) use driver::{LoadDriver, LoadDriverError, LoadDriverSettings};
pub(crate) use http_clients::{BackgroundHttpClients, HttpClientCounters};
pub(crate) use http_script::HttpClientWorkload;
pub(crate) use publisher::PublishPacing;
pub(crate) use subscriber::{ExpectedOffsetOrder, RowPredicate, SubscriberGroup};

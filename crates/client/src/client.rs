//! The entry point: a broker's address, credentials and TLS settings.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use crate::address::StreamAddress;
use crate::connection::ConnectionOptions;
use crate::control::ControlApiClient;
use crate::error::ClientError;
use crate::publish::publisher::PublisherBuilder;
use crate::subscribe::builder::SubscriptionBuilder;
use crate::tls::TlsTrustStore;

/// A client for one broker. Each publisher and subscription opens its own connection, and clones share the connection
/// for HTTP calls.
///
/// # Examples
///
/// ```
/// use streamcast_client::Client;
///
/// let local = Client::new("ws://127.0.0.1:8765")?;
/// let remote = Client::builder("wss://broker.example.com").token("secret").build()?;
/// # Ok::<(), streamcast_client::ClientError>(())
/// ```
#[derive(Clone)]
pub struct Client {
    pub(crate) address: StreamAddress,
    pub(crate) connection: ConnectionOptions,
    pub(crate) connect_retry_timeout: Duration,
    http: ControlApiClient,
}

/// Settings of a [`Client`], created by [`Client::builder`].
#[must_use]
pub struct ClientBuilder {
    address: Result<StreamAddress, ClientError>,
    connection: ConnectionOptions,
    trust: Option<TlsTrustStore>,
    connect_retry_timeout: Duration,
}

impl Client {
    /// Creates a client for the broker of a stream's address, without connecting.
    ///
    /// # Errors
    /// As [`ClientBuilder::build`].
    pub fn for_address(
        address: StreamAddress,
        connection: ConnectionOptions,
        wait: Duration,
    ) -> Result<Self, ClientError> {
        ClientBuilder { address: Ok(address), connection, trust: None, connect_retry_timeout: wait }.build()
    }

    /// Creates a client with default settings, without connecting.
    ///
    /// # Errors
    /// As [`ClientBuilder::build`].
    pub fn new(url: &str) -> Result<Self, ClientError> {
        Self::builder(url).build()
    }

    /// Configures a client for `SCHEME://[user:password@]host[:port][/prefix]`. The scheme is `ws` or `http`, or with
    /// TLS `wss` or `https`. The prefix is for a broker that is served below a path. A Unix socket is given as
    /// `ws+unix:///path/of/socket`. With `shm:///path/of/socket`, rows pass through shared memory, and with `?busy_poll`
    /// after that, subscribers spin instead of sleeping (docs/guides/shared-memory.md).
    pub fn builder(url: &str) -> ClientBuilder {
        let url = url.strip_prefix("ws").map_or_else(|| url.to_owned(), |rest| format!("http{rest}"));
        ClientBuilder {
            address: StreamAddress::parse_broker(&url),
            connection: ConnectionOptions::default(),
            trust: None,
            connect_retry_timeout: Duration::ZERO,
        }
    }

    /// Configures a [`Publisher`](crate::Publisher) for `stream`.
    pub fn publisher(&self, stream: &str) -> PublisherBuilder {
        PublisherBuilder::new(self, stream)
    }

    /// Configures a [`Subscription`](crate::Subscription) to `stream`.
    pub fn subscription(&self, stream: &str) -> SubscriptionBuilder {
        SubscriptionBuilder::new(self, stream)
    }

    /// Returns the untyped HTTP client, for the control API, admin operations and streamed query results.
    #[must_use]
    pub fn http(&self) -> &ControlApiClient {
        &self.http
    }
}

impl fmt::Debug for Client {
    /// Omits the credentials.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("url", &self.address.to_string()).finish_non_exhaustive()
    }
}

impl ClientBuilder {
    /// Authenticates with a bearer token, which takes precedence over a user and password.
    pub fn token(self, token: impl Into<String>) -> Self {
        Self { address: self.address.map(|address| address.with_token(Some(token.into()))), ..self }
    }

    /// Authenticates with a user and password.
    pub fn basic_auth(self, user: &str, password: &str) -> Self {
        Self { address: self.address.map(|address| address.with_password(user, password)), ..self }
    }

    /// Trusts the certificates in a PEM file, in addition to the system's.
    pub fn ca_file(self, path: impl AsRef<Path>) -> Self {
        Self { trust: Some(TlsTrustStore::with_ca_file(path.as_ref())), ..self }
    }

    /// Sets the timeouts and the message size limit of WebSocket connections.
    pub fn connection_options(self, connection: ConnectionOptions) -> Self {
        Self { connection, ..self }
    }

    /// Retries the first connection of a publisher or subscription for this long. The default is a single attempt.
    pub fn connect_retry_timeout(self, timeout: Duration) -> Self {
        Self { connect_retry_timeout: timeout, ..self }
    }

    /// Creates the client, without connecting.
    ///
    /// # Errors
    /// [`ClientError::InvalidUrl`], or [`ClientError::Tls`] if the root certificates cannot be loaded.
    pub fn build(self) -> Result<Client, ClientError> {
        let Self { address, mut connection, trust, connect_retry_timeout } = self;
        let address = address?;
        connection.trust = trust.unwrap_or(connection.trust);
        let http = ControlApiClient::for_address(address.clone(), &connection.trust)?;
        Ok(Client { address, connection, connect_retry_timeout, http })
    }
}

//! Connections to the upstream servers of one `[[relay]]` section.

use std::ops::Range;
use std::time::Duration;

use futures_util::FutureExt as _;
use streamcast_api::UpstreamTrust;
use streamcast_client::{
    ClientError, ConnectionOptions, ControlApiClient, FirstRows, StreamAddress, SubscriberConnection,
    SubscriberMessage, TlsTrustStore, percent_encode, read_first_rows,
};
use streamcast_config::{BrokerConfig, ConfigErrorKind, ConfigKey, ConfigValueError, RelayConfig};
use streamcast_proto::{
    DecodedCloseReason, EventTimeWindow, GreetingFrame, RangeParams, RangeStart, ReceivedCloseFrame, StreamProgress,
    TimeBound,
};
use streamcast_session::ServedStream;
use tokio::time::timeout;

use crate::broker::error::BrokerError;

/// Size of the messages that a relay accepts even if its own `max_row_bytes` is lower.
const MIN_MESSAGE_LIMIT_BYTES: usize = 64 << 20;

/// Number of rows that one request by event time fetches: about one replay page.
const WINDOW_PAGE_ROWS: usize = 2_000;

/// Failure of a request to the upstream servers.
#[derive(Debug, thiserror::Error)]
pub(super) enum UpstreamError {
    /// The server ended the request with a close frame after which a retry is pointless.
    #[error(transparent)]
    Closed(Box<ReceivedCloseFrame>),
    /// No server answered. Holds the reason for the operator.
    #[error("{0}")]
    Unavailable(String),
}

impl UpstreamError {
    pub(super) fn unavailable(reason: &str) -> Self {
        Self::Unavailable(reason.to_owned())
    }

    /// Whether the server does not have the stream.
    pub(super) fn is_missing_stream(&self) -> bool {
        matches!(self, Self::Closed(close) if matches!(close.kind, DecodedCloseReason::NoSuchStream(_)))
    }
}

impl From<ClientError> for UpstreamError {
    fn from(error: ClientError) -> Self {
        use DecodedCloseReason::{BadRequest, NoSuchStream, NotReplayable};
        match error {
            ClientError::Closed(close)
                if close.code == 1000 || matches!(close.kind, BadRequest(_) | NoSuchStream(_) | NotReplayable(_)) =>
            {
                Self::Closed(Box::new(close))
            }
            other => Self::Unavailable(other.to_string()),
        }
    }
}

/// The rows that an upstream connection asks for. The default is all new rows.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct UpstreamRequest<'a> {
    /// First offset, or 0 for the earliest row.
    pub offset: Option<i64>,
    pub range: RangeParams,
    pub filter: Option<&'a str>,
}

impl UpstreamRequest<'_> {
    pub(super) fn at(offset: Option<i64>) -> Self {
        Self { offset, ..Self::default() }
    }
}

/// Servers that all serve the same streams.
pub(crate) struct UpstreamGroup {
    pub(super) config: RelayConfig,
    /// Set if a server uses TLS.
    pub(super) trust: Option<UpstreamTrust>,
    options: ConnectionOptions,
    /// An HTTP client for each server.
    http_clients: Vec<Option<ControlApiClient>>,
}

impl UpstreamGroup {
    /// Loads the files of each `[[relay]]` section.
    ///
    /// # Errors
    /// Fails if a CA file or a token file is unusable.
    pub(crate) fn load_all(broker: &BrokerConfig) -> Result<Vec<Self>, BrokerError> {
        broker.relays.iter().map(|config| Self::load(config, broker.max_row_bytes as usize)).collect()
    }

    fn load(config: &RelayConfig, max_row_bytes: usize) -> Result<Self, BrokerError> {
        if let Some(path) = &config.token_file
            && let Err(source) = std::fs::read_to_string(path)
        {
            let problem = ConfigErrorKind::MissingFile { path: path.clone(), key: "relay.token_file", source };
            return Err(ConfigValueError::new(ConfigKey::Relay, &problem).into());
        }
        let uses_tls = config.ca.is_some() || config.upstream.iter().any(|url| url.starts_with("https"));
        let options = ConnectionOptions {
            trust: config.ca.as_deref().map(TlsTrustStore::with_ca_file).unwrap_or_default(),
            max_message_bytes: max_row_bytes.max(MIN_MESSAGE_LIMIT_BYTES),
            connect_timeout: config.timeout,
            ..ConnectionOptions::default()
        };
        let trust = uses_tls.then(|| UpstreamTrust::load(config.ca.as_deref())).transpose()?;
        // A server whose client cannot be built counts as not ready. Subscribing to it logs the reason.
        let clients = config.upstream.iter().map(|url| ControlApiClient::new(url, None, options.trust.clone()).ok());
        Ok(Self { config: config.clone(), trust, http_clients: clients.collect(), options })
    }

    /// Time without contact with the origin after which a stream is stale. Each level of relays adds up to a second of
    /// silence, because that is the interval of progress messages.
    pub(super) fn max_silence(&self) -> Duration {
        2 * self.config.timeout
    }

    /// Returns whether any server answers `/readyz` with 200.
    pub(super) async fn is_any_ready(&self) -> bool {
        for client in self.http_clients.iter().flatten() {
            if matches!(timeout(self.config.timeout, client.get("/readyz")).await, Ok(Ok(it)) if it.status == 200) {
                return true;
            }
        }
        false
    }

    /// Tries each server once, beginning at the index `first`, until one accepts with a greeting that satisfies
    /// `is_expected`, or refuses for a reason other than not having the stream. The stream is missing only if all
    /// servers say so.
    pub(super) async fn connect(
        &self,
        first: usize,
        stream: &str,
        request: UpstreamRequest<'_>,
        is_expected: impl Fn(&GreetingFrame) -> bool,
    ) -> Result<UpstreamConnection, UpstreamError> {
        let (servers, mut missing, mut reasons) = (self.config.upstream.len(), None, Vec::new());
        for server in (first..first + servers).map(|index| index % servers) {
            let opened = timeout(self.config.timeout, self.open(server, stream, request)).await;
            let reason = match opened.unwrap_or_else(|_| Err(UpstreamError::unavailable("timed out"))) {
                Ok(connection) if is_expected(connection.greeting()) => return Ok(connection),
                Ok(_) => "the stream has changed".to_owned(),
                Err(UpstreamError::Unavailable(reason)) => reason,
                Err(error) if error.is_missing_stream() => {
                    missing = Some(error);
                    continue;
                }
                Err(error) => return Err(error),
            };
            reasons.push(format!("{}: {reason}", self.config.upstream[server]));
        }
        Err(missing.filter(|_| reasons.is_empty()).unwrap_or_else(|| UpstreamError::Unavailable(reasons.join("; "))))
    }

    async fn open(
        &self,
        server: usize,
        stream: &str,
        request: UpstreamRequest<'_>,
    ) -> Result<UpstreamConnection, UpstreamError> {
        let address = self.address(server, stream, request.range).await?;
        let offset = request.offset.map(i64::unsigned_abs);
        let mut inner = SubscriberConnection::open(&address, &self.options, offset, request.filter).await?;
        let mut earlier_backfills = Vec::new();
        let progress = loop {
            let SubscriberMessage::Progress(progress) = inner.next_message().await? else {
                return Err(UpstreamError::unavailable("no progress message follows the greeting"));
            };
            let Some((start, end)) = progress.backfill else { break progress };
            earlier_backfills.push(start..end);
        };
        let max_silence = (self.config.upstream.len() > 1).then(|| self.max_silence());
        Ok(UpstreamConnection { inner, server, progress, earlier_backfills, timeout: self.config.timeout, max_silence })
    }

    /// Returns a client of the server with the index `server`.
    pub(super) async fn client(&self, server: usize) -> Result<streamcast_client::Client, UpstreamError> {
        let builder = streamcast_client::Client::builder(&self.config.upstream[server]);
        let builder = self.token().await?.into_iter().fold(builder, |builder, token| builder.token(token));
        Ok(builder.connection_options(self.options.clone()).build()?)
    }

    async fn address(&self, server: usize, stream: &str, range: RangeParams) -> Result<StreamAddress, UpstreamError> {
        let base = self.config.upstream[server].replacen("http", "ws", 1);
        let mut address = StreamAddress::parse(&format!("{base}/{}?progress", percent_encode(stream)))?;
        address.range = range;
        // The relay has refused any other request with both `since` and an offset.
        address.has_event_time = true;
        Ok(address.with_token(self.token().await?))
    }

    /// Reads the first rows from `offset` on that are in `window`, over HTTP from the server with the index `server`.
    /// Unlike a replay, the response reports when no further row is stored.
    pub(super) async fn read_window(
        &self,
        server: usize,
        stream: &ServedStream,
        offset: i64,
        window: &EventTimeWindow,
    ) -> Result<FirstRows, UpstreamError> {
        let range = RangeParams {
            start: window.since_ns.map(TimeBound::from_nanos).map(RangeStart::Since),
            until: window.until_ns.map(TimeBound::from_nanos),
        };
        let address = self.address(server, &stream.name, range).await?;
        let stream_id = stream.stream_id.as_deref().unwrap_or_default();
        let client = self.http_clients[server].as_ref().ok_or_else(|| UpstreamError::unavailable("no HTTP client"))?;
        Ok(read_first_rows(client, &address, stream_id, offset.unsigned_abs(), WINDOW_PAGE_ROWS).await?)
    }

    /// Reads the bearer token. The file is read for each connection, so that it can be replaced at any time.
    async fn token(&self) -> Result<Option<String>, UpstreamError> {
        let text = match &self.config.token_file {
            Some(path) => tokio::fs::read_to_string(path)
                .await
                .map_err(|error| UpstreamError::Unavailable(format!("cannot read {}: {error}", path.display())))?,
            None => std::env::var("STREAMCAST_TOKEN").unwrap_or_default(),
        };
        Ok(Some(text.trim().to_owned()).filter(|token| !token.is_empty()))
    }
}

/// A subscription on one upstream server.
pub(super) struct UpstreamConnection {
    inner: SubscriberConnection,
    /// Index of the server in its group.
    pub server: usize,
    /// The latest progress message.
    pub progress: StreamProgress,
    /// The stream's backfills at the time of the greeting, if the subscription has no start.
    pub earlier_backfills: Vec<Range<i64>>,
    timeout: Duration,
    /// Set if there is another server to try when this one is cut off from the origin.
    max_silence: Option<Duration>,
}

impl UpstreamConnection {
    pub(super) fn greeting(&self) -> &GreetingFrame {
        self.inner.greeting()
    }

    /// The offset at which the server starts the requested replay.
    pub(super) fn replay_start(&self) -> Result<i64, UpstreamError> {
        let start = self.greeting().replay.and_then(|(start, _)| i64::try_from(start).ok());
        start.ok_or_else(|| UpstreamError::unavailable("the greeting has no replay range"))
    }

    /// Waits for the next message. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<SubscriberMessage, UpstreamError> {
        if let Some(message) = self.try_next() {
            return message;
        }
        let message = timeout(self.timeout, self.inner.next_message()).await;
        self.inspect(message.map_err(|_| UpstreamError::unavailable("timed out"))?)
    }

    /// Returns the next message if it has arrived.
    pub(super) fn try_next(&mut self) -> Option<Result<SubscriberMessage, UpstreamError>> {
        let message = self.inner.next_message().now_or_never()?;
        Some(self.inspect(message))
    }

    fn inspect(&mut self, message: Result<SubscriberMessage, ClientError>) -> Result<SubscriberMessage, UpstreamError> {
        if let Ok(SubscriberMessage::Progress(progress)) = &message {
            self.progress = *progress;
            if self.max_silence.is_some_and(|limit| Duration::from_micros(progress.silence_us) > limit) {
                return Err(UpstreamError::unavailable("the server is cut off from the origin"));
            }
        }
        Ok(message?)
    }
}

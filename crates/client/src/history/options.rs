//! The settings of a subscription that involve object storage.

use std::path::Path;
use std::time::Duration;

use streamcast_store::S3Config;

use super::remote_cursor::RemoteCursor;
use super::tables::object_store;
use crate::subscribe::builder::SubscriptionBuilder;
use crate::subscribe::subscription::SubscribeError;

/// Default time between uploads of the cursor file.
const UPLOAD_INTERVAL: Duration = Duration::from_secs(30);

/// Settings for catching up from the published tables. See [`SubscriptionBuilder::catch_up`].
#[derive(Debug, Clone)]
pub struct CatchUpOptions {
    /// Maximum number of rounds of reading the tables and then connecting. Default: 3.
    pub retries: u32,
    /// Location of the stream's metadata. Default: the one in the greeting.
    pub metadata_uri: Option<String>,
    /// Settings for `s3://` locations. Default: from the environment.
    pub s3: S3Config,
}

impl Default for CatchUpOptions {
    fn default() -> Self {
        Self { retries: 3, metadata_uri: None, s3: S3Config::default() }
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct SubscriptionHistoryOptions {
    catches_up: bool,
    tables: CatchUpOptions,
    cursor_uri: Option<String>,
    upload_interval: Option<Duration>,
}

impl SubscriptionHistoryOptions {
    pub(crate) fn catch_up(&self) -> Option<CatchUpOptions> {
        self.catches_up.then(|| self.tables.clone())
    }

    /// Returns the remote copy of the cursor file at `path`, if one is configured.
    pub(crate) fn remote_cursor(&self, path: Option<&Path>) -> Result<Option<RemoteCursor>, SubscribeError> {
        let Some(uri) = &self.cursor_uri else { return Ok(None) };
        let path = path.ok_or(SubscribeError::InvalidCursorUri("it needs a cursor file"))?;
        let interval = self.upload_interval.unwrap_or(UPLOAD_INTERVAL);
        RemoteCursor::new(object_store(&self.tables.s3), uri, path, interval).map(Some)
    }
}

impl SubscriptionBuilder {
    /// With `true`, rows that the broker no longer serves are read from the stream's published tables, at the start
    /// and after a reconnect. No connection is open meanwhile. The filter, the columns and `until` apply to these rows
    /// too, and [`Start::Earliest`](crate::Start::Earliest) and [`Start::Since`](crate::Start::Since) start in the
    /// tables; the latter by this machine's clock, if it is relative. Arrow subscriptions refuse this option.
    ///
    /// Rows are never skipped. Unreadable tables, or a range that neither they nor the broker have, are a
    /// [`ClientError::CatchUp`](crate::ClientError::CatchUp).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: streamcast_client::Client) -> Result<(), streamcast_client::SubscribeError> {
    /// let trades = client.subscription("trades").cursor_file("trades.offset").catch_up(true);
    /// let mut trades = trades.connect::<serde_json::Value>().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn catch_up(mut self, catch_up: bool) -> Self {
        self.history.catches_up = catch_up;
        self
    }

    /// Sets all catch-up settings at once; `None` turns catch-up off.
    #[cfg(any(feature = "postgres", feature = "sqlite"))]
    pub(crate) fn with_catch_up(mut self, options: Option<CatchUpOptions>) -> Self {
        (self.history.catches_up, self.history.tables) = (options.is_some(), options.unwrap_or_default());
        self
    }

    /// Limits the rounds of reading the tables and then connecting, for a stream that grows faster than it is read.
    /// The default is 3.
    pub fn catch_up_retries(mut self, rounds: u32) -> Self {
        self.history.tables.retries = rounds;
        self
    }

    /// Catches up from the metadata at `uri` instead of the location in the greeting. Its stream id must match.
    pub fn metadata_uri(mut self, uri: impl Into<String>) -> Self {
        self.history.tables.metadata_uri = Some(uri.into());
        self
    }

    /// Sets the endpoint and credentials for catch-up and `cursor_uri`. By default they come from the environment.
    pub fn s3(mut self, config: S3Config) -> Self {
        self.history.tables.s3 = config;
        self
    }

    /// Copies the cursor file to the object `s3://BUCKET/KEY` periodically and on
    /// [`close`](crate::Subscription::close), so that another machine can resume. The object is read only if the file
    /// has no position. Failures to reach the bucket are logged, never returned. Each consumer needs its own object.
    pub fn cursor_uri(mut self, uri: impl Into<String>) -> Self {
        self.history.cursor_uri = Some(uri.into());
        self
    }

    /// Sets the time between uploads to `cursor_uri`. The default is 30 s.
    pub fn cursor_upload_interval(mut self, interval: Duration) -> Self {
        self.history.upload_interval = Some(interval);
        self
    }
}

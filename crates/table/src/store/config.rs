//! Configuration of object store clients.

use std::fmt;
use std::time::Duration;

/// An S3 credential that is redacted in `Debug` output and has no `Display`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct S3Secret(String);

impl S3Secret {
    /// Wraps an S3 credential so that it is redacted in `Debug` output.
    #[must_use]
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    pub(super) fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for S3Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// Object store configuration. The default takes all S3 settings from the environment.
#[derive(Debug, Clone, Default)]
pub struct StoreConfig {
    /// Settings for `s3://` URIs.
    pub s3: S3Config,
}

/// Connection settings for S3 or an S3-compatible store.
///
/// Unset values come from the environment (`AWS_ENDPOINT_URL_S3`, `AWS_ENDPOINT_URL`, `AWS_REGION`,
/// `AWS_DEFAULT_REGION`, `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_SESSION_TOKEN`), then the profile files,
/// then web identity, container or instance metadata.
#[derive(Debug, Clone)]
pub struct S3Config {
    /// Endpoint URL, such as `https://s3.eu-central-1.amazonaws.com`. Defaults to the region's AWS endpoint.
    pub endpoint: Option<String>,
    /// AWS region. Defaults to `us-east-1`.
    pub region: Option<String>,
    /// Access key id; requires `secret_access_key`.
    pub access_key_id: Option<S3Secret>,
    /// Secret access key; requires `access_key_id`.
    pub secret_access_key: Option<S3Secret>,
    /// Session token for temporary credentials.
    pub session_token: Option<S3Secret>,
    /// Name of an AWS profile. When set here, it takes precedence over credentials in the environment.
    pub profile: Option<String>,
    /// Whether to use path-style instead of virtual-hosted addressing. Defaults to true with a custom endpoint, or for
    /// a bucket name with a dot, which AWS's wildcard certificates do not cover.
    pub path_style: Option<bool>,
    /// Whether to allow plain HTTP to remote hosts. Loopback endpoints are always allowed.
    pub allow_http: bool,
    /// Whether the store supports `If-None-Match: *` on PUT. Without it, concurrent table writers are not detected.
    pub conditional_put: bool,
    /// Timeout of one request including its response. Each upload part is a separate request.
    pub request_timeout: Duration,
    /// Timeout for establishing a connection.
    pub connect_timeout: Duration,
    /// Maximum number of retries per request.
    pub max_retries: usize,
    /// Time after the first attempt at which retries stop.
    pub retry_timeout: Duration,
    /// Delay before the first retry; later delays grow with jitter.
    pub initial_backoff: Duration,
    /// Maximum delay between retries.
    pub max_backoff: Duration,
    /// Multipart upload part size in bytes, at least 5 MiB. Smaller files are uploaded in one request.
    pub part_bytes: usize,
    /// Maximum number of concurrent parts per upload, each held in memory.
    pub max_parts_in_flight: usize,
}

impl Default for S3Config {
    fn default() -> Self {
        Self {
            endpoint: None,
            region: None,
            access_key_id: None,
            secret_access_key: None,
            session_token: None,
            profile: None,
            path_style: None,
            allow_http: false,
            conditional_put: true,
            request_timeout: Duration::from_secs(60),
            connect_timeout: Duration::from_secs(5),
            max_retries: 5,
            retry_timeout: Duration::from_secs(60),
            initial_backoff: Duration::from_millis(200),
            max_backoff: Duration::from_secs(10),
            part_bytes: 8 << 20,
            max_parts_in_flight: 3,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_redacts_credentials() {
        let config = StoreConfig {
            s3: S3Config {
                access_key_id: Some(S3Secret::new("AKIAVISIBLE")),
                secret_access_key: Some(S3Secret::new("hidden-key")),
                session_token: Some(S3Secret::new("hidden-token")),
                ..S3Config::default()
            },
        };
        let shown = format!("{config:?} {config:#?}");
        for text in ["AKIAVISIBLE", "hidden-key", "hidden-token"] {
            assert!(!shown.contains(text), "{shown}");
        }
        assert!(shown.contains("***"));
    }
}

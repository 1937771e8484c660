//! Configuration of object store clients.

use std::fmt;
use std::time::Duration;

use streamcast_proto::split_s3_uri;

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
    /// Settings for the `s3://` URIs that no entry of `prefixes` covers.
    pub s3: S3Config,
    /// Locations (`s3://bucket/prefix`, without a trailing slash) with their own settings, which apply to every object
    /// below them. The first match wins.
    pub prefixes: Vec<(String, S3Config)>,
}

impl StoreConfig {
    /// Returns the settings that apply to the `s3://` URI `uri`.
    #[must_use]
    pub fn s3_for(&self, uri: &str) -> &S3Config {
        self.s3_at(split_s3_uri(uri).and_then(|(bucket, key)| self.prefix_index(bucket, key)))
    }

    /// Returns the index of the entry of `prefixes` that covers an object.
    pub(super) fn prefix_index(&self, bucket: &str, key: &str) -> Option<usize> {
        let covers = |(own, prefix): (&str, &str)| {
            let is_below = |rest: &str| prefix.is_empty() || rest.is_empty() || rest.starts_with('/');
            own == bucket && key.strip_prefix(prefix).is_some_and(is_below)
        };
        self.prefixes.iter().position(|(location, _)| split_s3_uri(location).is_some_and(covers))
    }

    /// Returns the settings for a result of [`Self::prefix_index`].
    pub(super) fn s3_at(&self, index: Option<usize>) -> &S3Config {
        index.map_or(&self.s3, |index| &self.prefixes[index].1)
    }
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
    /// AWS region. Defaults to the instance's with an instance role, and otherwise to `us-east-1`.
    pub region: Option<String>,
    /// Access key id; requires `secret_access_key`.
    pub access_key_id: Option<S3Secret>,
    /// Secret access key; requires `access_key_id`.
    pub secret_access_key: Option<S3Secret>,
    /// Session token for temporary credentials.
    pub session_token: Option<S3Secret>,
    /// Name of an AWS profile. When set here, it takes precedence over credentials in the environment.
    pub profile: Option<String>,
    /// Takes the credentials only from `AWS_ACCESS_KEY_ID_<suffix>`, `AWS_SECRET_ACCESS_KEY_<suffix>` and
    /// `AWS_SESSION_TOKEN_<suffix>`.
    pub env_suffix: Option<String>,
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
            env_suffix: None,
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
    fn prefix_settings_cover_whole_path_segments_of_one_bucket() {
        let entry = |location: &str| (location.to_owned(), S3Config::default());
        let config = StoreConfig { prefixes: vec![entry("s3://a/cold"), entry("s3://b")], ..StoreConfig::default() };
        for (bucket, key, index) in [
            ("a", "cold", Some(0)),
            ("a", "cold/t/data/1.parquet", Some(0)),
            ("a", "colder/t", None),
            ("a", "", None),
            ("b", "cold/t", Some(1)),
            ("bb", "cold/t", None),
        ] {
            assert_eq!(config.prefix_index(bucket, key), index, "{bucket}/{key}");
        }
    }

    #[test]
    fn debug_output_redacts_credentials() {
        let config = StoreConfig {
            s3: S3Config {
                access_key_id: Some(S3Secret::new("AKIAVISIBLE")),
                secret_access_key: Some(S3Secret::new("hidden-key")),
                session_token: Some(S3Secret::new("hidden-token")),
                ..S3Config::default()
            },
            prefixes: Vec::new(),
        };
        let shown = format!("{config:?} {config:#?}");
        for text in ["AKIAVISIBLE", "hidden-key", "hidden-token"] {
            assert!(!shown.contains(text), "{shown}");
        }
        assert!(shown.contains("***"));
    }
}

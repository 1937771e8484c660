//! Builds the `object_store` clients of one bucket.

use std::sync::Arc;

use object_store::aws::{
    AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, AwsCredential, AwsCredentialProvider, S3ConditionalPut,
};
use object_store::client::{HttpClient, HttpConnector};
use object_store::{BackoffConfig, ClientOptions, RetryConfig, StaticCredentialProvider};

use super::aws_env::AwsEnv;
use super::content_md5::ContentMd5Signer;
use super::credentials::BackgroundCredentials;
use super::error_mapping::error_chain_text;
use super::instance_region;
use super::limits::{ConcurrencyLimitConnector, MAX_CONCURRENT_REQUESTS};
use super::resolve::{ResolvedS3Config, check_endpoint, instance_metadata_endpoint};
use super::trust_roots::TlsRootReloadTracker;
use crate::{S3Config, StoreError, uri};

/// The region if none is configured and the credentials are not an instance's.
const DEFAULT_REGION: &str = "us-east-1";

/// Name suffixes that AWS reserves for directory buckets and their access points.
const DIRECTORY_BUCKET_SUFFIXES: [&str; 2] = ["--x-s3", "--xa-s3"];

/// Environment variables passed to `object_store` for web identity, container and instance metadata credentials.
const CREDENTIAL_PROVIDER_VARIABLES: &[&str] = &[
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_ROLE_ARN",
    "AWS_ROLE_SESSION_NAME",
    "AWS_ENDPOINT_URL_STS",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    "AWS_IMDSV1_FALLBACK",
];

/// The clients of one bucket. They share connections, limits and credentials.
pub(super) struct S3Clients {
    pub main: AmazonS3,
    /// Deletes each object with a request of its own, for stores without `DeleteObjects`.
    pub single_delete: AmazonS3,
}

/// The validated settings from which [`S3Clients`] are built.
pub(super) struct S3Connector {
    name: String,
    builder: AmazonS3Builder,
    options: ClientOptions,
    config: S3Config,
    /// The endpoint, region and credentials from the configuration, the environment and the profile.
    pub resolved: ResolvedS3Config,
    /// URL of the instance metadata service, if it provides the credentials.
    metadata_endpoint: Option<String>,
    pub trust: TlsRootReloadTracker,
}

impl S3Connector {
    pub(super) fn new(
        name: &str,
        config: &S3Config,
        resolved: ResolvedS3Config,
        aws_env: &AwsEnv,
    ) -> Result<Self, StoreError> {
        if DIRECTORY_BUCKET_SUFFIXES.iter().any(|suffix| name.ends_with(suffix)) {
            return Err(StoreError::DirectoryBucket { bucket: name.to_owned() });
        }
        let unencrypted = resolved.endpoint.as_deref().map_or(Ok(false), |it| check_endpoint(it, config.allow_http))?;
        let path_style = config.path_style.unwrap_or(resolved.endpoint.is_some() || name.contains('.'));
        let options = ClientOptions::new()
            .with_timeout(config.request_timeout)
            .with_connect_timeout(config.connect_timeout)
            .with_pool_max_idle_per_host(MAX_CONCURRENT_REQUESTS)
            .with_allow_http(unencrypted);
        let (options, trust) = TlsRootReloadTracker::load_into(options);
        let conditional_put =
            if config.conditional_put { S3ConditionalPut::ETagMatch } else { S3ConditionalPut::Disabled };
        let backoff =
            BackoffConfig { init_backoff: config.initial_backoff, max_backoff: config.max_backoff, base: 2.0 };
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(name)
            .with_virtual_hosted_style_request(!path_style)
            .with_conditional_put(conditional_put)
            .with_client_options(options.clone())
            .with_retry(RetryConfig { backoff, max_retries: config.max_retries, retry_timeout: config.retry_timeout });
        if let Some(endpoint) = &resolved.endpoint {
            builder = builder.with_endpoint(bucket_endpoint(endpoint, name, path_style));
        }
        for variable in CREDENTIAL_PROVIDER_VARIABLES {
            let key = variable.to_ascii_lowercase().parse::<AmazonS3ConfigKey>();
            if let (Some(value), Ok(key)) = (aws_env.variable(variable), key) {
                builder = builder.with_config(key, value);
            }
        }
        let metadata_endpoint = if resolved.credentials.is_none() { instance_metadata_endpoint(aws_env) } else { None };
        if let Some(endpoint) = &metadata_endpoint {
            builder = builder.with_metadata_endpoint(endpoint);
        }
        Ok(Self { name: name.to_owned(), builder, options, config: config.clone(), resolved, metadata_endpoint, trust })
    }

    /// Builds the clients. The only request that it may send is for the instance's region.
    pub(super) async fn connect(&self) -> Result<S3Clients, StoreError> {
        let region = self.region().await?;
        let builder = self.builder.clone().with_region(&region);
        let credentials = self.credentials(&builder).map_err(invalid_config)?;
        let signer = ContentMd5Signer::new(&region, Arc::clone(&credentials));
        let http = self.http_connector(Some(signer)).connect(&self.options).map_err(invalid_config)?;
        let builder = builder.with_credentials(credentials).with_http_connector(SharedHttpClient(http));
        Ok(S3Clients {
            main: builder.clone().build().map_err(invalid_config)?,
            single_delete: builder.with_disable_bulk_delete(true).build().map_err(invalid_config)?,
        })
    }

    async fn region(&self) -> Result<String, StoreError> {
        let mut region = self.resolved.region.clone();
        if region.is_none()
            && let Some(endpoint) = &self.metadata_endpoint
        {
            let options = self.options.clone().with_allow_http(true);
            let client = self.http_connector(None).connect(&options).map_err(invalid_config)?;
            region = instance_region::read(&client, endpoint).await.map_err(|error| StoreError::NoCredentials {
                uri: uri::from_key(&self.name, ""),
                reason: error_chain_text(&*error),
            })?;
        }
        Ok(region.unwrap_or_else(|| DEFAULT_REGION.to_owned()))
    }

    fn credentials(&self, builder: &AmazonS3Builder) -> object_store::Result<AwsCredentialProvider> {
        let Some((id, key, token)) = &self.resolved.credentials else {
            // `object_store` exposes its providers only through a client.
            let client = builder.clone().with_http_connector(self.http_connector(None)).build()?;
            return Ok(Arc::new(BackgroundCredentials::new(Arc::clone(client.credentials()))));
        };
        Ok(Arc::new(StaticCredentialProvider::new(AwsCredential {
            key_id: id.expose().to_owned(),
            secret_key: key.expose().to_owned(),
            token: token.as_ref().map(|token| token.expose().to_owned()),
        })))
    }

    fn http_connector(&self, md5_signer: Option<ContentMd5Signer>) -> ConcurrencyLimitConnector {
        ConcurrencyLimitConnector { wait_timeout: self.config.request_timeout, md5_signer }
    }
}

fn invalid_config(error: object_store::Error) -> StoreError {
    StoreError::InvalidConfig { reason: error_chain_text(&error) }
}

/// A connector that gives every S3 client the same HTTP client.
#[derive(Debug)]
struct SharedHttpClient(HttpClient);

impl HttpConnector for SharedHttpClient {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(self.0.clone())
    }
}

/// Returns the endpoint URL, with the bucket prepended to the host for virtual-hosted addressing.
pub(super) fn bucket_endpoint(endpoint: &str, bucket: &str, path_style: bool) -> String {
    let endpoint = endpoint.trim_end_matches('/');
    match endpoint.split_once("://") {
        Some((scheme, host)) if !path_style && !host.starts_with(&format!("{bucket}.")) => {
            format!("{scheme}://{bucket}.{host}")
        }
        _ => endpoint.to_owned(),
    }
}

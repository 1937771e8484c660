//! Resolves the S3 endpoint, region and credentials from the configuration, environment and AWS profile.

use streamcast_proto::is_loopback_authority;

use super::aws_env::{AwsEnv, AwsProfile};
use crate::{S3Config, S3Secret, StoreError};

/// Profile settings for credential sources that are not supported. If the profile also has static keys, only `role_arn`
/// matters.
const UNSUPPORTED_CREDENTIAL_SOURCES: &[&str] = &["role_arn", "credential_process", "sso_account_id", "login_session"];

/// Address of the EC2 instance metadata service.
const DEFAULT_METADATA_ENDPOINT: &str = "http://169.254.169.254";

/// Access key id, secret access key and optional session token.
type StaticCredentials = (S3Secret, S3Secret, Option<S3Secret>);

/// The effective S3 endpoint, region and static credentials.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ResolvedS3Config {
    pub endpoint: Option<String>,
    pub region: Option<String>,
    pub credentials: Option<StaticCredentials>,
}

pub(super) fn resolve_config(config: &S3Config, aws_env: &AwsEnv) -> Result<ResolvedS3Config, StoreError> {
    let variable = |name: &str| aws_env.variable(name).map(str::to_owned);
    let endpoint =
        config.endpoint.clone().or_else(|| variable("AWS_ENDPOINT_URL_S3")).or_else(|| variable("AWS_ENDPOINT_URL"));
    let region = config.region.clone().or_else(|| variable("AWS_REGION")).or_else(|| variable("AWS_DEFAULT_REGION"));
    let suffix = config.env_suffix.as_ref().map(|suffix| format!("_{suffix}")).unwrap_or_default();
    let secret = |name: &str| variable(&format!("{name}{suffix}")).map(S3Secret::new);
    let from_env = (secret("AWS_ACCESS_KEY_ID").zip(secret("AWS_SECRET_ACCESS_KEY")))
        .map(|(id, key)| (id, key, secret("AWS_SESSION_TOKEN")));
    let named = config.profile.clone().or_else(|| variable("AWS_PROFILE")).or_else(|| variable("AWS_DEFAULT_PROFILE"));
    let name = named.as_deref().unwrap_or("default");
    // Do not read the AWS profile files if the endpoint, region and credentials are already known, so that an
    // unreadable file causes no error.
    let profile = if endpoint.is_some() && region.is_some() && config.profile.is_none() && from_env.is_some() {
        AwsProfile::new()
    } else {
        aws_env.profile(name)?
    };
    let from_profile = |key: &str| profile.get(key).cloned();
    let credentials = match (&config.access_key_id, &config.secret_access_key) {
        (Some(id), Some(key)) => Some((id.clone(), key.clone(), config.session_token.clone())),
        (None, None) if config.profile.is_some() => {
            Some(profile_credentials(name, &profile)?.ok_or_else(|| incomplete_profile(name))?)
        }
        (None, None) if from_env.is_some() => from_env,
        // Any other source would be a different identity.
        (None, None) if config.env_suffix.is_some() => {
            let reason = format!("AWS_ACCESS_KEY_ID{suffix} or AWS_SECRET_ACCESS_KEY{suffix} is not set");
            return Err(StoreError::InvalidConfig { reason });
        }
        (None, None) if variable("AWS_ACCESS_KEY_ID").is_some() => {
            return Err(StoreError::InvalidConfig {
                reason: "AWS_ACCESS_KEY_ID is set without AWS_SECRET_ACCESS_KEY".to_owned(),
            });
        }
        (None, None) if uses_web_identity(aws_env, &profile) => None,
        (None, None) => {
            let credentials = profile_credentials(name, &profile)?;
            if credentials.is_none() {
                check_credential_provider(
                    aws_env,
                    named.as_deref().filter(|name| *name != "default" && profile.is_empty()),
                )?;
            }
            credentials
        }
        _ => {
            return Err(StoreError::InvalidConfig {
                reason: "access_key_id and secret_access_key must be set together".to_owned(),
            });
        }
    };
    let resolved = ResolvedS3Config {
        endpoint: endpoint.or_else(|| from_profile("endpoint_url")),
        region: region.or_else(|| from_profile("region")),
        credentials,
    };
    let invalid = |reason: String| Err(StoreError::InvalidConfig { reason });
    if let Some(region) = resolved.region.as_ref().filter(|region| !is_url_safe(region)) {
        return invalid(format!("malformed region {region:?}"));
    }
    let has_control_char = |key: &S3Secret| key.expose().contains(char::is_control);
    if resolved.credentials.iter().flat_map(|(id, key, token)| [id, key].into_iter().chain(token)).any(has_control_char)
    {
        return invalid("a credential contains a line break or another control character".to_owned());
    }
    Ok(resolved)
}

/// Whether to use the environment's web identity. As in the AWS CLI, it wins unless the profile has static keys or
/// assumes a role with other credentials.
fn uses_web_identity(aws_env: &AwsEnv, profile: &AwsProfile) -> bool {
    let has = |key: &str| profile.contains_key(key);
    has_web_identity(aws_env) && !has("aws_access_key_id") && (!has("role_arn") || has("web_identity_token_file"))
}

fn has_web_identity(aws_env: &AwsEnv) -> bool {
    aws_env.variable("AWS_WEB_IDENTITY_TOKEN_FILE").is_some() && aws_env.variable("AWS_ROLE_ARN").is_some()
}

fn has_container_credentials(aws_env: &AwsEnv) -> bool {
    let has = |name: &str| aws_env.variable(name).is_some();
    has("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI")
        || has("AWS_CONTAINER_CREDENTIALS_FULL_URI") && has("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")
}

/// Returns the URL of the instance metadata service, unless another source comes first for a client without static
/// credentials.
pub(super) fn instance_metadata_endpoint(aws_env: &AwsEnv) -> Option<String> {
    if has_web_identity(aws_env) || has_container_credentials(aws_env) {
        return None;
    }
    let endpoint = aws_env.variable("AWS_EC2_METADATA_SERVICE_ENDPOINT").or(aws_env.variable("AWS_METADATA_ENDPOINT"));
    Some(endpoint.unwrap_or(DEFAULT_METADATA_ENDPOINT).trim_end_matches('/').to_owned())
}

/// Returns a profile's static credentials, or `None` if it configures none. An unsupported source is an error, since a
/// fallback would use a different identity.
fn profile_credentials(name: &str, profile: &AwsProfile) -> Result<Option<StaticCredentials>, StoreError> {
    let key = |name: &str| profile.get(name).map(S3Secret::new);
    let pair = key("aws_access_key_id").zip(key("aws_secret_access_key"));
    // Static keys in an AWS profile take precedence over the unsupported credential sources, except `role_arn`: there
    // the keys only serve to assume the role.
    let sources = if pair.is_some() { &UNSUPPORTED_CREDENTIAL_SOURCES[..1] } else { UNSUPPORTED_CREDENTIAL_SOURCES };
    if let Some(source) = sources.iter().find(|source| profile.contains_key(**source)) {
        return Err(StoreError::UnsupportedCredentialSource { profile: name.to_owned(), setting: source });
    }
    match pair {
        None if profile.contains_key("aws_access_key_id") => Err(incomplete_profile(name)),
        pair => Ok(pair.map(|(id, secret)| (id, secret, key("aws_session_token")))),
    }
}

fn incomplete_profile(name: &str) -> StoreError {
    StoreError::InvalidConfig {
        reason: format!("AWS profile {name:?} lacks aws_access_key_id or aws_secret_access_key"),
    }
}

/// Fails if the S3 client would fall back to EC2 instance credentials although that is disabled or the user selected an
/// AWS profile. `missing` is the name of a selected profile that was not found.
fn check_credential_provider(aws_env: &AwsEnv, missing: Option<&str>) -> Result<(), StoreError> {
    let has = |name: &str| aws_env.variable(name).is_some();
    if has_container_credentials(aws_env) {
        return Ok(());
    }
    if let Some(name) = missing {
        return Err(StoreError::ProfileNotFound { profile: name.to_owned() });
    }
    if has("AWS_CONTAINER_CREDENTIALS_FULL_URI") {
        let reason = "AWS_CONTAINER_CREDENTIALS_FULL_URI requires AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE".to_owned();
        return Err(StoreError::InvalidConfig { reason });
    }
    if aws_env.variable("AWS_EC2_METADATA_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        return Err(StoreError::InstanceMetadataDisabled);
    }
    Ok(())
}

/// Whether `text` can be used in an S3 endpoint URL: it has no whitespace, control characters, `?` or `#`.
fn is_url_safe(text: &str) -> bool {
    !text.contains(|character: char| character.is_whitespace() || character.is_control() || "?#".contains(character))
}

/// Validates an endpoint URL and returns whether it uses plain HTTP.
pub(super) fn check_endpoint(endpoint: &str, allow_http: bool) -> Result<bool, StoreError> {
    let invalid = |reason: &str| Err(StoreError::InvalidConfig { reason: format!("the endpoint {reason}") });
    let Some((scheme, rest)) = endpoint.split_once("://") else {
        return invalid("has no https:// or http:// scheme");
    };
    let authority = rest.split('/').next().unwrap_or_default();
    if authority.contains('@') {
        return invalid("must not contain credentials");
    }
    let (host, port) = authority.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')).unwrap_or((authority, ""));
    let is_host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte)),
    };
    if !is_host || !port.is_empty() && port.parse::<u16>().is_err() || !is_url_safe(rest) {
        return invalid("is not a valid URL");
    }
    match scheme {
        "https" => Ok(false),
        "http" if allow_http || is_loopback_authority(authority) => Ok(true),
        "http" => Err(StoreError::InsecureEndpoint),
        _ => invalid("is neither http:// nor https://"),
    }
}

impl S3Config {
    /// Validates the settings together with the process environment, without sending a request.
    ///
    /// # Errors
    /// If the endpoint, region or credentials are invalid, or a profile file is unreadable.
    pub fn check(&self) -> Result<(), StoreError> {
        let endpoint = resolve_config(self, &AwsEnv::from_process())?.endpoint;
        endpoint.map_or(Ok(()), |it| check_endpoint(&it, self.allow_http).map(drop))
    }
}

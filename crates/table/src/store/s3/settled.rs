//! Which store is asked, and with whose keys.

use streamcast_proto::loopback;

use crate::store::ambient::{Ambient, Profile};
use crate::store::{S3Config, Secret, StoreError};

/// How else a profile can say where its keys come from. Only the first counts beside keys of its own.
const OTHER_WAYS: &[&str] = &["role_arn", "credential_process", "sso_account_id", "login_session"];

/// Id, secret and session token.
type Keys = (Secret, Secret, Option<Secret>);

/// Keys and where they go, settled from settings and surroundings.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Settled {
    pub endpoint: Option<String>,
    pub region: String,
    pub keys: Option<Keys>,
}

pub(super) fn settle(config: &S3Config, ambient: &Ambient) -> Result<Settled, StoreError> {
    let variable = |name: &str| ambient.variable(name).map(str::to_owned);
    let endpoint =
        config.endpoint.clone().or_else(|| variable("AWS_ENDPOINT_URL_S3")).or_else(|| variable("AWS_ENDPOINT_URL"));
    let region = config.region.clone().or_else(|| variable("AWS_REGION")).or_else(|| variable("AWS_DEFAULT_REGION"));
    let of_environment = (variable("AWS_ACCESS_KEY_ID").zip(variable("AWS_SECRET_ACCESS_KEY")))
        .map(|(id, key)| (Secret::new(id), Secret::new(key), variable("AWS_SESSION_TOKEN").map(Secret::new)));
    let named = config.profile.clone().or_else(|| variable("AWS_PROFILE")).or_else(|| variable("AWS_DEFAULT_PROFILE"));
    let name = named.as_deref().unwrap_or("default");
    // Files that have nothing to add need not be readable.
    let profile = if endpoint.is_some() && region.is_some() && config.profile.is_none() && of_environment.is_some() {
        Profile::new()
    } else {
        ambient.profile(name)?
    };
    let of_profile = |key: &str| profile.get(key).cloned();
    let keys = match (&config.access_key_id, &config.secret_access_key) {
        (Some(id), Some(key)) => Some((id.clone(), key.clone(), config.session_token.clone())),
        (None, None) if config.profile.is_some() => Some(keys_of(name, &profile)?.ok_or_else(|| without_keys(name))?),
        (None, None) if of_environment.is_some() => of_environment,
        (None, None) if variable("AWS_ACCESS_KEY_ID").is_some() => {
            return Err(StoreError::Config {
                why: "AWS_ACCESS_KEY_ID is set without AWS_SECRET_ACCESS_KEY".to_owned(),
            });
        }
        (None, None) if is_of_web_identity(ambient, &profile) => None,
        (None, None) => {
            let keys = keys_of(name, &profile)?;
            if keys.is_none() {
                check_fetched(ambient, named.as_deref().filter(|name| *name != "default" && profile.is_empty()))?;
            }
            keys
        }
        _ => {
            return Err(StoreError::Config {
                why: "access_key_id and secret_access_key are given together or not at all".to_owned(),
            });
        }
    };
    let settled = Settled {
        endpoint: endpoint.or_else(|| of_profile("endpoint_url")),
        region: region.or_else(|| of_profile("region")).unwrap_or_else(|| "us-east-1".to_owned()),
        keys,
    };
    let refuse = |why: String| Err(StoreError::Config { why });
    if !fits_url(&settled.region) {
        return refuse(format!("the S3 region {:?} is no name such as \"eu-west-1\"", settled.region));
    }
    let is_broken = |key: &Secret| key.expose().contains(char::is_control);
    if settled.keys.iter().flat_map(|(id, key, token)| [id, key].into_iter().chain(token)).any(is_broken) {
        return refuse("a key for S3 has a line end or another control character in it; take that out".to_owned());
    }
    Ok(settled)
}

/// Whether the environment has a web identity, and the profile neither keys nor a role to assume with other keys. The AWS CLI then takes that
/// identity, whatever else the profile says.
fn is_of_web_identity(ambient: &Ambient, profile: &Profile) -> bool {
    let has = |key: &str| profile.contains_key(key);
    ambient.variable("AWS_WEB_IDENTITY_TOKEN_FILE").is_some()
        && ambient.variable("AWS_ROLE_ARN").is_some()
        && !has("aws_access_key_id")
        && (!has("role_arn") || has("web_identity_token_file"))
}

/// None if the profile says nothing of keys. One that means keys which cannot be had is refused: others would be somebody else's.
fn keys_of(name: &str, profile: &Profile) -> Result<Option<Keys>, StoreError> {
    let key = |name: &str| profile.get(name).map(Secret::new);
    let pair = key("aws_access_key_id").zip(key("aws_secret_access_key"));
    // Keys beside a role are those to assume it with.
    let ways = if pair.is_some() { &OTHER_WAYS[..1] } else { OTHER_WAYS };
    if let Some(way) = ways.iter().find(|way| profile.contains_key(**way)) {
        let why = format!(
            "the AWS profile {name:?} gets its keys by {way}, which is not supported; name a profile that has the keys \
             themselves, or for those of the machine name none and set AWS_CONFIG_FILE=/dev/null"
        );
        return Err(StoreError::Config { why });
    }
    match pair {
        None if profile.contains_key("aws_access_key_id") => Err(without_keys(name)),
        pair => Ok(pair.map(|(id, secret)| (id, secret, key("aws_session_token")))),
    }
}

fn without_keys(name: &str) -> StoreError {
    StoreError::Config { why: format!("the AWS profile {name:?} has no aws_access_key_id and aws_secret_access_key") }
}

/// Refuses where the client would ask the machine's metadata service although other keys are meant. `missing` is a profile that is named and
/// of which nothing was found.
fn check_fetched(ambient: &Ambient, missing: Option<&str>) -> Result<(), StoreError> {
    let has = |name: &str| ambient.variable(name).is_some();
    let is_of_container = has("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI")
        || has("AWS_CONTAINER_CREDENTIALS_FULL_URI") && has("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE");
    if is_of_container {
        return Ok(());
    }
    if let Some(name) = missing {
        let why = format!(
            "the AWS profile {name:?} is in no file that this process can read, or is empty; name its file in \
             AWS_SHARED_CREDENTIALS_FILE, or name no profile for the keys of the machine"
        );
        return Err(StoreError::Config { why });
    }
    let why = if has("AWS_CONTAINER_CREDENTIALS_FULL_URI") {
        "AWS_CONTAINER_CREDENTIALS_FULL_URI is supported only with its token in a file; name that in AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"
    } else if ambient.variable("AWS_EC2_METADATA_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        "no keys are set, and AWS_EC2_METADATA_DISABLED forbids those of the machine; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or a profile"
    } else {
        return Ok(());
    };
    Err(StoreError::Config { why: why.to_owned() })
}

/// Whether `text` can stand in a URL before the bucket and the key.
fn fits_url(text: &str) -> bool {
    !text.contains(|character: char| character.is_whitespace() || character.is_control() || "?#".contains(character))
}

/// Whether requests to `endpoint` may be made, and unencrypted.
pub(super) fn check_endpoint(endpoint: &str, allow_http: bool) -> Result<bool, StoreError> {
    let refuse = |why: &str| Err(StoreError::Config { why: format!("the S3 endpoint {why}") });
    let Some((scheme, rest)) = endpoint.split_once("://") else {
        return refuse("has no scheme; write https://… or http://…");
    };
    let authority = rest.split('/').next().unwrap_or_default();
    if authority.contains('@') {
        return refuse("has credentials in it; give them as keys");
    }
    let (host, port) = authority.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')).unwrap_or((authority, ""));
    let is_host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte)),
    };
    if !is_host || !port.is_empty() && port.parse::<u16>().is_err() || !fits_url(rest) {
        return refuse("is no URL such as https://s3.example.org:9000");
    }
    match scheme {
        "https" => Ok(false),
        "http" if allow_http || loopback::names_this_machine(authority) => Ok(true),
        "http" => refuse("is http:// and on another machine; use https:// or set allow_http"),
        _ => refuse("is neither http:// nor https://"),
    }
}

impl S3Config {
    /// Looks at what these settings and the surroundings of this process come to. No request is made.
    ///
    /// # Errors
    /// [`StoreError::Config`], or [`StoreError::Unavailable`] for the file of a profile, as every request would end.
    pub fn check(&self) -> Result<(), StoreError> {
        let endpoint = settle(self, &Ambient::of_process())?.endpoint;
        endpoint.map_or(Ok(()), |it| check_endpoint(&it, self.allow_http).map(drop))
    }
}

//! Which store is asked, and with whose keys.

use crate::lake::store::ambient::{Ambient, Profile};
use crate::lake::store::{S3Config, Secret, StoreError};
use crate::tls;

/// Keys and where they go, settled from settings and surroundings.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Settled {
    pub endpoint: Option<String>,
    pub region: String,
    pub keys: Option<(Secret, Secret, Option<Secret>)>,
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
        (None, None) => match &config.profile {
            Some(name) => Some(keys_of(&profile).ok_or_else(|| StoreError::Config {
                why: format!("the AWS profile {name:?} has no aws_access_key_id and aws_secret_access_key"),
            })?),
            None => of_environment.or_else(|| keys_of(&profile)),
        },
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

fn keys_of(profile: &Profile) -> Option<(Secret, Secret, Option<Secret>)> {
    let key = |name: &str| profile.get(name).map(Secret::new);
    Some((key("aws_access_key_id")?, key("aws_secret_access_key")?, key("aws_session_token")))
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
        "http" if allow_http || tls::names_this_machine(authority) => Ok(true),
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

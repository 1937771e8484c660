//! Parsing and validation of the TOML policy file (docs/reference/policy-file.md).

use std::collections::BTreeMap;
use std::io::Read;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use argon2::{Argon2, PasswordHash, Version, password_hash};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use streamcast_proto::is_loopback_authority;

use super::grants::{GrantSet, ResourcePattern};
use crate::action::AuthAction;
use crate::error::AuthError;
use crate::request::origin_pattern::is_origin_pattern;

/// Maximum size of a policy, key or JWKS file, in bytes.
pub(crate) const MAX_FILE_BYTES: u64 = 4 << 20;
/// Maximum number of principals in a policy.
const MAX_PRINCIPALS: usize = 65_536;
/// Maximum configurable clock skew for JWT validation, in seconds.
const MAX_LEEWAY_S: u64 = 300;

/// An IP address or a CIDR range such as `10.0.0.0/8`.
#[derive(Debug, Clone, Copy, Deserialize, PartialEq)]
#[serde(try_from = "String")]
pub struct IpRange(IpNet);

impl IpRange {
    /// Returns whether the range contains `address`. IPv4-mapped addresses must be converted to IPv4 first.
    #[must_use]
    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address)
    }
}

impl TryFrom<String> for IpRange {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let one = text.parse().map(|address: IpAddr| address.to_canonical().into());
        // Reject `10.0.0.5/8`, which usually denotes a single interface address, and IPv4-mapped IPv6 ranges, which no
        // peer would match.
        let is_canonical =
            |range: &IpNet| range.addr() == range.network() && range.addr() == range.addr().to_canonical();
        let network = one.ok().or_else(|| text.parse().ok().filter(is_canonical));
        network.map(Self).ok_or_else(|| {
            format!("{text:?} is not an IP address or a CIDR range without host bits, such as 10.0.0.0/8")
        })
    }
}

/// Deserialized contents of a policy file.
#[derive(Debug, Clone, Default, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct PolicyFile {
    /// Patterns of the browser origins allowed to make requests, in addition to the broker's own.
    #[serde(default)]
    pub origins: Vec<String>,
    /// Proxy addresses whose `X-Forwarded-For` and PROXY protocol headers are trusted.
    #[serde(default)]
    pub trusted_proxies: Vec<IpRange>,
    /// Rate limits and verification settings.
    #[serde(default)]
    pub limits: AuthLimitsConfig,
    /// Grants for requests without credentials.
    pub anonymous: Option<AnonymousAccessConfig>,
    /// Named principals, which authenticate with a password or an API key.
    #[serde(default, rename = "principal")]
    pub principals: Vec<PrincipalConfig>,
    /// Trusted JWT issuers.
    #[serde(default, rename = "issuer")]
    pub issuers: Vec<IssuerConfig>,
}

/// The policy's `[limits]` table: failure rate limit, verification threads and cache lifetime.
#[derive(Debug, Clone, Copy, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields, default)]
pub struct AuthLimitsConfig {
    /// Burst of failed attempts allowed per client address before it is blocked.
    pub failures: u32,
    /// Seconds after which one failed attempt is no longer counted.
    pub failure_s: u32,
    /// Number of threads that verify passwords and tokens.
    pub threads: u32,
    /// Seconds for which a verified password or token is cached.
    pub remember_s: u32,
}

impl Default for AuthLimitsConfig {
    fn default() -> Self {
        Self { failures: 20, failure_s: 6, threads: 2, remember_s: 300 }
    }
}

/// The policy's `[anonymous]` table.
#[derive(Debug, Clone, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct AnonymousAccessConfig {
    /// Grants for requests without credentials.
    pub grants: GrantsConfig,
}

/// A `[[principal]]` entry of the policy file.
#[derive(Debug, Clone, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct PrincipalConfig {
    /// User name for Basic authentication. API keys with the same name inherit the principal's grants.
    pub name: String,
    /// Argon2 hashes of the accepted passwords. Several hashes allow password rotation.
    pub password: Option<StringOrList>,
    /// Grants of the principal.
    #[serde(default)]
    pub grants: GrantsConfig,
}

/// An `[[issuer]]` entry of the policy file, which configures a trusted JWT issuer.
#[derive(Debug, Clone, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct IssuerConfig {
    /// Required value of the token's `iss` claim.
    pub issuer: String,
    /// Accepted audiences. The token's `aud` claim must contain at least one.
    pub audience: StringOrList,
    /// Path of a JWKS file with the issuer's public keys.
    pub jwks_file: Option<PathBuf>,
    /// URL of a JWKS document with the issuer's public keys.
    pub jwks_url: Option<String>,
    /// Interval between JWKS refreshes, in seconds.
    #[serde(default = "refresh_s")]
    pub refresh_s: u64,
    /// Allowed clock skew for the `exp` and `nbf` claims, in seconds.
    #[serde(default = "leeway_s")]
    pub leeway_s: u64,
    /// Name of the claim that identifies the principal.
    #[serde(default = "subject")]
    pub principal_claim: String,
    /// Grants for every token of this issuer.
    #[serde(default)]
    pub grants: GrantsConfig,
    /// Additional grants for tokens with specific claim values.
    #[serde(default, rename = "role")]
    pub roles: Vec<RoleConfig>,
}

/// An `[[issuer.role]]` entry of the policy file: extra grants for tokens with a given claim value.
#[derive(Debug, Clone, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct RoleConfig {
    /// Name or dotted path of the JWT claim that decides whether a token has this role. The claim holds a string or a
    /// list of strings; `scope` and `scp` are split at spaces.
    pub claim: String,
    /// Value that the JWT claim must equal or contain for a token to get the role's permissions.
    pub value: String,
    /// Grants added for matching tokens.
    pub grants: GrantsConfig,
}

fn refresh_s() -> u64 {
    600
}

fn leeway_s() -> u64 {
    30
}

fn subject() -> String {
    "sub".to_owned()
}

/// A configuration value that is either one string or a list of strings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a string or a list of strings")]
pub enum StringOrList {
    /// A configuration value written as a single string.
    One(String),
    /// A configuration value written as a list of strings.
    More(Vec<String>),
}

impl StringOrList {
    /// Returns the configured string or strings as a slice.
    #[must_use]
    pub fn as_slice(&self) -> &[String] {
        match self {
            Self::One(text) => std::slice::from_ref(text),
            Self::More(as_slice) => as_slice,
        }
    }
}

/// Grants as written in a policy or key file: `"*"`, or a table from actions to resource patterns.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected \"*\", or a table from actions to streams")]
pub enum GrantsConfig {
    /// Permissions configured as the string `"*"`, which allows every action on every resource.
    All(String),
    /// Resource patterns by action name.
    Some(BTreeMap<String, StringOrList>),
}

impl Default for GrantsConfig {
    fn default() -> Self {
        Self::Some(BTreeMap::new())
    }
}

/// Error returned when the grants in a policy file, key file or `--grant` option are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, miette::Diagnostic)]
pub enum GrantError {
    /// Error: the `grants` setting is a string other than `"*"`; it must be `"*"` or a table of actions.
    #[error("grants must be \"*\" or a table, found {0:?}")]
    #[diagnostic(code(invalid_grants))]
    NotATable(String),
    /// Error: a permission grant names an unknown action or action wildcard.
    #[error("unknown action {0:?}, expected one of {known}", known = AuthAction::ALL.map(AuthAction::as_str).join(", "))]
    #[diagnostic(code(unknown_grant_action))]
    UnknownAction(String),
    /// Error: a stream name pattern in a permission grant starts with a slash.
    #[error("resource {0:?} starts with a slash")]
    #[diagnostic(code(invalid_grant_resource), help("Write stream names without the leading slash."))]
    LeadingSlash(String),
}

impl GrantsConfig {
    /// Compiles the configured grants, expanding action wildcards such as `data.*`.
    ///
    /// # Errors
    /// [`GrantError`] for the first invalid action or resource.
    pub fn compile(&self) -> Result<GrantSet, GrantError> {
        let allowed = match self {
            Self::All(text) if text == "*" => return Ok(GrantSet::all()),
            Self::All(text) => return Err(GrantError::NotATable(text.clone())),
            Self::Some(allowed) => allowed,
        };
        let mut grants = GrantSet::default();
        for (name, patterns) in allowed {
            let actions = match name.strip_suffix(".*") {
                Some(group) => AuthAction::ALL.into_iter().filter(|action| in_group(*action, group)).collect(),
                None => AuthAction::parse(name).into_iter().collect::<Vec<_>>(),
            };
            if actions.is_empty() {
                return Err(GrantError::UnknownAction(name.clone()));
            }
            // Reject stream patterns that start with a slash. A request path with extra leading slashes reaches the
            // same stream, so the pattern `/*` would grant access to all streams.
            if let Some(text) = patterns.as_slice().iter().find(|text| text.starts_with('/') && *text != "/") {
                return Err(GrantError::LeadingSlash(text.clone()));
            }
            for action in actions {
                patterns.as_slice().iter().for_each(|text| grants.add(action, ResourcePattern::parse(text)));
            }
        }
        Ok(grants)
    }
}

fn in_group(action: AuthAction, group: &str) -> bool {
    action.as_str().split_once('.').is_some_and(|(found, _)| found == group)
}

/// Reads a UTF-8 file of at most [`MAX_FILE_BYTES`].
pub(crate) fn read_limited(path: &Path) -> Result<String, AuthError> {
    let mut text = String::new();
    let opened = std::fs::File::open(path);
    opened
        .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_string(&mut text))
        .map_err(|error| AuthError::io(path, error))?;
    if text.len() as u64 > MAX_FILE_BYTES {
        return Err(AuthError::invalid_file(path, format!("file exceeds {MAX_FILE_BYTES} bytes")));
    }
    Ok(text)
}

/// Cuts a misplaced `name:password` after the name.
fn without_password(text: &str) -> String {
    text.split_once(':').map_or_else(|| text.to_owned(), |(name, _)| format!("{name}:…"))
}

impl PolicyFile {
    /// Reads and validates a policy file. Relative `jwks_file` paths are resolved against its directory.
    ///
    /// # Errors
    /// [`AuthError`] if the file is unreadable or invalid. The message does not quote lines of the file.
    pub(crate) fn load(path: &Path) -> Result<Self, AuthError> {
        Self::from_text(path, &read_limited(path)?)
    }

    /// Like [`Self::load`], for `text` that was read from `path`.
    pub(crate) fn from_text(path: &Path, text: &str) -> Result<Self, AuthError> {
        let mut file = Self::parse(text).map_err(|detail| AuthError::invalid_file(path, detail))?;
        let directory = path.parent().unwrap_or_else(|| Path::new(""));
        for issuer in &mut file.issuers {
            issuer.jwks_file = issuer.jwks_file.take().map(|named| directory.join(named));
        }
        Ok(file)
    }

    /// Parses and validates the TOML text of a policy.
    ///
    /// # Errors
    /// The first problem found, with its line number if known.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let file: Self = toml::from_str(text).map_err(|error| {
            // Avoid the toml error's `Display`: it quotes the source line, which may contain a password hash.
            let line = error.span().map(|span| text.get(..span.start).unwrap_or_default().matches('\n').count() + 1);
            let message = error.message();
            let message = match message.strip_prefix("invalid type: string \"").and_then(|rest| rest.rsplit_once('"')) {
                Some((value, expected)) => format!("invalid type: string \"{}\"{expected}", without_password(value)),
                None => message.to_owned(),
            };
            line.map_or_else(|| message.clone(), |line| format!("line {line}: {message}"))
        })?;
        file.check()?;
        Ok(file)
    }

    fn check(&self) -> Result<(), String> {
        if self.principals.len() > MAX_PRINCIPALS {
            return Err(format!("more than {MAX_PRINCIPALS} principals"));
        }
        let limits = self.limits;
        if [limits.failures, limits.failure_s, limits.remember_s].contains(&0) || !(1..=64).contains(&limits.threads) {
            return Err("limits: failures, failure_s and remember_s must be at least 1, and threads 1 to 64".to_owned());
        }
        if let Some(anonymous) = &self.anonymous {
            anonymous.grants.compile().map_err(|error| format!("anonymous: {error}"))?;
        }
        for origin in &self.origins {
            if !is_origin_pattern(origin) {
                return Err(format!("invalid origin {origin:?}, expected SCHEME://HOST[:PORT]"));
            }
        }
        let mut names = std::collections::HashSet::new();
        for principal in &self.principals {
            let named = |detail: String| format!("principal {:?}: {detail}", without_password(&principal.name));
            if principal.name.is_empty() || principal.name.contains(':') || principal.name.chars().any(char::is_control)
            {
                return Err(named("the name must be non-empty, with no colon or control character".to_owned()));
            }
            if !names.insert(principal.name.as_str()) {
                return Err(named("defined twice".to_owned()));
            }
            principal.grants.compile().map_err(|error| named(error.to_string()))?;
            for hash in principal.password.iter().flat_map(StringOrList::as_slice) {
                check_hash(hash).map_err(|reason| named(format!("password {reason}")))?;
            }
        }
        self.issuers
            .iter()
            .try_for_each(|issuer| issuer.check().map_err(|detail| format!("issuer {:?}: {detail}", issuer.issuer)))?;
        let mut issuers = std::collections::HashSet::new();
        match self.issuers.iter().find(|issuer| !issuers.insert(issuer.issuer.as_str())) {
            Some(duplicate) => Err(format!("issuer {:?}: defined twice", duplicate.issuer)),
            None => Ok(()),
        }
    }
}

impl IssuerConfig {
    fn check(&self) -> Result<(), String> {
        let audiences = self.audience.as_slice();
        if self.issuer.is_empty() || audiences.is_empty() || audiences.iter().any(String::is_empty) {
            return Err("issuer and audience must not be empty".to_owned());
        }
        // Reject a role with an empty claim value, which would match every JWT whose `scope` claim is empty or has an
        // extra space.
        if let Some(role) = self.roles.iter().find(|role| role.value.is_empty()) {
            return Err(format!("the role for claim {:?} has an empty value", role.claim));
        }
        match (&self.jwks_file, &self.jwks_url) {
            (Some(_), None) => {}
            (None, Some(url)) if is_secure_url(url) => {}
            (None, Some(_)) => return Err("jwks_url must use https://, or http:// with a loopback host".to_owned()),
            _ => return Err("exactly one of jwks_file and jwks_url is required".to_owned()),
        }
        if self.leeway_s > MAX_LEEWAY_S || self.refresh_s < 10 {
            return Err(format!("leeway_s must be at most {MAX_LEEWAY_S} and refresh_s at least 10"));
        }
        let mut grants = std::iter::once(&self.grants).chain(self.roles.iter().map(|role| &role.grants));
        grants.try_for_each(|grants| grants.compile().map(drop)).map_err(|error| error.to_string())
    }
}

/// Returns whether a JWKS URL is safe from tampering: HTTPS, or plain HTTP to a loopback host.
fn is_secure_url(url: &str) -> bool {
    if url.starts_with("https://") {
        return true;
    }
    let authority = url.strip_prefix("http://").and_then(|rest| rest.split('/').next());
    authority.is_some_and(is_loopback_authority)
}

/// Checks that `text` is a complete Argon2 hash in PHC format, with an acceptable memory cost.
fn check_hash(text: &str) -> Result<(), &'static str> {
    /// Highest memory cost recommended by RFC 9106, in KiB. Any client can trigger the allocation, and an allocation
    /// failure aborts the process.
    const MAX_MEMORY_KIB: u32 = 2 << 20;
    let complete = PasswordHash::new(text).ok().filter(|hash| hash.hash.is_some() && hash.salt.is_some());
    let argon = complete.and_then(|hash| hasher_for(&hash).ok()).ok_or("is not an argon2 hash")?;
    if argon.params().m_cost() > MAX_MEMORY_KIB {
        Err("hash needs more than 2 GiB of memory to verify")
    } else {
        Ok(())
    }
}

/// Returns an Argon2 hasher with the algorithm, version and parameters of `hash`.
pub(crate) fn hasher_for(hash: &PasswordHash) -> Result<Argon2<'static>, password_hash::Error> {
    // Treat an Argon2 hash string without a `v=` field as version 16, as the reference implementation does. The argon2
    // crate would assume version 19 and reject the correct password.
    let version = hash.version.map_or(Ok(Version::V0x10), Version::try_from)?;
    Ok(Argon2::new(hash.algorithm.as_str().try_into()?, version, hash.try_into()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::action::AuthResource;

    const HASH: &str = "$argon2id$v=19$m=8,t=1,p=1$c29tZXNhbHQ$H2Nj02lFBPRaB6dqnTiCqA";

    fn parse_error(text: &str) -> String {
        PolicyFile::parse(text).expect_err(text)
    }

    #[test]
    fn ambiguous_ip_ranges_are_rejected() {
        for text in ["10.0.0.5/8", "::ffff:10.0.0.0/104", "10.0.0.0/33", "proxy"] {
            assert!(IpRange::try_from(text.to_owned()).is_err_and(|reason| reason.contains(text)), "{text}");
        }
    }

    #[test]
    fn parses_every_policy_section() {
        let file = PolicyFile::parse(&format!(
            r#"
            origins = ["https://app.example:8443"]
            trusted_proxies = ["10.0.0.1", "::1"]
            [limits]
            failures = 5
            [anonymous.grants]
            "data.read" = "public.*"
            [[principal]]
            name = "ops"
            password = "{HASH}"
            grants = "*"
            [[principal]]
            name = "desk"
            password = ["{HASH}", "{HASH}"]
            [principal.grants]
            "data.*" = ["trades", "quotes.*"]
            "control.read" = ["/"]
            [[issuer]]
            issuer = "https://id.example"
            audience = "streamcast"
            jwks_url = "https://id.example/keys"
            [[issuer.role]]
            claim = "groups"
            value = "desk"
            [issuer.role.grants]
            "data.read" = "*"
            "#
        ))
        .unwrap();
        assert_eq!((file.limits.failures, file.limits.threads), (5, 2));
        assert_eq!(file.principals[0].grants.compile(), Ok(GrantSet::all()));
        let desk = file.principals[1].grants.compile().unwrap();
        assert!(desk.allows(AuthAction::DataPublish, AuthResource::Stream("quotes.eu")));
        assert!(!desk.allows(AuthAction::StatsRead, AuthResource::Stream("trades")));
        assert!(desk.allows(AuthAction::ControlRead, AuthResource::Collection));
        assert!(!desk.allows(AuthAction::ControlRead, AuthResource::Stream("trades")));
        assert_eq!((file.issuers[0].leeway_s, file.issuers[0].refresh_s), (30, 600));
    }

    #[test]
    fn errors_name_the_problem_without_leaking_secrets() {
        for (text, expected) in [
            ("x = 1", "line 1: unknown field `x`"),
            ("origins = [\"app.example\"]", "invalid origin"),
            ("origins = [\"https://app.example/\"]", "invalid origin"),
            ("origins = [\"https://*app.example\"]", "invalid origin"),
            ("\n[limits]\nfailures = 0", "at least 1"),
            ("[limits]\nremember_s = 0", "at least 1"),
            ("[anonymous.grants]\n\"data.read\" = [\"/\", \"/*\"]", "\"/*\" starts with a slash"),
            ("[[principal]]\nname = \"a:b\"", "no colon"),
            ("[[principal]]\nname = \"a\"\n[[principal]]\nname = \"a\"", "twice"),
            ("[[principal]]\nname = \"a\"\npassword = \"hunter2\"", "argon2"),
            ("[[principal]]\nname = \"a\"\ngrants = \"all\"", "\"*\" or a table"),
            ("[[principal]]\nname = \"a\"\n[principal.grants]\n\"data.reed\" = \"*\"", "unknown action"),
            ("[[principal]]\nname = \"a\"\n[principal.grants]\n\"x.*\" = \"*\"", "unknown action"),
            ("[[issuer]]\nissuer = \"i\"\naudience = \"a\"", "exactly one of jwks_file and jwks_url"),
            ("[[issuer]]\nissuer = \"i\"\naudience = []\njwks_file = \"f\"", "audience"),
            ("[[issuer]]\nissuer = \"i\"\naudience = \"\"\njwks_file = \"f\"", "audience"),
            ("[[issuer]]\nissuer = \"i\"\naudience = [\"a\", \"\"]\njwks_file = \"f\"", "audience"),
            (
                "[[issuer]]\nissuer = \"i\"\naudience = \"a\"\nrole = [{claim = \"scope\", value = \"\", grants = \"*\"}]",
                "empty value",
            ),
            ("[[issuer]]\nissuer = \"i\"\naudience = \"a\"\njwks_url = \"http://id.example/\"", "https://"),
            ("[[issuer]]\nissuer = \"i\"\naudience = \"a\"\njwks_url = \"http://localhost@evil/\"", "https://"),
            ("[[issuer]]\nissuer = \"i\"\naudience = \"a\"\njwks_file = \"f\"\nleeway_s = 301", "at most 300"),
        ] {
            let message = parse_error(text);
            assert!(message.contains(expected), "{text}: {message}");
            assert!(!message.contains("hunter2"), "{message}");
        }
        assert!(!parse_error("[[principal]]\nname = \"a\"\npassword = 7 # hunter2").contains("hunter2"));
        for url in ["http://127.0.0.1:80/x", "http://localhost/x", "http://[::1]:9/x", "https://h/x"] {
            assert!(is_secure_url(url), "{url}");
        }
    }
}

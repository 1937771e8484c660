//! The policy file: TOML to plain values, checked.

use std::collections::BTreeMap;
use std::io::Read;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use argon2::password_hash::{self, Salt};
use argon2::{Argon2, MIN_SALT_LEN, PasswordHash, Version};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use streamcast_proto::loopback::names_this_machine;

use super::action::Action;
use super::error::AuthError;
use super::grants::{Grants, Pattern};

/// Largest policy or key file that is read, in bytes.
pub(super) const MAX_FILE_BYTES: u64 = 4 << 20;
/// Most principals of a policy.
const MAX_PRINCIPALS: usize = 65_536;
/// Longest allowed difference of clocks, in seconds.
const MAX_LEEWAY_S: u64 = 300;

/// An address, or a range of them such as `10.0.0.0/8`.
#[derive(Debug, Clone, Copy, Deserialize, PartialEq)]
#[serde(try_from = "String")]
pub struct Network(IpNet);

impl Network {
    /// Whether it has `address`, which is of IPv4 wherever it can be.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address)
    }
}

impl TryFrom<String> for Network {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let one = text.parse().map(|address: IpAddr| address.to_canonical().into());
        // `10.0.0.5/8` is how an interface tells its one address, and no peer has an address of IPv4 in the form of IPv6.
        let is_plain = |range: &IpNet| range.addr() == range.network() && range.addr() == range.addr().to_canonical();
        let network = one.ok().or_else(|| text.parse().ok().filter(is_plain));
        network.map(Self).ok_or_else(|| {
            format!("{text:?} is neither an IP address nor a range that is named by its first one, such as 10.0.0.0/8")
        })
    }
}

/// The file as written.
#[derive(Debug, Clone, Default, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct PolicyFile {
    /// Origins of pages that may call, besides those of the broker itself.
    #[serde(default)]
    pub origins: Vec<String>,
    /// Addresses whose `X-Forwarded-For` is believed.
    #[serde(default)]
    pub trusted_proxies: Vec<Network>,
    /// Bounds on attempts.
    #[serde(default)]
    pub limits: Limits,
    /// What callers may do who show nothing.
    pub anonymous: Option<Anonymous>,
    /// Who has a password, or a name that keys go by.
    #[serde(default, rename = "principal")]
    pub principals: Vec<PrincipalText>,
    /// Whose tokens are accepted.
    #[serde(default, rename = "issuer")]
    pub issuers: Vec<IssuerText>,
}

/// Bounds on attempts.
#[derive(Debug, Clone, Copy, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// Failures in a row that an address may have before it has to wait.
    pub failures: u32,
    /// Seconds after which one failure is forgotten.
    pub failure_s: u32,
    /// Threads that check passwords and tokens.
    pub threads: u32,
    /// Seconds for which a password that was checked is not checked again.
    pub remember_s: u32,
}

impl Default for Limits {
    fn default() -> Self {
        Self { failures: 20, failure_s: 6, threads: 2, remember_s: 300 }
    }
}

/// `[anonymous]`.
#[derive(Debug, Clone, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct Anonymous {
    /// What everybody may do.
    pub grants: GrantsText,
}

/// `[[principal]]`.
#[derive(Debug, Clone, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct PrincipalText {
    /// The name.
    pub name: String,
    /// Hashes of the passwords it may use; several while one takes the place of another.
    pub password: Option<OneOrMore>,
    /// What it may do.
    #[serde(default)]
    pub grants: GrantsText,
}

/// `[[issuer]]`.
#[derive(Debug, Clone, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct IssuerText {
    /// The exact claim `iss`.
    pub issuer: String,
    /// One of these has to be in the claim `aud`.
    pub audience: OneOrMore,
    /// Its public keys: a file with a JWK set.
    pub jwks_file: Option<PathBuf>,
    /// Its public keys: where to get a JWK set.
    pub jwks_url: Option<String>,
    /// Seconds between two regular looks at the keys.
    #[serde(default = "refresh_s")]
    pub refresh_s: u64,
    /// Seconds that clocks may differ.
    #[serde(default = "leeway_s")]
    pub leeway_s: u64,
    /// The claim that names the principal.
    #[serde(default = "subject")]
    pub principal_claim: String,
    /// What every token of this issuer may do.
    #[serde(default)]
    pub grants: GrantsText,
    /// What tokens with certain claims may do besides.
    #[serde(default, rename = "role")]
    pub roles: Vec<RoleText>,
}

/// `[[issuer.role]]`.
#[derive(Debug, Clone, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
pub struct RoleText {
    /// A claim: text, text separated by spaces, or a list of texts.
    pub claim: String,
    /// The text that has to be in it.
    pub value: String,
    /// What such a token may do.
    pub grants: GrantsText,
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

/// One text or several.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a string or a list of strings")]
pub enum OneOrMore {
    /// One.
    One(String),
    /// Several.
    More(Vec<String>),
}

impl OneOrMore {
    /// All of them.
    #[must_use]
    pub fn texts(&self) -> &[String] {
        match self {
            Self::One(text) => std::slice::from_ref(text),
            Self::More(texts) => texts,
        }
    }
}

/// Grants as written: `"*"`, or for each action the streams.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected \"*\", or a table from actions to streams")]
pub enum GrantsText {
    /// `"*"`: everything.
    All(String),
    /// For each action, the patterns.
    Some(BTreeMap<String, OneOrMore>),
}

impl Default for GrantsText {
    fn default() -> Self {
        Self::Some(BTreeMap::new())
    }
}

impl GrantsText {
    /// The grants.
    ///
    /// # Errors
    /// What is wrong with them, in words.
    pub fn grants(&self) -> Result<Grants, String> {
        let allowed = match self {
            Self::All(text) if text == "*" => return Ok(Grants::all()),
            Self::All(text) => return Err(format!("grants are \"*\" or a table, not {text:?}")),
            Self::Some(allowed) => allowed,
        };
        let mut grants = Grants::default();
        for (word, patterns) in allowed {
            let actions = match word.strip_suffix(".*") {
                Some(group) => Action::ALL.into_iter().filter(|action| in_group(*action, group)).collect(),
                None => Action::parse(word).into_iter().collect::<Vec<_>>(),
            };
            if actions.is_empty() {
                let known = Action::ALL.map(Action::as_str).join(", ");
                return Err(format!("{word:?} is no action; there are {known}"));
            }
            // More slashes lead to the same streams, so `/*` would be all of them.
            if let Some(text) = patterns.texts().iter().find(|text| text.starts_with('/') && *text != "/") {
                return Err(format!("{text:?} is no resource; streams are named without a slash in front"));
            }
            for action in actions {
                patterns.texts().iter().for_each(|text| grants.add(action, Pattern::parse(text)));
            }
        }
        Ok(grants)
    }
}

fn in_group(action: Action, group: &str) -> bool {
    action.as_str().split_once('.').is_some_and(|(found, _)| found == group)
}

/// Reads a text file of bounded size.
pub(super) fn read(path: &Path) -> Result<String, AuthError> {
    let mut text = String::new();
    let opened = std::fs::File::open(path);
    opened
        .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_string(&mut text))
        .map_err(|error| AuthError::file(path, error))?;
    if text.len() as u64 > MAX_FILE_BYTES {
        return Err(AuthError::content(path, format!("the file is larger than {MAX_FILE_BYTES} bytes")));
    }
    Ok(text)
}

impl PolicyFile {
    /// Reads and checks a policy. Files it names count from its directory.
    ///
    /// # Errors
    /// The first thing wrong with it; the text of the file is not repeated.
    pub fn load(path: &Path) -> Result<Self, AuthError> {
        let text = read(path)?;
        let mut file = Self::parse(&text).map_err(|detail| AuthError::content(path, detail))?;
        let directory = path.parent().unwrap_or_else(|| Path::new(""));
        for issuer in &mut file.issuers {
            issuer.jwks_file = issuer.jwks_file.take().map(|named| directory.join(named));
        }
        Ok(file)
    }

    /// Parses and checks the text of a policy.
    ///
    /// # Errors
    /// The first thing wrong with it, with its line where that is known.
    pub fn parse(text: &str) -> Result<Self, String> {
        let file: Self = toml::from_str(text).map_err(|error| {
            // Not the library's own text: it quotes the line, which may hold a hash.
            let line = error.span().map(|span| text.get(..span.start).unwrap_or_default().matches('\n').count() + 1);
            line.map_or_else(|| error.message().to_owned(), |line| format!("line {line}: {}", error.message()))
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
            return Err("limits: failures, failure_s and remember_s are at least 1, threads 1 to 64".to_owned());
        }
        if let Some(anonymous) = &self.anonymous {
            anonymous.grants.grants().map_err(|detail| format!("anonymous: {detail}"))?;
        }
        for origin in &self.origins {
            if !is_origin(origin) {
                return Err(format!("{origin:?} is no origin; write it as browsers do, such as https://app.example"));
            }
        }
        let mut names = std::collections::HashSet::new();
        for principal in &self.principals {
            let named = |detail: String| format!("principal {:?}: {detail}", principal.name);
            if principal.name.is_empty() || principal.name.contains(':') || principal.name.chars().any(char::is_control)
            {
                return Err(named("a name has at least one character, no colon and no control characters".to_owned()));
            }
            if !names.insert(principal.name.as_str()) {
                return Err(named("it is there twice".to_owned()));
            }
            principal.grants.grants().map_err(named)?;
            for hash in principal.password.iter().flat_map(OneOrMore::texts) {
                check_hash(hash)
                    .map_err(|why| named(format!("password {why}; make one with `streamcast-uring keys password`")))?;
            }
        }
        self.issuers
            .iter()
            .try_for_each(|issuer| issuer.check().map_err(|detail| format!("issuer {:?}: {detail}", issuer.issuer)))?;
        let mut issuers = std::collections::HashSet::new();
        match self.issuers.iter().find(|issuer| !issuers.insert(issuer.issuer.as_str())) {
            Some(twice) => Err(format!("issuer {:?}: it is there twice", twice.issuer)),
            None => Ok(()),
        }
    }
}

impl IssuerText {
    fn check(&self) -> Result<(), String> {
        let audiences = self.audience.texts();
        if self.issuer.is_empty() || audiences.is_empty() || audiences.iter().any(String::is_empty) {
            return Err("issuer and audience must be given, and not be empty".to_owned());
        }
        // It would be found in every scope that is empty, or has a blank too many.
        if let Some(role) = self.roles.iter().find(|role| role.value.is_empty()) {
            return Err(format!("a role of the claim {:?} has an empty value; give the text to look for", role.claim));
        }
        match (&self.jwks_file, &self.jwks_url) {
            (Some(_), None) => {}
            (None, Some(url)) if is_safe_url(url) => {}
            (None, Some(_)) => return Err("jwks_url must begin with https://, or http:// on this host".to_owned()),
            _ => return Err("either jwks_file or jwks_url must be given".to_owned()),
        }
        if self.leeway_s > MAX_LEEWAY_S || self.refresh_s < 10 {
            return Err(format!("leeway_s is at most {MAX_LEEWAY_S} and refresh_s at least 10"));
        }
        self.grants.grants()?;
        self.roles.iter().try_for_each(|role| role.grants.grants().map(drop))
    }
}

/// An origin as browsers write it: scheme, host, port, and nothing behind.
fn is_origin(text: &str) -> bool {
    let rest = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    rest.is_some_and(|rest| {
        !rest.is_empty() && rest.bytes().all(|byte| byte.is_ascii_graphic() && !b"/?#*,".contains(&byte))
    })
}

/// Keys decide who is let in: they come over TLS, or from this host.
fn is_safe_url(url: &str) -> bool {
    if url.starts_with("https://") {
        return true;
    }
    let authority = url.strip_prefix("http://").and_then(|rest| rest.split('/').next());
    authority.is_some_and(names_this_machine)
}

/// Whether passwords can be compared with a hash.
fn check_hash(text: &str) -> Result<(), &'static str> {
    /// The most that RFC 9106 recommends, in KiB. It is taken whoever asks, and memory that is not there ends the process.
    const MAX_MEMORY_KIB: u32 = 2 << 20;
    let is_salt = |salt: Salt<'_>| salt.decode_b64(&mut [0; Salt::MAX_LENGTH]).is_ok_and(|it| it.len() >= MIN_SALT_LEN);
    let whole = PasswordHash::new(text).ok().filter(|hash| hash.hash.is_some() && hash.salt.is_some_and(is_salt));
    let argon = whole.and_then(|hash| hasher_of(&hash).ok()).ok_or("is no argon2 hash")?;
    if argon.params().m_cost() > MAX_MEMORY_KIB { Err("takes over 2 GiB of memory to check") } else { Ok(()) }
}

/// What hashes as this hash was made.
pub(super) fn hasher_of(hash: &PasswordHash<'_>) -> Result<Argon2<'static>, password_hash::Error> {
    // `v=` came with version 19. The library takes a hash without it for that, the reference for 16.
    let version = hash.version.map_or(Ok(Version::V0x10), Version::try_from)?;
    Ok(Argon2::new(hash.algorithm.try_into()?, version, hash.try_into()?))
}

#[cfg(test)]
mod tests {
    use super::super::action::Resource;
    use super::*;

    const HASH: &str = "$argon2id$v=19$m=8,t=1,p=1$c29tZXNhbHQ$H2Nj02lFBPRaB6dqnTiCqA";

    fn wrong(text: &str) -> String {
        PolicyFile::parse(text).expect_err(text)
    }

    #[test]
    fn a_range_that_could_be_meant_otherwise_is_refused() {
        for wrong in ["10.0.0.5/8", "::ffff:10.0.0.0/104", "10.0.0.0/33", "proxy"] {
            assert!(Network::try_from(wrong.to_owned()).is_err_and(|why| why.contains(wrong)), "{wrong}");
        }
    }

    #[test]
    fn the_whole_of_a_policy_is_read() {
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
        assert_eq!(file.principals[0].grants.grants(), Ok(Grants::all()));
        let desk = file.principals[1].grants.grants().unwrap();
        assert!(desk.allow(Action::DataPublish, Resource::Stream("quotes.eu")));
        assert!(!desk.allow(Action::StatsRead, Resource::Stream("trades")));
        assert!(desk.allow(Action::ControlRead, Resource::Collection));
        assert!(!desk.allow(Action::ControlRead, Resource::Stream("trades")));
        assert_eq!((file.issuers[0].leeway_s, file.issuers[0].refresh_s), (30, 600));
    }

    #[test]
    fn what_is_wrong_is_named_and_secrets_are_not_repeated() {
        for (text, says) in [
            ("x = 1", "line 1: unknown field `x`"),
            ("origins = [\"app.example\"]", "no origin"),
            ("origins = [\"https://app.example/\"]", "no origin"),
            ("origins = [\"*\"]", "no origin"),
            ("\n[limits]\nfailures = 0", "at least 1"),
            ("[limits]\nremember_s = 0", "at least 1"),
            ("[anonymous.grants]\n\"data.read\" = [\"/\", \"/*\"]", "\"/*\" is no resource"),
            ("[[principal]]\nname = \"a:b\"", "no colon"),
            ("[[principal]]\nname = \"a\"\n[[principal]]\nname = \"a\"", "twice"),
            ("[[principal]]\nname = \"a\"\npassword = \"hunter2\"", "argon2"),
            ("[[principal]]\nname = \"a\"\ngrants = \"all\"", "\"*\" or a table"),
            ("[[principal]]\nname = \"a\"\n[principal.grants]\n\"data.reed\" = \"*\"", "no action"),
            ("[[principal]]\nname = \"a\"\n[principal.grants]\n\"x.*\" = \"*\"", "no action"),
            ("[[issuer]]\nissuer = \"i\"\naudience = \"a\"", "either jwks_file or jwks_url"),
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
            let message = wrong(text);
            assert!(message.contains(says), "{text}: {message}");
            assert!(!message.contains("hunter2"), "{message}");
        }
        assert!(!wrong("[[principal]]\nname = \"a\"\npassword = 7 # hunter2").contains("hunter2"));
        for url in ["http://127.0.0.1:80/x", "http://localhost/x", "http://[::1]:9/x", "https://h/x"] {
            assert!(is_safe_url(url), "{url}");
        }
    }
}

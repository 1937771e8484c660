//! What a policy or a key may say, and what hardly does what was meant. It only lets in less, so it is told and not refused.

use std::collections::HashSet;

use super::file::{GrantsText, OneOrMore, PolicyFile};
use super::keys::{KeyFile, unix_s};

/// Most doubts that are told at a time: thousands of keys may have the same mistake.
const MAX_TOLD: usize = 20;

impl GrantsText {
    /// What is to be said of a resource that looks like a pattern or a list and is none, if there is one.
    #[must_use]
    pub fn doubt(&self) -> Option<String> {
        let Self::Some(allowed) = self else { return None };
        let is_odd = |text: &str| {
            text == ".*" || text != text.trim() || text.strip_suffix('*').unwrap_or(text).contains(['*', ','])
        };
        let text = allowed.values().flat_map(OneOrMore::texts).find(|text| is_odd(text))?;
        Some(format!(
            "{text:?} is taken letter by letter, with dots, commas and blanks; only a * at the end stands for more"
        ))
    }
}

/// Warns of what will not match.
pub(super) fn report(policy: &PolicyFile, keys: &KeyFile) {
    let mut doubts = Vec::new();
    for origin in &policy.origins {
        let port = if origin.starts_with("https://") { ":443" } else { ":80" };
        if origin.ends_with(port) {
            doubts.push(format!("origin {origin:?}: browsers write it without {port}"));
        }
    }
    let mut look = |kind: &str, name: &str, grants: &GrantsText| {
        doubts.extend(grants.doubt().map(|doubt| format!("{kind} {name:?}: {doubt}")));
    };
    if let Some(anonymous) = &policy.anonymous {
        look("table", "anonymous", &anonymous.grants);
    }
    for principal in &policy.principals {
        look("principal", &principal.name, &principal.grants);
    }
    for issuer in &policy.issuers {
        look("issuer", &issuer.issuer, &issuer.grants);
        for role in &issuer.roles {
            look("role", &role.value, &role.grants);
        }
    }
    let names: HashSet<&str> = policy.principals.iter().map(|principal| principal.name.as_str()).collect();
    let now_s = unix_s(std::time::SystemTime::now());
    for key in keys.keys.iter().filter(|key| key.expires.is_none_or(|expires| now_s < expires)) {
        let doubt = match &key.grants {
            Some(grants) => grants.doubt(),
            None if names.contains(key.name.as_str()) => None,
            None => Some(format!("it may do nothing, for it has no grants and there is no principal {:?}", key.name)),
        };
        doubts.extend(doubt.map(|doubt| format!("key {}: {doubt}", key.id)));
    }
    for doubt in doubts.iter().take(MAX_TOLD) {
        tracing::warn!(%doubt, "a part of the policy may not do what was meant");
    }
}

//! Policy lints: settings that are valid but probably mistakes. They can only deny access, so they are warnings rather
//! than errors.

use std::collections::HashSet;

use super::file::{GrantsConfig, PolicyFile, StringOrList};
use crate::api_key::{ApiKeyFile, unix_seconds};

/// Maximum number of lint warnings logged each time the policy is loaded. Thousands of API keys can share one mistake.
const MAX_WARNINGS: usize = 20;

impl GrantsConfig {
    /// Returns a warning for the first resource that looks like a glob, regex or list but is matched literally.
    #[must_use]
    pub fn lint(&self) -> Option<String> {
        let Self::Some(allowed) = self else { return None };
        let is_suspicious = |text: &str| {
            text == ".*" || text != text.trim() || text.strip_suffix('*').unwrap_or(text).contains(['*', ','])
        };
        let text = allowed.values().flat_map(StringOrList::as_slice).find(|text| is_suspicious(text))?;
        Some(format!(
            "{text:?} is matched literally, including dots, commas and spaces; only a trailing * is a wildcard"
        ))
    }
}

/// Logs a warning for each origin, grant or API key that probably does not match as intended.
pub(crate) fn log_warnings(policy: &PolicyFile, keys: &ApiKeyFile) {
    let mut warnings = Vec::new();
    for origin in &policy.origins {
        let port = if origin.starts_with("https://") { ":443" } else { ":80" };
        if origin.starts_with("http") && origin.ends_with(port) {
            warnings.push(format!("origin {origin:?}: browsers omit the default port {port}"));
        }
    }
    let mut lint_grants = |kind: &str, name: &str, grants: &GrantsConfig| {
        warnings.extend(grants.lint().map(|warning| format!("{kind} {name:?}: {warning}")));
    };
    if let Some(anonymous) = &policy.anonymous {
        lint_grants("table", "anonymous", &anonymous.grants);
    }
    for principal in &policy.principals {
        lint_grants("principal", &principal.name, &principal.grants);
    }
    for issuer in &policy.issuers {
        lint_grants("issuer", &issuer.issuer, &issuer.grants);
        for role in &issuer.roles {
            lint_grants("role", &role.value, &role.grants);
        }
    }
    let names: HashSet<&str> = policy.principals.iter().map(|principal| principal.name.as_str()).collect();
    let now_s = unix_seconds(std::time::SystemTime::now());
    for key in keys.keys.iter().filter(|key| key.expires.is_none_or(|expires| now_s < expires)) {
        let warning = match &key.grants {
            Some(grants) => grants.lint(),
            None if names.contains(key.name.as_str()) => None,
            None => {
                Some(format!("grants nothing: it has no grants of its own and there is no principal {:?}", key.name))
            }
        };
        warnings.extend(warning.map(|warning| format!("key {}: {warning}", key.id)));
    }
    for warning in warnings.iter().take(MAX_WARNINGS) {
        tracing::warn!(%warning, "policy entry may not match as intended");
    }
}

//! The claims of a JSON Web Token: lookup by path, and the checks of RFC 7519 section 4.1.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::Deserialize;
use serde_json::{Map, Value};

use super::rejection::TokenRejection;

/// The payload of a JWT.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
pub(crate) struct JwtClaims(Map<String, Value>);

impl JwtClaims {
    /// Returns the claim at `path`, in which dots separate the names of nested objects.
    pub(crate) fn get(&self, path: &str) -> Option<&Value> {
        find(&self.0, path)
    }

    /// Returns whether a claim equals `value` or is a list containing it. Only `scope` and `scp` are split at spaces
    /// (RFC 8693 section 4.2); otherwise the group "former traders" would match "traders".
    pub(crate) fn contains(&self, path: &str, value: &str) -> bool {
        match self.get(path) {
            Some(Value::String(text)) if matches!(path, "scope" | "scp") => {
                text == value || text.split(' ').any(|word| word == value)
            }
            Some(Value::String(text)) => text == value,
            Some(Value::Array(items)) => items.iter().any(|item| item.as_str() == Some(value)),
            _ => false,
        }
    }

    /// Returns the name of the claim that holds the audience. Access tokens of Cognito and Keycloak may lack `aud`, and
    /// name only the client that they were issued to.
    pub(crate) fn audience_claim(&self) -> &'static str {
        ["aud", "client_id", "azp"].into_iter().find(|name| self.0.contains_key(*name)).unwrap_or("aud")
    }

    /// Checks `exp` and `nbf`, and returns the expiry time including `leeway`.
    pub(crate) fn check_lifetime(&self, now: SystemTime, leeway: Duration) -> Result<SystemTime, TokenRejection> {
        let time = |claim: &Value| {
            let seconds = claim.as_f64().filter(|seconds| (0.0..1e12).contains(seconds));
            seconds.map(|seconds| UNIX_EPOCH + Duration::from_secs_f64(seconds)).ok_or(TokenRejection::InvalidTime)
        };
        let expires = time(self.0.get("exp").unwrap_or(&Value::Null))? + leeway;
        if expires <= now {
            return Err(TokenRejection::Expired);
        }
        match self.0.get("nbf").map(time).transpose()? {
            Some(not_before) if now + leeway < not_before => Err(TokenRejection::NotYetValid),
            _ => Ok(expires),
        }
    }
}

/// Resolves a dotted path. A name may itself contain dots, as Auth0's `https://app.example/roles` does, so the whole
/// path is tried as a name first.
fn find<'a>(object: &'a Map<String, Value>, path: &str) -> Option<&'a Value> {
    object.get(path).or_else(|| {
        path.match_indices('.').find_map(|(at, _)| find(object.get(path.get(..at)?)?.as_object()?, path.get(at + 1..)?))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn paths_reach_nested_claims_and_names_with_dots() {
        let claims: JwtClaims = serde_json::from_value(json!({
            "realm_access": {"roles": ["a"]},
            "resource_access": {"app.example": {"roles": ["b"]}},
            "https://app.example/roles": ["c"],
        }))
        .unwrap();
        for (path, value, expected) in [
            ("realm_access.roles", "a", true),
            ("resource_access.app.example.roles", "b", true),
            ("https://app.example/roles", "c", true),
            ("realm_access.roles", "b", false),
            ("realm_access", "roles", false),
            ("roles", "a", false),
            ("realm_access.roles.", "a", false),
        ] {
            assert_eq!(claims.contains(path, value), expected, "{path} {value}");
        }
    }
}

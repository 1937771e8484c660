//! Serializable summary of a policy for operators: names, grants and dates, without secrets.

use std::collections::BTreeMap;

use serde::Serialize;
use utoipa::ToSchema;

use super::grants::GrantSet;
use crate::action::AuthAction;

/// Grants in policy file syntax: resource patterns by action name.
pub type GrantPatternsByAction = BTreeMap<&'static str, Vec<String>>;

/// Summary of the current policy, without secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct AuthPolicySummary {
    /// Grants for requests without credentials; `None` if anonymous access is not configured.
    pub anonymous: Option<GrantPatternsByAction>,
    /// Trusted JWT issuers.
    pub issuers: Vec<JwtIssuerSummary>,
    /// Principals of the policy file, sorted by name.
    pub principals: Vec<PrincipalSummary>,
    /// API keys, sorted by id.
    pub keys: Vec<ApiKeySummary>,
}

/// Summary of a principal defined in the policy file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = PrincipalShape)]
pub struct PrincipalSummary {
    /// Name of the principal.
    pub name: String,
    /// Number of password hashes configured for the principal.
    pub passwords: usize,
    /// Number of API keys with the principal's name.
    pub keys: usize,
    /// Grants of the principal.
    #[schema(value_type = BTreeMap<String, Vec<String>>)]
    pub grants: GrantPatternsByAction,
}

/// Summary of a trusted JWT issuer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = IssuerShape)]
pub struct JwtIssuerSummary {
    /// Required value of the token's `iss` claim.
    pub issuer: String,
    /// Grants for every token of the issuer, excluding role grants.
    #[schema(value_type = BTreeMap<String, Vec<String>>)]
    pub grants: GrantPatternsByAction,
}

/// Summary of an API key, without its hash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = KeyShape)]
pub struct ApiKeySummary {
    /// Public identifier of the key.
    pub id: String,
    /// Name of the principal that the key authenticates as.
    pub name: String,
    /// Creation time, in seconds since the Unix epoch.
    pub created: u64,
    /// Expiry time, in seconds since the Unix epoch; `None` if the key never expires.
    pub expires: Option<u64>,
    /// Whether the key has expired.
    pub expired: bool,
    /// Whether the key has its own grants rather than inheriting the principal's.
    pub own_grants: bool,
    /// Effective grants of the key.
    #[schema(value_type = BTreeMap<String, Vec<String>>)]
    pub grants: GrantPatternsByAction,
}

/// Renders grants in policy file syntax, omitting actions without resources.
#[must_use]
pub fn grants_view(grants: &GrantSet) -> GrantPatternsByAction {
    let of = |action: AuthAction| {
        grants.patterns(action).iter().map(super::grants::ResourcePattern::to_text).collect::<Vec<_>>()
    };
    let all = AuthAction::ALL.into_iter().map(|action| (action.as_str(), of(action)));
    all.filter(|(_, patterns)| !patterns.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ResourcePattern;

    #[test]
    fn grants_view_uses_policy_syntax() {
        let mut grants = GrantSet::for_actions(&[AuthAction::StatsRead]);
        grants.add(AuthAction::DataRead, ResourcePattern::parse("trades.*"));
        grants.add(AuthAction::DataRead, ResourcePattern::parse("/"));
        let text = serde_json::to_string(&grants_view(&grants)).expect("json");
        assert_eq!(text, r#"{"data.read":["trades.*","/"],"stats.read":["*"]}"#);
    }
}

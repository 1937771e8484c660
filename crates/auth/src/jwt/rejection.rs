//! Reasons for rejecting a JSON Web Token, and their audit log line.

use std::net::IpAddr;

use serde_json::Value;

use super::unverified::UnverifiedJwt;
use crate::audit::{admit_unauthenticated_line, truncate_field};

/// Reason why a JWT was rejected. It is logged, but not sent to the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TokenRejection {
    Malformed,
    UnknownIssuer,
    UnsupportedAlgorithm,
    CriticalHeader,
    UnknownKey,
    InvalidSignature,
    InvalidTime,
    Expired,
    NotYetValid,
    WrongAudience,
    InvalidPrincipal,
}

impl TokenRejection {
    /// Returns whether the token counts as a failed login. One that its issuer may have signed does not.
    pub(crate) fn is_guess(self) -> bool {
        matches!(self, Self::Malformed | Self::InvalidSignature)
    }

    fn reason(self) -> &'static str {
        match self {
            Self::Malformed => "not a JWT",
            Self::UnknownIssuer => "iss matches no issuer of the policy",
            Self::UnsupportedAlgorithm => "alg is not supported",
            Self::CriticalHeader => "the crit header is not supported",
            Self::UnknownKey => "the JWKS has no usable key for kid and alg",
            Self::InvalidSignature => "invalid signature",
            Self::InvalidTime => "exp is missing, or exp or nbf is not a time in seconds",
            Self::Expired => "expired: exp is in the past",
            Self::NotYetValid => "not yet valid: nbf is in the future",
            Self::WrongAudience => "aud matches no configured audience",
            Self::InvalidPrincipal => "the claim named by principal_claim is missing or invalid",
        }
    }

    /// Logs the rejection of `token` with the unverified value that caused it.
    pub(crate) fn log(self, token: &str, peer: Option<IpAddr>) {
        let Some(left_out) = admit_unauthenticated_line() else { return };
        let found = UnverifiedJwt::parse(token).and_then(|UnverifiedJwt { header, claims, .. }| {
            let claim = |name| claims.get(name).map(Value::to_string);
            match self {
                Self::UnknownIssuer => claim("iss"),
                Self::Expired => claim("exp"),
                Self::NotYetValid => claim("nbf"),
                Self::WrongAudience => claim(claims.audience_claim()),
                Self::UnsupportedAlgorithm => Some(header.alg),
                Self::UnknownKey | Self::InvalidSignature => header.kid,
                Self::Malformed | Self::CriticalHeader | Self::InvalidTime | Self::InvalidPrincipal => None,
            }
        });
        tracing::info!(
            target: "audit",
            peer = peer.map(tracing::field::display),
            reason = self.reason(),
            found = found.as_deref().map(truncate_field),
            left_out = (left_out > 0).then_some(left_out),
            "token rejected"
        );
    }
}

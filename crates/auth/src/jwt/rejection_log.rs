//! The audit log line of a rejected JSON Web Token.

use std::net::IpAddr;

use serde_json::Value;
use streamcast_proto::format_peer;

use super::rejection::TokenRejection;
use super::unverified::UnverifiedJwt;
use crate::audit::{admit_unauthenticated_line, truncate_field};

impl TokenRejection {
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
            peer = peer.map(format_peer).map(tracing::field::display),
            reason = self.reason(),
            found = found.as_deref().map(truncate_field),
            left_out = (left_out > 0).then_some(left_out),
            "token rejected"
        );
    }
}

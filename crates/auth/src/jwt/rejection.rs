//! Reasons for rejecting a JSON Web Token.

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

    pub(super) fn reason(self) -> &'static str {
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
}

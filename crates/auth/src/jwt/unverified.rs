//! Parses a JWT before its signature is verified.

use data_encoding::BASE64URL_NOPAD;
use serde::Deserialize;
use serde_json::Value;
use streamcast_proto::json;

use super::claims::JwtClaims;

/// The JOSE header of a JWT (RFC 7515 section 4).
#[derive(Debug, PartialEq, Deserialize)]
pub(crate) struct JwtHeader {
    /// Name of the algorithm that signed the JWT, such as `RS256`.
    pub alg: String,
    /// Id of the signing key.
    pub kid: Option<String>,
    /// Critical extensions that a verifier must understand. None is supported, so a token with this field is rejected.
    pub crit: Option<Value>,
}

/// The parts of a JWT in compact serialization (RFC 7515 section 7.1).
pub(crate) struct UnverifiedJwt<'a> {
    pub header: JwtHeader,
    pub claims: JwtClaims,
    /// The encoded header and claims, which the signature covers.
    pub signing_input: &'a str,
    /// The signature in base64url.
    pub signature: &'a str,
}

impl<'a> UnverifiedJwt<'a> {
    /// Splits and decodes a token; `None` if it is malformed.
    pub(crate) fn parse(token: &'a str) -> Option<Self> {
        let (signing_input, signature) = token.rsplit_once('.')?;
        let (header, claims) = signing_input.split_once('.')?;
        let header = json::deserialize(&BASE64URL_NOPAD.decode(header.as_bytes()).ok()?).ok()?;
        let claims = json::deserialize(&BASE64URL_NOPAD.decode(claims.as_bytes()).ok()?).ok()?;
        Some(Self { header, claims, signing_input, signature })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requires_three_parts_with_json_header_and_claims() {
        let part = |text: &str| BASE64URL_NOPAD.encode(text.as_bytes());
        let (header, claims) = (part(r#"{"alg":"ES256","kid":"k"}"#), part(r#"{"iss":"them"}"#));
        let token = format!("{header}.{claims}.x");
        let jwt = UnverifiedJwt::parse(&token).expect("a token");
        assert_eq!((jwt.header.alg.as_str(), jwt.header.kid.as_deref(), jwt.signature), ("ES256", Some("k"), "x"));
        assert!(jwt.claims.contains("iss", "them"));
        for token in [
            String::new(),
            format!("{header}.{claims}"),
            format!("{header}.{claims}.x.y"),
            format!("{claims}.{claims}.x"),
            format!("{header}=.{claims}.x"),
            format!("{header}.{}.x", part("[]")),
        ] {
            assert!(UnverifiedJwt::parse(&token).is_none(), "{token}");
        }
    }
}

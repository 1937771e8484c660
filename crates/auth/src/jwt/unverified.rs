//! Reads a JWT's header and issuer before its signature is verified.

use data_encoding::BASE64URL_NOPAD;
use serde::Deserialize;
use serde_json::Value;
use streamcast_proto::json;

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

/// Returns the unverified header and `iss` claim of a JWT; `None` if the token is malformed.
#[must_use]
pub(crate) fn parse_unverified(token: &str) -> Option<(JwtHeader, String)> {
    let mut parts = token.split('.');
    let (header, claims, _, None) = (parts.next()?, parts.next()?, parts.next()?, parts.next()) else { return None };
    let header = json::deserialize(&BASE64URL_NOPAD.decode(header.as_bytes()).ok()?).ok()?;
    let claims: Value = json::deserialize(&BASE64URL_NOPAD.decode(claims.as_bytes()).ok()?).ok()?;
    Some((header, claims.get("iss")?.as_str()?.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requires_three_parts_with_json_header_and_claims() {
        let part = |text: &str| BASE64URL_NOPAD.encode(text.as_bytes());
        let (header, claims) = (part(r#"{"alg":"ES256","kid":"k"}"#), part(r#"{"iss":"them"}"#));
        let (read_header, issuer) = parse_unverified(&format!("{header}.{claims}.x")).expect("a token");
        assert_eq!(
            (read_header.alg.as_str(), read_header.kid.as_deref(), issuer.as_str()),
            ("ES256", Some("k"), "them")
        );
        for token in [
            String::new(),
            format!("{header}.{claims}"),
            format!("{header}.{claims}.x.y"),
            format!("{claims}.{claims}.x"),
            format!("{header}.{header}.x"),
            format!("{header}=.{claims}.x"),
            format!("{header}.{}.x", part(r#"{"iss":1}"#)),
        ] {
            assert!(parse_unverified(&token).is_none(), "{token}");
        }
    }
}

//! `Content-Encoding` of request bodies. Only `identity` is accepted, so size limits cannot be bypassed by compression.

use axum::body::Body;
use axum::http::header::{ACCEPT_ENCODING, CONTENT_ENCODING};
use axum::http::{HeaderMap, HeaderValue, Response};

use super::response::with_header;

/// Returns the request's `Content-Encoding` list if it contains anything other than `identity`.
pub(crate) fn unsupported_encodings(headers: &HeaderMap) -> Option<String> {
    let fields = headers.get_all(CONTENT_ENCODING).iter().map(|field| String::from_utf8_lossy(field.as_bytes()));
    let codings = fields.collect::<Vec<_>>().join(", ");
    let is_identity = |coding: &str| coding.trim().is_empty() || coding.trim().eq_ignore_ascii_case("identity");
    (!codings.split(',').all(is_identity)).then_some(codings)
}

/// Adds `Accept-Encoding: identity` to a 415 response (RFC 9110 section 15.5.16).
pub(crate) fn with_accept_identity(response: Response<Body>) -> Response<Body> {
    with_header(response, ACCEPT_ENCODING, HeaderValue::from_static("identity"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_identity_encoding_is_supported() {
        for (fields, coded) in [
            (&[][..], None),
            (&[""], None),
            (&["identity"], None),
            (&["Identity, ,identity"], None),
            (&["gzip"], Some("gzip")),
            (&["identity", "br"], Some("identity, br")),
            (&["identity;q=1"], Some("identity;q=1")),
        ] {
            let mut headers = HeaderMap::new();
            for field in fields {
                headers.append(CONTENT_ENCODING, HeaderValue::from_static(field));
            }
            assert_eq!(unsupported_encodings(&headers).as_deref(), coded, "{fields:?}");
        }
    }
}

//! The `X-Forwarded-Prefix` header, with which a reverse proxy names the path prefix that it removed from a request.

use axum::http::header::LOCATION;
use axum::http::{HeaderMap, HeaderValue};

/// A path prefix of the form `/a/b`. Any peer may set it, because it affects only the response to that request.
pub(crate) struct ForwardedPrefix(String);

impl ForwardedPrefix {
    /// Returns `None` if the header is absent or is not a plain path. `//host` would point to another server.
    pub(crate) fn of(headers: &HeaderMap) -> Option<Self> {
        let prefix = headers.get("x-forwarded-prefix")?.to_str().ok()?.trim_end_matches('/');
        let is_segment = |segment: &str| {
            !segment.is_empty() && segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~%".contains(&byte))
        };
        prefix.strip_prefix('/')?.split('/').all(is_segment).then(|| Self(prefix.to_owned()))
    }

    /// Adds the prefix to a response's `Location` header, which is always an absolute path.
    pub(crate) fn apply(&self, headers: &mut HeaderMap) {
        if let Some(location) = headers.get_mut(LOCATION)
            && let Ok(prefixed) = HeaderValue::from_bytes(&[self.0.as_bytes(), location.as_bytes()].concat())
        {
            *location = prefixed;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plain_path_is_added_to_the_location() {
        for (prefix, expected) in
            [("/a/b/", "/a/b/v1"), ("/", "/v1"), ("//a", "/v1"), ("/\\a", "/v1"), ("http://a", "/v1")]
        {
            let mut headers = HeaderMap::new();
            headers.insert("x-forwarded-prefix", HeaderValue::from_static(prefix));
            headers.insert(LOCATION, HeaderValue::from_static("/v1"));
            if let Some(prefix) = ForwardedPrefix::of(&headers) {
                prefix.apply(&mut headers);
            }
            assert_eq!(headers[LOCATION], expected, "{prefix}");
        }
    }
}

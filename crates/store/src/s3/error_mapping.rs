//! Maps S3 client errors to one-line [`StoreError`]s with credentials redacted.

use crate::error::StoreError;

/// AWS error codes for an expired or invalid session token.
const INVALID_TOKEN_CODES: [&str; 3] = ["ExpiredToken", "InvalidToken", "TokenRefreshRequired"];

/// The kind of S3 request that failed, which determines whether the failure is ambiguous.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum S3RequestKind {
    Read,
    List,
    Delete,
    /// The failed S3 request was a write, which may have taken effect despite the error.
    Write,
}

/// Converts an S3 client error to a [`StoreError`], redacting every occurrence of `secrets`.
pub(crate) fn to_store_error(
    error: &object_store::Error,
    kind: S3RequestKind,
    uri: &str,
    secrets: &[String],
) -> StoreError {
    use object_store::Error;
    let uri = uri.to_owned();
    let full = error_chain_text(error);
    let reason = redact(&summarize(&full), secrets);
    match error {
        _ if full.contains("NoSuchBucket") => StoreError::BucketNotFound { uri },
        // Report any error from the EC2 instance metadata service as missing credentials, since it is the last source
        // tried. Without an IAM role it returns 404, which must not be taken for a missing object.
        _ if full.contains("/latest/api/token") || full.contains("/latest/meta-data/iam/") => {
            StoreError::NoCredentials { uri, reason }
        }
        _ if is_unknown_issuer(error) => StoreError::UntrustedCertificate { uri, reason },
        // `openssl req -x509` creates server certificates marked as a CA by default. Other TLS clients accept them;
        // rustls does not.
        _ if full.contains("CaUsedAsEndEntity") => StoreError::CaCertificateAsLeaf { uri, reason },
        Error::NotFound { .. } if is_missing_key(&full, kind) => StoreError::NotFound { uri },
        // Map `NoSuchKey` from a delete to "not found", which deletion ignores. The S3-compatible store Garage returns
        // it for a missing key, where AWS reports success.
        _ if is_per_key_delete_error(error) && full.contains("(code: NoSuchKey)") => StoreError::NotFound { uri },
        // Recognize an expired or invalid session token by its error code and report it as access denied, because AWS
        // returns it with status 400 rather than 403.
        _ if is_invalid_token(error) => StoreError::AccessDenied { uri, reason },
        Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => StoreError::AccessDenied { uri, reason },
        Error::UnknownConfigurationKey { .. } | Error::NotImplemented { .. } | Error::NotSupported { .. } => {
            StoreError::InvalidConfig { reason }
        }
        Error::InvalidPath { .. } => StoreError::InvalidUri { uri, reason: "not a valid S3 key".into() },
        _ if kind == S3RequestKind::Write && !is_definite_rejection(&full) => {
            StoreError::AmbiguousWrite { uri, reason }
        }
        _ => {
            let action = match kind {
                S3RequestKind::Read => "read",
                S3RequestKind::List => "list",
                S3RequestKind::Delete => "delete",
                S3RequestKind::Write => "write",
            };
            StoreError::Unavailable { action, uri, reason }
        }
    }
}

/// Whether a 404 comes from the store itself; a gateway without a backend returns 404 for everything. A HEAD response
/// has no body to check, so it is trusted.
fn is_missing_key(text: &str, kind: S3RequestKind) -> bool {
    text.contains("NoSuchKey")
        || kind == S3RequestKind::Read && (text.contains("<Code>") || text.contains("Error performing HEAD "))
}

/// Whether an S3 request failed with HTTP 501 Not Implemented.
pub(crate) fn is_not_implemented(error: &object_store::Error) -> bool {
    let full = error_chain_text(error);
    full.contains("status code: 501") || full.contains("<Code>NotImplemented</Code>")
}

/// Whether the store called the session token expired or invalid.
pub(crate) fn is_invalid_token(error: &object_store::Error) -> bool {
    xml_element(&error_chain_text(error), "Code").is_some_and(|code| INVALID_TOKEN_CODES.contains(&code))
}

/// Whether the store may not know the requested operation. Few answer 501; others take the request for a malformed one
/// of another kind.
pub(crate) fn is_unknown_operation(error: &object_store::Error) -> bool {
    let full = error_chain_text(error);
    let is_malformed = ["400", "404", "405"].iter().any(|status| full.contains(&format!("status code: {status}")));
    is_not_implemented(error) || is_malformed && !is_invalid_token(error) && !full.contains("NoSuchBucket")
}

/// Whether the TLS handshake failed because the store's certificate has an untrusted issuer.
pub(crate) fn is_unknown_issuer(error: &object_store::Error) -> bool {
    error_chain_text(error).contains("invalid peer certificate: UnknownIssuer")
}

/// Whether a bulk delete request succeeded as a whole but failed for a single key.
pub(crate) fn is_per_key_delete_error(error: &object_store::Error) -> bool {
    error_chain_text(error).contains("DeleteObjects request failed for key")
}

/// Whether the status shows that the request had no effect: any 4xx except the proxy timeouts 408 and 499.
fn is_definite_rejection(text: &str) -> bool {
    let Some((_, after)) = text.split_once("status code: ") else { return false };
    let status: String = after.chars().take_while(char::is_ascii_digit).collect();
    matches!(status.parse(), Ok(400..=499)) && !matches!(status.as_str(), "408" | "499")
}

/// Returns the messages of an error and its causes.
pub(crate) fn error_chain_text(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(inner) = source {
        let inner_text = inner.to_string();
        if !text.contains(&inner_text) {
            text.push_str(": ");
            text.push_str(&inner_text);
        }
        source = inner.source();
    }
    text
}

/// Shortens an error to one line of at most 400 bytes. Keeps only `Code` and `Message` of an XML body, because the rest
/// echoes the signed request.
fn summarize(text: &str) -> String {
    let mut summary = match text.find("<?xml").or_else(|| text.find("<Error")).or_else(|| text.find('<')) {
        Some(at) => {
            let mut summary = text[..at].trim_end().trim_end_matches(':').to_owned();
            for tag in ["Code", "Message"] {
                if let Some(found) = xml_element(&text[at..], tag) {
                    summary.push_str(": ");
                    summary.push_str(found);
                }
            }
            summary
        }
        None => text.to_owned(),
    };
    summary = summary.split_whitespace().collect::<Vec<_>>().join(" ");
    if summary.len() > 400 {
        let end = (0..=400).rev().find(|at| summary.is_char_boundary(*at)).unwrap_or(0);
        summary.truncate(end);
        summary.push('…');
    }
    summary
}

fn xml_element<'a>(xml: &'a str, tag: &str) -> Option<&'a str> {
    let (_, after) = xml.split_once(&format!("<{tag}>"))?;
    after.split_once(&format!("</{tag}>")).map(|(text, _)| text)
}

fn redact(text: &str, secrets: &[String]) -> String {
    let mut text = text.to_owned();
    for secret in secrets.iter().filter(|secret| !secret.is_empty()) {
        text = text.replace(secret.as_str(), "***");
    }
    text
}

#[cfg(test)]
mod tests {
    use streamcast_proto::DiagnosticDisplayExt as _;

    use super::*;

    fn generic(text: &str) -> object_store::Error {
        object_store::Error::Generic { store: "S3", source: text.to_owned().into() }
    }

    #[test]
    fn messages_are_summarized_and_redacted() {
        let error = object_store::Error::PermissionDenied {
            path: "k".to_owned(),
            source: "Server returned non-2xx status code: 403 Forbidden: <?xml version=\"1.0\"?><Error><Code>\
                     SignatureDoesNotMatch</Code><Message>wrong for AKIAX</Message><StringToSign>AWS4 hidden\
                     </StringToSign></Error>"
                .into(),
        };
        let mapped =
            to_store_error(&error, S3RequestKind::Write, "s3://b/k", &["AKIAX".to_owned(), String::new()]).to_string();
        assert!(mapped.contains("SignatureDoesNotMatch: wrong for ***"), "{mapped}");
        assert!(!mapped.contains("hidden") && !mapped.contains("AKIAX"), "{mapped}");
    }

    #[test]
    fn lost_write_response_is_ambiguous_but_a_rejection_is_not() {
        let lost = to_store_error(&generic("HTTP error: operation timed out"), S3RequestKind::Write, "s3://b/k", &[]);
        assert!(matches!(lost, StoreError::AmbiguousWrite { .. }) && lost.is_transient(), "{lost}");
        let throttled = generic("Server returned non-2xx status code: 503 Slow Down: ");
        assert!(matches!(
            to_store_error(&throttled, S3RequestKind::Write, "u", &[]),
            StoreError::AmbiguousWrite { .. }
        ));
        let bad = generic("Server returned non-2xx status code: 400 Bad Request: ");
        assert!(matches!(
            to_store_error(&bad, S3RequestKind::Write, "u", &[]),
            StoreError::Unavailable { action: "write", .. }
        ));
        assert!(matches!(to_store_error(&throttled, S3RequestKind::Read, "u", &[]), StoreError::Unavailable { .. }));
    }

    #[test]
    fn expired_token_is_access_denied() {
        for code in ["ExpiredToken", "InvalidToken", "TokenRefreshRequired"] {
            let text =
                format!("Server returned non-2xx status code: 400 Bad Request: <Error><Code>{code}</Code></Error>");
            assert!(
                matches!(
                    to_store_error(&generic(&text), S3RequestKind::Write, "u", &[]),
                    StoreError::AccessDenied { .. }
                ),
                "{code}"
            );
        }
    }

    #[test]
    fn a_missing_bucket_is_not_a_missing_object() {
        let error = object_store::Error::NotFound {
            path: "k".to_owned(),
            source: "404: <Error><Code>NoSuchBucket</Code></Error>".into(),
        };
        assert!(matches!(to_store_error(&error, S3RequestKind::Read, "u", &[]), StoreError::BucketNotFound { .. }));
        let error = object_store::Error::NotFound { path: "k".to_owned(), source: "404: NoSuchKey".into() };
        assert!(to_store_error(&error, S3RequestKind::Read, "u", &[]).is_not_found());
    }

    #[test]
    fn ca_certificate_used_as_server_certificate_is_explained() {
        let text = "client error (Connect): invalid peer certificate: Other(OtherError(CaUsedAsEndEntity))";
        let mapped = to_store_error(&generic(text), S3RequestKind::Read, "u", &[]).with_help().to_string();
        assert!(mapped.contains("CA:FALSE"), "{mapped}");
    }

    #[test]
    fn missing_credentials_are_reported() {
        let text =
            "Error performing PUT http://169.254.169.254/latest/api/token: Server returned non-2xx status code: 403";
        let mapped = to_store_error(&generic(text), S3RequestKind::Write, "u", &[]);
        assert!(mapped.is_transient() && mapped.with_help().to_string().contains("Set AWS_ACCESS_KEY_ID"), "{mapped}");
        let no_role =
            generic("Error performing GET http://169.254.169.254/latest/meta-data/iam/security-credentials/: 404");
        assert!(matches!(to_store_error(&no_role, S3RequestKind::Read, "u", &[]), StoreError::NoCredentials { .. }));
    }

    proptest::proptest! {
        #[test]
        fn summary_length_is_bounded(text in "(</?(Error|Code|Message)>|[ :<a]|é{40,90}|€{40,90}){0,10}") {
            assert!(summarize(&text).trim_end_matches('…').len() <= 400);
        }
    }
}

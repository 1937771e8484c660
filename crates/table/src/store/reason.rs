//! What went wrong at S3, told in a line that gives no secret away.

use std::error::Error as _;

use super::error::StoreError;

/// What AWS says of a session token that it does not take.
const BAD_TOKEN: [&str; 3] = ["ExpiredToken", "InvalidToken", "TokenRefreshRequired"];

/// What was being done, which decides what a failure leaves behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Attempt {
    Read,
    List,
    Delete,
    /// May have taken effect although it failed.
    Write,
}

/// Translates an error of the S3 client. `secrets` are cut out wherever they occur.
pub(super) fn translate(error: &object_store::Error, attempt: Attempt, uri: &str, secrets: &[String]) -> StoreError {
    use object_store::Error;
    let uri = uri.to_owned();
    let full = full_text(error);
    let mut why = scrub(&brief(&full), secrets);
    if is_of_unknown_issuer(error) {
        why.push_str("; install the authority of the store's certificate, or name a file that has it in SSL_CERT_FILE");
    } else if full.contains("CaUsedAsEndEntity") {
        // As `openssl req -x509` makes it unless told otherwise. Other clients take it.
        why.push_str(
            "; the store's certificate is marked as an authority's (CA:TRUE), and trusting it does not help: give the store \
             one with basicConstraints=critical,CA:FALSE",
        );
    }
    match error {
        _ if full.contains("NoSuchBucket") => StoreError::NoBucket { uri },
        // The last place where keys are looked for. A machine without a role gives a token, and then a 404.
        _ if full.contains("/latest/api/token") || full.contains("/latest/meta-data/iam/") => {
            StoreError::NoKeys { uri, why }
        }
        Error::NotFound { .. } if is_of_missing_key(&full, attempt) => StoreError::NotFound { uri },
        // Garage says so of a key to delete, where AWS says that it has deleted it.
        _ if is_of_one_key(error) && full.contains("(code: NoSuchKey)") => StoreError::NotFound { uri },
        // Answered with 400.
        _ if element(&full, "Code").is_some_and(|code| BAD_TOKEN.contains(&code)) => StoreError::Denied { uri, why },
        Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => StoreError::Denied { uri, why },
        Error::UnknownConfigurationKey { .. } | Error::NotImplemented { .. } | Error::NotSupported { .. } => {
            StoreError::Config { why }
        }
        Error::InvalidPath { .. } => StoreError::Uri { uri, why: "S3 has no such key" },
        _ if attempt == Attempt::Write && !refused(&full) => StoreError::Ambiguous { uri, why },
        _ => {
            let action = match attempt {
                Attempt::Read => "read",
                Attempt::List => "list",
                Attempt::Delete => "delete",
                Attempt::Write => "write",
            };
            StoreError::Unavailable { action, uri, why }
        }
    }
}

/// Whether a 404 is the store's word that the key is not there: a gateway that has no store behind it answers so to everything.
/// The answer to a HEAD has no body to tell by.
fn is_of_missing_key(text: &str, attempt: Attempt) -> bool {
    text.contains("NoSuchKey")
        || attempt == Attempt::Read && (text.contains("<Code>") || text.contains("Error performing HEAD "))
}

/// Whether the store answered that it does not know something that the request asks for.
pub(super) fn is_not_implemented(error: &object_store::Error) -> bool {
    let full = full_text(error);
    full.contains("status code: 501") || full.contains("<Code>NotImplemented</Code>")
}

/// Whether the store's certificate is of no authority that the client trusts.
pub(super) fn is_of_unknown_issuer(error: &object_store::Error) -> bool {
    full_text(error).contains("invalid peer certificate: UnknownIssuer")
}

/// Whether the store has carried out a request to delete many keys, and refused one of them.
pub(super) fn is_of_one_key(error: &object_store::Error) -> bool {
    full_text(error).contains("DeleteObjects request failed for key")
}

/// Whether the store answered that it did not do it: 4xx, but for the two that a proxy gives when it waited too long.
fn refused(text: &str) -> bool {
    let Some((_, after)) = text.split_once("status code: ") else { return false };
    let status: String = after.chars().take_while(char::is_ascii_digit).collect();
    matches!(status.parse(), Ok(400..=499)) && !matches!(status.as_str(), "408" | "499")
}

fn full_text(error: &object_store::Error) -> String {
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

/// One line of it. Of an XML answer only code and message, because the rest repeats the signed request.
fn brief(text: &str) -> String {
    let mut brief = match text.find("<?xml").or_else(|| text.find("<Error")).or_else(|| text.find('<')) {
        Some(at) => {
            let mut brief = text[..at].trim_end().trim_end_matches(':').to_owned();
            for tag in ["Code", "Message"] {
                if let Some(found) = element(&text[at..], tag) {
                    brief.push_str(": ");
                    brief.push_str(found);
                }
            }
            brief
        }
        None => text.to_owned(),
    };
    brief = brief.split_whitespace().collect::<Vec<_>>().join(" ");
    if brief.len() > 400 {
        let end = (0..=400).rev().find(|at| brief.is_char_boundary(*at)).unwrap_or(0);
        brief.truncate(end);
        brief.push('…');
    }
    brief
}

fn element<'a>(xml: &'a str, tag: &str) -> Option<&'a str> {
    let (_, after) = xml.split_once(&format!("<{tag}>"))?;
    after.split_once(&format!("</{tag}>")).map(|(text, _)| text)
}

fn scrub(text: &str, secrets: &[String]) -> String {
    let mut text = text.to_owned();
    for secret in secrets.iter().filter(|secret| !secret.is_empty()) {
        text = text.replace(secret.as_str(), "***");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn generic(text: &str) -> object_store::Error {
        object_store::Error::Generic { store: "S3", source: text.to_owned().into() }
    }

    #[test]
    fn answers_are_brief_and_without_secrets() {
        let error = object_store::Error::PermissionDenied {
            path: "k".to_owned(),
            source: "Server returned non-2xx status code: 403 Forbidden: <?xml version=\"1.0\"?><Error><Code>\
                     SignatureDoesNotMatch</Code><Message>wrong for AKIAX</Message><StringToSign>AWS4 hidden\
                     </StringToSign></Error>"
                .into(),
        };
        let told = translate(&error, Attempt::Write, "s3://b/k", &["AKIAX".to_owned(), String::new()]).to_string();
        assert!(told.contains("SignatureDoesNotMatch: wrong for ***"), "{told}");
        assert!(!told.contains("hidden") && !told.contains("AKIAX"), "{told}");
    }

    #[test]
    fn a_lost_answer_to_a_write_is_ambiguous_and_a_refusal_is_not() {
        let lost = translate(&generic("HTTP error: operation timed out"), Attempt::Write, "s3://b/k", &[]);
        assert!(matches!(lost, StoreError::Ambiguous { .. }) && lost.is_transient(), "{lost}");
        let throttled = generic("Server returned non-2xx status code: 503 Slow Down: ");
        assert!(matches!(translate(&throttled, Attempt::Write, "u", &[]), StoreError::Ambiguous { .. }));
        let bad = generic("Server returned non-2xx status code: 400 Bad Request: ");
        assert!(matches!(translate(&bad, Attempt::Write, "u", &[]), StoreError::Unavailable { action: "write", .. }));
        assert!(matches!(translate(&throttled, Attempt::Read, "u", &[]), StoreError::Unavailable { .. }));
    }

    #[test]
    fn keys_that_have_expired_are_no_access() {
        for code in ["ExpiredToken", "InvalidToken", "TokenRefreshRequired"] {
            let text =
                format!("Server returned non-2xx status code: 400 Bad Request: <Error><Code>{code}</Code></Error>");
            assert!(
                matches!(translate(&generic(&text), Attempt::Write, "u", &[]), StoreError::Denied { .. }),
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
        assert!(matches!(translate(&error, Attempt::Read, "u", &[]), StoreError::NoBucket { .. }));
        let error = object_store::Error::NotFound { path: "k".to_owned(), source: "404: NoSuchKey".into() };
        assert!(translate(&error, Attempt::Read, "u", &[]).is_not_found());
    }

    #[test]
    fn a_certificate_that_is_marked_as_an_authority_is_explained() {
        let text = "client error (Connect): invalid peer certificate: Other(OtherError(CaUsedAsEndEntity))";
        let told = translate(&generic(text), Attempt::Read, "u", &[]).to_string();
        assert!(told.contains("CA:FALSE"), "{told}");
    }

    #[test]
    fn keys_that_are_nowhere_are_named() {
        let text =
            "Error performing PUT http://169.254.169.254/latest/api/token: Server returned non-2xx status code: 403";
        let told = translate(&generic(text), Attempt::Write, "u", &[]);
        assert!(told.is_transient() && told.to_string().contains("set AWS_ACCESS_KEY_ID"), "{told}");
        let no_role =
            generic("Error performing GET http://169.254.169.254/latest/meta-data/iam/security-credentials/: 404");
        assert!(matches!(translate(&no_role, Attempt::Read, "u", &[]), StoreError::NoKeys { .. }));
    }

    proptest::proptest! {
        #[test]
        fn any_answer_is_brief(text in "(</?(Error|Code|Message)>|[ :<a]|é{40,90}|€{40,90}){0,10}") {
            assert!(brief(&text).trim_end_matches('…').len() <= 400);
        }
    }
}

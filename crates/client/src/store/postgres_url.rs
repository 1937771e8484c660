//! The TLS parameters of a libpq connection string that `tokio_postgres` does not know.

use std::ops::Range;
use std::path::PathBuf;

use streamcast_proto::percent_decode;

/// A connection string that `tokio_postgres` accepts, and the value of its former `sslrootcert`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ConnectionString {
    pub text: String,
    /// `None` if the parameter is absent or `system`.
    pub root_certificates: Option<PathBuf>,
}

struct Parameter {
    key: String,
    value: String,
    /// Position in the connection string, including the separator after a URL's parameter.
    span: Range<usize>,
}

impl ConnectionString {
    /// Removes `sslrootcert`, and replaces the modes `verify-ca` and `verify-full` with `require`, under which this client
    /// verifies the certificate and the host name. Malformed input is left for the driver to report.
    pub(super) fn new(original: &str) -> Self {
        let is_url = ["postgres://", "postgresql://"].iter().any(|scheme| original.starts_with(scheme));
        let parameters = if is_url { url_parameters(original) } else { keyword_parameters(original) };
        let require = if is_url { "sslmode=require&" } else { "sslmode=require" };
        let mut text = original.to_owned();
        let mut root_certificates = None;
        let has_mode = parameters.iter().any(|parameter| parameter.key == "sslmode");
        for Parameter { key, value, span } in parameters.into_iter().rev() {
            match (key.as_str(), value.as_str()) {
                ("sslmode", "verify-ca" | "verify-full") => text.replace_range(span, require),
                ("sslrootcert", _) => {
                    // As in libpq, `system` implies `verify-full`.
                    text.replace_range(span, if value == "system" && !has_mode { require } else { "" });
                    root_certificates.get_or_insert(value);
                }
                _ => {}
            }
        }
        let root_certificates = root_certificates.filter(|path| !matches!(path.as_str(), "" | "system"));
        Self { text, root_certificates: root_certificates.map(PathBuf::from) }
    }
}

fn url_parameters(url: &str) -> Vec<Parameter> {
    // A password may contain a question mark.
    let host_start = url.find('@').unwrap_or(0);
    let Some(query_start) = url[host_start..].find('?') else { return Vec::new() };
    let mut start = host_start + query_start + 1;
    let mut parameters = Vec::new();
    for pair in url[start..].split_inclusive('&') {
        if let Some((key, value)) = pair.trim_end_matches('&').split_once('=') {
            let [key, value] = [key, value].map(|text| percent_decode(text.as_bytes(), false));
            parameters.push(Parameter { key, value, span: start..start + pair.len() });
        }
        start += pair.len();
    }
    parameters
}

/// Parses `key = value` pairs, whose values may have single quotes and backslash escapes.
fn keyword_parameters(text: &str) -> Vec<Parameter> {
    let mut parameters = Vec::new();
    let mut rest = text.trim_start();
    while let Some((key, after_key)) = rest.split_once('=') {
        let start = text.len() - rest.len();
        let quoted = after_key.trim_start().strip_prefix('\'');
        let mut characters = quoted.unwrap_or_else(|| after_key.trim_start()).chars();
        let mut value = String::new();
        while quoted.is_some() || !characters.as_str().starts_with(char::is_whitespace) {
            match characters.next() {
                None if quoted.is_some() => return parameters,
                None => break,
                Some('\'') if quoted.is_some() => break,
                Some('\\') => value.extend(characters.next()),
                Some(character) => value.push(character),
            }
        }
        let end = text.len() - characters.as_str().len();
        parameters.push(Parameter { key: key.trim_end().to_owned(), value, span: start..end });
        rest = characters.as_str().trim_start();
    }
    parameters
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tls_parameters_are_rewritten() {
        for (original, text, root_certificates) in [
            ("postgres://u:p?sslmode=verify-ca&@h/d", "postgres://u:p?sslmode=verify-ca&@h/d", None),
            ("postgres://h/d?sslmode=verify-full", "postgres://h/d?sslmode=require&", None),
            (
                "postgres://h?sslrootcert=%2Fa&sslmode=verify-ca&port=1",
                "postgres://h?sslmode=require&port=1",
                Some("/a"),
            ),
            ("postgresql://h?sslrootcert=system", "postgresql://h?sslmode=require&", None),
            (r"sslmode = 'verify-full' sslrootcert='a \'b' port=1", "sslmode=require  port=1", Some("a 'b")),
            (
                "password='x sslmode=verify-ca' sslmode=verify-ca",
                "password='x sslmode=verify-ca' sslmode=require",
                None,
            ),
            ("sslmode='verify-full", "sslmode='verify-full", None),
        ] {
            let root_certificates = root_certificates.map(PathBuf::from);
            assert_eq!(ConnectionString::new(original), ConnectionString { text: text.to_owned(), root_certificates });
        }
    }
}

//! Strict query string parsing for the batch API.

use streamcast_streams::RequestError;

/// Percent-decoded query parameters, each of which occurs at most once.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct QueryParams(Vec<(String, String)>);

impl QueryParams {
    /// Parses a query string that may contain only the `known` keys.
    ///
    /// # Errors
    /// 400 for an unknown or repeated key, or for invalid percent-encoding or UTF-8.
    pub(crate) fn parse(query: Option<&str>, known: &[&str]) -> Result<Self, RequestError> {
        let mut pairs: Vec<(String, String)> = Vec::new();
        for pair in query.unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            let key = decode(key)?;
            if !known.contains(&key.as_str()) {
                let known = known.join(", ");
                return Err(RequestError::invalid(format!("unknown parameter {key:?}; expected one of: {known}")));
            }
            if pairs.iter().any(|(other, _)| *other == key) {
                return Err(RequestError::invalid(format!("duplicate parameter {key:?}")));
            }
            pairs.push((key, decode(value)?));
        }
        Ok(Self(pairs))
    }

    /// Returns the value of the parameter `key`, if present.
    #[must_use]
    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.0.iter().find(|(other, _)| other == key).map(|(_, value)| value.as_str())
    }

    /// Parses the parameter `key` as an integer from 1 to `max`, or returns `default` if it is absent.
    ///
    /// # Errors
    /// 400 if the value is malformed or out of range.
    pub(crate) fn count(&self, key: &str, default: usize, max: usize) -> Result<usize, RequestError> {
        match self.get(key) {
            None => Ok(default),
            Some(text) => text
                .parse()
                .ok()
                .filter(|count| (1..=max).contains(count) && text.bytes().all(|byte| byte.is_ascii_digit()))
                .ok_or_else(|| RequestError::invalid(format!("{key} must be an integer from 1 to {max}"))),
        }
    }

    /// Parses the parameter `key` as fractional seconds from 0 to `max`, or returns 0 if it is absent.
    ///
    /// # Errors
    /// 400 if the value is malformed or out of range.
    pub(crate) fn seconds(&self, key: &str, max: f64) -> Result<f64, RequestError> {
        match self.get(key) {
            None => Ok(0.0),
            Some(text) => text
                .parse()
                .ok()
                .filter(|seconds| (0.0..=max).contains(seconds))
                .ok_or_else(|| RequestError::invalid(format!("{key} must be a number of seconds from 0 to {max}"))),
        }
    }
}

fn decode(text: &str) -> Result<String, RequestError> {
    let invalid = || RequestError::invalid("the query is not percent-encoded UTF-8");
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        bytes.push(match byte {
            b'+' => b' ',
            b'%' => {
                let digit = |byte: Option<u8>| byte.and_then(|byte| char::from(byte).to_digit(16)).ok_or_else(invalid);
                let (high, low) = (digit(rest.next())?, digit(rest.next())?);
                (high * 16 + low) as u8
            }
            byte => byte,
        });
    }
    String::from_utf8(bytes).map_err(|_| invalid())
}

#[cfg(test)]
mod tests {
    use super::*;
    use streamcast_streams::ErrorKind;

    #[test]
    fn parameters_are_decoded_and_checked() {
        let known = ["after", "limit", "wait"];
        let query = QueryParams::parse(Some("after=a%20b%C3%A9+c&limit=7&wait=1.5"), &known).expect("valid");
        assert_eq!(query.get("after"), Some("a bé c"));
        assert_eq!((query.count("limit", 5, 10), query.seconds("wait", 30.0)), (Ok(7), Ok(1.5)));
        assert_eq!(
            (QueryParams::default().count("limit", 5, 10), QueryParams::default().seconds("wait", 30.0)),
            (Ok(5), Ok(0.0))
        );
        for bad in ["x=1", "after=1&after=2", "after=%", "after=%4", "after=%zz", "after=%ff"] {
            assert_eq!(
                QueryParams::parse(Some(bad), &known).map_err(|error| error.kind),
                Err(ErrorKind::Invalid),
                "{bad}"
            );
        }
        for bad in
            ["limit=0", "limit=11", "limit=", "limit=-1", "limit=%2B1", "limit=x", "wait=-1", "wait=31", "wait=NaN"]
        {
            let query = QueryParams::parse(Some(bad), &known).expect("readable");
            assert!(query.count("limit", 5, 10).is_err() || query.seconds("wait", 30.0).is_err(), "{bad}");
        }
    }

    proptest::proptest! {
        #[test]
        fn wait_is_rejected_or_a_valid_duration(value in "-?[0-9]{0,2}[.]?[0-9]?(e-?[0-9]{1,3})?|NaN|inf|[%+=0-9a-fé]{0,6}") {
            if let Ok(query) = QueryParams::parse(Some(&format!("wait={value}")), &["wait"]) {
                assert_eq!(query.get("wait"), Some(streamcast_proto::percent_decode(value.as_bytes(), true).as_str()));
                if let Ok(seconds) = query.seconds("wait", 30.0) {
                    assert!(std::time::Duration::from_secs_f64(seconds).as_secs() <= 30);
                }
            }
        }
    }
}

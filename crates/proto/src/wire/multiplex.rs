//! The requests of a multiplexed connection (docs/reference/subscriptions.md#requests).

use std::collections::BTreeMap;

use serde_json::value::RawValue;
use serde_json::{Map, Value, json};

use super::target::{RequestTarget, parse_parameters};
use crate::filter::key_change::{KeyChange, MAX_FILTER_BYTES};
use crate::filter::parse::ParsedRowFilter;
use crate::json::deserialize;

/// Maximum size of a request, in bytes. A filter that is sent as a string may double in size.
pub const MAX_REQUEST_BYTES: usize = 4 * MAX_FILTER_BYTES;

/// Maximum size of a subscription's stream name and parameters, except `where` and `columns`.
const MAX_PARAMETER_BYTES: usize = 8 << 10;

/// The stream and the parameters of one subscription.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SubscriptionRequest {
    /// A stream's name, or a pattern: a prefix followed by `*`.
    pub stream: String,
    /// The values that a URL's query would have, by name.
    pub parameters: BTreeMap<String, String>,
}

impl SubscriptionRequest {
    /// Returns the prefix of the names to match, if the request is for a pattern.
    #[must_use]
    pub fn prefix(&self) -> Option<&str> {
        self.stream.strip_suffix('*')
    }

    /// Checks the parameters, and returns the request of a connection that would get the same rows.
    ///
    /// # Errors
    /// A message for the client.
    pub fn target(&self) -> Result<RequestTarget, String> {
        let (lists, others): (Vec<_>, Vec<_>) =
            self.parameters.iter().partition(|(name, _)| matches!(name.as_str(), "where" | "columns"));
        let other_bytes: usize = others.iter().map(|(name, value)| name.len() + value.len()).sum();
        if lists.iter().any(|(_, value)| value.len() > MAX_FILTER_BYTES) {
            return Err(format!("where and columns are each limited to {MAX_FILTER_BYTES} bytes"));
        }
        if self.stream.len() + other_bytes > MAX_PARAMETER_BYTES {
            return Err(format!("the stream and the other parameters are limited to {MAX_PARAMETER_BYTES} bytes"));
        }
        let target = parse_parameters(self.stream.clone(), self.parameters.clone()).map_err(|error| error.detail)?;
        if target.publish || target.multiplex || target.progress || target.heartbeat_s.is_some() {
            return Err("publish, multiplex, progress and heartbeat_s do not apply to a subscription".to_owned());
        }
        Ok(RequestTarget { filter: target.filter.map(ParsedRowFilter::with_empty_lists), ..target })
    }
}

/// The operation of a [`MultiplexRequest`].
#[derive(Debug, Clone)]
pub enum MultiplexOperation {
    /// Starts a subscription.
    Subscribe(SubscriptionRequest),
    /// Changes its keys.
    Change(KeyChange),
    /// Ends it.
    Unsubscribe,
}

/// A message from the client of a multiplexed connection.
#[derive(Debug, Clone)]
pub struct MultiplexRequest {
    /// The subscription's id, which the client chooses.
    pub id: u32,
    /// The operation on the subscription.
    pub operation: MultiplexOperation,
}

impl MultiplexRequest {
    /// Parses a request. The parameters of a subscription are not checked.
    ///
    /// # Errors
    /// A message for the client if the request is malformed.
    pub fn parse(message: &[u8]) -> Result<Self, String> {
        let invalid = |error| format!("invalid request: {error}");
        let mut members: BTreeMap<String, &RawValue> = deserialize(message).map_err(invalid)?;
        let id = members.remove("id").and_then(|id| id.get().parse().ok());
        let id = id.ok_or("a request needs an id from 0 to 4294967295")?;
        let operation = match members.remove("op").map(parameter_text).as_deref() {
            Some("subscribe") => {
                let stream = members.remove("stream").map(parameter_text).ok_or("subscribe needs a stream")?;
                let given = members.into_iter().filter(|(_, value)| value.get() != "null");
                let parameters = given.map(|(name, value)| (name, parameter_text(value))).collect();
                MultiplexOperation::Subscribe(SubscriptionRequest { stream, parameters })
            }
            Some("change") => {
                let text = serde_json::to_string(&members).map_err(invalid)?;
                MultiplexOperation::Change(deserialize(&text).map_err(invalid)?)
            }
            Some("unsubscribe") => MultiplexOperation::Unsubscribe,
            _ => return Err("op must be subscribe, change or unsubscribe".to_owned()),
        };
        Ok(Self { id, operation })
    }

    /// Returns the request's text.
    #[must_use]
    pub fn encode(&self) -> String {
        let (op, members) = match &self.operation {
            MultiplexOperation::Subscribe(SubscriptionRequest { stream, parameters }) => {
                let pairs = parameters.iter().map(|(name, value)| (name.clone(), json!(value)));
                let members: Map<_, _> = pairs.chain([("stream".to_owned(), json!(stream))]).collect();
                ("subscribe", Value::Object(members).to_string())
            }
            // Serializing JSON texts cannot fail.
            MultiplexOperation::Change(change) => ("change", serde_json::to_string(change).unwrap_or_default()),
            MultiplexOperation::Unsubscribe => ("unsubscribe", "{}".to_owned()),
        };
        let rest = members.strip_prefix('{').unwrap_or("}");
        format!(r#"{{"op":"{op}","id":{}{}{rest}"#, self.id, if rest == "}" { "" } else { "," })
    }
}

/// Returns a member's value as a URL would have it: a string without quotes, and strings joined by commas.
fn parameter_text(value: &RawValue) -> String {
    let joined = || deserialize::<Vec<String>>(value.get()).map(|items| items.join(","));
    deserialize(value.get()).or_else(|_| joined()).unwrap_or_else(|_| value.get().to_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::parse_target;

    #[test]
    fn a_subscription_takes_the_parameters_of_a_url() {
        let text = r#"{"op":"subscribe","id":7,"stream":"a b","offset":5,"columns":["x","y"],"until":null}"#;
        let MultiplexOperation::Subscribe(request) = MultiplexRequest::parse(text.as_bytes()).unwrap().operation else {
            panic!("not a subscription");
        };
        assert_eq!(request.target().ok(), parse_target(b"/a%20b?offset=5&columns=x,y").ok());
    }

    proptest! {
        #[test]
        fn a_parsed_request_survives_encoding(
            op in "subscribe|change|unsubscribe|x",
            members in prop::collection::vec(
                r#""(stream|add|remove|snapshot|where|id|op)":("a"|true|null|1|\["a"\]|\{"k":\[1\.10,"\\""\]\}|[ -~]{0,4})"#,
                0..4,
            ),
        ) {
            let text = [format!(r#"{{"op":"{op}","id":1"#)].into_iter().chain(members).collect::<Vec<_>>().join(",") + "}";
            if let Ok(request) = MultiplexRequest::parse(text.as_bytes()) {
                let encoded = request.encode();
                prop_assert_eq!(MultiplexRequest::parse(encoded.as_bytes()).unwrap().encode(), encoded);
            }
        }
    }
}

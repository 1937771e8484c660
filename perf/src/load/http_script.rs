//! Request sequences (state machines) of the background HTTP clients.

use std::fmt;
use std::io::Write as _;

use serde_json::{Value, json};

use super::http_clients::HttpClientCounters;
use crate::net::http::HttpResponse;

/// Delay before polling an operation again or retrying a throttled request.
const POLL_INTERVAL_NS: u64 = 5_000_000;

/// Long-poll timeout of a page request, in seconds.
const WAIT_S: u32 = 30;

/// The request sequence that a background HTTP client runs.
#[derive(Debug)]
pub(crate) enum HttpClientWorkload {
    /// Tails a stream with server-sent events.
    Events { host: String, stream: String },
    /// Follows a stream by long-polling the HTTP batch API for each next page of rows.
    Pages { host: String, stream: String, after: String },
    /// Loops: declares, serves and stops one stream through the control API, then creates and deletes another through
    /// the batch API.
    Churn(Box<StreamCreateDeleteClient>),
    /// Terminal state of a background HTTP client that hit an error; it sends no more requests.
    Failed,
}

/// How long a background HTTP client waits after a response before it sends its next request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HttpRequestDelay {
    Now,
    /// The HTTP client waits this many nanoseconds before its next request.
    After(u64),
}

/// State of a client that repeatedly creates, starts, stops and deletes streams.
#[derive(Debug)]
pub(crate) struct StreamCreateDeleteClient {
    host: String,
    number: usize,
    schema: Value,
    round: u64,
    step: StreamLifecycleStep,
    /// Request counter that makes idempotency keys unique.
    requests: u64,
    revision: String,
    operation: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StreamLifecycleStep {
    Declare,
    Serve,
    Serving,
    Stop,
    Stopping,
    Create,
    Delete,
}

impl HttpClientWorkload {
    /// Creates a churn client for streams with `schema`. `number` makes its stream names unique.
    #[must_use]
    pub(crate) fn churn(host: String, number: usize, schema: Value) -> Self {
        let step = StreamLifecycleStep::Declare;
        let (round, requests, revision, operation) = (0, 0, String::new(), String::new());
        Self::Churn(Box::new(StreamCreateDeleteClient {
            host,
            number,
            schema,
            round,
            step,
            requests,
            revision,
            operation,
        }))
    }

    /// Whether this HTTP client reads one endless server-sent event response instead of a series of complete responses.
    #[must_use]
    pub(crate) fn is_streaming(&self) -> bool {
        matches!(self, Self::Events { .. })
    }

    /// Returns the next serialized request, or `None` if the client has failed.
    #[must_use]
    pub(crate) fn request(&mut self) -> Option<Vec<u8>> {
        match self {
            Self::Events { host, stream } => {
                Some(get(host, &format!("/v1/streams/{stream}/entries?after=head"), "text/event-stream"))
            }
            Self::Pages { host, stream, after } => {
                let target = format!("/v1/streams/{stream}/entries?after={after}&wait={WAIT_S}");
                Some(get(host, &target, "application/json"))
            }
            Self::Churn(churn) => Some(churn.request()),
            Self::Failed => None,
        }
    }

    /// Handles the response to the previous request.
    ///
    /// # Errors
    ///
    /// Returns a description of the response if it is unexpected.
    pub(crate) fn handle_response(
        &mut self,
        response: &HttpResponse<'_>,
        counts: &mut HttpClientCounters,
    ) -> Result<HttpRequestDelay, String> {
        match self {
            Self::Pages { after, .. } => {
                counts.pages += 1;
                *after = next_cursor(response).ok_or_else(|| unexpected(response))?;
                Ok(HttpRequestDelay::Now)
            }
            Self::Churn(churn) => churn.handle_response(response, counts),
            Self::Events { .. } | Self::Failed => Err("response without a pending request".into()),
        }
    }
}

impl fmt::Display for HttpClientWorkload {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Events { .. } => out.write_str("server-sent events reader"),
            Self::Pages { .. } => out.write_str("long-poll reader"),
            Self::Churn(churn) => write!(out, "churn client at step {:?} of round {}", churn.step, churn.round),
            Self::Failed => out.write_str("failed client"),
        }
    }
}

impl StreamCreateDeleteClient {
    fn name(&self) -> String {
        format!("storm-{}-{}", self.number, self.round)
    }

    fn request(&mut self) -> Vec<u8> {
        let (host, name) = (&self.host, self.name());
        let change = |body: &Value| match self.step {
            StreamLifecycleStep::Declare => ("", "If-None-Match: *".to_owned(), body.to_string()),
            _ => ("/desired", format!("If-Match: {}", self.revision), body.to_string()),
        };
        let (path, condition, body) = match self.step {
            StreamLifecycleStep::Serving | StreamLifecycleStep::Stopping => {
                return get(host, &self.operation, "application/json");
            }
            StreamLifecycleStep::Create => {
                let body = json!({ "name": format!("made-{name}"), "schema": self.schema }).to_string();
                let length = body.len();
                return format!(
                    "POST /v1/streams HTTP/1.1\r\nHost: {host}\r\nContent-Type: application/json\r\n\
                     Content-Length: {length}\r\n\r\n{body}"
                )
                .into_bytes();
            }
            StreamLifecycleStep::Delete => {
                return format!("DELETE /v1/streams/made-{name} HTTP/1.1\r\nHost: {host}\r\n\r\n").into_bytes();
            }
            StreamLifecycleStep::Declare => change(&json!({
                "schema": self.schema, "storage_profile": "local", "initialization": "create_if_absent",
            })),
            StreamLifecycleStep::Serve => change(&json!({ "state": "serving" })),
            StreamLifecycleStep::Stop => change(&json!({ "state": "stopped" })),
        };
        self.requests += 1;
        let mut out = Vec::new();
        // Writing to a `Vec` cannot fail.
        let _ = write!(
            out,
            "PUT /control/v1/streams/{name}{path} HTTP/1.1\r\nHost: {host}\r\nContent-Type: application/json\r\n\
             Idempotency-Key: storm-{}-{}\r\n{condition}\r\nContent-Length: {}\r\n\r\n{body}",
            self.number,
            self.requests,
            body.len()
        );
        out
    }

    fn handle_response(
        &mut self,
        response: &HttpResponse<'_>,
        counts: &mut HttpClientCounters,
    ) -> Result<HttpRequestDelay, String> {
        let (status, body) = (response.head.status, serde_json::from_slice::<Value>(response.body).unwrap_or_default());
        // Retry the request after a delay if the server is throttling or unavailable, or a state change of the stream
        // is still in progress.
        if status == 429 || status == 503 || (status == 409 && body["error"]["code"] == "transition_pending") {
            return Ok(HttpRequestDelay::After(POLL_INTERVAL_NS));
        }
        match self.step {
            StreamLifecycleStep::Declare | StreamLifecycleStep::Serve | StreamLifecycleStep::Stop => {
                let etag = response.head.field("etag").filter(|_| status == 200 || status == 202);
                self.revision = etag.ok_or_else(|| unexpected(response))?.to_owned();
                counts.changes += 1;
                self.step = match self.step {
                    StreamLifecycleStep::Declare => StreamLifecycleStep::Serve,
                    step => {
                        let id = body["operation_id"].as_str().ok_or_else(|| unexpected(response))?;
                        self.operation = format!("/control/v1/operations/{id}");
                        if step == StreamLifecycleStep::Serve {
                            StreamLifecycleStep::Serving
                        } else {
                            StreamLifecycleStep::Stopping
                        }
                    }
                };
                Ok(HttpRequestDelay::Now)
            }
            StreamLifecycleStep::Serving | StreamLifecycleStep::Stopping => match body["status"].as_str() {
                Some("succeeded") => {
                    self.step = if self.step == StreamLifecycleStep::Serving {
                        StreamLifecycleStep::Stop
                    } else {
                        StreamLifecycleStep::Create
                    };
                    Ok(HttpRequestDelay::Now)
                }
                Some("accepted" | "running") => Ok(HttpRequestDelay::After(POLL_INTERVAL_NS)),
                _ => Err(unexpected(response)),
            },
            StreamLifecycleStep::Create if status == 201 => {
                counts.changes += 1;
                self.step = StreamLifecycleStep::Delete;
                Ok(HttpRequestDelay::Now)
            }
            StreamLifecycleStep::Delete if status == 202 => {
                counts.changes += 1;
                counts.rounds += 1;
                self.round += 1;
                self.step = StreamLifecycleStep::Declare;
                Ok(HttpRequestDelay::Now)
            }
            StreamLifecycleStep::Create | StreamLifecycleStep::Delete => Err(unexpected(response)),
        }
    }
}

fn get(host: &str, target: &str, accept: &str) -> Vec<u8> {
    format!("GET {target} HTTP/1.1\r\nHost: {host}\r\nAccept: {accept}\r\n\r\n").into_bytes()
}

fn unexpected(response: &HttpResponse<'_>) -> String {
    let body = String::from_utf8_lossy(&response.body[..response.body.len().min(160)]).escape_debug().to_string();
    format!("unexpected response: {} {body}", response.head.status)
}

/// Extracts the cursor of the next page, which is the last `cursor` field in the response body.
fn next_cursor(response: &HttpResponse<'_>) -> Option<String> {
    if response.head.status != 200 {
        return None;
    }
    let at = memchr::memmem::rfind(response.body, b"\"cursor\":\"")? + 10;
    let length = memchr::memchr(b'"', &response.body[at..])?;
    String::from_utf8(response.body[at..at + length].to_vec()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::http;

    fn response(
        script: &mut HttpClientWorkload,
        counts: &mut HttpClientCounters,
        status: &str,
        body: &str,
    ) -> Result<HttpRequestDelay, String> {
        let bytes = format!("HTTP/1.1 {status}\r\nETag: \"3\"\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        script.handle_response(&http::response(bytes.as_bytes()).unwrap().unwrap(), counts)
    }

    fn next_request(script: &mut HttpClientWorkload) -> String {
        String::from_utf8(script.request().unwrap()).unwrap()
    }

    #[test]
    fn page_requests_follow_the_cursor() {
        let mut counts = HttpClientCounters::default();
        let (host, stream, after) = ("h".to_owned(), "s".to_owned(), "head".to_owned());
        let mut script = HttpClientWorkload::Pages { host, stream, after };
        assert!(next_request(&mut script).starts_with("GET /v1/streams/s/entries?after=head&wait=30 HTTP/1.1\r\n"));
        let page = r#"{"entries":[{"id":"e","cursor":"cur_1"}],"cursor":"cur_2","head":"cur_3"}"#;
        assert_eq!(response(&mut script, &mut counts, "200 OK", page), Ok(HttpRequestDelay::Now));
        assert!(next_request(&mut script).contains("after=cur_2&"));
        assert_eq!(counts.pages, 1);
        assert!(response(&mut script, &mut counts, "410 Gone", "{}").is_err());
    }

    #[test]
    fn churn_client_completes_a_cycle() {
        let mut counts = HttpClientCounters::default();
        let mut script = HttpClientWorkload::churn("h".into(), 7, json!({}));
        let accepted = r#"{"status":"accepted","operation_id":"op","revision":3}"#;
        for (starts, has, status, body, next) in [
            ("PUT /control/v1/streams/storm-7-0 ", "If-None-Match: *\r\n", "202 A", "{}", HttpRequestDelay::Now),
            (
                "PUT /control/v1/streams/storm-7-0/desired ",
                "If-Match: \"3\"\r\n",
                "429 T",
                "{}",
                HttpRequestDelay::After(POLL_INTERVAL_NS),
            ),
            ("PUT /control/v1/streams/storm-7-0/desired ", "\"serving\"", "202 A", accepted, HttpRequestDelay::Now),
            (
                "GET /control/v1/operations/op ",
                "",
                "200 O",
                r#"{"status":"running"}"#,
                HttpRequestDelay::After(POLL_INTERVAL_NS),
            ),
            ("GET /control/v1/operations/op ", "", "200 O", r#"{"status":"succeeded"}"#, HttpRequestDelay::Now),
            ("PUT /control/v1/streams/storm-7-0/desired ", "\"stopped\"", "202 A", accepted, HttpRequestDelay::Now),
            ("GET /control/v1/operations/op ", "", "200 O", r#"{"status":"succeeded"}"#, HttpRequestDelay::Now),
            ("POST /v1/streams ", "\"made-storm-7-0\"", "201 C", "{}", HttpRequestDelay::Now),
            ("DELETE /v1/streams/made-storm-7-0 ", "", "202 A", "{}", HttpRequestDelay::Now),
            ("PUT /control/v1/streams/storm-7-1 ", "", "500 E", "{}", HttpRequestDelay::Now),
        ] {
            let sent = next_request(&mut script);
            assert!(sent.starts_with(starts) && sent.contains(has), "{sent}");
            match response(&mut script, &mut counts, status, body) {
                Ok(found) => assert_eq!(found, next),
                Err(why) => assert!(status == "500 E" && why.contains("500"), "{why}"),
            }
        }
        assert_eq!((counts.changes, counts.rounds), (5, 1));
    }
}

//! The audit log: who changed what, and who tried to. Target `audit` of the log; never a query or a body.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::http::{Method, Request, Response};
use streamcast_auth::Gate;

use super::caller::{Caller, head};

/// What there is to say of a request that changes something besides adding rows.
pub struct Record {
    method: Method,
    path: String,
    /// Where it came from, also through a proxy that the policy believes.
    peer: Option<std::net::IpAddr>,
}

/// Longest path that is written, in bytes.
const MAX_PATH_BYTES: usize = 512;

/// The status of a request whose connection ended before its answer, as nginx logs it.
const UNANSWERED: u16 = 499;

/// Lines in a second for requests that are refused before anybody is known. More would push those of others out of the log.
const STRANGERS_A_SECOND: u32 = 20;

/// Of the process, as the log is.
static STRANGERS: Mutex<Strangers> = Mutex::new(Strangers { since: None, told: 0, left_out: 0 });

/// Their lines in the second that began last.
#[derive(Default)]
struct Strangers {
    since: Option<Instant>,
    told: u32,
    left_out: u64,
}

impl Strangers {
    /// How many lines were left out before this one, unless it is too.
    fn tell(&mut self, now: Instant) -> Option<u64> {
        if self.since.is_none_or(|since| now >= since + Duration::from_secs(1)) {
            (self.since, self.told) = (Some(now), 0);
        }
        if self.told == STRANGERS_A_SECOND {
            self.left_out += 1;
            return None;
        }
        self.told += 1;
        Some(std::mem::take(&mut self.left_out))
    }
}

/// A request that is under way. Its line is written however it ends: a change may be carried out although nobody is told.
pub struct Pending<'a> {
    record: Record,
    caller: &'a Caller,
    status: u16,
    created: Option<Created>,
}

/// The name of the stream that a request has made, with its answer: it is not in the path.
#[derive(Clone)]
pub struct Created(pub String);

impl Pending<'_> {
    /// Writes the line with what came of it.
    pub fn answered<B>(mut self, response: &Response<B>) {
        self.status = response.status().as_u16();
        self.created = response.extensions().get().cloned();
    }
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.record.write(self.caller, self.status, self.created.as_ref());
    }
}

impl Record {
    /// The record of a request, if it is one for the log.
    pub fn of<B>(request: &Request<B>, gate: &Gate) -> Option<Self> {
        let path = request.uri().path();
        let ours = path.starts_with("/control/") || path.starts_with("/v1/");
        let changes = match *request.method() {
            Method::PUT | Method::PATCH | Method::DELETE => true,
            // Rows are data: the streams themselves keep them.
            Method::POST => !path.ends_with("/entries"),
            _ => false,
        };
        (ours && changes).then(|| Self {
            method: request.method().clone(),
            path: path[..path.floor_char_boundary(MAX_PATH_BYTES)].to_owned(),
            peer: gate.client(&head(request)),
        })
    }

    /// The request of `caller` is taken up.
    pub fn begin(self, caller: &Caller) -> Pending<'_> {
        Pending { record: self, caller, status: UNANSWERED, created: None }
    }

    fn write(&self, caller: &Caller, status: u16, created: Option<&Created>) {
        let mut left_out = 0;
        if caller.name().is_empty() || caller.principal().is_anonymous() && status == 401 {
            let told = STRANGERS.lock().unwrap_or_else(PoisonError::into_inner).tell(Instant::now());
            let Some(before) = told else { return };
            left_out = before;
        }
        let principal = if caller.name().is_empty() { "-" } else { caller.name() };
        let peer = self.peer.map_or_else(|| "-".to_owned(), |peer| peer.to_string());
        tracing::info!(
            target: "audit",
            principal,
            peer,
            method = self.method.as_str(),
            path = self.path,
            status,
            created = created.map(|created| created.0.as_str()),
            left_out = (left_out > 0).then_some(left_out),
            "control"
        );
    }
}

#[cfg(test)]
mod tests {
    use streamcast_auth::PolicySources;

    use super::super::caller::PeerAddress;
    use super::*;

    #[test]
    fn the_address_is_that_of_the_client_behind_a_proxy_that_is_believed() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("policy.toml");
        std::fs::write(&path, "trusted_proxies = [\"10.0.0.5\"]").expect("written");
        let gate = Gate::open(
            &PolicySources { policy: Some(path), keys: None },
            || (),
            &streamcast_sys::telemetry::Vitals::default(),
        )
        .expect("a policy");
        for (proxy, logged) in [("10.0.0.5", "203.0.113.9"), ("10.0.0.6", "10.0.0.6")] {
            let mut request = Request::delete("/v1/streams/a").header("x-forwarded-for", "203.0.113.9");
            request = request.extension(PeerAddress(proxy.parse().expect("an address")));
            let record = Record::of(&request.body(()).expect("a request"), &gate).expect("a record");
            assert_eq!(record.peer.map(|peer| peer.to_string()).as_deref(), Some(logged));
        }
    }

    #[test]
    fn strangers_get_few_lines_and_the_next_counts_the_others() {
        let (mut strangers, now) = (Strangers::default(), Instant::now());
        assert_eq!((0..1000).filter_map(|_| strangers.tell(now)).collect::<Vec<_>>(), [0; 20]);
        assert_eq!([(); 2].map(|()| strangers.tell(now + Duration::from_secs(1))), [Some(980), Some(0)]);
    }

    #[test]
    fn a_long_path_is_cut_between_characters() {
        let request = Request::delete(format!("/v1/a{}", "é".repeat(10_000))).body(()).expect("a request");
        assert_eq!(Record::of(&request, &Gate::public()).expect("a record").path.len(), MAX_PATH_BYTES - 1);
    }

    #[test]
    fn changes_are_recorded_and_reading_and_rows_are_not() {
        for (method, path, recorded) in [
            ("PUT", "/control/v1/streams/a?x=secret", true),
            ("POST", "/control/v1/streams/a/migrations", true),
            ("POST", "/v1/streams", true),
            ("DELETE", "/v1/streams/a", true),
            ("POST", "/v1/tickets", true),
            ("POST", "/v1/streams/a/entries", false),
            ("GET", "/control/v1/streams", false),
            ("POST", "/stats", false),
        ] {
            let request = Request::builder().method(method).uri(path).body(()).expect("a request");
            let record = Record::of(&request, &Gate::public());
            assert_eq!(record.is_some(), recorded, "{method} {path}");
            assert!(record.is_none_or(|record| !record.path.contains("secret")));
        }
    }
}

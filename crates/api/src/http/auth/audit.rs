//! Audit log of mutations, data access and refusals, under the log target `audit`. Query strings and bodies are
//! never logged.

use axum::http::{Method, Request, Response};
use streamcast_auth::{AccessEvent, Authenticator, admit_unauthenticated_line, truncate_field};
use streamcast_proto::target_access;

use super::caller::{AuthenticatedHttpCaller, request_head};
use crate::admin::AdminEndpoint;
use crate::query::QUERY_PATH;

/// The request fields of a mutation's audit line. Inserts get an [`AccessLogDropGuard`] instead.
pub(crate) struct AuditRecord {
    method: Method,
    path: String,
    /// Client address, taken from the forwarding header if the peer is a trusted proxy.
    peer: Option<std::net::IpAddr>,
}

/// Status logged when the connection closed before the response, following nginx.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// Writes a request's audit line on drop, so that a mutation is logged even if its request is cancelled.
pub(crate) struct AuditLogDropGuard<'a> {
    record: AuditRecord,
    caller: &'a AuthenticatedHttpCaller,
    status: u16,
    created: Option<AuditedNewStreamName>,
}

/// Response extension that carries the name of a newly created stream to the audit log, as the name is not in the path.
#[derive(Clone)]
pub(crate) struct AuditedNewStreamName(pub String);

impl AuditLogDropGuard<'_> {
    /// Writes the audit line with the response's status.
    pub(crate) fn finish<B>(mut self, response: &Response<B>) {
        self.status = response.status().as_u16();
        self.created = response.extensions().get().cloned();
    }
}

impl Drop for AuditLogDropGuard<'_> {
    fn drop(&mut self) {
        self.record.write(self.caller, self.status, self.created.as_ref());
    }
}

impl AuditRecord {
    /// Returns the audit record for a request, or `None` if the request is not audited.
    pub(crate) fn of<B>(request: &Request<B>, authenticator: &Authenticator) -> Option<Self> {
        let path = request.uri().path();
        let is_api = path.starts_with("/control/") || path.starts_with("/v1/");
        let is_mutation = match *request.method() {
            Method::PUT | Method::PATCH | Method::DELETE => true,
            // Inserts (`POST .../entries`) and queries are logged as data access instead.
            Method::POST => !path.ends_with("/entries") && path != QUERY_PATH && !AdminEndpoint::is_unaudited(path),
            _ => false,
        };
        (is_api && is_mutation).then(|| Self {
            method: request.method().clone(),
            path: truncate_field(path).to_owned(),
            peer: authenticator.client_address(&request_head(request)),
        })
    }

    /// Starts auditing the request on behalf of `caller`.
    pub(crate) fn begin(self, caller: &AuthenticatedHttpCaller) -> AuditLogDropGuard<'_> {
        AuditLogDropGuard { record: self, caller, status: CLIENT_CLOSED_REQUEST, created: None }
    }

    fn write(&self, caller: &AuthenticatedHttpCaller, status: u16, created: Option<&AuditedNewStreamName>) {
        let mut left_out = 0;
        if caller.name().is_empty() || caller.principal().is_anonymous() && status == 401 {
            let Some(before) = admit_unauthenticated_line() else { return };
            left_out = before;
        }
        let principal = if caller.name().is_empty() { "-" } else { caller.name() };
        let peer = self.peer.map_or_else(|| "-".to_owned(), streamcast_proto::format_peer);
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

/// Logs a request that is no mutation on drop, if it accessed data under a policy or was refused.
pub(crate) struct AccessLogDropGuard<'a> {
    authenticator: &'a Authenticator,
    caller: &'a AuthenticatedHttpCaller,
    presented: Option<String>,
    peer: Option<std::net::IpAddr>,
    operation: &'static str,
    resource: String,
    status: u16,
}

impl<'a> AccessLogDropGuard<'a> {
    /// Starts auditing a request whose route has the label `route`.
    pub(crate) fn begin<B>(
        request: &Request<B>,
        route: &str,
        authenticator: &'a Authenticator,
        caller: &'a AuthenticatedHttpCaller,
    ) -> Self {
        let (head, path) = (request_head(request), request.uri().path());
        let (operation, resource) = match route {
            "websocket" => {
                let (stream, publish) = target_access(head.target);
                (if publish { "publish" } else { "subscribe" }, stream.unwrap_or_else(|| "/".to_owned()))
            }
            "batches" if request.method() == Method::POST => ("publish", path.to_owned()),
            "batches" | "iceberg" => ("read", path.to_owned()),
            _ => ("request", path.to_owned()),
        };
        let presented = caller.name().is_empty().then(|| authenticator.presented_identity(&head)).flatten();
        let peer = authenticator.client_address(&head);
        Self { authenticator, caller, presented, peer, operation, resource, status: CLIENT_CLOSED_REQUEST }
    }

    /// Writes the audit line with the response's status.
    pub(crate) fn finish<B>(mut self, response: &Response<B>) {
        self.status = response.status().as_u16();
    }
}

impl Drop for AccessLogDropGuard<'_> {
    fn drop(&mut self) {
        let Self { peer, operation, status, .. } = *self;
        let principal = Some(self.caller.principal()).filter(|principal| !principal.name().is_empty());
        let is_refused = matches!(status, 401 | 403) || principal.is_none() && status == 429;
        if is_refused || operation != "request" && self.authenticator.has_policy() {
            let (presented, resource) = (self.presented.as_deref(), self.resource.as_str());
            self.authenticator.log_access(&AccessEvent { principal, presented, peer, operation, resource, status });
        }
    }
}

#[cfg(test)]
mod tests {
    use streamcast_auth::AuthPolicyPaths;

    use super::super::caller::PeerAddress;
    use super::*;

    #[test]
    fn client_address_is_logged_behind_a_trusted_proxy() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("policy.toml");
        std::fs::write(&path, "trusted_proxies = [\"10.0.0.5\"]").expect("written");
        let authenticator = Authenticator::open(
            &AuthPolicyPaths { policy: Some(path), keys: None },
            || (),
            &streamcast_sys::PanicMonitor::default(),
        )
        .expect("a policy");
        for (proxy, logged) in [("10.0.0.5", "203.0.113.9"), ("10.0.0.6", "10.0.0.6")] {
            let mut request = Request::delete("/v1/streams/a").header("x-forwarded-for", "203.0.113.9");
            request = request.extension(PeerAddress(proxy.parse().expect("an address")));
            let record = AuditRecord::of(&request.body(()).expect("a request"), &authenticator).expect("a record");
            assert_eq!(record.peer.map(|peer| peer.to_string()).as_deref(), Some(logged));
        }
    }

    #[test]
    fn long_path_is_truncated_at_a_char_boundary() {
        let request = Request::delete(format!("/v1/a{}", "é".repeat(10_000))).body(()).expect("a request");
        assert_eq!(AuditRecord::of(&request, &Authenticator::public()).expect("a record").path.len(), 511);
    }

    #[test]
    fn mutations_are_audited_but_reads_and_inserts_are_not() {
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
            let record = AuditRecord::of(&request, &Authenticator::public());
            assert_eq!(record.is_some(), recorded, "{method} {path}");
            assert!(record.is_none_or(|record| !record.path.contains("secret")));
        }
    }
}

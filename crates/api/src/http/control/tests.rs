//! Tests of the control API routes against an in-memory runtime: statuses, headers, bodies and the order of checks.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::{Request, Response};
use futures_util::FutureExt as _;
use http_body_util::BodyExt as _;
use streamcast_auth::{ANONYMOUS_PRINCIPAL, AuthAction, GrantSet, ResourcePattern};
use tower::ServiceExt as _;

use super::router;
use crate::http::auth::caller::AuthenticatedHttpCaller;
use crate::registry::tests::fake_runtime::{FakeRuntime, declaration, settings, stall};
use crate::registry::{StreamLifecycleController, StreamRegistry};

struct ControlApiFixture {
    _root: tempfile::TempDir,
    registry: StreamRegistry,
    router: Router,
}

/// Status, headers and body of a response, as text.
#[derive(Debug)]
struct TestResponse {
    status: u16,
    headers: Vec<(String, String)>,
    body: String,
}

impl TestResponse {
    fn header(&self, name: &str) -> &str {
        self.headers.iter().find(|(known, _)| known == name).map_or("", |(_, value)| value)
    }

    fn code(&self) -> (u16, String) {
        let body: serde_json::Value = serde_json::from_str(&self.body).unwrap_or_default();
        (self.status, body["error"]["code"].as_str().unwrap_or_default().to_owned())
    }
}

fn api() -> ControlApiFixture {
    let root = tempfile::tempdir().expect("a directory");
    let mut settings = settings();
    settings.control_max_bytes = 1_000;
    let registry = StreamRegistry::open(crate::registry::tests::shared_journal::journal(root.path()), settings)
        .expect("a registry");
    let runtime: Arc<dyn StreamLifecycleController> = Arc::new(FakeRuntime::default());
    registry.recover(runtime, || {}).expect("a worker");
    ControlApiFixture { _root: root, router: router(registry.clone(), None), registry }
}

impl ControlApiFixture {
    async fn send(
        &self,
        caller: &AuthenticatedHttpCaller,
        request: axum::http::request::Builder,
        body: impl Into<Body>,
    ) -> TestResponse {
        let request: Request<Body> = request.extension(caller.clone()).body(body.into()).expect("a request");
        let Ok(response) = self.router.clone().oneshot(request).await;
        read(response).await
    }

    async fn get(&self, caller: &AuthenticatedHttpCaller, path: &str) -> TestResponse {
        self.send(caller, Request::get(path), Body::empty()).await
    }

    /// Polls an accepted operation until it ends and returns its final status.
    async fn finish(&self, response: &TestResponse) -> String {
        for _ in 0..5_000 {
            let found = self.get(&admin(), response.header("location")).await.body;
            let found: serde_json::Value = serde_json::from_str(&found).expect("an operation");
            if let Some(status @ ("succeeded" | "failed")) = found["status"].as_str() {
                return status.to_owned();
            }
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
        panic!("the operation does not end")
    }
}

async fn read(response: Response<Body>) -> TestResponse {
    let status = response.status().as_u16();
    let headers = response.headers().iter();
    let headers = headers.map(|(name, value)| (name.to_string(), value.to_str().expect("text").to_owned())).collect();
    let body = response.into_body().collect().await.expect("a body").to_bytes();
    TestResponse { status, headers, body: String::from_utf8(body.to_vec()).expect("text") }
}

fn admin() -> AuthenticatedHttpCaller {
    AuthenticatedHttpCaller::for_test("admin", GrantSet::all())
}

fn change(method: &str, path: &str, key: &str) -> axum::http::request::Builder {
    Request::builder()
        .method(method)
        .uri(path)
        .header("idempotency-key", key)
        .header("content-type", "application/json")
}

const A: &str = "/control/v1/streams/a";

fn body() -> String {
    declaration("").to_text()
}

#[tokio::test]
async fn stream_is_declared_served_and_listed() {
    let api = api();
    let admin = admin();
    let created = api.send(&admin, change("PUT", A, "1").header("if-none-match", "*"), body()).await;
    assert_eq!((created.status, created.header("etag")), (202, "\"1\""));
    let id = created.header("location").strip_prefix("/control/v1/operations/").expect("a location");
    assert_eq!(created.body, format!(r#"{{"status":202,"operation_id":"{id}","revision":1}}"#));
    assert_eq!(created.header("content-type"), "application/json");
    assert_eq!(api.finish(&created).await, "succeeded");
    let view = api.get(&admin, A).await;
    assert_eq!((view.status, view.header("etag")), (200, "\"1\""));
    let serving = r#"{"state":"serving"}"#;
    let path = format!("{A}/desired");
    let served = api.send(&admin, change("PUT", &path, "2").header("if-match", "\"1\""), serving).await;
    assert_eq!((served.status, api.finish(&served).await.as_str()), (202, "succeeded"));
    let again = api.send(&admin, change("PUT", &path, "3").header("if-match", "\"2\""), serving).await;
    assert_eq!((again.status, again.header("etag")), (200, "\"2\""));
    assert!(again.body.starts_with(r#"{"status":200,"#), "{}", again.body);
    assert_eq!(api.finish(&again).await, "succeeded");
    let repeated = api.send(&admin, change("PUT", &path, "2").header("if-match", "\"1\""), serving).await;
    assert_eq!((repeated.status, &repeated.body), (202, &served.body));
    let path = format!("{A}/migrations");
    let rejected = api.send(&admin, change("POST", &path, "4").header("if-match", "\"2\""), "{}").await;
    assert_eq!(rejected.code(), (422, "invalid_migration".to_owned()));
    let stats = api.get(&admin, "/control/v1/streams?limit=5").await;
    assert!(stats.body.starts_with(r#"{"revision":2,"streams":[{"name":"a","#), "{}", stats.body);
    assert!(stats.body.ends_with(r#"],"next_cursor":null}"#), "{}", stats.body);
}

#[tokio::test]
async fn request_checks_run_in_the_documented_order() {
    let api = api();
    let writer = |grants: &[(AuthAction, &str)]| {
        let mut all = GrantSet::default();
        for (action, pattern) in grants {
            all.add(*action, ResourcePattern::parse(pattern));
        }
        AuthenticatedHttpCaller::for_test("writer", all)
    };
    // Start with a request that fails every check, then fix one problem at a time.
    let none = writer(&[]);
    let writer = writer(&[(AuthAction::ControlMutate, "a"), (AuthAction::ControlMigrate, "a")]);
    let bare = || Request::put(A).header("content-type", "text/plain").header("content-length", "5000");
    let big = "x".repeat(5_000);
    assert_eq!(api.send(&none, bare(), big.clone()).await.code(), (403, "forbidden".to_owned()));
    assert_eq!(api.send(&writer, bare(), big.clone()).await.code(), (428, "idempotency_key_required".to_owned()));
    let keyed = || bare().header("idempotency-key", "has space");
    assert_eq!(api.send(&writer, keyed(), big.clone()).await.code(), (400, "invalid_idempotency_key".to_owned()));
    let keyed = || bare().header("idempotency-key", "k");
    assert_eq!(api.send(&writer, keyed(), big.clone()).await.code(), (415, "json_required".to_owned()));
    let coded = || change("PUT", A, "k").header("content-encoding", "gzip").header("content-length", "5000");
    let rejected = api.send(&writer, coded(), big.clone()).await;
    assert_eq!(rejected.code(), (415, "identity_encoding_required".to_owned()));
    assert_eq!(rejected.header("accept-encoding"), "identity");
    let typed = || change("PUT", A, "k").header("content-length", "5000");
    assert_eq!(api.send(&writer, typed(), big.clone()).await.code(), (413, "body_too_large".to_owned()));
    // The same oversized body without `Content-Length`.
    let typed = || change("PUT", A, "k");
    assert_eq!(api.send(&writer, typed(), big).await.code(), (413, "body_too_large".to_owned()));
    for bad in
        [&b"{"[..], b"", b"{} {}", br#"{"a":1,"a":2}"#, br#"{"a":NaN}"#, b"{\"a\":\"\xff\"}", br#"{"a":[-Infinity]}"#]
    {
        assert_eq!(api.send(&writer, typed(), bad.to_vec()).await.code(), (400, "invalid_json".to_owned()));
    }
    assert_eq!(api.send(&writer, typed(), "{}").await.code(), (428, "precondition_required".to_owned()));
    let conditional = || typed().header("if-none-match", "*");
    assert_eq!(api.send(&writer, conditional(), "{}").await.code(), (422, "invalid_declaration".to_owned()));
    assert_eq!(api.send(&writer, conditional(), body()).await.status, 202);
    let migrations = change("POST", "/control/v1/streams/b/migrations", "m").header("if-match", "\"1\"");
    assert_eq!(api.send(&writer, migrations, "{}").await.code(), (403, "forbidden".to_owned()));
    let media = Request::put("/control/v1/streams/a").header("idempotency-key", "k").header("if-none-match", "*");
    let media = media.header("content-type", "APPLICATION/JSON; charset=utf-8");
    assert_eq!(api.send(&writer, media, body()).await.status, 202, "a retry");
}

#[tokio::test]
async fn reads_are_filtered_by_grants() {
    let api = api();
    let admin = admin();
    for name in ["other", "readable"] {
        let path = format!("/control/v1/streams/{name}");
        let created = api.send(&admin, change("PUT", &path, name).header("if-none-match", "*"), body()).await;
        assert_eq!(api.finish(&created).await, "succeeded");
    }
    let mut grants = GrantSet::default();
    grants.add(AuthAction::ControlRead, ResourcePattern::Collection);
    grants.add(AuthAction::ControlRead, ResourcePattern::parse("readable"));
    let reader = AuthenticatedHttpCaller::for_test("reader", grants);
    let listed = api.get(&reader, "/control/v1/streams").await.body;
    assert!(listed.contains("\"readable\"") && !listed.contains("\"other\""), "{listed}");
    for (path, code) in [
        ("/control/v1/streams/other", (403, "forbidden")),
        ("/control/v1/streams/nope", (403, "forbidden")),
        ("/control/v1/operations/zz", (404, "unknown_operation")),
        ("/control/v1/streams?limit=0", (400, "invalid_pagination")),
    ] {
        assert_eq!(api.get(&reader, path).await.code(), (code.0, code.1.to_owned()), "{path}");
    }
    assert_eq!(api.get(&admin, "/control/v1/streams/nope").await.code(), (404, "unknown_stream".to_owned()));
    assert_eq!(api.get(&admin, "/control/v1/streams/static1").await.code(), (404, "unknown_stream".to_owned()));
    // An operation on a stream that the caller may not read is forbidden.
    let created =
        api.send(&admin, change("PUT", "/control/v1/streams/x", "x").header("if-none-match", "*"), body()).await;
    assert_eq!(api.get(&reader, created.header("location")).await.code(), (403, "forbidden".to_owned()));
    assert_eq!(
        api.get(&AuthenticatedHttpCaller::unauthenticated(), "/control/v1").await.code(),
        (403, "forbidden".to_owned())
    );
    let anonymous =
        api.get(&AuthenticatedHttpCaller::for_test(ANONYMOUS_PRINCIPAL, GrantSet::default()), "/control/v1").await;
    assert_eq!(anonymous.code(), (401, "authentication_required".to_owned()));
    assert!(anonymous.header("www-authenticate").starts_with("Basic"));
    let known = api.get(&admin, "/control/v1").await.body;
    assert!(known.starts_with(r#"{"version":1,"broker_id":"primary","boot_id":""#), "{known}");
    assert!(
        known.ends_with(r#""history_prefix_protected":["guarded"],"wire_versions":{"write":4,"read":[4,5]}}"#),
        "{known}"
    );
}

#[tokio::test]
async fn closing_registry_rejects_requests() {
    let api = api();
    api.registry.begin_close();
    for path in ["/control/v1", "/control/v1/streams", A, "/control/v1/operations/x"] {
        let response = api.get(&admin(), path).await;
        assert_eq!(
            (response.code(), response.header("retry-after")),
            ((503, "broker_unavailable".to_owned()), "1"),
            "{path}"
        );
    }
    // Authorization is checked before availability.
    assert_eq!(api.get(&AuthenticatedHttpCaller::unauthenticated(), "/control/v1").await.status, 403);
    let put = change("PUT", A, "k").header("if-none-match", "*");
    assert_eq!(api.send(&admin(), put, body()).await.code(), (503, "broker_unavailable".to_owned()));
}

#[tokio::test]
async fn unsupported_methods_get_405_with_allow() {
    let api = api();
    for (method, path, allow) in [
        ("POST", "/control/v1", "GET"),
        ("HEAD", "/control/v1", "GET"),
        ("DELETE", A, "GET, PUT"),
        ("HEAD", A, "GET, PUT"),
        ("PUT", "/control/v1/streams", "GET"),
        ("HEAD", "/control/v1/streams", "GET"),
        ("GET", "/control/v1/streams/a/desired", "PUT"),
        ("PUT", "/control/v1/streams/a/migrations", "POST"),
        ("PATCH", "/control/v1/operations/x", "GET"),
        ("HEAD", "/control/v1/operations/x", "GET"),
    ] {
        let response = api.send(&admin(), Request::builder().method(method).uri(path), Body::empty()).await;
        assert_eq!((response.status, response.header("allow")), (405, allow), "{method} {path}");
        let body = if method == "HEAD" { "" } else { r#"{"detail":"Method Not Allowed"}"# };
        assert_eq!(response.body, body, "{method} {path}");
    }
}

#[tokio::test]
async fn names_are_validated_after_decoding() {
    let api = api();
    for (path, code) in [
        ("bad%20name", "invalid_name"),
        ("a%2Fb", "invalid_name"),
        ("%FF", "invalid_name"),
        (".dot", "invalid_name"),
        ("%73tatic1", "static_stream"),
        ("guarded", "history_prefix_protected"),
    ] {
        let path = format!("/control/v1/streams/{path}");
        let response =
            api.send(&admin(), change("PUT", &path, path.as_str()).header("if-none-match", "*"), body()).await;
        assert_eq!(response.code().1, code, "{path}");
    }
}

#[test]
fn stalled_database_does_not_exhaust_blocking_threads() {
    let (api, admin) = (api(), admin());
    let most = api.registry.settings().max_pending + 1;
    let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(most + 1).build();
    let runtime = runtime.expect("a runtime");
    let _entered = runtime.enter();
    let stalled = stall(&api.registry);
    for _ in 0..2 * most {
        assert!(api.get(&admin, "/control/v1/operations/x").now_or_never().is_none());
    }
    let (done, is_done) = std::sync::mpsc::channel();
    runtime.spawn_blocking(move || done.send(()));
    assert_eq!(is_done.recv_timeout(std::time::Duration::from_secs(60)), Ok(()));
    drop(stalled);
    assert_eq!(runtime.block_on(api.get(&admin, "/control/v1/operations/x")).status, 404);
}

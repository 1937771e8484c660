//! The embedding program's routes, path prefix and authorization.

use serde_json::Value;
use streamcast_uring::axum::Router;
use streamcast_uring::axum::http::Request;
use streamcast_uring::axum::routing::post;
use streamcast_uring::{AuthAction, Authorization, BrokerError, StreamConfig};
use tempfile::tempdir;

use super::support::{Row, builder, connect, connect_as, http, next_text, numbers};

fn routes() -> Router {
    Router::new().route("/echo", post(|body: String| async { body })).fallback(|| async { "host" })
}

/// The user is the `X-User` header. `admin` may do anything, others read their stream.
struct OwnStreamOnly;

impl Authorization for OwnStreamOnly {
    type Principal = String;

    async fn authenticate(&self, request: &Request<()>) -> Option<String> {
        Some(request.headers().get("x-user")?.to_str().ok()?.to_owned())
    }

    fn allows(&self, user: &String, action: AuthAction, stream: Option<&str>) -> bool {
        user == "admin" || (action == AuthAction::DataRead && stream == Some(user))
    }
}

#[tokio::test]
async fn routes_share_the_port() {
    let root = tempdir().unwrap();
    let broker = builder(&root).stream(numbers()).routes(routes()).start().await.unwrap();
    assert_eq!(http(&broker, "POST /echo", "", "hello").await, (200, "hello".to_owned()));
    assert_eq!(http(&broker, "GET /", "", "").await.1, "host");
    assert!(http(&broker, "GET /stats", "", "").await.1.contains("numbers"));
    connect(&broker, "/numbers").await.unwrap();
}

#[tokio::test]
async fn broker_is_served_only_below_its_prefix() {
    let root = tempdir().unwrap();
    for invalid in ["", "/", "a", "/a/", "/a//b", "/a b", "/.."] {
        assert!(matches!(builder(&root).path_prefix(invalid).start().await, Err(BrokerError::InvalidOption(_))));
    }
    let broker = builder(&root).stream(numbers()).routes(routes()).path_prefix("/a/b").start().await.unwrap();
    broker.stream("numbers").await.unwrap().send(&Row { n: 5 }).await.unwrap();
    assert!(next_text(&mut connect(&broker, "/a/b/numbers?offset=1").await.unwrap()).await.contains(r#""n":5"#));
    assert!(http(&broker, "GET /a/b/v1/streams/numbers", "", "").await.1.contains("endOffset"));
    let client = streamcast_client::Client::new(&format!("ws://{}/a/b/", broker.address())).unwrap();
    assert_eq!(client.publisher("numbers").connect().await.unwrap().send(&Row { n: 6 }).await.unwrap(), Some(2));
    assert_eq!(client.describe_stream("numbers").await.unwrap().end_offset, 3);
    assert_eq!(connect(&broker, "/numbers").await.err(), Some(200));
    for path in ["/stats", "/a/bstats", "/v1/streams"] {
        assert_eq!(http(&broker, &format!("GET {path}"), "", "").await.1, "host");
    }
}

#[tokio::test]
async fn authorization_guards_every_remote_interface() {
    let root = tempdir().unwrap();
    let rules = || builder(&root).authorization(OwnStreamOnly);
    let with_policy = rules().configure(|config| config.auth.policy = Some("policy.toml".into()));
    assert!(matches!(with_policy.start().await, Err(BrokerError::InvalidOption(_))));
    let streams = rules().stream(numbers()).stream(StreamConfig::durable("secret"));
    let broker = streams.routes(routes()).start().await.unwrap();
    for (target, user, status) in [
        ("/numbers", None, Some(401)),
        ("/numbers?ticket=x", None, Some(401)),
        ("/numbers", Some("numbers"), None),
        ("/secret", Some("numbers"), Some(403)),
        ("/numbers?publish", Some("numbers"), Some(403)),
        ("/numbers?publish", Some("admin"), None),
    ] {
        assert_eq!(connect_as(&broker, target, user).await.err(), status, "{target}");
    }
    for (request, headers, status) in [
        ("GET /healthz", "", 200),
        ("POST /echo", "", 200),
        ("GET /v1/streams/numbers", "", 401),
        ("GET /v1/streams/numbers/entries", "X-User: numbers\r\n", 200),
        ("GET /v1/streams/numbers/entries", "X-User: numbers\r\nOrigin: http://other\r\n", 403),
        ("GET /v1/streams/secret/entries", "X-User: numbers\r\n", 403),
        ("DELETE /v1/streams/secret", "X-User: public\r\n", 403),
        ("POST /v1/admin/status", "X-User: admin\r\n", 200),
        ("GET /metrics", "X-User: numbers\r\n", 403),
        ("GET /metrics", "X-User: admin\r\n", 200),
    ] {
        assert_eq!(http(&broker, request, headers, "").await.0, status, "{request} {headers}");
    }
    let user = "X-User: numbers\r\n";
    assert_eq!(http(&broker, "POST /v1/admin/backup", user, r#"{"directory":"/none"}"#).await.0, 403);
    for (table, status) in [("numbers", 200), ("secret", 403)].into_iter().filter(|_| cfg!(feature = "sql")) {
        let query = format!(r#"{{"sql":"SELECT * FROM {table}"}}"#);
        assert_eq!(http(&broker, "POST /v1/query", user, &query).await.0, status);
    }
    let issued: Value =
        streamcast_proto::json::deserialize(&http(&broker, "POST /v1/tickets", user, "").await.1).unwrap();
    let target = format!("/numbers?ticket={}", issued["ticket"].as_str().unwrap());
    assert_eq!((connect(&broker, &target).await.err(), connect(&broker, &target).await.err()), (None, Some(401)));
}

/// Allows everything on every stream but `secret`. Only `admin` has access to the broker as a whole.
struct DenyList;

impl Authorization for DenyList {
    type Principal = String;

    async fn authenticate(&self, request: &Request<()>) -> Option<String> {
        OwnStreamOnly.authenticate(request).await
    }

    fn allows(&self, user: &String, _: AuthAction, stream: Option<&str>) -> bool {
        stream.map_or(user == "admin", |stream| stream != "secret")
    }
}

#[tokio::test]
async fn deny_list_covers_every_path_to_a_stream() {
    let root = tempdir().unwrap();
    let streams = builder(&root).stream(numbers()).stream(StreamConfig::durable("secret"));
    let broker = streams.authorization(DenyList).start().await.unwrap();
    for target in ["/secret", "//secret", "/%2Fsecret", "///secret?publish", "/%73ecret", "/_console", "//_console"] {
        assert_eq!(connect_as(&broker, target, Some("user")).await.err(), Some(403), "{target}");
    }
    connect_as(&broker, "//numbers", Some("user")).await.unwrap();
    connect_as(&broker, "/_console", Some("admin")).await.unwrap();
}

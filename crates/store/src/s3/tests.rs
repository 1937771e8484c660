//! Tests of S3 configuration resolution, request limits and bulk deletes.

use std::collections::HashSet;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::connector::bucket_endpoint;
use super::limits::{MAX_CONCURRENT_REQUESTS, UPLOAD_BUDGET_MIB};
use super::resolve::{ResolvedS3Config, check_endpoint};
use super::*;
use crate::S3Secret;

fn resolve_with(config: &S3Config, variables: &[(&str, &str)]) -> Result<ResolvedS3Config, StoreError> {
    let files = [(
        "/aws",
        "[default]\naws_access_key_id=FILE\naws_secret_access_key=F\nregion=eu-north-1\n[p]\naws_access_key_id=P\naws_secret_access_key=S\n",
    )];
    let mut all = vec![("AWS_SHARED_CREDENTIALS_FILE", "/aws"), ("HOME", "/nowhere")];
    all.extend_from_slice(variables);
    resolve_config(config, &AwsEnv::fake(&all, &files))
}

fn key_id(resolved: &ResolvedS3Config) -> Option<&str> {
    resolved.credentials.as_ref().map(|keys| keys.0.expose())
}

#[test]
fn env_suffix_selects_its_own_variables_without_a_fallback() {
    let config = S3Config { env_suffix: Some("COLD".to_owned()), ..S3Config::default() };
    let mut variables = vec![("AWS_ACCESS_KEY_ID", "ENV"), ("AWS_SECRET_ACCESS_KEY", "E"), ("AWS_SESSION_TOKEN", "T")];
    variables.push(("AWS_ACCESS_KEY_ID_COLD", "OWN"));
    assert!(matches!(resolve_with(&config, &variables), Err(StoreError::InvalidConfig { .. })));
    variables.push(("AWS_SECRET_ACCESS_KEY_COLD", "O"));
    let credentials = resolve_with(&config, &variables).expect("resolved").credentials;
    assert_eq!(credentials, Some((S3Secret::new("OWN"), S3Secret::new("O"), None)));
}

#[test]
fn config_overrides_environment_overrides_profile() {
    let environment = [("AWS_ACCESS_KEY_ID", "ENV"), ("AWS_SECRET_ACCESS_KEY", "E"), ("AWS_REGION", "us-west-2")];
    let plain = S3Config::default();
    let given = S3Config {
        access_key_id: Some(S3Secret::new("OWN")),
        secret_access_key: Some(S3Secret::new("O")),
        region: Some("ap-east-1".to_owned()),
        ..S3Config::default()
    };
    let chosen = S3Config { profile: Some("p".to_owned()), ..S3Config::default() };
    for (config, variables, id, region) in [
        (&plain, &environment[..], Some("ENV"), "us-west-2"),
        (&plain, &[][..], Some("FILE"), "eu-north-1"),
        (&plain, &[("AWS_PROFILE", "p")][..], Some("P"), "none"),
        (&plain, &[("AWS_PROFILE", "none"), ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "/k")][..], None, "none"),
        (&given, &environment[..], Some("OWN"), "ap-east-1"),
        (&chosen, &environment[..], Some("P"), "us-west-2"),
    ] {
        let resolved = resolve_with(config, variables).expect("resolved");
        assert_eq!(
            (key_id(&resolved), resolved.region.as_deref().unwrap_or("none")),
            (id, region),
            "{config:?} {variables:?}"
        );
    }
}

#[test]
fn partial_credentials_and_empty_profile_are_rejected() {
    let half = S3Config { access_key_id: Some(S3Secret::new("OWN")), ..S3Config::default() };
    assert!(matches!(resolve_with(&half, &[]), Err(StoreError::InvalidConfig { .. })));
    let empty = S3Config { profile: Some("none".to_owned()), ..S3Config::default() };
    let error = resolve_with(&empty, &[]).expect_err("rejected").to_string();
    assert!(error.contains("none"), "{error}");
    assert!(matches!(
        resolve_with(&S3Config::default(), &[("AWS_PROFILE", "none")]),
        Err(StoreError::ProfileNotFound { .. })
    ));
}

#[test]
fn malformed_region_or_credential_is_rejected() {
    for (variables, named) in [
        (&[("AWS_REGION", "eu west")][..], "region"),
        (&[("AWS_ACCESS_KEY_ID", "ID"), ("AWS_SECRET_ACCESS_KEY", "hidden\r")], "line break"),
    ] {
        let error = resolve_with(&S3Config::default(), variables).expect_err("rejected").to_string();
        assert!(error.contains(named) && !error.contains("hidden"), "{error}");
    }
}

#[test]
fn remote_endpoints_require_https_by_default() {
    for (endpoint, allow_http, unencrypted) in [
        ("https://s3.example", false, Some(false)),
        ("http://127.0.0.1:8333", false, Some(true)),
        ("http://localhost:9000/", false, Some(true)),
        ("http://[::1]:9000", false, Some(true)),
        ("http://[::1]", false, Some(true)),
        ("http://127.0.0.1.example.net", false, None),
        ("http://127.s3.example:9000", false, None),
        ("http://localhost:80.example.net", false, None),
        ("http://s3.example", false, None),
        ("http://s3.example", true, Some(true)),
        ("https://key:secret@s3.example", true, None),
        ("s3.example", true, None),
        ("ftp://s3.example", true, None),
        ("https://s3.example:9000/below", false, Some(false)),
        ("https://s3 .example", false, None),
        ("https://s3.example:99999", false, None),
        ("https://s3.example:port", false, None),
        ("https://:9000", false, None),
        ("https://s3.example/ ", false, None),
        ("https://[::1", false, None),
        ("https://s3.example:9000:9000", false, None),
        ("https://s3.example?region=x", false, None),
    ] {
        let checked = check_endpoint(endpoint, allow_http);
        assert_eq!(checked.as_ref().ok().copied(), unencrypted, "{endpoint}");
        assert!(checked.err().is_none_or(|error| !error.to_string().contains("secret")), "{endpoint}");
    }
}

#[test]
fn endpoint_supports_path_and_virtual_hosted_style() {
    assert_eq!(bucket_endpoint("https://s3.x/", "b", true), "https://s3.x");
    assert_eq!(bucket_endpoint("https://s3.x/", "b", false), "https://b.s3.x");
    assert_eq!(bucket_endpoint("https://b.s3.x", "b", false), "https://b.s3.x");
}

#[test]
fn rotated_credentials_are_loaded_after_a_denial() {
    let env_with_key = |key: &str| {
        let profile = format!("[default]\naws_access_key_id=ID\naws_secret_access_key={key}\n");
        AwsEnv::fake(&[("AWS_SHARED_CREDENTIALS_FILE", "/aws"), ("HOME", "/nowhere")], &[("/aws", &profile)])
    };
    let (config, old, new) = (S3Config::default(), env_with_key("old"), env_with_key("new"));
    let bucket = connect("b", &config, &old).expect("connected");
    assert!(!bucket.is_outdated(&config, &new), "a working client is kept");
    let deny = || {
        let source = "403: <Error><Code>SignatureDoesNotMatch</Code></Error>".into();
        bucket.map_error(S3RequestKind::Read, "k")(object_store::Error::PermissionDenied {
            path: "k".to_owned(),
            source,
        })
    };
    deny();
    assert!(!bucket.is_outdated(&config, &old), "the credentials are unchanged");
    deny();
    assert!(bucket.is_outdated(&config, &new));

    let keyless = connect("b", &config, &AwsEnv::fake(&[("HOME", "/nowhere")], &[])).expect("connected");
    let source = "Error performing PUT http://169.254.169.254/latest/api/token".into();
    keyless.map_error(S3RequestKind::Read, "k")(object_store::Error::Generic { store: "S3", source });
    assert!(keyless.is_outdated(&config, &new), "credentials were added");
}

/// Starts a fake S3 server that only answers multipart initiation. Returns its client and a channel of the pending
/// requests, without their repetitions.
async fn unresponsive_bucket() -> (S3Bucket, mpsc::UnboundedReceiver<(String, TcpStream)>) {
    const BEGUN: &str = "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>";
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let endpoint = Some(format!("http://{}", listener.local_addr().expect("an address")));
    let (waits, waiting) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        let mut signatures = HashSet::new();
        let mut repetitions = Vec::new();
        while let Ok((mut socket, _)) = listener.accept().await {
            let mut head = vec![0; 4_096];
            let read = socket.read(&mut head).await.expect("read");
            let head = String::from_utf8_lossy(&head[..read]);
            let signature = head.lines().find(|line| line.starts_with("authorization")).map(str::to_owned);
            let line = head.lines().next().unwrap_or_default().to_owned();
            if line.contains("?uploads") {
                let response =
                    format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{BEGUN}", BEGUN.len());
                socket.write_all(response.as_bytes()).await.expect("written");
            } else if signatures.insert(signature) {
                waits.send((line, socket)).expect("receiver alive");
            } else {
                repetitions.push(socket);
            }
        }
    });
    let keys = [("AWS_ACCESS_KEY_ID", "ID"), ("AWS_SECRET_ACCESS_KEY", "S"), ("HOME", "/nowhere")];
    let bucket = connect("b", &S3Config { endpoint, ..S3Config::default() }, &AwsEnv::fake(&keys, &[]));
    (bucket.expect("connected"), waiting)
}

/// Receives exactly `count` requests and asserts that no more arrive within 300 ms.
async fn expect_requests<T>(count: usize, waiting: &mut mpsc::UnboundedReceiver<T>) -> Vec<T> {
    let mut requests = Vec::new();
    for _ in 0..count {
        requests.extend(timeout(Duration::from_secs(30), waiting.recv()).await.expect("too few requests"));
    }
    assert!(timeout(Duration::from_millis(300), waiting.recv()).await.is_err(), "too many requests");
    requests
}

#[tokio::test]
async fn concurrent_requests_are_limited() {
    let (bucket, mut waiting) = unresponsive_bucket().await;
    for number in 0..2 * MAX_CONCURRENT_REQUESTS {
        let bucket = bucket.clone();
        tokio::spawn(async move { bucket.get(&number.to_string()).await });
    }
    let mut first = expect_requests(MAX_CONCURRENT_REQUESTS, &mut waiting).await;
    first.pop();
    expect_requests(1, &mut waiting).await;
}

#[tokio::test]
async fn upload_budget_limits_parts_but_not_small_or_urgent_files() {
    let (bucket, mut waiting) = unresponsive_bucket().await;
    let directory = tempfile::tempdir().expect("a directory");
    let upload = |name: &'static str, bytes| {
        let (bucket, path) = (bucket.clone(), directory.path().join(name));
        std::fs::File::create(&path).and_then(|file| file.set_len(bytes)).expect("created");
        tokio::spawn(async move { bucket.upload(&path, name, name == "awaited").await })
    };
    let large = ["a", "b", "c"].map(|name| upload(name, 100 << 20));
    let _parts = expect_requests(UPLOAD_BUDGET_MIB / 8, &mut waiting).await;
    upload("middle", 1 << 20);
    upload("small", (1 << 20) - 1);
    let small = expect_requests(1, &mut waiting).await;
    assert!(small[0].0.starts_with("PUT /b/small "), "{}", small[0].0);
    upload("awaited", 2 << 20);
    let _awaited = expect_requests(1, &mut waiting).await;
    for upload in large {
        upload.abort();
    }
    assert!(expect_requests(1, &mut waiting).await[0].0.starts_with("PUT /b/middle "));
}

#[tokio::test]
async fn bulk_delete_reports_the_failed_key_and_continues() {
    let (bucket, mut waiting) = unresponsive_bucket().await;
    // More keys than the client deletes concurrently.
    let keys = Vec::from_iter((0..25_000).map(|number| number.to_string()));
    let deleted = tokio::spawn(async move { bucket.delete(keys).await });
    for _ in 0..25 {
        let (_, mut socket) =
            timeout(Duration::from_secs(30), waiting.recv()).await.expect("too few").expect("a request");
        let mut request = Vec::new();
        while !request.ends_with(b"</Delete>") {
            assert_ne!(socket.read_buf(&mut request).await.expect("read"), 0);
        }
        let entry = "<Error><Key>999</Key><Code>AccessDenied</Code><Message>held</Message></Error>";
        let entry = if String::from_utf8_lossy(&request).contains("<Key>999<") {
            entry
        } else {
            "<Deleted><Key>0</Key></Deleted>"
        };
        let response = format!("HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n<DeleteResult>{entry}</DeleteResult>");
        socket.write_all(response.as_bytes()).await.expect("written");
    }
    let error = deleted.await.expect("ended").expect_err("one key fails").to_string();
    assert!(error.contains("s3://b/999"), "{error}");
}

#[tokio::test]
async fn delete_error_for_an_unrequested_key_does_not_panic() {
    const BODY: &str = "<DeleteResult><Error><Key>other</Key><Code>AccessDenied</Code><Message>held</Message></Error>\
                        </DeleteResult>";
    let response = format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{BODY}", BODY.len());
    for count in [1, 2] {
        let (bucket, mut waiting) = unresponsive_bucket().await;
        let keys = Vec::from_iter((0..count).map(|number| format!("k{number}")));
        let deleted = tokio::spawn(async move { bucket.delete(keys).await });
        let (_, mut socket) = waiting.recv().await.expect("a request");
        socket.write_all(response.as_bytes()).await.expect("written");
        let error = deleted.await.expect("ended").expect_err("rejected");
        assert!(error.is_transient() && error.to_string().contains("s3://b/k0: the response names a key"), "{error}");
    }
}

#[tokio::test]
async fn large_range_is_split_into_requests() {
    let (bucket, mut waiting) = unresponsive_bucket().await;
    let end = MAX_RANGE_BYTES + 9;
    let fetched = tokio::spawn(async move { bucket.get_range("k", 7..end).await });
    // The client rejects a response whose range differs from the request's.
    for (first, last, byte) in [(7, MAX_RANGE_BYTES + 6, 1), (MAX_RANGE_BYTES + 7, end - 1, 2)] {
        let (_, mut socket) = waiting.recv().await.expect("a request");
        let length = last + 1 - first;
        let head = format!(
            "HTTP/1.1 206 Partial Content\r\nConnection: close\r\nContent-Length: {length}\r\n\
             Content-Range: bytes {first}-{last}/{end}\r\n\r\n"
        );
        socket.write_all(&[head.as_bytes(), &vec![byte; length as usize]].concat()).await.expect("written");
    }
    let bytes = fetched.await.expect("ended").expect("fetched");
    assert_eq!((bytes.len() as u64, &bytes[bytes.len() - 3..]), (end - 7, &[1, 2, 2][..]));
}

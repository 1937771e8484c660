//! Tests that start, stop and delete streams in a running broker, observed through clients.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use streamcast_client::{
    ClientError, ConnectionOptions, PublishReply, PublisherConnection, StreamAddress, SubscriberConnection,
};
use streamcast_config::{self, BrokerConfig, StreamConfig};
use streamcast_faults::FaultyCall;
use streamcast_journal::{AdminJob, Command, DeletedStream, JournalAccess as _, JournalError, WriterJob};
use streamcast_lake::MetadataError;
use streamcast_session::ServedStream;
use streamcast_streams::{
    AdminError, AdminErrorKind, CreateStreamArgs, DeleteMode, IfExists, ServiceError, StreamManager, StreamRef,
    StreamService,
};

use crate::broker::error::BrokerError;
use crate::broker::server::RunningBroker;

const TIMEOUT: Duration = Duration::from_secs(60);

fn start(streams: &StreamManager, declared: &StreamConfig) -> Result<Arc<ServedStream>, ServiceError> {
    let _name_lock = streams.lock_name(&declared.name);
    streams.start_locked(declared, None)
}

fn declared(name: &str) -> StreamConfig {
    let schema = json!({"type": "object", "properties": {"id": {"type": "integer"}}, "required": ["id"]});
    StreamConfig::new(name, Some(schema))
}

struct TestBroker {
    broker: Option<RunningBroker>,
    clients: tokio::runtime::Runtime,
    root: tempfile::TempDir,
}

impl TestBroker {
    fn start() -> Self {
        let root = tempfile::tempdir().expect("a directory");
        let clients = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let mut running = Self { broker: None, clients, root };
        running.restart(Vec::new()).expect("a broker");
        running
    }

    /// Restarts the broker on the same data root with these streams.
    fn restart(&mut self, streams: Vec<StreamConfig>) -> Result<(), BrokerError> {
        if let Some(broker) = self.broker.take() {
            broker.stop()?;
        }
        let listen = "127.0.0.1:0".parse().expect("an address");
        let config = BrokerConfig { root: self.root.path().to_owned(), listen, streams, ..BrokerConfig::default() };
        self.broker = Some(RunningBroker::start_for_test(&config)?);
        Ok(())
    }

    fn streams(&self) -> &StreamManager {
        self.broker.as_ref().expect("broker is running").streams()
    }

    /// Runs an operation as a request would, with the HTTP runtime as its context.
    fn run<T>(&self, operation: impl FnOnce(&Arc<StreamService>) -> T) -> T {
        let broker = self.broker.as_ref().expect("broker is running");
        let _runtime = broker.http.runtime().enter();
        operation(&broker.services.streams)
    }

    fn create(&self, name: &str, schema: Option<&serde_json::Value>) -> Result<(), ServiceError> {
        let args = CreateStreamArgs { stream: name.to_owned(), schema: schema.cloned(), ..CreateStreamArgs::default() };
        self.run(|service| service.create(&args, IfExists::Refuse)).map(drop)
    }

    fn delete(&self, served: &ServedStream) -> Result<(), ServiceError> {
        let stream = StreamRef { name: &served.name, stream_id: served.stream_id.as_deref() };
        self.run(|service| service.delete(stream, DeleteMode::Strict, || {})).map(drop)
    }

    /// Commits the deletion of a stream, and leaves its storage in the trash.
    fn delete_without_purge(&self, served: &ServedStream) -> DeletedStream {
        let deleted = DeletedStream {
            stream_id: served.stream_id.clone().expect("it is durable"),
            stream: served.journal_id.expect("it is durable"),
            name: served.name.clone(),
            deleted_us: 1,
            purged_us: None,
        };
        let _name_lock = self.streams().lock_name(&served.name);
        self.streams().delete_locked(&deleted, || {}).expect("deleted");
        deleted
    }

    fn address(&self, name: &str) -> StreamAddress {
        let address = self.broker.as_ref().expect("broker is running").address();
        StreamAddress::parse(&format!("ws://{address}/{name}")).expect("an address")
    }

    fn publish(&self, name: &str, id: i64) -> i64 {
        let address = self.address(name);
        self.clients.block_on(async {
            let mut publisher =
                PublisherConnection::open(&address, &ConnectionOptions::default(), None).await.expect("a publisher");
            publisher.send(json!({ "id": id }).to_string());
            let reply = publisher.reply().await.expect("a reply");
            publisher.close().await;
            match reply {
                PublishReply::Ok { offsets, .. } => offsets[0].expect("an offset") as i64,
                other => panic!("{other:?}"),
            }
        })
    }

    fn close_code(&self, name: &str) -> u16 {
        let address = self.address(name);
        let opened =
            self.clients.block_on(SubscriberConnection::open(&address, &ConnectionOptions::default(), None, None));
        match opened.err().expect("it is refused") {
            ClientError::Closed(closed) => closed.code,
            other => panic!("{other}"),
        }
    }
}

impl Drop for TestBroker {
    fn drop(&mut self) {
        if let Some(broker) = self.broker.take() {
            broker.stop().expect("graceful stop");
        }
    }
}

#[test]
fn bind_failure_leaves_the_data_root_untouched() {
    let other = TcpListener::bind("127.0.0.1:0").expect("bound");
    let taken = other.local_addr().expect("an address");
    let free = SocketAddr::from(([127, 0, 0, 1], 0));
    // The last case uses one address for both listeners.
    let own = TcpListener::bind(free).and_then(|listener| listener.local_addr()).expect("an address");
    for (listen, control_listen) in [(taken, None), (free, Some(taken)), (own, Some(own))] {
        let directory = tempfile::tempdir().expect("a directory");
        let root = directory.path().join("data");
        let refused = RunningBroker::start_for_test(&BrokerConfig {
            root: root.clone(),
            listen,
            control_listen,
            ..BrokerConfig::default()
        });
        let error = refused.err().expect("the address is taken");
        let expected = [taken, own].iter().any(|address| error.to_string().contains(&address.to_string()));
        assert!(expected, "{error}");
        assert!(!root.exists(), "{error}");
    }
}

#[test]
fn writer_panic_is_detected_and_fails_the_stop() {
    let mut running = TestBroker::start();
    let broker = running.broker.take().expect("broker is running");
    assert_eq!(broker.failed_component(), None);
    assert!(matches!(broker.streams().on_writer::<()>(|_| panic!("injected panic")), Err(ServiceError::WriterStopped)));
    while broker.failed_component().is_none() {
        std::thread::yield_now();
    }
    assert_eq!(broker.failed_component(), Some("the writer"));
    assert!(matches!(broker.stop(), Err(BrokerError::Streams(ServiceError::Journal(JournalError::WriterPanicked)))));
}

#[test]
fn deletion_waits_for_a_stalled_writer() {
    let running = TestBroker::start();
    let streams = running.streams();
    running.create("h", None).expect("created");
    let served = streams.find("h").expect("served");
    let stall = AdminJob::task(|_| std::thread::sleep(Duration::from_secs(31)));
    assert!(streams.jobs().send(WriterJob::Admin(stall)).is_ok());
    running.delete(&served).expect("the deletion runs, so it must not time out");
}

#[test]
fn config_without_schema_keeps_the_existing_log() {
    let mut running = TestBroker::start();
    let objects = StreamConfig { durable: true, ..StreamConfig::new("notes", None) };
    for declared in [declared("r"), objects.clone()] {
        start(running.streams(), &declared).expect("started");
        assert_eq!(running.publish(&declared.name, 1), 1);
    }
    let with_limits = |name: &str| {
        let mut declared = StreamConfig::new(name, None);
        declared.limits.max_in_flight_frames = 3;
        declared
    };
    running.restart(vec![with_limits("r"), with_limits("notes"), with_limits("live")]).expect("started again");
    for (name, logged, has_columns) in [("r", true, true), ("notes", true, false), ("live", false, false)] {
        let served = running.streams().find(name).expect("served");
        assert_eq!((served.journal_id.is_some(), served.schema.is_some()), (logged, has_columns), "{name}");
        assert_eq!(served.settings.max_in_flight_frames, 3, "{name}");
    }
    assert_eq!((running.publish("r", 2), running.publish("notes", 2)), (2, 2));
    for refused in [
        StreamConfig { durable_unspecified: false, ..with_limits("r") },
        StreamConfig { durable: false, ..declared("r") },
    ] {
        assert!(
            matches!(running.restart(vec![refused]), Err(BrokerError::Streams(ServiceError::HasLog { name })) if name == "r")
        );
    }
    let migrating = StreamConfig { durable: true, migrate: true, ..with_limits("r") };
    running.restart(vec![objects, migrating]).expect("started again");
    assert!(running.streams().find("r").is_some_and(|served| served.schema.is_some()), "the schema is kept");
    assert_eq!(running.publish("r", 3), 3);
}

#[test]
fn restarted_stream_continues_at_its_end_offset() {
    let running = TestBroker::start();
    assert_eq!(running.close_code("late"), 4404);
    let first = start(running.streams(), &declared("late")).expect("started");
    assert_eq!(running.publish("late", 1), 1);
    assert!(matches!(start(running.streams(), &declared("late")), Err(ServiceError::AlreadyServed { .. })));

    let address = running.address("late");
    let ended = running.clients.block_on(async {
        let options = ConnectionOptions::default();
        let mut subscription =
            SubscriberConnection::open(&address, &options, Some(1), None).await.expect("a subscription");
        assert_eq!(subscription.next().await.expect("the row").json(), r#"{"id":1}"#);
        let streams = Arc::clone(running.broker.as_ref().expect("broker is running").streams());
        let stop = tokio::task::spawn_blocking(move || streams.stop_locked("late", TIMEOUT));
        let ended = subscription.next().await.expect_err("the end");
        stop.await.expect("no panic").expect("stopped");
        ended
    });
    assert!(matches!(ended, ClientError::Closed(closed) if closed.code == 1001));
    assert_eq!(running.close_code("late"), 4404);
    assert!(matches!(running.streams().stop_locked("late", TIMEOUT), Err(ServiceError::NotServed { .. })));

    let again = start(running.streams(), &declared("late")).expect("started again");
    assert_eq!(first.stream_id, again.stream_id);
    assert_eq!(running.publish("late", 2), 2);
    start(running.streams(), &declared("other")).expect("another");
    assert_eq!(running.publish("other", 1), 1);
    assert_eq!(running.publish("late", 3), 3);
}

#[test]
fn mismatched_schema_is_rejected_without_side_effects() {
    let running = TestBroker::start();
    start(running.streams(), &declared("one")).expect("started");
    running.streams().stop_locked("one", TIMEOUT).expect("stopped");
    let other = StreamConfig {
        schema: Some(json!({"type": "object", "properties": {"x": {"type": "string"}}, "required": ["x"]})),
        ..declared("one")
    };
    assert!(matches!(start(running.streams(), &other), Err(ServiceError::Journal(_))));
    assert_eq!(running.close_code("one"), 4404);
    start(running.streams(), &declared("one")).expect("original schema is accepted");
    assert_eq!(running.publish("one", 1), 1);
}

#[test]
fn failed_creation_leaves_the_name_free() {
    let running = TestBroker::start();
    let refused = start(running.streams(), &declared("lake.db"));
    assert!(matches!(refused, Err(ServiceError::Journal(JournalError::InvalidName(_)))));
    // A regular file occupies the path of the stream's directory.
    let file = running.streams().root().join("copy.db");
    std::fs::write(&file, "mine").expect("written");
    for _ in 0..2 {
        assert!(matches!(start(running.streams(), &declared("copy.db")), Err(ServiceError::Lake(_))));
        assert_eq!(running.streams().record("copy.db").expect("writer responds"), None);
    }
    std::fs::remove_file(&file).expect("still there");
    start(running.streams(), &declared("copy.db")).expect("started");
    assert_eq!(running.publish("copy.db", 1), 1);
}

#[test]
fn retry_completes_an_interrupted_creation() {
    let running = TestBroker::start();
    let schema = declared("a").schema;
    let create = |name, schema| running.create(name, schema).map_err(|error| AdminError::from(error).kind);
    for (name, asked_again, answer) in [("a", schema.as_ref(), Ok(())), ("b", None, Err(AdminErrorKind::Invalid))] {
        let fault = streamcast_faults::inject_fault(
            FaultyCall::Sync,
            &running.root.path().join("lake.db-wal"),
            libc::EIO,
            usize::MAX,
        );
        assert_eq!([create(name, schema.as_ref()), create(name, schema.as_ref())], [Err(AdminErrorKind::Storage); 2]);
        drop(fault);
        assert_eq!(create(name, asked_again), answer);
        assert_eq!((running.publish(name, 7), create(name, schema.as_ref())), (1, Err(AdminErrorKind::Invalid)));
    }
}

#[test]
fn deletion_removes_only_the_streams_own_table() {
    let running = TestBroker::start();
    let elsewhere = tempfile::tempdir().expect("a directory");
    let prefix = format!("file://{}", elsewhere.path().display());
    let declared = |name: &str| StreamConfig { published: Some(prefix.clone()), ..declared(name) };
    let table_exists = |name: &str| elsewhere.path().join(name).join(name).join("metadata/version-hint.text").exists();
    for name in ["x", "x-v2", "x2"] {
        start(running.streams(), &declared(name)).expect("started");
        running.publish(name, 1);
        running.streams().lake().flush(name).expect("published");
        assert!(table_exists(name), "{name}");
    }
    // An unrelated file next to the table must survive.
    let other = elsewhere.path().join("x/other.txt");
    std::fs::write(&other, "mine").expect("written");
    let served = running.streams().find("x").expect("served");
    let streams = running.streams();
    let deleted = running.delete_without_purge(&served);
    assert!(table_exists("x"), "the table is deleted asynchronously");
    let again = start(running.streams(), &declared("x"));
    assert!(matches!(again, Err(ServiceError::DeletionPending { .. })), "its table is still there");
    for _ in 0..2 {
        streams.remove_storage(&deleted).expect("cleared");
        assert!(!elsewhere.path().join("x/x").exists() && table_exists("x-v2") && table_exists("x2") && other.exists());
    }
    let stream_id = deleted.stream_id.clone();
    running.streams().journal().apply(Command::MarkDeletionPurged { stream_id, now_us: 1 }).expect("noted");
    start(running.streams(), &declared("x")).expect("location is free");
    assert_eq!(running.publish("x", 1), 1);
    // A late, repeated purge must not touch the new stream.
    streams.remove_storage(&deleted).expect("cleared");
    running.streams().lake().flush("x").expect("published");
    assert!(table_exists("x"));
}

#[test]
fn stream_is_served_again_after_failed_deletion() {
    let running = TestBroker::start();
    start(running.streams(), &declared("x")).expect("started");
    running.publish("x", 1);
    let served = running.streams().find("x").expect("served");
    // Holding SQLite's write lock makes every commit fail.
    let other = rusqlite::Connection::open(running.streams().root().join("journal.db")).expect("opens");
    other.execute_batch("BEGIN IMMEDIATE").expect("locked");
    let refused = running.delete(&served).expect_err("the journal is locked");
    assert!(matches!(refused, ServiceError::Journal(_)), "{refused}");
    other.execute_batch("ROLLBACK").expect("unlocked");
    assert_eq!(running.publish("x", 1), 2);
}

#[test]
fn leftover_directory_does_not_block_name_reuse() {
    let mut running = TestBroker::start();
    let root = running.streams().root().to_owned();
    // Simulates a crash or a full disk: the deletion is committed, but the directory was not moved.
    let leave = |running: &TestBroker| {
        let deleted = running.delete_without_purge(&running.streams().find("x").expect("served"));
        std::fs::rename(root.join(".deleted").join(&deleted.stream_id).join("x"), root.join("x")).expect("moved back");
    };
    start(running.streams(), &declared("x")).expect("started");
    for _ in 0..2 {
        assert_eq!(running.publish("x", 1), 1);
        running.streams().lake().flush("x").expect("published");
        leave(&running);
        start(running.streams(), &declared("x")).expect("its name is free");
    }
    assert_eq!(running.publish("x", 1), 1);
    leave(&running);
    running.broker.take().expect("broker is running").stop().expect("graceful stop");
    let listen = "127.0.0.1:0".parse().expect("an address");
    let config = BrokerConfig { root: root.clone(), listen, streams: vec![declared("x")], ..BrokerConfig::default() };
    running.broker = Some(RunningBroker::start_for_test(&config).expect("it starts with another stream of the name"));
    assert_eq!(running.publish("x", 1), 1);
}

#[test]
fn foreign_stream_directory_is_rejected_without_a_record() {
    let (running, other) = (TestBroker::start(), TestBroker::start());
    start(other.streams(), &declared("x")).expect("started");
    std::fs::rename(other.streams().root().join("x"), running.streams().root().join("x")).expect("moved");
    for _ in 0..2 {
        assert!(matches!(
            start(running.streams(), &declared("x")),
            Err(ServiceError::Lake(MetadataError::StreamMismatch { .. }))
        ));
        assert_eq!(running.streams().record("x").expect("writer responds"), None);
    }
}

#[test]
fn hung_operation_does_not_block_other_streams() {
    let running = TestBroker::start();
    let streams = running.streams();
    start(streams, &declared("x")).expect("started");
    // Simulates an operation that is blocked on clients or an unreachable bucket.
    let (_name_lock, _permit) = (streams.lock_name("x"), streams.admin_permit());
    start(streams, &declared("y")).expect("started");
    assert_eq!(running.publish("y", 1), 1);
    let served = streams.find("y").expect("served");
    running.delete(&served).expect("deleted");
    start(streams, &declared("y")).expect("started");
    streams.stop_locked("y", TIMEOUT).expect("stopped");
}

#[test]
fn deletion_does_not_seal_rows() {
    let running = TestBroker::start();
    let streams = running.streams();
    for name in ["x", "y"] {
        // Disable time-based sealing.
        let lake = Some(streamcast_config::TableMaintenanceConfig {
            flush_every: None,
            ..streamcast_config::TableMaintenanceConfig::default()
        });
        start(streams, &StreamConfig { lake, ..declared(name) }).expect("started");
        running.publish(name, 1);
    }
    let sealed_end = |name: &str| streams.find(name).expect("served").shared.lake.sealed_end();
    assert_eq!((sealed_end("x"), sealed_end("y")), (Some(1), Some(1)));
    let (stopped, deleted) = (streams.find("x").expect("served"), streams.find("y").expect("served"));
    streams.stop_locked("x", TIMEOUT).expect("stopped");
    running.delete(&deleted).expect("deleted");
    assert_eq!(stopped.shared.lake.sealed_end(), Some(2), "stopping seals");
    assert_eq!(deleted.shared.lake.sealed_end(), Some(1));
}

#[test]
fn stale_handle_cannot_delete_a_recreated_stream() {
    let running = TestBroker::start();
    let streams = running.streams();
    start(streams, &declared("x")).expect("started");
    let first = streams.find("x").expect("served");
    running.delete(&first).expect("deleted");
    start(streams, &declared("x")).expect("the name is free");
    assert!(running.delete(&first).expect_err("it is gone").is_not_found());
    assert_eq!(running.publish("x", 1), 1);
}

#[test]
fn deleted_stream_is_deallocated() {
    let running = TestBroker::start();
    start(running.streams(), &declared("a")).expect("served");
    running.publish("a", 1);
    let served = running.streams().find("a").expect("found");
    let weak = Arc::downgrade(&served);
    running.delete(&served).expect("deleted");
    drop(served);
    // Shards and the writer refresh their stream table on their next message.
    start(running.streams(), &declared("b")).expect("served");
    let deadline = std::time::Instant::now() + TIMEOUT;
    while weak.strong_count() > 0 {
        assert!(std::time::Instant::now() < deadline, "the stream is still referenced");
        running.publish("b", 1);
    }
}

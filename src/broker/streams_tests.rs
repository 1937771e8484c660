//! Streams come and go in a broker that runs, seen by clients.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use streamcast_api::batches::{ApiError, Created, Directory};
use streamcast_client::{Address, ClientError, Options, Publisher, Reply, Subscription};
use streamcast_faults::Call;
use streamcast_journal::{Deleted, Errand, Job, JournalError};
use streamcast_lake::LakeError;
use streamcast_session::ServedStream;

use super::Broker;
use super::error::BrokerError;
use crate::config::{self, Config, StreamConfig};

const PATIENCE: Duration = Duration::from_secs(60);

fn delete(streams: &dyn Directory, served: &ServedStream) -> Result<Deleted, ApiError> {
    streams.delete(served, Box::new(|_| {}))
}

fn declared(name: &str) -> StreamConfig {
    let schema = json!({"type": "object", "properties": {"id": {"type": "integer"}}, "required": ["id"]});
    StreamConfig::new(name, Some(schema))
}

struct Running {
    broker: Option<Broker>,
    clients: tokio::runtime::Runtime,
    root: tempfile::TempDir,
}

impl Running {
    fn start() -> Self {
        let root = tempfile::tempdir().expect("a directory");
        let clients = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let mut running = Self { broker: None, clients, root };
        running.again(Vec::new()).expect("a broker");
        running
    }

    /// Stops the broker, and starts one with these streams on the same root.
    fn again(&mut self, streams: Vec<StreamConfig>) -> Result<(), BrokerError> {
        if let Some(broker) = self.broker.take() {
            broker.stop()?;
        }
        let listen = "127.0.0.1:0".parse().expect("an address");
        let config = Config { root: self.root.path().to_owned(), listen, streams, ..Config::default() };
        self.broker = Some(Broker::start(&config)?);
        Ok(())
    }

    fn streams(&self) -> &super::Streams {
        self.broker.as_ref().expect("it runs").streams()
    }

    fn address(&self, name: &str) -> Address {
        let address = self.broker.as_ref().expect("it runs").address();
        Address::parse(&format!("ws://{address}/{name}")).expect("an address")
    }

    fn publish(&self, name: &str, id: i64) -> i64 {
        let address = self.address(name);
        self.clients.block_on(async {
            let mut publisher = Publisher::open(&address, &Options::default(), None).await.expect("a publisher");
            publisher.send(json!({ "id": id }).to_string());
            let reply = publisher.reply().await.expect("a reply");
            publisher.close().await;
            match reply {
                Reply::Ok { offsets, .. } => offsets[0].expect("an offset") as i64,
                other => panic!("{other:?}"),
            }
        })
    }

    fn refused(&self, name: &str) -> u16 {
        let address = self.address(name);
        let opened = self.clients.block_on(Subscription::open(&address, &Options::default(), None, None));
        match opened.err().expect("it is refused") {
            ClientError::Closed(closed) => closed.code,
            other => panic!("{other}"),
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(broker) = self.broker.take() {
            broker.stop().expect("it stops in order");
        }
    }
}

#[test]
fn a_start_without_an_address_leaves_the_root_alone() {
    let other = TcpListener::bind("127.0.0.1:0").expect("bound");
    let taken = other.local_addr().expect("an address");
    let free = SocketAddr::from(([127, 0, 0, 1], 0));
    // Last, one address for both.
    let own = TcpListener::bind(free).and_then(|listener| listener.local_addr()).expect("an address");
    for (listen, control_listen) in [(taken, None), (free, Some(taken)), (own, Some(own))] {
        let directory = tempfile::tempdir().expect("a directory");
        let root = directory.path().join("data");
        let refused = Broker::start(&Config { root: root.clone(), listen, control_listen, ..Config::default() });
        let error = refused.err().expect("the address is taken");
        let expected = [taken, own].iter().any(|address| error.to_string().contains(&address.to_string()));
        assert!(expected, "{error}");
        assert!(!root.exists(), "{error}");
    }
}

#[test]
fn a_broker_whose_writer_has_died_is_noticed_and_ends_with_an_error() {
    let mut running = Running::start();
    let broker = running.broker.take().expect("it runs");
    assert_eq!(broker.dead_part(), None);
    assert!(matches!(broker.streams().errand::<()>(|_| panic!("for this test")), Err(BrokerError::WriterGone)));
    while broker.dead_part().is_none() {
        std::thread::yield_now();
    }
    assert_eq!(broker.dead_part(), Some("the writer"));
    assert!(matches!(broker.stop(), Err(BrokerError::Journal(JournalError::WriterPanicked))));
}

#[test]
fn a_deletion_waits_for_a_writer_that_stands_still_for_long() {
    let running = Running::start();
    let streams = running.streams();
    let Ok(Created::Served(served)) = Directory::create(streams, "h", None, None) else { panic!("not created") };
    let stall = Errand::new(|_| std::thread::sleep(Duration::from_secs(31)));
    assert!(streams.jobs().send(Job::Errand(stall)).is_ok());
    delete(streams, &served).expect("it is carried out, so its caller has to hear of it");
}

#[test]
fn a_declaration_without_columns_keeps_the_log_that_there_is() {
    let mut running = Running::start();
    let objects = StreamConfig { durable: true, ..StreamConfig::new("notes", None) };
    for declared in [declared("r"), objects.clone()] {
        running.streams().start(&declared).expect("started");
        assert_eq!(running.publish(&declared.name, 1), 1);
    }
    let with_limits = |name: &str| {
        let mut declared = StreamConfig::new(name, None);
        declared.limits.max_in_flight_frames = 3;
        declared
    };
    running.again(vec![with_limits("r"), with_limits("notes"), with_limits("live")]).expect("started again");
    for (name, logged, has_columns) in [("r", true, true), ("notes", true, false), ("live", false, false)] {
        let served = running.streams().find(name).expect("served");
        assert_eq!((served.journal_id.is_some(), served.schema.is_some()), (logged, has_columns), "{name}");
        assert_eq!(served.settings.max_in_flight_frames, 3, "{name}");
    }
    assert_eq!((running.publish("r", 2), running.publish("notes", 2)), (2, 2));
    for refused in [StreamConfig { open: false, ..with_limits("r") }, StreamConfig { durable: false, ..declared("r") }]
    {
        assert!(matches!(running.again(vec![refused]), Err(BrokerError::HasLog { name }) if name == "r"));
    }
    let migrating = StreamConfig { durable: true, migrate: true, ..with_limits("r") };
    running.again(vec![objects, migrating]).expect("started again");
    assert!(running.streams().find("r").is_some_and(|served| served.schema.is_some()), "it has its columns still");
    assert_eq!(running.publish("r", 3), 3);
}

#[test]
fn a_stream_starts_stops_and_goes_on_where_it_was() {
    let running = Running::start();
    assert_eq!(running.refused("late"), 4404);
    let first = running.streams().start(&declared("late")).expect("started");
    assert_eq!(running.publish("late", 1), 1);
    assert!(matches!(running.streams().start(&declared("late")), Err(BrokerError::Served { .. })));

    let address = running.address("late");
    let ended = running.clients.block_on(async {
        let options = Options::default();
        let mut subscription = Subscription::open(&address, &options, Some(1), None).await.expect("a subscription");
        assert_eq!(subscription.next().await.expect("the row").json(), r#"{"id":1}"#);
        let streams = Arc::clone(running.broker.as_ref().expect("it runs").streams());
        let stop = tokio::task::spawn_blocking(move || streams.stop("late", PATIENCE));
        let ended = subscription.next().await.expect_err("the end");
        stop.await.expect("no panic").expect("stopped");
        ended
    });
    assert!(matches!(ended, ClientError::Closed(closed) if closed.code == 1001));
    assert_eq!(running.refused("late"), 4404);
    assert!(matches!(running.streams().stop("late", PATIENCE), Err(BrokerError::NotServed { .. })));

    let again = running.streams().start(&declared("late")).expect("started again");
    assert_eq!(first.stream_id, again.stream_id);
    assert_eq!(running.publish("late", 2), 2);
    running.streams().start(&declared("other")).expect("another");
    assert_eq!(running.publish("other", 1), 1);
    assert_eq!(running.publish("late", 3), 3);
}

#[test]
fn a_declaration_that_differs_from_the_log_is_refused_and_changes_nothing() {
    let running = Running::start();
    running.streams().start(&declared("one")).expect("started");
    running.streams().stop("one", PATIENCE).expect("stopped");
    let other = StreamConfig {
        schema: Some(json!({"type": "object", "properties": {"x": {"type": "string"}}, "required": ["x"]})),
        ..declared("one")
    };
    assert!(matches!(running.streams().start(&other), Err(BrokerError::Journal(_))));
    assert_eq!(running.refused("one"), 4404);
    running.streams().start(&declared("one")).expect("as it was");
    assert_eq!(running.publish("one", 1), 1);
}

#[test]
fn a_new_stream_that_cannot_be_settled_leaves_its_name_free() {
    let running = Running::start();
    let refused = running.streams().start(&declared("lake.db"));
    assert!(matches!(refused, Err(BrokerError::Journal(JournalError::Name(_)))));
    // A backup, where the stream's directory would be.
    let file = running.streams().root().join("copy.db");
    std::fs::write(&file, "mine").expect("written");
    for _ in 0..2 {
        assert!(matches!(running.streams().start(&declared("copy.db")), Err(BrokerError::Lake(_))));
        assert_eq!(running.streams().record("copy.db").expect("asked"), None);
    }
    std::fs::remove_file(&file).expect("still there");
    running.streams().start(&declared("copy.db")).expect("started");
    assert_eq!(running.publish("copy.db", 1), 1);
}

#[test]
fn a_creation_that_failed_half_way_is_completed_by_the_next() {
    let running = Running::start();
    let schema = declared("a").schema;
    let create = |name, schema| match running.streams().create(name, schema, None) {
        Ok(Created::Served(_)) => Ok(()),
        Ok(Created::Half(error)) | Err(error) => Err(error.status),
    };
    for (name, asked_again, answer) in [("a", schema.as_ref(), Ok(())), ("b", None, Err(409))] {
        let fault = streamcast_faults::arm(Call::Sync, &running.root.path().join("lake.db-wal"), libc::EIO, usize::MAX);
        assert_eq!([create(name, schema.as_ref()), create(name, schema.as_ref())], [Err(503); 2]);
        drop(fault);
        assert_eq!(create(name, asked_again), answer);
        assert_eq!((running.publish(name, 7), create(name, schema.as_ref())), (1, Err(409)));
    }
}

#[test]
fn what_a_deleted_stream_has_published_elsewhere_goes_and_nothing_else() {
    let running = Running::start();
    let elsewhere = tempfile::tempdir().expect("a directory");
    let prefix = format!("file://{}", elsewhere.path().display());
    let declared = |name: &str| StreamConfig { published: Some(prefix.clone()), ..declared(name) };
    let there = |name: &str| elsewhere.path().join(name).join(name).join("metadata/version-hint.text").exists();
    for name in ["x", "x-v2", "x2"] {
        running.streams().start(&declared(name)).expect("started");
        running.publish(name, 1);
        running.streams().lake().flush(name).expect("published");
        assert!(there(name), "{name}");
    }
    // Somebody else's file, in the same directory.
    let other = elsewhere.path().join("x/other.txt");
    std::fs::write(&other, "mine").expect("written");
    let served = running.streams().find("x").expect("served");
    let streams: &dyn Directory = running.streams();
    let deleted = delete(streams, &served).expect("deleted");
    assert!(there("x"), "its table goes in the background");
    let again = running.streams().start(&declared("x"));
    assert!(matches!(again, Err(BrokerError::Deleting { .. })), "its table is still there");
    for _ in 0..2 {
        streams.clear(&deleted).expect("cleared");
        assert!(!elsewhere.path().join("x/x").exists() && there("x-v2") && there("x2") && other.exists());
    }
    let stream_id = deleted.stream_id.clone();
    running.streams().errand(move |office| office.note_deleted(&stream_id, 1)).expect("asked").expect("noted");
    running.streams().start(&declared("x")).expect("the place is free");
    assert_eq!(running.publish("x", 1), 1);
    // Whoever clears it again, late, leaves the new one alone.
    streams.clear(&deleted).expect("cleared");
    running.streams().lake().flush("x").expect("published");
    assert!(there("x"));
}

#[test]
fn a_stream_that_could_not_be_deleted_is_served_again() {
    let running = Running::start();
    running.streams().start(&declared("x")).expect("started");
    running.publish("x", 1);
    let served = running.streams().find("x").expect("served");
    let streams: &dyn Directory = running.streams();
    // Nothing can be committed while somebody else writes.
    let other = rusqlite::Connection::open(running.streams().root().join("journal.db")).expect("opens");
    other.execute_batch("BEGIN IMMEDIATE").expect("locked");
    let refused = delete(streams, &served).expect_err("the journal is locked");
    assert_eq!(refused.status, 503);
    assert!(running.streams().find("x").is_none());
    other.execute_batch("ROLLBACK").expect("unlocked");
    for offset in [2, 3] {
        streams.serve_again("x").expect("the disk is well");
        assert_eq!(running.publish("x", 1), offset);
    }
}

#[test]
fn what_a_deletion_left_in_its_place_is_in_nobodys_way() {
    let mut running = Running::start();
    let root = running.streams().root().to_owned();
    // As after a crash, or on a full disk: it is recorded that the stream is deleted, and nothing has been done for it.
    let leave = |running: &Running| {
        let (streams, served): (&dyn Directory, _) = (running.streams(), running.streams().find("x").expect("served"));
        let deleted = delete(streams, &served).expect("deleted");
        std::fs::rename(root.join(".deleted").join(&deleted.stream_id).join("x"), root.join("x")).expect("moved back");
    };
    running.streams().start(&declared("x")).expect("started");
    for _ in 0..2 {
        assert_eq!(running.publish("x", 1), 1);
        running.streams().lake().flush("x").expect("published");
        leave(&running);
        running.streams().start(&declared("x")).expect("its name is free");
    }
    assert_eq!(running.publish("x", 1), 1);
    leave(&running);
    running.broker.take().expect("it runs").stop().expect("it stops in order");
    let listen = "127.0.0.1:0".parse().expect("an address");
    let config = Config { root: root.clone(), listen, streams: vec![declared("x")], ..Config::default() };
    running.broker = Some(Broker::start(&config).expect("it starts with another stream of the name"));
    assert_eq!(running.publish("x", 1), 1);
}

#[test]
fn the_directory_of_another_data_root_keeps_no_broker_from_starting() {
    let (running, other) = (Running::start(), Running::start());
    other.streams().start(&declared("x")).expect("started");
    std::fs::rename(other.streams().root().join("x"), running.streams().root().join("x")).expect("moved");
    for _ in 0..2 {
        assert!(matches!(running.streams().start(&declared("x")), Err(BrokerError::Lake(LakeError::Foreign { .. }))));
        assert_eq!(running.streams().record("x").expect("asked"), None);
    }
}

#[test]
fn a_change_that_hangs_keeps_no_other_stream() {
    let running = Running::start();
    let streams = running.streams();
    streams.start(&declared("x")).expect("started");
    // As one does that waits for peers, or for a bucket that nobody can reach.
    let (_claim, _change) = (streams.claim("x"), streams.begin_change());
    streams.start(&declared("y")).expect("started");
    assert_eq!(running.publish("y", 1), 1);
    let served = streams.find("y").expect("served");
    delete(streams, &served).expect("deleted");
    streams.start(&declared("y")).expect("started");
    streams.stop("y", PATIENCE).expect("stopped");
}

#[test]
fn rows_that_are_deleted_are_not_sealed_first() {
    let running = Running::start();
    let streams = running.streams();
    for name in ["x", "y"] {
        // Nothing is sealed by the clock.
        let lake = Some(config::Lake { flush_every: None, ..config::Lake::default() });
        streams.start(&StreamConfig { lake, ..declared(name) }).expect("started");
        running.publish(name, 1);
    }
    let sealed_end = |name: &str| streams.find(name).expect("served").counters.lake.sealed_end();
    assert_eq!((sealed_end("x"), sealed_end("y")), (Some(1), Some(1)));
    let (stopped, deleted) = (streams.find("x").expect("served"), streams.find("y").expect("served"));
    streams.stop("x", PATIENCE).expect("stopped");
    delete(streams, &deleted).expect("deleted");
    assert_eq!(stopped.counters.lake.sealed_end(), Some(2), "a stop does it");
    assert_eq!(deleted.counters.lake.sealed_end(), Some(1));
}

#[test]
fn only_one_deletes_a_stream() {
    let running = Running::start();
    let streams = running.streams();
    streams.start(&declared("x")).expect("started");
    let first = streams.find("x").expect("served");
    delete(streams, &first).expect("deleted");
    streams.start(&declared("x")).expect("the name is free");
    assert_eq!(delete(streams, &first).expect_err("it is gone").status, 404);
    assert_eq!(running.publish("x", 1), 1);
}

#[test]
fn a_deleted_stream_is_freed() {
    let running = Running::start();
    running.streams().start(&declared("a")).expect("served");
    running.publish("a", 1);
    let served = running.streams().find("a").expect("found");
    let remains = Arc::downgrade(&served);
    delete(running.streams(), &served).expect("deleted");
    drop(served);
    // Shards and the writer see the new catalog with their next message.
    running.streams().start(&declared("b")).expect("served");
    let deadline = std::time::Instant::now() + PATIENCE;
    while remains.strong_count() > 0 {
        assert!(std::time::Instant::now() < deadline, "it is still held");
        running.publish("b", 1);
    }
}

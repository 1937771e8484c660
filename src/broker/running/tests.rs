//! A broker of which a part dies.

use streamcast_journal::reader::PageRequest;
use streamcast_sys::telemetry::Vitals;

use super::{Broker, BrokerError};
use crate::config::Config;

#[test]
fn a_broker_whose_reader_has_died_is_noticed_and_ends_with_an_error() {
    let root = tempfile::tempdir().expect("a directory");
    let listen = "127.0.0.1:0".parse().expect("an address");
    let broker =
        Broker::start(&Config { root: root.path().to_owned(), listen, ..Config::default() }).expect("a broker");
    assert_eq!(broker.dead_part(), None);
    broker.readers.handle().page(PageRequest {
        stream: 1,
        from: 1,
        until: 2,
        max_bytes: 1,
        allowance: None,
        filter: None,
        asker: None,
        reply: Box::new(|_| panic!("for this test")),
    });
    broker.telemetry.vitals.wait_for_death();
    assert_eq!(broker.dead_part(), Some("a reader"));
    assert!(matches!(broker.stop(), Err(BrokerError::Dead { part: "a reader" })));
}

#[test]
fn a_task_has_died_if_it_panics_and_not_if_it_ends_or_is_aborted() {
    let vitals = Vitals::default();
    let task = |part: &'static str| {
        let vital = vitals.of(part);
        tokio::spawn(async move {
            let _vital = vital;
            tokio::task::yield_now().await;
            match part {
                "ends" => {}
                "is aborted" => std::future::pending::<()>().await,
                _ => panic!("for this test"),
            }
        })
    };
    tokio::runtime::Builder::new_current_thread().build().expect("a runtime").block_on(async {
        let aborted = task("is aborted");
        task("ends").await.expect("no panic");
        aborted.abort();
        assert!(aborted.await.is_err());
        assert_eq!(vitals.dead_part(), None);
        for part in ["panics", "follows"] {
            assert!(task(part).await.is_err());
        }
    });
    assert_eq!(vitals.dead_part(), Some("panics"));
}

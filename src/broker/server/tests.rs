//! Tests that a panic in an essential thread or task is detected.

use streamcast_config::BrokerConfig;
use streamcast_journal::{ReplayPageRequest, RowPage};
use streamcast_sys::PanicMonitor;

use super::{BrokerError, RunningBroker};

#[test]
fn reader_panic_is_detected_and_fails_the_stop() {
    let root = tempfile::tempdir().expect("a directory");
    let listen = "127.0.0.1:0".parse().expect("an address");
    let broker = RunningBroker::start_for_test(&BrokerConfig {
        root: root.path().to_owned(),
        listen,
        ..BrokerConfig::default()
    })
    .expect("a broker");
    assert_eq!(broker.failed_component(), None);
    broker.readers.handle().page(ReplayPageRequest {
        stream: 1,
        from: 1,
        until: 2,
        max_bytes: 1,
        budget: None,
        filter: None,
        requester: None,
        encoder: RowPage::default(),
        reply: Box::new(|_| panic!("injected panic")),
    });
    broker.process.panic_monitor.wait_for_panic();
    assert_eq!(broker.failed_component(), Some("journal reader"));
    assert!(matches!(broker.stop(), Err(BrokerError::ComponentPanicked { component: "journal reader" })));
}

#[test]
fn only_a_panic_marks_a_task_as_failed() {
    let vitals = PanicMonitor::default();
    let task = |part: &'static str| {
        let vital = vitals.guard(part);
        tokio::spawn(async move {
            let _vital = vital;
            tokio::task::yield_now().await;
            match part {
                "ends" => {}
                "is aborted" => std::future::pending::<()>().await,
                _ => panic!("injected panic"),
            }
        })
    };
    tokio::runtime::Builder::new_current_thread().build().expect("a runtime").block_on(async {
        let aborted = task("is aborted");
        task("ends").await.expect("no panic");
        aborted.abort();
        assert!(aborted.await.is_err());
        assert_eq!(vitals.panicked_component(), None);
        for part in ["panics", "follows"] {
            assert!(task(part).await.is_err());
        }
    });
    assert_eq!(vitals.panicked_component(), Some("panics"));
}

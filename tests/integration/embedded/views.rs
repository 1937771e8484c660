//! Views in an embedded broker.

use streamcast_uring::{StartAt, StreamError, ViewChange, ViewConfig, ViewKind};
use tempfile::tempdir;

use super::support::{Row, builder, code, numbers, take};

#[tokio::test]
async fn view_follows_its_source_across_a_pause_and_a_restart() {
    let root = tempdir().unwrap();
    let totals = || ViewConfig::new("totals", "SELECT sum(n) OVER (ORDER BY litelink_offset) AS n FROM numbers");
    for (offset, total) in [(1, 5), (2, 10)] {
        let broker = builder(&root).stream(numbers()).start().await.unwrap();
        let (source, view) = (broker.stream("numbers").await.unwrap(), broker.open_view(totals()).await.unwrap());
        assert_eq!(view.view().await.unwrap().unwrap().kind, ViewKind::Running);
        assert!(matches!(view.send(&Row { n: 1 }).await, Err(StreamError::Rejected(_))));
        assert_eq!(code(broker.open_view(ViewConfig::new("totals", "SELECT n FROM numbers")).await), "view_differs");

        let mut rows = view.subscribe::<Row>(StartAt::Offset(offset)).unwrap();
        view.change_view(ViewChange::Pause).await.unwrap();
        source.send(&Row { n: 5 }).await.unwrap();
        assert_eq!(view.view().await.unwrap().unwrap().state, "paused");
        view.change_view(ViewChange::Resume).await.unwrap();
        assert_eq!(take(&mut rows, 1).await, [(Some(offset), total)]);
        broker.shutdown().await.unwrap();
    }
}

//! The description of a view in the results of operations.

use serde::{Deserialize, Serialize};
use streamcast_proto::{ViewDefinition, ViewKind};
use streamcast_sys::{SharedStreamState, ViewActivity};

/// A view's definition and progress.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ViewReport {
    /// The query.
    pub sql: String,
    /// The kind of the query.
    pub kind: ViewKind,
    /// Names of the streams that it reads.
    pub sources: Vec<String>,
    /// Time for which a window stays open after its end; `None` if the query has no windows.
    pub lateness_us: Option<i64>,
    /// Time from which the first source is read.
    pub since_us: Option<i64>,
    /// The name of a [`ViewActivity`], or `stopped` if no broker runs the view.
    pub state: String,
    /// The cause of a failure. It may quote a source row, so only readers of the sources get it.
    pub error: Option<String>,
    /// For each source, the offset below which the view has processed it; empty until the view has started.
    pub positions: Vec<i64>,
    /// Number of source offsets that the view has not processed.
    pub lag_rows: u64,
    /// Number of rows that arrived after their window had closed.
    pub late_rows: u64,
    /// Number of those rows that were ignored, because the other rows of their window had expired.
    pub ignored_rows: u64,
    /// Whether a window has rows and has not closed yet.
    pub has_open_windows: bool,
    /// Size of the state in memory.
    pub state_bytes: u64,
}

impl ViewReport {
    /// Describes a view. `served` is the state of its stream, if a broker serves it.
    #[must_use]
    pub fn new(view: &ViewDefinition, served: Option<&SharedStreamState>, may_read: &dyn Fn(&str) -> bool) -> Self {
        let status = served.and_then(|served| served.view.get()).unwrap_or_default();
        let state = match served {
            Some(_) => status.activity.name(),
            None if view.is_paused => ViewActivity::Paused.name(),
            None => "stopped",
        };
        Self {
            sql: view.sql.clone(),
            kind: view.kind,
            sources: view.sources.iter().map(|source| source.name.clone()).collect(),
            lateness_us: (view.kind == ViewKind::Windows).then_some(view.lateness_us),
            since_us: view.since.as_ref().map(|since| since.time_us),
            state: state.to_owned(),
            positions: status.sources.iter().map(|(_, position)| *position).collect(),
            lag_rows: status.lag_rows(),
            late_rows: status.late_rows,
            ignored_rows: status.ignored_rows,
            has_open_windows: status.has_open_windows,
            state_bytes: status.state_bytes,
            error: status.error.filter(|_| view.sources.iter().all(|source| may_read(&source.name))),
        }
    }
}

//! The definition of a view: a stream whose rows are the result of a query (docs/reference/views.md).

use serde::{Deserialize, Serialize};

/// The way in which a view's result follows its sources.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ViewKind {
    /// Each result row depends on one source row.
    Rows,
    /// Each result row also depends on earlier rows, through window functions.
    Running,
    /// Each row of the first source is joined with a row of the second.
    Join,
    /// Rows are aggregated by tumbling window and key.
    Windows,
    /// Rows are aggregated by key. The stream holds the changes of the result, and the latest row of a key is current.
    Aggregates,
}

impl ViewKind {
    /// The name under which the kind is serialized.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Rows => "rows",
            Self::Running => "running",
            Self::Join => "join",
            Self::Windows => "windows",
            Self::Aggregates => "aggregates",
        }
    }
}

/// A view as the journal stores it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewDefinition {
    /// The query.
    pub sql: String,
    /// The kind of the query.
    pub kind: ViewKind,
    /// The streams that the query reads: one, or the left and the right side of a join.
    pub sources: Vec<ViewSource>,
    /// Key columns of the view.
    pub key: Vec<String>,
    /// Event-time column of the view.
    pub time: Option<String>,
    /// Time for which a window stays open after its end, in microseconds.
    pub lateness_us: i64,
    /// The lower bound of the first source's rows, if there is one.
    pub since: Option<ViewStart>,
    /// Number of rebuilds. Progress that was stored under another number is discarded.
    pub build: u32,
    /// Whether the view is paused.
    pub is_paused: bool,
}

/// A stream that a view reads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewSource {
    /// Name of the stream.
    pub name: String,
    /// Its UUID, so that the view never reads a later stream of the same name.
    pub stream_id: String,
    /// The columns that the query names; `None` if it has a wildcard.
    pub columns: Option<Vec<String>>,
}

/// The time from which a view reads its first source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewStart {
    /// The time as it was requested, which may be a duration before the creation.
    pub requested: String,
    /// The time in Unix microseconds.
    pub time_us: i64,
    /// The source's event-time column at the creation; `None` for the broker's timestamp.
    pub column: Option<String>,
}

/// The facts about a view that follow from its query and the schemas of its sources.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ViewDescription {
    /// The kind of the query.
    pub kind: ViewKind,
    /// The sources, without their UUIDs.
    pub sources: Vec<ViewSource>,
    /// JSON Schema of a result row; `None` if the rows are those of a schemaless source.
    pub schema: Option<serde_json::Value>,
    /// The result column that holds the start of the window.
    pub window_column: Option<String>,
    /// The result columns that hold the other keys of `GROUP BY`.
    pub group_key: Vec<String>,
    /// The columns of the first source by which the window functions are partitioned.
    pub partition_key: Vec<String>,
    /// Whether a window function, or an aggregate without another order, follows the order of the source's offsets.
    pub follows_offsets: bool,
    /// Each column of the first source that the result repeats, with its name in the result.
    pub copied_columns: Vec<(String, String)>,
}

impl ViewDefinition {
    /// Whether the view reads the stream with the UUID `stream_id`.
    #[must_use]
    pub fn reads(&self, stream_id: &str) -> bool {
        self.sources.iter().any(|source| source.stream_id == stream_id)
    }
}

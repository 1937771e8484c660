//! OpenAPI schemas of the batch API's bodies that have no serde type. Requests are parsed member by member, for their
//! error codes, and entries are rendered directly as text.
#![expect(dead_code, reason = "used only for their OpenAPI schemas")]

use serde::Deserialize;
use serde_json::{Map, Value};
use utoipa::{OpenApi, ToSchema};

use super::routes;

/// OpenAPI description of the batch API's routes.
#[derive(OpenApi)]
#[openapi(
    paths(
        routes::list,
        routes::create,
        routes::one,
        routes::change,
        routes::delete,
        routes::insert,
        routes::read,
        routes::erase,
        routes::erasures,
        super::retention::show,
        super::retention::set,
        super::cursors::list,
        super::cursors::set,
        super::cursors::delete,
        super::views::forming
    ),
    components(schemas(super::response::BatchError))
)]
pub(crate) struct BatchRoutesOpenApiDoc;

/// A stream as the batch API returns it. The control API has its own stream schema.
#[derive(ToSchema)]
#[schema(rename_all = "camelCase", as = BatchStreamView)]
pub(crate) struct StreamDetailsResponseDoc {
    id: String,
    name: String,
    state: String,
    created_at: String,
    cursor: Option<String>,
    end_offset: i64,
    entry_count: i64,
    validator: Option<String>,
    validator_version: u64,
    schema: Option<Map<String, Value>>,
    /// Key columns for `snapshot=latest`; empty if the stream has no key.
    key: Vec<String>,
    /// The event-time column, if the stream has one.
    time: Option<String>,
    /// Columns by which duplicate rows are dropped; empty if they are stored.
    unique: Vec<String>,
    /// Seconds for which a stored row makes its duplicates be dropped.
    unique_window_s: Option<f64>,
    /// Only in the response that creates the stream: the parts of its schema that are not enforced, if any.
    #[schema(required = false)]
    warnings: Vec<String>,
    /// Only for a view.
    #[schema(required = false)]
    view: super::views::ViewDetails,
}

/// One page of streams, sorted by name.
#[derive(ToSchema)]
#[schema(as = StreamList)]
pub(crate) struct ListStreamsResponseDoc {
    streams: Vec<StreamDetailsResponseDoc>,
    next: Option<String>,
}

/// Request to create a stream.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = NewStream)]
pub(crate) struct CreateStreamRequestDoc {
    #[schema(pattern = r"^[A-Za-z0-9][A-Za-z0-9_.\-]{0,127}$")]
    name: String,
    validator: Option<String>,
    schema: Option<Map<String, Value>>,
    #[schema(max_items = 16)]
    key: Option<Vec<String>>,
    time: Option<String>,
    unique: Option<Vec<String>>,
    #[serde(rename = "uniqueWindowS")]
    #[schema(nullable = false)]
    unique_window_s: Option<f64>,
    view: Option<super::views::NewView>,
}

/// Request to replace or remove either a stream's validator or the roles of its columns.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = StreamChange)]
pub(crate) struct UpdateStreamRequestDoc {
    validator: Option<String>,
    #[schema(max_items = 16)]
    key: Option<Vec<String>>,
    time: Option<String>,
    unique: Option<Vec<String>>,
    #[serde(rename = "uniqueWindowS")]
    #[schema(nullable = false)]
    unique_window_s: Option<f64>,
}

/// Request to insert a batch of entries.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(rename_all = "camelCase")]
#[schema(as = NewBatch)]
pub(crate) struct InsertRequestDoc {
    #[schema(min_length = 1, max_length = 256)]
    idempotency_key: Option<String>,
    #[schema(min_items = 1, max_items = 100_000)]
    entries: Vec<Map<String, Value>>,
    #[schema(nullable = false)]
    return_entry_ids: Option<bool>,
}

/// Response to an insert, describing the batch of entries that was committed.
#[derive(ToSchema)]
#[schema(rename_all = "camelCase")]
#[schema(as = BatchView)]
pub(crate) struct InsertResponseDoc {
    batch_id: String,
    committed_at: String,
    inserted: u32,
    #[schema(nullable = false)]
    dropped: Option<u32>,
    #[schema(nullable = false)]
    dropped_indexes: Option<Vec<u32>>,
    duplicate: bool,
    start_cursor: String,
    committed_cursor: String,
    offset: i64,
    #[schema(nullable = false)]
    entries: Option<Vec<InsertedRowIdResponseDoc>>,
}

/// Id, cursor and offset of an entry in a committed batch.
#[derive(ToSchema)]
#[schema(as = EntryId)]
pub(crate) struct InsertedRowIdResponseDoc {
    id: String,
    cursor: String,
    offset: i64,
}

/// One page of entries, with the cursor to continue from and the stream's head.
#[derive(ToSchema)]
#[schema(as = EntryPage)]
pub(crate) struct ReadRowsResponseDoc {
    entries: Vec<RowResponseDoc>,
    /// The erasures among the page's offsets; absent if there are none.
    #[schema(nullable = false)]
    erasures: Option<Vec<ErasureMarkerResponseDoc>>,
    cursor: Option<String>,
    head: Option<String>,
}

/// An entry with its id, cursor, offset, batch id and commit time in microseconds since the Unix epoch.
#[derive(ToSchema)]
#[schema(rename_all = "camelCase", as = EntryView)]
pub(crate) struct RowResponseDoc {
    id: String,
    cursor: String,
    offset: i64,
    ts: i64,
    batch_id: String,
    entry: Map<String, Value>,
}

/// An erasure at its position in the stream, with the ids of the entries that it removed.
#[derive(ToSchema)]
#[schema(rename_all = "camelCase", as = ErasureMarker)]
pub(crate) struct ErasureMarkerResponseDoc {
    cursor: String,
    offset: i64,
    ts: i64,
    batch_id: String,
    entry_ids: Vec<String>,
}

/// Entries as record batches in an Arrow IPC stream.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
pub(crate) struct ArrowStream(Vec<u8>);

/// Request to erase entries, selected either by `entryIds` or by a `where` filter.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(rename_all = "camelCase")]
#[schema(as = NewErasure)]
pub(crate) struct EraseRowsRequestDoc {
    #[schema(min_length = 1, max_length = 256)]
    idempotency_key: Option<String>,
    #[schema(nullable = false, min_items = 1, max_items = 100_000)]
    entry_ids: Option<Vec<String>>,
    #[schema(nullable = false, min_items = 1, max_items = 100_000)]
    offsets: Option<Vec<i64>>,
    #[schema(nullable = false)]
    r#where: Option<Map<String, Value>>,
    /// Entries to append in the same transaction.
    #[schema(nullable = false, min_items = 1)]
    replacements: Option<Vec<Map<String, Value>>>,
}

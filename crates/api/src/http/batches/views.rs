//! The parts of the batch API that concern views: their JSON, and `/v1/streams/{stream}/forming`.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::StatusCode;
use axum::routing::get;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use streamcast_auth::{AuthAction, AuthResource};
use streamcast_journal::ReplayFilter;
use streamcast_proto::{RowBatch, ViewKind};
use streamcast_streams::{DurableStream, ErrorKind, RequestError, StreamService, ViewArgs, ViewReport, rfc3339_millis};
use tokio::sync::watch;
use utoipa::ToSchema;

use super::entries::accepts_events;
use super::query::QueryParams;
use super::request::BatchApiRequestParts;
use super::response::{HandlerResult, error_body};
use super::streaming::{KEEP_ALIVE_INTERVAL, event_stream_response};
use super::streams::find;
use crate::http::auth::caller::AuthenticatedHttpCaller;
use crate::http::auth::revalidation::CredentialRevalidator;
use crate::http::response::{method_not_allowed, with_content_type};
use crate::http::routes::no_store;

/// Time for which a request waits for a view that is busy with something else.
const FORMING_TIMEOUT: Duration = Duration::from_secs(5);

/// The query and the settings of a new view.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct NewView {
    sql: String,
    /// Seconds for which a window stays open after its end.
    #[schema(minimum = 0)]
    lateness_s: Option<f64>,
    /// Time from which the source is read: RFC 3339, or a duration before now such as `1h`.
    since: Option<String>,
}

/// The definition and the progress of a view.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ViewDetails {
    sql: String,
    /// `rows`, `running`, `join`, `windows` or `aggregates`.
    kind: &'static str,
    sources: Vec<String>,
    lateness_s: Option<f64>,
    since: Option<String>,
    /// `starting`, `backfilling`, `running`, `revising`, `paused` or `failed`.
    state: String,
    /// The cause of a failure, if the caller may read the sources.
    error: Option<String>,
    /// For each source, the offset below which the view has processed it.
    positions: Vec<i64>,
    lag_rows: u64,
    late_rows: u64,
    ignored_rows: u64,
    has_open_windows: bool,
    state_bytes: u64,
}

/// The rows of the windows that are still open.
#[derive(ToSchema)]
#[expect(dead_code, reason = "used only for its OpenAPI schema")]
pub(crate) struct FormingRows {
    entries: Vec<Map<String, Value>>,
}

/// Parses the member `view` of a new stream.
pub(super) fn parse_view(member: Value) -> Result<ViewArgs, RequestError> {
    let invalid = |error: &dyn std::fmt::Display| RequestError::invalid(format!("invalid view: {error}"));
    if !member.is_object() {
        return Err(invalid(&"expected an object with the member sql"));
    }
    let NewView { sql, lateness_s, since } = serde_json::from_value(member).map_err(|error| invalid(&error))?;
    Ok(ViewArgs { sql, lateness_us: lateness_s.map(|seconds| (seconds * 1e6).floor() as i64), since })
}

/// Returns `None` unless the stream is a view.
pub(super) fn details(stream: &DurableStream, caller: &AuthenticatedHttpCaller) -> Option<ViewDetails> {
    let may_read = |name: &str| caller.allows(AuthAction::DataRead, AuthResource::Stream(name));
    let report = ViewReport::new(stream.served.view.as_ref()?, Some(&stream.served.shared), &may_read);
    Some(ViewDetails {
        sql: report.sql,
        kind: report.kind.name(),
        sources: report.sources,
        lateness_s: report.lateness_us.map(|lateness_us| lateness_us as f64 / 1e6),
        since: report.since_us.map(rfc3339_millis),
        state: report.state,
        error: report.error,
        positions: report.positions,
        lag_rows: report.lag_rows,
        late_rows: report.late_rows,
        ignored_rows: report.ignored_rows,
        has_open_windows: report.has_open_windows,
        state_bytes: report.state_bytes,
    })
}

pub(super) fn router() -> Router<Arc<StreamService>> {
    Router::new()
        .route("/v1/streams/{stream}/forming", get(forming).fallback(|| async { method_not_allowed("GET, HEAD") }))
}

/// One caller's subscription to the forming rows of a view.
struct FormingReader {
    service: Arc<StreamService>,
    stream: Arc<DurableStream>,
    rows: watch::Receiver<Option<Arc<RowBatch>>>,
    filter: Option<ReplayFilter>,
    recheck: CredentialRevalidator,
}

impl FormingReader {
    /// Returns the next rows as a JSON object, or `None` after `timeout`.
    async fn next(&mut self, timeout: Duration) -> Result<Option<Vec<u8>>, RequestError> {
        let (service, stream, rows) = (&self.service, &self.stream, &mut self.rows);
        let changed = async {
            while rows.changed().await.is_ok() {
                if let Some(rows) = rows.borrow_and_update().clone() {
                    return Some(rows);
                }
            }
            None
        };
        let next = async {
            tokio::select! {
                rows = tokio::time::timeout(timeout, changed) => Ok(rows.ok().flatten()),
                () = service.wait_until_stopped(stream) => Err(RequestError::not_served()),
            }
        };
        let Some(rows) = self.recheck.guard(&stream.served.name, next).await? else { return Ok(None) };
        let wanted = rows.iter().filter(|row| self.filter.as_ref().is_none_or(|filter| filter.accepts(row)));
        Ok(Some([br#"{"entries":["#, &wanted.collect::<Vec<_>>().join(&b',')[..], b"]}"].concat()))
    }
}

#[utoipa::path(get, path = "/v1/streams/{stream}/forming", operation_id = "read_forming", tag = "batches",
    params(("stream" = String, Path, description = "Name or id of a view with windows"),
        ("where" = Option<String>, Query, description = "Row filter as a JSON object"),
        ("ticket" = Option<String>, Query, description = "Event streams only: a ticket, instead of the `Authorization` header")),
    responses((status = 200, description = "The present rows of the open windows; as an event stream, after each change",
        content((FormingRows = "application/json"), (String = "text/event-stream"))), super::error_responses::FormingErrors))]
pub(crate) async fn forming(request: BatchApiRequestParts) -> HandlerResult {
    let stream = find(&request, AuthAction::DataRead)?;
    let query = QueryParams::parse(request.query.as_deref(), &["where", "ticket"])?;
    if stream.served.view.as_ref().is_none_or(|view| view.kind != ViewKind::Windows) {
        return Err(
            RequestError::new(ErrorKind::Conflict, "no_windows", "the stream is not a view with windows").into()
        );
    }
    let account = request.caller.quota_account();
    let filter = query.get("where").map(|text| request.service.filter(&stream, text, account.as_ref())).transpose()?;
    let quota = request.service.admit_reader(account)?;
    let mut reader = FormingReader {
        service: Arc::clone(&request.service),
        rows: stream.view_signals.watch_forming(),
        recheck: CredentialRevalidator::new(&request.caller, AuthAction::DataRead),
        stream,
        filter,
    };
    if !accepts_events(&request.headers) {
        let rows = reader.next(FORMING_TIMEOUT).await?;
        let rows = rows.ok_or_else(|| RequestError::unavailable("the view is paused, has failed or is busy"))?;
        return Ok(no_store(with_content_type(StatusCode::OK, "application/json", Body::from(rows))));
    }
    request.caller.renew_ticket();
    let events = stream::unfold(Some((reader, quota)), async |state| {
        let (mut reader, quota) = state?;
        let (event, state) = match reader.next(KEEP_ALIVE_INTERVAL).await {
            Ok(Some(rows)) => ([b"data: ", &rows[..], b"\n\n"].concat(), Some((reader, quota))),
            Ok(None) => (b": still here\n\n".to_vec(), Some((reader, quota))),
            Err(error) => (format!("event: error\ndata: {}\n\n", error_body(&error)).into_bytes(), None),
        };
        Some((Bytes::from(event), state))
    });
    let chunks = stream::iter([Bytes::from_static(b": follows\n\n")]).chain(events);
    Ok(event_stream_response(Body::from_stream(chunks.map(Ok::<_, Infallible>))))
}

//! Handlers for `/v1/streams/{stream}/erasures`.

use axum::body::Body;
use axum::http::StatusCode;
use serde::Serialize;
use streamcast_auth::AuthAction;
use streamcast_journal::CommittedRowErasure;
use streamcast_streams::{CursorCodec, InsertRateLimits, MAX_LISTED, rfc3339_millis};
use utoipa::ToSchema;

use super::entries::read_large_body;
use super::query::QueryParams;
use super::request::BatchApiRequestParts;
use super::response::HandlerResult;
use super::streams::{find, find_managed};
use crate::http::auth::revalidation::CredentialRevalidator;
use crate::http::response;

/// A committed erasure. `purgedAt` is set once the erased bytes are gone from storage.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct ErasureView {
    batch_id: String,
    committed_at: String,
    erased: u32,
    duplicate: bool,
    cursor: String,
    purged_at: Option<String>,
}

impl ErasureView {
    fn new(codec: &CursorCodec, marker: &CommittedRowErasure) -> Self {
        Self {
            batch_id: codec.batch_id(marker.ts_us, marker.offset),
            committed_at: rfc3339_millis(marker.ts_us),
            erased: marker.records,
            duplicate: marker.duplicate,
            cursor: codec.cursor(marker.offset + 1),
            purged_at: marker.purged_us.map(rfc3339_millis),
        }
    }
}

/// A stream's most recent erasures, newest first.
#[derive(Serialize, ToSchema)]
pub(super) struct ErasureList {
    erasures: Vec<ErasureView>,
}

/// Handles `POST /v1/streams/{stream}/erasures`.
pub(crate) async fn erase(request: BatchApiRequestParts, body: Body) -> HandlerResult {
    let stream = find_managed(&request)?;
    let mut recheck = CredentialRevalidator::new(&request.caller, AuthAction::ControlMutate);
    let (_permit, body) = read_large_body(&request, body).await?;
    recheck.check(&stream.served.name)?;
    let authorize = |replacements: usize| {
        if replacements > 0 {
            find(&request, AuthAction::DataPublish)?;
            InsertRateLimits(request.caller.quota_account()).admit_rows(replacements, false)?;
        }
        recheck.check(&stream.served.name)
    };
    let marker = request.service.erase(&stream, body, authorize).await?;
    Ok(response::serialized(StatusCode::OK, &ErasureView::new(&stream.codec, &marker)))
}

/// Handles `GET /v1/streams/{stream}/erasures`, which lists the most recent erasures.
pub(crate) async fn list(request: BatchApiRequestParts) -> HandlerResult {
    let stream = find(&request, AuthAction::DataRead)?;
    let query = QueryParams::parse(request.query.as_deref(), &["limit"])?;
    let markers = request.service.erasures(&stream, query.count("limit", 100, MAX_LISTED)?).await?;
    let erasures = markers.iter().map(|marker| ErasureView::new(&stream.codec, marker)).collect();
    Ok(response::serialized(StatusCode::OK, &ErasureList { erasures }))
}

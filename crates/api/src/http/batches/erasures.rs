//! Handlers for `/v1/streams/{stream}/erasures`.

use axum::body::Body;
use axum::http::StatusCode;
use serde_json::json;
use streamcast_auth::AuthAction;
use streamcast_streams::{InsertRateLimits, MAX_LISTED, erasure_view};

use super::entries::read_large_body;
use super::query::QueryParams;
use super::request::BatchApiRequestParts;
use super::response::HandlerResult;
use super::streams::{find, find_managed};
use crate::http::auth::revalidation::CredentialRevalidator;
use crate::http::response;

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
    Ok(response::json(StatusCode::OK, erasure_view(&stream, &marker).to_string()))
}

/// Handles `GET /v1/streams/{stream}/erasures`, which lists the most recent erasures.
pub(crate) async fn list(request: BatchApiRequestParts) -> HandlerResult {
    let stream = find(&request, AuthAction::DataRead)?;
    let query = QueryParams::parse(request.query.as_deref(), &["limit"])?;
    let erasures = request.service.erasures(&stream, query.count("limit", 100, MAX_LISTED)?).await?;
    Ok(response::json(StatusCode::OK, json!({ "erasures": erasures }).to_string()))
}

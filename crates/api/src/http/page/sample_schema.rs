//! Infers the schema of a new stream from the start of a CSV or NDJSON file, for the console's creation form.

use axum::body::Body;
use axum::extract::RawQuery;
use axum::http::{Response, StatusCode};
use serde_json::json;
use streamcast_auth::AuthAction;
use streamcast_columnar::IngestOptions;
use streamcast_proto::percent_decode;
use streamcast_streams::try_spawn_blocking;
use streamcast_table::infer_text_schema;
use tokio::sync::Semaphore;

use crate::http::auth::caller::AuthenticatedHttpCaller;
use crate::http::body::read_body;
use crate::http::response::{error_envelope, error_envelope_with_message, json};

/// Path of the route. `?name=` gives the file's name, whose extension helps to detect the format.
pub(crate) const SAMPLE_SCHEMA_PATH: &str = "/console/schema";

/// Maximum size of a sample. `create.js` cuts files to this size.
const MAX_SAMPLE_BYTES: usize = 256 << 10;

/// Lets one sample be parsed at a time.
static PARSER: Semaphore = Semaphore::const_new(1);

/// Responds with `{"schema":…,"warnings":[…]}`. The sample is not stored.
pub(crate) async fn respond(caller: AuthenticatedHttpCaller, RawQuery(query): RawQuery, body: Body) -> Response<Body> {
    if caller.policy_principal().is_some()
        && let Err(denied) = caller.require_any(AuthAction::ControlMutate)
    {
        return denied;
    }
    let name = query.as_deref().and_then(|query| query.strip_prefix("name=")).unwrap_or("sample");
    let name = percent_decode(name.as_bytes(), false);
    let Ok(sample) = read_body(body, MAX_SAMPLE_BYTES).await else {
        return error_envelope(StatusCode::PAYLOAD_TOO_LARGE, "body_too_large");
    };
    let permit = PARSER.acquire().await;
    let task = try_spawn_blocking(move || {
        // The permit outlasts a cancelled request.
        let _permit = permit;
        let options = IngestOptions::default();
        match infer_text_schema(name.as_ref(), sample, &options) {
            Ok(schema) => {
                json(StatusCode::OK, json!({"schema": schema, "warnings": options.warnings.take()}).to_string())
            }
            Err(error) => {
                error_envelope_with_message(StatusCode::UNPROCESSABLE_ENTITY, "invalid_sample", &error.to_string())
            }
        }
    });
    match task {
        Some(task) => {
            task.await.unwrap_or_else(|_| error_envelope(StatusCode::INTERNAL_SERVER_ERROR, "internal_error"))
        }
        None => error_envelope(StatusCode::SERVICE_UNAVAILABLE, "broker_unavailable"),
    }
}

//! Serves `/openapi.json`, generated from the annotations on the routes.

use std::collections::{BTreeMap, BTreeSet};

use axum::Router;
use axum::body::Body;
use axum::http::{Response, StatusCode};
use axum::routing::get;
use utoipa::OpenApi;
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};
use utoipa::openapi::{
    ContentBuilder, InfoBuilder, OpenApi as Document, Ref, RefOr, Response as ApiResponse, ResponseBuilder, Schema,
    SecurityRequirement,
};

use super::auth::access::AccessRoutesOpenApiDoc;
use super::batches::BatchRoutesOpenApiDoc;
use super::control::ControlRoutesOpenApiDoc;
use super::response::{internal_error, json};
use crate::query::QueryRoutesOpenApiDoc;

/// Path of the OpenAPI document.
pub(crate) const OPENAPI_PATH: &str = "/openapi.json";

/// Builds the router for the OpenAPI document. Any authenticated caller may read it.
pub(crate) fn router<S: Clone + Send + Sync + 'static>() -> Router<S> {
    Router::new().route(OPENAPI_PATH, get(document))
}

async fn document() -> Response<Body> {
    match build_document().to_json() {
        Ok(text) => json(StatusCode::OK, text),
        Err(error) => internal_error(&error),
    }
}

/// Merges the descriptions of the control, batch, access and SQL APIs into one OpenAPI document.
fn build_document() -> Document {
    let mut document = ControlRoutesOpenApiDoc::openapi();
    document.merge(BatchRoutesOpenApiDoc::openapi());
    document.merge(AccessRoutesOpenApiDoc::openapi());
    document.merge(QueryRoutesOpenApiDoc::openapi());
    document.info = InfoBuilder::new()
        .title("streamcast-uring")
        .version(env!("CARGO_PKG_VERSION"))
        .description(Some(
            "HTTP APIs for durable streams: the control API, and the batch API for inserting and reading \
             rows without a WebSocket.",
        ))
        .build();
    let components = document.components.get_or_insert_default();
    // The derive macro ignores `min_properties` on a struct.
    if let Some(RefOr::T(Schema::Object(change))) = components.schemas.get_mut("RetentionChange") {
        change.min_properties = Some(1);
    }
    components.add_security_scheme("basic", SecurityScheme::Http(Http::new(HttpAuthScheme::Basic)));
    components.add_security_scheme("bearer", SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer)));
    let either = ["basic", "bearer"].map(|scheme| SecurityRequirement::new(scheme, Vec::<String>::new()));
    document.security = Some(either.into());
    document
}

/// Statuses and codes with which authentication can reject any request.
pub(crate) const AUTHENTICATION_ERRORS: &[(u16, &str)] =
    &[(401, "authentication_required"), (403, "forbidden"), (429, "too_many_failures"), (503, "broker_unavailable")];

/// Builds one OpenAPI response per status. Its description lists the error codes, and its body refers to the schema
/// named `envelope`.
pub(crate) fn error_responses(envelope: &str, codes: &[(u16, &str)]) -> BTreeMap<String, RefOr<ApiResponse>> {
    let mut by_status: BTreeMap<u16, BTreeSet<&str>> = BTreeMap::new();
    for (status, code) in codes {
        by_status.entry(*status).or_default().insert(code);
    }
    let described = by_status.into_iter().map(|(status, codes)| {
        let codes: Vec<String> = codes.into_iter().map(|code| format!("`{code}`")).collect();
        let content = ContentBuilder::new().schema(Some(Ref::from_schema_name(envelope))).build();
        let response = ResponseBuilder::new().description(codes.join(", ")).content("application/json", content);
        (status.to_string(), response.build().into())
    });
    described.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_route_is_described_with_its_errors() {
        let document = build_document();
        let paths: Vec<&str> = document.paths.paths.keys().map(String::as_str).collect();
        for path in [
            "/control/v1",
            "/control/v1/operations/{id}",
            "/control/v1/streams",
            "/control/v1/streams/{name}",
            "/control/v1/streams/{name}/desired",
            "/control/v1/streams/{name}/migrations",
        ] {
            assert!(paths.contains(&path), "{path}");
        }
        for path in
            ["/v1/streams", "/v1/streams/{stream}", "/v1/streams/{stream}/entries", "/v1/streams/{stream}/erasures"]
        {
            assert!(paths.contains(&path), "{path}");
        }
        let put = document.paths.paths["/control/v1/streams/{name}"].put.as_ref().expect("a put");
        let statuses: Vec<&str> = put.responses.responses.keys().map(String::as_str).collect();
        let expected =
            ["200", "202", "400", "401", "403", "409", "412", "413", "415", "422", "428", "429", "500", "503"];
        assert_eq!(statuses, expected);
    }

    #[test]
    fn every_control_error_is_described() {
        let text = build_document().to_json().expect("a document");
        for error in streamcast_streams::ControlApiError::ALL {
            assert!(text.contains(&format!("`{}`", error.code())), "{error}");
        }
    }

    #[test]
    fn schema_names_do_not_collide_between_apis() {
        let names = |document: Document| -> BTreeSet<String> {
            document.components.map(|parts| parts.schemas.into_keys().collect()).unwrap_or_default()
        };
        let (control, batches) = (names(ControlRoutesOpenApiDoc::openapi()), names(BatchRoutesOpenApiDoc::openapi()));
        assert!(!control.is_empty() && !batches.is_empty());
        assert_eq!(control.intersection(&batches).collect::<Vec<_>>(), Vec::<&String>::new());
    }

    #[test]
    fn a_status_lists_its_codes_once() {
        let described = error_responses("E", &[(409, "b"), (400, "c"), (409, "a"), (409, "b")]);
        let RefOr::T(conflict) = &described["409"] else { panic!("a reference") };
        assert_eq!((described.len(), conflict.description.as_str()), (2, "`a`, `b`"));
    }
}

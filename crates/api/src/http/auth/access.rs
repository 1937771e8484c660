//! Read-only views of access rights: `/v1/access` for the caller, and `/control/v1/principals` and `/control/v1/keys`
//! for administrators. No response contains a secret.

use std::time::{SystemTime, UNIX_EPOCH};

use axum::Router;
use axum::body::Body;
use axum::extract::{RawQuery, State};
use axum::http::{Response, StatusCode};
use axum::routing::get;
use serde::Serialize;
use streamcast_auth::{
    ApiKeySummary, AuthAction, Authenticator, GrantPatternsByAction, JwtIssuerSummary, PrincipalSummary, grants_view,
};
use utoipa::{OpenApi, ToSchema};

use super::caller::AuthenticatedHttpCaller;
use crate::http::control::{CallerInfoErrors, ListAccessErrors};
use crate::http::response::{error_envelope, method_not_allowed, serialized};

/// Path at which callers can look up their own identity and grants.
pub(crate) const ACCESS_PATH: &str = "/v1/access";

/// Default and maximum number of principals or keys per page.
const DEFAULT_LISTED: usize = 100;
const MAX_LISTED: usize = 1_000;

/// OpenAPI description of the access routes.
#[derive(OpenApi)]
#[openapi(paths(own, principals, keys))]
pub(crate) struct AccessRoutesOpenApiDoc;

/// The caller's identity and grants.
#[derive(Serialize, ToSchema)]
#[schema(as = OwnAccess)]
struct CallerAccessResponse<'a> {
    /// Whether the broker has a policy and so requires authentication.
    policy: bool,
    /// Name of the caller's principal; null if the caller sent no credentials and anonymous access is not allowed.
    principal: Option<&'a str>,
    /// Whether the caller sent no credentials and has the anonymous grants.
    anonymous: bool,
    /// Expiry of the caller's credentials, in seconds since the Unix epoch.
    expires: Option<u64>,
    /// Stream name patterns granted for each action, as written in the policy.
    #[schema(value_type = BTreeMap<String, Vec<String>>)]
    grants: GrantPatternsByAction,
}

/// One page of the policy's principals.
#[derive(Serialize, ToSchema)]
#[schema(as = Principals)]
struct PrincipalListResponse {
    policy: bool,
    /// Grants of callers that send no credentials.
    #[schema(value_type = Option<BTreeMap<String, Vec<String>>>)]
    anonymous: Option<GrantPatternsByAction>,
    /// Issuers whose tokens are accepted.
    issuers: Vec<JwtIssuerSummary>,
    principals: Vec<PrincipalSummary>,
    /// Value of `after` for the next page; null on the last page.
    next: Option<String>,
}

/// One page of API keys.
#[derive(Serialize, ToSchema)]
#[schema(as = Keys)]
struct KeyListResponse {
    keys: Vec<ApiKeySummary>,
    /// Value of `after` for the next page; null on the last page.
    next: Option<String>,
}

/// Builds the router for the access routes.
pub(crate) fn router<S: Clone + Send + Sync + 'static>(authenticator: Authenticator) -> Router<S> {
    Router::new()
        .route(ACCESS_PATH, get(own).fallback(only_get))
        .route("/control/v1/principals", get(principals).fallback(only_get))
        .route("/control/v1/keys", get(keys).fallback(only_get))
        .with_state(authenticator)
}

async fn only_get() -> Response<Body> {
    method_not_allowed("GET, HEAD")
}

#[utoipa::path(get, path = "/v1/access", operation_id = "own_access", tag = "control",
    summary = "Get the caller's identity and grants",
    security((), ("basic" = []), ("bearer" = [])),
    responses((status = 200, description = "The caller", body = CallerAccessResponse), CallerInfoErrors))]
async fn own(State(authenticator): State<Authenticator>, caller: AuthenticatedHttpCaller) -> Response<Body> {
    let principal = caller.principal();
    let expires = principal.expires().and_then(|at: SystemTime| at.duration_since(UNIX_EPOCH).ok());
    json_response(&CallerAccessResponse {
        policy: authenticator.has_policy(),
        principal: Some(caller.name()).filter(|name| !name.is_empty()),
        anonymous: principal.is_anonymous(),
        expires: expires.map(|since| since.as_secs()),
        grants: grants_view(principal.grants()),
    })
}

#[utoipa::path(get, path = "/control/v1/principals", operation_id = "list_principals", tag = "control",
    summary = "List the policy's principals, without their secrets",
    params(("limit" = Option<u16>, Query, description = "Page size, 1 to 1,000 (default 100)", minimum = 1, maximum = 1000),
        ("after" = Option<String>, Query, description = "Return principals after this name")),
    responses((status = 200, description = "One page of principals, sorted by name", body = PrincipalListResponse), ListAccessErrors))]
async fn principals(
    State(authenticator): State<Authenticator>,
    caller: AuthenticatedHttpCaller,
    RawQuery(query): RawQuery,
) -> Response<Body> {
    let page = match authorize_listing(&caller, query.as_deref()) {
        Ok(page) => page,
        Err(response) => return response,
    };
    let overview = authenticator.overview().unwrap_or_default();
    let (principals, next) = page.select(overview.principals, |principal| &principal.name);
    let policy = authenticator.has_policy();
    json_response(&PrincipalListResponse {
        policy,
        anonymous: overview.anonymous,
        issuers: overview.issuers,
        principals,
        next,
    })
}

#[utoipa::path(get, path = "/control/v1/keys", operation_id = "list_keys", tag = "control",
    summary = "List API keys, without their secrets",
    params(("limit" = Option<u16>, Query, description = "Page size, 1 to 1,000 (default 100)", minimum = 1, maximum = 1000),
        ("after" = Option<String>, Query, description = "Return keys after this id")),
    responses((status = 200, description = "One page of keys, sorted by id", body = KeyListResponse), ListAccessErrors))]
async fn keys(
    State(authenticator): State<Authenticator>,
    caller: AuthenticatedHttpCaller,
    RawQuery(query): RawQuery,
) -> Response<Body> {
    let page = match authorize_listing(&caller, query.as_deref()) {
        Ok(page) => page,
        Err(response) => return response,
    };
    let (keys, next) = page.select(authenticator.overview().unwrap_or_default().keys, |key| &key.id);
    json_response(&KeyListResponse { keys, next })
}

/// The `limit` and `after` parameters of a listing sorted by name.
struct PaginationQueryParams {
    limit: usize,
    after: Option<String>,
}

impl PaginationQueryParams {
    /// Selects the requested page from sorted `items`, and returns it with the `after` value for the next page.
    fn select<T>(&self, items: Vec<T>, name: impl Fn(&T) -> &String) -> (Vec<T>, Option<String>) {
        let after = |item: &T| self.after.as_ref().is_none_or(|after| name(item) > after);
        let mut rest = items.into_iter().filter(after);
        let page: Vec<T> = rest.by_ref().take(self.limit).collect();
        let next = rest.next().and_then(|_| page.last()).map(|last| name(last).clone());
        (page, next)
    }
}

/// Checks that the caller has `control.read` on all streams, then parses the pagination parameters.
fn authorize_listing(
    caller: &AuthenticatedHttpCaller,
    query: Option<&str>,
) -> Result<PaginationQueryParams, Response<Body>> {
    caller.require_all(AuthAction::ControlRead)?;
    let invalid = || error_envelope(StatusCode::BAD_REQUEST, "invalid_pagination");
    let mut page = PaginationQueryParams { limit: DEFAULT_LISTED, after: None };
    for (key, value) in crate::http::control::query_pairs(query.unwrap_or_default()) {
        match key.as_str() {
            "limit" => {
                let limit = value.parse().ok().filter(|limit| (1..=MAX_LISTED).contains(limit));
                page.limit = limit.ok_or_else(invalid)?;
            }
            "after" => page.after = Some(value),
            _ => return Err(invalid()),
        }
    }
    Ok(page)
}

fn json_response(document: &impl Serialize) -> Response<Body> {
    crate::http::routes::no_store(serialized(StatusCode::OK, document))
}

#[cfg(test)]
mod tests {
    use streamcast_auth::GrantSet;

    use super::*;

    #[test]
    fn pages_continue_after_the_last_name() {
        let names = || ["a", "b", "c"].map(str::to_owned).to_vec();
        let page = |limit, after: Option<&str>| {
            PaginationQueryParams { limit, after: after.map(str::to_owned) }.select(names(), |name| name)
        };
        assert_eq!(page(2, None), (vec!["a".to_owned(), "b".to_owned()], Some("b".to_owned())));
        assert_eq!(page(2, Some("b")), (vec!["c".to_owned()], None));
        assert_eq!(page(3, None), (names(), None));
        assert_eq!(page(1, Some("z")), (Vec::new(), None));
    }

    #[test]
    fn listing_principals_needs_control_read_on_everything() {
        let all = AuthenticatedHttpCaller::for_test("ops", GrantSet::for_actions(&[AuthAction::ControlRead]));
        assert!(
            authorize_listing(&all, Some("limit=3&after=x%20y")).is_ok_and(|page| page.after.as_deref() == Some("x y"))
        );
        for bad in ["limit=0", "limit=1001", "limit=x", "cursor=a"] {
            assert_eq!(
                authorize_listing(&all, Some(bad)).err().map(|response| response.status()),
                Some(StatusCode::BAD_REQUEST)
            );
        }
        let mut grants = GrantSet::default();
        grants.add(AuthAction::ControlRead, streamcast_auth::ResourcePattern::Collection);
        let some = AuthenticatedHttpCaller::for_test("desk", grants);
        assert_eq!(authorize_listing(&some, None).err().map(|response| response.status()), Some(StatusCode::FORBIDDEN));
    }
}

//! Extensions of the HTTP server for a program that embeds the broker: its own routes, a path prefix and its own
//! authorization.

use std::sync::Arc;

use axum::Router;
use axum::http::{Request, Uri};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use streamcast_auth::{AuthAction, AuthResource, Principal};
use streamcast_proto::is_internal_stream;

/// Access rules of the program that embeds the broker, in place of a policy file.
///
/// They apply to WebSocket and HTTP clients, not to in-process calls or the program's own routes. A WebSocket is checked
/// once, when it opens. Cross-origin browser requests are refused before the rules are asked. Both methods run on
/// threads of the broker, and must neither block nor panic.
pub trait Authorization: Send + Sync + 'static {
    /// The identity of an authenticated client. Its `Display` form names it in the audit log and scopes its idempotency
    /// keys, so it must not contain a secret.
    type Principal: std::fmt::Display + Send + Sync + 'static;

    /// Identifies the client from the request's method, URI and headers. `None` refuses the request with status 401.
    fn authenticate(&self, request: &Request<()>) -> impl Future<Output = Option<Self::Principal>> + Send;

    /// Whether `principal` may perform `action` on the stream named `stream`, which need not exist. `None` stands for
    /// the broker as a whole: listings, metrics, and operations on all streams such as a backup. The web console's
    /// stream, `_console`, also needs [`AuthAction::StatsRead`] on `None`, because it holds the metrics of all streams.
    fn allows(&self, principal: &Self::Principal, action: AuthAction, stream: Option<&str>) -> bool;
}

type Authenticate = dyn Fn(Request<()>) -> BoxFuture<'static, Option<Principal>> + Send + Sync;

/// An [`Authorization`] of any type.
#[derive(Clone)]
pub struct HostAuthorization(Arc<Authenticate>);

impl HostAuthorization {
    /// Erases the type of `rules`.
    pub fn new(rules: impl Authorization) -> Self {
        let rules = Arc::new(rules);
        Self(Arc::new(move |request| {
            let rules = Arc::clone(&rules);
            async move {
                let principal = rules.authenticate(&request).await?;
                Some(Principal::with_rule(principal.to_string(), move |action, resource| match resource {
                    AuthResource::Collection => rules.allows(&principal, action, None),
                    AuthResource::Stream(name) => {
                        // The WebSocket path `//name` reaches the stream `name`, so it must not evade a deny list.
                        let name = name.trim_start_matches('/');
                        rules.allows(&principal, action, Some(name))
                            && (!is_internal_stream(name) || rules.allows(&principal, AuthAction::StatsRead, None))
                    }
                }))
            }
            .boxed()
        }))
    }

    pub(crate) fn authenticate<B>(&self, request: &Request<B>) -> BoxFuture<'static, Option<Principal>> {
        let mut head = Request::new(());
        head.method_mut().clone_from(request.method());
        head.uri_mut().clone_from(request.uri());
        head.headers_mut().clone_from(request.headers());
        (self.0)(head)
    }
}

/// The embedding program's additions to the HTTP server. The default adds nothing.
#[derive(Clone, Default)]
pub struct HostHttpSettings {
    /// Serves the requests that are not for the broker.
    pub routes: Option<Router>,
    /// Path below which the broker is served, with a leading slash and no trailing one.
    pub path_prefix: Option<String>,
    /// Authenticates the requests that an [`Authenticator::delegating`](streamcast_auth::Authenticator::delegating)
    /// leaves anonymous.
    pub authorization: Option<HostAuthorization>,
}

/// Removes `prefix` from the path of `uri`. Returns false, and changes nothing, if the path is not below it.
pub(super) fn strip_path_prefix(uri: &mut Uri, prefix: &str) -> bool {
    let Some(rest) = uri.path().strip_prefix(prefix).filter(|rest| rest.is_empty() || rest.starts_with('/')) else {
        return false;
    };
    let path = if rest.is_empty() { "/" } else { rest };
    let target = uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = target.parse().ok();
    Uri::from_parts(parts).map(|stripped| *uri = stripped).is_ok()
}

//! Authentication and authorization for streamcast-uring.
//!
//! An [`Authenticator`] turns the head of a request ([`AuthRequestHead`]) into a [`Principal`], and
//! [`Principal::allows`] then decides each [`AuthAction`]. Clients authenticate with a password, an API key
//! ([`ApiKeyFile`]), a JSON Web Token or a single-use ticket. `docs/reference/policy-file.md` describes the policy.
//!
//! Among the streamcast crates, this one depends only on `streamcast-proto` and `streamcast-sys`.
//!
//! # Invariants
//!
//! - A request is authenticated before any stream is looked up, so a rejection does not reveal which streams exist.
//! - Password hashing and JWT verification run on a dedicated thread pool with bounded queues. Shard threads use
//!   [`Authenticator::try_authenticate`], which only consults cached results and API key hashes.
//! - Plaintext passwords and keys are never written to disk or logged. Caches are keyed by salted hashes.
//!
//! # Example
//!
//! Without a policy, every client may read and publish, but not manage streams:
//!
//! ```
//! use streamcast_auth::{AuthAction, AuthRequestHead, AuthResource, Authenticator, NonBlockingAuthResult};
//!
//! let headers = [("host", "broker:8765".as_bytes())];
//! let head = AuthRequestHead::new("GET", b"/trades", headers.into_iter(), None);
//! let NonBlockingAuthResult::Authenticated(principal) = Authenticator::public().try_authenticate(&head) else {
//!     unreachable!("no credentials are required");
//! };
//! assert!(principal.allows(AuthAction::DataRead, AuthResource::Stream("trades")));
//! assert!(!principal.allows(AuthAction::ControlMutate, AuthResource::Stream("trades")));
//! ```

mod action;
mod api_key;
mod audit;
mod authenticator;
mod error;
mod event_stream_tickets;
mod group_secret;
mod group_tickets;
mod identity;
mod jwt;
mod policy;
mod principal;
mod quota;
mod random;
mod request;
mod tickets;
mod verify;

pub use action::{AuthAction, AuthResource};
pub use api_key::{ApiKeyFile, ApiKeyRecord, api_key_id, unix_seconds};
pub use audit::{AccessEvent, admit_unauthenticated_line, truncate_field};
pub use authenticator::{
    AuthOutcome, AuthRejection, Authenticator, NonBlockingAuthResult, VerificationRequest, WebSocketAuthorization,
};
pub use error::{AuthConfigFileError, AuthError};
pub use event_stream_tickets::EventStreamTicket;
pub use group_secret::{FORWARDED_HEADER, GroupSecret, SignerSource};
pub use identity::PrincipalIdentity;
pub use policy::file::{
    AnonymousAccessConfig, AuthLimitsConfig, GrantError, GrantsConfig, IpRange, IssuerConfig, PolicyFile,
    PrincipalConfig, RoleConfig, StringOrList,
};
pub use policy::grants::{GrantSet, ResourcePattern};
pub use policy::loaded::{AuthPolicyPaths, hash_password};
pub use policy::overview::{
    ApiKeySummary, AuthPolicySummary, GrantPatternsByAction, JwtIssuerSummary, PrincipalSummary, grants_view,
};
pub use principal::{ANONYMOUS_PRINCIPAL, AuthMethod, Principal};
pub use quota::account::{QuotaAccount, QuotaPermit};
pub use quota::limits::{BrokerCapacity, Quota, QuotaConfig, QuotaExceeded, QuotaLimits};
pub use quota::share::{PoolShare, SharedPool};
pub use quota::table::QuotaTable;
pub use request::credential::{PasswordError, check_password, without_ticket};
pub use request::head::AuthRequestHead;
pub use request::origin::{CrossSiteRules, is_local_request};
pub use request::origin_pattern::is_origin_pattern;
pub use tickets::TICKET_LIFETIME;
pub use verify::limiter::rate_limit_key;

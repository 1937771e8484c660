//! Authentication and authorization of requests.

mod action;
mod api_key;
mod authenticator;
mod error;
mod jwt;
mod policy;
mod principal;
mod request;
mod tickets;
mod verify;

pub use action::{AuthAction, AuthResource};
pub use api_key::{ApiKeyFile, ApiKeyRecord, api_key_id, unix_seconds};
pub use authenticator::{AuthOutcome, AuthRejection, Authenticator, FastAuthResult, SessionGrant, VerificationRequest};
pub use error::AuthError;
pub use policy::file::{
    AnonymousConfig, AuthLimits, GrantsConfig, IpRange, IssuerConfig, PolicyFile, PrincipalConfig, RoleConfig,
    StringOrList,
};
pub use policy::grants::{GrantSet, ResourcePattern};
pub use policy::loaded::{PolicySources, hash_password};
pub use policy::overview::{ApiKeyView, GrantsView, IssuerView, PolicyOverview, PrincipalView, grants_view};
pub use principal::{ANONYMOUS_PRINCIPAL, AuthMethod, Principal};
pub use request::credential::{check_password, without_ticket};
pub use request::head::AuthRequestHead;
pub use request::origin::is_local_request;
pub use tickets::TICKET_LIFETIME;
pub use verify::limiter::rate_limit_key;

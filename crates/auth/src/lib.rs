//! Authentication and authorization of requests.

mod action;
mod cache;
mod credential;
mod doubts;
mod error;
mod file;
mod gate;
mod grants;
mod head;
mod keyring;
mod keys;
mod limiter;
mod origin;
mod overview;
mod policy;
mod pool;
mod principal;
mod tickets;
mod token;
mod unverified;

pub use action::{AuthAction, AuthResource};
pub use credential::{check_password, without_ticket};
pub use error::AuthError;
pub use file::{GrantsConfig, PolicyFile, StringOrList};
pub use gate::{AuthOutcome, AuthRejection, Authenticator, FastAuthResult, SessionGrant, VerificationRequest};
pub use grants::{GrantSet, ResourcePattern};
pub use head::AuthRequestHead;
pub use keys::{ApiKeyFile, ApiKeyRecord, api_key_id, unix_seconds};
pub use limiter::rate_limit_key;
pub use origin::is_local_request;
pub use overview::{ApiKeyView, GrantsView, IssuerView, PolicyOverview, PrincipalView, grants_view};
pub use policy::{PolicySources, hash_password};
pub use principal::{ANONYMOUS_PRINCIPAL, AuthMethod, Principal};
pub use tickets::TICKET_LIFETIME;

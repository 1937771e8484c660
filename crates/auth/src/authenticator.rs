//! Request authentication. Every request goes through the [`Authenticator`] before any stream is looked up.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, Weak};
use std::time::{Duration, Instant, SystemTime};

use streamcast_sys::PanicMonitor;

use super::action::{AuthAction, AuthResource};
use super::error::AuthError;
use super::principal::Principal;
use super::tickets::TicketStore;
use crate::audit::{AccessEvent, AccessLog};
use crate::event_stream_tickets::{EventStreamTicket, EventStreamTicketStore};
use crate::group_secret::GroupSecret;
use crate::group_tickets::{self, RedeemedTickets};
use crate::policy::grants::GrantSet;
use crate::policy::loaded::{AuthPolicyPaths, CompiledAuthPolicy};
use crate::policy::overview::AuthPolicySummary;
use crate::policy::reload::{ReloadScope, SeenAuthFiles};
use crate::quota::account::QuotaAccount;
use crate::quota::limits::Tenancy;
use crate::quota::table::QuotaTable;
use crate::request::credential::{Credential, CredentialFingerprint, PresentedCredential, presented_credential};
use crate::request::head::AuthRequestHead;
use crate::request::origin::{self, CrossSiteRules};
use crate::request::proxies;
use crate::verify::limiter::FailedLoginRateLimiter;
use crate::verify::pool::{CredentialVerificationResult, CredentialVerifierPool, VerificationCallback};

/// Maximum time that a request waits for its password or token to be verified.
const VERIFICATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Result of authenticating a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthOutcome {
    /// Authentication succeeded, or anonymous access is allowed; the request runs with this principal's permissions.
    Principal(Principal),
    /// The request is unauthenticated: it has no credentials, and the access policy has no `[anonymous]` section.
    Anonymous,
    /// Authentication rejected the request for the given reason, before any permission check.
    Refused(AuthRejection),
}

/// Reason why authentication rejected a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthRejection {
    /// The request is rejected because its credential is malformed, wrong, unknown, revoked or expired.
    Credentials,
    /// The request is rejected because its `Origin` header is not allowed.
    Origin,
    /// The request is rejected because there is no policy and its `Host` header may be the result of DNS rebinding.
    Host,
    /// The request is rejected because its IP address has made too many failed login attempts.
    TooManyFailures,
    /// The request is rejected because its credential cannot be verified right now: the verification queue is full, the
    /// wait timed out, or the JWT issuer's keys are unavailable.
    Busy,
}

/// Result of a non-blocking authentication attempt, as made on a shard thread.
pub enum NonBlockingAuthResult {
    /// The request is authenticated as this principal.
    Authenticated(Principal),
    /// The credential is not cached and must be verified with [`Authenticator::verify`].
    NeedsVerification(VerificationRequest),
    /// The non-blocking check cannot admit the request, which is invalid, lacks credentials or uses a WebSocket ticket.
    /// The caller must pass it to [`Authenticator::authenticate`].
    NeedsSlowPath,
}

/// A password or token to be verified on the verification thread pool.
pub struct VerificationRequest {
    policy: Arc<CompiledAuthPolicy>,
    credential: Credential,
    fingerprint: CredentialFingerprint,
    peer: Option<IpAddr>,
}

/// The authorization under which a WebSocket was opened, kept for revalidation after a policy reload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebSocketAuthorization {
    /// Principal that opened the connection.
    pub principal: Principal,
    /// Action that the connection performs: reading or publishing.
    pub action: AuthAction,
    /// Name of the stream that the connection was authorized for; `None` if any stream will do.
    pub stream: Option<String>,
}

impl WebSocketAuthorization {
    /// Returns whether `principal` may perform the action.
    #[must_use]
    pub fn is_granted_to(&self, principal: &Principal) -> bool {
        match &self.stream {
            Some(stream) => principal.allows(self.action, AuthResource::Stream(stream)),
            None => principal.may_allow(self.action),
        }
    }
}

/// Authenticates requests against the current policy. Clones share their state and can be used on any thread.
#[derive(Clone)]
pub struct Authenticator(Arc<AuthenticatorInner>);

struct AuthenticatorInner {
    sources: AuthPolicyPaths,
    policy: RwLock<Option<Arc<CompiledAuthPolicy>>>,
    /// Locked for a whole reload, so that an older version of the files cannot replace a newer one.
    seen_files: Mutex<SeenAuthFiles>,
    has_reload_failed: AtomicBool,
    pool: Option<CredentialVerifierPool>,
    limiter: Arc<FailedLoginRateLimiter>,
    tickets: TicketStore,
    access_log: AccessLog,
    quotas: QuotaTable,
    group_secret: OnceLock<GroupSecret>,
    cross_site: OnceLock<CrossSiteRules>,
    redeemed: RedeemedTickets,
    event_stream_tickets: EventStreamTicketStore,
    salt: [u8; 32],
    /// Incremented whenever a reload installs a new policy.
    generation: AtomicU64,
    public: Principal,
    /// Principal for [the operator](AuthRequestHead::is_operator) when no policy is configured.
    operator: Principal,
    /// See [`Authenticator::delegating`].
    is_delegating: bool,
}

impl std::fmt::Debug for Authenticator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gate").field("generation", &self.generation()).finish_non_exhaustive()
    }
}

enum CredentialCacheLookupResult {
    Done(AuthOutcome),
    /// The request's credential is malformed; the caller still has to record the failed login for rate limiting.
    Malformed,
    Ticket(String),
    NeedsVerification(VerificationRequest),
}

impl Authenticator {
    /// Creates an authenticator without a policy, which treats every request as the principal `public`.
    #[must_use]
    pub fn public() -> Self {
        Self(Arc::new(AuthenticatorInner::new(AuthPolicyPaths::default(), None, Principal::public())))
    }

    /// Creates an authenticator without a policy that additionally gives [the operator](AuthRequestHead::is_operator)
    /// control access. Used by a broker that has a registry.
    #[must_use]
    pub fn public_with_local_control() -> Self {
        let local = Principal::new("public", GrantSet::all(), None);
        Self(Arc::new(AuthenticatorInner::new(AuthPolicyPaths::default(), None, local)))
    }

    /// Creates an authenticator that only checks origins and redeems tickets. Every other request is
    /// [`AuthOutcome::Anonymous`], and the caller authenticates it.
    #[must_use]
    pub fn delegating() -> Self {
        let inner = AuthenticatorInner::new(AuthPolicyPaths::default(), None, Principal::public());
        Self(Arc::new(AuthenticatorInner { is_delegating: true, ..inner }))
    }

    /// Loads the policy and starts the verification threads, each of which calls `init_thread` first. Without any
    /// source, returns [`Authenticator::public`].
    ///
    /// # Errors
    /// [`AuthError`] if the policy or key file is unreadable or invalid, or a thread cannot be spawned.
    pub fn open(
        sources: &AuthPolicyPaths,
        init_thread: impl Fn() + Send + Clone + 'static,
        panic_monitor: &PanicMonitor,
    ) -> Result<Self, AuthError> {
        if !sources.is_configured() {
            return Ok(Self::public());
        }
        let policy = CompiledAuthPolicy::load(sources)?;
        let threads = policy.limits.threads;
        let mut failed = None;
        let state = Arc::new_cyclic(|weak: &Weak<AuthenticatorInner>| {
            let mut state = AuthenticatorInner::new(sources.clone(), Some(Arc::new(policy)), Principal::public());
            let weak = Weak::clone(weak);
            let current = move || weak.upgrade().and_then(|state| state.policy());
            match CredentialVerifierPool::start(
                threads,
                init_thread,
                panic_monitor,
                Arc::clone(&state.limiter),
                current,
            ) {
                Ok(pool) => state.pool = Some(pool),
                Err(error) => failed = Some(error),
            }
            state
        });
        failed.map_or(Ok(Self(state)), Err)
    }

    /// Returns whether access is restricted: by a policy file, a key file or [delegation](Self::delegating).
    #[must_use]
    pub fn has_policy(&self) -> bool {
        self.0.sources.is_configured() || self.0.is_delegating
    }

    /// Returns a summary of the current policy without secrets; `None` if there is no policy.
    #[must_use]
    pub fn overview(&self) -> Option<AuthPolicySummary> {
        self.0.policy().map(|policy| policy.overview(SystemTime::now()))
    }

    /// Reloads the policy file, the key file and the keys of token issuers, which clears the credential cache.
    ///
    /// # Errors
    /// [`AuthError`] if a file is unreadable or invalid. That file's previous contents stay in force, and changes to
    /// the other file still apply.
    pub fn reload(&self) -> Result<(), AuthError> {
        let started = Instant::now();
        let outcome = self.0.reload(ReloadScope::All);
        if let Some(policy) = self.0.policy() {
            policy.refresh_keys_older_than(started);
        }
        outcome.map(drop)
    }

    /// Loads the policy file and the key file if their contents have changed, and returns whether a new policy is in
    /// force. Call it periodically: a policy file is loaded only once two calls have found the same contents.
    ///
    /// # Errors
    /// As for [`Self::reload`]. The same contents are not tried again.
    pub fn reload_if_changed(&self) -> Result<bool, AuthError> {
        self.0.reload(ReloadScope::Changed)
    }

    /// Returns whether the last attempt to reload the policy file or the key file failed.
    #[must_use]
    pub fn has_reload_failed(&self) -> bool {
        self.0.has_reload_failed.load(Ordering::Relaxed)
    }

    /// Returns the number of token issuers whose last JWKS refresh failed.
    #[must_use]
    pub fn failing_issuers(&self) -> usize {
        self.0.policy().map_or(0, |policy| policy.failing_issuers())
    }

    /// Returns a counter that changes whenever a new policy takes effect or an issuer withdraws a signing key.
    #[must_use]
    pub fn generation(&self) -> u64 {
        let reloads = self.0.generation.load(Ordering::Acquire);
        let policy = self.0.sources.is_configured().then(|| self.0.policy()).flatten();
        reloads << 32 | u64::from(policy.map_or(0, |policy| policy.key_withdrawals()))
    }

    /// Revalidates a connection's grant against the current policy. Returns the updated principal, or `None` if access
    /// has been revoked.
    #[must_use]
    pub fn revalidate(&self, grant: &WebSocketAuthorization) -> Option<Principal> {
        let Some(policy) = self.0.policy() else { return Some(grant.principal.clone()) };
        let updated = policy.revalidate(&grant.principal, SystemTime::now());
        updated.filter(|updated| grant.is_granted_to(updated))
    }

    /// Returns the table of quota accounts.
    #[must_use]
    pub fn quotas(&self) -> &QuotaTable {
        &self.0.quotas
    }

    /// Returns the quota account of `principal`, or `None` if no quota applies. A client without credentials has the
    /// account of its address `client`, if that is given.
    #[must_use]
    pub fn quota_account(&self, principal: &Principal, client: Option<IpAddr>) -> Option<QuotaAccount> {
        let tenancy = match self.has_policy() {
            true => self.0.policy().map_or(Tenancy::Shared, |policy| policy.tenancy),
            false => Tenancy::NoPolicy,
        };
        self.0.quotas.account(principal, client, tenancy, Instant::now())
    }

    /// Writes an access to the audit log, unless the same one was logged within the last minute.
    pub fn log_access(&self, event: &AccessEvent<'_>) {
        self.0.access_log.record(event);
    }

    /// Returns the unverified API key id or user name of a request, for the audit log. An unknown user name is
    /// withheld, because it may be a misplaced password.
    #[must_use]
    pub fn presented_identity(&self, head: &AuthRequestHead<'_>) -> Option<String> {
        match presented_credential(head) {
            PresentedCredential::Credential(Credential::Key(key)) => crate::api_key_id(&key).map(str::to_owned),
            PresentedCredential::Credential(Credential::Password { user, .. }) => {
                self.0.policy()?.has_user(&user).then_some(user)
            }
            _ => None,
        }
    }

    /// Sets the configured rules for browser requests. Later calls do nothing.
    pub fn set_cross_site_rules(&self, rules: CrossSiteRules) {
        self.0.cross_site.get_or_init(|| rules);
    }

    /// Returns whether `origin` is allowed by the policy's `origins` or by the [`CrossSiteRules`].
    #[must_use]
    pub fn is_origin_listed(&self, origin: &[u8]) -> bool {
        origin::is_listed(origin, &self.0.cross_site().origins)
            || self.0.policy().is_some_and(|policy| origin::is_listed(origin, &policy.origins))
    }

    /// Returns whether a broker without a policy accepts the request's `Origin` and `Host`. Takes no lock.
    #[must_use]
    pub fn accepts_without_policy(&self, head: &AuthRequestHead<'_>) -> bool {
        self.0.check_without_policy(head).is_ok()
    }

    /// Returns whether `peer` is in the policy's `trusted_proxies`.
    #[must_use]
    pub fn is_trusted_proxy(&self, peer: IpAddr) -> bool {
        self.0.policy().is_some_and(|policy| proxies::is_trusted(peer, &policy.trusted_proxies))
    }

    /// Returns the client's IP address: the peer, or if that is a trusted proxy, the last `X-Forwarded-For` entry that
    /// is not.
    #[must_use]
    pub fn client_address(&self, head: &AuthRequestHead<'_>) -> Option<IpAddr> {
        match self.0.policy() {
            Some(policy) => client_address(head, &policy),
            None => head.peer.map(|peer| peer.to_canonical()),
        }
    }

    /// Authenticates a request if that is possible without blocking. Redeems no ticket and counts no failure.
    #[must_use]
    pub fn try_authenticate(&self, head: &AuthRequestHead<'_>) -> NonBlockingAuthResult {
        match self.0.lookup(head) {
            CredentialCacheLookupResult::Done(AuthOutcome::Principal(principal)) => {
                NonBlockingAuthResult::Authenticated(principal)
            }
            CredentialCacheLookupResult::NeedsVerification(request) => {
                NonBlockingAuthResult::NeedsVerification(request)
            }
            CredentialCacheLookupResult::Done(AuthOutcome::Anonymous | AuthOutcome::Refused(_))
            | CredentialCacheLookupResult::Malformed
            | CredentialCacheLookupResult::Ticket(_) => NonBlockingAuthResult::NeedsSlowPath,
        }
    }

    /// Queues a credential for verification. `done` runs on the verification thread once
    /// [`Authenticator::try_authenticate`] can be retried.
    ///
    /// Returns false, without calling `done`, if the queue is full.
    #[must_use]
    pub fn verify(&self, request: VerificationRequest, done: impl FnOnce() + Send + 'static) -> bool {
        self.0.verify(request, Box::new(|_| done()))
    }

    /// Authenticates a request, waiting up to 10 seconds for a password or token to be verified. Does not authorize the
    /// request or look up any stream.
    pub async fn authenticate(&self, head: &AuthRequestHead<'_>) -> AuthOutcome {
        self.authenticate_within(head, VERIFICATION_TIMEOUT).await
    }

    async fn authenticate_within(&self, head: &AuthRequestHead<'_>, timeout: Duration) -> AuthOutcome {
        let rejected = AuthOutcome::Refused(AuthRejection::Credentials);
        let deadline = tokio::time::Instant::now() + timeout;
        loop {
            let request = match self.0.lookup(head) {
                CredentialCacheLookupResult::Done(outcome) => return outcome,
                CredentialCacheLookupResult::Malformed => {
                    self.0.count_failure(head);
                    return rejected;
                }
                // Invalid tickets do not count as failures: tickets cannot be guessed, and any web page could otherwise
                // get its visitors blocked.
                CredentialCacheLookupResult::Ticket(ticket) => {
                    if let Some(secret) = self.group_secret() {
                        group_tickets::learn_issuer(secret, &ticket).await;
                    }
                    let found =
                        (head.for_websocket || head.for_event_stream).then(|| self.0.redeem(&ticket, head)).flatten();
                    return found.map_or(rejected, AuthOutcome::Principal);
                }
                CredentialCacheLookupResult::NeedsVerification(request) => request,
            };
            let policy = Arc::clone(&request.policy);
            let (sender, receiver) = tokio::sync::oneshot::channel();
            let done: VerificationCallback = Box::new(move |result| drop(sender.send(result.clone())));
            if !self.0.verify(request, done) {
                return AuthOutcome::Refused(AuthRejection::Busy);
            }
            // If waiting times out, the credential is still verified in the background and the result is cached for the
            // client's retry.
            let Ok(Ok(result)) = tokio::time::timeout_at(deadline, receiver).await else {
                return AuthOutcome::Refused(AuthRejection::Busy);
            };
            // Authenticate again if the access policy was reloaded while the credential was being verified, because the
            // result may be stale.
            if !self.0.policy().is_some_and(|current| Arc::ptr_eq(&current, &policy)) {
                continue;
            }
            return match result {
                CredentialVerificationResult::Valid(principal) => AuthOutcome::Principal(principal),
                CredentialVerificationResult::Invalid => rejected,
                CredentialVerificationResult::Undecided => AuthOutcome::Refused(AuthRejection::Busy),
                CredentialVerificationResult::Blocked => AuthOutcome::Refused(AuthRejection::TooManyFailures),
            };
        }
    }

    /// Issues a single-use ticket for `principal`, valid for [`TICKET_LIFETIME`](crate::TICKET_LIFETIME). Returns
    /// `None` if the ticket limit is reached.
    #[must_use]
    pub fn issue_ticket(&self, principal: &Principal) -> Option<String> {
        // The local store enforces the limit on both kinds of ticket. One that any node accepts counts until it expires.
        let local = self.0.tickets.issue(principal, Instant::now())?;
        let shared = self.group_secret().and_then(|secret| group_tickets::issue(secret, principal, SystemTime::now()));
        Some(shared.unwrap_or(local))
    }

    /// Lets the ticket that authenticated `principal` reopen its event stream for the next two minutes.
    pub fn renew_ticket(&self, ticket: EventStreamTicket, principal: &Principal) {
        self.0.event_stream_tickets.renew(ticket, principal, Instant::now());
    }

    /// Signs the identity of a ticket's `principal` for the node to which its event stream is forwarded. Returns `None`
    /// without replication.
    #[must_use]
    pub fn seal_ticket_holder(&self, principal: &Principal) -> Option<String> {
        group_tickets::issue(self.group_secret()?, principal, SystemTime::now())
    }

    /// Renews `ticket` for the result of another node's [`Self::seal_ticket_holder`]. The caller must have verified that a
    /// node of the group has just sent both.
    pub fn adopt_ticket(&self, ticket: EventStreamTicket, sealed_holder: &str) {
        if let Some(holder) = self.group_secret().and_then(|secret| group_tickets::principal_of(secret, sealed_holder))
        {
            self.renew_ticket(ticket, &holder);
        }
    }

    /// Returns the number of tickets that can reopen an event stream.
    #[must_use]
    pub fn event_stream_tickets(&self) -> usize {
        self.0.event_stream_tickets.count(Instant::now())
    }

    /// Sets the seed of the key with which this node of a replicated broker signs tickets and forwarded requests.
    /// Later calls do nothing.
    pub fn set_group_secret(&self, secret: &[u8; 32]) {
        self.0.group_secret.get_or_init(|| GroupSecret::new(secret));
    }

    /// Returns the secret of a replicated broker.
    #[must_use]
    pub fn group_secret(&self) -> Option<&GroupSecret> {
        self.0.group_secret.get()
    }
}

impl AuthenticatorInner {
    fn new(sources: AuthPolicyPaths, policy: Option<Arc<CompiledAuthPolicy>>, operator: Principal) -> Self {
        let mut salt = [0; 32];
        crate::random::fill_random(&mut salt);
        Self {
            sources,
            policy: RwLock::new(policy),
            seen_files: Mutex::default(),
            has_reload_failed: AtomicBool::new(false),
            pool: None,
            limiter: Arc::new(FailedLoginRateLimiter::new()),
            tickets: TicketStore::default(),
            access_log: AccessLog::default(),
            quotas: QuotaTable::default(),
            group_secret: OnceLock::new(),
            cross_site: OnceLock::new(),
            redeemed: RedeemedTickets::default(),
            event_stream_tickets: EventStreamTicketStore::default(),
            salt,
            generation: AtomicU64::new(0),
            public: Principal::public(),
            operator,
            is_delegating: false,
        }
    }

    fn policy(&self) -> Option<Arc<CompiledAuthPolicy>> {
        self.policy.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns whether a new policy was installed.
    fn reload(&self, scope: ReloadScope) -> Result<bool, AuthError> {
        let mut seen = self.seen_files.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(previous) = self.policy() else { return Ok(false) };
        let mut files = Cow::Borrowed(&previous.files);
        let outcome = seen.read_into(&mut files, &self.sources, scope);
        self.has_reload_failed.store(seen.has_failed(), Ordering::Relaxed);
        let has_changed = matches!(&files, Cow::Owned(files) if *files != previous.files);
        let is_new = has_changed || scope == ReloadScope::All && outcome.is_ok();
        if is_new {
            let policy = CompiledAuthPolicy::from_files(files.into_owned(), &self.sources, Some(&previous))
                .inspect_err(|_| self.has_reload_failed.store(true, Ordering::Relaxed))?;
            *self.policy.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(policy));
            self.generation.fetch_add(1, Ordering::Release);
        }
        outcome.map(|()| is_new)
    }

    fn cross_site(&self) -> &CrossSiteRules {
        static DEFAULT: CrossSiteRules = CrossSiteRules { origins: Vec::new(), allows_any_host: false };
        self.cross_site.get().unwrap_or(&DEFAULT)
    }

    fn check_without_policy(&self, head: &AuthRequestHead<'_>) -> Result<(), AuthRejection> {
        let rules = self.cross_site();
        rules.allows_host(head).then_some(()).ok_or(AuthRejection::Host)?;
        // There are no credentials to protect, so the `Authorization` header does not matter.
        let head = AuthRequestHead { authorization: None, ..*head };
        origin::is_allowed(&head, &rules.origins).then_some(()).ok_or(AuthRejection::Origin)
    }

    fn lookup(&self, head: &AuthRequestHead<'_>) -> CredentialCacheLookupResult {
        if self.is_delegating {
            return match presented_credential(head) {
                _ if !origin::is_allowed(head, &self.cross_site().origins) => {
                    CredentialCacheLookupResult::Done(AuthOutcome::Refused(AuthRejection::Origin))
                }
                PresentedCredential::Credential(Credential::Ticket(ticket)) => {
                    CredentialCacheLookupResult::Ticket(ticket)
                }
                _ => CredentialCacheLookupResult::Done(AuthOutcome::Anonymous),
            };
        }
        let Some(policy) = self.policy() else {
            if let Err(rejection) = self.check_without_policy(head) {
                return CredentialCacheLookupResult::Done(AuthOutcome::Refused(rejection));
            }
            let principal = if head.is_operator { &self.operator } else { &self.public };
            return CredentialCacheLookupResult::Done(AuthOutcome::Principal(principal.clone()));
        };
        if !origin::is_allowed(head, &policy.origins) && !origin::is_allowed(head, &self.cross_site().origins) {
            return CredentialCacheLookupResult::Done(AuthOutcome::Refused(AuthRejection::Origin));
        }
        let credential = match presented_credential(head) {
            PresentedCredential::Missing => {
                let anonymous = policy.anonymous().cloned();
                return CredentialCacheLookupResult::Done(
                    anonymous.map_or(AuthOutcome::Anonymous, AuthOutcome::Principal),
                );
            }
            PresentedCredential::Malformed => return CredentialCacheLookupResult::Malformed,
            PresentedCredential::Credential(Credential::Ticket(ticket)) => {
                return CredentialCacheLookupResult::Ticket(ticket);
            }
            PresentedCredential::Credential(Credential::Key(key)) => {
                // Invalid API keys do not count as failures: keys cannot be guessed, and a client may retry a revoked
                // key forever.
                let found = policy.verify_api_key(&key, SystemTime::now());
                return CredentialCacheLookupResult::Done(
                    found.map_or(AuthOutcome::Refused(AuthRejection::Credentials), AuthOutcome::Principal),
                );
            }
            PresentedCredential::Credential(credential) => credential,
        };
        let now = Instant::now();
        let peer = client_address(head, &policy);
        let fingerprint = credential.fingerprint(&self.salt);
        let cached = match policy.cached(&fingerprint, now) {
            Some(Ok(found)) if found.expires().is_none_or(|expires| SystemTime::now() < expires) => Some(found),
            Some(Err(error)) if error.is_undecided() => {
                return CredentialCacheLookupResult::Done(AuthOutcome::Refused(AuthRejection::Busy));
            }
            // A cached rejection does not count against the client's rate limit again: it was counted when the
            // credential was verified, and repeating a credential is not a new guess.
            Some(_) => return CredentialCacheLookupResult::Done(AuthOutcome::Refused(AuthRejection::Credentials)),
            None => None,
        };
        // Passwords can be guessed, so a client that is blocked for failed logins is rejected even if its password is
        // cached as valid.
        let is_password = matches!(credential, Credential::Password { .. });
        // Password guesses that are still queued may exhaust a client's limit of failed logins, so even a cached
        // password may have to wait for them. Read the queued count before the failure count, so that a guess that
        // moves from one to the other is not missed.
        let pool = self.pool.as_ref().filter(|_| is_password && !head.is_reattempt);
        let pending_attempts =
            peer.zip(pool).map_or(0.0, |(peer, pool)| pool.pending_attempts(peer, policy.failure_rate(), now));
        let is_rate_limited = cached.is_none() || is_password;
        if is_rate_limited && peer.is_some_and(|peer| self.limiter.is_blocked(peer, policy.failure_rate(), now)) {
            return CredentialCacheLookupResult::Done(AuthOutcome::Refused(AuthRejection::TooManyFailures));
        }
        let must_queue = pending_attempts > 0.0
            && peer.is_some_and(|peer| self.limiter.would_block(peer, pending_attempts, policy.failure_rate(), now));
        match cached.filter(|_| !must_queue) {
            Some(principal) => CredentialCacheLookupResult::Done(AuthOutcome::Principal(principal)),
            None => CredentialCacheLookupResult::NeedsVerification(VerificationRequest {
                policy,
                credential,
                fingerprint,
                peer,
            }),
        }
    }

    fn verify(&self, request: VerificationRequest, done: VerificationCallback) -> bool {
        let VerificationRequest { policy, credential, fingerprint, peer } = request;
        self.pool.as_ref().is_some_and(|pool| pool.submit(&policy, credential, fingerprint, peer, done))
    }

    fn redeem(&self, ticket: &str, head: &AuthRequestHead<'_>) -> Option<Principal> {
        let shared = || self.redeemed.redeem(self.group_secret.get()?, ticket, SystemTime::now());
        let renewed = || self.event_stream_tickets.get(EventStreamTicket::of(head)?, Instant::now());
        let principal = self.tickets.redeem(ticket, Instant::now()).or_else(shared).or_else(renewed)?;
        if self.is_delegating {
            return Some(principal);
        }
        let current = self.policy()?.revalidate(&principal, SystemTime::now())?;
        Some(current.with_authorization(principal.authorization()))
    }

    fn count_failure(&self, head: &AuthRequestHead<'_>) {
        let Some(policy) = self.policy() else { return };
        if let Some(peer) = client_address(head, &policy) {
            self.limiter.record_and_log(peer, policy.failure_rate(), Instant::now());
        }
    }
}

fn client_address(head: &AuthRequestHead<'_>, policy: &CompiledAuthPolicy) -> Option<IpAddr> {
    proxies::client_address(head, &policy.trusted_proxies)
}

#[cfg(test)]
mod tests;

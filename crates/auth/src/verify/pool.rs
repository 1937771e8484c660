//! Thread pool that verifies passwords and tokens. Its queues are bounded, and concurrent requests with the same
//! credential share one verification.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded, select_biased};
use streamcast_sys::PanicMonitor;

use super::limiter::{AuthFailureRateLimit, FailedLoginRateLimiter, rate_limit_key};
use crate::error::AuthError;
use crate::jwt::issuer::CredentialError;
use crate::policy::loaded::CompiledAuthPolicy;
use crate::principal::Principal;
use crate::request::credential::{Credential, CredentialFingerprint};

/// Capacity of the password queue. With expensive hashes or few threads, clients at the back may time out first.
const MAX_QUEUED_PASSWORDS: usize = 512;
/// Capacity of the token queue. Tokens verify about 100 times faster than passwords and have priority. After a restart,
/// every client may present a different token at once.
const MAX_QUEUED_TOKENS: usize = 16_384;
/// Interval at which an idle verification thread checks whether a JWKS refresh is due.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Result of verifying a credential on the thread pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CredentialVerificationResult {
    /// The credential is valid and authenticates this principal.
    Valid(Principal),
    /// Verification found the password or JWT to be invalid.
    Invalid,
    /// The credential was not verified, because the client's IP address is blocked after too many failed logins.
    Blocked,
    /// Verification was inconclusive, because the signing keys of the JWT's issuer are unavailable.
    Undecided,
}

impl CredentialVerificationResult {
    fn from_error(error: CredentialError) -> Self {
        if error.is_undecided() { Self::Undecided } else { Self::Invalid }
    }
}

/// Callback that runs on the verification thread with the result.
pub(crate) type VerificationCallback = Box<dyn FnOnce(&CredentialVerificationResult) + Send>;

/// Key by which concurrent verifications of one credential are deduplicated: its fingerprint, a pointer to the policy
/// and, only for a client that is close to its limit of failed logins, that client's IP address or IPv6 /64.
type VerificationDedupKey = (CredentialFingerprint, usize, Option<IpAddr>);

/// A queued credential verification.
struct VerificationJob {
    id: VerificationDedupKey,
    policy: Arc<CompiledAuthPolicy>,
    credential: Credential,
    /// Client IP address against which a failed verification is counted for rate limiting.
    peer: Option<IpAddr>,
}

/// Requests from one client IP address (or IPv6 /64) that wait for the same credential to be verified.
struct RequestsAwaitingVerification {
    /// Client IP address of the first request that waits for the credential's verification.
    peer: Option<IpAddr>,
    /// Client IP address (or IPv6 /64) against which the password guess counts while it awaits verification; `None` for
    /// JWTs and cached passwords.
    attempt_key: Option<IpAddr>,
    callbacks: Vec<VerificationCallback>,
}

/// All requests that wait for one credential to be verified, grouped by client IP address (or IPv6 /64).
type VerificationWaitersByIp = HashMap<Option<IpAddr>, RequestsAwaitingVerification>;

/// Thread pool for verifying passwords and tokens. The threads exit when the pool is dropped.
pub(crate) struct CredentialVerifierPool {
    tokens: Sender<Box<VerificationJob>>,
    passwords: Sender<Box<VerificationJob>>,
    shared: Arc<CredentialVerifierQueues>,
}

struct CredentialVerifierQueues {
    waiting: Mutex<HashMap<VerificationDedupKey, VerificationWaitersByIp>>,
    limiter: Arc<FailedLoginRateLimiter>,
    /// Number of passwords awaiting verification, per client IP address (or IPv6 /64). Zero counts are removed.
    pending_attempts: Mutex<HashMap<IpAddr, u32>>,
    /// Per-client count of logins that were dropped because the password verification queue was full. They never block
    /// a client, since the passwords may be correct. They still count as pending guesses, because being dropped reveals
    /// that a password is not in the cache of valid ones.
    overflowed: FailedLoginRateLimiter,
    /// Token verifications parked while another thread fetches the issuer's JWKS, so that the worker can continue with
    /// other jobs.
    parked: Mutex<VecDeque<VerificationJob>>,
}

impl CredentialVerifierPool {
    /// Spawns the verification threads, each of which calls `init_thread` first. `current` returns the policy whose
    /// JWKS the threads refresh.
    ///
    /// # Errors
    /// [`AuthError::Thread`] if a thread cannot be spawned.
    pub(crate) fn start(
        threads: u32,
        init_thread: impl Fn() + Send + Clone + 'static,
        panic_monitor: &PanicMonitor,
        limiter: Arc<FailedLoginRateLimiter>,
        current: impl Fn() -> Option<Arc<CompiledAuthPolicy>> + Send + Clone + 'static,
    ) -> Result<Self, AuthError> {
        let ((tokens, token_queue), (passwords, password_queue)) =
            (bounded(MAX_QUEUED_TOKENS), bounded(MAX_QUEUED_PASSWORDS));
        let queues = [token_queue, password_queue];
        let (waiting, pending_attempts, parked) = Default::default();
        let shared = Arc::new(CredentialVerifierQueues {
            waiting,
            limiter,
            pending_attempts,
            overflowed: FailedLoginRateLimiter::new(),
            parked,
        });
        for number in 0..threads {
            let (queues, shared, current) = (queues.clone(), Arc::clone(&shared), current.clone());
            let (name, init_thread) = (format!("auth-{number}"), init_thread.clone());
            let guard = panic_monitor.guard("credential verification thread");
            std::thread::Builder::new()
                .name(name)
                .spawn(move || {
                    let _guard = guard;
                    init_thread();
                    run(&queues, &shared, &current);
                })
                .map_err(AuthError::Thread)?;
        }
        Ok(Self { tokens, passwords, shared })
    }

    /// Queues a credential for verification and calls `done` with the result. Returns false, without calling `done`, if
    /// the queue is full.
    #[must_use]
    pub(crate) fn submit(
        &self,
        policy: &Arc<CompiledAuthPolicy>,
        credential: Credential,
        fingerprint: CredentialFingerprint,
        peer: Option<IpAddr>,
        done: VerificationCallback,
    ) -> bool {
        let (is_password, now) = (matches!(credential, Credential::Password { .. }), Instant::now());
        let rate = policy.failure_rate();
        // A client close to its limit of failed logins must not share another client's verification of the same
        // password: its correct guess could then overtake its earlier wrong guesses and evade the limit.
        let must_queue = |peer: &IpAddr| {
            is_password && self.shared.limiter.would_block(*peer, self.pending_attempts(*peer, rate, now), rate, now)
        };
        let id = (fingerprint, Arc::as_ptr(policy) as usize, peer.filter(must_queue).map(rate_limit_key));
        let mut waiting = self.shared.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        let attempt_key =
            peer.filter(|_| is_password && policy.cache.get(&fingerprint, now).is_none()).map(rate_limit_key);
        if !waiting.contains_key(&id) {
            let queue = if is_password { &self.passwords } else { &self.tokens };
            if queue.try_send(Box::new(VerificationJob { id, policy: Arc::clone(policy), credential, peer })).is_err() {
                if let Some(attempt_key) = attempt_key {
                    self.shared.overflowed.record_failure(attempt_key, rate, now);
                }
                return false;
            }
        }
        // Count a password guess towards each client's pending login attempts, even when several clients sent the same
        // password and it is hashed only once.
        let waiters = waiting.entry(id).or_default().entry(peer.map(rate_limit_key)).or_insert_with(|| {
            if let Some(attempt_key) = attempt_key {
                *self.shared.pending_attempts().entry(attempt_key).or_default() += 1;
            }
            RequestsAwaitingVerification { peer, attempt_key, callbacks: Vec::new() }
        });
        waiters.callbacks.push(done);
        true
    }

    /// Returns the number of password attempts from `peer` not yet counted as failures: queued, in progress or rejected
    /// by a full queue.
    pub(crate) fn pending_attempts(&self, peer: IpAddr, rate: AuthFailureRateLimit, now: Instant) -> f64 {
        let waiting = self.shared.pending_attempts().get(&rate_limit_key(peer)).copied().unwrap_or(0);
        f64::from(waiting) + self.shared.overflowed.failure_count(peer, rate, now)
    }
}

fn run(
    [tokens, passwords]: &[Receiver<Box<VerificationJob>>; 2],
    shared: &CredentialVerifierQueues,
    current: &impl Fn() -> Option<Arc<CompiledAuthPolicy>>,
) {
    loop {
        let next = select_biased! {
            recv(tokens) -> job => job.map(Some),
            recv(passwords) -> job => job.map(Some),
            default(IDLE_POLL_INTERVAL) => Ok(None),
        };
        match next {
            Ok(Some(job)) => shared.process(*job),
            Ok(None) => {}
            Err(_) => return,
        }
        // Refresh the issuers' JWKS after each verification too, not only when idle. Otherwise sustained load could
        // keep a revoked signing key valid.
        if let Some(policy) = current() {
            policy.refresh_keys(Instant::now());
        }
        while let Some(job) = shared.unpark() {
            shared.process(job);
        }
    }
}

impl CredentialVerifierQueues {
    fn pending_attempts(&self) -> MutexGuard<'_, HashMap<IpAddr, u32>> {
        self.pending_attempts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Verifies a credential and notifies the waiting requests, or defers the job until a JWKS refresh ends. If the
    /// job's client is blocked for failed logins, only that client's requests are answered, and the job is retried for
    /// the next waiting client.
    fn process(&self, mut job: VerificationJob) {
        let id = job.id;
        while let Some(outcome) = self.verify(&job) {
            let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
            let mut all = waiting.remove(&id).unwrap_or_default();
            let answered: Vec<RequestsAwaitingVerification> = match outcome {
                CredentialVerificationResult::Blocked => {
                    all.remove(&job.peer.map(rate_limit_key)).into_iter().collect()
                }
                _ => all.drain().map(|(_, waiters)| waiters).collect(),
            };
            let next = all.values().next().map(|waiters| waiters.peer);
            waiting.extend(next.map(|_| (id, all)));
            drop(waiting);
            answered.into_iter().for_each(|waiters| self.notify(waiters, &outcome));
            let Some(peer) = next else { return };
            job.peer = peer;
        }
        self.parked.lock().unwrap_or_else(PoisonError::into_inner).push_back(job);
    }

    fn notify(&self, waiters: RequestsAwaitingVerification, outcome: &CredentialVerificationResult) {
        if let Some(attempt_key) = waiters.attempt_key
            && let Entry::Occupied(mut count) = self.pending_attempts().entry(attempt_key)
        {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        waiters.callbacks.into_iter().for_each(|done| done(outcome));
    }

    /// Takes the oldest JWT verification that was deferred for a JWKS refresh, unless a refresh is still running.
    /// Workers call this after each refresh and after deferring a job, so no job is stranded.
    fn unpark(&self) -> Option<VerificationJob> {
        let mut parked = self.parked.lock().unwrap_or_else(PoisonError::into_inner);
        parked.pop_front_if(|job| !job.policy.is_refreshing_keys())
    }

    /// Verifies a queued credential, consulting the cache first. Returns `None` if it must wait for a JWKS refresh.
    fn verify(&self, job: &VerificationJob) -> Option<CredentialVerificationResult> {
        let (policy, (fingerprint, ..), now) = (&job.policy, job.id, Instant::now());
        // Check the rate limit again: the client may have been blocked for failed logins while its credential was
        // queued.
        let is_blocked = job.peer.is_some_and(|peer| self.limiter.is_blocked(peer, policy.failure_rate(), now));
        let is_password = matches!(job.credential, Credential::Password { .. });
        match policy.cached(&fingerprint, now) {
            Some(Err(error)) => return Some(CredentialVerificationResult::from_error(error)),
            Some(Ok(principal)) if !(is_blocked && is_password) => {
                return Some(CredentialVerificationResult::Valid(principal));
            }
            _ if is_blocked => return Some(CredentialVerificationResult::Blocked),
            _ => {}
        }
        let found = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| policy.verify(&job.credential, now)));
        let found = found.unwrap_or(Err(CredentialError::Invalid));
        let is_full = || self.parked.lock().unwrap_or_else(PoisonError::into_inner).len() >= MAX_QUEUED_TOKENS;
        if found == Err(CredentialError::JwksPending) && !is_full() {
            return None;
        }
        if let (Err(CredentialError::Token(rejection)), Credential::Token(token)) = (&found, &job.credential) {
            rejection.log(token, job.peer);
        }
        // Count a failed login at verification rather than when responding, because an attacker need not wait for
        // responses.
        if let Some(peer) = job.peer.filter(|_| found.as_ref().is_err_and(|error| error.is_guess())) {
            self.limiter.record_and_log(peer, policy.failure_rate(), now);
        }
        policy.cache.insert(fingerprint, found.clone(), Instant::now());
        Some(found.map_or_else(CredentialVerificationResult::from_error, CredentialVerificationResult::Valid))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use streamcast_sys::{allowed_cores, try_pin_current_thread};

    use super::*;
    use crate::policy::loaded::AuthPolicyPaths;

    #[test]
    fn tokens_have_a_separate_higher_priority_queue() {
        let policy = Arc::new(CompiledAuthPolicy::load(&AuthPolicyPaths::default()).unwrap());
        let pool = CredentialVerifierPool::start(
            1,
            || (),
            &PanicMonitor::default(),
            Arc::new(FailedLoginRateLimiter::new()),
            || None,
        )
        .unwrap();
        // A rendezvous channel blocks the worker until the test receives the result.
        let (sender, receiver) = bounded(0);
        let check = |credential, number: usize| {
            let (sender, mut fingerprint) = (sender.clone(), [0; 32]);
            fingerprint[..size_of::<usize>()].copy_from_slice(&number.to_le_bytes());
            // Pre-cache the result so that verification is instant.
            policy.cache.insert(fingerprint, Err(CredentialError::Invalid), Instant::now());
            pool.submit(&policy, credential, fingerprint, None, Box::new(move |_| sender.send(number).unwrap_or(())))
        };
        assert!((0..3_000).all(|number| check(Credential::Token(String::new()), number)));
        let password = || Credential::Password { user: String::new(), password: String::new() };
        assert_eq!((4_000..5_000).filter(|number| check(password(), *number)).count(), MAX_QUEUED_PASSWORDS);
        assert!(check(Credential::Token(String::new()), 3_000));
        assert!(receiver.iter().take(3_002).eq((0..=3_000).chain([4_000])));
    }

    #[test]
    fn full_token_queue_accepts_only_duplicate_requests() {
        let policy = Arc::new(CompiledAuthPolicy::load(&AuthPolicyPaths::default()).unwrap());
        // The worker blocks in its initializer until the test ends.
        let (_running, over) = bounded::<()>(0);
        let init_thread = move || over.recv().unwrap_or(());
        let pool = CredentialVerifierPool::start(
            1,
            init_thread,
            &PanicMonitor::default(),
            Arc::new(FailedLoginRateLimiter::new()),
            || None,
        )
        .unwrap();
        let check = |number: usize| {
            let mut fingerprint = [0; 32];
            fingerprint[..size_of::<usize>()].copy_from_slice(&number.to_le_bytes());
            pool.submit(&policy, Credential::Token(String::new()), fingerprint, None, Box::new(|_| ()))
        };
        assert!((0..MAX_QUEUED_TOKENS).all(check));
        assert!(!check(MAX_QUEUED_TOKENS));
        assert!(check(0));
    }

    #[test]
    fn jwks_refresh_is_polled_under_load() {
        const CHECKS: u8 = 50;
        let policy = Arc::new(CompiledAuthPolicy::load(&AuthPolicyPaths::default()).unwrap());
        let (polls, receiver) = (Arc::new(AtomicUsize::new(0)), crossbeam_channel::unbounded());
        let counted = Arc::clone(&polls);
        let current = move || {
            counted.fetch_add(1, Ordering::Relaxed);
            None
        };
        let pool = CredentialVerifierPool::start(
            1,
            || (),
            &PanicMonitor::default(),
            Arc::new(FailedLoginRateLimiter::new()),
            current,
        )
        .unwrap();
        for number in 0..CHECKS {
            let sender = receiver.0.clone();
            let done: VerificationCallback = Box::new(move |outcome| sender.send(outcome.clone()).unwrap());
            assert!(pool.submit(&policy, Credential::Token(number.to_string()), [number; 32], None, done));
        }
        for _ in 0..CHECKS {
            assert_eq!(receiver.1.recv_timeout(Duration::from_secs(60)), Ok(CredentialVerificationResult::Invalid));
        }
        assert!(polls.load(Ordering::Relaxed) >= usize::from(CHECKS) - 1);
    }

    #[test]
    fn worker_panic_is_reported() {
        let (policy, panic_monitor) =
            (Arc::new(CompiledAuthPolicy::load(&AuthPolicyPaths::default()).unwrap()), PanicMonitor::default());
        let pool =
            CredentialVerifierPool::start(1, || (), &panic_monitor, Arc::new(FailedLoginRateLimiter::new()), || None)
                .unwrap();
        let done: VerificationCallback = Box::new(|_| panic!("for this test"));
        assert!(pool.submit(&policy, Credential::Token(String::new()), [0; 32], None, done));
        assert_eq!(panic_monitor.wait_for_panic(), "credential verification thread");
    }

    #[test]
    fn workers_run_the_thread_initializer() {
        let (core, (sender, receiver)) = (allowed_cores()[0], bounded(1));
        let current = move || {
            let _ = sender.try_send(allowed_cores());
            None
        };
        let init_thread = move || try_pin_current_thread(&[core]);
        let _pool = CredentialVerifierPool::start(
            1,
            init_thread,
            &PanicMonitor::default(),
            Arc::new(FailedLoginRateLimiter::new()),
            current,
        )
        .unwrap();
        assert_eq!(receiver.recv().unwrap(), [core]);
    }
}

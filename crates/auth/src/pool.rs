//! The threads that check passwords and tokens: a few, with bounded queues, each credential once at a time.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded, select_biased};
use streamcast_sys::telemetry::Vitals;

use super::credential::{Credential, Fingerprint};
use super::error::AuthError;
use super::limiter::{Limiter, Pace, network};
use super::policy::Policy;
use super::principal::Principal;
use super::token::Unfit;

/// Different passwords that may wait to be checked. With costly hashes or few threads the peers of the last give up before their turn.
const MAX_PASSWORDS: usize = 512;
/// The same for tokens, which take a hundredth of the time and go first. Every client may have its own, and all come after a restart.
const MAX_TOKENS: usize = 16_384;
/// How often an idle thread looks whether keys of issuers should be fetched again.
const LOOK: Duration = Duration::from_secs(5);

/// What a check says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Checked {
    /// The credential is this principal's.
    Right(Principal),
    /// It is nobody's.
    Wrong,
    /// The address it came from has failed too often; it was not looked at.
    Blocked,
    /// The keys that would tell are not to be had now.
    Undecided,
}

impl Checked {
    fn of(unfit: Unfit) -> Self {
        if unfit.is_undecided() { Self::Undecided } else { Self::Wrong }
    }
}

/// Told when a check is done.
pub type Done = Box<dyn FnOnce(&Checked) + Send>;

/// Who waits for the same shares a check: a credential, the policy, and the [network] if that has to wait behind its own guesses.
type Name = (Fingerprint, usize, Option<IpAddr>);

/// A check that waits.
struct Job {
    name: Name,
    policy: Arc<Policy>,
    credential: Credential,
    /// Against whom it counts.
    peer: Option<IpAddr>,
}

/// Those of one [network] who wait for the same check.
struct Askers {
    /// The address of the first.
    peer: Option<IpAddr>,
    /// Their network, if it is a password that was not known then.
    guesser: Option<IpAddr>,
    told: Vec<Done>,
}

/// All who wait for the same check, by their networks.
type AllAskers = HashMap<Option<IpAddr>, Askers>;

/// The threads. They end when this is dropped.
pub struct Pool {
    tokens: Sender<Box<Job>>,
    passwords: Sender<Box<Job>>,
    shared: Arc<Shared>,
}

struct Shared {
    waiting: Mutex<HashMap<Name, AllAskers>>,
    limiter: Arc<Limiter>,
    /// How many passwords of each [network] are not judged yet; only those that have some.
    guesses: Mutex<HashMap<IpAddr, u32>>,
    /// Passwords that found no room. They may be right and block nobody; but that they were not let in at once tells as much as a check.
    turned_away: Limiter,
    /// Tokens whose issuer's keys are being fetched by another thread: this one goes on with passwords meanwhile.
    parked: Mutex<VecDeque<Job>>,
}

impl Pool {
    /// Starts the threads, each of which calls `settle` first. `current` gives the policy whose issuers' keys are kept fresh.
    ///
    /// # Errors
    /// When the system gives no thread.
    pub fn start(
        threads: u32,
        settle: impl Fn() + Send + Clone + 'static,
        vitals: &Vitals,
        limiter: Arc<Limiter>,
        current: impl Fn() -> Option<Arc<Policy>> + Send + Clone + 'static,
    ) -> Result<Self, AuthError> {
        let ((tokens, token_queue), (passwords, password_queue)) = (bounded(MAX_TOKENS), bounded(MAX_PASSWORDS));
        let queues = [token_queue, password_queue];
        let (waiting, guesses, parked) = Default::default();
        let shared = Arc::new(Shared { waiting, limiter, guesses, turned_away: Limiter::new(), parked });
        for number in 0..threads {
            let (queues, shared, current) = (queues.clone(), Arc::clone(&shared), current.clone());
            let (name, settle) = (format!("auth-{number}"), settle.clone());
            let vital = vitals.of("a thread that checks credentials");
            std::thread::Builder::new()
                .name(name)
                .spawn(move || {
                    let _vital = vital;
                    settle();
                    run(&queues, &shared, &current);
                })
                .map_err(AuthError::Thread)?;
        }
        Ok(Self { tokens, passwords, shared })
    }

    /// Checks a credential on one of the threads and tells `done`. False, and `done` is never told, if too many wait.
    #[must_use]
    pub fn check(
        &self,
        policy: &Arc<Policy>,
        credential: Credential,
        fingerprint: Fingerprint,
        peer: Option<IpAddr>,
        done: Done,
    ) -> bool {
        let (is_password, now) = (matches!(credential, Credential::Password { .. }), Instant::now());
        let pace = policy.pace();
        // In the check of somebody else a right guess would overtake the wrong ones.
        let is_held = |peer: &IpAddr| {
            is_password && self.shared.limiter.would_block(*peer, self.guesses(*peer, pace, now), pace, now)
        };
        let name = (fingerprint, Arc::as_ptr(policy) as usize, peer.filter(is_held).map(network));
        let mut waiting = self.shared.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        let guesser = peer.filter(|_| is_password && policy.cache.get(&fingerprint, now).is_none()).map(network);
        if !waiting.contains_key(&name) {
            let queue = if is_password { &self.passwords } else { &self.tokens };
            if queue.try_send(Box::new(Job { name, policy: Arc::clone(policy), credential, peer })).is_err() {
                if let Some(guesser) = guesser {
                    self.shared.turned_away.failed(guesser, pace, now);
                }
                return false;
            }
        }
        // Who joins the check of another network guesses as well.
        let askers = waiting.entry(name).or_default().entry(peer.map(network)).or_insert_with(|| {
            if let Some(guesser) = guesser {
                *self.shared.guesses().entry(guesser).or_default() += 1;
            }
            Askers { peer, guesser, told: Vec::new() }
        });
        askers.told.push(done);
        true
    }

    /// How many passwords of an address may be wrong and are not counted: they wait, are being checked, or found no room.
    pub fn guesses(&self, peer: IpAddr, pace: Pace, now: Instant) -> f64 {
        let waiting = self.shared.guesses().get(&network(peer)).copied().unwrap_or(0);
        f64::from(waiting) + self.shared.turned_away.counted(peer, pace, now)
    }
}

fn run([tokens, passwords]: &[Receiver<Box<Job>>; 2], shared: &Shared, current: &impl Fn() -> Option<Arc<Policy>>) {
    loop {
        let next = select_biased! {
            recv(tokens) -> job => job.map(Some),
            recv(passwords) -> job => job.map(Some),
            default(LOOK) => Ok(None),
        };
        match next {
            Ok(Some(job)) => shared.settle(*job),
            Ok(None) => {}
            Err(_) => return,
        }
        // After a check, too: whoever keeps the threads busy would keep a key good that its issuer has withdrawn.
        if let Some(policy) = current() {
            policy.refresh_keys(Instant::now());
        }
        while let Some(job) = shared.unpark() {
            shared.settle(job);
        }
    }
}

impl Shared {
    fn guesses(&self) -> MutexGuard<'_, HashMap<IpAddr, u32>> {
        self.guesses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks a credential and tells all who wait for it, unless it has to wait for keys. That one network is blocked is no answer
    /// for the others: it is checked for the next, and counts against that.
    fn settle(&self, mut job: Job) {
        let name = job.name;
        while let Some(checked) = self.check(&job) {
            let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
            let mut all = waiting.remove(&name).unwrap_or_default();
            let answered: Vec<Askers> = match checked {
                Checked::Blocked => all.remove(&job.peer.map(network)).into_iter().collect(),
                _ => all.drain().map(|(_, askers)| askers).collect(),
            };
            let next = all.values().next().map(|askers| askers.peer);
            waiting.extend(next.map(|_| (name, all)));
            drop(waiting);
            answered.into_iter().for_each(|askers| self.tell(askers, &checked));
            let Some(peer) = next else { return };
            job.peer = peer;
        }
        self.parked.lock().unwrap_or_else(PoisonError::into_inner).push_back(job);
    }

    fn tell(&self, askers: Askers, checked: &Checked) {
        if let Some(guesser) = askers.guesser
            && let Entry::Occupied(mut left) = self.guesses().entry(guesser)
        {
            *left.get_mut() -= 1;
            if *left.get() == 0 {
                left.remove();
            }
        }
        askers.told.into_iter().for_each(|done| done(checked));
    }

    /// The oldest parked check, if it can go on. The thread that fetches keys asks for it when it has them, and whoever parks one asks
    /// after that, so that none is left.
    fn unpark(&self) -> Option<Job> {
        let mut parked = self.parked.lock().unwrap_or_else(PoisonError::into_inner);
        parked.pop_front_if(|job| !job.policy.awaits_keys())
    }

    /// What a credential is worth; `None` if its issuer's keys have to come first.
    fn check(&self, job: &Job) -> Option<Checked> {
        let (policy, (fingerprint, ..), now) = (&job.policy, job.name, Instant::now());
        // While it waited, others of the same address may have failed.
        let is_blocked = job.peer.is_some_and(|peer| self.limiter.blocks(peer, policy.pace(), now));
        let is_password = matches!(job.credential, Credential::Password { .. });
        match policy.cache.get(&fingerprint, now) {
            Some(Err(unfit)) => return Some(Checked::of(unfit)),
            Some(Ok(principal)) if !(is_blocked && is_password) => return Some(Checked::Right(principal)),
            _ if is_blocked => return Some(Checked::Blocked),
            _ => {}
        }
        let found = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| policy.check(&job.credential, now)));
        let found = found.unwrap_or(Err(Unfit::Wrong));
        let is_full = || self.parked.lock().unwrap_or_else(PoisonError::into_inner).len() >= MAX_TOKENS;
        if found == Err(Unfit::KeysAwaited) && !is_full() {
            return None;
        }
        // Here and not where it is answered: whoever guesses need not wait for answers.
        if let (Err(Unfit::Wrong), Some(peer)) = (&found, job.peer) {
            self.limiter.count(peer, policy.pace(), now);
        }
        policy.cache.put(fingerprint, found.clone(), Instant::now());
        Some(found.map_or_else(Checked::of, Checked::Right))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use streamcast_sys::cores::{allowed_cores, pin_to};

    use super::super::policy::PolicySources;
    use super::*;

    #[test]
    fn tokens_have_room_of_their_own_and_go_before_passwords() {
        let policy = Arc::new(Policy::load(&PolicySources::default()).unwrap());
        let pool = Pool::start(1, || (), &Vitals::default(), Arc::new(Limiter::new()), || None).unwrap();
        // The thread waits until it is heard.
        let (tell, told) = bounded(0);
        let check = |credential, number: usize| {
            let (tell, mut fingerprint) = (tell.clone(), [0; 32]);
            fingerprint[..size_of::<usize>()].copy_from_slice(&number.to_le_bytes());
            // Known ones take no time.
            policy.cache.put(fingerprint, Err(Unfit::Wrong), Instant::now());
            pool.check(&policy, credential, fingerprint, None, Box::new(move |_| tell.send(number).unwrap_or(())))
        };
        assert!((0..3_000).all(|number| check(Credential::Token(String::new()), number)));
        let password = || Credential::Password { user: String::new(), password: String::new() };
        assert_eq!((4_000..5_000).filter(|number| check(password(), *number)).count(), MAX_PASSWORDS);
        assert!(check(Credential::Token(String::new()), 3_000));
        assert!(told.iter().take(3_002).eq((0..=3_000).chain([4_000])));
    }

    #[test]
    fn tokens_beyond_their_room_are_turned_away_unless_they_share_a_check() {
        let policy = Arc::new(Policy::load(&PolicySources::default()).unwrap());
        // The thread takes nothing until the test is over.
        let (_running, over) = bounded::<()>(0);
        let settle = move || over.recv().unwrap_or(());
        let pool = Pool::start(1, settle, &Vitals::default(), Arc::new(Limiter::new()), || None).unwrap();
        let check = |number: usize| {
            let mut fingerprint = [0; 32];
            fingerprint[..size_of::<usize>()].copy_from_slice(&number.to_le_bytes());
            pool.check(&policy, Credential::Token(String::new()), fingerprint, None, Box::new(|_| ()))
        };
        assert!((0..MAX_TOKENS).all(check));
        assert!(!check(MAX_TOKENS));
        assert!(check(0));
    }

    #[test]
    fn keys_are_looked_after_between_checks_however_many_wait() {
        const CHECKS: u8 = 50;
        let policy = Arc::new(Policy::load(&PolicySources::default()).unwrap());
        let (looks, told) = (Arc::new(AtomicUsize::new(0)), crossbeam_channel::unbounded());
        let counted = Arc::clone(&looks);
        let current = move || {
            counted.fetch_add(1, Ordering::Relaxed);
            None
        };
        let pool = Pool::start(1, || (), &Vitals::default(), Arc::new(Limiter::new()), current).unwrap();
        for number in 0..CHECKS {
            let tell = told.0.clone();
            let done: Done = Box::new(move |checked| tell.send(checked.clone()).unwrap());
            assert!(pool.check(&policy, Credential::Token(number.to_string()), [number; 32], None, done));
        }
        for _ in 0..CHECKS {
            assert_eq!(told.1.recv_timeout(Duration::from_secs(60)), Ok(Checked::Wrong));
        }
        assert!(looks.load(Ordering::Relaxed) >= usize::from(CHECKS) - 1);
    }

    #[test]
    fn a_thread_that_dies_leaves_word() {
        let (policy, vitals) = (Arc::new(Policy::load(&PolicySources::default()).unwrap()), Vitals::default());
        let pool = Pool::start(1, || (), &vitals, Arc::new(Limiter::new()), || None).unwrap();
        let done: Done = Box::new(|_| panic!("for this test"));
        assert!(pool.check(&policy, Credential::Token(String::new()), [0; 32], None, done));
        assert_eq!(vitals.wait_for_death(), "a thread that checks credentials");
    }

    #[test]
    fn checks_keep_to_their_cores() {
        let (core, (tell, told)) = (allowed_cores()[0], bounded(1));
        let current = move || {
            let _ = tell.try_send(allowed_cores());
            None
        };
        let settle = move || pin_to(&[core]);
        let _pool = Pool::start(1, settle, &Vitals::default(), Arc::new(Limiter::new()), current).unwrap();
        assert_eq!(told.recv().unwrap(), [core]);
    }
}

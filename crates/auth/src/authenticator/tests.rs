//! Tests of the authenticator with passwords, API keys, tokens and tickets.

use std::path::PathBuf;
use std::time::Duration;

use argon2::{Algorithm, Argon2, Params, PasswordHasher, Version};
use data_encoding::BASE64;

use super::super::principal::ANONYMOUS_PRINCIPAL;
use super::*;
use crate::api_key::{ApiKeyFile, ApiKeyRecord};

struct AuthFixture {
    directory: tempfile::TempDir,
    authenticator: Authenticator,
    runtime: tokio::runtime::Runtime,
}

fn hash(password: &str) -> String {
    let cheap = Argon2::new(Algorithm::Argon2id, Version::V0x13, Params::new(8, 1, 1, None).unwrap());
    cheap.hash_password_with_salt(password.as_bytes(), b"some salt").unwrap().to_string()
}

fn policy(more: &str) -> String {
    format!(
        "origins = [\"https://app.example\"]\n{more}\n[limits]\nfailures = 3\nfailure_s = 60\n\
         [[principal]]\nname = \"ann\"\npassword = {:?}\n[principal.grants]\n\"data.read\" = \"r\"\n\
         [[principal]]\nname = \"etl\"\n[principal.grants]\n\"data.publish\" = \"*\"\n",
        hash("pw")
    )
}

fn fixture(more: &str) -> AuthFixture {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("policy.toml"), policy(more)).unwrap();
    ApiKeyFile::default().save(&directory.path().join("keys.json")).unwrap();
    let authenticator =
        Authenticator::open(&sources(&directory), || (), &streamcast_sys::PanicMonitor::default()).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    AuthFixture { directory, authenticator, runtime }
}

fn sources(directory: &tempfile::TempDir) -> AuthPolicyPaths {
    let path = |name: &str| -> Option<PathBuf> { Some(directory.path().join(name)) };
    AuthPolicyPaths { policy: path("policy.toml"), keys: path("keys.json") }
}

fn basic(user: &str, password: &str) -> String {
    format!("Basic {}", BASE64.encode(format!("{user}:{password}").as_bytes()))
}

impl AuthFixture {
    fn request(&self, fields: &[(&str, &str)], target: &str, peer: &str) -> AuthOutcome {
        let fields = fields.iter().map(|(name, value)| (*name, value.as_bytes()));
        let head = AuthRequestHead::new("GET", target.as_bytes(), fields, peer.parse().ok());
        self.runtime.block_on(self.authenticator.authenticate(&head))
    }

    fn authenticate(&self, authorization: &str, peer: &str) -> AuthOutcome {
        self.request(&[("authorization", authorization)], "/r", peer)
    }

    /// Authenticates with a ticket, as a WebSocket upgrade or as a plain HTTP request.
    fn redeem(&self, ticket: &str, for_websocket: bool) -> AuthOutcome {
        let target = format!("/r?ticket={ticket}");
        let peer = "10.0.0.1".parse().ok();
        let head =
            AuthRequestHead { for_websocket, ..AuthRequestHead::new("GET", target.as_bytes(), [].into_iter(), peer) };
        self.runtime.block_on(self.authenticator.authenticate(&head))
    }

    /// Makes a non-blocking authentication attempt as user `ann` from `peer`.
    fn guess(&self, password: &str, peer: &str) -> NonBlockingAuthResult {
        let header = basic("ann", password);
        let fields = [("authorization", header.as_bytes())];
        self.authenticator.try_authenticate(&AuthRequestHead::new("GET", b"/r", fields.into_iter(), peer.parse().ok()))
    }

    /// Replaces the policy file and reloads it.
    fn reload_with(&self, policy: &str) {
        std::fs::write(self.directory.path().join("policy.toml"), policy).unwrap();
        self.authenticator.reload().unwrap();
    }

    /// Blocks all verification threads until the returned senders are dropped.
    fn block_workers(&self) -> Vec<std::sync::mpsc::Sender<()>> {
        let (begun, begins) = std::sync::mpsc::channel();
        let threads = self.authenticator.0.policy().unwrap().limits.threads;
        let released: Vec<_> = (0..threads)
            .map(|number| {
                let other = [("authorization", basic("ann", &format!("guess {number}")))];
                let head = AuthRequestHead::new("GET", b"/r", other.iter().map(|(n, v)| (*n, v.as_bytes())), None);
                let NonBlockingAuthResult::NeedsVerification(check) = self.authenticator.try_authenticate(&head) else {
                    panic!("already cached")
                };
                let (release, held) = std::sync::mpsc::channel::<()>();
                let begun = begun.clone();
                // The completion callback runs on the verification thread and blocks it.
                let keep = move || {
                    begun.send(()).unwrap();
                    let _ = held.recv();
                };
                assert!(self.authenticator.verify(check, keep));
                release
            })
            .collect();
        released.iter().for_each(|_| begins.recv_timeout(Duration::from_secs(60)).unwrap());
        released
    }

    fn name(&self, outcome: AuthOutcome) -> String {
        match outcome {
            AuthOutcome::Principal(principal) => principal.name().to_owned(),
            other => format!("{other:?}"),
        }
    }
}

const BAD_CREDENTIALS: AuthOutcome = AuthOutcome::Refused(AuthRejection::Credentials);
const TOO_MANY: AuthOutcome = AuthOutcome::Refused(AuthRejection::TooManyFailures);

#[test]
fn hash_without_version_is_argon2_version_16() {
    // Test vector from the Argon2 reference implementation.
    let old = "$argon2i$m=256,t=2,p=1$c29tZXNhbHQ$/U3YPXYsSb3q9XxHvc0MLxur+GP960kN9j7emXX8zwY";
    let fixture = fixture(&format!("[[principal]]\nname = \"old\"\npassword = {old:?}"));
    assert_eq!(fixture.name(fixture.authenticate(&basic("old", "password"), "10.0.0.1")), "old");
}

#[test]
fn verified_passwords_are_cached() {
    let fixture = fixture("");
    let head_fields = [("authorization", basic("ann", "pw"))];
    let head = || AuthRequestHead::new("GET", b"/r", head_fields.iter().map(|(n, v)| (*n, v.as_bytes())), None);
    let NonBlockingAuthResult::NeedsVerification(check) = fixture.authenticator.try_authenticate(&head()) else {
        panic!("already cached")
    };
    let (sender, receiver) = std::sync::mpsc::channel();
    assert!(fixture.authenticator.verify(check, move || sender.send(()).unwrap()));
    receiver.recv_timeout(Duration::from_secs(60)).unwrap();
    let NonBlockingAuthResult::Authenticated(ann) = fixture.authenticator.try_authenticate(&head()) else {
        panic!("not cached")
    };
    assert_eq!(ann.name(), "ann");
    assert!(
        ann.allows(AuthAction::DataRead, AuthResource::Stream("r"))
            && !ann.allows(AuthAction::DataRead, AuthResource::Collection)
    );
    assert_eq!(fixture.authenticate(&basic("ann", "pw"), "10.0.0.1"), AuthOutcome::Principal(ann));
    assert_eq!(fixture.request(&[], "/r", "10.0.0.1"), AuthOutcome::Anonymous);
    for (user, password) in [("ann", "pw "), ("ann", ""), ("Ann", "pw"), ("etl", ""), ("etl", "pw"), ("", "")] {
        assert_eq!(fixture.authenticate(&basic(user, password), "unknown"), BAD_CREDENTIALS, "{user}");
        assert_eq!(fixture.authenticate(&basic(user, password), "unknown"), BAD_CREDENTIALS, "{user}, remembered");
    }
    assert_eq!(
        fixture.request(&[("authorization", &basic("ann", "pw")), ("authorization", "Basic x")], "/r", ""),
        BAD_CREDENTIALS
    );
}

#[test]
fn verification_timeout_returns_busy_and_retry_succeeds() {
    let fixture = fixture("");
    let released = fixture.block_workers();
    let fields = [("authorization", basic("ann", "pw"))];
    let head = AuthRequestHead::new("GET", b"/r", fields.iter().map(|(n, v)| (*n, v.as_bytes())), None);
    let short = fixture.authenticator.authenticate_within(&head, Duration::from_millis(20));
    assert_eq!(fixture.runtime.block_on(short), AuthOutcome::Refused(AuthRejection::Busy));
    drop(released);
    assert_eq!(fixture.name(fixture.authenticate(&basic("ann", "pw"), "10.0.0.1")), "ann");
}

#[test]
fn reload_during_verification_uses_the_new_policy() {
    let fixture = fixture("");
    let fields = [("authorization", basic("ann", "pw"))];
    let head = AuthRequestHead::new("GET", b"/r", fields.iter().map(|(n, v)| (*n, v.as_bytes())), None);
    let released = fixture.block_workers();
    let outcome = fixture.runtime.block_on(async {
        let mut pending = std::pin::pin!(fixture.authenticator.authenticate(&head));
        let waits = std::future::poll_fn(|cx| std::task::Poll::Ready(pending.as_mut().poll(cx).is_pending()));
        assert!(waits.await);
        fixture.reload_with(&policy("").replace("\"ann\"", "\"bob\""));
        drop(released);
        pending.await
    });
    assert_eq!(outcome, BAD_CREDENTIALS);
}

#[test]
fn blocked_address_is_rejected_even_with_the_right_password() {
    let fixture = fixture("");
    assert_eq!(fixture.name(fixture.authenticate(&basic("ann", "pw"), "10.0.0.1")), "ann");
    for guess in ["no", "nope", "nope", "nope", "never"] {
        assert_eq!(
            fixture.authenticate(&basic("ann", guess), "10.0.0.1"),
            BAD_CREDENTIALS,
            "a repeated password is not a new guess"
        );
    }
    assert_eq!(fixture.authenticate(&basic("ann", "one more"), "10.0.0.1"), TOO_MANY);
    assert_eq!(fixture.authenticate(&basic("ann", "pw"), "10.0.0.1"), TOO_MANY);
    assert_eq!(fixture.authenticate("Bearer a.b.c", "10.0.0.1"), TOO_MANY);
    assert_eq!(fixture.name(fixture.authenticate(&basic("ann", "pw"), "10.0.0.2")), "ann");
    assert_eq!(fixture.request(&[], "/r", "10.0.0.1"), AuthOutcome::Anonymous);
}

#[test]
fn failures_count_even_if_the_client_does_not_wait() {
    let fixture = fixture("");
    for number in 0..3 {
        let fields = [("authorization", basic("ann", &format!("guess {number}")))];
        let peer = "10.0.0.1".parse().ok();
        let head = AuthRequestHead::new("GET", b"/r", fields.iter().map(|(n, v)| (*n, v.as_bytes())), peer);
        let NonBlockingAuthResult::NeedsVerification(check) = fixture.authenticator.try_authenticate(&head) else {
            panic!("already cached")
        };
        let (sender, receiver) = std::sync::mpsc::channel();
        assert!(fixture.authenticator.verify(check, move || sender.send(()).unwrap()));
        receiver.recv_timeout(Duration::from_secs(60)).unwrap();
    }
    assert_eq!(fixture.authenticate(&basic("ann", "pw"), "10.0.0.1"), TOO_MANY);
}

#[test]
fn forwarded_for_is_honoured_only_from_trusted_proxies() {
    let fixture = fixture(r#"trusted_proxies = ["127.0.0.1", "10.0.0.0/30"]"#);
    let guesses = std::cell::Cell::new(0);
    let through = |forwarded: &str, peer: &str| {
        let wrong = basic("ann", &format!("guess {}", guesses.replace(guesses.get() + 1)));
        fixture.request(&[("authorization", &wrong), ("x-forwarded-for", forwarded)], "/r", peer)
    };
    for _ in 0..3 {
        assert_eq!(through("1.1.1.1, 10.0.0.9", "127.0.0.1"), BAD_CREDENTIALS);
    }
    assert_eq!(through("2.2.2.2, 10.0.0.9", "::ffff:127.0.0.1"), TOO_MANY);
    assert_eq!(through("10.0.0.9", "10.0.0.3"), TOO_MANY);
    assert_eq!(through("10.0.0.9:4000", "127.0.0.1"), TOO_MANY);
    assert_eq!(through("[::ffff:10.0.0.9]:4000", "127.0.0.1"), TOO_MANY);
    assert_eq!(through("10.0.0.9, 10.0.0.8", "127.0.0.1"), BAD_CREDENTIALS);
    assert_eq!(through("rubbish", "127.0.0.1"), BAD_CREDENTIALS);
    for number in 0..3 {
        assert_eq!(through(&format!("9.9.9.{number}"), "10.0.0.7"), BAD_CREDENTIALS);
    }
    assert_eq!(through("9.9.9.9", "10.0.0.7"), TOO_MANY);
}

#[test]
fn api_keys_work_as_bearer_and_basic_until_revoked() {
    let fixture = fixture("");
    let path = fixture.directory.path().join("keys.json");
    let (kept, key) = ApiKeyRecord::generate("etl", None, None);
    let (expired, old) = ApiKeyRecord::generate("etl", Some(Duration::ZERO), None);
    let own = crate::policy::file::GrantsConfig::All("*".to_owned());
    let (rich, rich_key) = ApiKeyRecord::generate("ops", None, Some(own));
    assert_eq!(fixture.authenticate(&format!("Bearer {key}"), ""), BAD_CREDENTIALS);
    ApiKeyFile { keys: vec![kept, expired, rich] }.save(&path).unwrap();
    fixture.authenticator.reload().unwrap();
    for header in [format!("Bearer {key}"), basic("etl", &key)] {
        let AuthOutcome::Principal(etl) = fixture.authenticate(&header, "") else { panic!("refused") };
        assert_eq!(etl.name(), "etl");
        assert!(etl.allows(AuthAction::DataPublish, AuthResource::Stream("r")));
    }
    assert_eq!(fixture.authenticate(&format!("Bearer {old}"), ""), BAD_CREDENTIALS);
    let AuthOutcome::Principal(ops) = fixture.authenticate(&format!("Bearer {rich_key}"), "") else {
        panic!("refused")
    };
    assert_eq!(ops.grants(), &GrantSet::all());
    let grant = WebSocketAuthorization { principal: ops, action: AuthAction::DataRead, stream: Some("r".to_owned()) };
    assert!(fixture.authenticator.revalidate(&grant).is_some());
    let mut file = ApiKeyFile::load(&path).unwrap();
    let in_an_hour = crate::api_key::unix_seconds(SystemTime::now()) + 3600;
    for (expires, holds) in [(in_an_hour, true), (1, false), (in_an_hour, true)] {
        file.keys[2].expires = Some(expires);
        file.save(&path).unwrap();
        fixture.authenticator.reload().unwrap();
        let until = fixture.authenticator.revalidate(&grant).and_then(|ops| ops.expires());
        assert_eq!(until, file.keys[2].expires_at().filter(|_| holds));
    }
    ApiKeyFile::default().save(&path).unwrap();
    fixture.authenticator.reload().unwrap();
    assert_eq!(fixture.authenticate(&format!("Bearer {key}"), ""), BAD_CREDENTIALS);
    assert!(fixture.authenticator.revalidate(&grant).is_none());
}

#[test]
fn failed_reload_keeps_the_old_policy() {
    let fixture = fixture("");
    let generation = fixture.authenticator.generation();
    let AuthOutcome::Principal(ann) = fixture.authenticate(&basic("ann", "pw"), "") else { panic!("refused") };
    let grant = WebSocketAuthorization { principal: ann, action: AuthAction::DataRead, stream: Some("r".to_owned()) };
    let path = fixture.directory.path().join("policy.toml");
    std::fs::write(&path, "[[principal]]\nname = 7").unwrap();
    assert!(fixture.authenticator.reload().unwrap_err().to_string().contains("policy.toml: line 2"));
    assert_eq!(
        (fixture.authenticator.generation(), fixture.name(fixture.authenticate(&basic("ann", "pw"), ""))),
        (generation, "ann".to_owned())
    );
    std::fs::write(&path, policy("").replace("\"data.read\" = \"r\"", "\"data.read\" = \"q\"")).unwrap();
    fixture.authenticator.reload().unwrap();
    assert!(fixture.authenticator.generation() != generation && fixture.authenticator.revalidate(&grant).is_none());
    std::fs::write(&path, policy("").replace(&hash("pw"), &hash("new"))).unwrap();
    fixture.authenticator.reload().unwrap();
    assert!(fixture.authenticator.revalidate(&grant).is_none(), "its password has changed");
    assert_eq!(fixture.authenticate(&basic("ann", "pw"), ""), BAD_CREDENTIALS);
    assert_eq!(fixture.name(fixture.authenticate(&basic("ann", "new"), "")), "ann");
}

#[test]
fn ticket_authenticates_as_its_principal_once() {
    let fixture = fixture("");
    let AuthOutcome::Principal(ann) = fixture.authenticate(&basic("ann", "pw"), "") else { panic!("refused") };
    let ticket = fixture.authenticator.issue_ticket(&ann).unwrap();
    let target = format!("/r?ticket={ticket}");
    let head = AuthRequestHead::new("GET", target.as_bytes(), [].into_iter(), None);
    assert!(matches!(fixture.authenticator.try_authenticate(&head), NonBlockingAuthResult::NeedsSlowPath));
    assert_eq!(fixture.redeem(&ticket, false), BAD_CREDENTIALS, "tickets are only for WebSockets");
    assert_eq!(fixture.name(fixture.redeem(&ticket, true)), "ann");
    assert_eq!(fixture.redeem(&ticket, true), BAD_CREDENTIALS);
    let late = fixture.authenticator.issue_ticket(&ann).unwrap();
    fixture.reload_with(&policy("").replace("\"ann\"", "\"bob\""));
    assert_eq!(fixture.redeem(&late, true), BAD_CREDENTIALS);
}

#[test]
fn group_ticket_gets_the_grants_of_the_redeeming_node() {
    let [issuer, member, outsider] = [1, 1, 2].map(|secret| {
        let fixture = fixture("");
        fixture.authenticator.set_group_secret(&[secret; 32]);
        fixture
    });
    let AuthOutcome::Principal(ann) = issuer.authenticate(&basic("ann", "pw"), "") else { panic!("refused") };
    let [ticket, late] = [(); 2].map(|()| issuer.authenticator.issue_ticket(&ann).unwrap());
    assert_eq!(outsider.redeem(&ticket, true), BAD_CREDENTIALS);
    assert_eq!(member.redeem(&ticket, true), AuthOutcome::Principal(ann));
    assert_eq!(member.redeem(&ticket, true), BAD_CREDENTIALS);
    member.reload_with(&policy("").replace(&hash("pw"), &hash("changed")));
    assert_eq!(member.redeem(&late, true), BAD_CREDENTIALS);
}

#[test]
fn invalid_tickets_do_not_block_the_address() {
    let fixture = fixture("");
    for number in 0..10 {
        assert_eq!(fixture.redeem(&format!("x{number}"), number % 2 == 0), BAD_CREDENTIALS);
    }
    assert_eq!(fixture.name(fixture.authenticate(&basic("ann", "pw"), "10.0.0.1")), "ann");
}

/// Returns a policy with an issuer whose public keys are in `jwks.json`.
fn with_issuer(grants: &str) -> String {
    format!(
        "{}[[issuer]]\nissuer = \"https://id.example\"\naudience = \"streamcast\"\njwks_file = \"jwks.json\"\n{grants}",
        policy("")
    )
}

/// Returns a bearer token signed by the test issuer.
fn token(subject: &str) -> String {
    let mut claims = crate::jwt::issuer::tests::claims();
    claims["sub"] = subject.into();
    claims["groups"] = "desk".into();
    let signed = crate::jwt::issuer::tests::signed(jsonwebtoken::Algorithm::EdDSA, Some("ed"), &claims);
    format!("Bearer {signed}")
}

#[test]
fn jwks_fetch_delays_tokens_but_not_passwords() {
    let fixture = fixture("");
    let keys = fixture.directory.path().join("jwks.json");
    std::fs::write(&keys, r#"{"keys":[]}"#).unwrap();
    fixture.reload_with(&with_issuer(""));
    // The JWKS was read too recently to be refreshed. These rejections must not count against the address.
    for number in 0..10 {
        assert_eq!(fixture.authenticate(&token(&format!("early {number}")), "10.0.0.1"), BAD_CREDENTIALS);
    }
    // Replace the JWKS file with a FIFO, so that reading it blocks until the test writes the keys.
    std::fs::remove_file(&keys).unwrap();
    assert!(std::process::Command::new("mkfifo").arg(&keys).status().unwrap().success());
    fixture.authenticator.0.policy().unwrap().issuers[0].jwks.expire();
    let (sender, receiver) = std::sync::mpsc::channel();
    let tokens: Vec<String> = (0..12).map(|number| token(&number.to_string())).collect();
    for token in &tokens {
        let fields = [("authorization", token.as_bytes())];
        let NonBlockingAuthResult::NeedsVerification(check) =
            fixture.authenticator.try_authenticate(&AuthRequestHead::new("GET", b"/r", fields.into_iter(), None))
        else {
            panic!("already cached")
        };
        let sender = sender.clone();
        assert!(fixture.authenticator.verify(check, move || sender.send(()).unwrap()));
    }
    let mut issuer = std::fs::OpenOptions::new().write(true).open(&keys).unwrap();
    assert_eq!(fixture.name(fixture.authenticate(&basic("ann", "pw"), "10.0.0.1")), "ann");
    assert!(receiver.try_recv().is_err());
    std::io::Write::write_all(&mut issuer, crate::jwt::issuer::tests::KEYS.as_bytes()).unwrap();
    drop(issuer);
    tokens.iter().for_each(|_| receiver.recv_timeout(Duration::from_secs(60)).unwrap());
    for token in &tokens {
        assert!(matches!(fixture.authenticate(token, ""), AuthOutcome::Principal(_)));
    }
}

#[test]
fn cached_password_queues_behind_pending_guesses() {
    for (guesses, expected) in [(2, "ann"), (40, "blocked")] {
        let fixture = fixture("");
        assert_eq!(fixture.name(fixture.authenticate(&basic("ann", "pw"), "10.0.0.1")), "ann");
        let busy = fixture.block_workers();
        for number in 0..guesses {
            if let NonBlockingAuthResult::NeedsVerification(check) = fixture.guess(&number.to_string(), "10.0.0.9") {
                let _ = fixture.authenticator.verify(check, || ());
            }
        }
        assert!(
            matches!(fixture.guess("pw", "10.0.0.1"), NonBlockingAuthResult::Authenticated(_)),
            "other addresses are not queued"
        );
        assert_eq!(
            matches!(fixture.guess("pw", "10.0.0.9"), NonBlockingAuthResult::Authenticated(_)),
            expected == "ann"
        );
        drop(busy);
        let found = match fixture.authenticate(&basic("ann", "pw"), "10.0.0.9") {
            AuthOutcome::Refused(AuthRejection::TooManyFailures) => "blocked".to_owned(),
            other => fixture.name(other),
        };
        assert_eq!(found, expected);
    }
}

#[test]
fn shared_verifications_count_against_each_address() {
    let fixture = fixture("");
    assert_eq!(fixture.name(fixture.authenticate(&basic("ann", "pw"), "10.0.0.1")), "ann");
    let (busy, (sender, receiver)) = (fixture.block_workers(), std::sync::mpsc::channel());
    for (peer, guesses) in [("10.0.0.8", 0..30), ("10.0.0.9", 10..30)] {
        for number in guesses {
            let (NonBlockingAuthResult::NeedsVerification(check), sender) =
                (fixture.guess(&number.to_string(), peer), sender.clone())
            else {
                panic!("known")
            };
            assert!(fixture.authenticator.verify(check, move || sender.send(()).unwrap()));
        }
    }
    assert!(
        matches!(fixture.guess("pw", "10.0.0.9"), NonBlockingAuthResult::NeedsVerification(_)),
        "the correct password overtook pending guesses"
    );
    drop((busy, sender));
    assert_eq!(receiver.iter().count(), 50);
    assert_eq!(fixture.authenticate(&basic("ann", "pw"), "10.0.0.9"), TOO_MANY);
}

#[test]
fn correct_guess_cannot_join_another_clients_verification() {
    let fixture = fixture("");
    let (busy, (sender, receiver)) = (fixture.block_workers(), std::sync::mpsc::channel());
    let request = |password: &str, peer: &'static str| {
        let (NonBlockingAuthResult::NeedsVerification(check), sender) = (fixture.guess(password, peer), sender.clone())
        else {
            panic!("known")
        };
        let done: VerificationCallback = Box::new(move |checked| {
            sender.send((peer, matches!(checked, CredentialVerificationResult::Valid(_)))).unwrap()
        });
        assert!(fixture.authenticator.0.verify(check, done));
    };
    request("pw", "10.0.0.1");
    (0..40).for_each(|number| request(&number.to_string(), "10.0.0.9"));
    request("pw", "10.0.0.9");
    drop((busy, sender));
    assert_eq!(receiver.iter().filter(|(_, is_right)| *is_right).collect::<Vec<_>>(), [("10.0.0.1", true)]);
}

#[test]
fn pending_attempts_do_not_block_and_verified_requests_do_not_requeue() {
    let fixture = fixture("");
    let attempt = |password: &str, is_reattempt| {
        let header = basic("ann", password);
        let fields = [("authorization", header.as_bytes())];
        let head = AuthRequestHead::new("GET", b"/r", fields.into_iter(), "10.0.0.9".parse().ok());
        fixture.authenticator.try_authenticate(&AuthRequestHead { is_reattempt, ..head })
    };
    assert_eq!(fixture.name(fixture.authenticate(&basic("ann", "pw"), "10.0.0.9")), "ann");
    let _busy = fixture.block_workers();
    for number in 0..600 {
        let NonBlockingAuthResult::NeedsVerification(check) = attempt(&number.to_string(), false) else {
            panic!("blocked before any verification")
        };
        let _ = fixture.authenticator.verify(check, || ());
    }
    assert!(matches!(
        (attempt("pw", false), attempt("pw", true)),
        (NonBlockingAuthResult::NeedsVerification(_), NonBlockingAuthResult::Authenticated(_))
    ));
}

#[test]
fn reload_keeps_issuer_keys_if_jwks_is_unreadable() {
    let fixture = fixture("");
    let keys = fixture.directory.path().join("jwks.json");
    std::fs::write(&keys, crate::jwt::issuer::tests::KEYS).unwrap();
    fixture.reload_with(&with_issuer(""));
    std::fs::remove_file(&keys).unwrap();
    fixture.reload_with(&with_issuer(""));
    assert!(matches!(fixture.authenticate(&token("ann"), ""), AuthOutcome::Principal(_)));
    std::fs::write(&keys, r#"{"keys":[]}"#).unwrap();
    fixture.reload_with(&with_issuer(""));
    assert_eq!(fixture.authenticate(&token("ann"), ""), BAD_CREDENTIALS);
}

#[test]
fn token_gets_busy_while_jwks_is_unavailable() {
    let fixture = fixture("");
    fixture.reload_with(&with_issuer(""));
    let token = token("ann");
    // The first attempt is verified and the second is served from the cache.
    for _ in 0..2 {
        assert_eq!(fixture.authenticate(&token, ""), AuthOutcome::Refused(AuthRejection::Busy));
    }
}

#[test]
fn token_grants_follow_policy_reloads() {
    let fixture = fixture("");
    std::fs::write(fixture.directory.path().join("jwks.json"), crate::jwt::issuer::tests::KEYS).unwrap();
    let role = |value: &str, stream: &str| {
        format!("[[issuer.role]]\nclaim = \"groups\"\nvalue = {value:?}\ngrants = {{ \"data.read\" = {stream:?} }}\n")
    };
    fixture.reload_with(&with_issuer(&format!("grants = {{ \"data.read\" = \"r\" }}\n{}", role("desk", "q"))));
    let AuthOutcome::Principal(ann) = fixture.authenticate(&token("ann"), "") else { panic!("refused") };
    let holds = |stream: &str| {
        let grant = WebSocketAuthorization {
            principal: ann.clone(),
            action: AuthAction::DataRead,
            stream: Some(stream.to_owned()),
        };
        fixture.authenticator.revalidate(&grant).is_some()
    };
    assert_eq!(["r", "q", "p"].map(holds), [true, true, false]);
    fixture.reload_with(&with_issuer(&format!("grants = {{ \"data.read\" = \"p\" }}\n{}", role("desk", "q"))));
    assert_eq!(["r", "q", "p"].map(holds), [false, true, true]);
    fixture.reload_with(&with_issuer(&role("other", "*")));
    assert_eq!(["r", "q", "p"].map(holds), [false, false, false]);
    for (audience, expected) in [(r#"["new", "streamcast"]"#, true), (r#""new""#, false)] {
        fixture.reload_with(&with_issuer("grants = \"*\"").replace(r#""streamcast""#, audience));
        assert_eq!(holds("r"), expected, "{audience}");
    }
}

#[test]
fn unlisted_origin_is_rejected_despite_valid_credentials() {
    let fixture = fixture("");
    let header = basic("ann", "pw");
    let from = |origin: &str| {
        fixture.request(&[("authorization", &header), ("origin", origin), ("host", "broker:8765")], "/r", "10.0.0.1")
    };
    assert_eq!(from("https://evil.example"), AuthOutcome::Refused(AuthRejection::Origin));
    assert_eq!(fixture.name(from("https://app.example")), "ann");
    assert_eq!(fixture.name(from("http://broker:8765")), "ann");
}

#[test]
fn anonymous_grants_apply_without_credentials() {
    let fixture = fixture("[anonymous.grants]\n\"data.read\" = \"public.*\"\n");
    let AuthOutcome::Principal(anonymous) = fixture.request(&[], "/r", "") else { panic!("refused") };
    assert_eq!((anonymous.name(), anonymous.is_anonymous()), (ANONYMOUS_PRINCIPAL, true));
    assert!(anonymous.allows(AuthAction::DataRead, AuthResource::Stream("public.x")));
    assert!(!anonymous.allows(AuthAction::DataRead, AuthResource::Stream("r")));
    assert_eq!(fixture.authenticate("Bearer x", ""), BAD_CREDENTIALS, "invalid credentials are not anonymous");
}

#[test]
fn control_without_a_policy_is_for_the_operator_and_opt_in() {
    let host = [("host", &b"localhost:8765"[..])];
    let loopback = AuthRequestHead::new("PUT", b"/control/v1", host.into_iter(), "127.0.0.1".parse().ok());
    let head = |is_operator| AuthRequestHead { is_operator, ..loopback };
    let allowed = |authenticator: &Authenticator, is_operator| match authenticator.try_authenticate(&head(is_operator))
    {
        NonBlockingAuthResult::Authenticated(principal) => {
            principal.allows(AuthAction::ControlMutate, AuthResource::Collection)
        }
        _ => panic!("unexpected request for credentials"),
    };
    assert!(!allowed(&Authenticator::public(), true));
    let local = Authenticator::public_with_local_control();
    assert!(allowed(&local, true) && !allowed(&local, false));
    assert!(!local.has_policy() && local.reload().is_ok());
}

#[test]
fn changed_policy_is_loaded_once_it_has_stopped_changing() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("policy.toml");
    std::fs::write(&path, "").unwrap();
    let sources = AuthPolicyPaths { policy: Some(path.clone()), keys: None };
    let authenticator = Authenticator::open(&sources, || (), &PanicMonitor::default()).unwrap();
    let polls = || [(); 3].map(|()| authenticator.reload_if_changed().ok());
    assert_eq!(polls(), [Some(false); 3]);

    let mut text = String::new();
    for line in ["[anonymous.grants]\n", "'data.read' = 'r'\n"] {
        text += line;
        std::fs::write(&path, &text).unwrap();
        assert!(!authenticator.reload_if_changed().unwrap(), "the file is still being written");
    }
    assert_eq!(polls(), [Some(true), Some(false), Some(false)]);

    std::fs::write(&path, "[anonymous").unwrap();
    assert_eq!(polls(), [Some(false), None, Some(false)], "an invalid file is reported once");
    assert!(authenticator.has_reload_failed() && authenticator.overview().unwrap().anonymous.is_some());
}

//! The gate with a policy: everything a caller can show.

use std::path::PathBuf;
use std::time::Duration;

use argon2::password_hash::SaltString;
use argon2::{Algorithm, Argon2, Params, PasswordHasher, Version};
use data_encoding::BASE64;

use super::super::keys::{Key, KeyFile};
use super::super::principal::ANONYMOUS;
use super::*;

struct Rig {
    directory: tempfile::TempDir,
    gate: Gate,
    runtime: tokio::runtime::Runtime,
}

fn hash(password: &str) -> String {
    let cheap = Argon2::new(Algorithm::Argon2id, Version::V0x13, Params::new(8, 1, 1, None).unwrap());
    cheap.hash_password(password.as_bytes(), &SaltString::encode_b64(b"some salt").unwrap()).unwrap().to_string()
}

fn policy(more: &str) -> String {
    format!(
        "origins = [\"https://app.example\"]\n{more}\n[limits]\nfailures = 3\nfailure_s = 60\n\
         [[principal]]\nname = \"ann\"\npassword = {:?}\n[principal.grants]\n\"data.read\" = \"r\"\n\
         [[principal]]\nname = \"etl\"\n[principal.grants]\n\"data.publish\" = \"*\"\n",
        hash("pw")
    )
}

fn rig(more: &str) -> Rig {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("policy.toml"), policy(more)).unwrap();
    KeyFile::default().save(&directory.path().join("keys.json")).unwrap();
    let gate = Gate::open(&sources(&directory), || (), &streamcast_sys::telemetry::Vitals::default()).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    Rig { directory, gate, runtime }
}

fn sources(directory: &tempfile::TempDir) -> PolicySources {
    let path = |name: &str| -> Option<PathBuf> { Some(directory.path().join(name)) };
    PolicySources { policy: path("policy.toml"), keys: path("keys.json") }
}

fn basic(user: &str, password: &str) -> String {
    format!("Basic {}", BASE64.encode(format!("{user}:{password}").as_bytes()))
}

impl Rig {
    fn ask(&self, fields: &[(&str, &str)], target: &str, peer: &str) -> Outcome {
        let fields = fields.iter().map(|(name, value)| (*name, value.as_bytes()));
        let head = RequestHead::new("GET", target.as_bytes(), fields, peer.parse().ok());
        self.runtime.block_on(self.gate.authenticate(&head))
    }

    fn show(&self, authorization: &str, peer: &str) -> Outcome {
        self.ask(&[("authorization", authorization)], "/r", peer)
    }

    /// Shows a ticket, for a WebSocket or for something else.
    fn redeem(&self, ticket: &str, for_websocket: bool) -> Outcome {
        let target = format!("/r?ticket={ticket}");
        let peer = "10.0.0.1".parse().ok();
        let head = RequestHead { for_websocket, ..RequestHead::new("GET", target.as_bytes(), [].into_iter(), peer) };
        self.runtime.block_on(self.gate.authenticate(&head))
    }

    /// What is said at once to an address that shows a password as ann's.
    fn guess(&self, password: &str, peer: &str) -> Glance {
        let shown = basic("ann", password);
        let fields = [("authorization", shown.as_bytes())];
        self.gate.glance(&RequestHead::new("GET", b"/r", fields.into_iter(), peer.parse().ok()))
    }

    /// Writes another policy and has it read.
    fn change(&self, policy: &str) {
        std::fs::write(self.directory.path().join("policy.toml"), policy).unwrap();
        self.gate.reload().unwrap();
    }

    /// Keeps all threads that check credentials until what this gives is dropped.
    fn keep_busy(&self) -> Vec<std::sync::mpsc::Sender<()>> {
        let (begun, begins) = std::sync::mpsc::channel();
        let threads = self.gate.0.policy().unwrap().limits.threads;
        let released: Vec<_> = (0..threads)
            .map(|number| {
                let other = [("authorization", basic("ann", &format!("guess {number}")))];
                let head = RequestHead::new("GET", b"/r", other.iter().map(|(n, v)| (*n, v.as_bytes())), None);
                let Glance::Check(check) = self.gate.glance(&head) else { panic!("known already") };
                let (release, held) = std::sync::mpsc::channel::<()>();
                let begun = begun.clone();
                // Whoever is told keeps the thread.
                let keep = move || {
                    begun.send(()).unwrap();
                    let _ = held.recv();
                };
                assert!(self.gate.check(check, keep));
                release
            })
            .collect();
        released.iter().for_each(|_| begins.recv_timeout(Duration::from_secs(60)).unwrap());
        released
    }

    fn name(&self, outcome: Outcome) -> String {
        match outcome {
            Outcome::Principal(principal) => principal.name().to_owned(),
            other => format!("{other:?}"),
        }
    }
}

const WRONG: Outcome = Outcome::Refused(Refusal::Credentials);
const TOO_MANY: Outcome = Outcome::Refused(Refusal::TooManyFailures);

#[test]
fn a_hash_without_a_version_is_of_the_first() {
    // From the tests of the reference implementation.
    let old = "$argon2i$m=256,t=2,p=1$c29tZXNhbHQ$/U3YPXYsSb3q9XxHvc0MLxur+GP960kN9j7emXX8zwY";
    let rig = rig(&format!("[[principal]]\nname = \"old\"\npassword = {old:?}"));
    assert_eq!(rig.name(rig.show(&basic("old", "password"), "10.0.0.1")), "old");
}

#[test]
fn passwords_are_checked_once_and_remembered() {
    let rig = rig("");
    let head_fields = [("authorization", basic("ann", "pw"))];
    let head = || RequestHead::new("GET", b"/r", head_fields.iter().map(|(n, v)| (*n, v.as_bytes())), None);
    let Glance::Check(check) = rig.gate.glance(&head()) else { panic!("known already") };
    let (tell, told) = std::sync::mpsc::channel();
    assert!(rig.gate.check(check, move || tell.send(()).unwrap()));
    told.recv_timeout(Duration::from_secs(60)).unwrap();
    let Glance::Known(ann) = rig.gate.glance(&head()) else { panic!("not remembered") };
    assert_eq!(ann.name(), "ann");
    assert!(ann.allows(Action::DataRead, Resource::Stream("r")) && !ann.allows(Action::DataRead, Resource::Collection));
    assert_eq!(rig.show(&basic("ann", "pw"), "10.0.0.1"), Outcome::Principal(ann));
    assert_eq!(rig.ask(&[], "/r", "10.0.0.1"), Outcome::Anonymous);
    for (user, password) in [("ann", "pw "), ("ann", ""), ("Ann", "pw"), ("etl", ""), ("etl", "pw"), ("", "")] {
        assert_eq!(rig.show(&basic(user, password), "unknown"), WRONG, "{user}");
        assert_eq!(rig.show(&basic(user, password), "unknown"), WRONG, "{user}, remembered");
    }
    assert_eq!(rig.ask(&[("authorization", &basic("ann", "pw")), ("authorization", "Basic x")], "/r", ""), WRONG);
}

#[test]
fn who_waits_too_long_for_a_check_is_told_and_may_come_back() {
    let rig = rig("");
    let released = rig.keep_busy();
    let fields = [("authorization", basic("ann", "pw"))];
    let head = RequestHead::new("GET", b"/r", fields.iter().map(|(n, v)| (*n, v.as_bytes())), None);
    let short = rig.gate.authenticate_within(&head, Duration::from_millis(20));
    assert_eq!(rig.runtime.block_on(short), Outcome::Refused(Refusal::Busy));
    drop(released);
    assert_eq!(rig.name(rig.show(&basic("ann", "pw"), "10.0.0.1")), "ann");
}

#[test]
fn a_policy_that_changes_during_a_check_decides() {
    let rig = rig("");
    let fields = [("authorization", basic("ann", "pw"))];
    let head = RequestHead::new("GET", b"/r", fields.iter().map(|(n, v)| (*n, v.as_bytes())), None);
    let released = rig.keep_busy();
    let outcome = rig.runtime.block_on(async {
        let mut asked = std::pin::pin!(rig.gate.authenticate(&head));
        let waits = std::future::poll_fn(|cx| std::task::Poll::Ready(asked.as_mut().poll(cx).is_pending()));
        assert!(waits.await);
        rig.change(&policy("").replace("\"ann\"", "\"bob\""));
        drop(released);
        asked.await
    });
    assert_eq!(outcome, WRONG);
}

#[test]
fn who_fails_too_often_has_to_wait_even_with_the_right_password() {
    let rig = rig("");
    assert_eq!(rig.name(rig.show(&basic("ann", "pw"), "10.0.0.1")), "ann");
    for guess in ["no", "nope", "nope", "nope", "never"] {
        assert_eq!(rig.show(&basic("ann", guess), "10.0.0.1"), WRONG, "one that is repeated is no new guess");
    }
    assert_eq!(rig.show(&basic("ann", "one more"), "10.0.0.1"), TOO_MANY);
    assert_eq!(rig.show(&basic("ann", "pw"), "10.0.0.1"), TOO_MANY);
    assert_eq!(rig.show("Bearer a.b.c", "10.0.0.1"), TOO_MANY);
    assert_eq!(rig.name(rig.show(&basic("ann", "pw"), "10.0.0.2")), "ann");
    assert_eq!(rig.ask(&[], "/r", "10.0.0.1"), Outcome::Anonymous);
}

#[test]
fn guesses_count_though_nobody_waits_for_an_answer() {
    let rig = rig("");
    for number in 0..3 {
        let fields = [("authorization", basic("ann", &format!("guess {number}")))];
        let peer = "10.0.0.1".parse().ok();
        let head = RequestHead::new("GET", b"/r", fields.iter().map(|(n, v)| (*n, v.as_bytes())), peer);
        let Glance::Check(check) = rig.gate.glance(&head) else { panic!("known already") };
        let (tell, told) = std::sync::mpsc::channel();
        assert!(rig.gate.check(check, move || tell.send(()).unwrap()));
        told.recv_timeout(Duration::from_secs(60)).unwrap();
    }
    assert_eq!(rig.show(&basic("ann", "pw"), "10.0.0.1"), TOO_MANY);
}

#[test]
fn a_proxy_is_believed_only_where_the_policy_says_so() {
    let rig = rig(r#"trusted_proxies = ["127.0.0.1", "10.0.0.0/30"]"#);
    let guesses = std::cell::Cell::new(0);
    let through = |forwarded: &str, peer: &str| {
        let wrong = basic("ann", &format!("guess {}", guesses.replace(guesses.get() + 1)));
        rig.ask(&[("authorization", &wrong), ("x-forwarded-for", forwarded)], "/r", peer)
    };
    for _ in 0..3 {
        assert_eq!(through("1.1.1.1, 10.0.0.9", "127.0.0.1"), WRONG);
    }
    assert_eq!(through("2.2.2.2, 10.0.0.9", "::ffff:127.0.0.1"), TOO_MANY);
    assert_eq!(through("10.0.0.9", "10.0.0.3"), TOO_MANY);
    assert_eq!(through("10.0.0.9:4000", "127.0.0.1"), TOO_MANY);
    assert_eq!(through("[::ffff:10.0.0.9]:4000", "127.0.0.1"), TOO_MANY);
    assert_eq!(through("10.0.0.9, 10.0.0.8", "127.0.0.1"), WRONG);
    assert_eq!(through("rubbish", "127.0.0.1"), WRONG);
    for number in 0..3 {
        assert_eq!(through(&format!("9.9.9.{number}"), "10.0.0.7"), WRONG);
    }
    assert_eq!(through("9.9.9.9", "10.0.0.7"), TOO_MANY);
}

#[test]
fn keys_are_good_in_both_schemes_until_they_are_revoked() {
    let rig = rig("");
    let path = rig.directory.path().join("keys.json");
    let (kept, key) = Key::generate("etl", None, None);
    let (expired, old) = Key::generate("etl", Some(Duration::ZERO), None);
    let own = super::super::file::GrantsText::All("*".to_owned());
    let (rich, rich_key) = Key::generate("ops", None, Some(own));
    assert_eq!(rig.show(&format!("Bearer {key}"), ""), WRONG);
    KeyFile { keys: vec![kept, expired, rich] }.save(&path).unwrap();
    rig.gate.reload().unwrap();
    for shown in [format!("Bearer {key}"), basic("etl", &key)] {
        let Outcome::Principal(etl) = rig.show(&shown, "") else { panic!("refused") };
        assert_eq!(etl.name(), "etl");
        assert!(etl.allows(Action::DataPublish, Resource::Stream("r")));
    }
    assert_eq!(rig.show(&format!("Bearer {old}"), ""), WRONG);
    let Outcome::Principal(ops) = rig.show(&format!("Bearer {rich_key}"), "") else { panic!("refused") };
    assert_eq!(ops.grants(), &Grants::all());
    let pass = Pass { principal: ops, action: Action::DataRead, stream: "r".to_owned() };
    assert!(rig.gate.renewed(&pass).is_some());
    let mut file = KeyFile::load(&path).unwrap();
    let in_an_hour = super::super::keys::unix_s(SystemTime::now()) + 3600;
    for (expires, holds) in [(in_an_hour, true), (1, false), (in_an_hour, true)] {
        file.keys[2].expires = Some(expires);
        file.save(&path).unwrap();
        rig.gate.reload().unwrap();
        let until = rig.gate.renewed(&pass).and_then(|ops| ops.expires());
        assert_eq!(until, file.keys[2].expires_at().filter(|_| holds));
    }
    KeyFile::default().save(&path).unwrap();
    rig.gate.reload().unwrap();
    assert_eq!(rig.show(&format!("Bearer {key}"), ""), WRONG);
    assert!(rig.gate.renewed(&pass).is_none());
}

#[test]
fn a_policy_that_cannot_be_read_leaves_the_old_one() {
    let rig = rig("");
    let generation = rig.gate.generation();
    let Outcome::Principal(ann) = rig.show(&basic("ann", "pw"), "") else { panic!("refused") };
    let pass = Pass { principal: ann, action: Action::DataRead, stream: "r".to_owned() };
    let path = rig.directory.path().join("policy.toml");
    std::fs::write(&path, "[[principal]]\nname = 7").unwrap();
    assert!(rig.gate.reload().unwrap_err().to_string().contains("policy.toml: line 2"));
    assert_eq!((rig.gate.generation(), rig.name(rig.show(&basic("ann", "pw"), ""))), (generation, "ann".to_owned()));
    std::fs::write(&path, policy("").replace("\"data.read\" = \"r\"", "\"data.read\" = \"q\"")).unwrap();
    rig.gate.reload().unwrap();
    assert!(rig.gate.generation() != generation && rig.gate.renewed(&pass).is_none());
    std::fs::write(&path, policy("").replace(&hash("pw"), &hash("new"))).unwrap();
    rig.gate.reload().unwrap();
    assert!(rig.gate.renewed(&pass).is_none(), "its password has changed");
    assert_eq!(rig.show(&basic("ann", "pw"), ""), WRONG);
    assert_eq!(rig.name(rig.show(&basic("ann", "new"), "")), "ann");
}

#[test]
fn tickets_stand_for_whoever_got_them() {
    let rig = rig("");
    let Outcome::Principal(ann) = rig.show(&basic("ann", "pw"), "") else { panic!("refused") };
    let ticket = rig.gate.ticket(&ann).unwrap();
    let target = format!("/r?ticket={ticket}");
    let head = RequestHead::new("GET", target.as_bytes(), [].into_iter(), None);
    assert!(matches!(rig.gate.glance(&head), Glance::Elsewhere));
    assert_eq!(rig.redeem(&ticket, false), WRONG, "they are for WebSockets alone");
    assert_eq!(rig.name(rig.redeem(&ticket, true)), "ann");
    assert_eq!(rig.redeem(&ticket, true), WRONG);
    let late = rig.gate.ticket(&ann).unwrap();
    rig.change(&policy("").replace("\"ann\"", "\"bob\""));
    assert_eq!(rig.redeem(&late, true), WRONG);
}

#[test]
fn wrong_tickets_lock_nobody_out() {
    let rig = rig("");
    for number in 0..10 {
        assert_eq!(rig.redeem(&format!("x{number}"), number % 2 == 0), WRONG);
    }
    assert_eq!(rig.name(rig.show(&basic("ann", "pw"), "10.0.0.1")), "ann");
}

/// A policy with an issuer whose keys are in `jwks.json`.
fn with_issuer(grants: &str) -> String {
    format!(
        "{}[[issuer]]\nissuer = \"https://id.example\"\naudience = \"streamcast\"\njwks_file = \"jwks.json\"\n{grants}",
        policy("")
    )
}

/// A token of that issuer.
fn token(subject: &str) -> String {
    let mut claims = super::super::token::tests::claims();
    claims["sub"] = subject.into();
    claims["groups"] = "desk".into();
    let signed = super::super::token::tests::signed(jsonwebtoken::Algorithm::EdDSA, Some("ed"), &claims);
    format!("Bearer {signed}")
}

#[test]
fn tokens_wait_for_the_keys_that_another_has_asked_for_and_passwords_do_not() {
    let rig = rig("");
    let keys = rig.directory.path().join("jwks.json");
    std::fs::write(&keys, r#"{"keys":[]}"#).unwrap();
    rig.change(&with_issuer(""));
    // Too soon after the last look to look again. That says nothing about whoever shows it.
    for number in 0..10 {
        assert_eq!(rig.show(&token(&format!("early {number}")), "10.0.0.1"), WRONG);
    }
    // From now on reading the keys takes until somebody writes them.
    std::fs::remove_file(&keys).unwrap();
    assert!(std::process::Command::new("mkfifo").arg(&keys).status().unwrap().success());
    rig.gate.0.policy().unwrap().issuers[0].keyring.grow_old();
    let (tell, told) = std::sync::mpsc::channel();
    let tokens: Vec<String> = (0..12).map(|number| token(&number.to_string())).collect();
    for token in &tokens {
        let fields = [("authorization", token.as_bytes())];
        let Glance::Check(check) = rig.gate.glance(&RequestHead::new("GET", b"/r", fields.into_iter(), None)) else {
            panic!("known already")
        };
        let tell = tell.clone();
        assert!(rig.gate.check(check, move || tell.send(()).unwrap()));
    }
    let mut issuer = std::fs::OpenOptions::new().write(true).open(&keys).unwrap();
    assert_eq!(rig.name(rig.show(&basic("ann", "pw"), "10.0.0.1")), "ann");
    assert!(told.try_recv().is_err());
    std::io::Write::write_all(&mut issuer, super::super::token::tests::KEYS.as_bytes()).unwrap();
    drop(issuer);
    tokens.iter().for_each(|_| told.recv_timeout(Duration::from_secs(60)).unwrap());
    for token in &tokens {
        assert!(matches!(rig.show(token, ""), Outcome::Principal(_)));
    }
}

#[test]
fn a_password_that_is_remembered_does_not_overtake_the_guesses_before_it() {
    for (guesses, expected) in [(2, "ann"), (40, "blocked")] {
        let rig = rig("");
        assert_eq!(rig.name(rig.show(&basic("ann", "pw"), "10.0.0.1")), "ann");
        let busy = rig.keep_busy();
        for number in 0..guesses {
            if let Glance::Check(check) = rig.guess(&number.to_string(), "10.0.0.9") {
                let _ = rig.gate.check(check, || ());
            }
        }
        assert!(matches!(rig.guess("pw", "10.0.0.1"), Glance::Known(_)), "others do not wait");
        assert_eq!(matches!(rig.guess("pw", "10.0.0.9"), Glance::Known(_)), expected == "ann");
        drop(busy);
        let found = match rig.show(&basic("ann", "pw"), "10.0.0.9") {
            Outcome::Refused(Refusal::TooManyFailures) => "blocked".to_owned(),
            other => rig.name(other),
        };
        assert_eq!(found, expected);
    }
}

#[test]
fn who_joins_the_checks_of_a_blocked_address_guesses_for_itself() {
    let rig = rig("");
    assert_eq!(rig.name(rig.show(&basic("ann", "pw"), "10.0.0.1")), "ann");
    let (busy, (tell, told)) = (rig.keep_busy(), std::sync::mpsc::channel());
    for (peer, guesses) in [("10.0.0.8", 0..30), ("10.0.0.9", 10..30)] {
        for number in guesses {
            let (Glance::Check(check), tell) = (rig.guess(&number.to_string(), peer), tell.clone()) else {
                panic!("known")
            };
            assert!(rig.gate.check(check, move || tell.send(()).unwrap()));
        }
    }
    assert!(matches!(rig.guess("pw", "10.0.0.9"), Glance::Check(_)), "the right one overtakes its guesses");
    drop((busy, tell));
    assert_eq!(told.iter().count(), 50);
    assert_eq!(rig.show(&basic("ann", "pw"), "10.0.0.9"), TOO_MANY);
}

#[test]
fn a_right_guess_does_not_overtake_wrong_ones_in_the_check_of_somebody_else() {
    let rig = rig("");
    let (busy, (tell, told)) = (rig.keep_busy(), std::sync::mpsc::channel());
    let ask = |password: &str, peer: &'static str| {
        let (Glance::Check(check), tell) = (rig.guess(password, peer), tell.clone()) else { panic!("known") };
        let done: Done = Box::new(move |checked| tell.send((peer, matches!(checked, Checked::Right(_)))).unwrap());
        assert!(rig.gate.0.check(check, done));
    };
    ask("pw", "10.0.0.1");
    (0..40).for_each(|number| ask(&number.to_string(), "10.0.0.9"));
    ask("pw", "10.0.0.9");
    drop((busy, tell));
    assert_eq!(told.iter().filter(|(_, is_right)| *is_right).collect::<Vec<_>>(), [("10.0.0.1", true)]);
}

#[test]
fn a_crowd_of_one_address_blocks_nobody_and_who_was_checked_does_not_wait_again() {
    let rig = rig("");
    let glance = |password: &str, has_waited| {
        let shown = basic("ann", password);
        let fields = [("authorization", shown.as_bytes())];
        let head = RequestHead::new("GET", b"/r", fields.into_iter(), "10.0.0.9".parse().ok());
        rig.gate.glance(&RequestHead { has_waited, ..head })
    };
    assert_eq!(rig.name(rig.show(&basic("ann", "pw"), "10.0.0.9")), "ann");
    let _busy = rig.keep_busy();
    for number in 0..600 {
        let Glance::Check(check) = glance(&number.to_string(), false) else { panic!("blocked before any is judged") };
        let _ = rig.gate.check(check, || ());
    }
    assert!(matches!((glance("pw", false), glance("pw", true)), (Glance::Check(_), Glance::Known(_))));
}

#[test]
fn keys_that_cannot_be_read_with_another_policy_stay() {
    let rig = rig("");
    let keys = rig.directory.path().join("jwks.json");
    std::fs::write(&keys, super::super::token::tests::KEYS).unwrap();
    rig.change(&with_issuer(""));
    std::fs::remove_file(&keys).unwrap();
    rig.change(&with_issuer(""));
    assert!(matches!(rig.show(&token("ann"), ""), Outcome::Principal(_)));
    std::fs::write(&keys, r#"{"keys":[]}"#).unwrap();
    rig.change(&with_issuer(""));
    assert_eq!(rig.show(&token("ann"), ""), WRONG);
}

#[test]
fn a_token_is_not_called_wrong_while_the_keys_of_its_issuer_cannot_be_read() {
    let rig = rig("");
    rig.change(&with_issuer(""));
    let token = token("ann");
    // As it is checked, and as it is remembered.
    for _ in 0..2 {
        assert_eq!(rig.show(&token, ""), Outcome::Refused(Refusal::Busy));
    }
}

#[test]
fn what_a_token_may_do_changes_with_the_policy() {
    let rig = rig("");
    std::fs::write(rig.directory.path().join("jwks.json"), super::super::token::tests::KEYS).unwrap();
    let role = |value: &str, stream: &str| {
        format!("[[issuer.role]]\nclaim = \"groups\"\nvalue = {value:?}\ngrants = {{ \"data.read\" = {stream:?} }}\n")
    };
    rig.change(&with_issuer(&format!("grants = {{ \"data.read\" = \"r\" }}\n{}", role("desk", "q"))));
    let Outcome::Principal(ann) = rig.show(&token("ann"), "") else { panic!("refused") };
    let holds = |stream: &str| {
        let pass = Pass { principal: ann.clone(), action: Action::DataRead, stream: stream.to_owned() };
        rig.gate.renewed(&pass).is_some()
    };
    assert_eq!(["r", "q", "p"].map(holds), [true, true, false]);
    rig.change(&with_issuer(&format!("grants = {{ \"data.read\" = \"p\" }}\n{}", role("desk", "q"))));
    assert_eq!(["r", "q", "p"].map(holds), [false, true, true]);
    rig.change(&with_issuer(&role("other", "*")));
    assert_eq!(["r", "q", "p"].map(holds), [false, false, false]);
    for (audience, expected) in [(r#"["new", "streamcast"]"#, true), (r#""new""#, false)] {
        rig.change(&with_issuer("grants = \"*\"").replace(r#""streamcast""#, audience));
        assert_eq!(holds("r"), expected, "{audience}");
    }
}

#[test]
fn pages_of_other_sites_are_turned_away_whatever_they_show() {
    let rig = rig("");
    let shown = basic("ann", "pw");
    let from = |origin: &str| {
        rig.ask(&[("authorization", &shown), ("origin", origin), ("host", "broker:8765")], "/r", "10.0.0.1")
    };
    assert_eq!(from("https://evil.example"), Outcome::Refused(Refusal::Origin));
    assert_eq!(rig.name(from("https://app.example")), "ann");
    assert_eq!(rig.name(from("http://broker:8765")), "ann");
}

#[test]
fn a_policy_can_let_everybody_do_something() {
    let rig = rig("[anonymous.grants]\n\"data.read\" = \"public.*\"\n");
    let Outcome::Principal(everybody) = rig.ask(&[], "/r", "") else { panic!("refused") };
    assert_eq!((everybody.name(), everybody.is_anonymous()), (ANONYMOUS, true));
    assert!(everybody.allows(Action::DataRead, Resource::Stream("public.x")));
    assert!(!everybody.allows(Action::DataRead, Resource::Stream("r")));
    assert_eq!(rig.show("Bearer x", ""), WRONG, "wrong credentials are not taken for none");
}

#[test]
fn without_a_policy_control_is_for_this_host_alone_and_only_if_asked_for() {
    let host = [("host", &b"localhost:8765"[..])];
    let head = |peer: &str| RequestHead::new("PUT", b"/control/v1", host.into_iter(), peer.parse().ok());
    let allowed = |gate: &Gate, peer: &str| match gate.glance(&head(peer)) {
        Glance::Known(principal) => principal.allows(Action::ControlMutate, Resource::Collection),
        _ => panic!("somebody is asked for a password"),
    };
    assert!(!allowed(&Gate::public(), "127.0.0.1"));
    let local = Gate::public_with_local_control();
    assert!(allowed(&local, "127.0.0.1") && !allowed(&local, "10.0.0.1"));
    assert!(!local.has_policy() && local.reload().is_ok());
}

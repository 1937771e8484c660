//! Tests of JWT verification. The private keys in `tests/fixtures/jwt` are used only for tests.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use data_encoding::BASE64URL_NOPAD;
use jsonwebtoken::{Algorithm, EncodingKey, Header, encode};
use serde_json::{Value, json};

use super::*;
use crate::action::{AuthAction, AuthResource};
use crate::policy::file::PolicyFile;

const RSA: &[u8] = include_bytes!("../../../../../tests/fixtures/jwt/rsa.pem");
const EC: &[u8] = include_bytes!("../../../../../tests/fixtures/jwt/ec.pem");
const ED: &[u8] = include_bytes!("../../../../../tests/fixtures/jwt/ed.pem");
pub(crate) const KEYS: &str = include_str!("../../../../../tests/fixtures/jwt/jwks.json");

fn issuers(keys: &str) -> (tempfile::TempDir, Vec<JwtIssuer>) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("jwks.json");
    std::fs::write(&path, keys).unwrap();
    let text = format!(
        r#"
        [[issuer]]
        issuer = "https://id.example"
        audience = ["streamcast", "other"]
        jwks_file = {path:?}
        [issuer.grants]
        "data.read" = "public.*"
        [[issuer.role]]
        claim = "groups"
        value = "desk"
        grants = {{ "data.publish" = "orders" }}
        [[issuer.role]]
        claim = "scope"
        value = "ops"
        grants = "*"
        "#
    );
    let file = PolicyFile::parse(&text).unwrap();
    let issuers: Vec<_> = file.issuers.iter().map(|text| JwtIssuer::new(text).unwrap()).collect();
    issuers[0].jwks.refresh(Instant::now());
    (directory, issuers)
}

fn in_seconds(seconds: i64) -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() as i64 + seconds
}

pub(crate) fn claims() -> Value {
    json!({"iss": "https://id.example", "aud": "streamcast", "sub": "ann", "exp": in_seconds(600)})
}

pub(crate) fn signed(algorithm: Algorithm, kid: Option<&str>, claims: &Value) -> String {
    let key = match algorithm {
        Algorithm::ES256 => EncodingKey::from_ec_pem(EC),
        Algorithm::EdDSA => EncodingKey::from_ed_pem(ED),
        Algorithm::HS256 => EncodingKey::from_secret(b"symmetric symmetric symmetric!!"),
        _ => EncodingKey::from_rsa_pem(RSA),
    };
    let header = Header { kid: kid.map(str::to_owned), ..Header::new(algorithm) };
    encode(&header, claims, &key.unwrap()).unwrap()
}

#[test]
fn each_algorithm_yields_a_principal_with_the_token_expiry() {
    let (_directory, issuers) = issuers(KEYS);
    for (algorithm, kid) in [(Algorithm::RS256, "rsa"), (Algorithm::ES256, "ec"), (Algorithm::EdDSA, "ed")] {
        for kid in [Some(kid), None] {
            let claims = claims();
            let found = verify(&issuers, &signed(algorithm, kid, &claims), Instant::now()).expect("a principal");
            assert_eq!(found.name(), "https://id.example:ann");
            let expires = UNIX_EPOCH + Duration::from_secs(claims["exp"].as_u64().unwrap() + 30);
            assert_eq!(found.expires(), Some(expires));
            assert!(found.allows(AuthAction::DataRead, AuthResource::Stream("public.x")));
            assert!(!found.allows(AuthAction::DataPublish, AuthResource::Stream("orders")));
        }
    }
}

#[test]
fn rsa_key_without_alg_verifies_every_rsa_algorithm() {
    use Algorithm::{PS256, PS384, PS512, RS384, RS512};
    let (_directory, issuers) = issuers(&KEYS.replace(r#""alg": "RS256","#, ""));
    for algorithm in [RS384, RS512, PS256, PS384, PS512] {
        assert!(verify(&issuers, &signed(algorithm, Some("rsa"), &claims()), Instant::now()).is_ok(), "{algorithm:?}");
    }
}

#[test]
fn signed_token_is_rejected_with_a_reason_and_is_no_guess() {
    let (_directory, issuers) = issuers(KEYS);
    let good = signed(Algorithm::ES256, None, &claims());
    for (claim, value, expected) in [
        ("exp", json!(in_seconds(-31)), TokenRejection::Expired),
        ("exp", json!("never"), TokenRejection::InvalidTime),
        ("nbf", json!(in_seconds(3600)), TokenRejection::NotYetValid),
        ("aud", json!("former audience"), TokenRejection::WrongAudience),
        ("sub", json!(7), TokenRejection::InvalidPrincipal),
    ] {
        let mut claims = claims();
        claims[claim] = value;
        let token = signed(Algorithm::ES256, None, &claims);
        let error = verify(&issuers, &token, Instant::now()).unwrap_err();
        assert_eq!((error, error.is_guess()), (expected.into(), false));
        let forged = format!("{}.{}", token.rsplit_once('.').unwrap().0, good.rsplit_once('.').unwrap().1);
        let error = verify(&issuers, &forged, Instant::now()).unwrap_err();
        assert_eq!((error, error.is_guess()), (TokenRejection::InvalidSignature.into(), true));
    }
}

#[test]
fn client_id_is_the_audience_only_without_aud() {
    let (_directory, issuers) = issuers(KEYS);
    for (added, is_accepted) in [
        (json!({"client_id": "streamcast"}), true),
        (json!({"azp": "streamcast"}), true),
        (json!({"client_id": "elsewhere"}), false),
        (json!({"client_id": "streamcast", "azp": "streamcast", "aud": "elsewhere"}), false),
    ] {
        let mut claims = claims();
        let fields = claims.as_object_mut().unwrap();
        fields.remove("aud");
        fields.extend(added.as_object().unwrap().clone());
        let found = verify(&issuers, &signed(Algorithm::EdDSA, None, &claims), Instant::now());
        assert_eq!(found.is_ok(), is_accepted, "{added}");
    }
}

#[test]
fn claims_select_roles() {
    let (_directory, issuers) = issuers(KEYS);
    for (claim, value, orders, everything) in [
        ("groups", json!(["a", "desk"]), true, false),
        ("groups", json!("desk"), true, false),
        ("groups", json!("desktop"), false, false),
        ("groups", json!("former desk"), false, false),
        ("groups", json!({"desk": true}), false, false),
        ("scope", json!("read ops"), true, true),
    ] {
        let mut claims = claims();
        claims[claim] = value.clone();
        let found = verify(&issuers, &signed(Algorithm::EdDSA, Some("ed"), &claims), Instant::now()).unwrap();
        assert_eq!(found.allows(AuthAction::DataPublish, AuthResource::Stream("orders")), orders, "{claim} {value}");
        assert_eq!(found.allows(AuthAction::ControlMutate, AuthResource::Collection), everything, "{claim} {value}");
    }
}

#[test]
fn invalid_tokens_are_rejected() {
    let (_directory, issuers) = issuers(KEYS);
    let with = |change: &dyn Fn(&mut Value)| {
        let mut claims = claims();
        change(&mut claims);
        signed(Algorithm::RS256, Some("rsa"), &claims)
    };
    let good = signed(Algorithm::RS256, Some("rsa"), &claims());
    let part = |text: &str| BASE64URL_NOPAD.encode(text.as_bytes());
    let (head, rest) = good.split_once('.').unwrap();
    let (body, signature) = rest.split_once('.').unwrap();
    let other_body = part(&claims().to_string().replace("ann", "eve"));
    let critical = Header { crit: Some(vec!["x".to_owned()]), ..Header::new(Algorithm::RS256) };
    let wrong = [
        ("expired", with(&|claims| claims["exp"] = json!(in_seconds(-31)))),
        ("not valid yet", with(&|claims| claims["nbf"] = json!(in_seconds(60)))),
        ("no expiry", with(&|claims| drop(claims.as_object_mut().unwrap().remove("exp")))),
        ("expiry is text", with(&|claims| claims["exp"] = json!("never"))),
        ("nbf is text", with(&|claims| claims["nbf"] = json!("now"))),
        ("other audiences", with(&|claims| claims["aud"] = json!(["elsewhere", "streamcast other"]))),
        ("an audience that is a number", with(&|claims| claims["aud"] = json!(1))),
        ("an empty list of audiences", with(&|claims| claims["aud"] = json!([]))),
        ("another audience", with(&|claims| claims["aud"] = json!("elsewhere"))),
        ("no audience", with(&|claims| drop(claims.as_object_mut().unwrap().remove("aud")))),
        ("another issuer", with(&|claims| claims["iss"] = json!("https://id.example/"))),
        ("no subject", with(&|claims| drop(claims.as_object_mut().unwrap().remove("sub")))),
        ("a subject with a line feed", with(&|claims| claims["sub"] = json!("a\nb"))),
        ("an unknown key", signed(Algorithm::RS256, Some("new"), &claims())),
        ("another key's name", signed(Algorithm::RS256, Some("ec"), &claims())),
        ("a key for encryption", signed(Algorithm::RS256, Some("enc"), &claims())),
        ("another algorithm of the key", signed(Algorithm::RS512, Some("rsa"), &claims())),
        ("a symmetric key", signed(Algorithm::HS256, Some("oct"), &claims())),
        ("another body", format!("{head}.{other_body}.{signature}")),
        ("no signature", format!("{head}.{body}.")),
        ("algorithm none", format!("{}.{body}.", part(r#"{"alg":"none"}"#))),
        ("critical fields", encode(&critical, &claims(), &EncodingKey::from_rsa_pem(RSA).unwrap()).unwrap()),
        ("two parts", format!("{head}.{body}")),
        ("four parts", format!("{good}.x")),
        ("rubbish", "a.b.c".to_owned()),
    ];
    assert!(verify(&issuers, &good, Instant::now()).is_ok());
    for (what, token) in wrong {
        assert!(verify(&issuers, &token, Instant::now()).is_err(), "{what}");
    }
    // Algorithm confusion attack: an HS256 token that uses the public keys as its HMAC secret.
    let confused = encode(
        &Header { kid: Some("rsa".to_owned()), ..Header::new(Algorithm::HS256) },
        &claims(),
        &EncodingKey::from_secret(KEYS.as_bytes()).unwrap(),
    );
    assert!(verify(&issuers, &confused.unwrap(), Instant::now()).is_err());
}

#[test]
fn unknown_key_triggers_rate_limited_refresh() {
    let (directory, issuers) = issuers(r#"{"keys":[]}"#);
    let token = signed(Algorithm::EdDSA, Some("ed"), &claims());
    let now = Instant::now();
    std::fs::write(directory.path().join("jwks.json"), KEYS).unwrap();
    assert_eq!(verify(&issuers, &token, now), Err(TokenRejection::UnknownKey.into()), "the refresh is rate-limited");
    let later = now + Duration::from_secs(16);
    assert!(verify(&issuers, &token, later).is_ok());
    // An invalid JWKS must not replace the cached keys.
    std::fs::write(directory.path().join("jwks.json"), "{").unwrap();
    issuers[0].jwks.refresh(later);
    assert!(verify(&issuers, &token, later).is_ok());
    assert!(!issuers[0].jwks.is_due(later) && issuers[0].jwks.is_due(later + Duration::from_secs(600)));
}

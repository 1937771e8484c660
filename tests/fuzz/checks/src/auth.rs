//! Checks for the credential and policy file parsers of streamcast-auth.

use crate::jwt::unverified::UnverifiedJwt;
use crate::policy::file::PolicyFile;
use crate::policy::grants::ResourcePattern;
use crate::request::credential::{Credential, PresentedCredential, presented_credential, without_ticket};
use crate::request::head::AuthRequestHead;

/// Parses a request target followed by one `name: value` header per line. Checks that extracted credentials are
/// bounded in size, and that no ticket survives its removal from the target.
pub fn check_credentials(data: &[u8]) {
    let mut lines = data.split(|byte| *byte == b'\n');
    let target = lines.next().unwrap_or_default();
    let headers = lines.filter_map(|line| {
        let end = line.iter().position(|byte| *byte == b':')?;
        Some((std::str::from_utf8(&line[..end]).ok()?, &line[end + 1..]))
    });
    let head = AuthRequestHead::new("GET", target, headers, None);
    match presented_credential(&head) {
        PresentedCredential::Credential(Credential::Password { user, password }) => {
            assert!(password.len() <= 1_024 && !user.contains(char::is_control) && !user.contains(':'));
        }
        PresentedCredential::Credential(Credential::Token(token)) => {
            assert!(token.len() <= 8 << 10 && token.is_ascii());
            let _ = UnverifiedJwt::parse(&token);
        }
        PresentedCredential::Credential(Credential::Key(_) | Credential::Ticket(_))
        | PresentedCredential::Missing
        | PresentedCredential::Malformed => {}
    }
    let stripped = without_ticket(target);
    let head = AuthRequestHead::new("GET", &stripped, std::iter::empty(), None);
    assert!(presented_credential(&head) == PresentedCredential::Missing, "a ticket is left in the target");
    if let Ok(text) = std::str::from_utf8(data) {
        let _ = UnverifiedJwt::parse(text);
    }
}

/// Parses a policy file. Checks that the grants of an accepted policy compile, and that resource patterns round-trip.
pub fn check_policy(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let Ok(policy) = PolicyFile::parse(text) else { return };
    for principal in &policy.principals {
        assert!(principal.grants.compile().is_ok(), "a policy with invalid grants was accepted");
    }
    for word in text.split('"') {
        let pattern = ResourcePattern::parse(word);
        assert_eq!(ResourcePattern::parse(&pattern.to_text()).to_text(), pattern.to_text());
    }
}

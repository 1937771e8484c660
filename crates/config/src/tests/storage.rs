//! Tests of units, retention keys and storage profiles in the configuration file.

use super::*;

#[test]
fn units_mean_the_same_as_plain_numbers() {
    for (key, with_unit, plain) in [
        ("max_memory_bytes".to_owned(), "2GB", "2_000_000_000"),
        ("stop_timeout_s".to_owned(), "2min", "120"),
        ("registry.control_max_bytes".to_owned(), "1MiB", "1048576"),
        ("lake.local_max_bytes".to_owned(), "1.5GiB", "1610612736"),
        ("lake.seal_every_s".to_owned(), "500ms", "0.5"),
        (format!("{STREAM}limits.max_message_bytes"), "4KiB", "4096"),
        (format!("{STREAM}max_age"), "30d", "2592000"),
        (format!("{STREAM}max_bytes"), "1KiB", "1024"),
    ] {
        assert_eq!(parsed(&format!("{key} = '{with_unit}'")), parsed(&format!("{key} = {plain}")), "{key}");
    }
    let retention = parsed(&format!("{STREAM}max_age = 'none'")).streams[0].retention;
    assert_eq!((retention.max_age_us, retention.max_bytes), (Some(None), None));
}

#[test]
fn storage_profiles_override_s3_settings_for_their_own_location() {
    let profile = |name: &str, location: &str, s3: &str| {
        format!("[registry.profiles.{name}]\nrevision = '1'\npublished = '{location}'\n{s3}\n")
    };
    let cold = profile("cold", "s3://b/cold", "s3 = { endpoint = 'https://cold', env_suffix = 'COLD' }");
    let config =
        parsed(&format!("s3 = {{ region = 'r', profile = 'p' }}\n{cold}{}", profile("hot", "s3://b/colder", "")));
    let own = S3AccessConfig {
        endpoint: Some("https://cold".into()),
        profile: None,
        env_suffix: Some("COLD".into()),
        ..config.s3
    };
    let profiles = config.registry.expect("a registry").profiles;
    assert_eq!(profiles.into_iter().map(|profile| profile.s3).collect::<Vec<_>>(), [Some(own), None]);
    for (other, expected) in [
        (profile("x", "s3://b", ""), "profiles `x` and `cold` have overlapping locations"),
        (profile("x", "s3://b/cold", "s3.region = 'r'"), "profiles `cold` and `x` have overlapping locations"),
        (profile("x", "file:///x", "s3.region = 'r'"), "needs an s3:// location"),
        (profile("x", "s3://c", "s3 = { profile = 'p', env_suffix = 'X' }"), "`profile` and `env_suffix` are both set"),
    ] {
        let found = error_text(&format!("{cold}{other}"));
        assert!(found.contains(expected), "{found}");
    }
}

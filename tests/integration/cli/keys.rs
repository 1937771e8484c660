//! The `keys` command, and redaction of secrets in errors about policy and key files.

use super::*;

#[test]
fn key_is_not_stored_if_it_cannot_be_printed() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut add = Command::new(env!("CARGO_BIN_EXE_streamcast-uring"));
    add.current_dir(directory.path()).args(["keys", "add", "lost", "--file", "keys.json"]);
    let added = add.stdout(OpenOptions::new().write(true).open("/dev/full").expect("a full disk")).output();
    assert_eq!(added.expect("the program runs").status.code(), Some(4));
    let listed = run(directory.path(), &["keys", "list", "--file", "keys.json"]);
    assert!(listed.status.success() && !text(&listed.stdout).contains("lost"));
}

#[test]
fn misplaced_secret_is_redacted() {
    for (option, file, err) in [
        ("--policy", "principal = ['ops:$argon2id$v=19$x']", r#"line 1: invalid type: string "ops:…", expected"#),
        ("--policy", "[[principal]]\nname = 'ops:$argon2id$v=19$x'", r#"principal "ops:…": the name must"#),
        ("--keys", r#"{"keys":["sck_1_secret"]}"#, r#"invalid type: string "…", expected"#),
    ] {
        check(&[("f", file)], &["--check", option, "f"], 2, "", err);
    }
}

#[test]
fn revoke_accepts_a_whole_key_and_prints_only_its_id() {
    let file = format!(r#"{{"keys":[{{"id":"1","name":"a","sha256":"{}","created":0}}]}}"#, "0".repeat(64));
    check(&[("keys.json", &file)], &["keys", "revoke", "sck_1_secret"], 0, "revoked 1\n", "");
    check(
        &[("keys.json", &file)],
        &["keys", "revoke", "sck_2_secret"],
        1,
        "",
        r#"no API key with id "2" [api_key_not_found]"#,
    );
}

#[test]
fn revoke_rejects_a_symlinked_key_file() {
    let directory = tempfile::tempdir().expect("a directory");
    let key = text(&run(directory.path(), &["keys", "add", "leaked", "--file", "real.json"]).stdout);
    std::os::unix::fs::symlink("real.json", directory.path().join("keys.json")).expect("a link");
    let failed = run(directory.path(), &["keys", "revoke", key.split('_').nth(1).expect("an id")]);
    assert_eq!(failed.status.code(), Some(4));
    assert!(text(&failed.stderr).contains("real.json [key_file_is_symlink]"), "{}", text(&failed.stderr));
    assert!(text(&run(directory.path(), &["keys", "list"]).stdout).contains("leaked"));
}

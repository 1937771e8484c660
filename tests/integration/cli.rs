//! Exit codes and messages of the binary's commands. Tests that need a running broker are in `cli_broker.rs`.

#![expect(clippy::disallowed_methods, reason = "the tests parse trusted JSON")]

use std::fs::OpenOptions;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use serde_json::Value;

mod ingest;
mod keys;

const SCHEMA: &str = r#"{"type": "object", "properties": {"id": {"type": "integer"}, "note": {"type": ["string", "null"]}}, "required": ["id"]}"#;

/// Runs the binary in `directory` with an empty stdin.
fn run(directory: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_streamcast-uring"));
    command.current_dir(directory).args(arguments).stdin(Stdio::null());
    command.output().expect("the program runs")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("text")
}

/// Runs the binary in a fresh directory that holds `files`. Asserts the exit code, and that stdout contains `out` and
/// stderr contains `err`.
#[track_caller]
fn check(files: &[(&str, &str)], arguments: &[&str], code: i32, out: &str, err: &str) {
    let directory = tempfile::tempdir().expect("a directory");
    for (name, text) in files {
        std::fs::write(directory.path().join(name), text).expect("a file");
    }
    let output = run(directory.path(), arguments);
    let (found_out, found_err) = (text(&output.stdout), text(&output.stderr));
    let shown = format!("{arguments:?}\nstdout: {found_out}\nstderr: {found_err}");
    assert_eq!(output.status.code(), Some(code), "{shown}");
    assert!(found_out.contains(out), "no {out:?} in stdout of {shown}");
    assert!(found_err.contains(err), "no {err:?} in stderr of {shown}");
    assert!(!found_err.contains("panicked"), "{shown}");
}

#[test]
fn invalid_arguments_exit_2() {
    for (arguments, err) in [
        (&["--bogus"][..], "--bogus"),
        (&["subscribe"], "STREAM"),
        (&["serve", "--listen", "8765"], "expected ADDRESS:PORT"),
        (&["--cores", "3-1"], "runs backwards"),
        (&["--log", "loud"], "unknown log level"),
        (&["subscribe", "http://127.0.0.1/r"], "[stream_url_scheme]"),
        (&["subscribe", "ws://127.0.0.1/r", "--ca", "ca.pem"], "--ca needs a wss:// or https:// URL [invalid_option]"),
        (&["subscribe", "ws://127.0.0.1/r", "--where", "x=1"], ": invalid JSON at byte 0"),
        (&["subscribe", "ws://127.0.0.1/r?where=[1]"], "a filter must be a JSON object"),
        (&["subscribe", "ws://127.0.0.1/r", "--where", &"9".repeat(400)], "a filter must be a JSON object"),
        (&["subscribe", "ws://127.0.0.1/r", "--offset", "first"], "or `earliest`"),
        (&["subscribe", "ws://127.0.0.1/r?offset=4", "--offset", "6"], "set `offset` [invalid_option]"),
        (&["subscribe", "ws://127.0.0.1/r?where={}", "--where", "{}"], "set `where` [invalid_option]"),
        (&["publish", "ws://127.0.0.1/r", "--publisher", ""], "1 to 128 bytes"),
        (&["publish", "ws://127.0.0.1/r", "--continue"], "--publisher"),
        (&["publish", "ws://127.0.0.1/r?publisher=a", "--publisher", "b"], "set `publisher` [invalid_option]"),
        (&["publish", "ws://127.0.0.1/r?offset=7"], "only for subscribers [invalid_option]"),
        (&["publish", "ws://127.0.0.1/r?where={}"], "only for subscribers [invalid_option]"),
        (&["demo", "--rate", "0"], "is not between"),
        (&["demo", "--listen", "0.0.0.0:0"], "--insecure"),
    ] {
        check(&[], arguments, 2, "", err);
    }
}

#[test]
fn help_and_version_exit_0() {
    check(&[], &["--version"], 0, env!("CARGO_PKG_VERSION"), "");
    for command in ["serve", "demo", "create", "streams", "publish", "subscribe", "doctor", "schema"] {
        check(&[], &[command, "--help"], 0, "Usage: streamcast-uring", "");
    }
}

#[test]
fn check_validates_the_configuration() {
    let good = format!("[[stream]]\nname = \"r\"\nschema = '''{SCHEMA}'''\n");
    check(&[("streamcast.toml", &good)], &["--check"], 0, "durable, 2 columns", "");
    check(&[("c.toml", &good)], &["serve", "--config", "c.toml", "--check", "--listen", "[::1]:0"], 0, "[::1]:0", "");
    check(&[], &["--check"], 0, "no file, defaults", "");
    let unknown = good.replace("schema", "shcema");
    let position = "streamcast.toml:3:1: unknown key `shcema` in [[stream]] [config_unknown_key]\n";
    check(&[("streamcast.toml", &unknown)], &["--check"], 2, "", position);
    check(&[("streamcast.toml", &unknown)], &[], 2, "", "3 | shcema");
    check(&[("streamcast.toml", &unknown)], &[], 2, "", "\n  | ^^^^^^\nhelp: did you mean `schema`?\n");
    check(&[], &["--config", "none.toml"], 2, "", "none.toml: cannot read the file: No such file");
    check(&[("streamcast.toml", "listen = \"0.0.0.0:0\"\n")], &[], 2, "", "--insecure");
    check(
        &[("streamcast.toml", "listen = \"0.0.0.0:0\"\n")],
        &["--check", "--insecure"],
        0,
        "0.0.0.0:0 (insecure)",
        "",
    );
    check(&[("streamcast.toml", "[[stream]]\nname = \"_console\"\n")], &["--check"], 2, "", "is reserved");
    for path in ["/metrics", "/healthz", "/readyz", "/openapi.json", "/v1/streams", "/v1/access", "/control/v1/keys"] {
        let moved = format!("stats = \"{path}\"\n");
        check(&[("streamcast.toml", &moved)], &["--check"], 2, "", &format!("`stats` path {path} is used"));
    }
    check(&[("streamcast.toml", "stats = \"/v1/stats\"\n")], &["--check"], 0, "/v1/stats", "");
    check(&[("data", "")], &["--check"], 2, "", "data: the data root is not a directory");
    check(&[], &["--check", "--cores", "8000"], 2, "", "8000");
}

/// `--check` and a real start reject the same problems in the files that the configuration refers to.
#[test]
fn check_rejects_what_startup_rejects() {
    const CERT: &str = include_str!("../fixtures/tls/cert.pem");
    const KEY: &str = include_str!("../fixtures/tls/key.pem");
    const OTHER_KEY: &str = include_str!("../fixtures/jwt/ec.pem");
    const KERNEL: &str = "[tls]\nkernel = \"auto\"";
    let secured = ["--tls-cert", "cert.pem", "--tls-key", "key.pem"];
    let deep = (0..37).fold(r#"{"type":"integer"}"#.to_owned(), |inner, _| {
        format!(r#"{{"type":"object","properties":{{"a":{inner}}},"required":["a"]}}"#)
    });
    let stream = |schema: &str| format!("[[stream]]\nname = \"r\"\nschema = '''{schema}'''\n");
    let (plain, nested) = (stream(SCHEMA), stream(&SCHEMA.replace(r#"{"type": "integer"}"#, &deep)));
    for (files, arguments, err) in [
        (vec![], &secured[..], "cert.pem: No such file"),
        (vec![("cert.pem", KEY), ("key.pem", KEY)], &secured, "cert.pem: no certificate found"),
        (vec![("cert.pem", CERT), ("key.pem", OTHER_KEY)], &secured, "the private key does not match the certificate"),
        // The `[tls]` section complements the command-line options and is incomplete without them.
        (
            vec![("streamcast.toml", KERNEL), ("cert.pem", CERT), ("key.pem", OTHER_KEY)],
            &secured,
            "the private key does not match the certificate",
        ),
        (vec![("streamcast.toml", KERNEL)], &[], "[config_incomplete_tls]"),
        (vec![("streamcast.toml", "[tls]\nclient_ca = \"ca.pem\""), ("ca.pem", CERT)], &[], "[config_incomplete_tls]"),
        (vec![], &["--policy", "none.toml"], "none.toml"),
        (vec![("streamcast.toml", &*plain)], &["--root", "a%20b"], "contains a percent sign"),
        (vec![("streamcast.toml", &*nested)], &[], "nested more than 36 levels deep"),
    ] {
        for more in [&["--check"][..], &["--listen", "127.0.0.1:0"]] {
            check(&files, &[arguments, more].concat(), 2, "", err);
        }
    }
    // Only a warning, because a pre-start `--check` does not see the sockets that systemd passes to the broker.
    let err = "warning: `control_listen` 127.0.0.1:8765 overlaps";
    check(&[], &["--control-listen", "127.0.0.1:8765", "--check"], 0, "no file, defaults", err);
    check(&[("cert.pem", CERT), ("key.pem", KEY)], &[&secured[..], &["--check"]].concat(), 0, "TLS with cert.pem", "");
}

#[test]
fn check_warns_of_conditions_that_may_change_before_startup() {
    let dir = tempfile::tempdir().expect("a directory");
    let stream = |published: &str| format!("[[stream]]\nname = 'r'\ndurable = true\npublished = '{published}'\n");
    let (bucket, tables) = (stream("s3://b"), format!("file://{}/tables", dir.path().display()));
    std::os::unix::fs::symlink("unmounted", dir.path().join("link")).expect("a link");
    std::fs::create_dir_all(dir.path().join("tables/r")).expect("a directory");
    let record = r#"{"stream_id":"x","epoch":1,"holder":"h","issued_through":0,"state":"active","revision":1}"#;
    std::fs::write(dir.path().join("tables/r/.ownership"), record).expect("an ownership record");
    let warnings = |config: &str| {
        std::fs::write(dir.path().join("streamcast.toml"), config).expect("a file");
        let output = run(dir.path(), &["--check", "--insecure"]);
        assert_eq!(output.status.code(), Some(0), "{config}: {output:?}");
        text(&output.stderr)
    };
    let profile = |location: &str| format!("[registry.profiles.far]\nrevision = '1'\npublished = '{location}'\n");
    for (config, position, expected) in [
        // 192.0.2.1 is reserved for documentation (RFC 5737), so no host has it.
        ("listen = '192.0.2.1:80'".to_owned(), "1:10", "cannot listen on 192.0.2.1"),
        ("control_listen = '192.0.2.1:80'".to_owned(), "1:18", "cannot listen on 192.0.2.1"),
        ("root = 'link/data'".to_owned(), "1:8", "link is a dangling symlink"),
        (format!("{bucket}[s3]\nendpoint = 'http://192.0.2.1'"), "4:13", "uses http:// to a remote host"),
        (format!("{bucket}[s3]\nprofile = 'no such profile'"), "4:13", "lacks aws_access_key_id"),
        (stream(&tables), "4:13", "another stream has a table"),
        (profile("file:///dev/null/tables"), "3:13", "/dev/null/tables"),
        (profile("s3://b/p") + "[s3]\nendpoint = 'http://192.0.2.1'", "3:13", "uses http:// to a remote host"),
    ] {
        let stderr = warnings(&config);
        assert!(
            stderr.starts_with(&format!("warning: streamcast.toml:{position}: ")) && stderr.contains(expected),
            "{stderr}"
        );
    }
    // The port and the claim file of a running broker do not cause warnings about its own restart.
    let running = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    std::fs::create_dir_all(dir.path().join("data/r")).expect("a directory");
    assert_eq!(warnings(&format!("listen = '{}'\n{}", running.local_addr().expect("an address"), stream(&tables))), "");
    assert_eq!(warnings(&format!("{bucket}[s3]\nendpoint = 'http://192.0.2.1'\nallow_http = true")), "");
}

#[test]
fn unavailable_cores_exit_2() {
    check(&[], &["--cores", "8000"], 2, "", "8000");
    check(&[], &["demo", "--cores", "8000"], 2, "", "8000");
}

#[test]
fn printed_configuration_passes_check() {
    let directory = tempfile::tempdir().expect("a directory");
    let printed = run(directory.path(), &["--print-config"]);
    let printed = text(&printed.stdout);
    check(&[("streamcast.toml", &printed)], &["--check"], 0, "trades", "");
}

#[test]
fn failed_restore_leaves_no_data_root() {
    let directory = tempfile::tempdir().expect("a directory");
    let output = run(directory.path(), &["restore", "r", "--published", "file:///nowhere"]);
    let shown = text(&output.stderr);
    assert_eq!(output.status.code(), Some(4), "{shown}");
    assert!(shown.contains("[restore_metadata_not_found]"), "{shown}");
    assert!(!directory.path().join("data").exists(), "a data root was created");
}

#[test]
fn streams_are_created_and_listed() {
    let directory = tempfile::tempdir().expect("a directory");
    std::fs::write(directory.path().join("s.json"), SCHEMA).expect("a file");
    let run = |line: &str| {
        let output = run(directory.path(), &line.split(' ').collect::<Vec<_>>());
        (output.status.code().unwrap_or(-1), text(&output.stdout), text(&output.stderr))
    };
    assert_eq!(run("streams").0, 4, "a missing data root is not created");
    assert!(!directory.path().join("data").exists());
    let (code, out, err) = run("create a --schema s.json --exactly-once --sort-by note,id");
    assert_eq!((code, err.as_str()), (0, ""));
    assert!(out.starts_with("a created: stream id "), "{out}");
    let (code, again, _) = run("create a --schema s.json --exactly-once --sort-by note,id");
    assert_eq!(code, 0);
    assert!(again.contains("already exists") && again.contains(out.split(' ').nth(4).unwrap_or("?")), "{again}");
    assert_eq!(run("create b --schema s.json").0, 0);
    for (line, code, err) in [
        ("create a --schema s.json", 2, "sort_by"),
        ("create c --schema s.json --sort-by nope", 2, "not a column"),
        ("create c --schema s.json --sort-by id,id", 2, "listed twice"),
        ("create a/b --schema s.json", 2, "invalid character '/'"),
        ("create c --schema none.json", 2, "[config_unreadable]"),
        ("streams nope", 1, "\"nope\" does not exist in the data root [stream_not_in_data_root]"),
    ] {
        let (found, _, stderr) = run(line);
        assert_eq!(found, code, "{line}: {stderr}");
        assert!(stderr.contains(err), "{line}: {stderr}");
    }
    let (code, listed, _) = run("streams --json");
    let listed: Vec<Value> = listed.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    assert_eq!(code, 0);
    assert_eq!(listed.iter().map(|stream| &stream["name"]).collect::<Vec<_>>(), ["a", "b"]);
    assert_eq!(listed[0]["sort_by"], serde_json::json!(["note", "id"]));
    assert_eq!((&listed[0]["exactly_once"], &listed[1]["exactly_once"]), (&Value::Bool(true), &Value::Bool(false)));
}

#[test]
fn token_with_a_newline_is_rejected_without_being_printed() {
    for arguments in [
        &["publish", "ws://127.0.0.1:1/r"][..],
        &["subscribe", "ws://127.0.0.1:1/r"],
        &["streams", "--url", "http://127.0.0.1:1"],
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_streamcast-uring"));
        let output = command.args(arguments).env("STREAMCAST_TOKEN", "s3cret\n").output().expect("the program runs");
        let err = text(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {err}");
        assert!(err.contains("[token_invalid]") && !err.contains("s3cret"), "{arguments:?}: {err}");
    }
}

#[test]
fn offline_commands_use_the_configured_data_root() {
    let directory = tempfile::tempdir().expect("a directory");
    let write = |name: &str, text: &str| std::fs::write(directory.path().join(name), text).expect("a file");
    write("s.json", SCHEMA);
    write("streamcast.toml", "root = \"usual\"\n");
    write("other.toml", "root = \"other\"\n");
    for (options, root) in [(&[][..], "usual"), (&["--config", "other.toml"], "other"), (&["--root", "third"], "third")]
    {
        let run = |command: &[&str]| run(directory.path(), &[command, options].concat());
        let missing = run(&["streams"]);
        assert!(missing.status.code() == Some(4) && text(&missing.stderr).contains(root), "{missing:?}");
        assert!(run(&["create", root, "--schema", "s.json"]).status.success(), "{root}");
        assert!(directory.path().join(root).join("journal.db").exists(), "{root}");
        for command in [&["streams"][..], &["show", root]] {
            assert!(text(&run(command).stdout).starts_with(root), "{command:?} {root}");
        }
    }
    assert!(!directory.path().join("data").exists());
    // With `--root`, an invalid configuration file is not read.
    write("streamcast.toml", "root = 1\n");
    assert_eq!(run(directory.path(), &["streams"]).status.code(), Some(2));
    assert!(run(directory.path(), &["streams", "--root", "third"]).status.success());
}

#[test]
fn schema_prints_the_canonical_form() {
    let canonical = r#"{"type":"object","properties":{"id":{"type":"integer","format":"int64"},"note":{"type":["string","null"]}},"required":["id"]}"#;
    check(&[("s.json", SCHEMA)], &["schema", "--source", "s.json"], 0, canonical, "");
    let list = format!("[{SCHEMA}, {{}}, 1]");
    check(&[("s.json", &list)], &["schema", "--source", "s.json"], 0, &format!("[{canonical},null,null]"), "");
    check(&[("s.json", "{}")], &["schema", "--source", "s.json"], 1, "", "s.json: ");
    let twice = r#"{"properties": {"a": {"type": "string"}, "a": {"type": "integer"}}}"#;
    check(&[("s.json", twice)], &["schema", "--source", "s.json"], 2, "", "s.json:1:44: invalid JSON");
}

#[test]
fn doctor_reports_in_text_and_json() {
    let directory = tempfile::tempdir().expect("a directory");
    let json = run(directory.path(), &["doctor", "--json", "--root", "new/root"]);
    let report: Value = serde_json::from_slice(&json.stdout).expect("a document");
    let names: Vec<&str> =
        report["checks"].as_array().expect("checks").iter().filter_map(|c| c["name"].as_str()).collect();
    for name in [
        "kernel",
        "io_uring",
        "kernel tls",
        "memlock",
        "nofile",
        "threads",
        "cores",
        "isolation",
        "governor",
        "clock source",
        "fdatasync append",
    ] {
        assert!(names.contains(&name), "{names:?}");
    }
    let failed = report["level"] == "fail";
    assert_eq!(json.status.code(), Some(i32::from(failed)));
    let broken = report["checks"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|check| check["level"] != "ok" && check["fix"].is_null());
    assert_eq!(broken, None, "a finding without a fix");
    assert!(!directory.path().join("new").exists(), "nothing is left behind");
    check(&[("file", "")], &["doctor", "--root", "file"], 1, "fail", "");
    check(&[], &["doctor", "--cores", "8000"], 1, "fail", "");
}

#[test]
fn full_stdout_exits_4_and_closed_stdout_exits_0() {
    let directory = tempfile::tempdir().expect("a directory");
    std::fs::write(directory.path().join("s.json"), SCHEMA).expect("a file");
    assert!(run(directory.path(), &["create", "a", "--schema", "s.json"]).status.success());
    let program = |line: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_streamcast-uring"));
        command.current_dir(directory.path()).args(line.split(' ')).stdin(Stdio::null());
        command
    };
    let full = || OpenOptions::new().write(true).open("/dev/full").expect("a full disk");
    for line in [
        "streams",
        "show a",
        "schema --source s.json",
        "maintain a",
        "retain a --dry-run",
        "create a --schema s.json",
        "--check",
        "--print-config",
    ] {
        let output = program(line).stdout(full()).output().expect("the program runs");
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(4), "{line}: {stderr}");
        assert!(stderr.contains("cannot write to stdout: No space left"), "{line}: {stderr}");
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let output = program(line).stdout(writer).output().expect("the program runs");
        assert_eq!((output.status.code(), text(&output.stderr).as_str()), (Some(0), ""), "{line}");
    }
    let wrong = program("--config none.toml").stderr(full()).status().expect("the program runs");
    assert_eq!(wrong.code(), Some(2));
}

#[test]
fn io_uring_with_low_memlock_limit_fails_before_announcing_readiness() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut command = Command::new("sh");
    command.args(["-c", r#"ulimit -l 64; exec "$0" "$@""#, env!("CARGO_BIN_EXE_streamcast-uring")]);
    command.args(["--io", "uring", "--listen", "127.0.0.1:0"]);
    let output = command.current_dir(directory.path()).output().expect("the program runs");
    let (out, err) = (text(&output.stdout), text(&output.stderr));
    assert_eq!((output.status.code(), out.as_str()), (Some(1), ""), "{err}");
    assert!(err.contains("limited to 65536 bytes") && err.contains("LimitMEMLOCK"), "{err}");
    assert!(!directory.path().join("data").exists());
}

#[test]
fn unreachable_broker_exits_3() {
    // Bind and drop a listener to find a port that is closed.
    let port =
        std::net::TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr()).expect("a port").port();
    let uri = format!("ws://127.0.0.1:{port}/r");
    check(&[], &["subscribe", &uri], 3, "", "[broker_unreachable]");
    check(&[], &["subscribe", "ws://[::1]:1/r"], 3, "", "cannot connect to [::1]:1: ");
    check(&[("rows", "{}\n")], &["publish", &uri, "rows"], 3, "", "[broker_unreachable]");
    check(&[], &["subscribe", &uri, "--wait", "0.3"], 3, "", "retrying in");
}

#[test]
fn unusable_value_is_reported_with_its_line() {
    let second = |keys: &str| format!("[[stream]]\nname = 'a'\n[[stream]]\ndurable = true\n{keys}\n");
    for (text, expected) in [
        ("\n[auth]\npolicy = 'none'\n", "3:10: none: No such file"),
        ("[auth]\nkeys = 'none'\n", "2:8: none: key file does not exist"),
        ("[tls]\ncert = 'file'\nkey = 'none'\n", "3:7: none: No such file"),
        ("[tls]\ncert = 'file'\nkey = 'streamcast.toml'\n", "2:8: file: no certificate found"),
        ("\nroot = 'file'\n", "2:8: file: the data root is not a directory"),
        ("root = 'file/a/b'\n", "1:8: file/a/b: a parent of the data root is not a directory"),
        ("root = '/proc/a/b'\n", "1:8: /proc/a/b: the data root is on procfs or sysfs"),
        ("root = 'a%b'\n[[stream]]\nname = 'r'\ndurable = true\n", "1:8: data root path"),
        ("root = 'a#b'\n[[stream]]\nname = 'r'\ndurable = true\n", "1:8: published location"),
        ("stats = '/metrics'\n", "1:9: `stats` path /metrics is used"),
        ("\ncontrol_listen = '0.0.0.0:0'\n", "2:18: refusing to listen on 0.0.0.0:0"),
        ("writer_core = 8001\ncores = '8000'\n", "2:9: none of the cores 8000 "),
        ("cores = 'all'\nwriter_core = 8001\n", "2:15: none of the cores 8001 "),
        ("cores = 'all'\nbackground_cores = '8000-8001'\n", "2:20: none of the cores 8000-8001 "),
        ("[[stream]]\nname = 'a'\n[[stream]]\nname = '_console'\n", "4:8: stream name \"_console\" is reserved"),
        (&format!("root = '.'\n{}", second("name = 'file'")), "6:8: ./file: the stream's directory is not a directory"),
        (&second("name = 'a#b'"), "5:8: published location"),
        (
            &second("name = 'b'\npublished = 'file:///dev/null/t'"),
            "6:13: /dev/null/t: a parent of the table directory is not a directory",
        ),
    ] {
        for how in [&["--check"][..], &["--listen", "127.0.0.1:0"]] {
            check(
                &[("streamcast.toml", text), ("file", "")],
                how,
                2,
                "",
                &format!("error: streamcast.toml:{expected}"),
            );
        }
    }
    check(
        &[("streamcast.toml", "listen = '[::]:0'")],
        &[],
        2,
        "",
        "streamcast.toml:1:10: refusing to listen on [::]:0",
    );
    // 192.0.2.1 is reserved for documentation (RFC 5737), so no host has it.
    let unassigned = [("streamcast.toml", "listen = '192.0.2.1:0'")];
    check(&unassigned, &["--insecure"], 1, "", "streamcast.toml:1:10: cannot listen on 192.0.2.1:0");
}

#[test]
fn error_in_an_overriding_option_has_no_file_position() {
    for (text, option, value, expected) in [
        ("[auth]\npolicy = 'file'\n", "--policy", "none", "error: none: No such file"),
        ("cores = 'all'\n", "--cores", "8000", "error: none of the cores 8000 "),
        ("root = 'data'\n", "--root", "file", "error: file: the data root is not a directory"),
        ("listen = '127.0.0.1:0'\n", "--listen", "0.0.0.0:0", "error: refusing to listen on"),
    ] {
        check(&[("streamcast.toml", text), ("file", "")], &["--check", option, value], 2, "", expected);
    }
}

#[test]
fn conflict_with_the_data_root_is_reported_with_its_line() {
    let directory = tempfile::tempdir().expect("a directory");
    let write = |name, text: &str| std::fs::write(directory.path().join(name), text).expect("a file");
    write("s.json", SCHEMA);
    write("other.json", &SCHEMA.replace("note", "remark"));
    assert!(run(directory.path(), &["create", "r", "--schema", "s.json"]).status.success());
    for (keys, expected) in [
        ("schema_file = 'other.json'", "3:15: stream \"r\" is declared with schema"),
        ("schema_file = 's.json'\nsort_by = ['id']", "4:11: stream \"r\" is declared with sort_by"),
        ("durable = false", "3:11: stream \"r\" has a log"),
    ] {
        write("streamcast.toml", &format!("[[stream]]\nname = 'r'\n{keys}\n"));
        let stderr = text(&run(directory.path(), &["--listen", "127.0.0.1:0"]).stderr);
        assert!(stderr.contains(&format!("error: streamcast.toml:{expected}")), "{stderr}");
    }
}

#[test]
fn check_warns_of_an_unwritable_data_root() {
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
    use std::os::unix::process::CommandExt as _;

    let directory = tempfile::tempdir().expect("a directory");
    let allow = |path: &Path, mode| std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).expect("set");
    let (file, locked) = (directory.path().join("streamcast.toml"), directory.path().join("locked"));
    std::fs::write(&file, "root = 'locked/data'").expect("a file");
    std::fs::create_dir(&locked).expect("made");
    allow(directory.path(), 0o755);
    allow(&file, 0o644);
    // Execute the binary through its descriptor, because the unprivileged user may lack access to the build directory.
    let program = std::fs::File::open(env!("CARGO_BIN_EXE_streamcast-uring")).expect("the program");
    for (mode, warns) in [(0o555, true), (0o777, false)] {
        allow(&locked, mode);
        let mut command = Command::new("/proc/self/fd/0");
        command.stdin(program.try_clone().expect("a descriptor")).current_dir(directory.path()).arg("--check");
        if locked.metadata().expect("metadata").uid() == 0 {
            command.uid(65_534).gid(65_534);
        }
        let output = command.output().expect("the program runs");
        let stderr = text(&output.stderr);
        let warning = "warning: streamcast.toml:1:8: locked/data: this user cannot write to the data root";
        assert_eq!((output.status.code(), stderr.contains(warning)), (Some(0), warns), "{stderr}");
    }
}

#[test]
fn file_errors_exit_4() {
    let uri = "ws://127.0.0.1:9/r";
    check(&[], &["publish", uri, "none"], 4, "", "none: No such file");
    check(
        &[("rows", "{}\n")],
        &["publish", uri, "rows", "--refused", "./rows"],
        2,
        "",
        "names the input file [invalid_option]",
    );
    check(&[], &["publish", uri, "--publisher", "p", "--refused", "/dev/null"], 2, "", "[dead_letter_not_a_file]");
    check(&[("c", "no cursor")], &["subscribe", uri, "--cursor", "c"], 4, "", "c is not a cursor file");
    check(
        &[("f", "?\n"), ("rows", "{}\n")],
        &["publish", uri, "rows", "--publisher", "p", "--refused", "f"],
        4,
        "",
        "f:1:",
    );
    check(&[("s.json", SCHEMA)], &["create", "_console", "--schema", "s.json"], 2, "", "is reserved");
    check(&[("data", "")], &["create", "a", "--schema", "none", "--root", "data"], 2, "", "none");
    check(&[("data", ""), ("s.json", SCHEMA)], &["create", "a", "--schema", "s.json", "--root", "data"], 4, "", "data");
}

#[test]
fn data_root_paths_that_break_iceberg_readers_are_rejected() {
    for root in ["a#b", "a\"b", "a\tb"] {
        check(
            &[("s.json", SCHEMA)],
            &["create", "t", "--schema", "s.json", "--root", root],
            2,
            "",
            "[invalid_published_location]",
        );
        for has_metadata in [false, true] {
            let directory = tempfile::tempdir().expect("a directory");
            std::fs::write(directory.path().join("s.json"), SCHEMA).expect("a file");
            assert!(run(directory.path(), &["create", "t", "--schema", "s.json"]).status.success());
            assert!(!has_metadata || run(directory.path(), &["retain", "t", "--max-age", "1d"]).status.success());
            std::fs::rename(directory.path().join("data"), directory.path().join(root)).expect("moved");
            let failed = text(&run(directory.path(), &["flush", "t", "--root", root]).stderr);
            assert!(failed.contains("[invalid_data_root_path]"), "{root:?} {has_metadata}: {failed}");
        }
    }
}

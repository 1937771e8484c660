//! End-to-end tests of the `streamcast-perf` binary: runs, reports, the remote agent and error messages.

#![expect(clippy::unwrap_used, reason = "test helpers")]

use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output};

use streamcast_perf::{AgentClient, BenchmarkRunResult, ServerStartRequest, ServerUnderTest};

const SCENARIO: &str = r#"
name = "small"
title = "Small"
peers = ["absent"]

[[case]]
kind = "floor"
name = "floor"
subscribers = 5
frames_per_send = 3
rate = 200.0
warm_s = 0.1
measure_s = 0.5

[[case]]
kind = "fsync"
name = "disk"
bytes = 512
overwrite = true
measure_s = 0.1

[[case]]
kind = "publish"
name = "publish"
window = 1

[[target]]
case = "floor"
figure = "deliveries_per_s"
peer = "floor"
at_least = 2.0
relative_to = { peer = "floor" }

[[target]]
case = "publish"
figure = "rows_per_s"
at_least = 1.0

[[target]]
case = "floor"
figure = "p5o_ms"
peer = "floor"
at_most = 1.0
"#;

const PROGRAM: &str = env!("CARGO_BIN_EXE_streamcast-perf");

fn perf(directory: &Path, arguments: &[&str]) -> Output {
    Command::new(PROGRAM).current_dir(directory).args(arguments).output().unwrap()
}

fn script(directory: &Path, name: &str, text: &str) {
    let path = directory.join("peers").join(name);
    std::fs::create_dir_all(directory.join("peers")).unwrap();
    std::fs::write(&path, text).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
}

#[test]
fn run_writes_a_result_file_and_report_renders_it() {
    let directory = tempfile::tempdir().unwrap();
    let here = directory.path();
    std::fs::write(here.join("small.toml"), SCENARIO).unwrap();
    script(here, "absent", "#!/bin/sh\necho 'absent is not installed' >&2\nexit 69\n");
    let run = [
        "run",
        "small.toml",
        "--peers",
        "peers",
        "--out",
        "out",
        "--data",
        "data",
        "--sleep",
        "--repeats",
        "2",
        "--server-cores",
        "0",
        "--generator-cores",
        "0",
    ];
    // Three directories: a stale data root, one of a running process, and an unrelated one. Only the first may be
    // deleted.
    for (left, log) in [("9999999-peer", "server.log"), ("1-peer", "server.log"), ("9999999-notes", "notes")] {
        std::fs::create_dir_all(here.join("data").join(left).join("data")).unwrap();
        ["streams.json", log]
            .iter()
            .for_each(|file| std::fs::write(here.join("data").join(left).join(file), "").unwrap());
    }
    let output = perf(here, &run);
    let is_there = ["9999999-peer", "1-peer", "9999999-notes"].map(|left| here.join("data").join(left).exists());
    assert_eq!(is_there, [false, true, true]);
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{message}");
    assert!(message.contains("publish on absent: absent is not installed"), "{message}");
    assert!(
        message.contains("unknown figure `p5o_ms` in a target of case `floor`; available: ")
            && message.matches("unknown figure").count() == 1,
        "{message}"
    );

    let result = BenchmarkRunResult::load(&here.join("out/small.json")).unwrap();
    assert_eq!(result.outcomes.len(), 3, "peers without a target run once");
    assert_eq!(result.skipped.len(), 2);
    let rate = result.figure("floor", "floor", "deliveries_per_s").unwrap();
    assert!((1_000.0..=4_000.0).contains(&rate), "5 subscribers, 3 frames, 200 rounds: {rate}");
    assert!(result.figure("disk", "disk", "p50_ms").unwrap() > 0.0);
    assert!(result.outcomes.iter().all(|outcome| outcome.problems.is_empty()), "{:?}", result.outcomes);

    std::fs::write(here.join("doc.md"), "# Doc\n<!-- measured: begin -->\n<!-- measured: end -->\n").unwrap();
    let report = ["report", "out", "--html", "page.html", "--into", "doc.md", "--markdown", "tables.md"];
    assert!(perf(here, &report).status.success());
    let tables = std::fs::read_to_string(here.join("tables.md")).unwrap();
    for expected in ["### small: Small", "| **missed** |", "not measured", "absent is not installed", "| processor |"] {
        assert!(tables.contains(expected), "{expected} is not in {tables}");
    }
    assert!(std::fs::read_to_string(here.join("doc.md")).unwrap().contains("### small: Small"));
    assert!(std::fs::read_to_string(here.join("page.html")).unwrap().contains("<h2 id=\"small\">"));
}

#[test]
fn report_renders_html_and_svg_plots() {
    let directory = tempfile::tempdir().unwrap();
    let (here, results) = (directory.path(), concat!(env!("CARGO_MANIFEST_DIR"), "/results"));
    let output =
        perf(here, &["report", results, "--html", "page.html", "--markdown", "tables.md", "--pictures", "plots"]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let (curve, bar) = ("<polyline points=", "<rect x=");
    for (file, wanted) in [
        ("page.html", &[curve, bar][..]),
        ("tables.md", &["](plots/single-durable.svg)"]),
        ("plots/single-durable.svg", &[curve, ">redis<", ">99.9 %<"]),
        ("plots/fanout-durable.svg", &[curve, ">deliveries/s<"]),
        ("plots/publish.svg", &[curve, bar]),
        ("plots/overview.svg", &[bar]),
    ] {
        let text = std::fs::read_to_string(here.join(file)).unwrap();
        assert!(wanted.iter().all(|part| text.contains(part)) && !text.contains("NaN"), "{file}: {wanted:?}");
    }
}

/// Returns the shell command that starts an agent in the directory `there`.
fn agent(there: &Path, address: &str) -> String {
    format!("cd '{}' && '{PROGRAM}' agent --address {address} --peers peers --data data", there.display())
}

#[test]
fn agent_run_uses_the_remote_scripts_and_disk() {
    let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (here, there) = (here.path(), there.path());
    std::fs::write(here.join("small.toml"), SCENARIO).unwrap();
    script(there, "absent", "#!/bin/sh\necho \"not installed for $*\" >&2\nexit 69\n");
    let output = perf(here, &["run", "small.toml", "--generator-cores", "0", "--agent", &agent(there, "127.0.0.2")]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let result = BenchmarkRunResult::load(&here.join("perf/results/local/small.json")).unwrap();
    assert!(result.figure("disk", "disk", "p50_ms").unwrap() > 0.0);
    let [floor, publish] = &result.skipped[..] else { panic!("{:?}", result.skipped) };
    assert!(floor.why.contains("on one machine"), "{floor:?}");
    assert!(
        publish.why.contains("not installed for prepare") && publish.why.ends_with("--host 127.0.0.2"),
        "{publish:?}"
    );
    let tables = perf(here, &["report", "perf/results/local"]).stdout;
    assert!(String::from_utf8_lossy(&tables).contains("Over a network, from "));
}

#[test]
fn remote_server_is_monitored_and_stopped_on_drop() {
    let there = tempfile::tempdir().unwrap();
    let argv =
        format!(r#"["{PROGRAM}","floor-sender","--port=$5","--subscribers=9","--frames=1","--bytes=99","--rate=1"]"#);
    let describe =
        format!("#!/bin/sh\ncat <<END\n{{\"wire\":\"streamcast\",\"version\":\"1\",\"argv\":{argv}}}\nEND\n");
    script(there.path(), "sender", &describe);
    let request = ServerStartRequest {
        scripts: Path::new("unused"),
        name: "sender",
        root: Path::new("unused"),
        address: Ipv4Addr::LOCALHOST.into(),
        cores: &[0],
        streams: &serde_json::Value::Null,
        stream: "trades",
        fanout: true,
        timeout_s: 60.0,
    };
    let mut server =
        ServerUnderTest::start_remote(AgentClient::run(&agent(there.path(), "127.0.0.1")).unwrap(), &request).unwrap();
    assert!(server.is_running() && server.usage().process_ns > 0 && server.memory().resident_bytes > 0);
    let roots = || std::fs::read_dir(there.path().join("data")).unwrap().count();
    assert_eq!(roots(), 1);
    let address = server.address;
    drop(server);
    assert!(TcpStream::connect(address).is_err());
    assert_eq!(roots(), 0);
}

#[test]
fn invalid_input_exits_with_an_error_message() {
    let directory = tempfile::tempdir().unwrap();
    let here = directory.path();
    std::fs::write(here.join("small.toml"), SCENARIO).unwrap();
    let fails = |arguments: &[&str], message: &str| {
        let output = perf(here, arguments);
        let error = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.code() == Some(1) && error.contains(message), "{error} does not contain {message}");
    };
    fails(&["run", "nothing.toml"], "cannot read scenario nothing.toml");
    fails(&["run", "small.toml", "--case", "bogus"], "no case of scenario small is named `bogus`");
    fails(&["run", "small.toml", "--bogus"], "--bogus");
    fails(&["run", "small.toml", "--repeats", "0"], "--repeats");
    fails(&["run", "small.toml", "--time-scale", "nan"], "from 0.001 to 1000");
    fails(&["run", "small.toml", "--server-cores", "1000"], "cannot pin to cores [1000]");
    fails(&["run", "small.toml", "--agent", "true"], "the agent `true` exited without a response");
    fails(&["run", "small.toml", "--agent", "echo Welcome"], "printed `Welcome`");
    let far = agent(here, "127.0.0.1");
    fails(
        &["run", "small.toml", "--agent", &far, "--server-cores", "1000"],
        "server's machine: cannot pin to cores [1000]",
    );
    fails(&["agent", "--address", "0.0.0.0"], "at which the generator reaches this machine");
    fails(&["report", "nowhere"], "cannot read nowhere");
    let case = ["run", "small.toml", "--case", "publish", "--generator-cores", "0"];
    let only = |peer: &'static str| [&case[..], &["--peers", "peers", "--peer", peer]].concat();
    fails(&only("missing"), "there is no peer script peers/missing");
    script(here, "broken", "#!/bin/sh\necho oops >&2\nexit 1\n");
    fails(&only("broken"), "peers/broken failed: oops");
    script(here, "silent", "#!/bin/sh\necho hello\n");
    fails(&only("silent"), "printed no peer description");
    let short = "#!/bin/sh\necho '{\"wire\":\"streamcast\",\"version\":\"1\",\"argv\":[\"/bin/sh\",\"-c\",\"echo gone; exit 3\"]}'\n";
    script(here, "short", short);
    fails(&only("short"), "exited during startup (exit status: 3); log tail: gone");
    for left in ["perf/results/local", "target/perf/data"] {
        assert_eq!(std::fs::read_dir(here.join(left)).unwrap().count(), 0, "{left}");
    }
}

#[test]
fn compare_rejects_invalid_peers_and_cases() {
    let directory = tempfile::tempdir().unwrap();
    let here = directory.path();
    std::fs::write(here.join("small.toml"), SCENARIO).unwrap();
    for (arguments, why) in [
        (&["one", "one"][..], "two different peers"),
        (&["one", "other", "--case", "disk"], "of the kinds `publish` and `fanout`"),
        (&["one", "other", "--case", "none"], "is named `none`"),
    ] {
        let done = perf(here, &[&["compare", "small.toml"], arguments].concat());
        let message = String::from_utf8_lossy(&done.stderr);
        assert!(done.status.code() == Some(1) && done.stdout.is_empty() && message.contains(why), "{message}");
    }
}

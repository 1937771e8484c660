//! Tests of `publish`, `subscribe`, the stream commands and `serve`. Each test starts its own broker.

#![expect(clippy::disallowed_methods, reason = "the tests parse trusted JSON")]

use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::{Child, ChildStderr, ChildStdout, Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;
use streamcast_client::{ControlApiClient, Method, RevisionPrecondition};
use streamcast_sys::{allowed_cores, parse_core_list};

mod clients;

const CONFIG: &str = r#"
[[stream]]
name = "r"
schema.properties = { id = { type = "integer" }, note = { type = ["string", "null"] } }
schema.required = ["id"]

[[stream]]
name = "once"
exactly_once = true
schema.properties = { id = { type = "integer" }, note = { type = ["string", "null"] } }
schema.required = ["id"]

[[stream]]
name = "small"
schema.properties = { id = { type = "integer" }, note = { type = ["string", "null"] } }
schema.required = ["id"]
[stream.limits]
max_message_bytes = 300

[[stream]]
name = "live"
"#;

/// The schema keys that the durable streams in [`CONFIG`] share.
const COLUMNS: &str = r#"schema.properties = { id = { type = "integer" }, note = { type = ["string", "null"] } }
schema.required = ["id"]
"#;

/// Upper bound on every wait in these tests.
const TIMEOUT: Duration = Duration::from_secs(60);

fn program() -> Command {
    Command::new(env!("CARGO_BIN_EXE_streamcast-uring"))
}

/// A broker child process on a free port, killed on drop.
struct BrokerProcess {
    child: Child,
    directory: tempfile::TempDir,
    port: u16,
}

impl BrokerProcess {
    fn start() -> Self {
        Self::with(CONFIG)
    }

    fn with(config: &str) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        std::fs::write(directory.path().join("streamcast.toml"), config).expect("a file");
        let (child, port) = serve(directory.path(), 0);
        Self { child, directory, port }
    }

    /// Kills the broker with SIGKILL and restarts it on the same port.
    fn restart(&mut self) {
        self.child.kill().expect("killed");
        self.child.wait().expect("ended");
        self.child = serve(self.directory.path(), self.port).0;
    }

    fn uri(&self, stream: &str) -> String {
        format!("ws://127.0.0.1:{}/{stream}", self.port)
    }

    fn command(&self, name: &str, stream: &str, options: &[&str]) -> Command {
        let mut command = program();
        command.current_dir(self.directory.path()).arg(name).arg(self.uri(stream)).args(options);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    fn publish(&self, stream: &str, options: &[&str], input: &str) -> (i32, String) {
        let mut child = self.command("publish", stream, options).spawn().expect("the program runs");
        let mut stdin = child.stdin.take().expect("an input");
        // The write fails if the publisher has already exited.
        let _ = stdin.write_all(input.as_bytes());
        drop(stdin);
        let output = child.wait_with_output().expect("the program exits");
        (output.status.code().unwrap_or(-1), text(&output.stderr))
    }

    fn subscribe(&self, stream: &str, options: &[&str]) -> (i32, Vec<String>, String) {
        let Output { status, stdout, stderr } =
            self.command("subscribe", stream, options).output().expect("the program runs");
        (status.code().unwrap_or(-1), text(&stdout).lines().map(str::to_owned).collect(), text(&stderr))
    }

    /// Reads the `id` column of the first `rows` rows of a stream.
    fn ids(&self, stream: &str, rows: u64) -> Vec<i64> {
        let limit = rows.to_string();
        let (code, lines, err) = self.subscribe(stream, &["--offset", "earliest", "--rows", "--limit", &limit]);
        assert_eq!(code, 0, "{err}");
        lines.iter().map(|line| id(line)).collect()
    }
}

impl Drop for BrokerProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts a broker on core 0 and waits for it to print its listen address.
fn serve(directory: &Path, port: u16) -> (Child, u16) {
    serve_on(directory, port, "0")
}

/// Starts a broker on `cores` and returns the process and its port.
fn serve_on(directory: &Path, port: u16, cores: &str) -> (Child, u16) {
    let mut command = program();
    command.current_dir(directory).args(["--cores", cores, "--log", "error", "--listen", &format!("127.0.0.1:{port}")]);
    let mut child = command.stdout(Stdio::piped()).spawn().expect("the program runs");
    let mut line = String::new();
    let mut out = BufReader::new(child.stdout.take().expect("an output"));
    out.read_line(&mut line).expect("a line");
    let port = line.trim().rsplit(':').next().and_then(|port| port.parse().ok());
    (child, port.unwrap_or_else(|| panic!("no port in {line:?}")))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("text")
}

fn id(row: &str) -> i64 {
    let row: Value = serde_json::from_str(row).expect("JSON");
    let row = if row.is_array() { &row[2] } else { &row };
    row["id"].as_i64().expect("an id")
}

fn rows(ids: impl IntoIterator<Item = i64>) -> String {
    ids.into_iter().map(|id| format!("{{\"id\":{id}}}\n")).collect()
}

fn signal(child: &Child, signal: libc::c_int) {
    // SAFETY: `kill` takes no pointers, and the child has not been reaped, so the pid is still the child's.
    assert_eq!(unsafe { libc::kill(child.id().cast_signed(), signal) }, 0);
}

fn wait_for_exit(child: &mut Child) -> ExitStatus {
    let started = Instant::now();
    loop {
        if let Some(status) = child.try_wait().expect("waited") {
            return status;
        }
        assert!(started.elapsed() < TIMEOUT, "the process did not exit");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn next_line(out: &mut BufReader<ChildStdout>) -> String {
    let mut line = String::new();
    out.read_line(&mut line).expect("a line");
    line
}

#[test]
fn published_rows_reach_subscribers() {
    let broker = BrokerProcess::start();
    let (code, stderr) = broker.publish("r", &[], &rows(1..=1_000));
    assert_eq!(code, 0, "{stderr}");
    assert!(stderr.contains("1000 rows stored"), "{stderr}");
    assert_eq!(broker.ids("r", 1_000), (1..=1_000).collect::<Vec<_>>());
    let (code, lines, _) = broker.subscribe("r", &["--offset", "998", "--limit", "2"]);
    assert_eq!((code, lines.iter().map(|line| id(line)).collect::<Vec<_>>()), (0, vec![998, 999]));
    assert!(lines[0].starts_with("[998,"), "{lines:?}");
    let (code, lines, _) = broker.subscribe("r?offset=0", &["--where", r#"{"id":[7,500]}"#, "--limit", "2", "--quiet"]);
    assert_eq!((code, lines.iter().map(|line| id(line)).collect::<Vec<_>>()), (0, vec![7, 500]));
}

#[test]
fn rejected_rows_are_reported_by_line_and_the_rest_is_stored() {
    let broker = BrokerProcess::start();
    let input = "{\"id\":1}\n\n{\"id\":\"x\"}\n{\"id\":2},{\"id\":3}\nnonsense\n{\"id\":4,\"note\":\"é\"}\n{\"id\":5,\"z\":1}\n";
    let (code, stderr) = broker.publish("r", &["--refused", "aside"], input);
    assert_eq!(code, 1, "{stderr}");
    for line in
        ["line 3: rejected: ", "line 4: rejected: ", "line 5: rejected: ", "line 7: rejected: ", "2 rows stored"]
    {
        assert!(stderr.contains(line), "{stderr}");
    }
    assert!(stderr.contains("4 rejected"), "{stderr}");
    assert_eq!(broker.ids("r", 2), [1, 4]);
    let dead_letters = std::fs::read_to_string(broker.directory.path().join("aside")).expect("the file");
    let mut lines: Vec<u64> =
        dead_letters.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()?["line"].as_u64()).collect();
    lines.sort_unstable();
    assert_eq!(lines, [3, 4, 5, 7]);
}

#[test]
fn oversized_rows_are_rejected_and_batches_split() {
    let broker = BrokerProcess::start();
    let large = format!("{{\"id\":51,\"note\":\"{}\"}}\n", "x".repeat(400));
    let (code, stderr) = broker.publish("small", &[], &(rows(1..=50) + &large + &rows(52..=60)));
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("line 51: rejected: a row of 419 bytes"), "{stderr}");
    assert_eq!(broker.ids("small", 59), (1..=50).chain(52..=60).collect::<Vec<_>>());
}

#[test]
fn exactly_once_reruns_store_no_duplicates() {
    let broker = BrokerProcess::start();
    let (code, stderr) = broker.publish("once", &["--publisher", "p"], &rows(1..=300));
    assert_eq!(code, 0, "{stderr}");
    let (code, stderr) = broker.publish("once", &["--publisher", "p"], &rows(1..=350));
    assert_eq!(code, 0, "{stderr}");
    assert!(stderr.contains("already has 300 rows from this publisher"), "{stderr}");
    let (code, stderr) = broker.publish("once", &["--publisher", "p"], &rows(1..=5));
    assert_eq!(code, 1, "another input: {stderr}");
    let (code, stderr) = broker.publish("once", &["--publisher", "p", "--continue"], &rows(351..=355));
    assert_eq!(code, 0, "{stderr}");
    let (code, stderr) = broker.publish("once?publisher=p", &["--continue"], &rows(356..=360));
    assert_eq!(code, 0, "{stderr}");
    assert_eq!(broker.ids("once", 360), (1..=360).collect::<Vec<_>>());
    let (code, stderr) = broker.publish("r", &["--publisher", "p"], &rows(1..=1));
    assert_eq!(code, 3, "{stderr}");
    assert!(stderr.contains("[exactly_once_unavailable]"), "{stderr}");
}

#[test]
fn exactly_once_run_stops_at_a_rejected_row_without_a_dead_letter_file() {
    let broker = BrokerProcess::start();
    let input = rows(1..=150) + "{\"id\":\"bad\"}\n" + &rows(151..=250) + "junk\n" + &rows(251..=300);
    let (code, stderr) = broker.publish("once", &["--publisher", "p"], &input);
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("line 151: rejected: ") && stderr.contains("stopped at the rejected row"), "{stderr}");
    let dead_letters = ["--publisher", "p", "--refused", "aside"];
    let (code, stderr) = broker.publish("once", &dead_letters, &input);
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("2 rejected"), "{stderr}");
    // Rerun the same input: dead-lettered rows have no sequence numbers, so every other row is skipped as stored.
    let (code, stderr) = broker.publish("once", &dead_letters, &input);
    assert_eq!(code, 0, "{stderr}");
    assert!(stderr.contains("0 rows stored") && stderr.contains("300 skipped as already stored"), "{stderr}");
    assert_eq!(broker.ids("once", 300), (1..=300).collect::<Vec<_>>());
}

#[test]
fn cursor_resumes_after_the_last_printed_row() {
    let broker = BrokerProcess::start();
    assert_eq!(broker.publish("r", &[], &rows(1..=30)).0, 0);
    let mut seen = Vec::new();
    for _ in 0..3 {
        let options = ["--offset", "earliest", "--cursor", "c", "--limit", "10"];
        let (code, lines, err) = broker.subscribe("r", &options);
        assert_eq!(code, 0, "{err}");
        seen.extend(lines.iter().map(|line| id(line)));
    }
    assert_eq!(seen, (1..=30).collect::<Vec<_>>());
    // Without `--offset`, the cursor is saved even before the first row arrives.
    let mut waiting = broker.command("subscribe", "r", &["--cursor", "now"]).spawn().expect("the program runs");
    let cursor = broker.directory.path().join("now");
    let started = Instant::now();
    while !cursor.exists() {
        assert!(started.elapsed() < TIMEOUT, "no cursor is written");
        std::thread::sleep(Duration::from_millis(5));
    }
    signal(&waiting, libc::SIGTERM);
    assert_eq!(wait_for_exit(&mut waiting).code(), Some(0));
    assert_eq!(broker.publish("r", &[], &rows(31..=32)).0, 0);
    let (code, lines, err) = broker.subscribe("r", &["--cursor", "now", "--limit", "2"]);
    assert_eq!((code, lines.iter().map(|line| id(line)).collect::<Vec<_>>()), (0, vec![31, 32]), "{err}");
    // A cursor file from a different stream is rejected.
    let (code, _, err) = broker.subscribe("once", &["--cursor", "now", "--limit", "1"]);
    assert_eq!(code, 3, "{err}");
}

#[test]
fn publisher_and_subscriber_survive_broker_kills() {
    let mut broker = BrokerProcess::start();
    let mut publisher =
        broker.command("publish", "once", &["--publisher", "p", "--linger", "1"]).spawn().expect("the program runs");
    let mut subscriber =
        broker.command("subscribe", "once", &["--offset", "earliest"]).spawn().expect("the program runs");
    let mut input = publisher.stdin.take().expect("an input");
    let mut out = BufReader::new(subscriber.stdout.take().expect("an output"));
    let mut seen = Vec::new();
    for part in 0..4_i64 {
        let ids = part * 100 + 1..=part * 100 + 100;
        input.write_all(rows(ids.clone()).as_bytes()).expect("written");
        if part > 0 {
            // Some of the rows just written may be in flight during the restart.
            broker.restart();
        }
        for _ in ids {
            seen.push(id(&next_line(&mut out)));
        }
    }
    drop(input);
    assert_eq!(wait_for_exit(&mut publisher).code(), Some(0));
    assert_eq!(seen, (1..=400).collect::<Vec<_>>());
    signal(&subscriber, libc::SIGINT);
    assert_eq!(wait_for_exit(&mut subscriber).code(), Some(0));
    let mut rest = String::new();
    out.read_to_string(&mut rest).expect("read");
    assert_eq!(rest, "", "no row is delivered twice");
}

#[test]
fn closed_stdout_exits_0() {
    let broker = BrokerProcess::start();
    assert_eq!(broker.publish("r", &[], &rows(1..=20_000)).0, 0);
    // Close stdout once while rows remain to be written, and once when none do.
    for first in [1, 20_000] {
        let mut subscriber =
            broker.command("subscribe", "r", &["--offset", &first.to_string()]).spawn().expect("the program runs");
        let mut out = BufReader::new(subscriber.stdout.take().expect("an output"));
        assert_eq!(id(&next_line(&mut out)), first);
        drop(out);
        assert_eq!(wait_for_exit(&mut subscriber).code(), Some(0));
    }
}

#[test]
fn broker_rejections_exit_3() {
    let broker = BrokerProcess::start();
    for (stream, options, stderr) in [
        ("nope", &[][..], "no such stream (the broker serves live, once, r, small)"),
        ("r", &["--offset", "99"], "offset 99 is beyond the end of the stream at 1"),
        ("live", &["--offset", "earliest"], "[replay_not_durable]"),
        ("r", &["--where", r#"{"nope":1}"#], "[request_rejected]"),
        ("r?bogus=1", &[], "bogus"),
    ] {
        let (code, _, err) = broker.subscribe(stream, options);
        assert_eq!(code, 3, "{stream} {options:?}: {err}");
        assert!(err.contains(stderr), "{stream} {options:?}: {err}");
    }
    let (code, _, err) = broker.subscribe("r", &["--where", &format!(r#"{{"id":[{}1]}}"#, "1,".repeat(20_000))]);
    assert!(code == 2 && err.contains("[url_too_long]"), "{code}: {err}");
    let (code, stderr) = broker.publish("nope", &[], &rows(1..=1));
    assert_eq!(code, 3, "{stderr}");
}

#[test]
fn live_streams_carry_any_objects() {
    let broker = BrokerProcess::start();
    let mut subscriber =
        broker.command("subscribe", "live", &["--limit", "2", "--rows"]).spawn().expect("the program runs");
    let mut notes = BufReader::new(subscriber.stderr.take().expect("notes"));
    let mut note = String::new();
    notes.read_line(&mut note).expect("a note");
    assert!(note.contains("connected to live"), "{note}");
    let (code, stderr) = broker.publish("live", &[], "{\"b\":1,\"a\":[true]}\n{ \"x\" : 1e400 }\n{\"c\":{}}\n");
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("line 2: rejected: "), "{stderr}");
    let output = subscriber.wait_with_output().expect("the program exits");
    assert_eq!(text(&output.stdout), "{\"b\":1,\"a\":[true]}\n{\"c\":{}}\n");
}

#[test]
fn serve_exits_0_on_sigterm_and_1_if_startup_fails() {
    let mut broker = BrokerProcess::start();
    let port = format!("127.0.0.1:{}", broker.port);
    let mut second = program();
    second.current_dir(broker.directory.path()).args(["--cores", "0", "--listen", "127.0.0.1:0"]);
    let output = second.output().expect("the program runs");
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stderr).contains("is in use by process"), "{}", text(&output.stderr));
    let mut third = program();
    third.current_dir(broker.directory.path()).args(["--root", "other", "--cores", "0", "--listen", &port]);
    let output = third.output().expect("the program runs");
    assert_eq!(output.status.code(), Some(1), "{}", text(&output.stderr));
    signal(&broker.child, libc::SIGTERM);
    assert_eq!(wait_for_exit(&mut broker.child).code(), Some(0));
}

#[test]
fn broker_exits_if_its_data_root_is_moved() {
    let mut broker = BrokerProcess::start();
    let (root, moved) = (broker.directory.path().join("data"), broker.directory.path().join("moved"));
    std::fs::rename(&root, &moved).expect("moved");
    assert_eq!(wait_for_exit(&mut broker.child).code(), Some(1));
    assert!(!root.exists(), "the broker recreated the data root");
}

/// The name and the CPU affinity list of each thread of a process.
fn threads(process: u32) -> Vec<(String, String)> {
    let tasks = std::fs::read_dir(format!("/proc/{process}/task")).expect("a process");
    let describe = |task: std::fs::DirEntry| {
        let name = std::fs::read_to_string(task.path().join("comm")).ok()?.trim().to_owned();
        let status = std::fs::read_to_string(task.path().join("status")).ok()?;
        let cores = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"))?.trim().to_owned();
        Some((name, cores))
    };
    tasks.filter_map(|task| describe(task.ok()?)).collect()
}

#[test]
fn background_threads_avoid_shard_cores() {
    let allowed = allowed_cores();
    let &[shard, writer, ..] = allowed.as_slice() else { return };
    let directory = tempfile::tempdir().expect("a directory");
    std::fs::write(directory.path().join("streamcast.toml"), format!("[registry]\n{CONFIG}")).expect("a file");
    let (child, port) = serve_on(directory.path(), 0, &format!("{shard},{writer}"));
    let broker = BrokerProcess { child, directory, port };
    // Poll, because a new thread sets its name before it sets its affinity.
    let started = Instant::now();
    loop {
        let found = threads(broker.child.id());
        let names = ["registry", "http", "doorbell", "sc-checkpoint", "sc-reader-0", "sc-lake", "sc-writer", "shard-0"];
        let missing = names.iter().find(|name| !found.iter().any(|(found, _)| found == *name));
        if let Some(name) = missing {
            assert!(started.elapsed() < TIMEOUT, "no {name} in {found:?}");
            std::thread::sleep(Duration::from_millis(10));
            continue;
        }
        // The main thread is exempt: it only waits for signals.
        let is_worker = |name: &str| name.starts_with("sc-") || ["registry", "http", "doorbell"].contains(&name);
        let misplaced = |(name, cores): &&(String, String)| {
            is_worker(name) && parse_core_list(cores, &allowed).expect("a list").contains(&shard)
        };
        let Some(misplaced) = found.iter().find(misplaced) else { break };
        assert!(started.elapsed() < TIMEOUT, "{misplaced:?} may run where shard {shard} does");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Sends a control API request and waits until its operation has succeeded. `revision` is 0 for a new stream.
fn control(broker: &BrokerProcess, path: &str, revision: u64, body: &Value) {
    let client = ControlApiClient::new(&format!("http://127.0.0.1:{}", broker.port), None, Default::default());
    let (client, started) = (client.expect("a client"), Instant::now());
    let precondition = if revision == 0 { RevisionPrecondition::New } else { RevisionPrecondition::Revision(revision) };
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(async {
        let path = format!("/control/v1/streams/{path}");
        let accepted = client.change(Method::PUT, &path, precondition, body).await.expect("a response").body;
        let operation = format!("/control/v1/operations/{}", accepted["operation_id"].as_str().expect("accepted"));
        while client.get(&operation).await.expect("a response").body["status"] != "succeeded" {
            assert!(started.elapsed() < TIMEOUT, "{operation} did not succeed");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
}

/// Runs a stream command in the broker's directory and returns the exit code and the combined stdout and stderr.
fn admin(broker: &BrokerProcess, arguments: &[&str]) -> (i32, String) {
    let output = program().current_dir(broker.directory.path()).args(arguments).output().expect("the program runs");
    (output.status.code().unwrap_or(-1), text(&output.stdout) + &text(&output.stderr))
}

#[test]
fn url_of_the_data_port_points_to_control_listen() {
    let broker = BrokerProcess::with("control_listen = \"127.0.0.1:0\"\n[registry]\n");
    let (code, output) = admin(&broker, &["streams", "--url", &format!("http://127.0.0.1:{}", broker.port)]);
    assert!(code == 3 && output.contains("`control_listen`"), "{code} {output}");
}

#[test]
fn key_file_in_a_locked_data_root_can_be_changed() {
    let broker = BrokerProcess::start();
    let keys = broker.directory.path().join("data/keys.json");
    let mut add =
        program().args(["keys", "add", "a", "--file"]).arg(&keys).stdout(Stdio::null()).spawn().expect("started");
    let started = Instant::now();
    while !keys.exists() && started.elapsed() < TIMEOUT {
        std::thread::sleep(Duration::from_millis(10));
    }
    let is_added = keys.exists();
    drop(broker);
    add.wait().expect("ended");
    assert!(is_added);
}

#[test]
fn migration_without_sort_by_keeps_the_sort_order() {
    let wider = r#"{"type":"object","properties":{"id":{"type":"integer"},"note":{"type":["string","null"]}},"required":["id"]}"#;
    let stream = "[[stream]]\nname = \"declared\"\nschema.required = [\"id\"]\n";
    let [narrow, wide] = [
        "schema.properties = { id = { type = \"integer\" } }\nsort_by = [\"id\"]\n",
        "schema.properties = { id = { type = \"integer\" }, note = { type = [\"string\", \"null\"] } }\nmigrate = true\n",
    ];
    let mut broker = BrokerProcess::with(&format!("[registry]\n{stream}{narrow}"));
    std::fs::write(broker.directory.path().join("wider.json"), wider).expect("a file");
    std::fs::write(
        broker.directory.path().join("schema.json"),
        wider.replace(r#","note":{"type":["string","null"]}"#, ""),
    )
    .expect("a file");
    let order = |broker: &BrokerProcess| -> Value {
        let (code, printed) = admin(broker, &["streams", "orders", "--json"]);
        assert_eq!(code, 0, "{printed}");
        serde_json::from_str::<Value>(&printed).expect("JSON")["sort_by"].clone()
    };
    assert_eq!(admin(&broker, &["create", "orders", "--schema", "schema.json", "--sort-by", "id"]).0, 0);
    let (code, printed) = admin(&broker, &["migrate", "orders", "--schema", "wider.json"]);
    assert_eq!((code, order(&broker)), (0, serde_json::json!(["id"])), "{printed}");
    let (code, printed) = admin(&broker, &["migrate", "orders", "--schema", "wider.json", "--sort-by", ""]);
    assert_eq!((code, order(&broker)), (0, serde_json::json!([])), "{printed}");

    std::fs::write(broker.directory.path().join("streamcast.toml"), format!("[registry]\n{stream}{wide}"))
        .expect("a file");
    broker.restart();
    let (code, printed) = broker.publish("declared", &["-"], "{\"id\":1,\"note\":\"new\"}\n");
    assert_eq!(code, 0, "{printed}");

    // Move the stream from the configuration file to the control API, declaring no sort order.
    std::fs::write(broker.directory.path().join("streamcast.toml"), "[registry]\n").expect("a file");
    broker.restart();
    let widest = wider.replace(r#","note""#, r#","more":{"type":["string","null"]},"note""#);
    std::fs::write(broker.directory.path().join("widest.json"), widest).expect("a file");
    let schema: Value = serde_json::from_str(wider).expect("JSON");
    control(&broker, "declared", 0, &serde_json::json!({"schema": schema, "storage_profile": "local"}));
    control(&broker, "declared/desired", 1, &serde_json::json!({"state": "serving"}));
    let (code, printed) = admin(&broker, &["migrate", "declared", "--schema", "widest.json"]);
    assert_eq!(code, 0, "{printed}");
    broker.child.kill().expect("killed");
    broker.child.wait().expect("ended");
    let output =
        program().current_dir(broker.directory.path()).args(["streams", "--json"]).output().expect("the program runs");
    let known: Vec<Value> =
        text(&output.stdout).lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    let declared = known.iter().find(|stream| stream["name"] == "declared").expect("the stream is listed");
    assert_eq!(declared["sort_by"], serde_json::json!(["id"]));
    assert!(declared["schema"]["properties"]["more"].is_object(), "{declared}");
}

//! Reruns of `publish` and `subscribe` deliver each row exactly once, whatever failure came in between.

use std::fs::{self, File};

use super::*;

fn ids_of(lines: &[String]) -> Vec<i64> {
    lines.iter().map(|line| id(line)).collect()
}

/// Reads a child's stderr until a line contains `text`.
fn wait_for(notes: &mut BufReader<ChildStderr>, text: &str) {
    let mut line = String::new();
    while !line.contains(text) {
        line.clear();
        assert_ne!(notes.read_line(&mut line).expect("a note"), 0, "the process exited without printing {text:?}");
    }
}

fn notes(child: &mut Child) -> BufReader<ChildStderr> {
    BufReader::new(child.stderr.take().expect("notes"))
}

#[test]
fn dead_lettered_line_is_skipped_only_in_its_own_input() {
    let broker = BrokerProcess::start();
    let with = |line: &str| rows(1..=1) + line + "\n" + &rows(3..=3);
    let dead_letters = |id| ["--publisher", id, "--refused", "aside"];
    let (code, stderr) = broker.publish("once", &dead_letters("p"), &with("{\"id\":\"x\"}"));
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("only with --refused aside"), "{stderr}");
    // Line 2 of a different input is not skipped.
    let continued = [&dead_letters("p")[..], &["--continue"]].concat();
    let (code, stderr) = broker.publish("once", &continued, &rows(11..=13));
    assert_eq!(code, 0, "{stderr}");
    let (code, stderr) = broker.publish("once", &dead_letters("q"), &with("{\"id\":\"x\"}"));
    assert_eq!(code, 1, "{stderr}");
    // A line corrected after later rows were stored has no sequence number left, so it is rejected instead of taking
    // another row's.
    let corrected = with("{\"id\":2}");
    let (code, stderr) = broker.publish("once", &dead_letters("q"), &corrected);
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("line 2: rejected: this line has changed"), "{stderr}");
    let (code, stderr) = broker.publish("once", &dead_letters("q"), &corrected);
    assert_eq!(code, 0, "{stderr}");
    assert_eq!(broker.ids("once", 7), [1, 3, 11, 12, 13, 1, 3]);
    assert_eq!(broker.publish("once", &[], &rows(99..=99)).0, 0);
    assert_eq!(broker.ids("once", 8)[7], 99, "nothing more was stored");
}

#[test]
fn dead_letter_file_of_another_stream_id_is_rejected() {
    let (first, second) = (BrokerProcess::start(), BrokerProcess::with(&CONFIG.replace("integer", "number")));
    let dead_letters = first.directory.path().join("aside");
    let options = ["--publisher", "p", "--refused", dead_letters.to_str().expect("text")];
    let input = "{\"id\":1}\n{\"id\":2.5}\n{\"id\":3}\n";
    assert_eq!(first.publish("once", &options, input).0, 1);
    let (code, stderr) = second.publish("once", &options, input);
    assert!(code == 3 && stderr.contains("[publisher_stream_mismatch]"), "{code} {stderr}");
    let (code, stderr) = second.publish("once", &["--publisher", "p", "--refused", "other"], input);
    assert!(code == 0 && stderr.contains("3 rows stored"), "{code} {stderr}");
}

#[test]
fn output_file_has_each_row_once_after_a_failed_write() {
    let broker = BrokerProcess::start();
    assert_eq!(broker.publish("r", &[], &rows(1..=500)).0, 0);
    let out = broker.directory.path().join("out");
    fs::write(&out, "half a li").expect("written");
    let append = || File::options().append(true).open(&out).expect("opened");
    // The file size limit is reached in the middle of a line, as on a full disk.
    let mut limited = Command::new("sh");
    limited.args(["-c", r#"ulimit -f 4; exec "$0" "$@""#, env!("CARGO_BIN_EXE_streamcast-uring")]);
    limited.current_dir(broker.directory.path()).args(["subscribe", &broker.uri("r"), "--offset", "earliest"]);
    let ended = limited.args(["--cursor", "c"]).stdout(append()).output().expect("the program runs");
    assert_eq!(ended.status.code(), Some(4), "{}", text(&ended.stderr));
    let kept = fs::read_to_string(&out).expect("read");
    assert!(kept.starts_with("half a li\n") && kept.ends_with('\n'), "{kept}");
    let missing = 500 - (kept.lines().count() - 1);
    let mut again = broker.command("subscribe", "r", &["--offset", "earliest", "--cursor", "c"]);
    let ended = again.args(["--limit", &missing.to_string()]).stdout(append()).output().expect("the program runs");
    assert!(ended.status.success(), "{}", text(&ended.stderr));
    let lines: Vec<String> = fs::read_to_string(&out).expect("read").lines().skip(1).map(str::to_owned).collect();
    assert_eq!(ids_of(&lines), (1..=500).collect::<Vec<_>>());
}

#[test]
fn stalled_stdout_does_not_block_shutdown() {
    let broker = BrokerProcess::start();
    // The row exceeds the pipe's capacity, so the write is blocked once its first byte has been read.
    let long = format!("{{\"id\":1,\"note\":\"{}\"}}\n", "x".repeat(512 << 10));
    assert_eq!(broker.publish("r", &[], &long).0, 0);
    let mut subscriber = broker.command("subscribe", "r", &["--offset", "0"]).spawn().expect("the program runs");
    let mut out = subscriber.stdout.take().expect("an output");
    out.read_exact(&mut [0]).expect("a byte");
    signal(&subscriber, libc::SIGTERM);
    assert_eq!(wait_for_exit(&mut subscriber).code(), Some(130));
}

#[test]
fn slow_stdout_is_drained_on_shutdown() {
    let broker = BrokerProcess::start();
    assert_eq!(broker.publish("r", &[], &rows(1..=20_000)).0, 0);
    let options = ["--offset", "0", "--cursor", "c"];
    let mut subscriber = broker.command("subscribe", "r", &options).spawn().expect("the program runs");
    let mut out = BufReader::new(subscriber.stdout.take().expect("an output"));
    assert_eq!(id(&next_line(&mut out)), 1);
    // Wait for the subscriber's output queue to fill.
    std::thread::sleep(std::time::Duration::from_millis(500));
    signal(&subscriber, libc::SIGTERM);
    let mut last = 1;
    for line in std::io::BufRead::lines(out) {
        last += 1;
        assert_eq!(id(&line.expect("a line")), last);
        // Read slowly enough that draining takes longer than the timeout for a stalled stdout.
        if last < 3_000 {
            std::thread::sleep(std::time::Duration::from_millis(2));
        }
    }
    assert_eq!(wait_for_exit(&mut subscriber).code(), Some(0));
    assert_eq!(fs::read_to_string(broker.directory.path().join("c")).expect("a cursor"), format!("{last}\n"));
}

#[test]
fn cursor_file_is_locked_by_one_client() {
    let broker = BrokerProcess::start();
    let options = ["--cursor", "c", "--limit", "1"];
    let mut first = broker.command("subscribe", "r", &options).spawn().expect("the program runs");
    let mut messages = notes(&mut first);
    wait_for(&mut messages, "connected to r");
    let (code, _, err) = broker.subscribe("r", &options);
    assert_eq!(code, 4, "{err}");
    assert!(err.contains("[cursor_in_use]"), "{err}");
    // Interrupt the subscriber before it reaches `--limit`.
    signal(&first, libc::SIGINT);
    assert_eq!(wait_for_exit(&mut first).code(), Some(130));
    wait_for(&mut messages, "after 0 of 1 rows");
    assert_eq!(broker.publish("r", &[], &rows(1..=1)).0, 0);
    let (code, lines, err) = broker.subscribe("r", &options);
    assert_eq!((code, ids_of(&lines)), (0, vec![1]), "{err}");
    // A live-only stream has no offsets to save in a cursor.
    let mut live = broker.command("subscribe", "live", &["--cursor", "none", "-q"]).spawn().expect("the program runs");
    wait_for(&mut notes(&mut live), "no cursor is kept");
    signal(&live, libc::SIGTERM);
    assert_eq!(wait_for_exit(&mut live).code(), Some(0));
}

#[test]
fn recreated_stream_is_detected_by_its_id() {
    let mut broker = BrokerProcess::start();
    assert_eq!(broker.publish("r", &[], &rows(1..=9)).0, 0);
    let options = ["--offset", "earliest", "--cursor", "c", "--limit", "9"];
    assert_eq!(broker.subscribe("r", &options).0, 0);
    broker.child.kill().expect("killed");
    broker.child.wait().expect("ended");
    fs::remove_dir_all(broker.directory.path().join("data")).expect("deleted");
    broker.child = serve(broker.directory.path(), broker.port).0;
    let (code, _, err) = broker.subscribe("r", &options);
    assert_eq!(code, 3, "{err}");
    assert!(err.contains("but the broker serves stream "), "{err}");
}

#[test]
fn rows_beyond_the_replay_limit_are_fetched_over_http() {
    let broker = BrokerProcess::with(&format!("{CONFIG}\n[[stream]]\nname = \"short\"\nmax_replay = 5\n{COLUMNS}"));
    assert_eq!(broker.publish("short", &[], &rows(1..=30)).0, 0);
    assert_eq!(broker.ids("short", 30), (1..=30).collect::<Vec<_>>());
    let (code, lines, err) = broker.subscribe("short", &["--offset", "3", "--limit", "2"]);
    assert_eq!((code, ids_of(&lines)), (0, vec![3, 4]), "{err}");
    assert!(lines[0].starts_with("[3,") && lines[0].ends_with(",{\"id\":3,\"note\":null}]"), "{lines:?}");
    // The cursor advances even if the filter matches no row.
    let rare = |id: i64| format!("{{\"id\":{id}}}");
    let options = ["--offset", "earliest", "--cursor", "c", "--where"];
    let mut waiting =
        broker.command("subscribe", "short", &[&options[..], &[&rare(50)]].concat()).spawn().expect("the program runs");
    wait_for(&mut notes(&mut waiting), "connected to short");
    signal(&waiting, libc::SIGTERM);
    assert_eq!(wait_for_exit(&mut waiting).code(), Some(0));
    assert_eq!(fs::read_to_string(broker.directory.path().join("c")).expect("a cursor"), "30\n");
    assert_eq!(broker.publish("short", &[], &rows(31..=60)).0, 0);
    let (code, lines, err) = broker.subscribe("short", &[&options[..], &[&rare(50), "--limit", "1"]].concat());
    assert_eq!((code, ids_of(&lines)), (0, vec![50]), "{err}");
}

#[test]
fn clients_wait_for_a_stopped_stream() {
    let broker = BrokerProcess::with("[registry]\n");
    let schema = serde_json::json!({"type": "object", "properties": {"id": {"type": "integer"}}, "required": ["id"]});
    let declaration =
        serde_json::json!({"schema": schema, "storage_profile": "local", "initialization": "create_if_absent"});
    let set_state =
        |revision, state| control(&broker, "orders/desired", revision, &serde_json::json!({"state": state}));
    control(&broker, "orders", 0, &declaration);
    set_state(1, "serving");
    let mut subscriber = broker.command("subscribe", "orders", &["--limit", "2"]).spawn().expect("the program runs");
    let mut publisher = broker.command("publish", "orders", &["--linger", "0"]).spawn().expect("the program runs");
    let (mut subscriber_messages, mut messages) = (notes(&mut subscriber), notes(&mut publisher));
    let mut input = publisher.stdin.take().expect("an input");
    let mut out = BufReader::new(subscriber.stdout.take().expect("an output"));
    wait_for(&mut subscriber_messages, "connected to orders");
    input.write_all(rows(1..=1).as_bytes()).expect("written");
    assert_eq!(id(&next_line(&mut out)), 1);
    set_state(2, "stopped");
    input.write_all(rows(2..=2).as_bytes()).expect("written");
    wait_for(&mut subscriber_messages, "no such stream");
    wait_for(&mut messages, "no such stream");
    set_state(3, "serving");
    assert_eq!(id(&next_line(&mut out)), 2);
    drop(input);
    assert_eq!(wait_for_exit(&mut publisher).code(), Some(0));
    assert_eq!(wait_for_exit(&mut subscriber).code(), Some(0));
    // An unknown stream on the first connection is fatal, because the name may be wrong.
    assert_eq!(broker.subscribe("nope", &[]).0, 3);
}

#[test]
fn publisher_without_pending_rows_exits_while_disconnected() {
    let mut broker = BrokerProcess::start();
    let mut publisher = broker.command("publish", "r", &[]).spawn().expect("the program runs");
    let (mut messages, mut input) = (notes(&mut publisher), publisher.stdin.take().expect("an input"));
    // The rejection of the second row shows that the first was acknowledged.
    input.write_all(format!("{}{{\"id\":\"x\"}}\n", rows(1..=1)).as_bytes()).expect("written");
    wait_for(&mut messages, "line 2: rejected");
    broker.child.kill().expect("killed");
    wait_for(&mut messages, "retrying in");
    drop(input);
    assert_eq!(wait_for_exit(&mut publisher).code(), Some(1));
}

#[test]
fn exactly_once_run_stores_all_lines_before_the_rejected_one() {
    let large = format!("{{\"id\":0,\"note\":\"{}\"}}\n", "x".repeat(400));
    let invalid = "{\"id\":\"x\"}\n";
    for (first, second) in [(&*large, invalid), (invalid, &*large), (invalid, "junk\n"), (&*large, "junk\n")] {
        for batch in ["1", "100"] {
            let broker =
                BrokerProcess::with(&CONFIG.replace("name = \"small\"", "name = \"small\"\nexactly_once = true"));
            let options = ["--publisher", "p", "--continue", "--batch", batch];
            let (code, stderr) = broker.publish("small", &options, &(rows(1..=7) + first + &rows(9..=10) + second));
            assert!(code == 1 && stderr.contains("stopped at the rejected row in line 8"), "{stderr}");
            assert_eq!(broker.publish("small", &options, &rows(8..=20)).0, 0);
            assert_eq!(broker.ids("small", 12), (1..=12).collect::<Vec<_>>(), "{stderr}");
        }
    }
}

#[test]
fn advice_for_continue_does_not_suggest_the_same_input() {
    let broker = BrokerProcess::start();
    let (code, stderr) =
        broker.publish("once", &["--publisher", "p", "--continue"], &(rows(1..=2) + "{\"id\":\"x\"}\n"));
    assert!(code == 1 && stderr.contains("from that line") && !stderr.contains("same input again"), "{stderr}");
}

#[test]
fn cursor_is_not_saved_before_connecting() {
    let mut broker = BrokerProcess::start();
    broker.child.kill().expect("killed");
    broker.child.wait().expect("ended");
    assert_eq!(broker.subscribe("r", &["--offset", "99", "--wait", "0.3", "--cursor", "c"]).0, 3);
    assert!(!broker.directory.path().join("c").exists());
}

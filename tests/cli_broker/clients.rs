//! What `publish` and `subscribe` owe to whoever runs them again: each row once, whatever came between.

use std::fs::{self, File};

use super::*;

fn ids_of(lines: &[String]) -> Vec<i64> {
    lines.iter().map(|line| id(line)).collect()
}

/// Waits for a line on standard error that has `text` in it.
fn wait_for(notes: &mut BufReader<ChildStderr>, text: &str) {
    let mut line = String::new();
    while !line.contains(text) {
        line.clear();
        assert_ne!(notes.read_line(&mut line).expect("a note"), 0, "it ended without {text:?}");
    }
}

fn notes(child: &mut Child) -> BufReader<ChildStderr> {
    BufReader::new(child.stderr.take().expect("notes"))
}

#[test]
fn a_line_that_was_set_aside_is_left_out_of_its_own_input_alone() {
    let broker = Broker::start();
    let with = |line: &str| rows(1..=1) + line + "\n" + &rows(3..=3);
    let aside = |id| ["--publisher", id, "--refused", "aside"];
    let (code, told) = broker.publish("once", &aside("p"), &with("{\"id\":\"x\"}"));
    assert_eq!(code, 1, "{told}");
    assert!(told.contains("only with --refused aside"), "{told}");
    // Other inputs have other second lines.
    let continued = [&aside("p")[..], &["--continue"]].concat();
    let (code, told) = broker.publish("once", &continued, &rows(11..=13));
    assert_eq!(code, 0, "{told}");
    let (code, told) = broker.publish("once", &aside("q"), &with("{\"id\":\"x\"}"));
    assert_eq!(code, 1, "{told}");
    // Put right after the row behind it was stored, it has no place any more, and nothing else may take one for it.
    let corrected = with("{\"id\":2}");
    let (code, told) = broker.publish("once", &aside("q"), &corrected);
    assert_eq!(code, 1, "{told}");
    assert!(told.contains("line 2: refused: it was another row"), "{told}");
    let (code, told) = broker.publish("once", &aside("q"), &corrected);
    assert_eq!(code, 0, "{told}");
    assert_eq!(broker.ids("once", 7), [1, 3, 11, 12, 13, 1, 3]);
    assert_eq!(broker.publish("once", &[], &rows(99..=99)).0, 0);
    assert_eq!(broker.ids("once", 8)[7], 99, "nothing more was stored");
}

#[test]
fn lines_that_another_stream_of_the_name_has_refused_are_not_left_out_in_silence() {
    let (first, second) = (Broker::start(), Broker::with(&CONFIG.replace("integer", "number")));
    let aside = first.directory.path().join("aside");
    let options = ["--publisher", "p", "--refused", aside.to_str().expect("text")];
    let input = "{\"id\":1}\n{\"id\":2.5}\n{\"id\":3}\n";
    assert_eq!(first.publish("once", &options, input).0, 1);
    let (code, told) = second.publish("once", &options, input);
    assert!(code == 3 && told.contains("another stream"), "{code} {told}");
    let (code, told) = second.publish("once", &["--publisher", "p", "--refused", "other"], input);
    assert!(code == 0 && told.contains("3 rows stored"), "{code} {told}");
}

#[test]
fn a_file_that_could_not_take_all_rows_has_each_of_them_once_in_the_end() {
    let broker = Broker::start();
    assert_eq!(broker.publish("r", &[], &rows(1..=500)).0, 0);
    let out = broker.directory.path().join("out");
    fs::write(&out, "half a li").expect("written");
    let append = || File::options().append(true).open(&out).expect("opened");
    // A limit that is met in the middle of a line, as the end of a disk is.
    let mut limited = Command::new("sh");
    limited.args(["-c", r#"ulimit -f 4; exec "$0" "$@""#, env!("CARGO_BIN_EXE_streamcast-uring")]);
    limited.current_dir(broker.directory.path()).args(["subscribe", &broker.uri("r"), "--offset", "earliest"]);
    let ended = limited.args(["--cursor", "c"]).stdout(append()).output().expect("it runs");
    assert_eq!(ended.status.code(), Some(4), "{}", text(&ended.stderr));
    let kept = fs::read_to_string(&out).expect("read");
    assert!(kept.starts_with("half a li\n") && kept.ends_with('\n'), "{kept}");
    let missing = 500 - (kept.lines().count() - 1);
    let mut again = broker.command("subscribe", "r", &["--offset", "earliest", "--cursor", "c"]);
    let ended = again.args(["--limit", &missing.to_string()]).stdout(append()).output().expect("it runs");
    assert!(ended.status.success(), "{}", text(&ended.stderr));
    let lines: Vec<String> = fs::read_to_string(&out).expect("read").lines().skip(1).map(str::to_owned).collect();
    assert_eq!(ids_of(&lines), (1..=500).collect::<Vec<_>>());
}

#[test]
fn an_output_that_takes_nothing_does_not_keep_a_subscriber_that_shall_end() {
    let broker = Broker::start();
    // Once its first byte has come, a row that is longer than a pipe is sure to be half written, whenever the signal comes.
    let long = format!("{{\"id\":1,\"note\":\"{}\"}}\n", "x".repeat(512 << 10));
    assert_eq!(broker.publish("r", &[], &long).0, 0);
    let mut subscriber = broker.command("subscribe", "r", &["--offset", "0"]).spawn().expect("it runs");
    let mut out = subscriber.stdout.take().expect("an output");
    out.read_exact(&mut [0]).expect("a byte");
    signal(&subscriber, libc::SIGTERM);
    assert_eq!(ended(&mut subscriber).code(), Some(130));
}

#[test]
fn an_output_that_is_slow_gets_all_that_has_come() {
    let broker = Broker::start();
    assert_eq!(broker.publish("r", &[], &rows(1..=20_000)).0, 0);
    let options = ["--offset", "0", "--cursor", "c"];
    let mut subscriber = broker.command("subscribe", "r", &options).spawn().expect("it runs");
    let mut out = BufReader::new(subscriber.stdout.take().expect("an output"));
    assert_eq!(id(&next_line(&mut out)), 1);
    // Until its queue is full.
    std::thread::sleep(std::time::Duration::from_millis(500));
    signal(&subscriber, libc::SIGTERM);
    let mut last = 1;
    for line in std::io::BufRead::lines(out) {
        last += 1;
        assert_eq!(id(&line.expect("a line")), last);
        // For longer than an output that takes nothing is waited for.
        if last < 3_000 {
            std::thread::sleep(std::time::Duration::from_millis(2));
        }
    }
    assert_eq!(ended(&mut subscriber).code(), Some(0));
    assert_eq!(fs::read_to_string(broker.directory.path().join("c")).expect("a cursor"), format!("{last}\n"));
}

#[test]
fn a_cursor_is_kept_by_one_client_at_a_time() {
    let broker = Broker::start();
    let options = ["--cursor", "c", "--limit", "1"];
    let mut first = broker.command("subscribe", "r", &options).spawn().expect("it runs");
    let mut said = notes(&mut first);
    wait_for(&mut said, "connected to r");
    let (code, _, err) = broker.subscribe("r", &options);
    assert_eq!(code, 4, "{err}");
    assert!(err.contains("another client keeps its place in it"), "{err}");
    // Before as many rows came as were wanted.
    signal(&first, libc::SIGINT);
    assert_eq!(ended(&mut first).code(), Some(130));
    wait_for(&mut said, "after 0 of 1 rows");
    assert_eq!(broker.publish("r", &[], &rows(1..=1)).0, 0);
    let (code, lines, err) = broker.subscribe("r", &options);
    assert_eq!((code, ids_of(&lines)), (0, vec![1]), "{err}");
    // Where there is nothing to go on from.
    let mut live = broker.command("subscribe", "live", &["--cursor", "none", "-q"]).spawn().expect("it runs");
    wait_for(&mut notes(&mut live), "no cursor is kept");
    signal(&live, libc::SIGTERM);
    assert_eq!(ended(&mut live).code(), Some(0));
}

#[test]
fn a_stream_that_is_made_anew_is_told_from_one_that_has_lost_rows() {
    let mut broker = Broker::start();
    assert_eq!(broker.publish("r", &[], &rows(1..=9)).0, 0);
    let options = ["--offset", "earliest", "--cursor", "c", "--limit", "9"];
    assert_eq!(broker.subscribe("r", &options).0, 0);
    broker.child.kill().expect("killed");
    broker.child.wait().expect("ended");
    fs::remove_dir_all(broker.directory.path().join("data")).expect("deleted");
    broker.child = serve(broker.directory.path(), broker.port).0;
    let (code, _, err) = broker.subscribe("r", &options);
    assert_eq!(code, 3, "{err}");
    assert!(err.contains("another stream: "), "{err}");
}

#[test]
fn rows_further_back_than_replays_reach_come_nevertheless() {
    let broker = Broker::with(&format!("{CONFIG}\n[[stream]]\nname = \"short\"\nmax_replay = 5\n{COLUMNS}"));
    assert_eq!(broker.publish("short", &[], &rows(1..=30)).0, 0);
    assert_eq!(broker.ids("short", 30), (1..=30).collect::<Vec<_>>());
    let (code, lines, err) = broker.subscribe("short", &["--offset", "3", "--limit", "2"]);
    assert_eq!((code, ids_of(&lines)), (0, vec![3, 4]), "{err}");
    assert!(lines[0].starts_with("[3,") && lines[0].ends_with(",{\"id\":3,\"note\":null}]"), "{lines:?}");
    // A filter that nothing matches goes on nevertheless, and its cursor with it.
    let rare = |id: i64| format!("{{\"id\":{id}}}");
    let options = ["--offset", "earliest", "--cursor", "c", "--where"];
    let mut waiting =
        broker.command("subscribe", "short", &[&options[..], &[&rare(50)]].concat()).spawn().expect("it runs");
    wait_for(&mut notes(&mut waiting), "connected to short");
    signal(&waiting, libc::SIGTERM);
    assert_eq!(ended(&mut waiting).code(), Some(0));
    assert_eq!(fs::read_to_string(broker.directory.path().join("c")).expect("a cursor"), "30\n");
    assert_eq!(broker.publish("short", &[], &rows(31..=60)).0, 0);
    let (code, lines, err) = broker.subscribe("short", &[&options[..], &[&rare(50), "--limit", "1"]].concat());
    assert_eq!((code, ids_of(&lines)), (0, vec![50]), "{err}");
}

#[test]
fn a_stream_that_is_stopped_for_a_while_is_waited_for() {
    let broker = Broker::with("[registry]\n");
    let schema = r#"{"type":"object","properties":{"id":{"type":"integer"}},"required":["id"]}"#;
    fs::write(broker.directory.path().join("schema.json"), schema).expect("a file");
    assert_eq!(remote(&broker, &["create", "orders", "--schema", "schema.json"]).0, 0);
    let mut subscriber = broker.command("subscribe", "orders", &["--limit", "2"]).spawn().expect("it runs");
    let mut publisher = broker.command("publish", "orders", &["--linger", "0"]).spawn().expect("it runs");
    let (mut heard, mut said) = (notes(&mut subscriber), notes(&mut publisher));
    let mut input = publisher.stdin.take().expect("an input");
    let mut out = BufReader::new(subscriber.stdout.take().expect("an output"));
    wait_for(&mut heard, "connected to orders");
    input.write_all(rows(1..=1).as_bytes()).expect("taken");
    assert_eq!(id(&next_line(&mut out)), 1);
    assert_eq!(remote(&broker, &["stop", "orders"]).0, 0);
    input.write_all(rows(2..=2).as_bytes()).expect("taken");
    wait_for(&mut heard, "no such stream");
    wait_for(&mut said, "no such stream");
    assert_eq!(remote(&broker, &["serve", "orders"]).0, 0);
    assert_eq!(id(&next_line(&mut out)), 2);
    drop(input);
    assert_eq!(ended(&mut publisher).code(), Some(0));
    assert_eq!(ended(&mut subscriber).code(), Some(0));
    // Whoever was never connected may have the wrong name.
    assert_eq!(broker.subscribe("nope", &[]).0, 3);
}

#[test]
fn a_publisher_whose_rows_are_all_stored_needs_no_broker_to_end() {
    let mut broker = Broker::start();
    let mut publisher = broker.command("publish", "r", &[]).spawn().expect("it runs");
    let (mut said, mut input) = (notes(&mut publisher), publisher.stdin.take().expect("an input"));
    // The answer to the second row tells that the first is through.
    input.write_all(format!("{}{{\"id\":\"x\"}}\n", rows(1..=1)).as_bytes()).expect("taken");
    wait_for(&mut said, "line 2: refused");
    broker.child.kill().expect("killed");
    wait_for(&mut said, "trying again");
    drop(input);
    assert_eq!(ended(&mut publisher).code(), Some(1));
}

#[test]
fn a_numbered_run_has_stored_exactly_the_lines_before_the_one_it_stops_at() {
    let large = format!("{{\"id\":0,\"note\":\"{}\"}}\n", "x".repeat(400));
    let unfit = "{\"id\":\"x\"}\n";
    for (first, second) in [(&*large, unfit), (unfit, &*large), (unfit, "junk\n"), (&*large, "junk\n")] {
        for batch in ["1", "100"] {
            let broker = Broker::with(&CONFIG.replace("name = \"small\"", "name = \"small\"\nexactly_once = true"));
            let options = ["--publisher", "p", "--continue", "--batch", batch];
            let (code, told) = broker.publish("small", &options, &(rows(1..=7) + first + &rows(9..=10) + second));
            assert!(code == 1 && told.contains("stopped at the refused row in line 8,"), "{told}");
            assert_eq!(broker.publish("small", &options, &rows(8..=20)).0, 0);
            assert_eq!(broker.ids("small", 12), (1..=12).collect::<Vec<_>>(), "{told}");
        }
    }
}

#[test]
fn who_continues_is_not_told_to_publish_the_same_input_again() {
    let broker = Broker::start();
    let (code, told) = broker.publish("once", &["--publisher", "p", "--continue"], &(rows(1..=2) + "{\"id\":\"x\"}\n"));
    assert!(code == 1 && told.contains("from that line") && !told.contains("same input again"), "{told}");
}

#[test]
fn an_offset_that_no_broker_has_agreed_to_is_not_kept() {
    let mut broker = Broker::start();
    broker.child.kill().expect("killed");
    broker.child.wait().expect("ended");
    assert_eq!(broker.subscribe("r", &["--offset", "99", "--wait", "0.3", "--cursor", "c"]).0, 3);
    assert!(!broker.directory.path().join("c").exists());
}

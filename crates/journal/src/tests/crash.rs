//! Crash tests: rows that were delivered or acknowledged survive `SIGKILL` and power loss, exactly once.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use streamcast_faults::power;
use streamcast_proto::DurableStreamSpec;

use super::support::{SinkEvent, TestJournal, block_texts, settings, spec, texts};
use crate::{AppendOutcome, JournalSettings, open_journal};

const ROOT: &str = "JOURNAL_CRASH_ROOT";
const ROUNDS: u64 = 12;

/// Settings with small WAL thresholds, so that crashes also hit checkpoints and WAL resets.
fn frequent_checkpoints() -> JournalSettings {
    JournalSettings { wal_step_bytes: 1 << 16, wal_checkpoint_bytes: 1 << 18, max_batch_bytes: 4096, ..settings() }
}

fn specs() -> [DurableStreamSpec; 2] {
    [spec("once"), DurableStreamSpec { group_commit: false, ..spec("plain") }]
}

/// Xorshift generator; the tests only need sequences that differ between runs.
struct XorShiftRng(u64);

impl XorShiftRng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }
}

/// Body of the child process that the crash test kills. Publishes forever and prints each delivered frame (`V stream
/// frame`) and each acknowledgement (`A stream first count`). Returns at once in a normal test run.
#[test]
fn child() {
    let Some(root) = std::env::var_os(ROOT) else { return };
    let mut rng = XorShiftRng(u64::from(std::process::id()) << 20 | 1);
    let rig = TestJournal::start_with(Path::new(&root), &specs(), frequent_checkpoints());
    rig.claim("p", 1);
    let (last_seq, _) = rig.claimed();
    let mut next_seq = last_seq + 1;
    let mut in_flight = 0;
    let mut out = std::io::stdout();
    loop {
        while in_flight < 20 {
            let count = 1 + rng.below(30);
            let fill = "x".repeat(rng.below(400) as usize);
            if rng.below(3) > 0 {
                let frame: Vec<_> =
                    (next_seq..next_seq + count).map(|seq| format!(r#"{{"seq":{seq},"t":"{fill}"}}"#)).collect();
                rig.append_as("p", 1, next_seq, &frame);
                next_seq += count;
            } else {
                let frame: Vec<_> = (0..count).map(|row| format!(r#"{{"row":{row},"t":"{fill}"}}"#)).collect();
                rig.append(2, 2, 1, &frame);
            }
            in_flight += 1;
        }
        let SinkEvent::Commit(commit) = rig.event() else { continue };
        let mut lines = String::new();
        for (stream, block, _, _) in &commit.blocks {
            lines.extend(block_texts(block).iter().map(|text| format!("V {stream} {text}\n")));
        }
        for (_, stream, outcome) in &commit.outcomes {
            in_flight -= 1;
            let AppendOutcome::Ok { first, count, .. } = outcome else { panic!("{outcome:?}") };
            lines.push_str(&format!("A {stream} {first} {count}\n"));
        }
        out.write_all(lines.as_bytes()).and_then(|()| out.flush()).expect("write to parent");
    }
}

fn start(root: &Path) -> Child {
    Command::new(std::env::current_exe().expect("test executable"))
        .args(["--exact", "tests::crash::child", "--nocapture"])
        .env(ROOT, root)
        .stdout(Stdio::piped())
        .spawn()
        .expect("spawn child")
}

/// A stream's delivered frames by offset, and its acknowledged end offset, as printed by the child.
#[derive(Default)]
struct ObservedStream {
    frames: BTreeMap<i64, String>,
    acknowledged_end: i64,
}

/// Reads `lines_left` lines from the child, kills it, and then reads its remaining output.
fn observe_and_kill(child: &mut Child, observed: &mut [ObservedStream; 2], mut lines_left: u64) {
    let mut output = BufReader::new(child.stdout.take().expect("piped"));
    let mut line = String::new();
    // The kill can truncate the last line.
    while output.read_line(&mut line).expect("UTF-8") > 0 && line.ends_with('\n') {
        let mut words = line.trim_end().splitn(3, ' ');
        let (kind, stream, rest) = (words.next(), words.next(), words.next().unwrap_or_default());
        let stream = stream.and_then(|stream| stream.parse::<usize>().ok()).unwrap_or_default();
        match kind {
            Some("V") => {
                let offset = rest[1..].split(',').next().expect("an offset").parse().expect("a number");
                let before = observed[stream - 1].frames.insert(offset, rest.to_owned());
                assert!(before.is_none(), "offset {offset} was assigned twice");
            }
            Some("A") => {
                let (first, count) = rest.split_once(' ').expect("two numbers");
                let end = first.parse::<i64>().expect("a number") + count.parse::<i64>().expect("a number");
                observed[stream - 1].acknowledged_end = observed[stream - 1].acknowledged_end.max(end);
            }
            _ => {} // output of the test harness
        }
        line.clear();
        lines_left = lines_left.saturating_sub(1);
        if lines_left == 0 {
            child.kill().expect("kill child");
        }
    }
    let status = child.wait().expect("wait for child");
    assert_eq!(status.signal(), Some(libc::SIGKILL), "the child exited before it was killed: {status}");
}

#[test]
fn delivered_and_acknowledged_rows_survive_sigkill_exactly_once() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let mut rng = XorShiftRng(u64::from(std::process::id()) << 16 | 1);
    let mut observed = [ObservedStream::default(), ObservedStream::default()];
    for round in 0..ROUNDS {
        let mut child = start(dir.path());
        observe_and_kill(&mut child, &mut observed, 1 + rng.below(3000));
        let rig = TestJournal::start_with(dir.path(), &specs(), frequent_checkpoints());
        for (index, observed) in observed.iter_mut().enumerate() {
            let end = rig.shared[index].end_offset.load(std::sync::atomic::Ordering::Relaxed);
            let stored = texts(&rig.replay(index as u32 + 1, 1, end, 1 << 16).0);
            assert_eq!(stored.len() as i64, end - 1, "round {round}: offsets are dense");
            assert!(observed.acknowledged_end <= end, "round {round}: acknowledged rows are missing");
            for (offset, text) in &observed.frames {
                assert_eq!(stored.get(*offset as usize - 1), Some(text), "round {round}");
            }
            // Rows that were committed but never delivered must also survive the following rounds.
            observed.frames = stored.into_iter().enumerate().map(|(index, text)| (index as i64 + 1, text)).collect();
        }
        for (offset, text) in &observed[0].frames {
            assert!(
                text.contains(&format!(r#"{{"seq":{offset},"#)),
                "round {round}: each sequence number is stored once: {text}"
            );
        }
        rig.claim("p", 9);
        let last = observed[0].frames.len() as i64;
        assert_eq!(
            rig.claimed(),
            (last as u64, (last > 0).then_some(last)),
            "round {round}: the mark matches the stored rows"
        );
        rig.stop();
    }
    assert!(observed.iter().all(|observed| observed.frames.len() > 500), "too few rows were written");
}

#[test]
fn acknowledged_rows_survive_power_loss() {
    check_power_loss(1 << 17);
}

#[test]
fn acknowledged_rows_survive_power_loss_during_wal_preallocation() {
    check_power_loss(5 << 20);
}

fn check_power_loss(wal_reserve_bytes: u64) {
    let dir = tempfile::tempdir().expect("create temp dir");
    let disk = power::track_directory(dir.path());
    let small = JournalSettings { wal_reserve_bytes, ..frequent_checkpoints() };
    let rig = TestJournal::start_with(dir.path(), &specs(), small.clone());
    let mut rng = XorShiftRng(u64::from(std::process::id()) << 18 | 1);
    let mut row = 0;
    let mut ends = [1, 1];
    for cut in 0..60 {
        for _ in 0..1 + rng.below(6) {
            let stream = 1 + rng.below(2) as u32;
            let fill = "x".repeat(rng.below(3000) as usize);
            let frame: Vec<_> =
                (0..1 + rng.below(5)).map(|index| format!(r#"{{"n":{},"t":"{fill}"}}"#, row + index)).collect();
            row += frame.len() as u64;
            rig.append(stream, 1, 1, &frame);
            ends[stream as usize - 1] += frame.len() as i64;
            rig.outcomes(1);
        }
        let copy = tempfile::tempdir().expect("create temp dir");
        let keep = rng.below(3);
        disk.write_crash_image(copy.path(), || rng.below(2) < keep);
        let after = TestJournal::start_with(copy.path(), &specs(), small.clone());
        for (index, end) in ends.into_iter().enumerate() {
            let found = after.shared[index].end_offset.load(std::sync::atomic::Ordering::Relaxed);
            assert_eq!(found, end, "cut {cut}: rows of stream {}", index + 1);
            let stream = index as u32 + 1;
            assert!(after.replay(stream, 1, end, 1 << 20).0 == rig.replay(stream, 1, end, 1 << 20).0, "cut {cut}");
        }
        after.stop();
    }
    assert!(rig.process.metrics.writer.checkpoints_total.load(std::sync::atomic::Ordering::Relaxed) > 3);
    rig.stop();

    // A clean stop truncates the WAL without a sync. The old WAL may reappear, but must not undo a later commit.
    let wal_after_power_loss = |keeps: bool, ends: [i64; 2]| {
        let copy = tempfile::tempdir().expect("create temp dir");
        disk.write_crash_image(copy.path(), || keeps);
        let log_bytes = copy.path().join("journal.db-wal").metadata().expect("file exists").len();
        let journal = open_journal(copy.path(), small.clone()).expect("open");
        let found: Vec<i64> = journal.streams().iter().map(|stream| stream.end_offset).collect();
        assert_eq!(found, ends, "unsynced changes persisted: {keeps}");
        log_bytes
    };
    let log = dir.path().join("journal.db-wal").metadata().expect("file exists");
    assert_eq!(wal_after_power_loss(true, ends), log.len(), "the simulator records the truncation");
    wal_after_power_loss(false, ends);
    let rig = TestJournal::start_with(dir.path(), &specs(), small.clone());
    rig.append(1, 1, 1, &["{}"]);
    rig.outcomes(1);
    wal_after_power_loss(false, [ends[0] + 1, ends[1]]);
    rig.stop();
}

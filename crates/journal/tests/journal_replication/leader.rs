//! The leader's behavior when its log or its disk fails.

use std::time::Duration;

use streamcast_faults::{FaultyCall, inject_fault};
use streamcast_journal::{
    AppendOutcome, Command, JournalAccess, JournalError, JournalHalt, LogRecord, WriterJob, body_sequence,
};
use tempfile::TempDir;

use crate::support::{
    Answer, LogBehavior, MemoryLog, Node, dump, erase, open, open_member, replay, spec, stored, wait_until,
};

const UNAVAILABLE: Answer = Answer::Outcome(AppendOutcome::Unavailable);

/// Starts a leader whose publisher 1 has stored two rows.
fn leader() -> (TempDir, MemoryLog, Node) {
    let (root, log) = (tempfile::tempdir().unwrap(), MemoryLog::default());
    let mut leader = Node::lead(root.path(), &log);
    assert_eq!(leader.claim(1, 1), Answer::Claimed(0));
    let job = leader.numbered(1, 1, 1, 2);
    assert_eq!(leader.ask(job), stored(1, 2));
    (root, log, leader)
}

fn fill_disk(root: &TempDir) -> impl Sized + use<> {
    inject_fault(FaultyCall::Write, &root.path().join("journal.db-wal"), libc::ENOSPC, usize::MAX)
}

fn set_validator() -> Command {
    Command::SetValidator { stream: 1, source: None }
}

#[test]
fn fenced_leader_rolls_back_and_accepts_nothing_further() {
    let (root, log, mut leader) = leader();
    log.state().behavior = LogBehavior::Fenced;
    assert_eq!(leader.append(1, 1), UNAVAILABLE);
    assert_eq!(leader.writer.replication_monitor().halted(), Some(JournalHalt::Fenced));
    log.state().behavior = LogBehavior::Synchronous;
    assert_eq!((leader.append(1, 1), leader.claim(1, 2)), (UNAVAILABLE, UNAVAILABLE));
    assert!(matches!(leader.handle.apply(set_validator()), Err(JournalError::Halted(JournalHalt::Fenced))));
    assert_eq!((leader.frames().len(), log.records().len()), (2, 2));
    leader.stop();
    assert_eq!(open(root.path()).streams()[0].end_offset, 3);
}

#[test]
fn fenced_command_is_rolled_back() {
    let (root, log, mut leader) = leader();
    log.state().behavior = LogBehavior::Fenced;
    assert!(matches!(leader.handle.apply(erase(1, vec![1], Some(1))), Err(JournalError::Halted(_))));
    leader.stop();
    assert_eq!(replay(&open(root.path()), 1, 1).len(), 2);
}

#[test]
fn answers_that_write_nothing_wait_for_a_barrier() {
    type Request = fn(&mut Node) -> bool;
    let is_withheld: [Request; 6] = [
        |node| node.claim(1, 2) == UNAVAILABLE,
        |node| {
            let duplicate = node.numbered(1, 1, 1, 1);
            node.ask(duplicate) == UNAVAILABLE
        },
        |node| {
            let gap = node.numbered(1, 1, 9, 1);
            node.ask(gap) == UNAVAILABLE
        },
        |node| {
            let retry = node.keyed(1, 1);
            node.ask(retry) == UNAVAILABLE
        },
        |node| node.handle.apply(erase(1, vec![1], Some(1))).is_err(),
        |node| node.on_writer(|writer| writer.confirm_leadership()).is_err(),
    ];
    for is_withheld in is_withheld {
        let (_root, log, mut leader) = leader();
        let insert = leader.keyed(1, 1);
        leader.ask(insert);
        leader.handle.apply(erase(1, vec![1], Some(1))).unwrap();
        assert_eq!(log.state().barriers, 1, "only the claim has needed one");
        assert!(!is_withheld(&mut leader));
        assert_eq!((log.records().len(), log.state().barriers), (4, 2));
        log.state().behavior = LogBehavior::Fenced;
        assert!(is_withheld(&mut leader));
        leader.stop();
    }
}

#[test]
fn failed_commit_of_logged_rows_halts_and_is_recovered_from_the_log() {
    let (root, log, mut leader) = leader();
    let (fault, job) = (fill_disk(&root), leader.numbered(1, 1, 3, 1));
    assert_eq!(leader.ask(job), UNAVAILABLE);
    assert!(matches!(leader.writer.replication_monitor().halted(), Some(JournalHalt::CommitFailed(_))));
    drop(fault);
    assert_eq!(leader.append(1, 1), UNAVAILABLE);
    leader.stop();

    let mut journal = open(root.path());
    assert_eq!(journal.replication().unwrap().unwrap().position, Some(log.records()[1].position));
    assert_eq!(journal.apply_log(&log.records()).unwrap().bodies, 1);
    journal.set_commit_log(Box::new(log));
    let mut leader = Node::start(journal);
    assert_eq!((leader.claim(1, 1), leader.append(1, 1)), (Answer::Claimed(3), stored(4, 1)));
    leader.stop();
}

#[test]
fn failed_commit_of_a_logged_command_halts() {
    let (root, _log, mut leader) = leader();
    let fault = fill_disk(&root);
    assert!(matches!(leader.handle.apply(set_validator()), Err(JournalError::Halted(JournalHalt::CommitFailed(_)))));
    drop(fault);
    leader.stop();
}

#[test]
fn crash_between_append_and_commit_is_recovered_from_the_log() {
    let (root, log, mut leader) = leader();
    log.state().behavior = LogBehavior::Silent;
    let request = leader.request(1, 3);
    leader.send(WriterJob::Append(request));
    wait_until(|| log.records().len() == 3);
    let crashed = tempfile::tempdir().unwrap();
    let files = ["journal.db", "journal.db-wal", "journal.ends"].map(|name| root.path().join(name));
    assert!(std::process::Command::new("cp").args(files).arg(crashed.path()).status().unwrap().success());
    let mut journal = open(crashed.path());
    assert_eq!(journal.streams()[0].end_offset, 3);
    journal.apply_log(&log.records()).unwrap();
    assert_eq!((journal.streams()[0].end_offset, replay(&journal, 1, 1).len()), (6, 5));

    // The waiting writer blocks neither queries of the position nor its own stop.
    let monitor = leader.writer.replication_monitor();
    assert!(monitor.waiting_for().is_some());
    assert_eq!(leader.handle.replication().unwrap().unwrap().sequence, 2);
    leader.stop();
    assert_eq!((monitor.halted(), monitor.waiting_for()), (Some(JournalHalt::Abandoned), None));
}

#[test]
fn abandoned_append_claims_no_outcome() {
    let (_root, log, mut leader) = leader();
    log.state().behavior = LogBehavior::Silent;
    leader.writer.replication_monitor().limit_waits(Duration::ZERO);
    assert_eq!(leader.append(1, 1), UNAVAILABLE);
    leader.stop();
}

#[test]
fn asynchronous_log_never_gets_a_failed_commit() {
    let (root, log, mut leader) = leader();
    log.state().behavior = LogBehavior::Asynchronous;
    let fault = fill_disk(&root);
    assert!(matches!(leader.append(1, 5), Answer::Outcome(AppendOutcome::CommitFailed(_))));
    leader.handle.apply(set_validator()).unwrap_err();
    drop(fault);
    assert_eq!(leader.append(1, 1), stored(3, 1));
    let (records, state) = (log.records(), leader.handle.replication().unwrap().unwrap());
    let sequences: Vec<u64> = records.iter().map(|record| body_sequence(&record.bodies[0]).unwrap()).collect();
    assert_eq!((sequences, state.sequence, state.position), (vec![1, 2, 3], 3, Some(records[1].position)));

    // A record without bodies moves the position, but never backwards.
    for record in [&records[2], &records[0]] {
        leader.handle.apply_log(&[LogRecord { position: record.position, bodies: Vec::new() }]).unwrap();
    }
    leader.stop();
    let other = tempfile::tempdir().unwrap();
    let mut recovered = open_member(other.path());
    recovered.apply_log(&records).unwrap();
    assert_eq!(dump(&recovered), dump(&open(root.path())));
}

#[test]
fn member_without_a_log_refuses_changes_until_it_is_promoted() {
    let (root, log, leader) = leader();
    leader.stop();
    let mut journal = open(root.path());
    assert!(matches!(journal.declare(&spec("second")), Err(JournalError::NotLeader)));
    assert!(matches!(journal.join_group("other"), Err(JournalError::GroupMismatch { .. })));
    journal.apply(Command::Evict { stream: 1, below: 3 }).expect("eviction is local");
    let mut node = Node::start(journal);
    assert_eq!((node.append(1, 1), node.claim(1, 1)), (UNAVAILABLE, UNAVAILABLE));
    assert!(matches!(node.handle.apply(Command::UndoCreate { stream: 1 }), Err(JournalError::NotLeader)));
    node.on_writer(move |writer| writer.set_commit_log(Some(Box::new(log))));
    assert_eq!((node.append(1, 1), node.claim(1, 1)), (stored(3, 1), Answer::Claimed(2)));
    node.stop();

    let mut journal = open(root.path());
    journal.leave_group().unwrap();
    assert_eq!((journal.declare(&spec("second")).unwrap().id, journal.replication().unwrap()), (2, None));
}

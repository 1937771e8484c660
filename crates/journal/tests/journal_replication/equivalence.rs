//! After random work on a leader, its log reproduces the journal: from nothing, on a follower, and from checkpoints.

use std::collections::HashMap;
use std::path::PathBuf;

use proptest::prelude::*;
use streamcast_journal::{
    Command, DeclarationRow, DeletedStream, ErasedRowPurgeCursor, Journal, JournalAccess, LogRecord, OperationRow,
    PublishedEnd, PublisherState, RegistryContents, RestoredStreamDescriptor, WriterJob, export_checkpoint,
};
use streamcast_proto::{EmptyOffsetRange, JournalStreamMetadata};

use crate::support::{Answer, Frames, MemoryLog, Node, dump, erase, open, open_member, replay, spec};

/// An operation on one of the streams. If that stream does not exist, it is created first.
#[derive(Debug, Clone)]
enum Operation {
    /// Frames with these row counts in one group commit, also to the stream of the previous operation.
    Append(Vec<usize>),
    /// `shift` moves the first sequence number into the duplicates or past a gap.
    Numbered {
        publisher: u64,
        shift: i64,
        count: usize,
    },
    Insert {
        key: u8,
    },
    Erase {
        distances: Vec<i64>,
        key: Option<u8>,
    },
    Purge,
    SetValidator(bool),
    SetExactlyOnce(bool),
    Declare,
    Undeclare,
    Publish,
    Evict,
    Migrate,
    BulkLoad,
    ClearMarks,
    Release,
    Delete {
        purge: bool,
    },
    DeleteAndRestore,
    Checkpoint {
        with_rows: bool,
    },
}

fn operation() -> impl Strategy<Value = Operation> {
    use Operation::*;
    let simple =
        vec![Purge, Declare, Undeclare, Publish, Evict, Migrate, BulkLoad, ClearMarks, Release, DeleteAndRestore];
    prop_oneof![
        5 => prop::collection::vec(1..6_usize, 1..4).prop_map(Append),
        5 => (1..4_u64, -2..2_i64, 1..5_usize).prop_map(|(publisher, shift, count)| Numbered { publisher, shift, count }),
        3 => (0..4_u8).prop_map(|key| Insert { key }),
        3 => (prop::collection::vec(1..9_i64, 0..6), prop::option::of(0..3_u8))
            .prop_map(|(distances, key)| Erase { distances, key }),
        9 => prop::sample::select(simple),
        1 => any::<bool>().prop_map(SetValidator),
        1 => any::<bool>().prop_map(SetExactlyOnce),
        1 => any::<bool>().prop_map(|purge| Delete { purge }),
        2 => any::<bool>().prop_map(|with_rows| Checkpoint { with_rows }),
    ]
}

/// For each stream id, the offset from which a journal must have every row.
type ReplayStarts = HashMap<u32, i64>;

struct Workload {
    leader: Node,
    directory: PathBuf,
    step: i64,
    previous_stream: u32,
    evicted: ReplayStarts,
    /// Rows below these offsets are also evicted by the journals that apply the log.
    evicted_everywhere: ReplayStarts,
    checkpoints: Vec<(PathBuf, ReplayStarts)>,
}

impl Workload {
    fn apply(&mut self, command: Command) {
        self.leader.handle.apply(command).unwrap();
    }

    fn run(&mut self, name: &str, operation: Operation) {
        self.step += 1;
        if self.leader.handle.record(name).unwrap().is_none() {
            self.apply(Command::create_stream(&spec(name), None));
            self.leader.attach(self.leader.handle.record(name).unwrap().unwrap().id);
        }
        let record = self.leader.handle.record(name).unwrap().unwrap();
        let (stream, end, now_us) = (record.id, record.end_offset, self.step);
        let previous = std::mem::replace(&mut self.previous_stream, stream);
        match operation {
            Operation::Append(counts) => {
                let streams = [stream, previous, stream].into_iter().zip(&counts);
                let jobs =
                    streams.map(|(stream, count)| WriterJob::Append(self.leader.request(stream, *count))).collect();
                self.leader.writer.sender().send_all(jobs).unwrap();
                counts.iter().for_each(|_| drop(self.leader.answer()));
            }
            Operation::Numbered { publisher, shift, count } => {
                let Answer::Claimed(last_seq) = self.leader.claim(stream, publisher) else { panic!("not claimed") };
                let seq = (last_seq + 1).saturating_add_signed(shift).max(1);
                let job = self.leader.numbered(stream, publisher, seq, count);
                self.leader.ask(job);
            }
            Operation::Insert { key } => {
                let job = self.leader.keyed(stream, key);
                self.leader.ask(job);
            }
            Operation::Erase { distances, key } => {
                let mut offsets: Vec<i64> = distances.iter().map(|back| end - back).filter(|it| *it > 0).collect();
                offsets.sort_unstable();
                self.apply(erase(stream, offsets, key));
            }
            Operation::Purge => {
                self.apply(Command::PurgeErased { stream, cursor: ErasedRowPurgeCursor::default() });
                self.apply(Command::MarkErasuresPurged { stream, markers: 0..=end, now_us });
            }
            Operation::SetValidator(on) => {
                self.apply(Command::SetValidator { stream, source: on.then(|| "true".into()) })
            }
            Operation::SetExactlyOnce(exactly_once) => self.apply(Command::SetExactlyOnce { stream, exactly_once }),
            Operation::Declare => self.declare(&record),
            Operation::Undeclare => self.apply(Command::RemoveDeclaration { name: record.name }),
            Operation::Publish => self.publish(&record),
            Operation::Evict => self.evict(&record),
            Operation::Migrate => {
                self.finish_rows(&record);
                let (log, schema_canonical) = (format!("{name}-v{now_us}"), record.schema_canonical);
                self.apply(Command::BeginLog { stream, log, schema_canonical, sort_by: vec![], floor: Some(end) });
                self.leader.attach(stream);
            }
            Operation::BulkLoad => {
                self.finish_rows(&record);
                self.apply(Command::AdvanceEnd { stream, end: end + 10, last_ts_us: now_us });
                self.leader.attach(stream);
            }
            Operation::ClearMarks => self.apply(Command::ClearMarks { stream }),
            Operation::Release => self.apply(Command::ReleasePublisher { stream, publisher: "1".to_owned() }),
            Operation::Delete { purge } => self.delete(&record, purge),
            Operation::DeleteAndRestore => self.restore(record),
            Operation::Checkpoint { with_rows } => {
                let file = self.directory.join(format!("checkpoint-{now_us}"));
                let published_end = |it: &JournalStreamMetadata| if with_rows { 0 } else { it.end_offset };
                let summary = export_checkpoint(self.leader.handle.path(), &file, published_end).unwrap();
                let mut omitted = self.evicted.clone();
                let logged = self.leader.handle.published_ends().unwrap();
                let ends = summary.streams.iter().map(|it| (it.id, published_end(it)));
                for (stream, end) in ends.chain(logged.iter().map(|it| (it.stream, it.end_offset))) {
                    let below = omitted.entry(stream).or_default();
                    *below = end.max(*below);
                }
                self.checkpoints.push((file, omitted));
            }
        }
    }

    fn publish(&mut self, record: &JournalStreamMetadata) {
        let end = PublishedEnd { stream: record.id, log: record.log.clone(), end_offset: record.end_offset };
        self.apply(Command::RecordPublished(vec![end.clone()]));
        assert!(self.leader.handle.published_ends().unwrap().contains(&end));
    }

    fn evict(&mut self, record: &JournalStreamMetadata) {
        self.apply(Command::Evict { stream: record.id, below: record.end_offset });
        self.evicted.insert(record.id, record.end_offset);
    }

    /// Stops serving a stream, and publishes and evicts its rows.
    fn finish_rows(&mut self, record: &JournalStreamMetadata) {
        let stream = record.id;
        self.leader.on_writer(move |writer| writer.detach(stream));
        self.publish(record);
        self.evict(record);
        self.evicted_everywhere.insert(stream, record.end_offset);
    }

    fn declare(&mut self, record: &JournalStreamMetadata) {
        let (name, revision, id) = (record.name.clone(), self.step, format!("operation-{}", self.step));
        let declaration = Box::new(DeclarationRow {
            name: name.clone(),
            definition: "{}".into(),
            desired: "active".into(),
            revision,
            stream_id: Some(record.stream_id.clone()),
            pending: None,
            profile_revision: "1".into(),
        });
        let operation = Box::new(OperationRow {
            id: id.clone(),
            name,
            kind: "create".into(),
            revision,
            target: "{}".into(),
            status: "pending".into(),
            no_op: false,
            principal: "admin".into(),
            key: id.clone(),
            digest: [7; 32],
        });
        self.apply(Command::AcceptOperation { declaration: declaration.clone(), operation });
        self.apply(Command::UpdateDeclaration { declaration, operation_status: Some((id, "done".into())) });
    }

    fn delete(&mut self, record: &JournalStreamMetadata, purge: bool) {
        let (stream_id, stream, name) = (record.stream_id.clone(), record.id, record.name.clone());
        let deleted = DeletedStream { stream_id: stream_id.clone(), stream, name, deleted_us: 1, purged_us: None };
        self.apply(Command::DeleteStream(deleted));
        if purge {
            self.apply(Command::PurgeDeleted { stream });
            self.apply(Command::MarkDeletionPurged { stream_id, now_us: self.step });
        }
    }

    fn restore(&mut self, record: JournalStreamMetadata) {
        self.delete(&record, true);
        self.apply(Command::adopt(RestoredStreamDescriptor {
            name: record.name.clone(),
            stream_id: record.stream_id,
            log: record.log,
            schema_canonical: record.schema_canonical,
            sort_by: record.sort_by,
            exactly_once: true,
            first_offset: 1,
            floor: None,
            holes: vec![EmptyOffsetRange { first: record.end_offset, end: record.end_offset + 100, marker: None }],
            erasures: Vec::new(),
            end_offset: record.end_offset + 100,
            last_ts_us: Some(5),
            publishers: PublisherState::default(),
        }));
        self.leader.attach(self.leader.handle.record(&record.name).unwrap().unwrap().id);
    }
}

/// Checks that `journal` replays exactly the frames that the leader delivered, from the highest of `starts` on.
fn check_replays(journal: &Journal, delivered: &Frames, starts: &[&ReplayStarts]) {
    for record in journal.streams() {
        let from = starts.iter().filter_map(|starts| starts.get(&record.id).copied()).max().unwrap_or(1);
        let expected = delivered.range((record.id, from)..(record.id, i64::MAX));
        assert_eq!(replay(journal, record.id, from), expected.map(|(at, text)| (*at, text.clone())).collect());
    }
}

/// Applies the records one at a time through a running writer, serving each stream as a follower would.
fn follow(follower: &mut Node, records: &[LogRecord]) {
    for record in records {
        let changes = follower.handle.apply_log(std::slice::from_ref(record)).unwrap();
        assert_eq!(changes.bodies, 1);
        for name in changes.created.iter().chain(&changes.changed) {
            follower.attach(follower.handle.record(name).unwrap().unwrap().id);
        }
        assert!(changes.deleted.iter().all(|name| follower.handle.record(name).unwrap().is_none()));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, max_shrink_iters: 200, ..ProptestConfig::default() })]

    #[test]
    fn log_reproduces_the_journal(
        operations in prop::collection::vec((0..3_u8, operation()), 10..70),
        bodies_per_record in 1..6_usize,
    ) {
        let (directory, log) = (tempfile::tempdir().unwrap(), MemoryLog::default());
        let root = |name: &str| directory.path().join(name);
        let mut work = Workload {
            leader: Node::lead(&root("leader"), &log),
            directory: directory.path().to_owned(),
            step: 0,
            previous_stream: 1,
            evicted: ReplayStarts::new(),
            evicted_everywhere: ReplayStarts::new(),
            checkpoints: Vec::new(),
        };
        work.apply(Command::CreateRegistry(RegistryContents::default()));
        operations.into_iter().for_each(|(stream, operation)| work.run(&format!("stream{stream}"), operation));
        let (delivered, records) = (work.leader.frames(), log.records());
        work.leader.stop();
        let leader = open(&root("leader"));
        check_replays(&leader, &delivered, &[&work.evicted]);
        let expected = dump(&leader);

        let mut follower = Node::start(open_member(&root("follower")));
        follow(&mut follower, &records);
        prop_assert_eq!(&follower.frames(), &delivered);
        follower.stop();
        let follower = open(&root("follower"));
        prop_assert_eq!(&dump(&follower), &expected);
        check_replays(&follower, &delivered, &[&work.evicted_everywhere]);

        // With several bodies per record, a checkpoint can lie inside a record.
        let merge = |chunk: &[LogRecord]| LogRecord {
            position: chunk[chunk.len() - 1].position,
            bodies: chunk.iter().flat_map(|record| record.bodies.clone()).collect(),
        };
        let merged: Vec<LogRecord> = records.chunks(bodies_per_record).map(merge).collect();
        let mut recovered = open_member(&root("recovered"));
        recovered.apply_log(&merged).unwrap();
        prop_assert_eq!(&dump(&recovered), &expected);
        check_replays(&recovered, &delivered, &[&work.evicted_everywhere]);
        drop((recovered, follower));

        // The first checkpoint goes into an empty data root, and the others replace a journal that is ahead of them.
        for (index, (file, starts)) in work.checkpoints.iter().enumerate() {
            let root = root(if index == 0 { "imported" } else { "follower" });
            open(&root).import_checkpoint(file).unwrap();
            let mut imported = open(&root);
            imported.apply_log(&merged).unwrap();
            prop_assert_eq!(&dump(&imported), &expected);
            check_replays(&imported, &delivered, &[&work.evicted_everywhere, starts]);
        }
    }
}

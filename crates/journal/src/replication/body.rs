//! Binary encoding of one transaction (docs/internals/storage-format.md#replication).
//!
//! A body is a header followed by entries. The header has the version (`u8`), the sequence number (`u64`) and the
//! leader's time in microseconds (`i64`). An entry has a tag (`u8`), the length of its fields (`u32`) and the fields,
//! of which only the last may be text. Integers are little-endian.

use std::ops::Range;

use streamcast_proto::{FIRST_OFFSET, OffsetAllocator, PublisherSequenceMark, RowBatch, json};

use super::state::PublishedEnd;
use crate::admin::command::{Command, CommandReplication};
use crate::admin::erase::ErasureEffect;
use crate::error::JournalError;
use crate::storage::loads::LoadRecord;
use crate::storage::mark_history::MarkHistoryEntry;
use crate::storage::receipts::{IdempotencyReceipt, IdempotentRequestKind};
use crate::storage::timestamps::TimestampRun;
use crate::storage::views::ViewProgressChange;
use crate::unique::table::KeyRun;
use crate::writer::plan::UncommittedRowBatch;

const VERSION: u8 = 1;

/// Location of the sequence number in a body.
const SEQUENCE_BYTES: Range<usize> = 1..9;

mod tag {
    pub(super) const ROWS: u8 = 1;
    pub(super) const MARK: u8 = 2;
    pub(super) const MARK_HISTORY: u8 = 3;
    pub(super) const RECEIPT: u8 = 4;
    pub(super) const ERASED: u8 = 5;
    pub(super) const PUBLISHED: u8 = 6;
    pub(super) const COMMAND: u8 = 7;
    pub(super) const PUBLISHER_OWNER: u8 = 8;
    pub(super) const LOAD: u8 = 9;
    pub(super) const KEYS: u8 = 10;
    pub(super) const VIEW_PROGRESS: u8 = 11;
}

/// One effect of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum BodyEntry {
    /// Rows at the stream's end. The batch's own `stream` index is unused.
    Rows {
        stream: u32,
        batch: UncommittedRowBatch,
    },
    Mark {
        stream: u32,
        publisher: String,
        mark: PublisherSequenceMark,
    },
    /// The owner of a publisher id that had none. It follows the publisher's mark.
    PublisherOwner {
        stream: u32,
        publisher: String,
        owner: String,
    },
    MarkHistory(MarkHistoryEntry),
    Receipt {
        stream: u32,
        operation: IdempotentRequestKind,
        key: String,
        receipt: IdempotencyReceipt,
    },
    Load {
        stream: u32,
        load: LoadRecord,
    },
    /// The unique keys of the rows or the load before it.
    Keys {
        stream: u32,
        run: KeyRun,
    },
    ViewProgress {
        stream: u32,
        change: ViewProgressChange,
    },
    Erased(ErasureEffect),
    Published(PublishedEnd),
    /// A command whose effect depends only on replicated tables. It is the only entry of its body.
    Command(Box<Command>),
}

/// A decoded transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TransactionBody {
    pub sequence: u64,
    /// The leader's time, from which the expiry of receipts is computed; 0 if the body has no receipts.
    pub time_us: i64,
    pub entries: Vec<BodyEntry>,
}

/// Builds the body of the open transaction.
pub(crate) struct BodyEncoder(Vec<u8>);

impl BodyEncoder {
    pub(crate) fn new(time_us: i64) -> Self {
        Self([&[VERSION][..], &[0; 8], &time_us.to_le_bytes()].concat())
    }

    pub(crate) fn finish(mut self, sequence: u64) -> Vec<u8> {
        self.0[SEQUENCE_BYTES].copy_from_slice(&sequence.to_le_bytes());
        self.0
    }

    /// Appends an entry of `numbers`, each as 64 bits, followed by the byte strings `rest`.
    fn entry(&mut self, tag: u8, numbers: impl IntoIterator<Item = i64>, rest: &[&[u8]]) {
        self.0.extend([tag, 0, 0, 0, 0]);
        let start = self.0.len();
        self.0.extend(numbers.into_iter().flat_map(i64::to_le_bytes));
        rest.iter().for_each(|bytes| self.0.extend_from_slice(bytes));
        let length = (self.0.len() - start) as u32;
        self.0[start - 4..start].copy_from_slice(&length.to_le_bytes());
    }

    pub(crate) fn rows(&mut self, stream: u32, batch: &UncommittedRowBatch) {
        let head = [stream.into(), batch.first.get(), batch.runs.len() as i64];
        let runs = batch.runs.iter().flat_map(|run| [run.rows.into(), run.ts_us]);
        self.entry(tag::ROWS, head.into_iter().chain(runs), &[&batch.rows.body]);
        self.keys(stream, &batch.keys);
    }

    pub(crate) fn load(&mut self, stream: u32, load: &LoadRecord) {
        self.entry(tag::LOAD, [stream.into()], &[serde_json::json!(load).to_string().as_bytes()]);
    }

    pub(crate) fn keys(&mut self, stream: u32, run: &KeyRun) {
        if !run.keys.is_empty() {
            self.entry(tag::KEYS, [stream.into(), run.first_offset, run.ts_us, run.floor], &[run.keys.as_flattened()]);
        }
    }

    pub(crate) fn view_progress(&mut self, stream: u32, (key, value): &ViewProgressChange) {
        let numbers = [stream.into(), value.is_some().into(), key.len() as i64];
        self.entry(tag::VIEW_PROGRESS, numbers, &[key.as_bytes(), value.as_deref().unwrap_or_default()]);
    }

    pub(crate) fn mark(&mut self, stream: u32, publisher: &str, mark: PublisherSequenceMark) {
        let numbers = [stream.into(), mark.last_seq as i64, mark.last_offset.unwrap_or(0), mark.run as i64];
        self.entry(tag::MARK, numbers, &[publisher.as_bytes()]);
    }

    pub(crate) fn publisher_owner(&mut self, stream: u32, publisher: &str, owner: &str) {
        let numbers = [stream.into(), publisher.len() as i64];
        self.entry(tag::PUBLISHER_OWNER, numbers, &[publisher.as_bytes(), owner.as_bytes()]);
    }

    pub(crate) fn mark_history(&mut self, entry: &MarkHistoryEntry) {
        let numbers = [entry.stream.into(), entry.end_offset, entry.published_end];
        self.entry(tag::MARK_HISTORY, numbers, &[entry.appends.as_bytes()]);
    }

    pub(crate) fn receipt(
        &mut self,
        (stream, operation, key): (u32, IdempotentRequestKind, &str),
        receipt: &IdempotencyReceipt,
    ) {
        let numbers = [stream.into(), operation as i64, receipt.first_offset, receipt.count.into(), receipt.ts_us];
        self.entry(tag::RECEIPT, numbers, &[&receipt.body_hash, key.as_bytes()]);
    }

    pub(crate) fn erased(&mut self, erasure: &ErasureEffect) {
        let head = [erasure.stream.into(), erasure.marker, erasure.ts_us, erasure.records.into()];
        let holes = erasure.holes.iter().flat_map(|hole| [hole.start, hole.end]);
        self.entry(tag::ERASED, head.into_iter().chain(holes), &[]);
    }

    pub(crate) fn published(&mut self, end: &PublishedEnd) {
        self.entry(tag::PUBLISHED, [end.stream.into(), end.end_offset], &[end.log.as_bytes()]);
    }

    pub(crate) fn command(&mut self, command: &Command) -> serde_json::Result<()> {
        self.entry(tag::COMMAND, [], &[&serde_json::to_vec(command)?]);
        Ok(())
    }
}

/// Reads the sequence number of a transaction body.
///
/// # Errors
/// [`JournalError::InvalidLogBody`] if the header is truncated or has an unknown version.
pub fn body_sequence(body: &[u8]) -> Result<u64, JournalError> {
    read_header(&mut FieldReader(body)).map(|(sequence, _)| sequence)
}

pub(super) fn invalid(detail: impl Into<String>) -> JournalError {
    JournalError::InvalidLogBody { detail: detail.into() }
}

fn read_header(reader: &mut FieldReader<'_>) -> Result<(u64, i64), JournalError> {
    match reader.array() {
        Some([VERSION]) | None => {}
        Some([version]) => return Err(invalid(format!("unknown version {version}"))),
    }
    let header = reader.array().map(u64::from_le_bytes).filter(|sequence| *sequence > 0).zip(reader.number());
    header.ok_or_else(|| invalid("malformed header"))
}

impl TransactionBody {
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, JournalError> {
        let mut reader = FieldReader(bytes);
        let (sequence, time_us) = read_header(&mut reader)?;
        let mut entries = Vec::new();
        while let Some([tag]) = reader.array() {
            let decode = match tag {
                tag::ROWS => FieldReader::rows,
                tag::MARK => FieldReader::mark,
                tag::PUBLISHER_OWNER => FieldReader::publisher_owner,
                tag::MARK_HISTORY => FieldReader::mark_history,
                tag::RECEIPT => FieldReader::receipt,
                tag::LOAD => FieldReader::load,
                tag::KEYS => FieldReader::keys,
                tag::VIEW_PROGRESS => FieldReader::view_progress,
                tag::ERASED => FieldReader::erased,
                tag::PUBLISHED => FieldReader::published,
                tag::COMMAND => FieldReader::command,
                _ => return Err(invalid(format!("unknown tag {tag} in body {sequence}"))),
            };
            let entry = reader.fields().and_then(decode);
            entries.push(entry.ok_or_else(|| invalid(format!("malformed entry with tag {tag} in body {sequence}")))?);
        }
        let has_command = entries.iter().any(|entry| matches!(entry, BodyEntry::Command(_)));
        if entries.is_empty() || (has_command && entries.len() > 1) {
            return Err(invalid(format!("unexpected number of entries in body {sequence}: {}", entries.len())));
        }
        Ok(Self { sequence, time_us, entries })
    }

    /// The command, if the body is one.
    pub(crate) fn command(&self) -> Option<&Command> {
        match self.entries.as_slice() {
            [BodyEntry::Command(command)] => Some(command),
            _ => None,
        }
    }
}

/// The unread bytes of a body or an entry. Every method returns `None` for malformed input.
struct FieldReader<'a>(&'a [u8]);

impl FieldReader<'_> {
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*head)
    }

    fn number<T: TryFrom<i64>>(&mut self) -> Option<T> {
        i64::from_le_bytes(self.array()?).try_into().ok()
    }

    /// Splits off the fields of the next entry.
    fn fields(&mut self) -> Option<Self> {
        let length = u32::from_le_bytes(self.array()?);
        let (fields, rest) = self.0.split_at_checked(length as usize)?;
        self.0 = rest;
        Some(Self(fields))
    }

    fn text(self) -> Option<String> {
        std::str::from_utf8(self.0).ok().map(str::to_owned)
    }

    fn rows(mut self) -> Option<BodyEntry> {
        let (stream, first, runs) = (self.number()?, self.number::<i64>()?, self.number::<u32>()?);
        let runs: Vec<TimestampRun> = (0..runs)
            .map(|_| Some(TimestampRun { rows: self.number().filter(|rows| *rows > 0)?, ts_us: self.number()? }))
            .collect::<Option<_>>()?;
        let count = runs.iter().try_fold(0_u32, |count, run| count.checked_add(run.rows))?;
        let body = self.text()?.into_bytes();
        let ends: Vec<u32> = memchr::memchr_iter(b'\n', &body).map(|newline| newline as u32 + 1).collect();
        let is_valid = first >= FIRST_OFFSET
            && body.ends_with(b"\n")
            && ends.len() == count as usize
            && runs.windows(2).all(|pair| pair[1].ts_us.checked_sub(pair[0].ts_us).is_some_and(|step| step >= 0));
        let first = OffsetAllocator::new(first).assign(count).filter(|_| is_valid)?;
        let batch =
            UncommittedRowBatch { stream: 0, first, rows: RowBatch { body, ends }, runs, keys: KeyRun::default() };
        Some(BodyEntry::Rows { stream, batch })
    }

    fn load(mut self) -> Option<BodyEntry> {
        let stream = self.number()?;
        let load: LoadRecord = json::deserialize(self.0).ok()?;
        (!load.offsets.is_empty()).then_some(BodyEntry::Load { stream, load })
    }

    fn keys(mut self) -> Option<BodyEntry> {
        let stream = self.number()?;
        let (first_offset, ts_us, floor): (i64, _, _) = (self.number()?, self.number()?, self.number()?);
        let (keys, []) = self.0.as_chunks() else { return None };
        first_offset.checked_add(keys.len() as i64)?;
        Some(BodyEntry::Keys { stream, run: KeyRun { first_offset, ts_us, floor, keys: keys.to_vec() } })
    }

    fn view_progress(mut self) -> Option<BodyEntry> {
        let (stream, has_value, key_bytes) = (self.number()?, self.number::<u8>()? != 0, self.number()?);
        let (key, value) = self.0.split_at_checked(key_bytes)?;
        Some(BodyEntry::ViewProgress { stream, change: (Self(key).text()?, has_value.then(|| value.to_vec())) })
    }

    fn mark(mut self) -> Option<BodyEntry> {
        let (stream, last_seq) = (self.number()?, u64::from_le_bytes(self.array()?));
        let (last_offset, run) = (Some(self.number()?), u64::from_le_bytes(self.array()?));
        let mark = PublisherSequenceMark { last_seq, last_offset, run };
        Some(BodyEntry::Mark { stream, publisher: self.text()?, mark })
    }

    fn publisher_owner(mut self) -> Option<BodyEntry> {
        let (stream, publisher_bytes) = (self.number()?, self.number()?);
        let text = self.text()?;
        let (publisher, owner) = text.split_at_checked(publisher_bytes)?;
        Some(BodyEntry::PublisherOwner { stream, publisher: publisher.to_owned(), owner: owner.to_owned() })
    }

    fn mark_history(mut self) -> Option<BodyEntry> {
        let (stream, end_offset, published_end) = (self.number()?, self.number()?, self.number()?);
        Some(BodyEntry::MarkHistory(MarkHistoryEntry { stream, end_offset, published_end, appends: self.text()? }))
    }

    fn receipt(mut self) -> Option<BodyEntry> {
        let (stream, operation) = (self.number()?, self.number::<u8>()?);
        let kinds = [IdempotentRequestKind::Insert, IdempotentRequestKind::Erase];
        let operation = kinds.into_iter().find(|kind| *kind as u8 == operation)?;
        let (first_offset, count, ts_us) = (self.number()?, self.number()?, self.number()?);
        let receipt = IdempotencyReceipt { body_hash: self.array()?, first_offset, count, ts_us };
        Some(BodyEntry::Receipt { stream, operation, key: self.text()?, receipt })
    }

    fn erased(mut self) -> Option<BodyEntry> {
        let (stream, marker, ts_us, records) = (self.number()?, self.number()?, self.number()?, self.number()?);
        let (mut holes, mut unlisted): (Vec<Range<i64>>, u32) = (Vec::new(), records);
        while !self.0.is_empty() {
            let hole: Range<i64> = self.number()?..self.number()?;
            if hole.is_empty() || hole.end > marker || holes.last().is_some_and(|last| last.end > hole.start) {
                return None;
            }
            unlisted = unlisted.checked_sub(hole.end.abs_diff(hole.start).try_into().ok()?)?;
            holes.push(hole);
        }
        let erasure = ErasureEffect { stream, marker, ts_us, records, holes };
        (unlisted == 0 && marker < i64::MAX).then_some(BodyEntry::Erased(erasure))
    }

    fn published(mut self) -> Option<BodyEntry> {
        let (stream, end_offset) = (self.number()?, self.number()?);
        Some(BodyEntry::Published(PublishedEnd { stream, log: self.text()?, end_offset }))
    }

    fn command(self) -> Option<BodyEntry> {
        let command: Box<Command> = json::deserialize(self.0).ok()?;
        (command.replication() == CommandReplication::Verbatim).then_some(BodyEntry::Command(command))
    }
}

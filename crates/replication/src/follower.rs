//! The follower: reads and verifies the log, and claims it when the leader is silent.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;

use crate::envelope::{CHECKSUM_KEY, EnvelopeKind, Header, LogTail, decompress, sha256};
use crate::error::{ReplicationError, Result};
use crate::fitness::Fitness;
use crate::group::{Group, timeout};
use crate::leader::Leader;
use crate::record::{ClaimPayload, LogPosition, NodeIdentity, Record, RecordContent};
use crate::store::slot_name;

/// Maximum number of slots that are read concurrently and buffered.
const MAX_READ_AHEAD: u64 = 16;
/// Interval at which a follower checks that the slot it waits for was not trimmed.
const TRIM_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A reader of the log, created by [`Group::follow`].
#[derive(Debug)]
pub struct Follower {
    group: Group,
    node: NodeIdentity,
    /// State after the last verified slot, which may be within a record.
    tail: LogTail,
    /// Position of the last complete record.
    position: LogPosition,
    /// Position of the last record that changed the journal, or a later one.
    last_change: LogPosition,
    /// Payload so far of a record that continues in the next slot.
    unfinished: Option<Vec<u8>>,
    leader: Option<NodeIdentity>,
    /// Whether the last record is a release that lets this node claim.
    is_released: bool,
    /// The leader's fitness, if the last slot is an offer.
    offer: Option<Fitness>,
    fitness: Fitness,
    /// Unverified slots that follow `tail`.
    buffered: VecDeque<Bytes>,
    read_ahead: u64,
    /// A slot that is known to have been written.
    known_slot: u64,
    next_trim_check: Duration,
    /// The time during which every read succeeded and found the next slot empty.
    silence: Option<Range<Duration>>,
}

/// The result of a claim.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "returned once per election and destructured at once")]
pub enum ClaimOutcome {
    /// This node leads.
    Won(Leader),
    /// Another record took the slot, or the follower was not ready to claim. Continue reading.
    Lost(Follower),
}

impl Group {
    /// Starts reading after the position of `node`'s journal. The journal only needs to store the positions of the
    /// transactions that it applies.
    ///
    /// # Errors
    /// [`ReplicationError::Outrun`] if the journal must be rebuilt from the checkpoint, which is always so for
    /// [`LogPosition::START`] once one exists. [`ReplicationError::JournalAhead`] or [`ReplicationError::Diverged`] if
    /// the log does not contain the position. Also if a request fails.
    pub async fn follow(&self, after: LogPosition, node: NodeIdentity) -> Result<Follower> {
        let floor = self.checkpoint().await?.map(|checkpoint| checkpoint.ticket);
        let start = match floor {
            Some(floor) if after == LogPosition::START => {
                return Err(ReplicationError::Outrun { slot: 0, floor: floor.tail.position.slot });
            }
            // The journal has the checkpoint's content, whether or not its own slot was trimmed.
            Some(floor) if after == floor.last_change => floor.tail.position,
            _ => after,
        };
        let mut follower = Follower {
            group: self.clone(),
            node,
            tail: LogTail { position: start, ..LogTail::EMPTY },
            position: start,
            last_change: after,
            unfinished: None,
            leader: None,
            is_released: false,
            offer: None,
            fitness: Fitness::Healthy,
            buffered: VecDeque::new(),
            read_ahead: MAX_READ_AHEAD,
            known_slot: floor.map_or(0, |floor| floor.tail.position.slot),
            next_trim_check: self.now() + TRIM_CHECK_INTERVAL,
            silence: None,
        };
        let mut replicas_tried = 0;
        while let Err(error) = follower.verify_start().await {
            follower.recover(error, &mut replicas_tried).await?;
        }
        Ok(follower)
    }
}

impl Follower {
    /// Position of the last record returned, or from which reading started.
    #[must_use]
    pub fn position(&self) -> LogPosition {
        self.position
    }

    /// Slot of the last claim up to [`Self::position`]; 0 if there is none.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.tail.epoch
    }

    /// The node of that claim.
    #[must_use]
    pub fn leader(&self) -> Option<&NodeIdentity> {
        self.leader.as_ref()
    }

    /// Returns the next record, or `None` at the current end of the log. Cancel-safe.
    ///
    /// # Errors
    /// [`ReplicationError::Outrun`] if the next slot was trimmed; [`ReplicationError::Corrupt`] or
    /// [`ReplicationError::Diverged`] if it is invalid on every replica; or if a request fails. No error advances the
    /// position.
    pub async fn next(&mut self) -> Result<Option<Record>> {
        // An error or a cancellation restarts the timer: the store's silence is not the leader's.
        let (silence, tail, started_at) = (self.silence.take(), self.tail, self.group.now());
        let mut replicas_tried = 0;
        let record = loop {
            match self.read_record().await {
                Ok(record) => break record,
                Err(error) => self.recover(error, &mut replicas_tried).await?,
            }
        };
        if record.is_none() {
            let since = silence.filter(|_| self.tail == tail).map_or_else(|| self.group.now(), |silence| silence.start);
            self.silence = Some(since..started_at.max(since));
        }
        Ok(record)
    }

    /// Sleeps for the poll interval.
    pub async fn wait(&self) {
        self.group.pause().await;
    }

    /// Sets this node's ability to commit, on which [`Self::may_claim`] depends. It is healthy at first.
    pub fn set_fitness(&mut self, fitness: Fitness) {
        self.fitness = fitness;
    }

    /// Whether the leader is less fit than this node, and has offered it the log.
    #[must_use]
    pub fn has_offer(&self) -> bool {
        self.offer.is_some_and(|leader| leader < self.fitness)
    }

    /// Whether the follower is at the end of the log and need not wait for a leader: there has been none, it is this
    /// node, it has released or offered the log to this node, or it has been silent for
    /// [`claim_after`](crate::LogSettings::claim_after). A broken node never claims.
    #[must_use]
    pub fn may_claim(&self) -> bool {
        let Some(silence) = &self.silence else { return false };
        let settings = self.group.settings();
        // The delay lets a healthy node win the election.
        let handicap = match self.fitness {
            Fitness::Broken => return false,
            Fitness::Full | Fitness::CutOff | Fitness::LowOnSpace => settings.heartbeat_interval / 2,
            Fitness::Healthy => Duration::ZERO,
        };
        if self.tail.epoch == 0 || self.leader.as_ref().is_some_and(|leader| leader.id == self.node.id) {
            return true;
        }
        let wait = if self.is_released || self.has_offer() { Duration::ZERO } else { settings.claim_after };
        silence.end - silence.start >= wait + handicap
    }

    /// Claims the log if [`Self::may_claim`]. Every record returned so far must have been applied. Retries until the
    /// store decides.
    ///
    /// # Errors
    /// [`ReplicationError::Outrun`] if the claimed slot had been trimmed, or if the floor is unreadable.
    pub async fn claim(self) -> Result<ClaimOutcome> {
        if self.may_claim() { self.force_claim().await } else { Ok(ClaimOutcome::Lost(self)) }
    }

    /// Like [`Self::claim`], but also deposes an active leader. The last call of [`Self::next`] must have returned
    /// `None`.
    ///
    /// # Errors
    /// As for [`Self::claim`].
    pub async fn force_claim(mut self) -> Result<ClaimOutcome> {
        if self.silence.take().is_none() {
            return Ok(ClaimOutcome::Lost(self));
        }
        let slot = self.tail.next_slot();
        let header = Header { epoch: slot, ..self.group.header_after(&self.tail, EnvelopeKind::Claim) };
        let payload = ClaimPayload { previous_epoch: self.tail.epoch, node: self.node.clone() }.encode();
        let Some(tail) = self.group.write_slot(header, &CHECKSUM_KEY, &payload).await else {
            self.known_slot = self.known_slot.max(slot);
            return Ok(ClaimOutcome::Lost(self));
        };
        // The slot may have been empty because it was trimmed. The floor moves before any deletion, so it shows that.
        while self.group.inner.slots.forgets_trimmed_slots() {
            match self.group.check_not_outrun(self.tail.position.slot).await {
                Ok(()) => break,
                Err(error) if error.is_transient() => self.group.pause().await,
                Err(error) => return Err(error),
            }
        }
        Ok(ClaimOutcome::Won(Leader::new(self.group, tail, self.last_change)))
    }

    /// Checks that the log contains the starting position, and loads the state at that slot.
    async fn verify_start(&mut self) -> Result<()> {
        let LogPosition { slot, digest } = self.position;
        if slot == 0 {
            return Ok(());
        }
        let envelope = self.group.read_slot(slot).await?.ok_or(ReplicationError::JournalAhead { slot })?;
        if sha256(&envelope) != digest {
            return Err(ReplicationError::Diverged { slot });
        }
        let name = slot_name(slot);
        let corrupt = ReplicationError::corrupt(&name);
        let header = Header::parse(&envelope, self.group.id()).map_err(corrupt)?;
        if header.kind == EnvelopeKind::Release {
            let payload = header.open(&CHECKSUM_KEY, &envelope).map_err(corrupt)?;
            self.is_released = self.is_release_to_self(&RecordContent::decode(header.kind, payload).map_err(corrupt)?);
        }
        self.leader = Some(self.group.read_claim(header.epoch).await?.node);
        self.tail = header.tail(&envelope);
        Ok(())
    }

    /// Returns `Ok` if the failed read should be repeated on another replica, and otherwise the error to report.
    async fn recover(&mut self, error: ReplicationError, replicas_tried: &mut usize) -> Result<()> {
        if !error.is_inconsistency() {
            return Err(error);
        }
        self.buffered.clear();
        *replicas_tried += 1;
        if *replicas_tried < self.group.inner.slots.replica_count() {
            self.group.inner.slots.switch_replica();
            return Ok(());
        }
        // Below the floor, slots and keys disappear, and void claims can take their place.
        self.group.check_not_outrun(self.tail.position.slot).await?;
        Err(error)
    }

    async fn read_record(&mut self) -> Result<Option<Record>> {
        loop {
            let Some(envelope) = self.buffered.front().cloned() else {
                if self.fill_buffer().await? {
                    continue;
                }
                return Ok(None);
            };
            let record = self.accept(&envelope).await?;
            self.buffered.pop_front();
            if record.is_some() {
                return Ok(record);
            }
        }
    }

    /// Reads the next slots into the empty buffer. Returns false at the end of the log.
    async fn fill_buffer(&mut self) -> Result<bool> {
        let next = self.tail.next_slot();
        loop {
            // Only a slot that was known to exist before the read began can be reported as missing.
            let must_exist = next <= self.known_slot;
            let slots = next..next.saturating_add(self.read_ahead);
            let reads = join_all(slots.clone().map(|slot| self.group.read_slot(slot))).await;
            self.read_ahead = 1;
            for (slot, read) in slots.clone().zip(reads) {
                match read {
                    Ok(Some(envelope)) => {
                        self.known_slot = self.known_slot.max(slot);
                        if slot - next == self.buffered.len() as u64 {
                            self.buffered.push_back(envelope);
                        }
                    }
                    Err(error) if slot == next => return Err(error),
                    Ok(None) | Err(_) => {}
                }
            }
            self.group.record_answer();
            if self.buffered.len() as u64 == slots.end - next {
                self.read_ahead = MAX_READ_AHEAD.min(2 * (slots.end - next)).max(1);
            }
            if !self.buffered.is_empty() {
                return Ok(true);
            }
            if must_exist {
                return Err(ReplicationError::corrupt(&slot_name(next))("missing"));
            }
            if self.group.now() >= self.next_trim_check {
                self.known_slot = self.known_slot.max(self.read_written_slot().await?);
                self.next_trim_check = self.group.now() + TRIM_CHECK_INTERVAL;
            }
            if next > self.known_slot {
                return Ok(false);
            }
        }
    }

    /// Returns a written slot that is above every trimmed one. With etcd this does not depend on the bucket.
    async fn read_written_slot(&self) -> Result<u64> {
        let group = &self.group;
        match timeout(group.environment(), group.settings().read_timeout, group.inner.slots.last_slot()).await? {
            Some(slot) => Ok(slot),
            None => Ok(group.checkpoint().await?.map_or(0, |floor| floor.position().slot)),
        }
    }

    /// Verifies the next slot and advances past it. Returns the record that it completes, if any.
    async fn accept(&mut self, envelope: &[u8]) -> Result<Option<Record>> {
        let slot = self.tail.next_slot();
        let name = slot_name(slot);
        let corrupt = ReplicationError::corrupt(&name);
        let header = Header::parse(envelope, self.group.id()).map_err(corrupt)?;
        let is_transactions = header.kind == EnvelopeKind::Transactions;
        let key = if is_transactions { Some(self.group.key(header.key_id).await?) } else { None };
        let part = header.open(key.as_deref().unwrap_or(&CHECKSUM_KEY), envelope).map_err(corrupt)?;
        if header.slot != slot {
            return Err(corrupt("written for another slot"));
        }
        if header.previous_digest != self.tail.position.digest {
            return Err(ReplicationError::Diverged { slot: slot - 1 });
        }
        let is_claim = header.kind == EnvelopeKind::Claim;
        let is_marker = header.kind == EnvelopeKind::Checkpoint;
        if header.epoch != if is_claim { slot } else { self.tail.epoch }
            || header.key_id != self.tail.key_id.saturating_add(is_marker.into())
            || (!is_transactions && (header.has_more || header.is_compressed))
            || (!is_transactions && !is_claim && self.unfinished.is_some())
        {
            return Err(corrupt("out of sequence"));
        }
        if is_marker {
            // Cache the key now, so that a log in etcd stays usable during an outage of the bucket.
            self.group.key(header.key_id).await?;
        }

        self.offer = None;
        // A claim discards the unfinished record of the previous leader.
        let earlier = self.unfinished.as_deref().filter(|_| is_transactions);
        if header.has_more {
            self.unfinished.get_or_insert_default().extend_from_slice(&part);
            self.tail = header.tail(envelope);
            return Ok(None);
        }
        let payload = match earlier {
            Some(earlier) => [earlier, &part].concat(),
            None => part,
        };
        let payload = decompress(payload, header.is_compressed).map_err(corrupt)?;
        let content = RecordContent::decode(header.kind, payload).map_err(corrupt)?;
        self.unfinished = None;
        self.tail = header.tail(envelope);
        self.position = self.tail.position;
        self.is_released = self.is_release_to_self(&content);
        match &content {
            RecordContent::Transactions(_) | RecordContent::Gap => self.last_change = self.position,
            RecordContent::Claim(node) => self.leader = Some(node.clone()),
            RecordContent::Offer(fitness) => self.offer = Some(*fitness),
            _ => {}
        }
        Ok(Some(Record { position: self.position, epoch: header.epoch, time_ms: header.time_ms, content }))
    }

    fn is_release_to_self(&self, content: &RecordContent) -> bool {
        let is_self = |successor: &String| {
            self.node.id.strip_prefix(successor).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        matches!(content, RecordContent::Release { successor } if successor.as_ref().is_none_or(is_self))
    }
}

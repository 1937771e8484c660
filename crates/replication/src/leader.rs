//! The leader: the only writer of the log, until another node's claim takes its next slot.

use std::time::Duration;

use crate::checkpoint::CheckpointTicket;
use crate::envelope::{CHECKSUM_KEY, EnvelopeKind, Header, LogTail, SealingKey, compress};
use crate::error::{ReplicationError, Result};
use crate::fitness::Fitness;
use crate::group::{Group, timeout};
use crate::record::{LogPosition, encode_list};

/// The right to append to the log, won by [`Follower::claim`](crate::Follower::claim).
///
/// An append retries until the store decides it, so it does not return while the log is unreachable. After
/// [`ReplicationError::Fenced`], or after an unfinished append was dropped, all further appends fail.
#[derive(Debug)]
pub struct Leader {
    group: Group,
    tail: LogTail,
    /// Position of the last record that changed the journal, or a later one.
    last_change: LogPosition,
    /// Time of the last append, or of the last heartbeat that wrote nothing.
    last_contact_at: Duration,
    /// The offer that no heartbeat has withdrawn.
    offer: Option<Offer>,
    is_fenced: bool,
}

#[derive(Debug, Clone, Copy)]
struct Offer {
    fitness: Fitness,
    slot: u64,
    written_at: Duration,
}

impl Leader {
    pub(crate) fn new(group: Group, tail: LogTail, last_change: LogPosition) -> Self {
        Self { last_contact_at: group.now(), offer: None, group, tail, last_change, is_fenced: false }
    }

    /// Position of the last slot written.
    #[must_use]
    pub fn position(&self) -> LogPosition {
        self.tail.position
    }

    /// Slot of this leader's claim. A later leader has a higher epoch.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.tail.epoch
    }

    /// Appends transaction bodies of any size as one atomic record. Commit them locally only after this returns.
    ///
    /// # Errors
    /// [`ReplicationError::Fenced`], in which case the record may or may not be in the log.
    pub async fn append(&mut self, bodies: &[impl AsRef<[u8]> + Sync]) -> Result<LogPosition> {
        let mut attempts = 1_u32;
        let key = loop {
            match self.group.key_or_create(self.tail.key_id).await {
                Ok(key) => break key,
                Err(error) if attempts.is_power_of_two() => {
                    tracing::warn!(attempts, %error, "cannot get the key of the replication log; retrying");
                }
                Err(_) => {}
            }
            attempts = attempts.saturating_add(1);
            self.group.pause().await;
        };
        let (payload, is_compressed) = compress(encode_list(bodies));
        let mut rest = &payload[..];
        loop {
            let part;
            (part, rest) = rest.split_at(rest.len().min(self.group.settings().max_slot_bytes.max(1)));
            let header = self.group.header_after(&self.tail, EnvelopeKind::Transactions);
            let position =
                self.write(Header { has_more: !rest.is_empty(), is_compressed, ..header }, &key, part).await?;
            if rest.is_empty() {
                self.last_change = position;
                return Ok(position);
            }
        }
    }

    /// Checks that no other node had claimed the log when this was called, so that an answer from the local journal to
    /// an earlier request is not stale. The check only reads, and may run concurrently with later appends. It retries
    /// until the store answers.
    ///
    /// # Errors
    /// [`ReplicationError::Fenced`].
    pub fn barrier(&self) -> impl Future<Output = Result<()>> + Send + use<> {
        let group = self.group.clone();
        let tail = self.tail;
        let is_fenced = self.is_fenced;
        async move {
            if is_fenced || !group.is_unclaimed(&tail).await {
                return Err(ReplicationError::Fenced { epoch: tail.epoch, slot: tail.next_slot() });
            }
            Ok(())
        }
    }

    /// Tells the followers that this leader is alive and has `fitness`.
    ///
    /// A leader that is not healthy offers the log, and keeps it until another node claims it. A broken one then falls
    /// silent, and only checks whether it still leads.
    ///
    /// # Errors
    /// [`ReplicationError::Fenced`].
    pub async fn heartbeat(&mut self, fitness: Fitness) -> Result<()> {
        if fitness == Fitness::Healthy {
            self.write_control(EnvelopeKind::Heartbeat, &[]).await?;
            self.offer = None;
        } else if fitness == Fitness::Broken && self.has_fallen_silent() {
            self.barrier().await?;
            self.last_contact_at = self.group.now();
        } else {
            let slot = self.write_control(EnvelopeKind::Offer, &[fitness as u8]).await?.slot;
            self.offer = Some(Offer { fitness, slot, written_at: self.last_contact_at });
        }
        Ok(())
    }

    /// Time until the caller must call [`Self::heartbeat`] with `fitness`.
    #[must_use]
    pub fn heartbeat_due_in(&self, fitness: Fitness) -> Duration {
        let settings = self.group.settings();
        let interval = settings.heartbeat_interval;
        let due_at = match self.offer {
            None if fitness == Fitness::Healthy => self.last_contact_at + interval,
            Some(_) if fitness == Fitness::Broken && self.has_fallen_silent() => self.last_contact_at + interval,
            // A follower needs several requests to accept an offer, and the next one takes the slot that it claims.
            Some(offer) if offer.fitness == fitness => {
                offer.written_at + (settings.claim_after / 2).clamp(interval, 2 * interval)
            }
            _ => Duration::ZERO,
        };
        due_at.saturating_sub(self.group.now())
    }

    /// Whether the last slot is the offer of a broken leader.
    fn has_fallen_silent(&self) -> bool {
        self.offer.is_some_and(|offer| offer.fitness == Fitness::Broken && offer.slot == self.tail.position.slot)
    }

    /// Records that the journal has changes that the log lacks. Follow it with a checkpoint.
    ///
    /// # Errors
    /// [`ReplicationError::Fenced`].
    pub async fn append_gap(&mut self) -> Result<LogPosition> {
        self.last_change = self.write_control(EnvelopeKind::Gap, &[]).await?;
        Ok(self.last_change)
    }

    /// Id of the key that the next checkpoint starts, for [`Group::prepare_checkpoint`].
    #[must_use]
    pub fn next_key_id(&self) -> u64 {
        self.tail.key_id.saturating_add(1)
    }

    /// Starts a new key and appends a checkpoint marker. The file uploaded with the ticket must hold the effects of
    /// exactly the transactions before the marker.
    ///
    /// # Errors
    /// [`ReplicationError::Fenced`]; or a failure to store the key, after which the leader remains usable.
    pub async fn begin_checkpoint(&mut self) -> Result<CheckpointTicket> {
        let key_id = self.next_key_id();
        // Appends wait meanwhile, unless the checkpoint was prepared.
        timeout(self.group.environment(), self.group.settings().append_timeout, self.group.key_or_create(key_id))
            .await?;
        let header = Header { key_id, ..self.group.header_after(&self.tail, EnvelopeKind::Checkpoint) };
        self.write(header, &CHECKSUM_KEY, &[]).await?;
        Ok(CheckpointTicket { tail: self.tail, last_change: self.last_change, time_ms: header.time_ms })
    }

    /// Stored size of the slots after the last committed checkpoint.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        self.tail
            .log_bytes
            .saturating_sub(self.group.with_known_floor(|floor| floor.ticket.tail.log_bytes).unwrap_or(0))
    }

    /// Whether the log since the last committed checkpoint is old or large enough for another.
    #[must_use]
    pub fn is_checkpoint_due(&self) -> bool {
        let floor = self.group.with_known_floor(|floor| (floor.ticket.time_ms, floor.size_bytes()));
        let (time_ms, size_bytes) = floor.unwrap_or((self.group.inner.created_ms, 0));
        let age = Duration::from_millis(self.group.environment().unix_ms().abs_diff(time_ms));
        let settings = self.group.settings();
        age >= settings.checkpoint_interval || self.log_bytes() > settings.checkpoint_min_bytes.max(size_bytes)
    }

    /// Steps down. The node whose id is `successor` or begins with `successor/` may then claim without waiting. Without a
    /// successor, any node may.
    ///
    /// # Errors
    /// [`ReplicationError::Fenced`].
    pub async fn release(mut self, successor: Option<String>) -> Result<()> {
        self.write_control(EnvelopeKind::Release, &encode_list(successor.as_slice())).await.map(drop)
    }

    async fn write_control(&mut self, kind: EnvelopeKind, payload: &[u8]) -> Result<LogPosition> {
        self.write(self.group.header_after(&self.tail, kind), &CHECKSUM_KEY, payload).await
    }

    async fn write(&mut self, header: Header, key: &SealingKey, payload: &[u8]) -> Result<LogPosition> {
        let fenced = ReplicationError::Fenced { epoch: self.tail.epoch, slot: header.slot };
        // The flag stays set if this future is dropped. The slot may then be written and trimmed without the leader
        // knowing, and a bucket would accept different bytes for it.
        if std::mem::replace(&mut self.is_fenced, true) {
            return Err(fenced);
        }
        self.tail = self.group.write_slot(header, key, payload).await.ok_or(fenced)?;
        self.is_fenced = false;
        self.last_contact_at = self.group.now();
        Ok(self.tail.position)
    }
}

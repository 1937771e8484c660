//! Checkpoints, the floor and trimming.
//!
//! A checkpoint passes through three types: [`CheckpointTicket`], [`UploadedCheckpoint`] and [`Checkpoint`]. Only the
//! last, which the object `floor` has named, allows trimming.

use std::sync::PoisonError;

use bytes::{BufMut as _, Bytes};
use streamcast_store::PutOutcome;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::envelope::{CHECKSUM_KEY, Defect, EnvelopeKind, FieldReader, Header, LogTail, compress, decompress, sha256};
use crate::environment::random_bytes;
use crate::error::{ReplicationError, Result};
use crate::group::Group;
use crate::record::LogPosition;
use crate::store::{delete_numbered, numbered_name};

const FLOOR: &str = "floor";
const DIRECTORY: &str = "checkpoints";
/// Bytes of the file per object. This bounds memory, and the time for which compression occupies the thread.
const PART_BYTES: u64 = 4 << 20;

/// Maximum number of slots that one request of a trim deletes. etcd decides no append while it deletes a range.
const TRIM_STEP_SLOTS: u64 = 2048;

/// A checkpoint whose marker is in the log, from [`Leader::begin_checkpoint`](crate::Leader::begin_checkpoint).
#[derive(Debug, Clone, Copy)]
pub struct CheckpointTicket {
    pub(crate) tail: LogTail,
    /// A position from which no record up to the marker changes the journal.
    pub(crate) last_change: LogPosition,
    pub(crate) time_ms: u64,
}

/// A checkpoint whose file is in the bucket, but which no node uses yet.
#[derive(Debug, Clone)]
pub struct UploadedCheckpoint {
    ticket: CheckpointTicket,
    file: CheckpointFile,
}

/// A committed checkpoint. It is or was the floor: the slot below which the log may be trimmed.
#[derive(Debug, Clone)]
pub struct Checkpoint {
    pub(crate) ticket: CheckpointTicket,
    file: CheckpointFile,
    /// Slots of all claims up to the marker, in ascending order.
    claims: Vec<u64>,
}

#[derive(Debug, Clone, Copy)]
struct CheckpointFile {
    /// Random, so that the parts of repeated uploads do not mix.
    upload_id: u64,
    size_bytes: u64,
    /// Digest of the last part. Parts are chained like slots, starting from the marker.
    digest: [u8; 32],
}

impl CheckpointTicket {
    /// Position of the checkpoint's marker.
    #[must_use]
    pub fn position(&self) -> LogPosition {
        self.tail.position
    }

    /// Id of the key that the checkpoint after this one starts.
    #[must_use]
    pub fn next_key_id(&self) -> u64 {
        self.tail.key_id.saturating_add(1)
    }

    fn part_name(&self, upload_id: u64, index: u64) -> String {
        format!("{}-{upload_id:016x}-{index}", numbered_name(DIRECTORY, self.position().slot))
    }

    /// Returns a header that holds the state of the log at the marker.
    fn header(&self, group: &Group, kind: EnvelopeKind) -> Header {
        Header { slot: self.position().slot, time_ms: self.time_ms, ..group.header_after(&self.tail, kind) }
    }
}

impl Checkpoint {
    /// Position of the checkpoint's marker, from which to [follow](Group::follow) after loading the file.
    #[must_use]
    pub fn position(&self) -> LogPosition {
        self.ticket.position()
    }

    /// Uncompressed size of the file.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.file.size_bytes
    }

    fn encode(&self, group: &Group) -> Bytes {
        let mut payload = Vec::new();
        payload.put_u64_le(self.ticket.last_change.slot);
        payload.put_slice(&self.ticket.last_change.digest);
        payload.put_u64_le(self.file.upload_id);
        payload.put_u64_le(self.file.size_bytes);
        payload.put_slice(&self.file.digest);
        self.claims.iter().for_each(|claim| payload.put_u64_le(*claim));
        self.ticket.header(group, EnvelopeKind::Floor).seal(&CHECKSUM_KEY, &payload)
    }

    fn decode(group: &Group, envelope: &[u8]) -> Result<Self, Defect> {
        let header = Header::parse(envelope, group.id())?;
        if header.kind != EnvelopeKind::Floor {
            return Err("not a floor");
        }
        let payload = header.open(&CHECKSUM_KEY, envelope)?;
        let mut fields = FieldReader(&payload);
        let position = LogPosition { slot: header.slot, digest: header.previous_digest };
        let ticket = CheckpointTicket {
            tail: LogTail { position, epoch: header.epoch, key_id: header.key_id, log_bytes: header.log_bytes },
            last_change: LogPosition { slot: fields.u64()?, digest: fields.array()? },
            time_ms: header.time_ms,
        };
        let file = CheckpointFile { upload_id: fields.u64()?, size_bytes: fields.u64()?, digest: fields.array()? };
        let mut claims = Vec::new();
        while !fields.is_empty() {
            claims.push(fields.u64()?);
        }
        Ok(Self { ticket, file, claims })
    }
}

impl Group {
    /// Reads the current checkpoint; `None` if none was committed yet.
    ///
    /// # Errors
    /// If the request fails or the floor is corrupt.
    pub async fn checkpoint(&self) -> Result<Option<Checkpoint>> {
        Ok(self.read_floor().await?.map(|(checkpoint, _)| checkpoint))
    }

    /// Reads the floor and its key, so that this node can append without the bucket if it becomes the leader.
    ///
    /// # Errors
    /// If a request fails, or the floor or its key is corrupt or was just replaced.
    pub async fn prefetch_floor(&self) -> Result<()> {
        let Some(floor) = self.checkpoint().await? else { return Ok(()) };
        self.key(floor.ticket.tail.key_id).await.map(drop)
    }

    /// Stores the key that the next checkpoint starts, so that
    /// [`Leader::begin_checkpoint`](crate::Leader::begin_checkpoint) does not hold up appends for a request to the bucket.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn prepare_checkpoint(&self, next_key_id: u64) -> Result<()> {
        self.key_or_create(next_key_id).await.map(drop)
    }

    /// Checks that this node could store a checkpoint, by writing a small object next to the checkpoints.
    ///
    /// # Errors
    /// If the request fails.
    pub async fn probe_checkpoints(&self) -> Result<()> {
        self.put_object(&format!("{DIRECTORY}/probe"), None, Bytes::from_static(b"probe")).await.map(drop)
    }

    /// Compresses, seals and uploads the file of a checkpoint. After a failure it can be called again.
    ///
    /// # Errors
    /// If `file` cannot be read or a request fails. [`ReplicationError::Outrun`] if a later checkpoint has replaced
    /// this one's key.
    pub async fn upload_checkpoint(
        &self,
        ticket: &CheckpointTicket,
        mut file: impl AsyncRead + Unpin,
    ) -> Result<UploadedCheckpoint> {
        let key = self.unless_outrun(ticket, self.key(ticket.tail.key_id).await).await?;
        let upload_id = u64::from_le_bytes(random_bytes(self.environment()));
        let mut uploaded = CheckpointFile { upload_id, size_bytes: 0, digest: ticket.position().digest };
        for index in 0.. {
            let mut part = Vec::new();
            (&mut file).take(PART_BYTES).read_to_end(&mut part).await.map_err(ReplicationError::CheckpointIo)?;
            uploaded.size_bytes += part.len() as u64;
            let has_more = part.len() as u64 == PART_BYTES;
            let (part, is_compressed) = compress(part);
            let header = ticket.header(self, EnvelopeKind::CheckpointPart);
            let header = Header { has_more, is_compressed, previous_digest: uploaded.digest, ..header };
            let (name, envelope) = (ticket.part_name(upload_id, index), header.seal(&key, &part));
            uploaded.digest = sha256(&envelope);
            if self.put_object(&name, None, envelope).await? == PutOutcome::Conflict {
                return Err(ReplicationError::corrupt(&name)("differs from what was uploaded"));
            }
            if !has_more {
                break;
            }
        }
        Ok(UploadedCheckpoint { ticket: *ticket, file: uploaded })
    }

    /// Moves the floor forward to an uploaded checkpoint, and returns the current one, which may be a later one. Call
    /// it only when all that the file omits, such as rows, is stored outside the log. Idempotent.
    ///
    /// # Errors
    /// If a request fails, or the floor or a claim is corrupt.
    pub async fn commit_checkpoint(&self, uploaded: &UploadedCheckpoint) -> Result<Checkpoint> {
        let UploadedCheckpoint { ticket, file } = *uploaded;
        loop {
            let (mut claims, expected) = match self.read_floor().await? {
                Some((floor, _)) if floor.position().slot >= ticket.position().slot => return Ok(floor),
                Some((floor, envelope)) => (floor.claims, Some(envelope)),
                None => (Vec::new(), None),
            };
            match self.claims_after(claims.last().copied().unwrap_or(0), ticket.tail.epoch).await {
                Ok(later) => claims.extend(later),
                // etcd drops old claims once the floor has passed them.
                Err(error) if error.is_inconsistency() && self.get_object(FLOOR).await? != expected => continue,
                Err(error) => return Err(error),
            }
            let checkpoint = Checkpoint { ticket, file, claims };
            if self.put_object(FLOOR, expected, checkpoint.encode(self)).await? == PutOutcome::Written {
                self.remember_floor(&checkpoint);
                return Ok(checkpoint);
            }
        }
    }

    /// Downloads and verifies the file of a checkpoint, and flushes `file`. After an error, discard what was written.
    ///
    /// # Errors
    /// [`ReplicationError::Outrun`] if a later checkpoint has replaced this one. Also if it is corrupt, a request fails
    /// or `file` cannot be written.
    pub async fn download_checkpoint(&self, checkpoint: &Checkpoint, mut file: impl AsyncWrite + Unpin) -> Result<()> {
        let ticket = &checkpoint.ticket;
        let download = async {
            let key = self.key(ticket.tail.key_id).await?;
            let mut digest = ticket.position().digest;
            for index in 0.. {
                let name = ticket.part_name(checkpoint.file.upload_id, index);
                let corrupt = ReplicationError::corrupt(&name);
                let envelope = self.get_object(&name).await?.ok_or_else(|| corrupt("missing"))?;
                let header = Header::parse(&envelope, self.id()).map_err(corrupt)?;
                let part = header.open(&key, &envelope).map_err(corrupt)?;
                let previous_digest = std::mem::replace(&mut digest, sha256(&envelope));
                if header.previous_digest != previous_digest || header.has_more == (digest == checkpoint.file.digest) {
                    return Err(corrupt("out of sequence"));
                }
                let part = decompress(part, header.is_compressed).map_err(corrupt)?;
                file.write_all(&part).await.map_err(ReplicationError::CheckpointIo)?;
                if !header.has_more {
                    break;
                }
            }
            file.flush().await.map_err(ReplicationError::CheckpointIo)
        };
        self.unless_outrun(ticket, download.await).await
    }

    /// Deletes the slots, keys and checkpoints that precede `checkpoint`. Afterwards no transaction before its marker
    /// can be decrypted. The marker and the claims stay; they hold no user data. Idempotent.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn trim(&self, checkpoint: &Checkpoint) -> Result<()> {
        self.trim_slots(checkpoint).await?;
        self.trim_objects(checkpoint).await
    }

    /// The first part of [`Self::trim`]: deletes the slots, in steps between which appends go on.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn trim_slots(&self, checkpoint: &Checkpoint) -> Result<()> {
        let floor = checkpoint.position().slot;
        let slots = &self.inner.slots;
        // A bucket deletes each slot on its own anyway, and every step would list them all.
        let mut below = if slots.forgets_trimmed_slots() { floor } else { self.first_trim_step(checkpoint).await? };
        while below < floor {
            let claims = checkpoint.claims.partition_point(|claim| *claim <= below);
            slots.trim(below, &checkpoint.claims[..claims]).await?;
            self.pause().await;
            below += TRIM_STEP_SLOTS;
        }
        slots.trim(floor, &checkpoint.claims).await
    }

    /// The second part of [`Self::trim`]: deletes the earlier checkpoints and keys.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn trim_objects(&self, checkpoint: &Checkpoint) -> Result<()> {
        let floor = checkpoint.position().slot;
        delete_numbered(&*self.inner.objects, DIRECTORY, |slot| slot < floor).await?;
        self.delete_keys_below(checkpoint.ticket.tail.key_id).await
    }

    /// Finds a slot below which at most one step of slots is left. It takes a search, because the last trim may have
    /// been another leader's, or incomplete.
    async fn first_trim_step(&self, checkpoint: &Checkpoint) -> Result<u64> {
        let mut trimmed = 0;
        let mut stored = checkpoint.position().slot;
        while stored - trimmed > TRIM_STEP_SLOTS {
            let middle = trimmed.midpoint(stored);
            match self.read_slot(middle).await? {
                Some(_) => stored = middle,
                None => trimmed = middle,
            }
        }
        Ok(stored)
    }

    /// Fails with [`ReplicationError::Outrun`] if the floor is now above `slot`.
    pub(crate) async fn check_not_outrun(&self, slot: u64) -> Result<()> {
        match self.checkpoint().await?.map(|floor| floor.position().slot) {
            Some(floor) if slot < floor => Err(ReplicationError::Outrun { slot, floor }),
            _ => Ok(()),
        }
    }

    pub(crate) fn with_known_floor<T>(&self, read: impl FnOnce(&Checkpoint) -> T) -> Option<T> {
        self.inner.known_floor.lock().unwrap_or_else(PoisonError::into_inner).as_ref().map(read)
    }

    /// Reports an inconsistency as [`ReplicationError::Outrun`] if the ticket's objects may have been trimmed.
    async fn unless_outrun<T>(&self, ticket: &CheckpointTicket, outcome: Result<T>) -> Result<T> {
        if outcome.as_ref().is_err_and(ReplicationError::is_inconsistency) {
            self.check_not_outrun(ticket.position().slot).await?;
        }
        outcome
    }

    /// Returns the slots of the claims after `known` and up to `epoch`, in ascending order.
    async fn claims_after(&self, known: u64, mut epoch: u64) -> Result<Vec<u64>> {
        let mut claims = Vec::new();
        while epoch > known {
            claims.push(epoch);
            epoch = self.read_claim(epoch).await?.previous_epoch;
        }
        claims.reverse();
        Ok(claims)
    }

    async fn read_floor(&self) -> Result<Option<(Checkpoint, Bytes)>> {
        let Some(envelope) = self.get_object(FLOOR).await? else { return Ok(None) };
        let checkpoint = Checkpoint::decode(self, &envelope).map_err(ReplicationError::corrupt(FLOOR))?;
        self.remember_floor(&checkpoint);
        Ok(Some((checkpoint, envelope)))
    }

    fn remember_floor(&self, checkpoint: &Checkpoint) {
        let mut known = self.inner.known_floor.lock().unwrap_or_else(PoisonError::into_inner);
        if known.as_ref().is_none_or(|known| known.position().slot < checkpoint.position().slot) {
            *known = Some(checkpoint.clone());
        }
    }
}

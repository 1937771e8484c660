//! A group's identity, and the requests that its leader and followers share.

use std::collections::BTreeMap;
use std::fmt;
use std::pin::pin;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{Either, Fuse, select};
use serde::Deserialize;
use streamcast_store::{ObjectStoreClient, PutOutcome};
use uuid::Uuid;

use crate::checkpoint::Checkpoint;
use crate::envelope::{CHECKSUM_KEY, EnvelopeKind, FieldReader, Header, LogTail, SealingKey};
use crate::environment::{Environment, SystemEnvironment, random_bytes};
use crate::error::{ReplicationError, Result};
use crate::key_wrapping::WrappingKey;
use crate::race_check::race_quickly;
use crate::record::ClaimPayload;
use crate::settings::{LogBackend, LogSettings};
use crate::store::{
    BucketSlotStore, EtcdCluster, EtcdSlotStore, ObjectStore, PrefixedObjectStore, SlotStore, slot_name,
};

const DESCRIPTOR: &str = "group";
/// Timeout of reading or writing one object other than a slot.
pub(crate) const OBJECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of an append grows by up to this factor, so that a slow store still makes progress.
const MAX_TIMEOUT_FACTOR: u32 = 4;

/// A handle to a replication group: its log, keys and checkpoints. Clones share connections and caches.
#[derive(Clone)]
pub struct Group {
    pub(crate) inner: Arc<GroupInner>,
}

pub(crate) struct GroupInner {
    id: Uuid,
    pub(crate) created_ms: u64,
    settings: LogSettings,
    environment: Arc<dyn Environment>,
    pub(crate) objects: Arc<dyn ObjectStore>,
    pub(crate) slots: Arc<dyn SlotStore>,
    /// The store behind `slots`, if the log is in etcd.
    pub(crate) etcd: OnceLock<EtcdSlotStore>,
    pub(crate) keys: Mutex<BTreeMap<u64, Arc<SealingKey>>>,
    /// Encrypts the keys in the bucket, if the group has such a key.
    pub(crate) wrapping_key: OnceLock<WrappingKey>,
    /// The latest checkpoint that this process has read or committed.
    pub(crate) known_floor: Mutex<Option<Checkpoint>>,
    /// Monotonic time of the log's last answer.
    last_answer_us: AtomicU64,
}

/// The immutable object `group`.
#[derive(Deserialize)]
struct GroupDescriptor {
    version: u32,
    id: String,
    backend: String,
    created_ms: u64,
}

impl fmt::Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Group").field("id", &self.inner.id).finish_non_exhaustive()
    }
}

impl Group {
    /// Opens the group at `url` (`s3://bucket/prefix`).
    ///
    /// `expected` is the group that the caller's journal belongs to. Without one, a missing group is created, after a
    /// round of [`check_conditional_writes`](crate::check_conditional_writes).
    ///
    /// # Errors
    /// If the group is not the expected one or has another backend, the store is unsafe, or a request fails.
    pub async fn open(
        client: ObjectStoreClient,
        url: &str,
        backend: &LogBackend,
        settings: LogSettings,
        expected: Option<Uuid>,
    ) -> Result<Self> {
        let objects: Arc<dyn ObjectStore> = Arc::new(PrefixedObjectStore::new(client, url));
        let environment = Arc::new(SystemEnvironment::new());
        match backend {
            LogBackend::Bucket => {
                let slots = BucketSlotStore::new(Arc::clone(&objects));
                Self::open_with(objects, "bucket", |_| Ok(slots), environment, settings, expected).await
            }
            LogBackend::Etcd(access) => {
                let cluster = Arc::new(EtcdCluster::new(access)?);
                let slots = |id| Ok(EtcdSlotStore::new(Arc::clone(&cluster), id));
                let group = Self::open_with(objects, "etcd", slots, environment, settings, expected).await?;
                group.bind_to_etcd(group.inner.etcd.get_or_init(|| EtcdSlotStore::new(cluster, group.id()))).await?;
                Ok(group)
            }
        }
    }

    /// Like [`Self::open`], on the given stores and environment. `slots` receives the group's id, and `backend` names
    /// the kind of store that it returns.
    ///
    /// # Errors
    /// As for [`Self::open`].
    pub async fn open_with<S: SlotStore + 'static>(
        objects: Arc<dyn ObjectStore>,
        backend: &str,
        slots: impl FnOnce(Uuid) -> Result<S>,
        environment: Arc<dyn Environment>,
        settings: LogSettings,
        expected: Option<Uuid>,
    ) -> Result<Self> {
        let stored = loop {
            if let Some(stored) = timeout(&*environment, OBJECT_TIMEOUT, objects.get(DESCRIPTOR)).await? {
                break stored;
            }
            if let Some(expected) = expected {
                return Err(ReplicationError::GroupMismatch { expected, found: None });
            }
            race_quickly(&*objects, &*environment).await?;
            let id = uuid::Builder::from_random_bytes(random_bytes(&*environment)).into_uuid().to_string();
            let created_ms = environment.unix_ms();
            let text = serde_json::json!({"version": 1, "id": id, "backend": backend, "created_ms": created_ms});
            let bytes = Bytes::from(text.to_string());
            let put = objects.put_if(DESCRIPTOR, None, bytes.clone());
            if timeout(&*environment, OBJECT_TIMEOUT, put).await? == PutOutcome::Written {
                break bytes;
            }
        };
        let corrupt = ReplicationError::corrupt(DESCRIPTOR);
        let descriptor: GroupDescriptor =
            streamcast_proto::json::deserialize(&stored[..]).map_err(|_| corrupt("invalid JSON"))?;
        if descriptor.version != 1 {
            return Err(corrupt("unknown format version"));
        }
        let id = descriptor.id.parse().map_err(|_| corrupt("invalid id"))?;
        if let Some(expected) = expected.filter(|expected| *expected != id) {
            return Err(ReplicationError::GroupMismatch { expected, found: Some(id) });
        }
        if descriptor.backend != backend {
            let reason = format!("the group was created with {}, not {backend}", descriptor.backend);
            return Err(ReplicationError::InvalidBackend { reason });
        }
        let inner = GroupInner {
            id,
            created_ms: descriptor.created_ms,
            settings,
            objects,
            slots: Arc::new(slots(id)?),
            etcd: OnceLock::new(),
            keys: Mutex::default(),
            wrapping_key: OnceLock::new(),
            known_floor: Mutex::default(),
            last_answer_us: AtomicU64::new(environment.now().as_micros() as u64),
            environment,
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// The group's id. Store it with the journal, and pass it to [`Self::open`].
    #[must_use]
    pub fn id(&self) -> Uuid {
        self.inner.id
    }

    /// The settings with which the group was opened.
    #[must_use]
    pub fn settings(&self) -> &LogSettings {
        &self.inner.settings
    }

    /// Time since the log last answered a read or decided an append.
    #[must_use]
    pub fn since_last_answer(&self) -> Duration {
        self.now().saturating_sub(Duration::from_micros(self.inner.last_answer_us.load(Relaxed)))
    }

    pub(crate) fn record_answer(&self) {
        self.inner.last_answer_us.fetch_max(self.now().as_micros() as u64, Relaxed);
    }

    pub(crate) fn environment(&self) -> &dyn Environment {
        &*self.inner.environment
    }

    pub(crate) fn now(&self) -> Duration {
        self.inner.environment.now()
    }

    pub(crate) async fn pause(&self) {
        self.inner.environment.sleep(self.settings().poll_interval).await;
    }

    pub(crate) async fn get_object(&self, name: &str) -> Result<Option<Bytes>> {
        timeout(self.environment(), OBJECT_TIMEOUT, self.inner.objects.get(name)).await
    }

    pub(crate) async fn put_object(&self, name: &str, expected: Option<Bytes>, bytes: Bytes) -> Result<PutOutcome> {
        timeout(self.environment(), OBJECT_TIMEOUT, self.inner.objects.put_if(name, expected, bytes)).await
    }

    pub(crate) async fn read_slot(&self, slot: u64) -> Result<Option<Bytes>> {
        timeout(self.environment(), self.settings().read_timeout, self.inner.slots.read(slot)).await
    }

    /// Reads the claim that began `epoch`.
    pub(crate) async fn read_claim(&self, epoch: u64) -> Result<ClaimPayload> {
        parse_claim(self.read_slot(epoch).await?, self.id(), epoch)
    }

    /// Returns a header with a new nonce for the slot after `tail`.
    pub(crate) fn header_after(&self, tail: &LogTail, kind: EnvelopeKind) -> Header {
        Header {
            kind,
            has_more: false,
            is_compressed: false,
            group: self.id(),
            slot: tail.next_slot(),
            epoch: tail.epoch,
            previous_digest: tail.position.digest,
            key_id: tail.key_id,
            log_bytes: tail.log_bytes,
            time_ms: self.environment().unix_ms(),
            nonce: random_bytes(self.environment()),
        }
    }

    /// Whether no claim follows `tail`, after which its leader has begun no append before this call. Retries until the
    /// store answers.
    pub(crate) async fn is_unclaimed(&self, tail: &LogTail) -> bool {
        let slots = &self.inner.slots;
        let check = || async {
            if slots.last_slot().await? == Some(tail.position.slot) {
                return Ok(true);
            }
            Ok::<_, ReplicationError>(match slots.read(tail.next_slot()).await? {
                Some(envelope) => Header::parse(&envelope, self.id()).is_ok_and(|header| header.epoch == tail.epoch),
                // A store that forgets trimmed slots keeps all claims.
                None => slots.forgets_trimmed_slots(),
            })
        };
        let mut attempts = 1_u32;
        loop {
            let limit = self.settings().append_timeout * attempts.min(MAX_TIMEOUT_FACTOR);
            match timeout(self.environment(), limit, check()).await {
                Ok(is_unclaimed) => {
                    self.record_answer();
                    return is_unclaimed;
                }
                Err(error) if attempts.is_power_of_two() => {
                    tracing::warn!(attempts, %error, "cannot read the replication log; retrying");
                }
                Err(_) => {}
            }
            attempts = attempts.saturating_add(1);
            self.pause().await;
        }
    }

    /// Seals and writes one slot, resending the same bytes until the store decides. `None` means that it is taken.
    pub(crate) async fn write_slot(&self, header: Header, key: &SealingKey, payload: &[u8]) -> Option<LogTail> {
        let (slot, envelope) = (header.slot, header.seal(key, payload));
        // Allow for a link of 4 MB/s.
        let limit = self.settings().append_timeout + Duration::from_micros(envelope.len() as u64 / 4);
        let (slots, mut attempts) = (&self.inner.slots, 1_u32);
        let is_written = loop {
            let limit = limit * attempts.min(MAX_TIMEOUT_FACTOR);
            let mut append = Box::pin(slots.append(slot, envelope.clone()).fuse());
            let error = match timeout(self.environment(), limit, &mut append).await {
                Ok(outcome) => break outcome == PutOutcome::Written,
                Err(error) => error,
            };
            // Cancelling a request leaves a frozen replica. A store without replicas may just be slow, and still answer.
            if slots.replica_count() > 1 {
                append.set(Fuse::terminated());
            }
            if attempts.is_power_of_two() {
                tracing::warn!(slot, attempts, %error, "cannot append to the replication log; retrying");
            }
            // Some stores take many seconds to reject the loser of a race, but show the winner at once.
            let read = pin!(timeout(self.environment(), limit, slots.read(slot)));
            let stored = match select(append, read).await {
                Either::Left((Ok(outcome), _)) => break outcome == PutOutcome::Written,
                Either::Left((Err(_), read)) => read.await,
                Either::Right((stored, _)) => stored,
            };
            if let Ok(Some(stored)) = stored {
                break stored == envelope;
            }
            attempts = attempts.saturating_add(1);
            self.pause().await;
        };
        self.record_answer();
        is_written.then(|| header.tail(&envelope))
    }
}

/// Decodes the content of the slot `epoch`, which must be a claim.
pub(crate) fn parse_claim(envelope: Option<Bytes>, group: Uuid, epoch: u64) -> Result<ClaimPayload> {
    let parse = || {
        let envelope = envelope.ok_or("missing")?;
        let header = Header::parse(&envelope, group)?;
        if header.kind != EnvelopeKind::Claim || header.slot != epoch {
            return Err("not a claim");
        }
        let claim = ClaimPayload::read(&mut FieldReader(&header.open(&CHECKSUM_KEY, &envelope)?))?;
        if claim.previous_epoch < epoch { Ok(claim) } else { Err("invalid previous epoch") }
    };
    parse().map_err(ReplicationError::corrupt(&slot_name(epoch)))
}

pub(crate) async fn timeout<T>(
    environment: &dyn Environment,
    limit: Duration,
    request: impl Future<Output = Result<T>>,
) -> Result<T> {
    match select(pin!(request), environment.sleep(limit)).await {
        Either::Left((outcome, _)) => outcome,
        Either::Right(_) => {
            Err(ReplicationError::Unavailable { reason: format!("no answer within {} ms", limit.as_millis()) })
        }
    }
}

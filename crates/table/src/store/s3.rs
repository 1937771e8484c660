//! Buckets: S3 and what speaks like it.

pub(super) mod conditions;
mod settled;

use std::collections::VecDeque;
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::stream::{self, StreamExt as _};
use object_store::aws::{AmazonS3, AmazonS3Builder, S3ConditionalPut};
use object_store::path::Path as Key;
use object_store::{
    BackoffConfig, ClientOptions, MultipartUpload, ObjectStore as _, ObjectStoreExt as _, PutMode, RetryConfig,
    UpdateVersion,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::{JoinError, JoinSet};

use self::settled::{Settled, check_endpoint, settle};
use super::ambient::Ambient;
use super::config::S3Config;
use super::digest::{Digests, takes_digests};
use super::error::StoreError;
use super::if_match::IfMatch;
use super::listing::{self, Listing};
use super::local::{self, Temporary};
use super::objects::{MAX_WHOLE_BYTES, Object, Placed, blocking};
use super::reason::{Attempt, is_not_implemented, is_of_one_key, translate};
use super::trust::Trust;
use super::turns::{InTurns, MAX_REQUESTS, Room, Uploads};
use super::uri;

/// S3 takes at most 10,000 parts.
const MAX_PARTS: u64 = 9_000;

/// Bytes that one request fetches of a range or a file: it has a minute for all that it brings, and a slow link brings little.
const DOWNLOAD_BYTES: u64 = 16 << 20;
/// How often a conditional write is sent again after its answer was lost and nothing was found.
const MAX_RESENDS: usize = 3;
/// The client's own variables for keys that are fetched: web identity, containers, instance metadata.
const FETCHED_KEYS: &[&str] = &[
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_ROLE_ARN",
    "AWS_ROLE_SESSION_NAME",
    "AWS_ENDPOINT_URL_STS",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    "AWS_METADATA_ENDPOINT",
    "AWS_IMDSV1_FALLBACK",
];

/// One bucket. Clones share their connections.
#[derive(Clone)]
pub(super) struct Bucket {
    shared: Arc<Shared>,
}

struct Shared {
    client: AmazonS3,
    name: String,
    /// Cut out of whatever is told.
    secrets: Vec<String>,
    /// What it was connected with.
    settled: Settled,
    /// Whether it was denied, or has found no keys, since that was compared with the surroundings.
    is_denied: AtomicBool,
    trust: Trust,
    conditional_put: bool,
    if_match: IfMatch,
    part_bytes: usize,
    max_parts_in_flight: usize,
    uploads: Uploads,
}

pub(super) fn connect(name: &str, config: &S3Config, ambient: &Ambient) -> Result<Bucket, StoreError> {
    let settled = settle(config, ambient)?;
    let unencrypted = settled.endpoint.as_deref().map_or(Ok(false), |it| check_endpoint(it, config.allow_http))?;
    let path_style = config.path_style.unwrap_or(settled.endpoint.is_some() || name.contains('.'));
    let (options, trust) = Trust::give(client_options(config));
    let digests = Digests::new(&settled.region);
    let mut builder = AmazonS3Builder::new()
        .with_bucket_name(name)
        .with_region(&settled.region)
        .with_virtual_hosted_style_request(!path_style)
        .with_conditional_put(if config.conditional_put {
            S3ConditionalPut::ETagMatch
        } else {
            S3ConditionalPut::Disabled
        })
        .with_client_options(options.with_allow_http(unencrypted))
        .with_http_connector(InTurns(config.request_timeout, Arc::clone(&digests)))
        .with_retry(RetryConfig {
            backoff: BackoffConfig { init_backoff: config.first_backoff, max_backoff: config.max_backoff, base: 2.0 },
            max_retries: config.max_retries,
            retry_timeout: config.retry_timeout,
        });
    if let Some(endpoint) = &settled.endpoint {
        builder = builder.with_endpoint(bucket_endpoint(endpoint, name, path_style));
    }
    let mut secrets = Vec::new();
    if let Some((id, key, token)) = &settled.keys {
        builder = builder.with_access_key_id(id.expose()).with_secret_access_key(key.expose());
        secrets.extend([id.expose().to_owned(), key.expose().to_owned()]);
        if let Some(token) = token {
            builder = builder.with_token(token.expose());
            secrets.push(token.expose().to_owned());
        }
    } else {
        for variable in FETCHED_KEYS {
            if let (Some(value), Ok(key)) = (ambient.variable(variable), variable.to_ascii_lowercase().parse()) {
                builder = builder.with_config(key, value);
            }
        }
        // The name that AWS has for `AWS_METADATA_ENDPOINT`.
        if let Some(endpoint) = ambient.variable("AWS_EC2_METADATA_SERVICE_ENDPOINT") {
            builder = builder.with_metadata_endpoint(endpoint.trim_end_matches('/'));
        }
    }
    let client = builder.build().map_err(|error| {
        let uri = uri::of_key(name, "");
        StoreError::Config { why: translate(&error, Attempt::Read, &uri, &secrets).to_string() }
    })?;
    if takes_digests(name) {
        digests.sign_like(&client);
    }
    Ok(Bucket {
        shared: Arc::new(Shared {
            client,
            name: name.to_owned(),
            secrets,
            settled,
            is_denied: AtomicBool::new(false),
            trust,
            conditional_put: config.conditional_put,
            if_match: IfMatch::default(),
            part_bytes: config.part_bytes.max(5 << 20),
            max_parts_in_flight: config.max_parts_in_flight.max(1),
            uploads: Uploads::new(config.request_timeout),
        }),
    })
}

fn client_options(config: &S3Config) -> ClientOptions {
    ClientOptions::new()
        .with_timeout(config.request_timeout)
        .with_connect_timeout(config.connect_timeout)
        .with_pool_max_idle_per_host(MAX_REQUESTS)
}

/// With the bucket in the host's name, an endpoint has to have it there.
fn bucket_endpoint(endpoint: &str, bucket: &str, path_style: bool) -> String {
    let endpoint = endpoint.trim_end_matches('/');
    match endpoint.split_once("://") {
        Some((scheme, host)) if !path_style && !host.starts_with(&format!("{bucket}.")) => {
            format!("{scheme}://{bucket}.{host}")
        }
        _ => endpoint.to_owned(),
    }
}

impl Bucket {
    fn key(&self, key: &str) -> Result<Key, StoreError> {
        Key::parse(key).map_err(|_| StoreError::Uri {
            uri: self.uri(key),
            why: "S3 keys have no control characters or empty parts",
        })
    }

    fn uri(&self, key: &str) -> String {
        uri::of_key(&self.shared.name, key)
    }

    fn fail(&self, attempt: Attempt, key: &str) -> impl FnOnce(object_store::Error) -> StoreError + '_ {
        let uri = self.uri(key);
        move |error| {
            self.shared.trust.note(&error);
            let error = translate(&error, attempt, &uri, &self.shared.secrets);
            if matches!(error, StoreError::Denied { .. } | StoreError::NoKeys { .. }) {
                self.shared.is_denied.store(true, Relaxed);
            }
            error
        }
    }

    /// Whether it was denied, and other keys are there by now: whoever changes keys writes them into the profile. The
    /// files are looked at once for each denial. Or whether it has refused the store's certificate.
    pub(super) fn is_outdated(&self, config: &S3Config, ambient: &Ambient) -> bool {
        self.shared.trust.is_outdated()
            || self.shared.is_denied.swap(false, Relaxed)
                && settle(config, ambient).is_ok_and(|settled| settled != self.shared.settled)
    }

    pub(super) async fn get(&self, key: &str) -> Result<Option<Bytes>, StoreError> {
        let answer = match self.shared.client.get(&self.key(key)?).await {
            Ok(answer) => answer,
            Err(error) => return absent_or(self.fail(Attempt::Read, key)(error)),
        };
        if answer.meta.size > MAX_WHOLE_BYTES {
            let size_bytes = answer.meta.size;
            return Err(StoreError::TooLarge { uri: self.uri(key), size_bytes, max_bytes: MAX_WHOLE_BYTES });
        }
        answer.bytes().await.map(Some).map_err(self.fail(Attempt::Read, key))
    }

    pub(super) async fn get_range(&self, key: &str, range: Range<u64>) -> Result<Bytes, StoreError> {
        let (location, end) = (self.key(key)?, range.end);
        let piece = async |start: u64| {
            let piece = self.shared.client.get_range(&location, start..end.min(start.saturating_add(DOWNLOAD_BYTES)));
            piece.await.map_err(self.fail(Attempt::Read, key))
        };
        if end.saturating_sub(range.start) <= DOWNLOAD_BYTES {
            return piece(range.start).await;
        }
        let mut whole = Vec::new();
        for start in range.step_by(DOWNLOAD_BYTES as usize) {
            let piece = piece(start).await?;
            whole.reserve_exact(piece.len());
            whole.extend_from_slice(&piece);
            if (piece.len() as u64) < DOWNLOAD_BYTES {
                break;
            }
        }
        Ok(whole.into())
    }

    pub(super) async fn head(&self, key: &str) -> Result<Option<Object>, StoreError> {
        match self.shared.client.head(&self.key(key)?).await {
            Ok(meta) => Ok(Some(Object {
                uri: self.uri(key),
                size_bytes: meta.size,
                modified_ms: meta.last_modified.timestamp_millis(),
            })),
            Err(error) => absent_or(self.fail(Attempt::Read, key)(error)),
        }
    }

    pub(super) async fn put(&self, key: &str, bytes: Bytes) -> Result<(), StoreError> {
        let done = self.shared.client.put(&self.key(key)?, bytes.into()).await;
        done.map(|_| ()).map_err(self.fail(Attempt::Write, key))
    }

    /// With `was`, only in the place of these bytes.
    pub(super) async fn replace(&self, key: &str, was: Option<&[u8]>, bytes: Bytes) -> Result<Placed, StoreError> {
        let is_conditional = self.shared.conditional_put && self.shared.if_match.is_sent(Instant::now());
        if is_conditional && let Some(placed) = self.put_if_match(key, was, &bytes).await? {
            return Ok(placed);
        }
        if let Some(placed) = self.outdone(key, was, &bytes).await? {
            return Ok(placed);
        }
        self.put(key, bytes).await?;
        // Only now is it known that the condition was refused, and not every write.
        if is_conditional {
            self.shared.if_match.leave_out(&self.shared.name, Instant::now());
        }
        Ok(Placed::Ours)
    }

    /// Whose the object is, if it no longer is what it `was`.
    async fn outdone(&self, key: &str, was: Option<&[u8]>, ours: &Bytes) -> Result<Option<Placed>, StoreError> {
        let Some(was) = was else { return Ok(None) };
        Ok(match self.get(key).await? {
            Some(there) if there == was => None,
            Some(there) if there == ours => Some(Placed::Ours),
            _ => Some(Placed::Taken),
        })
    }

    /// None if the store will not have the condition.
    async fn put_if_match(&self, key: &str, was: Option<&[u8]>, bytes: &Bytes) -> Result<Option<Placed>, StoreError> {
        let (location, mut refused) = (self.key(key)?, None);
        for _ in 0..=MAX_RESENDS {
            let mode = match self.shared.client.head(&location).await {
                // Some stores refuse the very tag that they give.
                Ok(there) if there.e_tag.is_none() || there.e_tag == refused => return Ok(None),
                Ok(there) => PutMode::Update(UpdateVersion { e_tag: there.e_tag, version: None }),
                Err(object_store::Error::NotFound { .. }) => PutMode::Create,
                Err(error) => return Err(self.fail(Attempt::Read, key)(error)),
            };
            // After the tag was asked for: a later change is the store's to notice.
            if let Some(placed) = self.outdone(key, was, bytes).await? {
                return Ok(Some(placed));
            }
            let sent = self.shared.client.put_opts(&location, bytes.clone().into(), mode.clone().into()).await;
            refused = match (sent, mode) {
                (Ok(_), _) => return Ok(Some(Placed::Ours)),
                (Err(object_store::Error::Precondition { .. }), PutMode::Update(meant)) => meant.e_tag,
                (Err(object_store::Error::AlreadyExists { .. } | object_store::Error::Precondition { .. }), _) => None,
                (Err(error), _) if is_not_implemented(&error) => return Ok(None),
                (Err(error), _) => return Err(self.fail(Attempt::Write, key)(error)),
            };
            // An earlier attempt of this very write may have come first.
            if self.get(key).await?.is_some_and(|there| there == bytes) {
                return Ok(Some(Placed::Ours));
            }
        }
        Err(StoreError::Ambiguous { uri: self.uri(key), why: "others keep writing it".to_owned() })
    }

    pub(super) async fn put_if_absent(&self, key: &str, bytes: Bytes) -> Result<Placed, StoreError> {
        if !self.shared.conditional_put {
            return match self.get(key).await? {
                Some(there) if there != bytes => Ok(Placed::Taken),
                _ => self.put(key, bytes).await.map(|()| Placed::Ours),
            };
        }
        let location = self.key(key)?;
        let mut resends = 0;
        loop {
            let sent = self.shared.client.put_opts(&location, bytes.clone().into(), PutMode::Create.into()).await;
            let lost = match sent {
                Ok(_) => return Ok(Placed::Ours),
                // Something is there, possibly by an earlier attempt of this very write.
                Err(object_store::Error::AlreadyExists { .. } | object_store::Error::Precondition { .. }) => None,
                Err(error) => match self.fail(Attempt::Write, key)(error) {
                    lost @ StoreError::Ambiguous { .. } => Some(lost),
                    refused => return Err(refused),
                },
            };
            match (self.get(key).await, lost) {
                (Ok(Some(there)), _) => return Ok(if there == bytes { Placed::Ours } else { Placed::Taken }),
                (Ok(None), Some(lost)) if resends == MAX_RESENDS => return Err(lost),
                // It was refused for an object that is gone again: try once more, as after a lost answer.
                (Ok(None), None) if resends == MAX_RESENDS => {
                    return Err(StoreError::Ambiguous { uri: self.uri(key), why: "it comes and goes".to_owned() });
                }
                (Ok(None), _) => resends += 1,
                (Err(_), Some(lost)) => return Err(lost),
                (Err(unreadable), None) => return Err(unreadable),
            }
        }
    }

    /// The client panics at an answer that refuses a key which it has not sent.
    pub(super) async fn delete(&self, keys: Vec<String>) -> Result<(), StoreError> {
        let uri = self.uri(keys.first().map_or("", String::as_str));
        AssertUnwindSafe(self.ask_to_delete(keys)).catch_unwind().await.unwrap_or_else(|_| {
            let why = "the store's answer names a key that it was not asked to delete".to_owned();
            Err(StoreError::Unavailable { action: "delete", uri, why })
        })
    }

    async fn ask_to_delete(&self, keys: Vec<String>) -> Result<(), StoreError> {
        if let [key] = keys.as_slice() {
            let Err(error) = self.shared.client.delete(&self.key(key)?).await else { return Ok(()) };
            return absent_or::<()>(self.fail(Attempt::Delete, key)(error)).map(drop);
        }
        let locations = keys.iter().map(|key| self.key(key).map(Ok)).collect::<Result<VecDeque<_>, _>>()?;
        let mut deleted = self.shared.client.delete_stream(stream::iter(locations).boxed());
        let mut outcome = Ok(());
        // The answers come in the order of the keys, but a request that fails has one for all of its keys.
        for key in &keys {
            match deleted.next().await {
                None => break,
                Some(Ok(_)) => {}
                Some(Err(error)) => {
                    let goes_on = is_of_one_key(&error);
                    let error = self.fail(Attempt::Delete, key)(error);
                    if !(goes_on && error.is_not_found()) {
                        outcome = outcome.and(Err(error));
                    }
                    if !goes_on {
                        break;
                    }
                }
            }
        }
        outcome
    }

    pub(super) fn list(&self, prefix: &str) -> Result<Listing, StoreError> {
        let location = if prefix.is_empty() { None } else { Some(self.key(prefix)?) };
        let (this, prefix) = (self.clone(), prefix.to_owned());
        let listed = listing::below(self.shared.client.clone(), location).map(move |found| match found {
            Ok(meta) => Ok(Object {
                uri: this.uri(meta.location.as_ref()),
                size_bytes: meta.size,
                modified_ms: meta.last_modified.timestamp_millis(),
            }),
            Err(error) => Err(this.fail(Attempt::List, &prefix)(error)),
        });
        // It may be asked again after its end.
        Ok(Listing::s3(listed.fuse().boxed()))
    }

    pub(super) async fn upload(&self, from: &Path, key: &str, is_awaited: bool) -> Result<u64, StoreError> {
        let read = |source| StoreError::Io { action: "read", uri: uri::local_uri(from), source };
        let mut file = tokio::fs::File::open(from).await.map_err(read)?;
        let size_bytes = file.metadata().await.map_err(read)?.len();
        let part_bytes = (self.shared.part_bytes as u64).max(size_bytes / MAX_PARTS + 1);
        let part_bytes = usize::try_from(part_bytes).unwrap_or(usize::MAX);
        if size_bytes <= part_bytes as u64 {
            let room = self.room_to_send(key, size_bytes as usize, is_awaited).await?;
            let mut bytes = Vec::with_capacity(size_bytes as usize);
            file.read_to_end(&mut bytes).await.map_err(read)?;
            room.during(self.put(key, bytes.into())).await?;
        } else {
            let begun = self.shared.client.put_multipart(&self.key(key)?).await;
            let mut upload = begun.map_err(self.fail(Attempt::Write, key))?;
            let outcome =
                match self.send_parts(file.take(size_bytes), &mut *upload, part_bytes, (key, is_awaited), read).await {
                    Ok(()) => upload.complete().await.map(drop).map_err(self.fail(Attempt::Write, key)),
                    Err(error) => Err(error),
                };
            if let Err(error) = outcome {
                // What was sent so far costs money until it is given up.
                let _ = upload.abort().await;
                // But only the answer may be lost.
                let there = self.head(key).await.ok().flatten();
                let is_whole = there.is_some_and(|object| object.size_bytes == size_bytes);
                return if is_whole { Ok(size_bytes) } else { Err(error) };
            }
        }
        match self.head(key).await? {
            Some(object) if object.size_bytes == size_bytes => Ok(size_bytes),
            there => Err(StoreError::Ambiguous {
                uri: self.uri(key),
                why: format!(
                    "{size_bytes} bytes were sent, and {} are there",
                    there.map_or_else(|| "none".to_owned(), |object| object.size_bytes.to_string())
                ),
            }),
        }
    }

    /// Room for so many bytes of `key` on their way. Whoever `is_awaited` does not wait behind what an outage has left.
    async fn room_to_send(&self, key: &str, bytes: usize, is_awaited: bool) -> Result<Room, StoreError> {
        if is_awaited {
            return Ok(Room::default());
        }
        self.shared.uploads.room(bytes).await.ok_or_else(|| StoreError::Unavailable {
            action: "write",
            uri: self.uri(key),
            why: "none of the uploads before this one arrives".to_owned(),
        })
    }

    async fn send_parts(
        &self,
        mut file: tokio::io::Take<tokio::fs::File>,
        upload: &mut dyn MultipartUpload,
        part_bytes: usize,
        (key, is_awaited): (&str, bool),
        read: impl Fn(std::io::Error) -> StoreError,
    ) -> Result<(), StoreError> {
        // All are over or given up when this ends.
        let mut sending = JoinSet::new();
        let sent = |outcome: Result<object_store::Result<()>, JoinError>| match outcome {
            Ok(sent) => sent.map_err(self.fail(Attempt::Write, key)),
            Err(error) => Err(read(std::io::Error::other(error))),
        };
        while file.limit() > 0 {
            while sending.len() >= self.shared.max_parts_in_flight
                && let Some(outcome) = sending.join_next().await
            {
                sent(outcome)?;
            }
            let bytes = file.limit().min(part_bytes as u64) as usize;
            let room = self.room_to_send(key, bytes, is_awaited).await?;
            // The wait may have been long.
            while let Some(outcome) = sending.try_join_next() {
                sent(outcome)?;
            }
            let mut part = vec![0; bytes];
            file.read_exact(&mut part).await.map_err(&read)?;
            sending.spawn(room.during(upload.put_part(part.into())));
        }
        while let Some(outcome) = sending.join_next().await {
            sent(outcome)?;
        }
        Ok(())
    }

    /// A copy of an object beside `to`, and its size in bytes.
    pub(super) async fn download(&self, key: &str, to: &Path) -> Result<(Temporary, u64), StoreError> {
        let location = self.key(key)?;
        let size_bytes = self.shared.client.head(&location).await.map_err(self.fail(Attempt::Read, key))?.size;
        let target = to.to_owned();
        let (copy, file) =
            blocking(move || local::make_parent(None, &target).and_then(|()| Temporary::beside(&target))).await?;
        let write = |source| StoreError::Io { action: "write", uri: uri::local_uri(to), source };
        let mut file = tokio::fs::File::from_std(file);
        let mut received = 0;
        while received < size_bytes {
            let range = received..size_bytes.min(received + DOWNLOAD_BYTES);
            let chunk = self.get_range(key, range).await?;
            if chunk.is_empty() {
                break;
            }
            received += chunk.len() as u64;
            file.write_all(&chunk).await.map_err(write)?;
        }
        if received != size_bytes {
            let why = format!("{received} of {size_bytes} bytes came");
            return Err(StoreError::Unavailable { action: "read", uri: self.uri(key), why });
        }
        file.flush().await.map_err(write)?;
        file.sync_all().await.map_err(write)?;
        Ok((copy, size_bytes))
    }
}

fn absent_or<T>(error: StoreError) -> Result<Option<T>, StoreError> {
    if error.is_not_found() { Ok(None) } else { Err(error) }
}

#[cfg(test)]
mod tests;

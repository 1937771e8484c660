//! Erasing entries, by their ids or by a filter.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use streamcast_journal::reader::RowFilter;
use streamcast_journal::{Erased, Keyed, Marker, Operation};
use streamcast_proto::schema::Predicate;
use streamcast_proto::schema::json::{Json, parse_unique};
use streamcast_sys::telemetry::now_us;

use super::body::{broken, members, read, read_key};
use super::error::ApiError;
use super::follow::Follower;
use super::limits::{INLINE_BODY_BYTES, MAX_ERASED, MAX_PAGE_ROWS};
use super::read::Wanted;
use super::render;
use super::scan::{Scanner, Span};
use super::service::{Service, Stream};
use super::signature::Signature;
use super::time::iso_millis;

/// What is to be erased.
enum Erasure {
    /// The entries with these offsets, ascending.
    Entries(Vec<i64>),
    /// Every entry that matches.
    Matching(Arc<Predicate>),
}

/// A request for an erasure.
struct ErasureBody {
    key: Option<String>,
    erasure: Erasure,
}

impl ErasureBody {
    /// Reads a request: 400 for what is none, 413 for too many entries.
    fn read(stream: &Stream, body: &[u8]) -> Result<Self, ApiError> {
        let (mut key, mut erasure) = (None, None);
        members(body, &mut Scanner::new(body), |member, scanner| {
            let found = match member {
                "idempotencyKey" => {
                    key = read_key(body, scanner)?;
                    return Ok(());
                }
                "entryIds" => Erasure::Entries(offsets(stream, &read(body, scanner.value().map_err(broken)?)?)?),
                "where" => Erasure::Matching(matching(stream, body, scanner.value().map_err(broken)?)?),
                _ => return Err(ApiError::invalid(format!("unknown member {member:?}"))),
            };
            match erasure.replace(found) {
                None => Ok(()),
                Some(_) => Err(ApiError::invalid("give either entryIds or where, once")),
            }
        })?;
        let erasure = erasure.ok_or_else(|| ApiError::invalid("entryIds or where is missing"))?;
        Ok(Self { key, erasure })
    }
}

/// The filter of an erasure. An empty one is what an encoder leaves of a value that is not defined, and matches every entry.
fn matching(stream: &Stream, body: &[u8], span: Span) -> Result<Arc<Predicate>, ApiError> {
    let message = match parse_unique(&body[span.start..span.end]) {
        Ok(Json::Object(terms)) if terms.is_empty() => {
            "where is empty, and would erase every entry; name at least one column"
        }
        Ok(filter) => return stream.predicate(&filter.to_text()),
        Err(_) => {
            // It may be no JSON at all.
            read(body, span)?;
            "where has a key twice, and only the last would count; name a column once, with a list of values"
        }
    };
    Err(ApiError::new(400, "invalid_where", message))
}

/// The offsets of entries, ascending.
fn offsets(stream: &Stream, ids: &Json) -> Result<Vec<i64>, ApiError> {
    let Json::Array(ids) = ids else { return Err(ApiError::invalid("entryIds has to be an array")) };
    if ids.is_empty() {
        return Err(ApiError::invalid("entryIds is empty; name at least one entry"));
    }
    if ids.len() > MAX_ERASED {
        return Err(too_many());
    }
    let end = stream.end();
    let offset = |(index, id): (usize, &Json)| {
        match id {
            Json::String(id) => stream.tokens.read_entry(id).filter(|offset| *offset < end),
            _ => None,
        }
        .ok_or_else(|| {
            ApiError::new(400, "invalid_entry_id", "this is not the id of an entry of this stream")
                .with(json!({"index": index}))
        })
    };
    let mut offsets = ids.iter().enumerate().map(offset).collect::<Result<Vec<_>, _>>()?;
    offsets.sort_unstable();
    offsets.dedup();
    Ok(offsets)
}

fn too_many() -> ApiError {
    ApiError::too_large(format!("one erasure takes at most {MAX_ERASED} entries; erase them in several"))
}

impl Service {
    /// Erases entries. From the answer on nobody reads them; their bytes go in the background.
    ///
    /// # Errors
    /// 409 for a key that was used for another body and for a stream whose history is guarded, 413 for too many entries, 429
    /// for a long filter that finds no room; and that of `still_may`, which is asked when its turn has come.
    pub async fn erase(
        self: &Arc<Self>,
        stream: &Arc<Stream>,
        body: Bytes,
        still_may: impl FnOnce() -> Result<(), ApiError>,
    ) -> Result<Marker, ApiError> {
        self.directory().check_unguarded(&stream.served.name)?;
        let (of, text) = (Arc::clone(stream), body.clone());
        let parse = move || ErasureBody::read(&of, &text);
        let is_long = body.len() > INLINE_BODY_BYTES;
        let parsed = if is_long { self.long_erasures.run(parse).await } else { self.apart(parse).await };
        let ErasureBody { key, erasure } = match parsed {
            Ok(read) => read,
            Err(refusal) => return self.erased_before(stream, body, refusal).await,
        };
        let keyed = key.map(|key| Keyed { operation: Operation::Erase, key, body_hash: Sha256::digest(&body).into() });
        let (mut turn, mut room) = (None, None);
        if let Erasure::Matching(predicate) = &erasure {
            room = match self.room_for_filter(predicate) {
                Ok(room) => room,
                Err(refusal) => return self.earlier(stream, keyed).await?.ok_or(refusal),
            };
            turn = Arc::clone(&stream.searching).try_lock_owned().ok();
            loop {
                // Looking for entries may take minutes, and whoever asks again wants to know what came of it.
                if let Some(marker) = self.earlier(stream, keyed.clone()).await? {
                    return Ok(marker);
                }
                if turn.is_some() {
                    break;
                }
                // Waited for by the request, so that one which is answered 503 here leaves nothing behind, however often it comes.
                turn = Some(Arc::clone(&stream.searching).lock_owned().await);
            }
        }
        still_may()?;
        let (service, stream) = (Arc::clone(self), Arc::clone(stream));
        Self::to_the_end(async move {
            let outcome = service.carry_out_erasure(&stream, erasure, keyed).await;
            drop(room);
            // After a search its request may have been answered long ago.
            if let (Some(_turn), Err(refusal)) = (turn, &outcome) {
                let (stream, code) = (&stream.served.name, refusal.code);
                tracing::warn!(target: "audit", stream, code, "an erasure that had begun has failed");
            }
            outcome
        })
        .await
    }

    /// What the same erasure did that is refused now: the stream may have lost a column of its filter since then.
    async fn erased_before(&self, stream: &Stream, body: Bytes, refusal: ApiError) -> Result<Marker, ApiError> {
        if refusal.code != "invalid_where" {
            return Err(refusal);
        }
        let Some(Signature { keyed, .. }) = self.sign(Operation::Erase, body).await? else { return Err(refusal) };
        self.earlier(stream, Some(keyed)).await?.ok_or(refusal)
    }

    /// What an earlier erasure with the same key and body did, if there was one.
    async fn earlier(&self, stream: &Stream, keyed: Option<Keyed>) -> Result<Option<Marker>, ApiError> {
        let (id, Some(keyed)) = (stream.journal_id, keyed) else { return Ok(None) };
        match self.errand(move |office| office.erased_before(id, &keyed, now_us())).await? {
            Some(Erased::Marked(marker)) => Ok(Some(marker)),
            Some(Erased::KeyReused) => Err(ApiError::key_reused()),
            _ => Ok(None),
        }
    }

    async fn carry_out_erasure(
        self: &Arc<Self>,
        stream: &Arc<Stream>,
        erasure: Erasure,
        keyed: Option<Keyed>,
    ) -> Result<Marker, ApiError> {
        let id = stream.journal_id;
        let offsets = match erasure {
            Erasure::Entries(offsets) => offsets,
            Erasure::Matching(filter) => self.matching(stream, filter).await?,
        };
        match self.writing_errand(move |office| office.erase(id, &offsets, keyed.as_ref(), now_us())).await? {
            Erased::Marked(marker) => {
                if !marker.duplicate {
                    // The marker takes an offset as well.
                    stream.leave_out(i64::from(marker.records) + 1);
                    self.purge(id);
                }
                Ok(marker)
            }
            Erased::KeyReused => Err(ApiError::key_reused()),
            Erased::ReceiptsFull => Err(ApiError::too_many_keys()),
            Erased::NotServed => self.still_served(stream).and_then(|()| Err(ApiError::out_of_service())),
            Erased::Exhausted => Err(ApiError::unavailable("the stream has no offsets left")),
        }
    }

    /// The offsets of all entries that match, up to the present head, wherever they are.
    async fn matching(self: &Arc<Self>, stream: &Arc<Stream>, filter: Arc<Predicate>) -> Result<Vec<i64>, ApiError> {
        self.still_served(stream)?;
        let (end, mut offsets) = (stream.end(), Vec::new());
        while let Err(error) = self.matching_replayed(stream, filter.clone(), &mut offsets).await {
            // The rows that were next have left this machine. It goes on with those that are still here.
            let earliest = error.details.as_ref().and_then(|details| details["earliestOffset"].as_i64());
            if earliest.ok_or(error)? >= end {
                break;
            }
        }
        // Afterwards: what leaves this machine meanwhile is then there.
        let (directory, id) = (self.directory(), stream.journal_id);
        let others = self.in_store_of(stream, move || directory.find_unreplayed(id, filter, MAX_ERASED + 1)).await;
        offsets.extend(self.still_served(stream).and(others)?);
        offsets.sort_unstable();
        offsets.dedup();
        if offsets.len() > MAX_ERASED {
            return Err(too_many());
        }
        Ok(offsets)
    }

    /// Adds those that replays give to `offsets`.
    async fn matching_replayed(
        self: &Arc<Self>,
        stream: &Arc<Stream>,
        filter: RowFilter,
        offsets: &mut Vec<i64>,
    ) -> Result<(), ApiError> {
        let wanted = Wanted { after: None, limit: MAX_PAGE_ROWS, filter: Some(filter), is_following: false };
        let mut follower = Follower::to_head(Arc::clone(self), Arc::clone(stream), wanted).await?;
        while let Some(found) = follower.next(Instant::now()).await? {
            for frames in &found.frames {
                render::rows(frames, |offset, _, _| {
                    offsets.push(offset);
                    true
                });
            }
            if offsets.len() > MAX_ERASED {
                return Err(too_many());
            }
        }
        Ok(())
    }

    /// The latest erasures of a stream, newest first.
    ///
    /// # Errors
    /// 503 when the journal refuses.
    pub async fn erasures(&self, stream: &Stream, limit: usize) -> Result<Vec<Value>, ApiError> {
        let (id, limit) = (stream.journal_id, u32::try_from(limit).unwrap_or(u32::MAX));
        let markers = self.errand(move |office| office.erasures(id, limit)).await?;
        Ok(markers.iter().map(|marker| view(stream, marker)).collect())
    }
}

/// An erasure as it is shown.
#[must_use]
pub fn view(stream: &Stream, marker: &Marker) -> Value {
    json!({
        "batchId": stream.tokens.batch(marker.ts_us, marker.offset),
        "committedAt": iso_millis(marker.ts_us),
        "erased": marker.records,
        "duplicate": marker.duplicate,
        "cursor": stream.tokens.cursor(marker.offset + 1),
        "purgedAt": marker.purged_us.map(iso_millis),
    })
}

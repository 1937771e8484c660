//! Erasure of entries, selected by id, offset or filter. An amendment also appends their replacements.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use serde_json::json;
use sha2::{Digest as _, Sha256};
use streamcast_journal::{
    Command, CommandOutcome, CommittedRowErasure, IdempotencyKey, IdempotentRequestKind, ReplacementRows, ReplayFilter,
    RowErasureOutcome,
};
use streamcast_proto::json::{JsonValue, parse_unique};
use streamcast_proto::{CompiledFilter, ViewKind};
use streamcast_sys::{ViewActivity, now_us};

use super::fingerprint::RequestFingerprint;
use crate::ErrorKind;
use crate::entries::body::{for_each_member, parse_idempotency_key, parse_span, syntax_error};
use crate::entries::error::RequestError;
use crate::entries::limits::{INLINE_BODY_BYTES, MAX_ERASED_ENTRIES, MAX_PAGE_ROWS};
use crate::entries::read::follow::StreamingRead;
use crate::entries::read::page::ReadRequest;
use crate::entries::scan::{JsonScanner, JsonSpan};
use crate::entries::service::{DurableStream, StreamService, unexpected_outcome};

/// Selects the entries that an erasure removes.
enum RowsToErase {
    /// Erase the rows at these offsets, which are in ascending order.
    Entries(Vec<i64>),
    /// Erase all rows that match this filter.
    Matching(Arc<CompiledFilter>),
}

/// Parsed body of `POST /v1/streams/{stream}/erasures`.
struct EraseRowsRequest {
    key: Option<String>,
    target: RowsToErase,
    /// Position of the `replacements` array in the body.
    replacements: Option<JsonSpan>,
}

impl EraseRowsRequest {
    /// Parses an erasure request. Fails with `Invalid` if it is malformed and with `TooLarge` if it names too many
    /// entries.
    fn parse(stream: &DurableStream, body: &[u8]) -> Result<Self, RequestError> {
        let (mut key, mut target, mut replacements) = (None, None, None);
        for_each_member(body, &mut JsonScanner::new(body), |member, scanner| {
            let parsed = match member {
                "idempotencyKey" => {
                    key = parse_idempotency_key(body, scanner)?;
                    return Ok(());
                }
                "replacements" => {
                    replacements = Some(scanner.value().map_err(syntax_error)?);
                    return Ok(());
                }
                "entryIds" => RowsToErase::Entries(parse_entry_ids(
                    stream,
                    &parse_span(body, scanner.value().map_err(syntax_error)?)?,
                )?),
                "offsets" => RowsToErase::Entries(parse_offsets(stream, body, scanner.value().map_err(syntax_error)?)?),
                "where" => RowsToErase::Matching(parse_filter(stream, body, scanner.value().map_err(syntax_error)?)?),
                _ => return Err(RequestError::invalid(format!("unknown member {member:?}"))),
            };
            match target.replace(parsed) {
                None => Ok(()),
                Some(_) => Err(RequestError::invalid("give exactly one of entryIds, offsets and where")),
            }
        })?;
        let target = target.ok_or_else(|| RequestError::invalid("entryIds, offsets or where is missing"))?;
        Ok(Self { key, target, replacements })
    }
}

/// Parses the `where` member of an erasure. An empty filter is rejected: JSON encoders produce one from undefined
/// values, and it would match every entry.
fn parse_filter(stream: &DurableStream, body: &[u8], span: JsonSpan) -> Result<Arc<CompiledFilter>, RequestError> {
    let message = match parse_unique(&body[span.start..span.end]) {
        Ok(JsonValue::Object(terms)) if terms.is_empty() => {
            "where must name at least one column; an empty filter would erase every entry"
        }
        // Pass the source text, because parsing rounds the long number literals that a decimal column needs.
        Ok(_) => return stream.predicate(&String::from_utf8_lossy(&body[span.start..span.end])),
        Err(_) => {
            // The `where` filter failed to parse. Parse it again with duplicate keys allowed, to distinguish a syntax
            // error from a duplicate key.
            parse_span(body, span)?;
            "where has a duplicate key; name each column once, with a list of values"
        }
    };
    Err(RequestError::new(ErrorKind::Invalid, "invalid_where", message))
}

/// Decodes entry ids into sorted, deduplicated offsets.
fn parse_entry_ids(stream: &DurableStream, ids: &JsonValue) -> Result<Vec<i64>, RequestError> {
    let JsonValue::Array(ids) = ids else { return Err(RequestError::invalid("entryIds must be an array")) };
    if ids.is_empty() {
        return Err(RequestError::invalid("entryIds must not be empty"));
    }
    if ids.len() > MAX_ERASED_ENTRIES {
        return Err(too_many_entries());
    }
    let end = stream.end();
    let offset = |(index, id): (usize, &JsonValue)| {
        match id {
            JsonValue::String(id) => stream.codec.decode_entry_id(id).filter(|offset| *offset < end),
            _ => None,
        }
        .ok_or_else(|| {
            RequestError::new(ErrorKind::Invalid, "invalid_entry_id", "not an entry id of this stream")
                .with_details(json!({"index": index}))
        })
    };
    let mut offsets = ids.iter().enumerate().map(offset).collect::<Result<Vec<_>, _>>()?;
    offsets.sort_unstable();
    offsets.dedup();
    Ok(offsets)
}

/// Parses the `offsets` member into sorted, deduplicated offsets.
fn parse_offsets(stream: &DurableStream, body: &[u8], span: JsonSpan) -> Result<Vec<i64>, RequestError> {
    let mut offsets: Vec<i64> = streamcast_proto::json::deserialize(&body[span.start..span.end]).unwrap_or_default();
    if offsets.is_empty() {
        return Err(RequestError::invalid("offsets must be a non-empty array of integers"));
    }
    if offsets.len() > MAX_ERASED_ENTRIES {
        return Err(too_many_entries());
    }
    let end = stream.end();
    if let Some(offset) = offsets.iter().find(|offset| !(1..end).contains(*offset)) {
        return Err(RequestError::invalid(format!("offset {offset} does not exist; the next offset is {end}")));
    }
    offsets.sort_unstable();
    offsets.dedup();
    Ok(offsets)
}

fn too_many_entries() -> RequestError {
    RequestError::too_large(format!("the erasure exceeds the limit of {MAX_ERASED_ENTRIES} entries"))
}

impl StreamService {
    /// Erases entries. Once this returns no read sees them; their bytes are purged in the background.
    ///
    /// # Errors
    /// `Conflict` if the idempotency key was used with another body or the stream has a history guard, `TooLarge` for
    /// too many entries, `Busy` if there is no memory for a large filter. Also any error of `reauthorize`, which is
    /// called just before the erasure starts, with the number of replacements. Those fail like the entries of an insert.
    pub async fn erase(
        self: &Arc<Self>,
        stream: &Arc<DurableStream>,
        body: Bytes,
        reauthorize: impl FnOnce(usize) -> Result<(), RequestError>,
    ) -> Result<CommittedRowErasure, RequestError> {
        if self.manager.config().has_history_guard(&stream.served.name) {
            return Err(RequestError::guarded(&stream.served.name));
        }
        let (of, text) = (Arc::clone(stream), body.clone());
        let parse = move || EraseRowsRequest::parse(&of, &text);
        let is_long = body.len() > INLINE_BODY_BYTES;
        let parsed = if is_long { self.erasure_pool.run(parse).await } else { self.run_blocking(parse).await };
        let EraseRowsRequest { key, target, replacements } = match parsed {
            Ok(read) => read,
            Err(error) => return self.replay_receipt_or(stream, body, error).await,
        };
        // An aggregation would append the row again from its state.
        if stream.served.view.as_ref().is_some_and(|view| replacements.is_some() || view.kind == ViewKind::Aggregates) {
            return Err(RequestError::is_view());
        }
        let keyed = key.map(|key| IdempotencyKey {
            operation: IdempotentRequestKind::Erase,
            key,
            body_hash: Sha256::digest(&body).into(),
        });
        let (replacements, rows_permit) = match replacements {
            Some(span) => match self.check_replacements(stream, &body[span.start..span.end]).await {
                Ok((rows, permit)) => (Some(Box::new(rows)), permit),
                Err(error) => return self.find_receipt(stream, keyed).await?.ok_or(error),
            },
            None => (None, None),
        };
        let (mut search_lock, mut permit) = (None, None);
        if let RowsToErase::Matching(predicate) = &target {
            permit = match self.reserve_filter_memory(predicate.memory_bytes()) {
                Ok(permit) => permit,
                Err(error) => return self.find_receipt(stream, keyed).await?.ok_or(error),
            };
            search_lock = Arc::clone(&stream.search_lock).try_lock_owned().ok();
            loop {
                // Searching for the rows to erase can take minutes, so look up the idempotency key first: a retry gets
                // the stored result without searching.
                if let Some(marker) = self.find_receipt(stream, keyed.clone()).await? {
                    return Ok(marker);
                }
                if search_lock.is_some() {
                    break;
                }
                // Wait for the per-stream lock that serializes erase-by-filter searches before spawning the erase task.
                // A request that times out while waiting then leaves no erasure queued in the background.
                search_lock = Some(Arc::clone(&stream.search_lock).lock_owned().await);
            }
        }
        reauthorize(replacements.as_ref().map_or(0, |it| it.rows.count()))?;
        let (service, stream) = (Arc::clone(self), Arc::clone(stream));
        Self::run_detached(async move {
            let outcome = service.run_erasure(&stream, target, keyed, replacements).await;
            drop((permit, rows_permit));
            if stream.served.view.is_some() {
                // The view appends again what its sources still yield.
                stream
                    .view_signals
                    .restart(|| stream.served.shared.view.update(|it| it.activity = ViewActivity::Starting));
            }
            // The client's request may have timed out while searching for the rows to erase, so record the failure in
            // the audit log.
            if let (Some(_search_lock), Err(error)) = (search_lock, &outcome) {
                let (stream, code) = (&stream.served.name, error.code);
                tracing::warn!(target: "audit", stream, code, "erasure failed after it started");
            }
            outcome
        })
        .await
    }

    /// Handles a retried erase request whose filter is now invalid, for example because a schema migration removed a
    /// column. Returns the stored result if the original request succeeded, otherwise `error`.
    async fn replay_receipt_or(
        &self,
        stream: &DurableStream,
        body: Bytes,
        error: RequestError,
    ) -> Result<CommittedRowErasure, RequestError> {
        if error.code != "invalid_where" {
            return Err(error);
        }
        let Some(RequestFingerprint { keyed, .. }) = self.fingerprint(IdempotentRequestKind::Erase, body).await? else {
            return Err(error);
        };
        match self.find_receipt(stream, Some(keyed)).await? {
            Some(erasure) => Ok(erasure),
            None => Err(self.refuse_without_receipt(error).await),
        }
    }

    /// Returns the stored result of an earlier erasure with the same idempotency key and body, if any.
    async fn find_receipt(
        &self,
        stream: &DurableStream,
        keyed: Option<IdempotencyKey>,
    ) -> Result<Option<CommittedRowErasure>, RequestError> {
        let (id, Some(keyed)) = (stream.journal_id, keyed) else { return Ok(None) };
        match self.query(move |journal| journal.find_earlier_erasure(id, &keyed, now_us())).await? {
            Some(RowErasureOutcome::Recorded(marker)) => Ok(Some(marker)),
            Some(RowErasureOutcome::KeyReused) => Err(RequestError::key_reused()),
            _ => Ok(None),
        }
    }

    async fn run_erasure(
        self: &Arc<Self>,
        stream: &Arc<DurableStream>,
        target: RowsToErase,
        keyed: Option<IdempotencyKey>,
        replacements: Option<Box<ReplacementRows>>,
    ) -> Result<CommittedRowErasure, RequestError> {
        let id = stream.journal_id;
        let offsets = match target {
            RowsToErase::Entries(offsets) => offsets,
            RowsToErase::Matching(filter) => self.find_matching(stream, filter).await?,
        };
        let command = Command::Erase { stream: id, offsets, idempotency_key: keyed, now_us: now_us(), replacements };
        let outcome = self.run_write_command(command).await?;
        let CommandOutcome::Erasure(erasure) = outcome else { return Err(unexpected_outcome(&outcome)) };
        match erasure {
            RowErasureOutcome::Recorded(marker) => {
                if !marker.duplicate {
                    // Count one more hole than the number of erased rows: the marker that records the erasure in the
                    // stream also occupies an offset.
                    stream.add_skipped_offsets(i64::from(marker.records) + 1);
                    self.purge(id);
                }
                Ok(marker)
            }
            RowErasureOutcome::KeyReused => Err(RequestError::key_reused()),
            RowErasureOutcome::ReceiptsFull => Err(RequestError::too_many_keys()),
            RowErasureOutcome::NotServed => self.check_served(stream).and_then(|()| Err(RequestError::not_served())),
            RowErasureOutcome::OffsetsExhausted => Err(RequestError::unavailable("the stream has no offsets left")),
            RowErasureOutcome::StaleValidator => Err(super::insert::validator_changed()),
            RowErasureOutcome::NothingToReplace => Err(RequestError::new(
                ErrorKind::Conflict,
                "nothing_to_replace",
                "no entry matches, so nothing was changed",
            )),
            RowErasureOutcome::DuplicateKey { index, offset } => {
                let other =
                    offset.map_or("an earlier one".to_owned(), |offset| format!("the entry at offset {offset}"));
                let message = format!("replacement {index} has the unique key of {other}, so nothing was changed");
                Err(RequestError::new(ErrorKind::Conflict, "duplicate_key", message)
                    .with_details(json!({"index": index})))
            }
        }
    }

    /// Returns the offsets of all entries up to the current head that match `filter`, in the journal, files and tables.
    async fn find_matching(
        self: &Arc<Self>,
        stream: &Arc<DurableStream>,
        filter: Arc<CompiledFilter>,
    ) -> Result<Vec<i64>, RequestError> {
        self.check_served(stream)?;
        let (end, mut offsets) = (stream.end(), Vec::new());
        // Replay only the live log. The search of the tables adapts the filter to the schema of each finished log.
        let mut from = stream.served.floor;
        while let Err(error) = self.find_matching_by_replay(stream, from, filter.clone(), &mut offsets).await {
            // Some rows were evicted from local storage before the search for rows to erase reached them. Restart the
            // search at the earliest row that is still local.
            let earliest = error.details.as_ref().and_then(|details| details["earliestOffset"].as_i64());
            if *from.insert(earliest.ok_or(error)?) >= end {
                break;
            }
        }
        // Search the Iceberg tables last, so that rows evicted from local storage during the scan are still found.
        let (manager, id) = (Arc::clone(&self.manager), stream.journal_id);
        let others =
            self.run_store_io(stream, move || manager.find_in_tables(id, filter, MAX_ERASED_ENTRIES + 1)).await;
        offsets.extend(self.check_served(stream).and(others)?);
        offsets.sort_unstable();
        offsets.dedup();
        if offsets.len() > MAX_ERASED_ENTRIES {
            return Err(too_many_entries());
        }
        Ok(offsets)
    }

    /// Scans the stream from the offset `after` through the normal read path, and appends the offsets of the rows that
    /// match `filter` to `offsets`.
    async fn find_matching_by_replay(
        self: &Arc<Self>,
        stream: &Arc<DurableStream>,
        after: Option<i64>,
        filter: ReplayFilter,
        offsets: &mut Vec<i64>,
    ) -> Result<(), RequestError> {
        let request = ReadRequest {
            after,
            limit: MAX_PAGE_ROWS,
            filter: Some(filter),
            projection: None,
            is_following: false,
            with_erasures: false,
            skips_backfills: false,
            bound: None,
            account: None,
        };
        let mut follower = StreamingRead::to_head(Arc::clone(self), Arc::clone(stream), request).await?;
        while let Some(page) = follower.next(Instant::now()).await? {
            offsets.extend(page.iter().map(|row| row.offset));
            if offsets.len() > MAX_ERASED_ENTRIES {
                return Err(too_many_entries());
            }
        }
        Ok(())
    }

    /// Returns up to `limit` of the stream's most recent erasures as JSON, newest first.
    ///
    /// # Errors
    /// `Unavailable` if the journal cannot be read.
    pub async fn erasures(
        &self,
        stream: &DurableStream,
        limit: usize,
    ) -> Result<Vec<CommittedRowErasure>, RequestError> {
        let (id, limit) = (stream.journal_id, u32::try_from(limit).unwrap_or(u32::MAX));
        self.query(move |journal| journal.erasures(id, limit)).await
    }
}

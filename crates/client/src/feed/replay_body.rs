//! Decodes the response to a merged replay (docs/reference/subscriptions.md#merged-replay).

use std::sync::Arc;

use serde::Deserialize;
use serde_json::Value;
use streamcast_proto::{FrameDecodeError, json};
use tokio_tungstenite::tungstenite::{Bytes, Utf8Bytes};

use super::event::{FeedEvent, Source, SubscriptionId};
use crate::error::ClientError;
use crate::subscribe::connection::RowFrame;

/// The place of a row in a replay.
#[derive(Debug, Clone)]
pub(super) struct Place {
    /// `None` if the row's event time is null.
    pub(super) time_ns: Option<i64>,
    pub(super) source: Arc<Source>,
    pub(super) offset: u64,
}

pub(super) enum BodyItem {
    /// The request as the broker has applied it, with its times and end offsets resolved.
    Applied(Value),
    /// Rows, with the place of the last one.
    Rows(FeedEvent, Place),
    /// The next row has this time, which is after the requested one.
    NotDue(i64),
    /// The replay is complete.
    End,
}

#[derive(Deserialize)]
struct Description {
    replay: Value,
    schemas: Vec<Option<String>>,
}

fn invalid(detail: impl ToString) -> ClientError {
    FrameDecodeError::new("merged replay", detail.to_string()).into()
}

/// The unread part of one response.
#[derive(Default)]
pub(super) struct ReplayBody {
    unread: Bytes,
    /// Each stream, and the start of its lines. Empty before the description.
    sources: Vec<(Arc<Source>, String)>,
    #[cfg(feature = "arrow")]
    arrow: Option<batches::BatchDecoder>,
}

impl ReplayBody {
    #[cfg(feature = "arrow")]
    pub(super) fn for_arrow() -> Self {
        Self { arrow: Some(batches::BatchDecoder::default()), ..Self::default() }
    }

    pub(super) fn push(&mut self, bytes: Vec<u8>) {
        self.unread = if self.unread.is_empty() { bytes.into() } else { [&self.unread, &bytes[..]].concat().into() };
    }

    fn describe(&mut self, text: &[u8]) -> Result<BodyItem, ClientError> {
        let Description { replay, schemas } = json::deserialize(text).map_err(invalid)?;
        for (stream, schema) in replay["streams"].as_array().into_iter().flatten().zip(schemas) {
            let schema = schema.map(|text| json::deserialize(&text)).transpose().map_err(invalid)?;
            let (name, subscription) = (&stream["stream"], SubscriptionId(self.sources.len() as u32));
            let source = Source { subscription, stream: name.as_str().unwrap_or_default().to_owned(), schema };
            self.sources.push((Arc::new(source), format!("[{name},")));
        }
        Ok(BodyItem::Applied(replay))
    }

    /// Returns the next item, or `None` if that needs more bytes. Only rows whose time `is_due` are returned.
    pub(super) fn next(&mut self, is_due: &mut impl FnMut(i64) -> bool) -> Result<Option<BodyItem>, ClientError> {
        #[cfg(feature = "arrow")]
        if self.arrow.is_some() {
            return self.next_batch(is_due);
        }
        let Some(end) = memchr::memchr(b'\n', &self.unread) else { return Ok(None) };
        let line = &self.unread[..end];
        let Some((source, start)) = self.sources.iter().find(|(_, start)| line.starts_with(start.as_bytes())) else {
            let line = self.unread.split_to(end + 1);
            return match line.trim_ascii() {
                br#"{"end":true}"# => Ok(Some(BodyItem::End)),
                text if self.sources.is_empty() => self.describe(text).map(Some),
                _ => Err(invalid("a line belongs to no stream")),
            };
        };
        let comma =
            start.len() + memchr::memchr(b',', &line[start.len()..]).ok_or_else(|| invalid("a line has no row"))?;
        let time_ns = str::from_utf8(&line[start.len()..comma]).ok().and_then(|text| text.parse().ok());
        if let Some(time_ns) = time_ns.filter(|time_ns| !is_due(*time_ns)) {
            return Ok(Some(BodyItem::NotDue(time_ns)));
        }
        let frame = self.unread.split_to(end + 1).slice(comma + 1..(end - 1).max(comma + 1));
        let row = RowFrame::parse(Utf8Bytes::try_from(frame).map_err(invalid)?)?;
        let place = Place { time_ns, source: Arc::clone(source), offset: row.offset.unwrap_or(0) };
        Ok(Some(BodyItem::Rows(FeedEvent::Row(Arc::clone(source), row), place)))
    }
}

#[cfg(feature = "arrow")]
mod batches {
    use std::sync::Arc;

    use arrow::array::{Array as _, AsArray as _, RecordBatch};
    use arrow::buffer::Buffer;
    use arrow::datatypes::{Int8Type, Int64Type, TimestampNanosecondType};
    use arrow::ipc::reader::StreamDecoder;

    use super::{BodyItem, ClientError, FeedEvent, Place, ReplayBody, invalid};

    #[derive(Default)]
    pub(super) struct BatchDecoder {
        decoder: StreamDecoder,
        /// The rows of the last batch that have not been returned.
        held: Option<RecordBatch>,
    }

    impl ReplayBody {
        pub(super) fn next_batch(
            &mut self,
            is_due: &mut impl FnMut(i64) -> bool,
        ) -> Result<Option<BodyItem>, ClientError> {
            let Some(BatchDecoder { decoder, held }) = &mut self.arrow else { return Ok(None) };
            if held.is_none() {
                let mut buffer = Buffer::from(self.unread.clone());
                *held = decoder.decode(&mut buffer).map_err(invalid)?;
                self.unread = self.unread.slice(self.unread.len() - buffer.len()..);
            }
            let Some(batch) = held.clone() else { return Ok(None) };
            if self.sources.is_empty() {
                let description = batch.schema_ref().metadata().get("streamcast.replay");
                return self.describe(description.ok_or_else(|| invalid("no description"))?.as_bytes()).map(Some);
            }
            let [streams, times, offsets, ..] = batch.columns() else { return Err(invalid("too few columns")) };
            let (Some(streams), Some(times), Some(offsets)) = (
                streams.as_dictionary_opt::<Int8Type>(),
                times.as_primitive_opt::<TimestampNanosecondType>(),
                offsets.as_primitive_opt::<Int64Type>(),
            ) else {
                return Err(invalid("a column has another type"));
            };
            // Rows without a time come first.
            let due = times.null_count() + times.values()[times.null_count()..].partition_point(|time| is_due(*time));
            let Some(last) = due.checked_sub(1) else {
                return Ok(Some(times.values().first().map_or(BodyItem::End, |time_ns| BodyItem::NotDue(*time_ns))));
            };
            *held = (due < batch.num_rows()).then(|| batch.slice(due, batch.num_rows() - due));
            let source = streams.key(last).and_then(|at| self.sources.get(at)).ok_or_else(|| invalid("no stream"))?;
            let (source, time_ns) = (Arc::clone(&source.0), times.is_valid(last).then(|| times.value(last)));
            let place = Place { time_ns, source: Arc::clone(&source), offset: offsets.value(last).unsigned_abs() };
            Ok(Some(BodyItem::Rows(FeedEvent::Batch(source, batch.slice(0, due)), place)))
        }
    }
}

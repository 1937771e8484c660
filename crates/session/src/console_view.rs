//! Limits the samples of the console's stream to the streams that a subscriber may read.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::value::RawValue;
use streamcast_auth::{AuthAction, AuthResource, ResourcePattern, WebSocketAuthorization};
use streamcast_proto::{
    CONSOLE_STREAM, CompiledFilter, RowFrameEncoder, WebSocketCloseReason, iter_frames, json, row_of_frame,
    timestamp_of_frame,
};

use crate::hub::SubscriptionFilterSpec;
use crate::output::RowOutput;

/// Replaces the sums over the streams that a sample omits, because they include streams of others.
const NONE_UNLISTED: &str = r#"{"rows_per_s":0.0,"subscribers":0,"publishers":0}"#;

type RawObject<'a> = BTreeMap<&'a str, &'a RawValue>;

/// The streams that one subscriber of the console's stream sees: those whose rows or statistics it may read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ConsoleView(Vec<ResourcePattern>);

impl ConsoleView {
    /// Returns `None` if `grant` is for another stream, or if its principal may see every stream.
    pub(crate) fn of(grant: &WebSocketAuthorization) -> Option<Self> {
        // The path `//name` reaches the stream `name`.
        if grant.stream.as_deref()?.trim_start_matches('/') != CONSOLE_STREAM {
            return None;
        }
        let grants = grant.principal.grants();
        let patterns = [grants.patterns(AuthAction::DataRead), grants.patterns(AuthAction::StatsRead)].concat();
        (!patterns.contains(&ResourcePattern::Everything)).then_some(Self(patterns))
    }

    /// Gives a subscription the feed of this view.
    ///
    /// # Errors
    /// Fails if it has a filter or an output of its own, which would be evaluated on the whole sample.
    pub(crate) fn apply_to(self, selector: &mut SubscriptionFilterSpec) -> Result<(), WebSocketCloseReason> {
        if selector.predicate.is_some() {
            let detail = format!("filters and formats of {CONSOLE_STREAM} need data.read or stats.read on *");
            return Err(WebSocketCloseReason::BadRequest { detail });
        }
        selector.predicate = Some(Arc::new(CompiledFilter::match_all()));
        selector.output = Arc::new(RowOutput::for_console(self));
        Ok(())
    }

    /// Rewrites the row frames of samples. Returns the new frames and the end position of each.
    pub(crate) fn restrict_frames(&self, json_frames: &[u8]) -> (Vec<u8>, Vec<u32>) {
        let mut framer = RowFrameEncoder::default();
        let mut frames = Vec::new();
        let mut ends = Vec::new();
        for frame in iter_frames(json_frames) {
            // The broker writes the samples itself, so they parse. One that did not must not be shown.
            let sample = self.restrict(row_of_frame(frame)).unwrap_or_else(|| b"{}".to_vec());
            framer.push(&mut frames, None, timestamp_of_frame(frame), &sample);
            ends.push(frames.len() as u32);
        }
        (frames, ends)
    }

    fn restrict(&self, sample: &[u8]) -> Option<Vec<u8>> {
        let mut members: RawObject<'_> = json::deserialize(sample).ok()?;
        let mut streams: Vec<&RawValue> = json::deserialize(members.get("streams").copied()?.get()).ok()?;
        streams.retain(|stream| name_of(stream).is_some_and(|name| self.shows(&name)));
        let count = serde_json::value::to_raw_value(&streams.len()).ok()?;
        let streams = serde_json::value::to_raw_value(&streams).ok()?;
        members.insert("streams", &streams);
        members.insert("stream_count", &count);
        members.insert("unlisted", json::deserialize(NONE_UNLISTED).ok()?);
        serde_json::to_vec(&members).ok()
    }

    fn shows(&self, stream: &str) -> bool {
        self.0.iter().any(|pattern| pattern.covers(AuthResource::Stream(stream)))
    }
}

fn name_of(stream: &RawValue) -> Option<String> {
    let members: RawObject<'_> = json::deserialize(stream.get()).ok()?;
    json::deserialize(members.get("name")?.get()).ok()
}

//! Subscriptions to the names of the streams that match a pattern (docs/reference/subscriptions.md, "Patterns").

use std::sync::Arc;

use streamcast_auth::{AuthAction, AuthResource};
use streamcast_proto::{ControlMessage, is_internal_stream};
use streamcast_shards::ConnId;

use crate::app::{ConnectionSession, PubSubSessionHandler, PubSubShardEngine};

/// The inputs of a search: the version of the served streams, that of the policy, and a relay's names.
type SearchInputs = (u64, u64, Option<Arc<[String]>>);

/// State of a subscription with a pattern.
pub struct PatternSession {
    prefix: String,
    searched: Option<SearchInputs>,
    /// The names that were last sent.
    sent: Option<Vec<String>>,
}

impl PubSubSessionHandler {
    pub(super) fn begin_pattern(&mut self, engine: &mut PubSubShardEngine, id: ConnId, prefix: String) {
        let Some(session) = engine.session(id) else { return };
        *session = ConnectionSession::Pattern(Box::new(PatternSession { prefix, searched: None, sent: None }));
        self.channels.patterns.push(id);
        self.report_names(engine, id);
    }

    /// Sends the matching names to each pattern for which they have changed. Runs once per second.
    pub(crate) fn report_matching_streams(&mut self, engine: &mut PubSubShardEngine) {
        let mut patterns = std::mem::take(&mut self.channels.patterns);
        if !patterns.is_empty() {
            self.refresh_streams();
        }
        patterns.retain(|&id| self.report_names(engine, id));
        self.channels.patterns = patterns;
    }

    /// Returns `false` if the subscription has ended.
    fn report_names(&self, engine: &mut PubSubShardEngine, id: ConnId) -> bool {
        let has_output = engine.queued_bytes(id) > 0;
        let Some(ConnectionSession::Pattern(session)) = engine.session(id) else { return false };
        let (authenticator, upstream) = (&self.context.authenticator, self.context.upstream.as_ref());
        let inputs = (self.streams_version, authenticator.generation(), upstream.and_then(|it| it.names()));
        let address = |(streams, policy, names): &(u64, u64, Option<Arc<[String]>>)| {
            (*streams, *policy, names.as_ref().map(|names| Arc::as_ptr(names).addr()))
        };
        let principal = self.grants.current_principal(authenticator, id);
        if has_output
            || upstream.is_some() != inputs.2.is_some()
            || self.grants.principal(id).is_some() != principal.is_some()
            || session.searched.as_ref().map(address) == Some(address(&inputs))
        {
            return true;
        }
        let all: Vec<&String> = match &inputs.2 {
            Some(names) => names.iter().collect(),
            None => self.streams.served().map(|stream| &stream.name).collect(),
        };
        let is_listed = |name: &&String| {
            name.starts_with(&session.prefix)
                && !is_internal_stream(name)
                && principal.as_ref().is_none_or(|it| it.allows(AuthAction::DataRead, AuthResource::Stream(name)))
        };
        let mut names: Vec<String> = all.into_iter().filter(is_listed).cloned().collect();
        names.sort_unstable();
        session.searched = Some(inputs);
        if session.sent.replace(names.clone()).as_ref() != Some(&names) {
            engine.queue(id, ControlMessage::Streams { names }.frame());
        }
        true
    }
}

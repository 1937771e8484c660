//! The multiplexed connection's part of an upgrade in place. Each subscription becomes the request that resumes it, and
//! the new program reads those requests before the client's.

use streamcast_proto::{
    MultiplexOperation, MultiplexRequest, OPCODE_TEXT, RangeParams, SubscriptionRequest, push_frame_header,
};
use streamcast_shards::ConnId;

use crate::app::{ConnectionSession, PubSubSessionHandler, PubSubShardEngine};
use crate::handover::{SessionPosition, UPGRADE_CLOSE};

/// Appends a request as a client would send it, with a masking key of zeros.
fn push_request(input: &mut Vec<u8>, id: u32, operation: MultiplexOperation) {
    let (text, start) = (MultiplexRequest { id, operation }.encode(), input.len());
    push_frame_header(input, OPCODE_TEXT, text.len());
    input[start + 1] |= 0x80;
    input.extend_from_slice(&[0; 4]);
    input.extend_from_slice(text.as_bytes());
}

/// Replaces the start of `request` by `position`.
fn resume_at(request: &mut SubscriptionRequest, position: SessionPosition, skips_backfills: bool) {
    let Ok(mut target) = request.target() else { return };
    position.apply_to(&mut target);
    request.parameters.retain(|name, _| name != "offset" && !RangeParams::NAMES.contains(&name.as_str()));
    let offset = position.next_offset.map(|offset| format!("offset={offset}"));
    for parameter in target.range.query().chain(offset).chain(skips_backfills.then(|| "backfills=false".to_owned())) {
        request.parameters.extend(parameter.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned())));
    }
}

impl PubSubSessionHandler {
    /// Moves the output of a carrier's channels to its own, and returns the frames that request them again. A
    /// subscription in the middle of a snapshot is closed instead.
    pub(crate) fn export_subscriptions(&mut self, engine: &mut PubSubShardEngine, carrier: ConnId) -> Vec<u8> {
        let Some(ConnectionSession::Carrier(session)) = engine.session(carrier) else { return Vec::new() };
        let (channels, mut input): (Vec<_>, _) = (session.subscriptions.values().copied().collect(), Vec::new());
        for id in channels {
            if engine.is_closing(id) {
                continue;
            }
            // A change that has been applied but not acknowledged still has the position at which it resumes.
            let is_changing = self.handover.position(id).is_some();
            let skips_backfills =
                matches!(engine.session(id), Some(ConnectionSession::Subscriber(it)) if it.skips_backfills);
            let position = self.leave_for_handover(engine, id).ok().filter(|_| !is_changing);
            let Some((state, position)) = self.channels.by_conn.get_mut(&id).zip(position) else {
                engine.retract_pages(id, |_| true);
                engine.close(id, UPGRADE_CLOSE.0, UPGRADE_CLOSE.1);
                continue;
            };
            let mut request = std::mem::take(&mut state.request);
            position.into_iter().for_each(|position| resume_at(&mut request, position, skips_backfills));
            push_request(&mut input, state.number, MultiplexOperation::Subscribe(request));
            for change in state.changes.drain(..) {
                push_request(&mut input, state.number, MultiplexOperation::Change(change));
            }
        }
        engine.drain_channels(carrier);
        input
    }
}

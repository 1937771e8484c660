//! The body of another node's response, which is passed on as it arrives.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::BoxError;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::{Interval, MissedTickBehavior, interval_at};

use super::error::ForwardError;
use super::proxy::ForwardPermit;
use crate::http::connection::activity::ConnectionTimeoutTracker;

/// Time without data after which a request is cancelled if the client has closed its side. Before that, a client may
/// half-close the connection and still get its response.
pub(super) const DISCONNECT_CHECK_DELAY: Duration = Duration::from_secs(5);

/// A response body that holds its connection open, and fails when `ended` resolves.
pub(super) struct ForwardedBody {
    body: Incoming,
    _permit: ForwardPermit,
    ended: Option<BoxFuture<'static, ()>>,
    activity: Option<Arc<ConnectionTimeoutTracker>>,
    idle: Interval,
    is_event_stream: bool,
    is_between_events: bool,
}

impl ForwardedBody {
    pub(super) fn new(
        body: Incoming,
        permit: ForwardPermit,
        ended: BoxFuture<'static, ()>,
        activity: Option<Arc<ConnectionTimeoutTracker>>,
        is_event_stream: bool,
    ) -> Self {
        let mut idle = interval_at((Instant::now() + DISCONNECT_CHECK_DELAY).into(), DISCONNECT_CHECK_DELAY);
        idle.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (ended, is_between_events) = (Some(ended), is_event_stream);
        Self { body, _permit: permit, ended, activity, idle, is_event_stream, is_between_events }
    }
}

impl Body for ForwardedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = &mut *self;
        if this.ended.as_mut().is_none_or(|ended| ended.as_mut().poll(cx).is_ready()) {
            this.ended = None;
            // An event stream may end after any event. Any other response must not look complete.
            return Poll::Ready((!this.is_between_events).then(|| Err(ForwardError::Interrupted.into())));
        }
        let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(cx) else {
            // A selective filter can match nothing for minutes, so waiting for the other node is not idleness.
            while this.idle.poll_tick(cx).is_ready() {
                if let Some(activity) = &this.activity {
                    activity.on_bytes_sent(Instant::now());
                    activity.set_long_lived(true);
                }
            }
            return Poll::Pending;
        };
        this.idle.reset();
        if let Some(activity) = &this.activity {
            activity.set_long_lived(this.is_event_stream && frame.is_some());
        }
        if let Some(data) = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref()) {
            this.is_between_events = this.is_event_stream && data.ends_with(b"\n\n");
        }
        Poll::Ready(frame.map(|frame| frame.map_err(BoxError::from)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

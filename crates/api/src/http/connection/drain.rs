//! Drains request bodies that a handler left unread, so that the connection can be reused.
//!
//! An unread body blocks the next request on the connection. A short remainder is read and discarded; otherwise the
//! response gets `Connection: close`.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::body::Bytes;
use axum::http::HeaderMap;
use axum::http::header::EXPECT;
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::sync::oneshot;

use super::activity::ConnectionTimeoutTracker;
use super::idle::IdleState;

/// A connection that waits for its request body counts as idle until it has received this many more bytes.
const MIN_UPLOAD_PROGRESS_BYTES: usize = 4 << 10;

/// Maximum number of unread body bytes that are discarded to keep a connection alive.
const MAX_DRAIN_BYTES: usize = 256 << 10;

/// A request body that returns its unread remainder to a [`RequestBodyDrainGuard`] when dropped.
pub(crate) struct DrainableBody {
    /// The wrapped request body; `None` once it has ended.
    body: Option<Incoming>,
    /// The unread body of a request that came through no socket.
    local: Option<Bytes>,
    /// True if the client sent `Expect: 100-continue` and is still waiting for that response, which is sent when the
    /// request body is first read.
    awaits_continue: bool,
    return_to: Option<oneshot::Sender<UnreadRequestBody>>,
    activity: Arc<ConnectionTimeoutTracker>,
    /// Bytes received since the connection became idle by waiting for the body; `None` if it is not idle.
    received_while_idle: Option<usize>,
}

/// Receives the part of a request body that the handler did not read.
pub(crate) struct RequestBodyDrainGuard(oneshot::Receiver<UnreadRequestBody>);

struct UnreadRequestBody {
    body: Incoming,
    awaits_continue: bool,
}

/// Wraps a request body, and returns the guard that drains it after the handler has finished.
pub(crate) fn track_body(
    headers: &HeaderMap,
    body: Incoming,
    activity: Arc<ConnectionTimeoutTracker>,
) -> (DrainableBody, RequestBodyDrainGuard) {
    let (return_to, receiver) = oneshot::channel();
    let body = (!body.is_end_stream()).then_some(body);
    (
        DrainableBody {
            body,
            local: None,
            awaits_continue: headers.contains_key(EXPECT),
            return_to: Some(return_to),
            activity,
            received_while_idle: None,
        },
        RequestBodyDrainGuard(receiver),
    )
}

impl RequestBodyDrainGuard {
    /// Discards the unread remainder of the body within `timeout`, during which the connection is idle. Returns true if
    /// the connection can carry another request.
    pub(crate) async fn drain(mut self, timeout: Duration, idle: &IdleState) -> bool {
        let Ok(UnreadRequestBody { mut body, awaits_continue }) = self.0.try_recv() else { return true };
        if awaits_continue || body.size_hint().lower() > MAX_DRAIN_BYTES as u64 {
            return false;
        }
        idle.set_awaiting_peer(Instant::now());
        let reading = async {
            let mut read = 0;
            while let Some(frame) = body.frame().await {
                let Ok(frame) = frame else { return false };
                read += frame.data_ref().map_or(0, Bytes::len);
                if read > MAX_DRAIN_BYTES {
                    return false;
                }
            }
            true
        };
        tokio::time::timeout(timeout, reading).await.unwrap_or(false)
    }
}

impl DrainableBody {
    /// Returns the body of a request that is made within the process.
    pub(crate) fn from_bytes(bytes: Bytes, activity: Arc<ConnectionTimeoutTracker>) -> Self {
        Self {
            body: None,
            local: Some(bytes),
            awaits_continue: false,
            return_to: None,
            activity,
            received_while_idle: None,
        }
    }
}

impl Body for DrainableBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        self.awaits_continue = false;
        let Some(body) = &mut self.body else {
            return Poll::Ready(self.local.take().map(|bytes| Ok(Frame::data(bytes))));
        };
        let polled = Pin::new(body).poll_frame(cx);
        if matches!(polled, Poll::Ready(None | Some(Err(_)))) {
            self.body = None;
        }
        match (&polled, self.received_while_idle) {
            (Poll::Pending, None) => {
                self.received_while_idle = Some(0);
                self.activity.idle.set_awaiting_peer(Instant::now());
            }
            (Poll::Ready(frame), Some(before)) => {
                let data = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
                let received = before + data.map_or(0, Bytes::len);
                self.received_while_idle = Some(received);
                if received >= MIN_UPLOAD_PROGRESS_BYTES || self.is_end_stream() {
                    self.received_while_idle = None;
                    self.activity.idle.set_busy();
                }
            }
            _ => {}
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.local.is_none() && self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body
            .as_ref()
            .map_or_else(|| SizeHint::with_exact(self.local.as_ref().map_or(0, Bytes::len) as u64), Body::size_hint)
    }
}

impl Drop for DrainableBody {
    fn drop(&mut self) {
        if let (Some(body), Some(return_to)) =
            (self.body.take().filter(|body| !body.is_end_stream()), self.return_to.take())
        {
            // The connection may already have closed, in which case the unread body is simply dropped.
            let _ = return_to.send(UnreadRequestBody { body, awaits_continue: self.awaits_continue });
        }
    }
}

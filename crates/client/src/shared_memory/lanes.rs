//! Merges the rings of a connection's subscriptions with its socket.
//!
//! A subscription's messages alternate between the two. The broker writes a detach frame before it sends on the socket
//! again, so a message from the socket is held until its subscription's ring has been read up to that frame.

use std::collections::BTreeMap;
use std::io;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use streamcast_proto::{ControlMessage, MultiplexOperation, MultiplexRequest, RingNotice, json};

use super::reader::RingReader;
use crate::address::RingWait;
use crate::connection::{DataFrame, WebSocketLink};
use crate::error::ClientError;

/// Time for which a reader spins before it lets the runtime poll sockets and run other tasks.
const SPIN_TIME: Duration = Duration::from_micros(20);

/// Chunks after which a reader that never waits does the same.
const MAX_CHUNKS_WITHOUT_YIELD: u32 = 64;

type Received = Result<DataFrame, ClientError>;

/// The id of a subscription; `None` unless the connection is multiplexed.
type LaneId = Option<u32>;

/// A message from the socket.
enum Held {
    Frame(LaneId, DataFrame),
    Closed(LaneId, DataFrame),
    Notice(RingNotice),
    /// The end of the connection, which follows the rows of every ring.
    End(ClientError),
}

pub(crate) struct RingLanes {
    wait: RingWait,
    rings: Vec<(LaneId, RingReader)>,
    /// Index of the ring that was read last. Only that one can have whole frames that were copied.
    current: usize,
    held: Option<Held>,
    /// The subscriptions that were overrun, with the number of missed messages. Theirs are dropped until they close.
    overrun: BTreeMap<LaneId, u64>,
    /// The last selector on the socket, and the last that the caller was given.
    selected: LaneId,
    announced: LaneId,
    /// A message that follows the selector that was returned last.
    announced_next: Option<DataFrame>,
    /// Number of chunks since the task last yielded.
    chunks: u32,
}

impl RingLanes {
    pub(crate) fn new(wait: RingWait) -> Self {
        Self {
            wait,
            rings: Vec::new(),
            current: 0,
            held: None,
            overrun: BTreeMap::new(),
            selected: None,
            announced: None,
            announced_next: None,
            chunks: 0,
        }
    }

    /// Polls for the next message, as the socket alone would have delivered it.
    #[inline]
    pub(crate) fn poll_next(&mut self, link: &mut WebSocketLink, cx: &mut Context<'_>) -> Poll<Received> {
        match self.next_copied() {
            Some(received) => Poll::Ready(received),
            None => self.poll_sources(link, cx),
        }
    }

    #[inline]
    fn next_copied(&mut self) -> Option<Received> {
        if let Some(frame) = self.announced_next.take() {
            return Some(Ok(frame));
        }
        let (id, ring) = self.rings.get_mut(self.current)?;
        let (id, received) = (*id, ring.next_frame()?);
        Some(received.map(|frame| self.announce(id, frame)))
    }

    /// Returns `frame`, or first the selector of its subscription.
    #[inline]
    fn announce(&mut self, id: LaneId, frame: DataFrame) -> DataFrame {
        match id.filter(|_| std::mem::replace(&mut self.announced, id) != id) {
            Some(id) => {
                self.announced_next = Some(frame);
                DataFrame::Text(id.to_string().into())
            }
            None => frame,
        }
    }

    fn poll_sources(&mut self, link: &mut WebSocketLink, cx: &mut Context<'_>) -> Poll<Received> {
        let mut has_spun = false;
        loop {
            if self.chunks >= MAX_CHUNKS_WITHOUT_YIELD {
                return self.yield_now(cx);
            }
            // After a spin, the row that ended it comes before the socket.
            if self.held.is_none() && !std::mem::take(&mut has_spun) {
                self.held = self.poll_socket(link, cx);
            }
            let unread = self.next_unread();
            if let Some(index) = unread {
                (self.current, self.chunks) = (index, self.chunks + 1);
                if let Err(missed) = self.rings[index].1.refill()
                    && let Some(frame) = self.on_overrun(link, missed)
                {
                    return Poll::Ready(Ok(frame));
                }
                match self.next_copied() {
                    Some(received) => return Poll::Ready(received),
                    None => continue,
                }
            }
            if let Some(held) = self.held.take() {
                match self.release(link, held) {
                    Some(received) => return Poll::Ready(received),
                    None => continue,
                }
            }
            if self.wait == RingWait::Sleep || !self.rings.iter().any(|(_, ring)| ring.is_attached()) {
                self.rings.retain(|(_, ring)| !ring.is_finished());
                self.rings.iter().for_each(|(_, ring)| ring.register(cx.waker()));
                if !self.has_input() {
                    self.chunks = 0;
                    return Poll::Pending;
                }
            // The caller may have answered the last rows through a task that waits for this thread.
            } else if self.chunks == 0 && self.spin() {
                has_spun = true;
            } else {
                return self.yield_now(cx);
            }
        }
    }

    fn yield_now(&mut self, cx: &Context<'_>) -> Poll<Received> {
        self.chunks = 0;
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn has_input(&self) -> bool {
        self.rings.iter().any(|(_, ring)| ring.has_input())
    }

    /// Spins for a bounded time. Returns whether a ring has input.
    fn spin(&self) -> bool {
        let started = Instant::now();
        while !self.has_input() {
            if started.elapsed() >= SPIN_TIME {
                return false;
            }
        }
        true
    }

    /// Returns the index of the ring to read next: in turn, among those whose bytes precede the held message.
    fn next_unread(&self) -> Option<usize> {
        let precedes = |lane: LaneId| match &self.held {
            None | Some(Held::End(_)) => true,
            Some(Held::Frame(id, _) | Held::Closed(id, _) | Held::Notice(RingNotice { id, .. })) => *id == lane,
        };
        let mut indexes = (1..=self.rings.len()).map(|step| (self.current + step) % self.rings.len());
        indexes.find(|index| precedes(self.rings[*index].0) && self.rings[*index].1.has_input())
    }

    fn poll_socket(&mut self, link: &mut WebSocketLink, cx: &mut Context<'_>) -> Option<Held> {
        loop {
            let text = match link.poll_next(cx) {
                Poll::Pending => return None,
                Poll::Ready(Err(error)) => return Some(Held::End(error)),
                Poll::Ready(Ok(DataFrame::Text(text))) if !text.starts_with('[') => text,
                Poll::Ready(Ok(frame)) => return Some(Held::Frame(self.selected, frame)),
            };
            if let Ok(id) = text.parse() {
                self.selected = Some(id);
                continue;
            }
            let control = text.starts_with(r#"{"control":"#).then(|| json::deserialize(text.as_str()).ok());
            return Some(match control.flatten() {
                Some(ControlMessage::Ring(notice)) => Held::Notice(notice),
                Some(ControlMessage::Closed { .. }) => Held::Closed(self.selected, DataFrame::Text(text)),
                _ => Held::Frame(self.selected, DataFrame::Text(text)),
            });
        }
    }

    /// Handles a message whose ring has been read, and returns what the caller gets of it.
    fn release(&mut self, link: &mut WebSocketLink, held: Held) -> Option<Received> {
        match held {
            Held::End(error) => {
                self.rings.clear();
                Some(Err(error))
            }
            Held::Frame(id, frame) => (!self.overrun.contains_key(&id)).then(|| Ok(self.announce(id, frame))),
            Held::Closed(id, frame) => {
                self.rings.retain(|(other, _)| *other != id);
                let frame = self.overrun.remove(&id).map_or(frame, DataFrame::Overrun);
                Some(Ok(self.announce(id, frame)))
            }
            Held::Notice(notice) => self.attach(link, notice).err().map(|error| Err(ClientError::SharedMemory(error))),
        }
    }

    fn attach(&mut self, link: &mut WebSocketLink, notice: RingNotice) -> io::Result<()> {
        let missing = || io::Error::other("the ring's file did not arrive");
        let file = notice.file.then(|| link.take_file().ok_or_else(missing)).transpose()?;
        if self.overrun.contains_key(&notice.id) {
            return Ok(());
        }
        if let Some(file) = file {
            self.rings.retain(|(id, _)| *id != notice.id);
            self.rings.push((notice.id, RingReader::open(file, self.wait)?));
        }
        self.rings.iter_mut().find(|(id, _)| *id == notice.id).ok_or_else(missing)?.1.attach(notice);
        Ok(())
    }

    /// Ends the subscription of the current ring. On a multiplexed connection, that is reported once the broker has
    /// freed its id.
    fn on_overrun(&mut self, link: &mut WebSocketLink, missed: u64) -> Option<DataFrame> {
        let (lane, _) = self.rings.swap_remove(self.current);
        self.overrun.insert(lane, missed);
        let Some(id) = lane else { return Some(DataFrame::Overrun(missed)) };
        link.queue(MultiplexRequest { id, operation: MultiplexOperation::Unsubscribe }.encode());
        None
    }
}

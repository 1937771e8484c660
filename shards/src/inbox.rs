//! A shard's message queue, with an eventfd for wakeups.
//!
//! Senders write to the eventfd only while the shard sleeps, so a message to a busy shard costs no system call. The
//! eventfd is never read: a multishot poll reports every write.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crossbeam_channel::{Receiver, Sender, TryRecvError, unbounded};

struct InboxWakeupSignal {
    /// True while the shard sleeps and wants to be woken.
    asleep: AtomicBool,
    eventfd: Arc<OwnedFd>,
    /// Total size of the queued messages, as declared by their senders.
    queued_bytes: AtomicU64,
}

/// Sending half of a shard's inbox. Cheap to clone; never blocks.
pub struct ShardInboxSender<M> {
    queue: Sender<(M, u64)>,
    urgent: Sender<M>,
    shared: Arc<InboxWakeupSignal>,
}

impl<M> Clone for ShardInboxSender<M> {
    fn clone(&self) -> Self {
        Self { queue: self.queue.clone(), urgent: self.urgent.clone(), shared: Arc::clone(&self.shared) }
    }
}

impl<M> ShardInboxSender<M> {
    /// Queues a message whose approximate size is `bytes`. The message is dropped if the shard has stopped.
    pub fn send(&self, message: M, bytes: usize) {
        self.shared.queued_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        if self.queue.send((message, bytes as u64)).is_ok() {
            self.wake();
        }
    }

    /// Queues a message ahead of all normal messages, which may amount to seconds of work.
    pub fn send_urgent(&self, message: M) {
        if self.urgent.send(message).is_ok() {
            self.wake();
        }
    }

    fn wake(&self) {
        if self.shared.asleep.swap(false, Ordering::SeqCst) {
            signal(&self.shared.eventfd);
        }
    }

    /// Returns the declared size of the queued messages. Senders check it before adding bulk data.
    #[must_use]
    pub fn queued_bytes(&self) -> u64 {
        self.shared.queued_bytes.load(Ordering::Relaxed)
    }
}

/// Receiving half of a shard's inbox.
pub struct ShardInbox<M> {
    queue: Receiver<(M, u64)>,
    urgent: Receiver<M>,
    shared: Arc<InboxWakeupSignal>,
    eventfd: Option<Arc<OwnedFd>>,
}

impl<M> ShardInbox<M> {
    /// Returns the next message without blocking, urgent messages first.
    pub fn take(&self) -> Option<M> {
        if let Ok(message) = self.urgent.try_recv() {
            return Some(message);
        }
        match self.queue.try_recv() {
            Ok((message, bytes)) => {
                self.shared.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
                Some(message)
            }
            Err(TryRecvError::Empty | TryRecvError::Disconnected) => None,
        }
    }

    /// Takes the eventfd that wakes the sleeping shard. Returns `None` after the first call.
    pub(crate) fn take_eventfd(&mut self) -> Option<Arc<OwnedFd>> {
        self.eventfd.take()
    }

    /// Returns whether no message is queued.
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.urgent.is_empty()
    }

    /// Requests a wakeup on the next message. Returns `false` if a message is already queued, in which case the shard
    /// must not sleep.
    #[must_use]
    pub(crate) fn prepare_sleep(&self) -> bool {
        self.shared.asleep.store(true, Ordering::SeqCst);
        if self.is_empty() {
            return true;
        }
        self.shared.asleep.store(false, Ordering::SeqCst);
        false
    }
}

/// Creates a shard inbox and its sender.
///
/// # Errors
/// If the eventfd cannot be created.
pub fn shard_inbox<M>() -> io::Result<(ShardInboxSender<M>, ShardInbox<M>)> {
    let ((sender, receiver), (urgent_sender, urgent)) = (unbounded(), unbounded());
    // SAFETY: `eventfd` takes no pointers.
    let fd = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is valid and has no other owner.
    let eventfd = Arc::new(unsafe { OwnedFd::from_raw_fd(fd) });
    let queued_bytes = AtomicU64::new(0);
    let shared =
        Arc::new(InboxWakeupSignal { asleep: AtomicBool::new(false), eventfd: Arc::clone(&eventfd), queued_bytes });
    let sender = ShardInboxSender { queue: sender, urgent: urgent_sender, shared: Arc::clone(&shared) };
    Ok((sender, ShardInbox { queue: receiver, urgent, shared, eventfd: Some(eventfd) }))
}

fn signal(eventfd: &OwnedFd) {
    let one = 1_u64.to_ne_bytes();
    // SAFETY: `one` is valid for eight bytes. The write cannot fail until the counter nears 2^64.
    unsafe { libc::write(eventfd.as_raw_fd(), one.as_ptr().cast(), one.len()) };
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads and resets the eventfd counter.
    fn read_wakeups(eventfd: &OwnedFd) -> u64 {
        let mut count = [0; 8];
        // SAFETY: `count` is writable for eight bytes.
        let read = unsafe { libc::read(eventfd.as_raw_fd(), count.as_mut_ptr().cast(), count.len()) };
        if read == 8 { u64::from_ne_bytes(count) } else { 0 }
    }

    #[test]
    fn only_sleeping_shard_is_woken_and_only_once() {
        let (sender, mut inbox) = shard_inbox().unwrap();
        let eventfd = inbox.take_eventfd().unwrap();
        sender.send(1, 10);
        assert!(!inbox.prepare_sleep(), "slept on a message");
        assert_eq!((inbox.take(), sender.queued_bytes()), (Some(1), 0));
        assert_eq!(read_wakeups(&eventfd), 0);
        assert!(inbox.prepare_sleep());
        sender.send(2, 10);
        sender.send(3, 10);
        assert_eq!(read_wakeups(&eventfd), 1);
        assert_eq!((inbox.take(), inbox.take(), inbox.take()), (Some(2), Some(3), None));
    }

    #[test]
    fn urgent_message_is_received_first_and_wakes_shard() {
        let (sender, mut inbox) = shard_inbox().unwrap();
        let eventfd = inbox.take_eventfd().unwrap();
        assert!(inbox.prepare_sleep());
        sender.send_urgent(1);
        assert!(read_wakeups(&eventfd) == 1 && !inbox.prepare_sleep());
        sender.send(3, 10);
        sender.send_urgent(2);
        assert_eq!(std::iter::from_fn(|| inbox.take()).collect::<Vec<_>>(), [1, 2, 3]);
    }

    #[test]
    fn message_to_stopped_shard_is_dropped() {
        let (sender, inbox) = shard_inbox().unwrap();
        assert!(inbox.prepare_sleep());
        drop(inbox);
        sender.send(1, 1);
        sender.send(2, 1);
    }
}

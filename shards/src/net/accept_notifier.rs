//! A thread that watches all listeners with epoll and notifies shards of pending connections.
//!
//! Listeners must not be polled with io_uring. The kernel tears rings down asynchronously after the process exits, and
//! until then an in-flight request keeps the listening socket open. After a kill, clients would connect to that socket
//! and be reset. An epoll set holds no such reference.

use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use streamcast_sys::confine_current_thread;

use crate::driver::ShardCommand;
use crate::inbox::ShardInboxSender;
use crate::net::epoll::EpollSet;

/// Handle to the epoll set of listeners. Each listener notifies its shard once and must then be re-armed.
#[derive(Clone)]
pub struct AcceptNotifier {
    epoll: EpollSet,
    /// Closing it ends the thread.
    _stop: Arc<UnixStream>,
}

/// Token of the event that ends the thread. Any other token is a shard index.
const STOP_TOKEN: usize = usize::MAX;

impl AcceptNotifier {
    /// Starts the notifier thread on `cores`. It holds `guard`, and runs until the last handle is dropped.
    ///
    /// # Errors
    /// If the epoll instance or the thread cannot be created.
    pub fn start<R: Send + 'static>(
        inboxes: Vec<ShardInboxSender<ShardCommand<R>>>,
        cores: Vec<usize>,
        guard: impl Send + 'static,
    ) -> io::Result<Self> {
        let epoll = EpollSet::new()?;
        let (watched, (stop, stopped)) = (epoll.clone(), UnixStream::pair()?);
        let notifier = Self { epoll, _stop: Arc::new(stop) };
        notifier.control(libc::EPOLL_CTL_ADD, stopped.as_raw_fd(), STOP_TOKEN)?;
        std::thread::Builder::new().name("doorbell".to_owned()).spawn(move || {
            let _held = (guard, stopped);
            confine_current_thread(&cores);
            watch(&watched, &inboxes);
        })?;
        Ok(notifier)
    }

    /// Registers a listener. Shard `shard` is notified as soon as a connection is pending.
    pub(crate) fn watch(&self, listener: &impl AsRawFd, shard: usize) -> io::Result<()> {
        self.control(libc::EPOLL_CTL_ADD, listener.as_raw_fd(), shard)
    }

    /// Re-arms a listener after a notification.
    pub(crate) fn rearm(&self, listener: &impl AsRawFd, shard: usize) -> io::Result<()> {
        self.control(libc::EPOLL_CTL_MOD, listener.as_raw_fd(), shard)
    }

    fn control(&self, operation: i32, listener: RawFd, shard: usize) -> io::Result<()> {
        self.epoll.control(operation, listener, libc::EPOLLIN | libc::EPOLLONESHOT, shard as u64)
    }
}

fn watch<R>(epoll: &EpollSet, inboxes: &[ShardInboxSender<ShardCommand<R>>]) {
    const EVENTS: usize = 64;
    let mut events = [libc::epoll_event { events: 0, u64: 0 }; EVENTS];
    loop {
        // SAFETY: `events` has capacity for `EVENTS` entries.
        let count = unsafe { libc::epoll_wait(epoll.as_raw_fd(), events.as_mut_ptr(), EVENTS as i32, -1) };
        if count < 0 {
            let error = io::Error::last_os_error();
            assert!(error.kind() == io::ErrorKind::Interrupted, "epoll_wait on the listeners failed: {error}");
        }
        for event in events.iter().take(usize::try_from(count).unwrap_or(0)) {
            let shard = event.u64 as usize;
            if shard == STOP_TOKEN {
                return;
            }
            if let Some(inbox) = inboxes.get(shard) {
                inbox.send_urgent(ShardCommand::Accept);
            }
        }
    }
}

//! Waits for the broker's futures in synchronous code.

use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};

struct ThreadWaker(Thread);

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Blocks the calling thread until a future of this crate completes. Needs no async runtime.
///
/// This function and the `_blocking` methods deadlock in a route or an [`Authorization`](crate::Authorization), because
/// those run on a thread of the broker.
///
/// # Examples
///
/// ```
/// use streamcast_uring::{Broker, StreamConfig, block_on};
///
/// # let directory = tempfile::tempdir()?;
/// let broker = Broker::builder(directory.path()).listen("127.0.0.1:0".parse()?).start_blocking()?;
/// let events = block_on(broker.open_stream(StreamConfig::durable("events")))?;
/// assert_eq!(events.send_blocking(&serde_json::json!({"kind": "start"}))?, Some(1));
/// broker.shutdown_blocking()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn block_on<F: Future>(future: F) -> F::Output {
    // Inside a Tokio task, an exhausted scheduling budget would keep the future pending forever.
    let mut future = std::pin::pin!(tokio::task::unconstrained(future));
    let waker = Waker::from(Arc::new(ThreadWaker(thread::current())));
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park(),
        }
    }
}

//! Starts a shard thread: sets up its I/O backend, pins it and runs the event loop.
//!
//! With io_uring, the loop runs inside a glommio executor but waits on its own ring, with one system call per wait.
//! glommio 0.9 needs about a dozen system calls to sleep and wake, and can park with runnable tasks if its latency ring
//! has a completion just as it starts running them. A shard does one thing at a time and needs no tasks.

use std::io;
use std::net::TcpListener;
use std::os::unix::net::UnixListener;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use glommio::{LocalExecutor, LocalExecutorBuilder, Placement, PoolPlacement};
use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_sys::{ShardWriterYieldFlags, request_time_slice, try_pin_current_thread};

use crate::connection::limit::ConnectionLimit;
use crate::driver::{App, HttpHandoffCallback, ShardCommand, ShardHandle};
use crate::engine::{ShardEngine, ShardSettings};
use crate::inbox::ShardInbox;
use crate::net::accept_notifier::AcceptNotifier;
use crate::net::backend::{IoBackend, Reactor};
use crate::net::probe::IoUringProbeError;
use crate::shard::ShardEventLoop;

/// Size of the glommio executor's rings, which are almost unused.
const RING_ENTRIES: usize = 32;
/// glommio's preemption timer, set to effectively never. If it expired before the shard's task started, as can happen
/// on a loaded machine, the executor would park forever.
const PREEMPT_AFTER: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// Scheduler time slice requested by a shard. It is longer than the writer's, so that a writer on the same core
/// preempts the shard when an fsync completes.
const SLICE_NS: u64 = 300_000;
/// Memory that glommio locks for file I/O, which shards do not use.
const IO_MEMORY_BYTES: usize = 64 * 1024;

/// Everything needed to start a shard.
pub struct ShardSpawnOptions<R> {
    /// Index of this shard in `peers`.
    pub index: usize,
    /// CPU core to pin the shard thread to.
    pub core: usize,
    /// Listening sockets that this shard accepts from.
    pub listeners: Vec<TcpListener>,
    /// A Unix socket that this shard also accepts from. Its connections are spread over all shards, and never use TLS.
    pub unix_listener: Option<UnixListener>,
    /// Notifies the shard of pending connections.
    pub accept_notifier: AcceptNotifier,
    /// Receives a message once the shard accepts connections. Dropped without a message if startup fails.
    pub ready: mpsc::Sender<()>,
    /// The shard's memory limits, connection limits and timeouts.
    pub settings: ShardSettings,
    /// Receiving half of the shard's inbox.
    pub inbox: ShardInbox<ShardCommand<R>>,
    /// Handles of all shards, including this one.
    pub peers: Vec<ShardHandle<R>>,
    /// Receives connections that are not WebSocket upgrades, or need TLS.
    pub handoff: HttpHandoffCallback,
    /// The limit on the connections of all shards and of the HTTP server.
    pub limit: Arc<ConnectionLimit>,
    /// Signals through which the shard and the journal writer take turns, if they run on the same CPU core.
    pub shared: Option<Arc<ShardWriterYieldFlags>>,
}

/// Starts a shard on a new thread, where `make_app` builds its application.
///
/// # Errors
/// If the thread cannot be spawned. Later startup failures are returned through the join handle.
pub fn spawn_shard<A: App>(
    setup: ShardSpawnOptions<A::Remote>,
    make_app: impl FnOnce(&mut ShardEngine<A::Session>) -> A + Send + 'static,
) -> io::Result<JoinHandle<io::Result<()>>> {
    std::thread::Builder::new().name(format!("shard-{}", setup.index)).spawn(move || {
        let (executor, engine, reactor) = match open_backend(setup.index, setup.settings.clone()) {
            Err(error) if setup.settings.io == IoBackend::Auto => {
                tracing::warn!(shard = setup.index, %error, "cannot use io_uring; falling back to epoll");
                open_backend(setup.index, ShardSettings { io: IoBackend::Epoll, ..setup.settings.clone() })?
            }
            opened => opened?,
        };
        try_pin_current_thread(&[setup.core]);
        request_time_slice(SLICE_NS);
        let run = || ShardEventLoop::new(setup, engine, reactor, make_app)?.run();
        match executor {
            Some(executor) => executor.run(async { run() }),
            None => run(),
        }
    })
}

/// Creates everything that depends on `settings.io`. There is no executor with epoll, because glommio needs io_uring.
fn open_backend<S>(
    index: usize,
    settings: ShardSettings,
) -> io::Result<(Option<LocalExecutor>, ShardEngine<S>, Reactor)> {
    let executor = (settings.io != IoBackend::Epoll).then(|| make_executor(index)).transpose()?;
    let engine = ShardEngine::new(settings).map_err(explain_memlock)?;
    let reactor = Reactor::new(engine.epoll.clone()).map_err(explain_memlock)?;
    Ok((executor, engine, reactor))
}

fn make_executor(index: usize) -> io::Result<LocalExecutor> {
    // The caller pins the thread. glommio's placement reads the topology of every CPU from /sys and fails if any of it
    // is missing.
    LocalExecutorBuilder::new(Placement::Unbound)
        .name(&format!("shard-{index}"))
        .io_memory(IO_MEMORY_BYTES)
        .ring_depth(RING_ENTRIES)
        .preempt_timer(PREEMPT_AFTER)
        .blocking_thread_pool_placement(PoolPlacement::Unbound(1))
        .make()
        .map_err(|error| io::Error::other(format!("cannot start the executor: {}", explain_memlock(error.into()))))
}

/// Replaces `ENOMEM` from ring setup with a message about `RLIMIT_MEMLOCK`, which limits ring memory.
fn explain_memlock(error: io::Error) -> io::Error {
    if error.raw_os_error() != Some(libc::ENOMEM) {
        return error;
    }
    io::Error::other(IoUringProbeError::Memlock.with_help().to_string())
}

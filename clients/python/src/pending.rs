//! Runs the client's futures for a blocking caller or for an asyncio event loop.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use pyo3::IntoPyObjectExt as _;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use tokio::runtime::{Builder, Handle};

/// Longest time for which a blocking call leaves a signal such as Ctrl-C unhandled.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(50);

/// Locks a mutex whose contents stay consistent if a holder panics.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The thread that does a client's I/O. It ends with the last object of that client.
pub(crate) struct Runtime {
    handle: Handle,
    owned: Option<tokio::runtime::Runtime>,
    process: u32,
}

impl Runtime {
    pub(crate) fn start() -> PyResult<Arc<Self>> {
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("streamcast").enable_all().build()?;
        Ok(Arc::new(Self { handle: runtime.handle().clone(), owned: Some(runtime), process: std::process::id() }))
    }

    pub(crate) fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Blocks without the GIL until `future` is ready or a signal handler raises an exception.
    pub(crate) fn block_on<T: Send>(
        &self,
        py: Python<'_>,
        mut future: impl Future<Output = T> + Send + Unpin,
    ) -> PyResult<T> {
        self.check_process()?;
        loop {
            let waited = async { tokio::time::timeout(SIGNAL_INTERVAL, &mut future).await };
            match py.detach(|| self.handle.block_on(waited)) {
                Ok(output) => return Ok(output),
                Err(_) => py.check_signals()?,
            }
        }
    }

    /// A forked process has no I/O thread, and would wait forever.
    fn check_process(&self) -> PyResult<()> {
        match self.process == std::process::id() {
            true => Ok(()),
            false => Err(PyRuntimeError::new_err("a client cannot be used after a fork; create one in this process")),
        }
    }

    /// Wraps a future that the caller polls itself.
    pub(crate) fn pending<T>(self: &Arc<Self>, future: impl Future<Output = PyResult<T>> + Send + 'static) -> Pending
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let future = future.map(|output| Box::new(move |py: Python<'_>| output?.into_py_any(py)) as Output);
        Pending { future: Mutex::new(Some(future.boxed())), runtime: Arc::clone(self) }
    }

    /// Like [`Self::pending`], but runs the future on the I/O thread. Dropping the result cancels it.
    pub(crate) fn spawn<T>(self: &Arc<Self>, future: impl Future<Output = PyResult<T>> + Send + 'static) -> Pending
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        self.pending(async move {
            let mut task = tokio::task::JoinSet::new();
            task.spawn(future);
            let joined = task.join_next().await.and_then(Result::ok);
            joined.unwrap_or_else(|| Err(PyRuntimeError::new_err("the client's task has panicked")))
        })
    }
}

impl Drop for Runtime {
    fn drop(&mut self) {
        match self.owned.take() {
            Some(runtime) if self.check_process().is_ok() => runtime.shutdown_background(),
            // The parent process shares the runtime's descriptors.
            inherited => std::mem::forget(inherited),
        }
    }
}

/// Converts a future's result once the GIL is held.
type Output = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

/// Calls a Python function from any thread.
struct CallbackWaker(Py<PyAny>);

impl Wake for CallbackWaker {
    fn wake(self: Arc<Self>) {
        // The call fails only if the event loop has closed, and then nothing is waiting.
        Python::try_attach(|py| drop(self.0.call0(py)));
    }
}

/// An operation that has not completed.
#[pyclass(frozen)]
pub(crate) struct Pending {
    future: Mutex<Option<BoxFuture<'static, Output>>>,
    runtime: Arc<Runtime>,
}

impl Pending {
    fn take(&self) -> PyResult<BoxFuture<'static, Output>> {
        lock(&self.future).take().ok_or_else(|| PyRuntimeError::new_err("the operation has ended"))
    }
}

#[pymethods]
impl Pending {
    fn wait(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.runtime.block_on(py, self.take()?)?(py)
    }

    /// Returns a tuple with the result, or `None` after arranging for `wake` to be called.
    fn poll(&self, py: Python<'_>, wake: Py<PyAny>) -> PyResult<Option<(Py<PyAny>,)>> {
        self.runtime.check_process()?;
        let (mut future, waker) = (self.take()?, Waker::from(Arc::new(CallbackWaker(wake))));
        let _context = self.runtime.handle.enter();
        if let Poll::Ready(output) = future.poll_unpin(&mut Context::from_waker(&waker)) {
            return Ok(Some((output(py)?,)));
        }
        *lock(&self.future) = Some(future);
        Ok(None)
    }

    fn cancel(&self) {
        drop(self.take());
    }
}

//! Starts and stops the task of each view as its stream enters and leaves service.

use std::collections::HashMap;
use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;

use streamcast_proto::DiagnosticDisplayExt as _;
use streamcast_query::{QueryEngine, StreamSource};
use streamcast_streams::StreamService;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use crate::context::ViewContext;
use crate::task::run_view;

/// Number of views that backfill or revise much history at once. The others take turns.
const MAX_LONG_SCANS: usize = 4;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Time for which a shutdown waits for tasks that are in the middle of a batch.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Aborts its task when it is dropped.
struct Task(JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Runs the views of a broker. Dropping it stops them, and blocks until they have stopped.
pub struct ViewService {
    tasks: Vec<Task>,
    runtime: Handle,
    context: Weak<ViewContext>,
    stopped: mpsc::Receiver<()>,
    /// Keeps the engine's runtime until its tasks have ended.
    _engine: Arc<QueryEngine>,
}

impl ViewService {
    /// Watches the streams of `service` on `runtime`. The views run on `engine`, and read stored rows from `source`.
    #[must_use]
    pub fn start(
        service: Arc<StreamService>,
        engine: Arc<QueryEngine>,
        source: Arc<dyn StreamSource>,
        runtime: &Handle,
    ) -> Self {
        let (alive, stopped) = mpsc::channel();
        let long_scans = Arc::new(Semaphore::new(MAX_LONG_SCANS));
        let context = Arc::new(ViewContext { service, engine: engine.clone(), source, long_scans, _alive: alive });
        let weak = Arc::downgrade(&context);
        let tasks = vec![Task(runtime.spawn(supervise(context)))];
        Self { tasks, runtime: runtime.clone(), context: weak, stopped, _engine: engine }
    }

    /// Creates the missing views of the configuration in the background, as soon as this node leads and their sources
    /// are in service.
    pub fn declare_in_background(&mut self) {
        let Some(context) = self.context.upgrade() else { return };
        self.tasks.push(Task(self.runtime.spawn(async move {
            while !context.service.manager.config().views.is_empty() {
                let shared = context.clone();
                let declare = move || shared.service.declare_configured_views();
                let is_follower = context.service.manager.is_follower();
                match streamcast_sys::spawn_blocking(declare).await {
                    Ok(Ok(())) if !is_follower => return,
                    Ok(Err(error)) if error.is_invalid_request() => {
                        return tracing::error!(error = %error.coded(), help = error.help_text(), "cannot create a configured view");
                    }
                    _ => tokio::time::sleep(RETRY_INTERVAL).await,
                }
            }
        })));
    }
}

impl Drop for ViewService {
    fn drop(&mut self) {
        self.tasks.clear();
        let _ = self.stopped.recv_timeout(STOP_TIMEOUT);
    }
}

async fn supervise(context: Arc<ViewContext>) {
    // By the generation of the view's stream.
    let mut tasks: HashMap<u64, Task> = HashMap::new();
    let table = context.service.manager.shared_table();
    loop {
        let current = table.current();
        let mut before = std::mem::take(&mut tasks);
        let mut is_complete = true;
        for served in current.served().filter(|served| served.view.is_some() && !served.is_replica) {
            let task = before.remove(&served.shared.generation).or_else(|| {
                let view = context.service.find(&served.name).ok().filter(|it| Arc::ptr_eq(&it.served, served))?;
                Some(Task(context.engine.runtime_handle().ok()?.spawn(run_view(context.clone(), view))))
            });
            is_complete &= task.is_some();
            tasks.extend(task.map(|task| (served.shared.generation, task)));
        }
        drop(before);
        let changed = table.changes.wait_for(|| (!Arc::ptr_eq(&table.current(), &current)).then_some(()));
        match is_complete {
            true => changed.await,
            false => drop(tokio::time::timeout(RETRY_INTERVAL, changed).await),
        }
    }
}

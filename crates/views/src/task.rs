//! The task of one view, which makes attempts to run it until its stream leaves service.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, select_all};
use streamcast_proto::ViewSource;
use streamcast_streams::{DurableStream, RequestError};
use streamcast_sys::{Backoff, ViewActivity, ViewStatus};

use crate::context::ViewContext;
use crate::interruption::{Interruption, Narrowing, Result};
use crate::runner::Runner;

const MIN_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// Interval at which a failed or paused view looks for an erasure, while its sources get rows.
const ERASURE_POLL: Duration = Duration::from_millis(250);

/// The state of a view that outlasts an attempt.
pub(crate) struct ViewTask {
    pub(crate) context: Arc<ViewContext>,
    pub(crate) view: Arc<DurableStream>,
    /// The commit that was under way when an attempt was cancelled. The next attempt must see its outcome.
    pub(crate) in_flight: Option<BoxFuture<'static, Result<(), RequestError>>>,
    pub(crate) narrowing: Option<Narrowing>,
    /// The value of the view's restart signal when the attempt began.
    restart: u64,
}

pub(crate) async fn run_view(context: Arc<ViewContext>, view: Arc<DurableStream>) {
    let mut restarts = view.view_signals.restarts.subscribe();
    let mut task = ViewTask { context, view, in_flight: None, narrowing: None, restart: 0 };
    loop {
        task.restart = *restarts.borrow_and_update();
        task.narrowing = None;
        tokio::select! {
            biased;
            _ = restarts.changed() => {}
            () = task.keep_running() => return,
        }
        task.view.view_signals.forming.send_replace(None);
    }
}

pub(crate) fn is_stopped(stream: &DurableStream) -> bool {
    stream.served.is_stopped.load(SeqCst)
}

impl ViewTask {
    /// Changes the view's status, unless an operation has asked for a restart and set the status itself.
    pub(crate) fn report(&self, change: impl FnOnce(&mut ViewStatus)) {
        let restart = self.view.view_signals.restarts.borrow();
        if *restart == self.restart {
            self.view.served.shared.view.update(change);
        }
    }

    fn report_problem(&self, activity: ViewActivity, reason: String) {
        self.report(|status| (status.activity, status.error, status.state_bytes) = (activity, Some(reason), 0));
    }

    /// Waits for the commit that is under way, if there is one. It continues if this future is dropped.
    pub(crate) async fn settle(&mut self) -> Result<()> {
        let Some(commit) = &mut self.in_flight else { return Ok(()) };
        let result = commit.await;
        self.in_flight = None;
        Ok(result?)
    }

    /// Returns when the broker shuts down.
    async fn keep_running(&mut self) {
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        while !self.context.service.waiters().is_stopping() {
            let started = Instant::now();
            let _ = self.settle().await;
            let Err(Interruption::Retry(reason)) = self.attempt().await else { continue };
            if started.elapsed() > MAX_BACKOFF {
                backoff.reset();
            }
            let delay = backoff.next_delay();
            if delay >= MAX_BACKOFF / 2 && streamcast_sys::should_log_blocker("view", &self.view.served.name) {
                tracing::warn!(stream = self.view.served.name, reason, "the view cannot continue, will retry");
            }
            self.report_problem(ViewActivity::Starting, reason);
            tokio::time::sleep(delay).await;
        }
    }

    /// Runs the view until it is interrupted, and waits until another attempt could succeed.
    async fn attempt(&mut self) -> Result<()> {
        let id = self.view.journal_id;
        let definition = self.context.read_journal(|journal| journal.view_definition(id))?;
        let definition = definition.ok_or_else(|| Interruption::Retry("the view was deleted".to_owned()))?;
        let mut sources = Vec::new();
        for source in &definition.sources {
            sources.push(self.open_source(source).await?);
        }
        let holes = self.last_holes(&sources)?;
        let run = async { Runner::start(self, definition, sources.clone()).await?.run().await };
        let ended = AssertUnwindSafe(run).catch_unwind().await;
        self.view.view_signals.forming.send_replace(None);
        match ended.unwrap_or_else(|_| Err(Interruption::Failed("the query engine failed".to_owned()))) {
            Err(Interruption::Narrow(narrowing)) => self.narrowing = Some(narrowing),
            Err(Interruption::Failed(reason)) => {
                // The reason may quote a row, which must not reach the log.
                let help = "`show` names the cause. Erase or amend the source row, or change the query.";
                tracing::error!(stream = self.view.served.name, help, "the view has stopped");
                self.report_problem(ViewActivity::Failed, reason);
                self.narrowing = None;
                // An erasure may remove the row, and must reach the view's earlier results in any case.
                self.wait_for_erasure(&sources, &holes).await?;
            }
            Ok(()) => self.wait_for_erasure(&sources, &holes).await?,
            retry => return retry,
        }
        Ok(())
    }

    /// Waits until the last holes of `sources` differ from `holes`, or a source leaves service.
    async fn wait_for_erasure(&mut self, sources: &[Arc<DurableStream>], holes: &[Option<i64>]) -> Result<()> {
        loop {
            let ends: Vec<i64> = sources.iter().map(|source| source.end()).collect();
            if self.last_holes(sources)? != holes || !self.wait_for_rows(sources, &ends).await {
                return Ok(());
            }
            tokio::time::sleep(ERASURE_POLL).await;
        }
    }

    fn last_holes(&self, sources: &[Arc<DurableStream>]) -> Result<Vec<Option<i64>>> {
        self.context.read_journal(|journal| sources.iter().map(|source| journal.last_hole(source.journal_id)).collect())
    }

    /// Waits until a source ends beyond its entry in `ends`. Returns false if one has stopped, or the broker does.
    async fn wait_for_rows(&mut self, sources: &[Arc<DurableStream>], ends: &[i64]) -> bool {
        let service = &self.context.service;
        select_all(sources.iter().zip(ends).map(|(source, end)| service.wait_beyond(source, *end).boxed())).await;
        !service.waiters().is_stopping() && !sources.iter().any(|source| is_stopped(source))
    }

    /// Waits until the source is in service.
    async fn open_source(&mut self, source: &ViewSource) -> Result<Arc<DurableStream>> {
        let (name, service) = (&source.name, &self.context.service);
        let is_source = |stream: &Arc<DurableStream>| stream.served.stream_id.as_ref() == Some(&source.stream_id);
        let find = || service.find(name).ok().filter(is_source);
        if let Some(stream) = find() {
            return Ok(stream);
        }
        match self.context.read_journal(|journal| journal.stream(name))? {
            Some((record, _)) if record.stream_id == source.stream_id => {
                self.report_problem(ViewActivity::Starting, format!("the source {name:?} is out of service"));
            }
            _ => self.report_problem(ViewActivity::Failed, format!("the source {name:?} is missing; restore it")),
        }
        Ok(service.manager.shared_table().changes.wait_for(find).await)
    }
}

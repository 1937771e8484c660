//! The rows of a feed or a merged replay, as Python objects.
//!
//! The source is locked only while it is polled, so one thread or task can change keys while another waits for rows.

use std::collections::{BTreeMap, HashMap};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use pyo3::exceptions::{PyStopAsyncIteration, PyStopIteration};
use pyo3::prelude::*;
use pyo3::types::PyString;
use serde_json::json;
use streamcast_client::{
    ClientError, Feed, FeedEvent, KeyChange, MergedReplay, Source, SubscribeOptions, SubscriptionId,
};
use streamcast_columnar::TableLayout;
use streamcast_proto::Schema;
use tokio::sync::Notify;

use crate::decode::{Decoder, compile_schema, plain};
use crate::errors::{from_api, from_client, invalid, undecodable};
use crate::pending::{Pending, Runtime, lock};
use crate::table::Batches;

/// A row of a stream.
#[pyclass(frozen, get_all, module = "streamcast_uring")]
pub(crate) struct Row {
    stream: Py<PyString>,
    offset: Option<u64>,
    timestamp: Option<i64>,
    data: Py<PyAny>,
}

#[pymethods]
impl Row {
    fn __getitem__<'py>(&self, column: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
        self.data.bind(column.py()).get_item(column)
    }

    fn __contains__(&self, column: &Bound<'_, PyAny>) -> PyResult<bool> {
        self.data.bind(column.py()).contains(column)
    }

    fn __repr__(&self, py: Python<'_>) -> PyResult<String> {
        let fields = (&self.stream, self.offset, self.timestamp, &self.data).into_pyobject(py)?;
        PyString::new(py, "Row(stream=%r, offset=%r, timestamp=%r, data=%r)").rem(fields)?.extract()
    }
}

pub(crate) enum EventSource {
    Feed(Box<Feed>),
    Replay(Box<MergedReplay>),
}

type Received = Result<Option<FeedEvent>, ClientError>;

struct State {
    source: EventSource,
    /// The event that a waiting call has received.
    received: Option<Received>,
    /// The subscriptions, with their streams or patterns.
    subscriptions: Vec<(String, SubscriptionId)>,
    /// The name and the decoder of each stream, by the address of its source.
    decoders: HashMap<usize, Arc<StreamDecoder>>,
    last_decoder: Option<Arc<StreamDecoder>>,
}

struct StreamDecoder {
    source: Arc<Source>,
    name: Py<PyString>,
    rows: Decoder,
}

impl State {
    fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Received> {
        match (self.received.take(), &mut self.source) {
            (Some(received), _) => Poll::Ready(received),
            (None, EventSource::Feed(feed)) => feed.poll_recv(cx),
            (None, EventSource::Replay(replay)) => replay.poll_recv(cx),
        }
    }

    fn feed(&mut self) -> PyResult<&mut Feed> {
        match &mut self.source {
            EventSource::Feed(feed) => Ok(feed),
            EventSource::Replay(_) => Err(invalid("the streams of a merged replay are fixed")),
        }
    }

    /// Returns the subscriptions to `stream`, or all.
    fn select(&self, stream: Option<&str>) -> PyResult<Vec<SubscriptionId>> {
        let selected = self.subscriptions.iter().filter(|(name, _)| stream.is_none_or(|stream| stream == name));
        match (selected.map(|(_, id)| *id).collect::<Vec<_>>(), stream) {
            (ids, Some(stream)) if ids.is_empty() => {
                Err(invalid(format_args!("there is no subscription to {stream:?}")))
            }
            (ids, _) => Ok(ids),
        }
    }
}

/// Wakes every call that waits, because the socket remembers only one waker.
#[derive(Default)]
struct Waiters(Notify);

impl Wake for Waiters {
    fn wake(self: Arc<Self>) {
        self.0.notify_waiters();
    }
}

struct Shared {
    state: Mutex<State>,
    waiters: Arc<Waiters>,
    waker: Waker,
}

impl Shared {
    async fn until<T>(self: Arc<Self>, mut poll: impl FnMut(&mut State, &mut Context<'_>) -> Poll<T>) -> T {
        loop {
            let woken = self.waiters.0.notified();
            if let Poll::Ready(output) = poll(&mut lock(&self.state), &mut Context::from_waker(&self.waker)) {
                return output;
            }
            woken.await;
        }
    }

    /// Waits until there is an event. Cancel-safe.
    async fn receive(self: Arc<Self>) {
        self.until(|state, cx| state.poll_recv(cx).map(|received| state.received = Some(received))).await;
    }

    /// Waits until the broker has answered the requests of `subscriptions`, and returns the offsets of their changes.
    async fn settle(self: Arc<Self>, subscriptions: Vec<SubscriptionId>) -> PyResult<BTreeMap<String, Option<u64>>> {
        let (mut offsets, mut outcome) = (BTreeMap::new(), Ok(()));
        for id in subscriptions.into_iter().map(Some).chain([None]) {
            let settled = Arc::clone(&self).until(|state, cx| match (&mut state.source, id) {
                (EventSource::Feed(feed), Some(id)) => feed.poll_settle(id, cx),
                (EventSource::Feed(_), None) => Poll::Ready(Ok(Vec::new())),
                (EventSource::Replay(replay), _) => replay.poll_settle(cx).map_ok(|()| Vec::new()),
            });
            let name = lock(&self.state).subscriptions.iter().find(|it| Some(it.1) == id).map(|it| it.0.clone());
            let settled = settled.await.map_err(|error| from_client(&error, name.as_deref()));
            outcome = outcome.and(settled.map(|streams| offsets.extend(streams)));
        }
        // A reader may be waiting for the events that were received meanwhile.
        self.waker.wake_by_ref();
        outcome.map(|()| offsets)
    }
}

/// An iterator over rows, or over pairs of a stream's name and its batches.
#[pyclass(frozen)]
pub(crate) struct Events {
    shared: Arc<Shared>,
    /// Takes the kind of a notice, its stream and its fields.
    on_notice: Option<Py<PyAny>>,
    runtime: Arc<Runtime>,
}

impl Events {
    pub(crate) fn new(source: EventSource, runtime: Arc<Runtime>, on_notice: Option<Py<PyAny>>) -> Self {
        let state =
            State { source, received: None, subscriptions: Vec::new(), decoders: HashMap::new(), last_decoder: None };
        let waiters = Arc::new(Waiters::default());
        let shared = Arc::new(Shared { state: Mutex::new(state), waker: Arc::clone(&waiters).into(), waiters });
        Self { shared, on_notice, runtime }
    }

    /// Returns the next row or batch, or `None` at the end. It handles the notices before that, and does not wait.
    fn poll_next(&self, py: Python<'_>) -> Poll<PyResult<Option<Py<PyAny>>>> {
        loop {
            let (received, last_decoder) = {
                let (_context, mut state) = (self.runtime.handle().enter(), lock(&self.shared.state));
                (
                    std::task::ready!(state.poll_recv(&mut Context::from_waker(&self.shared.waker))),
                    state.last_decoder.clone(),
                )
            };
            let Some(event) = received.map_err(|error| from_client(&error, None))? else {
                return Poll::Ready(Ok(None));
            };
            let (kind, stream, fields) = match event {
                FeedEvent::Row(source, row) => {
                    let decoder = last_decoder.filter(|decoder| Arc::ptr_eq(&decoder.source, &source));
                    let decoder = decoder.map_or_else(|| self.decoder(py, source), Ok)?;
                    let (stream, data) = (decoder.name.clone_ref(py), decoder.rows.decode(py, row.json())?.unbind());
                    let row = Row { stream, offset: row.offset, timestamp: row.ts, data };
                    return Poll::Ready(Py::new(py, row).map(|row| Some(row.into_any())));
                }
                FeedEvent::Batch(source, batch) => {
                    let pair = (&source.stream, Batches::new(batch.schema(), vec![batch])).into_pyobject(py)?;
                    return Poll::Ready(Ok(Some(pair.into_any().unbind())));
                }
                FeedEvent::Failed { source, error } | FeedEvent::ChangeRefused(source, error) => {
                    return Poll::Ready(Err(from_client(&error, Some(&source.stream))));
                }
                FeedEvent::Subscribed(source, _) => (
                    "subscribed",
                    Some(source.stream.clone()),
                    json!({"schema": source.schema.as_ref().map(ToString::to_string)}),
                ),
                FeedEvent::ReplayEnd(source, offset) => {
                    ("replay_end", Some(source.stream.clone()), json!({"offset": offset}))
                }
                FeedEvent::Changed(source, offset) => {
                    ("changed", Some(source.stream.clone()), json!({"offset": offset}))
                }
                FeedEvent::Erased(source, notice) => ("erasure", Some(source.stream.clone()), json!(notice)),
                FeedEvent::Retrying { source, error, delay } => {
                    let fields = json!({"reason": error.to_string(), "delay": delay.as_secs_f64()});
                    ("interrupted", source.map(|source| source.stream.clone()), fields)
                }
                _ => continue,
            };
            if let Some(on_notice) = &self.on_notice {
                on_notice.call1(py, (kind, stream, plain(py, &fields.to_string())?))?;
            }
        }
    }

    fn decoder(&self, py: Python<'_>, source: Arc<Source>) -> PyResult<Arc<StreamDecoder>> {
        let address = Arc::as_ptr(&source).addr();
        // Python code must not run under the lock, because another thread could take the GIL and wait for it.
        let known = lock(&self.shared.state).decoders.get(&address).cloned();
        let decoder = match known {
            Some(decoder) => decoder,
            None => {
                let (name, rows) =
                    (PyString::new(py, &source.stream).unbind(), Decoder::for_rows(py, source.schema.as_ref())?);
                Arc::new(StreamDecoder { source, name, rows })
            }
        };
        let mut state = lock(&self.shared.state);
        if state.decoders.insert(address, Arc::clone(&decoder)).is_none() {
            // Only this table still refers to the source of an earlier connection or response.
            state.decoders.retain(|at, other| *at == address || Arc::strong_count(&other.source) > 1);
        }
        state.last_decoder = Some(Arc::clone(&decoder));
        Ok(decoder)
    }
}

#[pymethods]
impl Events {
    fn __iter__(this: Py<Self>) -> Py<Self> {
        this
    }

    fn __next__(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        loop {
            py.check_signals()?;
            match self.poll_next(py) {
                Poll::Ready(next) => return next?.ok_or_else(|| PyStopIteration::new_err(())),
                Poll::Pending => self.runtime.block_on(py, pin!(Arc::clone(&self.shared).receive()))?,
            }
        }
    }

    /// Returns the next item if it has arrived. Raises `StopAsyncIteration` at the end.
    fn take(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        match self.poll_next(py) {
            Poll::Ready(next) => next?.map(Some).ok_or_else(|| PyStopAsyncIteration::new_err(())),
            Poll::Pending => Ok(None),
        }
    }

    /// Waits until `take` has work.
    fn arrival(&self) -> Pending {
        let shared = Arc::clone(&self.shared);
        self.runtime.pending(async move {
            shared.receive().await;
            Ok(())
        })
    }

    /// Subscribes to `streams`. If one is refused, none of them stays subscribed.
    fn subscribe(
        &self,
        streams: Vec<String>,
        parameters: BTreeMap<String, String>,
        cursor: Option<String>,
        erasures: bool,
    ) -> PyResult<Pending> {
        let options =
            parameters.iter().fold(SubscribeOptions::default(), |it, (name, value)| it.parameter(name, value));
        let options = cursor.into_iter().fold(options, SubscribeOptions::cursor);
        let options = if erasures { options.erasures() } else { options };
        let (mut state, mut ids) = (lock(&self.shared.state), Vec::new());
        for stream in streams {
            let id = *ids.push_mut(state.feed()?.subscribe(&stream, &options));
            state.subscriptions.push((stream, id));
        }
        let shared = Arc::clone(&self.shared);
        Ok(self.runtime.pending(async move {
            let mut outcome = Arc::clone(&shared).settle(ids.clone()).await.map(drop);
            if outcome.is_ok() {
                let saved = lock(&shared.state).feed()?.save_cursors();
                outcome = saved.await.map_err(|error| from_api(&error));
            }
            let mut state = lock(&shared.state);
            for id in ids.into_iter().filter(|_| outcome.is_err()) {
                state.feed()?.unsubscribe(id);
                state.subscriptions.retain(|(_, other)| *other != id);
            }
            outcome
        }))
    }

    fn unsubscribe(&self, stream: &str) -> PyResult<()> {
        let mut state = lock(&self.shared.state);
        state.feed()?;
        for id in state.select(Some(stream))? {
            state.feed()?.unsubscribe(id);
        }
        state.subscriptions.retain(|(name, _)| name != stream);
        Ok(())
    }

    /// Applies a change of keys, given as JSON, to the subscriptions to `stream` or to all.
    fn change(&self, change: &str, stream: Option<&str>) -> PyResult<Pending> {
        let change: KeyChange = streamcast_proto::json::deserialize(change).map_err(invalid)?;
        let (mut state, mut ids) = (lock(&self.shared.state), Vec::new());
        if let EventSource::Replay(replay) = &mut state.source {
            replay.change(stream.unwrap_or("*"), &change);
        } else {
            ids = state.select(stream)?;
            ids.iter().try_for_each(|id| state.feed().map(|feed| feed.change(*id, &change)))?;
        }
        Ok(self.runtime.pending(Arc::clone(&self.shared).settle(ids)))
    }

    /// Waits until the broker has accepted a merged replay.
    fn settle(&self) -> Pending {
        self.runtime.pending(Arc::clone(&self.shared).settle(Vec::new()))
    }

    /// Stores the named cursors. Unless it `includes_last`, the last returned item does not count as handled.
    fn commit(&self, includes_last: bool) -> PyResult<Pending> {
        let mut state = lock(&self.shared.state);
        // An event that has been received but not taken is not handled, and its predecessor already counts as such.
        let includes_last = includes_last && state.received.is_none();
        let feed = state.feed()?;
        if includes_last {
            drop(feed.commit());
        }
        let saved = feed.save_cursors();
        Ok(self.runtime.pending(async move { saved.await.map_err(|error| from_api(&error)) }))
    }

    #[getter]
    fn cursor(&self) -> Option<String> {
        if let EventSource::Replay(replay) = &lock(&self.shared.state).source { replay.cursor() } else { None }
    }

    fn close(&self) {
        let mut state = lock(&self.shared.state);
        state.received = None;
        match &mut state.source {
            EventSource::Feed(feed) => drop(self.runtime.handle().spawn(feed.close())),
            EventSource::Replay(replay) => replay.close(),
        }
        self.shared.waker.wake_by_ref();
    }

    /// Returns no rows, with the columns that a subscription to a stream with this JSON Schema has.
    #[staticmethod]
    fn no_rows(schema: Option<&str>) -> PyResult<Batches> {
        let schema = schema.map(streamcast_proto::json::deserialize).transpose().map_err(undecodable)?;
        let layout = TableLayout::new(&compile_schema(schema.as_ref())?.unwrap_or_else(Schema::any_object));
        Ok(Batches::new(layout.map_err(undecodable)?.arrow().clone(), Vec::new()))
    }
}

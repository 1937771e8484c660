//! The task that keeps a live view current.
//!
//! A rebase takes the place of a catch-up: rows that the broker no longer replays are in the newer tables.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::select;
use streamcast_proto::{GreetingFrame, PublishFrameParser};
use tokio::sync::{Notify, watch};

use super::error::HistoryError;
use super::snapshot::Snapshot;
use super::snapshot_builder::SnapshotBuilder;
use super::tables::{PublishedTables, ReplayGap, metadata_uri};
use crate::subscribe::connection::RowFrame;
use crate::subscribe::resuming::{ResumingSubscriber, ResumingSubscriberOptions, SubscriberEvent};

pub(super) struct LiveViewState {
    pub(super) snapshot: Snapshot,
    pub(super) is_connected: bool,
    pub(super) failure: Option<HistoryError>,
    /// Location of the metadata, from the most recent greeting.
    metadata_uri: String,
}

pub(super) struct LiveViewTask {
    settings: SnapshotBuilder,
    subscriber: ResumingSubscriberOptions,
    state: watch::Sender<LiveViewState>,
    /// Requests a rebase before the interval has elapsed.
    rebase_now: Notify,
}

impl LiveViewTask {
    pub(super) fn new(
        settings: SnapshotBuilder,
        mut subscriber: ResumingSubscriberOptions,
        snapshot: Snapshot,
        metadata_uri: String,
    ) -> (Self, watch::Receiver<LiveViewState>) {
        subscriber.stream_id = Some(snapshot.stream_id().to_owned());
        let (state, receiver) =
            watch::channel(LiveViewState { snapshot, is_connected: false, failure: None, metadata_uri });
        (Self { settings, subscriber, state, rebase_now: Notify::new() }, receiver)
    }

    /// Runs until the view fails. Rebases run concurrently, so that a slow bucket does not stall the socket.
    pub(super) async fn run(self, rebase_interval: Duration) {
        let (receiving, rebasing) = (pin!(self.receive()), pin!(self.rebase_periodically(rebase_interval)));
        let (Err(error), _) = select(receiving, rebasing).await.factor_first();
        self.state.send_modify(|state| {
            state.snapshot.tail = Default::default();
            (state.failure, state.is_connected) = (Some(error), false);
        });
    }

    async fn receive(&self) -> Result<Infallible, HistoryError> {
        let mut parser = PublishFrameParser::new();
        let mut options = self.subscriber.clone();
        let mut is_reconnect = false;
        loop {
            options.offset = Some(self.end_offset());
            let mut subscriber = ResumingSubscriber::new(options.clone());
            let error = loop {
                match subscriber.next().await {
                    Ok(SubscriberEvent::Row(frame)) => self.append(&frame, &mut parser).await?,
                    Ok(SubscriberEvent::Connected(greeting) | SubscriberEvent::CatchingUp { greeting, .. }) => {
                        self.on_greeting(&greeting, std::mem::replace(&mut is_reconnect, true)).await?;
                    }
                    Ok(_) => self.state.send_modify(|state| state.is_connected = false),
                    Err(error) => break error,
                }
            };
            if ReplayGap::of(&error).is_none() {
                return Err(error.into());
            }
            let refused = subscriber.position().or(options.offset).unwrap_or_default();
            self.rebase().await?;
            // Expired rows leave the view anyway, but it must not keep rows that a restore has lost.
            let tables = self.state.borrow().snapshot.tables.clone();
            tables.check_continuous(refused.max(tables.offsets.start))?;
            if self.end_offset() <= refused {
                return Err(ReplayGap::explain(error, refused));
            }
            options.connect_retry_timeout = options.reconnect_timeout.unwrap_or(Duration::MAX);
        }
    }

    fn end_offset(&self) -> u64 {
        self.state.borrow().snapshot.end_offset()
    }

    async fn on_greeting(&self, greeting: &GreetingFrame, is_reconnect: bool) -> Result<(), HistoryError> {
        let uri = metadata_uri(self.settings.metadata_uri.as_deref(), greeting)?;
        self.state.send_modify(|state| state.metadata_uri = uri);
        let has_schema = || self.state.borrow().snapshot.tables.has_schema_of(greeting);
        if !has_schema() {
            // The stream was migrated, so the next rows belong to a new log.
            self.rebase().await?;
            if !has_schema() {
                return Err(HistoryError::SchemaMismatch);
            }
        } else if is_reconnect {
            self.rebase_now.notify_one();
        }
        self.state.send_modify(|state| state.is_connected = true);
        Ok(())
    }

    async fn append(&self, frame: &RowFrame, parser: &mut PublishFrameParser) -> Result<(), HistoryError> {
        let (max_tail, mut appended) = (self.settings.max_tail, Ok(()));
        let check_tail = || self.state.borrow().snapshot.check_tail(max_tail);
        self.state.send_modify(|state| appended = state.snapshot.append(frame, parser));
        appended?;
        if check_tail().is_err() {
            // Rows may have been published since the last rebase.
            self.rebase().await?;
            check_tail()?;
        }
        Ok(())
    }

    async fn rebase_periodically(&self, interval: Duration) -> Result<Infallible, HistoryError> {
        loop {
            let _ = tokio::time::timeout(interval, self.rebase_now.notified()).await;
            match self.rebase().await {
                // The view stays complete with the tables that it has, and `max_tail` bounds its memory.
                Err(HistoryError::Query(error)) => tracing::warn!(%error, "cannot rebase a live view"),
                outcome => outcome?,
            }
        }
    }

    async fn rebase(&self) -> Result<(), HistoryError> {
        let uri = self.state.borrow().metadata_uri.clone();
        let tables = PublishedTables::open(&self.settings.store, &uri, self.subscriber.stream_id.as_deref()).await?;
        self.state.send_modify(|state| state.snapshot.rebase(tables));
        Ok(())
    }
}

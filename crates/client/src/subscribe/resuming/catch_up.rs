//! Reads the rows that the broker no longer serves from the published tables
//! (docs/reference/protocol.md#catching-up-from-the-table).

use std::collections::VecDeque;

use futures_util::TryStreamExt as _;
use futures_util::stream::BoxStream;
use streamcast_proto::{
    CompiledFilter, EventTimeColumn, GreetingFrame, ParsedRowFilter, RangeStart, RowProjection, RowProjector,
};
use streamcast_query::{QueryError, RowPage};
use streamcast_store::ObjectStoreClient;

use super::{ResumingSubscriber, ResumingSubscriberOptions, SubscriberEvent, now_us};
use crate::error::ClientError;
use crate::history::{CatchUpOptions, HistoryError, PublishedTables, ReplayGap, metadata_uri, object_store};
use crate::subscribe::connection::RowFrame;

pub(super) struct CatchUp {
    options: CatchUpOptions,
    store: ObjectStoreClient,
    /// Number of times that the tables were read since the broker last accepted a subscription.
    rounds: u32,
    reader: Option<TableRowReader>,
}

/// Reads one round's rows, and applies the subscription's settings to them as the broker would.
struct TableRowReader {
    /// The mutex is never locked. It makes the subscriber `Sync`.
    pages: tokio::sync::Mutex<BoxStream<'static, Result<RowPage, QueryError>>>,
    rows: VecDeque<RowFrame>,
    filter: Option<CompiledFilter>,
    projection: Option<RowProjection>,
    /// Exclusive bound on the rows' times, in microseconds since the Unix epoch.
    until_us: Option<i64>,
    /// Offset at which the subscription continues after this round.
    end: u64,
    has_reached_until: bool,
    is_exhausted: bool,
}

impl TableRowReader {
    fn new(
        tables: &PublishedTables,
        from: u64,
        options: &ResumingSubscriberOptions,
        greeting: &GreetingFrame,
    ) -> Result<Self, HistoryError> {
        if greeting.conflate.is_some() {
            return Err(HistoryError::invalid("rows of the published tables cannot be conflated"));
        }
        let schema = tables.row_schema.as_ref();
        let compile = |text| CompiledFilter::compile(&ParsedRowFilter::parse(text)?, schema);
        let project = |names| RowProjection::parse(names, schema);
        let mut filter = options.filter.as_deref().map(compile).transpose().map_err(HistoryError::invalid)?;
        let event_time = greeting.time.as_ref().map(|name| EventTimeColumn::resolve(name, schema));
        let event_time = event_time.transpose().map_err(HistoryError::invalid)?;
        let window = options.address.continued_range().bind(event_time.as_ref(), false, now_us());
        if let Some(window) = window.map_err(HistoryError::invalid)? {
            filter = Some(filter.unwrap_or_else(CompiledFilter::match_all).within(window));
        }
        Ok(Self {
            filter,
            projection: options.address.columns.as_deref().map(project).transpose().map_err(HistoryError::invalid)?,
            pages: tables.select(&(from..tables.offsets.end)).into_pages(None).into(),
            rows: VecDeque::new(),
            until_us: greeting.until.filter(|_| event_time.is_none()),
            end: tables.offsets.end,
            has_reached_until: false,
            is_exhausted: false,
        })
    }

    /// Returns the next row, or `None` after the last. Cancel-safe.
    async fn next(&mut self) -> Result<Option<RowFrame>, HistoryError> {
        while self.rows.is_empty() && !self.is_exhausted {
            self.read_page().await?;
        }
        Ok(self.rows.pop_front())
    }

    async fn read_page(&mut self) -> Result<(), HistoryError> {
        let page = self.pages.get_mut().try_next().await?;
        self.is_exhausted = page.is_none();
        let mut projector = RowProjector::default();
        for (offset, ts_us, row) in page.iter().flat_map(RowPage::iter) {
            if self.until_us.is_some_and(|until_us| ts_us >= until_us) {
                (self.end, self.has_reached_until, self.is_exhausted) = (offset.unsigned_abs(), true, true);
                break;
            }
            if self.filter.as_ref().is_none_or(|filter| filter.matches(row)) {
                let row = String::from_utf8_lossy(projector.project(self.projection.as_ref(), row));
                let frame = RowFrame::parse(format!("[{offset},{ts_us},{row}]").into());
                self.rows.push_back(frame.map_err(|error| HistoryError::decode(offset, error))?);
            }
        }
        Ok(())
    }
}

/// The starting position of a round.
#[derive(Clone, Copy)]
enum RoundStart {
    /// At the first row of the tables.
    Earliest,
    /// At the first row of this time or later, in microseconds since the Unix epoch.
    Since(i64),
    /// At offset `from`, which the broker refused because it replays only from `earliest`.
    Refused { from: u64, earliest: Option<u64> },
}

impl CatchUp {
    /// Opens the tables and reads the first page, so that errors surface now. Returns the offsets of the round, or
    /// `None` if the broker has all requested rows.
    async fn start_round(
        &mut self,
        start: RoundStart,
        options: &ResumingSubscriberOptions,
        greeting: &GreetingFrame,
    ) -> Result<Option<(u64, u64)>, HistoryError> {
        // A broker reads all files of a stream with event time, and skips those that it does not need.
        if matches!(start, RoundStart::Since(_)) && greeting.time.is_some() {
            return Ok(None);
        }
        let uri = match metadata_uri(self.options.metadata_uri.as_deref(), greeting) {
            Err(_) if !matches!(start, RoundStart::Refused { .. }) => return Ok(None),
            uri => uri?,
        };
        let tables = PublishedTables::open(&self.store, &uri, greeting.stream_id.as_deref()).await?;
        let from = match start {
            RoundStart::Earliest => (!tables.offsets.is_empty()).then_some(tables.offsets.start),
            RoundStart::Since(ts_us) => tables.first_offset_since(ts_us).await?,
            RoundStart::Refused { from, earliest } => {
                let earliest = earliest.or(greeting.end_offset).unwrap_or(from);
                tables.check_continuous(from)?;
                if tables.offsets.end <= from {
                    return Err(HistoryError::Gap { from, to: earliest });
                }
                if self.rounds >= self.options.retries.max(1) {
                    return Err(HistoryError::RetriesExhausted { rounds: self.rounds, offset: from, earliest });
                }
                Some(from)
            }
        };
        let Some(from) = from else { return Ok(None) };
        let mut reader = TableRowReader::new(&tables, from, options, greeting)?;
        reader.read_page().await?;
        (self.reader, self.rounds) = (Some(reader), self.rounds + 1);
        Ok(Some((from, tables.offsets.end)))
    }
}

impl ResumingSubscriber {
    /// With `Some`, reads the rows that the broker no longer serves from the published tables. See
    /// [`SubscriptionBuilder::catch_up`](crate::SubscriptionBuilder::catch_up). Call this before the first event.
    pub fn set_catch_up(&mut self, options: Option<CatchUpOptions>) {
        let catch_up = |options: CatchUpOptions| {
            Box::new(CatchUp { store: object_store(&options.s3), options, rounds: 0, reader: None })
        };
        self.catch_up = options.map(catch_up);
    }

    /// Returns the next row of the current round. Otherwise connects, and starts a round if the broker refuses.
    pub(super) async fn catch_up_or_connect(&mut self) -> Result<SubscriberEvent, ClientError> {
        if let Some(event) = self.next_table_event().await? {
            return Ok(event);
        }
        if self.options.address.is_arrow_requested() {
            return Err(ClientError::CatchUp(HistoryError::invalid("Arrow subscriptions do not support it")));
        }
        self.wait_for_retry().await;
        // The broker would resolve these starts among its own rows, but the tables may have older ones.
        let start = match (self.next, self.options.address.range.start) {
            (Some(0), _) => Some(RoundStart::Earliest),
            (None, Some(RangeStart::Since(time))) => Some(RoundStart::Since(time.resolve(now_us()))),
            _ => None,
        };
        if let Some(start) = start
            && let Some(event) = self.start_round(start).await?
        {
            return Ok(event);
        }
        let error = match self.connect().await {
            Err(error) => error,
            Ok(event) => {
                if let (SubscriberEvent::Connected(_), Some(catch_up)) = (&event, &mut self.catch_up) {
                    catch_up.rounds = 0;
                }
                return Ok(event);
            }
        };
        let Some(gap) = ReplayGap::of(&error).filter(|_| self.snapshot.is_none()) else { return Err(error) };
        let Some(from) = self.next.or(gap.offset) else { return Err(error) };
        self.start_round(RoundStart::Refused { from, earliest: gap.earliest }).await?.ok_or(error)
    }

    async fn next_table_event(&mut self) -> Result<Option<SubscriberEvent>, ClientError> {
        let Some(catch_up) = &mut self.catch_up else { return Ok(None) };
        let Some(reader) = &mut catch_up.reader else { return Ok(None) };
        match reader.next().await {
            Ok(Some(row)) => {
                self.next = row.offset.map(|offset| offset + 1);
                self.on_row();
                return Ok(Some(SubscriberEvent::Row(row)));
            }
            Ok(None) => (self.next, self.is_finished) = (self.next.max(Some(reader.end)), reader.has_reached_until),
            // A compaction may have replaced the file. The next round reads the current ones.
            Err(HistoryError::Query(error)) if catch_up.rounds < catch_up.options.retries => {
                tracing::warn!(%error, "restarting a catch-up");
            }
            Err(error) => {
                catch_up.reader = None;
                return Err(ClientError::CatchUp(error));
            }
        }
        catch_up.reader = None;
        Ok(self.is_finished.then_some(SubscriberEvent::Finished))
    }

    /// Returns `None` if no round is needed.
    async fn start_round(&mut self, start: RoundStart) -> Result<Option<SubscriberEvent>, ClientError> {
        let greeting = match self.options.fetch_greeting().await {
            Ok(greeting) => greeting,
            Err(error) => return self.on_error(error).map(Some),
        };
        self.pin_range(&greeting);
        let Some(catch_up) = &mut self.catch_up else { return Ok(None) };
        let round = catch_up.start_round(start, &self.options, &greeting).await.map_err(ClientError::CatchUp)?;
        let Some((from, end)) = round else { return Ok(None) };
        self.next = Some(from);
        self.options.stream_id.clone_from(&greeting.stream_id);
        self.on_connected();
        Ok(Some(SubscriberEvent::CatchingUp { from, end, greeting: Box::new(greeting) }))
    }
}

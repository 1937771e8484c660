//! The life of streams that a running broker does not serve at the moment: the writer changes the journal on its behalf.

use std::sync::Arc;

use streamcast_journal::{Adopted, JournalError, Office, StreamRecord};
use streamcast_lake::documents::{Current, Documents, LiveLog};
use streamcast_lake::life;
use streamcast_lake::life::{Estate, LakeMoving, Ledger, LifeError};
use streamcast_proto::schema::Schema;

use super::error::BrokerError;
use super::streams::Streams;
use super::tables::mover_settings;

/// The journal of a running broker.
struct WritersLedger<'a>(&'a Streams);

impl WritersLedger<'_> {
    /// Has the writer do something between two transactions.
    fn ask<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Office<'_>) -> Result<T, JournalError> + Send + 'static,
    ) -> Result<T, JournalError> {
        self.0.errand(work).map_err(|error| JournalError::Unavailable { why: error.to_string() })?
    }

    fn name(&self, stream: u32) -> Result<String, JournalError> {
        let found = self.ask(move |office| office.name_of(stream))?;
        found.ok_or(JournalError::Unknown { stream })
    }
}

impl Ledger for WritersLedger<'_> {
    fn record(&mut self, stream: &str) -> Result<Option<StreamRecord>, JournalError> {
        let stream = stream.to_owned();
        self.ask(move |office| office.record(&stream))
    }

    fn evict(&mut self, stream: u32, below: i64) -> Result<(), JournalError> {
        let name = self.name(stream)?;
        loop {
            let name = name.clone();
            // A little at a time, so that commits of other streams do not wait.
            if !self.ask(move |office| office.evict(&name, below))? {
                return Ok(());
            }
        }
    }

    fn begin_log(
        &mut self,
        stream: u32,
        log: &str,
        schema_canonical: &str,
        sort_by: &[String],
        floor: Option<i64>,
    ) -> Result<(), JournalError> {
        let (name, log, schema) = (self.name(stream)?, log.to_owned(), schema_canonical.to_owned());
        let sort_by = sort_by.to_vec();
        self.ask(move |office| office.begin_log(&name, &log, &schema, &sort_by, floor))
    }

    fn forget_marks(&mut self, stream: u32) -> Result<(), JournalError> {
        while self.ask(move |office| office.forget_marks(stream))? {}
        Ok(())
    }

    fn adopt(&mut self, adopted: &Adopted) -> Result<(), JournalError> {
        Err(JournalError::Unavailable { why: format!("stream {:?} is taken up while no broker runs", adopted.name) })
    }
}

/// The record of a stream that is to be served, in the log that its document names: the journal may have had no room to begin that.
pub(super) fn caught_up(streams: &Streams, record: StreamRecord) -> Result<StreamRecord, BrokerError> {
    match Documents::read_home(streams.root(), &record.name)? {
        Some(current) if life::is_behind(&record, &current.document) => Ok(catch_up(streams, &record, current)?.0),
        _ => Ok(record),
    }
}

/// Does what a change that was cut off has left undone behind its document. Gives record and document as they are then.
fn catch_up(
    streams: &Streams,
    record: &StreamRecord,
    current: Current,
) -> Result<(StreamRecord, Current), BrokerError> {
    let current = life::catch_up(streams.root(), &mut WritersLedger(streams), record, current)?;
    let record = streams.record(&record.name)?.ok_or_else(|| LifeError::NoStream { stream: record.name.clone() })?;
    life::leave_finished(streams.root(), streams.lake().catalog(), &record)?;
    Ok((record, current))
}

/// Ends a stream that is not served for good.
pub(super) fn retire(streams: &Arc<Streams>, name: &str) -> Result<(), BrokerError> {
    with(streams, name, async |estate| life::retire(estate, name).await.map(|_| true))
}

/// Begins a new log for a stream that is not served.
pub(super) fn migrate(
    streams: &Arc<Streams>,
    name: &str,
    schema: &Schema,
    sort_by: Option<&[String]>,
) -> Result<(), BrokerError> {
    with(streams, name, async |estate| Ok(life::migrate(estate, name, schema, sort_by).await?.changed))
}

/// The stored text of a row of a stream that is not served, wherever the row is.
pub(super) fn row(
    streams: &Arc<Streams>,
    record: &StreamRecord,
    live: &LiveLog,
    offset: i64,
) -> Result<Option<String>, BrokerError> {
    let lake = streams.lake();
    life::add(lake, record, live, &mover_settings(&streams.config().lake), true)?;
    let row = streams.row(record.id, offset);
    lake.remove(record.id);
    row
}

/// Does `work` on a stream, which says whether the stream's present log is over by that: its rows are in its table alone then.
fn with(
    streams: &Arc<Streams>,
    name: &str,
    work: impl AsyncFnOnce(&mut Estate<'_>) -> Result<bool, LifeError>,
) -> Result<(), BrokerError> {
    let lake = Arc::clone(streams.lake());
    let missing = || LifeError::NoStream { stream: name.to_owned() };
    let record = streams.record(name)?.ok_or_else(missing)?;
    let current = Documents::read_home(streams.root(), name)?.ok_or_else(missing)?;
    let (record, current) = catch_up(streams, &record, current)?;
    life::add(&lake, &record, &current.document.live_log, &mover_settings(&streams.config().lake), false)?;
    let moving = LakeMoving(Arc::clone(&lake));
    let mut estate = Estate { grounds: lake.grounds(), ledger: &mut WritersLedger(streams), moving: &moving };
    let outcome = lake.check_copy(name).map_err(LifeError::from).and_then(|()| lake.block_on(work(&mut estate)));
    let evicted = matches!(outcome, Ok(true)).then(|| lake.evict(name));
    lake.remove(record.id);
    outcome?;
    evicted.transpose()?;
    Ok(())
}

//! Turns the request for a view into the declaration of its stream.

use serde::{Deserialize, Serialize};
use streamcast_config::SlowSubscriberPolicy;
use streamcast_journal::JournalAccess;
use streamcast_proto::{
    ColumnDataType, ColumnRoles, ColumnRolesUpdate, JournalStreamMetadata, Schema, TimeBound, ViewDefinition,
    ViewDescription, ViewKind, ViewStart,
};
use streamcast_sys::now_us;

use crate::manager::name_locks::{NAME_LOCK_TIMEOUT, StreamNameLockGuard};
use crate::operations::context::StreamOperations;
use crate::operations::error::not_found;
use crate::{AdminError, CreateStreamArgs, RejectedOperation, ServiceError};

/// The lateness of a view over a stream of ticks. That of a source with windows is added to it.
const DEFAULT_LATENESS_US: i64 = 1_000_000;

/// A backfill or a closing window commits more rows at once than a subscriber's backlog holds.
pub(crate) const VIEW_SLOW_POLICY: SlowSubscriberPolicy = SlowSubscriberPolicy::Replay;

const MAX_LATENESS_US: i64 = 366 * 86_400_000_000;

/// The part of a `create` request that makes the stream a view.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ViewArgs {
    /// The query.
    pub sql: String,
    /// Time for which a window stays open after its end, in microseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lateness_us: Option<i64>,
    /// Time from which the source is read: RFC 3339, or a duration before now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<String>,
}

/// Plans the queries of views.
pub trait ViewPlanner: Send + Sync {
    /// Describes the view of `sql`, which may read `streams`. Blocks.
    ///
    /// # Errors
    /// Fails if the query is invalid, or cannot be maintained incrementally.
    fn describe(&self, sql: &str, streams: Vec<JournalStreamMetadata>) -> Result<ViewDescription, AdminError>;
}

/// The query planner, and the read grants of the caller who creates a view.
#[derive(Clone, Copy)]
pub(crate) struct ViewAuthor<'a> {
    /// `None` in a build without SQL.
    pub planner: Option<&'a dyn ViewPlanner>,
    pub may_read: &'a dyn Fn(&str) -> bool,
}

/// A view that is about to be created. Its sources cannot be migrated or deleted until it is dropped.
pub(crate) struct NewView<'a> {
    /// The request, completed with the schema and the roles.
    pub args: CreateStreamArgs,
    pub definition: Box<ViewDefinition>,
    _source_locks: Vec<StreamNameLockGuard<'a>>,
}

fn invalid(reason: impl Into<String>) -> ServiceError {
    RejectedOperation::InvalidView(reason.into()).into()
}

/// Returns the first setting in which the request differs from the existing stream.
pub(crate) fn first_difference(args: &ViewArgs, view: &ViewDefinition) -> Option<&'static str> {
    let differences = [
        ("query", !view.sql.split_whitespace().eq(args.sql.split_whitespace())),
        ("lateness", args.lateness_us.is_some_and(|lateness_us| lateness_us != view.lateness_us)),
        ("start time", args.since.as_ref() != view.since.as_ref().map(|since| &since.requested)),
    ];
    differences.into_iter().find_map(|(setting, differs)| differs.then_some(setting))
}

impl<'a, J: JournalAccess> StreamOperations<'a, J> {
    pub(crate) fn define_view(
        &self,
        args: &CreateStreamArgs,
        view: &ViewArgs,
        author: ViewAuthor<'_>,
    ) -> Result<NewView<'a>, ServiceError> {
        if args.schema.is_some() || args.validator.is_some() || args.exactly_once || args.roles.unique.is_some() {
            return Err(invalid("a view takes no schema, validator, unique columns or exactly-once publishers"));
        }
        if view.lateness_us.is_some_and(|lateness_us| !(0..=MAX_LATENESS_US).contains(&lateness_us)) {
            return Err(invalid("the lateness must be from 0 to 366 days"));
        }
        if self.declared(&args.stream)?.is_some() {
            return Err(RejectedOperation::Declared(args.stream.clone()).into());
        }
        let since = view.since.as_ref().map(|since| since.parse::<TimeBound>().map(|time| (since, time)));
        let since = since.transpose().map_err(|error| invalid(format!("invalid start time: {error}")))?;
        let planner = author.planner.ok_or_else(|| invalid("this build has no SQL engine"))?;
        let streams = self.root.journal().streams()?;
        let readable = streams.iter().filter(|stream| (author.may_read)(&stream.name)).cloned().collect();
        let described = planner.describe(&view.sql, readable).map_err(|error| invalid(error.message))?;
        if view.lateness_us.is_some() && described.kind != ViewKind::Windows {
            return Err(invalid("a lateness needs a query that groups by a time window"));
        }

        if described.follows_offsets && has_revised_windows(&streams, &described.sources[0].name) {
            return Err(invalid(
                "a late row appends its revised window out of order, so this query cannot follow the order of the \
                 source's rows; write first(x, time) and last(x, time), and compute window functions in a query",
            ));
        }

        let mut sources = described.sources.clone();
        let mut source_locks = Vec::new();
        let mut source_lateness_us = 0;
        for (side, source) in sources.iter_mut().enumerate() {
            let name = &source.name;
            if let Some(manager) = self.manager().filter(|_| side == 0 || *name != described.sources[0].name) {
                manager.wait_for_takeover(Some(name))?;
                let lock = manager.lock_name_within(name, NAME_LOCK_TIMEOUT);
                source_locks.push(lock.ok_or_else(|| ServiceError::Busy { name: name.clone() })?);
            }
            let record = self.record(name)?.ok_or_else(|| not_found(name))?;
            if !streams.iter().any(|planned| planned.stream_id == record.stream_id && planned.log == record.log) {
                return Err(ServiceError::Busy { name: name.clone() });
            }
            source_lateness_us = record.view.map_or(0, |view| view.lateness_us);
            source.stream_id = record.stream_id;
        }

        let source_roles = self.stored_roles(&sources[0].name)?;
        let derived = derive_roles(&described, &source_roles);
        let roles = args.roles.apply(&derived);
        if described.kind == ViewKind::Aggregates && roles != derived {
            return Err(invalid(
                "a view that aggregates without a window has the key of its GROUP BY, and no event time",
            ));
        }
        let own_lateness_us = if described.kind == ViewKind::Windows { DEFAULT_LATENESS_US } else { 0 };
        let definition = Box::new(ViewDefinition {
            sql: view.sql.trim().to_owned(),
            kind: described.kind,
            sources,
            key: roles.key,
            time: roles.time,
            lateness_us: view.lateness_us.unwrap_or(own_lateness_us + source_lateness_us),
            since: since.map(|(requested, time)| ViewStart {
                requested: requested.clone(),
                time_us: time.resolve(now_us()),
                column: source_roles.time,
            }),
            build: 0,
            is_paused: false,
        });
        let args = CreateStreamArgs { schema: described.schema, roles: roles_of(&definition), ..args.clone() };
        Ok(NewView { args, definition, _source_locks: source_locks })
    }
}

/// Whether the rows of the stream `name` are windows, or derive from them.
fn has_revised_windows(streams: &[JournalStreamMetadata], name: &str) -> bool {
    let view = streams.iter().find(|stream| stream.name == name).and_then(|stream| stream.view.as_ref());
    view.is_some_and(|view| view.kind == ViewKind::Windows || has_revised_windows(streams, &view.sources[0].name))
}

/// The roles that a view's stream has.
pub(crate) fn roles_of(view: &ViewDefinition) -> ColumnRolesUpdate {
    ColumnRolesUpdate { key: Some(view.key.clone()), time: Some(view.time.clone()), ..ColumnRolesUpdate::default() }
}

/// Derives the key and the event time of a view from its query and the roles of its first source.
fn derive_roles(view: &ViewDescription, source: &ColumnRoles) -> ColumnRoles {
    let copy_of =
        |column: &String| view.copied_columns.iter().find(|(from, _)| from == column).map(|(_, to)| to.clone());
    let (key, time) = match view.kind {
        ViewKind::Windows | ViewKind::Aggregates => (view.group_key.clone(), view.window_column.clone()),
        _ if view.schema.is_none() => (source.key.clone(), None),
        _ => {
            let time = source.time.as_ref().map_or_else(|| first_timestamp(view), copy_of);
            let key = if view.partition_key.is_empty() { &source.key } else { &view.partition_key };
            let key = key.iter().map(copy_of).collect::<Option<Vec<_>>>();
            // A revision appends its rows at the end, so only an event time can identify a key's latest row.
            (key.filter(|_| view.kind == ViewKind::Rows || time.is_some()).unwrap_or_default(), time)
        }
    };
    ColumnRoles { key, time, ..ColumnRoles::default() }
}

fn first_timestamp(view: &ViewDescription) -> Option<String> {
    let schema = Schema::compile(view.schema.as_ref()?, true).ok()?;
    let is_timestamp = |kind: &ColumnDataType| matches!(kind, ColumnDataType::Timestamp | ColumnDataType::EpochTime(_));
    schema.columns().iter().find(|column| is_timestamp(&column.kind)).map(|column| column.name.clone())
}

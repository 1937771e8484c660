//! The operators of one view, and their state as bytes.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hasher as _};
use std::sync::Arc;

use arrow::array::{Array as _, RecordBatch};
use arrow::datatypes::{Field, Fields, Schema, SchemaRef};
use arrow::ipc::reader::StreamReader;
use arrow::ipc::writer::StreamWriter;
use datafusion::common::internal_datafusion_err;
use datafusion::error::Result;
use streamcast_proto::RowBatch;

use super::groups::Groups;
use super::join::Join;
use super::key_table::SavedRows;
use super::latest::{Latest, Regrouping};
use super::plan::{ViewPlan, guarded};
use super::read::SourceRows;
use super::result::ResultRows;
use super::shape::Shape;
use super::steps::{Steps, batch_of, physical, relaxed};
use super::windows::{WindowBounds, Windows, WindowsSeen};
use crate::error::QueryError;

/// Key in the metadata of a saved window operator that holds its first period.
const FIRST_PERIOD_KEY: &str = "first_period";

/// Number of result rows that are encoded at a time.
const ENCODED_ROWS: usize = 8192;

enum Aggregation {
    None,
    Windows(Box<Windows>),
    /// The hashes are those of the rows last reported, by group.
    Latest(Box<Latest>, Vec<u64>),
}

/// The state of a view after some rows of its sources. After an error it must be discarded.
pub struct ViewState {
    plan: Arc<ViewPlan>,
    /// For each source, the schema of its rows and the nodes below the join.
    inputs: Vec<(SchemaRef, Steps)>,
    join: Option<Join>,
    rows: Steps,
    aggregation: Aggregation,
    /// The nodes above the last aggregation.
    finish: Steps,
}

impl ViewState {
    /// Creates the state before the first row.
    ///
    /// # Errors
    /// Fails if the query has a function that a view cannot compute.
    pub fn new(plan: &Arc<ViewPlan>) -> Result<Self, QueryError> {
        guarded(|| {
            let (shape, context) = (Shape::of(&plan.plan)?, plan.session.task_ctx());
            let steps = |nodes: &[_]| Steps::new(nodes, &context);
            let mut rows = &shape.rows[..];
            let aggregation = match (&shape.aggregations[..], &shape.window) {
                ([], _) => Aggregation::None,
                ([(aggregate, _), ..], Some(window)) => {
                    let (time, node) = &window.time;
                    let above = rows.iter().position(|it| std::ptr::eq(*it, *node)).map_or(0, |index| index + 1);
                    Aggregation::Windows(Box::new(Windows {
                        time: physical(time, node.schema())?,
                        rows: steps(rows.split_off(above..).unwrap_or_default())?,
                        groups: Groups::new(aggregate)?,
                        key: window.index,
                        windows: Vec::new(),
                        span: None,
                    }))
                }
                ([(aggregate, between), outer @ ..], None) => {
                    let regrouping = outer.first().map(|(outer, _)| Regrouping::new(steps(between)?, outer));
                    let mut latest = Latest::new(Groups::new(aggregate)?, regrouping.transpose()?);
                    latest.push(&RecordBatch::new_empty(relaxed(aggregate.input.schema())))?;
                    Aggregation::Latest(Box::new(latest), Vec::new())
                }
            };
            let inputs = shape.inputs.iter().map(|(scan, nodes)| Ok((relaxed(&scan.projected_schema), steps(nodes)?)));
            Ok(Self {
                plan: plan.clone(),
                inputs: inputs.collect::<Result<_>>()?,
                join: shape.join.map(Join::new).transpose()?,
                rows: steps(rows)?,
                aggregation,
                finish: steps(shape.aggregations.last().map_or(&[], |(_, above)| above))?,
            })
        })
    }

    /// Processes the next rows of each source, and appends the rows that they add to the view to `output`, if given.
    /// An aggregation adds none here.
    ///
    /// For a join, no later right row may match one of the left rows, and every earlier one must precede them all.
    ///
    /// # Errors
    /// Fails if the query does on one of the rows.
    pub fn push(
        &mut self,
        sources: &[Option<SourceRows>],
        bounds: &WindowBounds,
        output: Option<&mut RowBatch>,
    ) -> Result<WindowsSeen, QueryError> {
        guarded(|| {
            let batches = self.inputs.iter_mut().zip(sources).map(|((schema, steps), rows)| {
                steps.apply(rows.as_ref().map_or_else(|| RecordBatch::new_empty(schema.clone()), |it| it.batch.clone()))
            });
            let batches = batches.collect::<Result<Vec<_>>>()?;
            let batch = match &mut self.join {
                Some(join) => join.push(&batches[0], &batches[1])?,
                None => batches[0].clone(),
            };
            let batch = self.rows.apply(batch)?;
            match (&mut self.aggregation, output) {
                (Aggregation::Windows(windows), _) => return windows.push(batch, bounds),
                (Aggregation::Latest(latest, _), _) => latest.push(&batch)?,
                (Aggregation::None, Some(output)) => output.append(&self.encode(&batch)?.rows, 0),
                (Aggregation::None, None) => {}
            }
            Ok(WindowsSeen::default())
        })
    }

    fn encode(&self, batch: &RecordBatch) -> Result<ResultRows> {
        self.plan.encoder.encode(batch.project(&self.plan.visible)?.columns())
    }

    /// Applies the nodes above the aggregation to `groups`, whose number the size of the state bounds.
    fn finish(&mut self, groups: &RecordBatch) -> Result<ResultRows> {
        let mut result = ResultRows::default();
        for start in (0..groups.num_rows()).step_by(ENCODED_ROWS) {
            let batch = self.finish.apply(groups.slice(start, ENCODED_ROWS.min(groups.num_rows() - start)))?;
            let part = self.encode(&batch)?;
            if result.rows.body.len() + part.rows.body.len() > self.plan.max_state_bytes() {
                return Err(self.plan.too_large().into_datafusion());
            }
            result.rows.append(&part.rows, 0);
            result.windows.extend(part.windows);
        }
        Ok(result)
    }

    /// The first and the last window that is open and has rows.
    #[must_use]
    pub fn open_windows(&self) -> Option<(i64, i64)> {
        if let Aggregation::Windows(windows) = &self.aggregation { windows.span } else { None }
    }

    /// Returns the present rows of the open windows before `until`, in the order of their windows.
    ///
    /// # Errors
    /// Fails if the query does on one of the groups. The state remains valid.
    pub fn peek_windows(&mut self, until: i64) -> Result<ResultRows, QueryError> {
        guarded(|| match &self.aggregation {
            Aggregation::Windows(windows) => self.finish(&windows.peek(until)?),
            _ => Ok(ResultRows::default()),
        })
    }

    /// Like [`Self::peek_windows`], and removes those windows.
    ///
    /// # Errors
    /// Fails if the query does on one of the groups.
    pub fn close_windows(&mut self, until: i64) -> Result<ResultRows, QueryError> {
        if self.open_windows().is_none_or(|(first, _)| first >= until) {
            return Ok(ResultRows::default());
        }
        let rows = self.peek_windows(until)?;
        if let Aggregation::Windows(windows) = &mut self.aggregation {
            guarded(|| windows.forget(until))?;
        }
        Ok(rows)
    }

    /// Returns the rows of an aggregation without windows that differ from those last returned, or else all.
    ///
    /// # Errors
    /// Fails if the query does on one of the groups.
    pub fn take_changes(&mut self, is_all: bool) -> Result<RowBatch, QueryError> {
        guarded(|| {
            let mut changes = RowBatch::default();
            let Aggregation::Latest(latest, _) = &mut self.aggregation else { return Ok(changes) };
            let (groups, ids) = latest.take_changed(is_all)?;
            let rows = self.finish(&groups)?.rows;
            let Aggregation::Latest(_, hashes) = &mut self.aggregation else { return Ok(changes) };
            for (id, row) in ids.into_iter().zip(rows.iter()) {
                let mut hasher = DefaultHasher::new();
                hasher.write(row);
                hashes.resize(hashes.len().max(id + 1), 0);
                if std::mem::replace(&mut hashes[id], hasher.finish()) != hasher.finish() || is_all {
                    changes.push(row);
                }
            }
            Ok(changes)
        })
    }

    /// Returns the size of the state in bytes. Above half of its limit, the state first drops its oldest periods.
    ///
    /// # Errors
    /// [`QueryError::ResourceLimit`] if it exceeds the limit.
    pub fn checked_size(&mut self) -> Result<usize, QueryError> {
        if self.size_bytes() > self.plan.max_state_bytes() / 2 {
            guarded(|| self.rows.running().try_for_each(|running| running.drop_old_periods()))?;
        }
        Some(self.size_bytes())
            .filter(|bytes| *bytes <= self.plan.max_state_bytes())
            .ok_or_else(|| self.plan.too_large())
    }

    fn size_bytes(&mut self) -> usize {
        let aggregation = match &self.aggregation {
            Aggregation::None => 0,
            Aggregation::Windows(windows) => windows.groups.table.size_bytes() + size_of_val(&windows.windows[..]),
            Aggregation::Latest(latest, hashes) => latest.size_bytes() + size_of_val(&hashes[..]),
        };
        let running: usize = self.rows.running().map(|running| running.size_bytes()).sum();
        aggregation + running + self.join.as_ref().map_or(0, |join| join.latest.size_bytes())
    }

    /// Returns the state as one Arrow IPC stream for each operator. Open windows are not part of it.
    ///
    /// # Errors
    /// Fails if Arrow cannot encode it.
    pub fn save(&mut self) -> Result<Vec<u8>, QueryError> {
        guarded(|| {
            let mut bytes = Vec::new();
            if let Some(join) = &self.join {
                write_rows(&mut bytes, join.latest.save()?, None)?;
            }
            for running in self.rows.running() {
                write_rows(&mut bytes, running.save()?, Some(running.first_period))?;
            }
            if let Aggregation::Latest(latest, _) = &self.aggregation {
                write_rows(&mut bytes, latest.groups.table.save()?, None)?;
            }
            Ok(bytes)
        })
    }

    /// Restores a state from the result of [`Self::save`].
    ///
    /// # Errors
    /// Fails if `bytes` are not a state of this plan.
    pub fn load(plan: &Arc<ViewPlan>, mut bytes: &[u8]) -> Result<Self, QueryError> {
        let mut state = Self::new(plan)?;
        guarded(|| {
            if let Some(join) = &mut state.join {
                let ((columns, rows), _) = read_rows(&mut bytes)?;
                join.latest.load(&columns, rows)?;
            }
            for running in state.rows.running() {
                let (rows, first_period) = read_rows(&mut bytes)?;
                running.load(&rows)?;
                running.first_period = first_period.unwrap_or(i64::MIN);
            }
            if let Aggregation::Latest(latest, _) = &mut state.aggregation {
                latest.load(&read_rows(&mut bytes)?.0)?;
            }
            Ok(())
        })?;
        Ok(state)
    }
}

impl ViewPlan {
    fn max_state_bytes(&self) -> usize {
        (self.engine.limits().memory_bytes / 4).min(1 << 30)
    }

    fn too_large(&self) -> QueryError {
        let limit = self.max_state_bytes();
        let basis = "a quarter of query.max_memory_bytes, and at most 1 GiB";
        QueryError::ResourceLimit(format!("the state of the view exceeds {limit} bytes ({basis})"))
    }
}

fn write_rows(bytes: &mut Vec<u8>, (columns, rows): SavedRows, first_period: Option<i64>) -> Result<()> {
    let fields: Fields = columns.iter().map(|column| Field::new("", column.data_type().clone(), true)).collect();
    let metadata = first_period.map(|period| (FIRST_PERIOD_KEY.to_owned(), period.to_string()));
    let schema = Arc::new(Schema::new_with_metadata(fields, metadata.into_iter().collect::<HashMap<_, _>>()));
    let mut writer = StreamWriter::try_new(bytes, &schema)?;
    writer.write(&batch_of(&schema, columns, rows)?)?;
    Ok(writer.finish()?)
}

fn read_rows(bytes: &mut &[u8]) -> Result<(SavedRows, Option<i64>)> {
    let batches = StreamReader::try_new(bytes, None)?.collect::<Result<Vec<_>, _>>()?;
    let batch = batches.first().ok_or_else(|| internal_datafusion_err!("a saved state has no rows"))?;
    let first_period = batch.schema_ref().metadata().get(FIRST_PERIOD_KEY).and_then(|period| period.parse().ok());
    Ok(((batch.columns().to_vec(), batch.num_rows()), first_period))
}

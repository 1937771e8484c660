//! Plans the query of a view.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use datafusion::common::ScalarValue;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::error::Result;
use datafusion::execution::{SessionState, SessionStateBuilder};
use datafusion::logical_expr::{Expr, LogicalPlan, LogicalPlanBuilder, lit};
use streamcast_columnar::TIMESTAMP_COLUMN;
use streamcast_proto::{Schema, ViewDescription, ViewStart};

use super::bins::BinFunction;
use super::describe::{describe, has_unordered_pick};
use super::read::{PageDecoder, without_snapshots};
use super::result::RowEncoder;
use super::shape::{Shape, check_expressions, refusal};
use super::{ViewState, join};
use crate::engine::{QueryEngine, QueryRequest};
use crate::error::QueryError;
use crate::output::OutputFormat;
use crate::scan::UTC;
use crate::series;
use crate::session::analyzable;
use crate::source::StreamSource;
use crate::sql::{self, OffsetColumns, ParsedStatement, StatementKind};
use crate::tables::QueryTables;

/// Optimizer rules that would split an aggregation or the expression of its window over several nodes.
const SKIPPED_RULES: [&str; 5] = [
    "single_distinct_aggregation_to_group_by",
    "eliminate_group_by_constant",
    "common_sub_expression_eliminate",
    "extract_leaf_expressions",
    "push_down_leaf_projections",
];

/// The plan of a view, for the present schemas of its sources.
pub struct ViewPlan {
    pub(super) engine: Arc<QueryEngine>,
    pub(super) session: SessionState,
    pub(super) plan: LogicalPlan,
    description: ViewDescription,
    /// Positions of the view's columns in the result of `plan`.
    pub(super) visible: Vec<usize>,
    pub(super) decoders: Vec<PageDecoder>,
    pub(super) encoder: RowEncoder,
    bin: Option<BinFunction>,
    is_strict_join: bool,
}

/// Runs `work`, which evaluates expressions. DataFusion and Arrow panic on some values.
pub(super) fn guarded<T>(work: impl FnOnce() -> Result<T>) -> Result<T, QueryError> {
    let result = catch_unwind(AssertUnwindSafe(work)).map_err(|panic| QueryError::from_panic(&*panic))?;
    result.map_err(QueryError::from_datafusion)
}

impl ViewPlan {
    /// Plans `sql` as a view, whose first source begins at `since`. Call this on the [engine's runtime].
    ///
    /// [engine's runtime]: QueryEngine::runtime_handle
    ///
    /// # Errors
    /// [`QueryError::Invalid`] with the reason if the query cannot be maintained incrementally, or an error of `source`.
    pub async fn new(
        engine: &Arc<QueryEngine>,
        source: &dyn StreamSource,
        sql: &str,
        since: Option<&ViewStart>,
    ) -> Result<Arc<Self>, QueryError> {
        let statement = ParsedStatement::parse(sql)?;
        if statement.kind() != StatementKind::Query || statement.parameter_count() > 0 {
            return Err(QueryError::Invalid("expected a SELECT without parameters".to_owned()));
        }
        let (template, control) = (engine.template().await?, engine.unlimited_control());
        let mut session = template.query_state(true, &control);
        let request = QueryRequest::new(sql, OutputFormat::Json);
        let tables = QueryTables::open(&session, &statement, source, &request, engine.files()).await?;
        if let Some(table) = tables.streams.iter().find(|table| table.latest_by().is_some()) {
            let name = table.name();
            return Err(QueryError::Invalid(format!(
                "the view {name:?} replaces its rows, so another view cannot read it; use its query as a subquery"
            )));
        }
        let rewritten = statement.rewrite(&tables, &request, Some(&Default::default()), &session)?;
        let providers = tables.providers(&session, &rewritten, &request)?;
        let planned = guarded(|| {
            let plan = sql::plan_statement(&session, providers, rewritten, &control)?;
            check_expressions(&plan)?;
            let plan = analyzable(start_at(plan, since)?, &mut session)?;
            let session = view_session(session);
            let plan = session.optimize(&plan)?;
            let has_unordered_pick = has_unordered_pick(&plan)?;
            let plan = lower(plan)?;
            control.finish_planning();
            let shape = Shape::of(&plan)?;
            let (description, visible) = describe(&plan, &shape, &statement, has_unordered_pick)?;
            let is_window =
                |index: &usize| Some(plan.schema().field(*index).name()) == description.window_column.as_ref();
            let encoder = RowEncoder::new(description.schema.as_ref(), visible.iter().position(is_window))?;
            let is_strict_join = shape.join.map_or(Ok(false), join::is_strict)?;
            let decoders = shape.inputs.iter().map(|(scan, _)| PageDecoder::new(scan)).collect::<Result<_>>()?;
            let bin = shape.window.map(|window| window.bin);
            let plan = without_snapshots(plan)?;
            Ok(Self {
                engine: engine.clone(),
                session,
                plan,
                description,
                visible,
                decoders,
                encoder,
                bin,
                is_strict_join,
            })
        });
        let planned = Arc::new(planned?);
        // The operators refuse what they cannot compute.
        ViewState::new(&planned)?;
        Ok(planned)
    }

    /// The kind, the sources and the columns of the view.
    #[must_use]
    pub fn description(&self) -> &ViewDescription {
        &self.description
    }

    /// The schema of the view's rows.
    #[must_use]
    pub fn schema(&self) -> &Schema {
        self.encoder.schema()
    }

    /// Whether a join matches only the right rows that were stamped before the left row, and not those with its stamp.
    #[must_use]
    pub fn is_strict_join(&self) -> bool {
        self.is_strict_join
    }

    /// Returns the window of an event time; 0 if the view has no windows.
    ///
    /// # Errors
    /// Fails if the query's expression does.
    pub fn window_at(&self, time_us: i64) -> Result<i64, QueryError> {
        guarded(|| self.bin.as_ref().map_or(Ok(0), |bin| bin.window_at(time_us)))
    }
}

fn view_session(mut session: SessionState) -> SessionState {
    let options = session.config_mut().options_mut();
    options.execution.target_partitions = 1;
    options.optimizer.enable_round_robin_repartition = false;
    let mut rules = session.optimizers().to_vec();
    rules.retain(|rule| !SKIPPED_RULES.contains(&rule.name()));
    SessionStateBuilder::new_from_existing(session).with_optimizer_rules(rules).build()
}

/// Gives an optimized plan the broker's own operators.
fn lower(mut plan: LogicalPlan) -> Result<LogicalPlan> {
    let mut offsets = OffsetColumns::default();
    // Window functions and joins get their rows in offset order, so only aggregates need the offsets.
    if plan.exists(|node| Ok(matches!(node, LogicalPlan::Aggregate(_))))? {
        plan = sql::use_fast_picks(sql::break_ties(plan, &mut offsets)?)?;
    }
    series::lower_as_of_joins(plan, &mut offsets, false)
}

/// Leaves out the rows of the first source that precede `since`.
fn start_at(plan: LogicalPlan, mut since: Option<&ViewStart>) -> Result<LogicalPlan> {
    let filtered = plan.transform_up(|node| {
        let Some(start) = since.take_if(|_| matches!(node, LogicalPlan::TableScan(_))) else {
            return Ok(Transformed::no(node));
        };
        let name = start.column.as_deref().unwrap_or(TIMESTAMP_COLUMN);
        let column = node.schema().qualified_field_with_unqualified_name(name).map(Expr::from);
        let column = column.map_err(|_| refusal(format!("the source has no column {name:?}")))?;
        let time = lit(ScalarValue::TimestampMicrosecond(Some(start.time_us), Some(UTC.into())));
        Ok(Transformed::yes(LogicalPlanBuilder::new(node).filter(column.gt_eq(time))?.build()?))
    })?;
    Ok(filtered.data)
}

//! Configures DataFusion, and takes a statement through the steps of planning.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{ArrayRef, BooleanArray, RecordBatch, StringArray};
use arrow::datatypes::{Field, Fields, Schema};
use datafusion::catalog::TableProvider as _;
use datafusion::common::tree_node::TreeNode as _;
use datafusion::error::Result as DataFusionResult;
use datafusion::execution::disk_manager::{DiskManagerBuilder, DiskManagerMode};
use datafusion::execution::runtime_env::RuntimeEnvBuilder;
use datafusion::execution::{SendableRecordBatchStream, SessionState, SessionStateBuilder};
use datafusion::logical_expr::LogicalPlan;
use datafusion::optimizer::analyzer::Analyzer;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{EmptyRecordBatchStream, execute_stream};
use datafusion::prelude::{SQLOptions, SessionConfig};

use crate::engine::{QueryLimits, QueryRequest};
use crate::error::QueryError;
use crate::output::sql_type_name;
use crate::postgres::{PgScalar, PgType};
use crate::sandbox::{self, GuardCalls, QueryControl, QueryMemoryPool};
use crate::scan::{FileCache, UTC};
use crate::series::{self, SeriesPlanner};
use crate::source::StreamSource;
use crate::sql::{self, DialectAnalyzer, OffsetColumns, ParsedStatement, StatementKind};
use crate::tables::{QueryTables, readable_streams};

/// The functions, options and memory pool from which each query's session is cloned.
pub(crate) struct SessionTemplate(SessionState);

impl SessionTemplate {
    pub(crate) fn new(limits: &QueryLimits) -> Result<Self, QueryError> {
        let mut spill_mode = DiskManagerMode::Disabled;
        if let Some(directory) = &limits.spill_directory {
            std::fs::create_dir_all(directory)
                .map_err(|error| QueryError::Internal(format!("cannot create the spill directory: {error}")))?;
            spill_mode = DiskManagerMode::Directories(vec![directory.clone()]);
        }
        Self::build(limits, spill_mode).map_err(QueryError::from_datafusion)
    }

    fn build(limits: &QueryLimits, spill_mode: DiskManagerMode) -> DataFusionResult<Self> {
        let disk = DiskManagerBuilder::default().with_mode(spill_mode);
        let environment = RuntimeEnvBuilder::new()
            .with_memory_pool(Arc::new(QueryMemoryPool::new(limits)))
            .with_disk_manager_builder(disk.with_max_temp_directory_size(limits.max_spill_bytes))
            .build_arc()?;
        let mut config =
            SessionConfig::new().with_create_default_catalog_and_schema(false).with_target_partitions(limits.threads);
        let options = config.options_mut();
        options.execution.time_zone = Some(UTC.parse()?);
        // The logical plan can know that a value is never null where the physical plan does not.
        options.execution.skip_physical_aggregate_schema_check = true;
        let merge_bytes = &mut options.execution.sort_spill_reservation_bytes;
        *merge_bytes = (*merge_bytes).min(limits.memory_bytes / 4 / limits.threads);
        options.sql_parser.enable_ident_normalization = false;
        options.sql_parser.parse_float_as_decimal = true;
        // A function without an order of its own follows that of its subquery.
        options.sql_parser.enable_subquery_sort_elimination = false;
        options.sql_parser.default_null_ordering = "nulls_last".to_owned();
        // This operator allocates for `LIMIT` groups in advance, outside the memory pool.
        options.optimizer.enable_topk_aggregation = false;
        // The scan uses only the dynamic filters of `ORDER BY … LIMIT`.
        options.optimizer.enable_join_dynamic_filter_pushdown = false;
        options.optimizer.enable_aggregate_dynamic_filter_pushdown = false;
        let builder = SessionStateBuilder::new().with_config(config).with_runtime_env(environment);
        let mut state = builder.with_default_features().build();
        sql::register_functions(&mut state)?;
        crate::catalog::register_functions(&mut state)?;
        Ok(Self(state))
    }

    pub(crate) fn reserved_bytes(&self) -> usize {
        self.0.runtime_env().memory_pool.reserved()
    }

    /// Plans the request's statement in a session that contains only the tables it names, and starts it.
    pub(crate) async fn execute(
        &self,
        source: &dyn StreamSource,
        request: &QueryRequest,
        files: &Arc<FileCache>,
        control: &Arc<QueryControl>,
    ) -> Result<SendableRecordBatchStream, QueryError> {
        let parsed = ParsedStatement::parse(&request.sql)?;
        if parsed.kind() == StatementKind::ShowTables {
            let names = StringArray::from(readable_streams(source, request).await?);
            return single_batch(vec![("name", Arc::new(names))]);
        }
        let tables = QueryTables::open(&self.0, &parsed, source, request, files).await?;
        if let (StatementKind::Describe, [table]) = (parsed.kind(), &tables.streams[..]) {
            return describe(table.schema().fields());
        }
        let count = parsed.parameter_count();
        let given = request.parameters.len();
        if given != count && !(request.describes && given < count) {
            return Err(QueryError::Invalid(format!(
                "the statement has {count} parameters, and {given} values were given"
            )));
        }
        let is_optimized = parsed.is_optimized();
        let mut state = self.query_state(is_optimized, control);
        let plan = |inferred: Option<&HashMap<usize, PgType>>| {
            let statement = parsed.rewrite(&tables, request, inferred, &state)?;
            let providers = tables.providers(&state, &statement, request)?;
            sql::plan_statement(&state, providers, statement, control).map_err(QueryError::from_datafusion)
        };
        let mut inferred = HashMap::new();
        if given < count || request.parameters.iter().any(sql::is_untyped) {
            // Some statements can be planned only with their values, which are then text.
            inferred = plan(None).ok().and_then(|plan| sql::infer_types(&plan).ok()).unwrap_or_default();
        }
        let plan = plan(Some(&inferred))?;
        let started = async {
            let plan = analyzable(plan, &mut state)?;
            if request.describes {
                let parameters = (1..=count).map(|number| {
                    let declared = request.parameters.get(number - 1).and_then(sql::declared_type);
                    declared.or(inferred.get(&number).copied()).unwrap_or(PgScalar::Text.into())
                });
                return describe_result(&state, plan, parameters);
            }
            start(state, &plan, is_optimized, control).await
        };
        started.await.map_err(QueryError::from_datafusion)
    }

    pub(crate) fn query_state(&self, is_optimized: bool, control: &Arc<QueryControl>) -> SessionState {
        let mut analyzer_rules = Analyzer::new().rules;
        analyzer_rules.insert(0, Arc::new(DialectAnalyzer));
        analyzer_rules.push(Arc::new(GuardCalls(control.clone())));
        let mut state = SessionStateBuilder::new_from_existing(self.0.clone())
            .with_analyzer_rules(analyzer_rules)
            .with_optimizer_rules(sandbox::add_optimizer_checkpoints(sql::logical_rules(is_optimized), control))
            .with_physical_optimizer_rules(sql::physical_rules(is_optimized))
            .with_query_planner(Arc::new(SeriesPlanner))
            .build();
        state.mark_start_execution();
        state
    }
}

/// Checks a new plan, completes it, and adapts the options of its session to it.
pub(crate) fn analyzable(plan: LogicalPlan, state: &mut SessionState) -> DataFusionResult<LogicalPlan> {
    SQLOptions::new().with_allow_ddl(false).with_allow_dml(false).with_allow_statements(false).verify_plan(&plan)?;
    sandbox::check_plan(&plan)?;
    let options = state.config_mut().options_mut();
    let combines_rows = plan.exists(|node| {
        use LogicalPlan::{Aggregate, AsOfJoin, Distinct, Join, Sort, Window};
        Ok(matches!(node, Aggregate(_) | AsOfJoin(_) | Distinct(_) | Join(_) | Sort(_) | Window(_)))
    })?;
    if !combines_rows {
        // One partition returns the rows in stored order.
        options.execution.target_partitions = 1;
    }
    if plan.exists(|node| Ok(matches!(node, LogicalPlan::RecursiveQuery(_))))? {
        // A scan that runs again would keep the filter of its previous run.
        options.optimizer.enable_topk_dynamic_filter_pushdown = false;
    }
    series::add_gap_fills(plan)
}

async fn start(
    mut state: SessionState,
    plan: &LogicalPlan,
    is_optimized: bool,
    control: &Arc<QueryControl>,
) -> DataFusionResult<SendableRecordBatchStream> {
    control.checkpoint()?;
    let mut offsets = OffsetColumns::default();
    let plan = sql::break_ties(state.optimize(plan)?, &mut offsets)?;
    let mut plan = series::lower_as_of_joins(plan, &mut offsets, is_optimized)?;
    if is_optimized {
        plan = series::use_time_order(sql::use_fast_picks(plan)?, state.config().target_partitions())?;
    }
    if series::has_ordered_scan(&plan)? {
        state.config_mut().options_mut().optimizer.enable_round_robin_repartition = false;
    }
    let plan = sandbox::add_inner_checkpoints(plan, control)?;
    control.finish_planning();
    let physical = state.query_planner().create_physical_plan(&plan, &state).await?;
    execute_stream(sandbox::add_checkpoints(physical, &plan, control)?, state.task_ctx())
}

/// Returns no rows, with a column for each parameter and then the columns of the result.
fn describe_result(
    state: &SessionState,
    plan: LogicalPlan,
    parameters: impl Iterator<Item = PgType>,
) -> DataFusionResult<SendableRecordBatchStream> {
    let analyzed = match plan {
        LogicalPlan::Explain(_) => plan,
        _ => state.analyzer().execute_and_check(plan, state.config_options(), |_, _| {})?,
    };
    let parameters =
        (1..).zip(parameters).map(|(number, it)| Arc::new(Field::new(format!("${number}"), it.arrow(), true)));
    let fields: Fields = parameters.chain(analyzed.schema().fields().iter().cloned()).collect();
    Ok(Box::pin(EmptyRecordBatchStream::new(Arc::new(Schema::new(fields)))))
}

fn describe(fields: &Fields) -> Result<SendableRecordBatchStream, QueryError> {
    let names = StringArray::from_iter_values(fields.iter().map(|field| field.name()));
    let types = StringArray::from_iter_values(fields.iter().map(|field| sql_type_name(field.data_type())));
    let nullable = BooleanArray::from(fields.iter().map(|field| field.is_nullable()).collect::<Vec<_>>());
    single_batch(vec![("name", Arc::new(names)), ("type", Arc::new(types)), ("nullable", Arc::new(nullable))])
}

fn single_batch(columns: Vec<(&str, ArrayRef)>) -> Result<SendableRecordBatchStream, QueryError> {
    let batch = RecordBatch::try_from_iter(columns).map_err(QueryError::from_arrow)?;
    Ok(Box::pin(RecordBatchStreamAdapter::new(batch.schema(), futures_util::stream::iter([Ok(batch)]))))
}

//! Configures DataFusion, resolves table names and plans a statement.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{ArrayRef, BooleanArray, RecordBatch, StringArray};
use arrow::datatypes::{DataType, Fields};
use datafusion::catalog::TableProvider;
use datafusion::common::TableReference;
use datafusion::common::tree_node::TreeNode as _;
use datafusion::datasource::{ViewTable, provider_as_source};
use datafusion::error::Result as DataFusionResult;
use datafusion::execution::disk_manager::{DiskManagerBuilder, DiskManagerMode};
use datafusion::execution::runtime_env::RuntimeEnvBuilder;
use datafusion::execution::{SendableRecordBatchStream, SessionState, SessionStateBuilder};
use datafusion::logical_expr::{LogicalPlan, LogicalPlanBuilder};
use datafusion::optimizer::analyzer::Analyzer;
use datafusion::physical_plan::execute_stream;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::prelude::{SQLOptions, SessionConfig};
use datafusion::sql::parser::Statement;

use crate::engine::{QueryLimits, QueryRequest};
use crate::error::QueryError;
use crate::output::sql_type_name;
use crate::sandbox::{self, GuardCalls, QueryControl, QueryMemoryPool};
use crate::scan::{FileCache, StreamTable, UTC};
use crate::source::StreamSource;
use crate::sql::{self, DialectAnalyzer, ParsedStatement, StatementKind};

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
        let mut streams = source.stream_names().await?;
        if parsed.kind() == StatementKind::ShowTables {
            streams.sort_unstable();
            let mut names = Vec::new();
            for stream in streams {
                if (request.may_read)(&stream) && source.has_table(&stream).await? {
                    names.push(stream);
                }
            }
            return single_batch(vec![("name", Arc::new(StringArray::from(names)))]);
        }
        let state = &self.0;
        let mut tables: Vec<Arc<StreamTable>> = Vec::new();
        let mut spellings = Vec::new();
        for reference in table_references(state, parsed.statement())? {
            // An unknown name may be a common table expression in another case, so errors are reported below.
            if let Ok(stream) = resolve_stream(reference.table(), &streams, request)
                && tables.iter().all(|table| table.name() != stream)
            {
                let table = StreamTable::new(&stream, source.snapshot(&stream).await?, request, files.clone())?;
                spellings.push(stream);
                collect_field_names(table.schema().fields(), &mut spellings);
                tables.push(Arc::new(table));
            }
        }
        if let (StatementKind::Describe, [table]) = (parsed.kind(), &tables[..]) {
            return describe(table.schema().fields());
        }
        let is_optimized = parsed.is_optimized();
        let statement = parsed.with_spellings(&spellings, state)?;
        let streams: Vec<String> = tables.iter().map(|table| table.name().to_owned()).collect();
        let mut named = HashMap::new();
        for reference in table_references(state, &statement)? {
            let name = reference.table();
            let stream = match resolve_stream(name, &streams, request) {
                Err(_) if state.table_functions().contains_key(name) => continue,
                resolved => resolved?,
            };
            if let Some(table) = tables.iter().find(|table| table.name() == stream) {
                let table = narrow(state, table.clone(), request.row_condition.as_deref());
                named.insert(name.to_owned(), table.map_err(QueryError::from_datafusion)?);
            }
        }
        start(state.clone(), named, statement, is_optimized, control).await.map_err(QueryError::from_datafusion)
    }
}

/// Returns a view of the rows of `table` that satisfy `condition`, or the table itself if there is none.
fn narrow(
    state: &SessionState,
    table: Arc<StreamTable>,
    condition: Option<&str>,
) -> DataFusionResult<Arc<dyn TableProvider>> {
    let Some(condition) = condition else { return Ok(table) };
    let scan = LogicalPlanBuilder::scan(TableReference::bare(table.name()), provider_as_source(table), None)?;
    let condition = state.create_logical_expr(condition, scan.schema())?;
    Ok(Arc::new(ViewTable::new(scan.filter(condition)?.build()?, None)))
}

async fn start(
    state: SessionState,
    tables: HashMap<String, Arc<dyn TableProvider>>,
    statement: Statement,
    is_optimized: bool,
    control: &Arc<QueryControl>,
) -> DataFusionResult<SendableRecordBatchStream> {
    let mut analyzer_rules = Analyzer::new().rules;
    analyzer_rules.insert(0, Arc::new(DialectAnalyzer));
    analyzer_rules.push(Arc::new(GuardCalls(control.clone())));
    let mut state = SessionStateBuilder::new_from_existing(state)
        .with_analyzer_rules(analyzer_rules)
        .with_optimizer_rules(sandbox::add_optimizer_checkpoints(sql::logical_rules(is_optimized), control))
        .with_physical_optimizer_rules(sql::physical_rules(is_optimized))
        .build();
    state.mark_start_execution();

    let plan = sql::plan_statement(&state, tables, statement, control)?;
    SQLOptions::new().with_allow_ddl(false).with_allow_dml(false).with_allow_statements(false).verify_plan(&plan)?;
    sandbox::check_plan(&plan)?;
    let options = state.config_mut().options_mut();
    let combines_rows = plan.exists(|node| {
        use LogicalPlan::{Aggregate, Distinct, Join, Sort, Window};
        Ok(matches!(node, Aggregate(_) | Distinct(_) | Join(_) | Sort(_) | Window(_)))
    })?;
    if !combines_rows {
        // One partition returns the rows in stored order.
        options.execution.target_partitions = 1;
    }
    if plan.exists(|node| Ok(matches!(node, LogicalPlan::RecursiveQuery(_))))? {
        // A scan that runs again would keep the filter of its previous run.
        options.optimizer.enable_topk_dynamic_filter_pushdown = false;
    }
    control.checkpoint()?;
    let plan = sql::break_ties(state.optimize(&plan)?)?;
    let plan = sandbox::add_inner_checkpoints(plan, control)?;
    control.finish_planning();
    let physical = state.query_planner().create_physical_plan(&plan, &state).await?;
    execute_stream(sandbox::add_checkpoints(physical, &plan, control)?, state.task_ctx())
}

/// Returns the distinct names in the statement's `FROM` clauses, except those of common table expressions.
fn table_references(state: &SessionState, statement: &Statement) -> Result<Vec<TableReference>, QueryError> {
    let references = state.resolve_table_references(statement).map_err(QueryError::from_datafusion)?;
    match references.iter().find(|reference| reference.schema().is_some()) {
        Some(qualified) => Err(QueryError::UnknownTable(qualified.to_string())),
        None => Ok(references),
    }
}

/// Finds the readable stream called `name`, ignoring case if there is no exact match. The error does not depend on
/// the existence of streams that the caller may not read.
fn resolve_stream(name: &str, streams: &[String], request: &QueryRequest) -> Result<String, QueryError> {
    let similar = streams.iter().filter(|stream| stream.eq_ignore_ascii_case(name) && (request.may_read)(stream));
    let similar: Vec<&String> = similar.collect();
    match similar[..] {
        _ if similar.iter().any(|stream| *stream == name) => Ok(name.to_owned()),
        [only] => Ok(only.clone()),
        _ if (request.may_read)(name) => Err(QueryError::UnknownTable(name.to_owned())),
        _ => Err(QueryError::Forbidden(name.to_owned())),
    }
}

fn collect_field_names(fields: &Fields, names: &mut Vec<String>) {
    for field in fields {
        names.push(field.name().clone());
        let mut data_type = field.data_type();
        while let DataType::List(inner) | DataType::Map(inner, _) = data_type {
            data_type = inner.data_type();
        }
        if let DataType::Struct(children) = data_type {
            collect_field_names(children, names);
        }
    }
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

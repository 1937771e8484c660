//! Turns a statement into a logical plan, with only the tables that were resolved for it.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::datatypes::{DataType, SchemaRef};
use datafusion::catalog::{TableFunctionArgs, TableProvider};
use datafusion::common::{DFSchema, TableReference, plan_datafusion_err};
use datafusion::config::ConfigOptions;
use datafusion::datasource::cte_worktable::CteWorkTable;
use datafusion::datasource::provider_as_source;
use datafusion::error::Result;
use datafusion::execution::SessionState;
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::planner::{ContextProvider, ExprPlanner, PlannerResult, RawScalarExpr};
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::logical_expr::type_coercion::functions::fields_with_udf;
use datafusion::logical_expr::{
    AggregateUDF, Expr, ExprSchemable as _, HigherOrderUDF, LogicalPlan, ScalarUDF, TableSource, WindowUDF,
};
use datafusion::optimizer::simplify_expressions::ExprSimplifier;
use datafusion::sql::parser::Statement;
use datafusion::sql::planner::{ParserOptions, SqlToRel};

use super::expressions::coerce_arguments;
use crate::sandbox::{QueryControl, guard_calls};

pub(crate) fn plan_statement(
    state: &SessionState,
    tables: HashMap<String, Arc<dyn TableProvider>>,
    statement: Statement,
    control: &Arc<QueryControl>,
) -> Result<LogicalPlan> {
    let scope = QueryScope { state, tables, control };
    SqlToRel::new_with_options(&scope, ParserOptions::from(&state.config_options().sql_parser))
        .statement_to_plan(statement)
}

/// Converts the arguments of a call early if the planner would reject them as they are.
#[derive(Debug)]
pub(super) struct ArgumentPlanner;

impl ExprPlanner for ArgumentPlanner {
    fn plan_scalar(&self, raw: RawScalarExpr, schema: &DFSchema) -> Result<PlannerResult<RawScalarExpr>> {
        let mut call = ScalarFunction::new_udf(raw.func, raw.args);
        let fields = call.args.iter().map(|argument| Ok(argument.to_field(schema)?.1)).collect::<Result<Vec<_>>>();
        if fields.is_ok_and(|fields| fields_with_udf(&fields, &*call.func).is_err()) {
            coerce_arguments(&mut call, schema)?;
        }
        Ok(PlannerResult::Original(RawScalarExpr { func: call.func, args: call.args }))
    }
}

/// The tables and functions that a statement can name.
struct QueryScope<'a> {
    state: &'a SessionState,
    tables: HashMap<String, Arc<dyn TableProvider>>,
    control: &'a Arc<QueryControl>,
}

impl ContextProvider for QueryScope<'_> {
    fn get_table_source(&self, name: TableReference) -> Result<Arc<dyn TableSource>> {
        let table = self.tables.get(name.table()).ok_or_else(|| plan_datafusion_err!("table {name} does not exist"))?;
        Ok(provider_as_source(table.clone()))
    }

    /// The arguments are evaluated here, before the analyzer has guarded the plan's calls.
    fn get_table_function_source(&self, name: &str, arguments: Vec<Expr>) -> Result<Arc<dyn TableSource>> {
        let function = self.state.table_functions().get(name);
        let function = function.ok_or_else(|| plan_datafusion_err!("table function {name} does not exist"))?;
        let context = SimplifyContext::builder()
            .with_config_options(self.state.config_options().clone())
            .with_query_execution_start_time(self.state.execution_props().query_execution_start_time);
        let simplifier = ExprSimplifier::new(context.build());
        let schema = DFSchema::empty();
        let evaluate = |argument| {
            let argument = simplifier.coerce(argument, &schema)?;
            simplifier.simplify(guard_calls(argument, &schema, self.control)?)
        };
        let arguments = arguments.into_iter().map(evaluate).collect::<Result<Vec<_>>>()?;
        let table = function.create_table_provider_with_args(TableFunctionArgs::new(&arguments, self.state))?;
        Ok(provider_as_source(table))
    }

    fn create_cte_work_table(&self, name: &str, schema: SchemaRef) -> Result<Arc<dyn TableSource>> {
        Ok(provider_as_source(Arc::new(CteWorkTable::new(name, schema))))
    }

    fn get_expr_planners(&self) -> &[Arc<dyn ExprPlanner>] {
        self.state.expr_planners()
    }

    fn get_function_meta(&self, name: &str) -> Option<Arc<ScalarUDF>> {
        self.state.scalar_functions().get(name).cloned()
    }

    /// The dialect has no lambdas.
    fn get_higher_order_meta(&self, _: &str) -> Option<Arc<HigherOrderUDF>> {
        None
    }

    fn get_aggregate_meta(&self, name: &str) -> Option<Arc<AggregateUDF>> {
        self.state.aggregate_functions().get(name).cloned()
    }

    fn get_window_meta(&self, name: &str) -> Option<Arc<WindowUDF>> {
        self.state.window_functions().get(name).cloned()
    }

    fn get_variable_type(&self, _: &[String]) -> Option<DataType> {
        None
    }

    fn options(&self) -> &ConfigOptions {
        self.state.config_options()
    }

    fn udf_names(&self) -> Vec<String> {
        self.state.scalar_functions().keys().cloned().collect()
    }

    fn higher_order_function_names(&self) -> Vec<String> {
        Vec::new()
    }

    fn udaf_names(&self) -> Vec<String> {
        self.state.aggregate_functions().keys().cloned().collect()
    }

    fn udwf_names(&self) -> Vec<String> {
        self.state.window_functions().keys().cloned().collect()
    }
}

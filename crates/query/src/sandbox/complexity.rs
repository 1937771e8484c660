//! Limits on the size of a statement. Planning is recursive and cannot be cancelled, and it expands some short
//! statements exponentially.

use std::collections::HashMap;
use std::ops::ControlFlow;

use arrow::datatypes::DataType;
use datafusion::common::tree_node::{Transformed, TreeNode as _, TreeNodeRecursion};
use datafusion::common::{not_impl_err, plan_err};
use datafusion::error::Result as DataFusionResult;
use datafusion::logical_expr::{Expr, LogicalPlan, Operator};
use datafusion::sql::sqlparser::ast::{self, Visit as _, Visitor};
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};
use streamcast_proto::MAX_SQL_BYTES;

use crate::error::QueryError;

/// Maximum number of keywords, operators and opening brackets. It bounds the depth of the chains that the parser builds
/// in a loop, to which its recursion limit does not apply.
const MAX_OPERATOR_TOKENS: usize = 3000;

const MAX_EXPRESSION_DEPTH: usize = 200;

/// Maximum number of `SELECT`s and `FROM` items, after each reference to a common table expression is expanded.
const MAX_RELATIONS: usize = 200;

/// Maximum number of expressions in a `CUBE`, which has one grouping set per subset.
const MAX_CUBE_EXPRESSIONS: usize = 8;

/// Maximum number of nodes in the expressions of one clause, after the optimizer has inlined the columns of subqueries.
const MAX_EXPANDED_NODES: usize = 50_000;

/// A string literal counts as one node for every so many of its bytes.
const LITERAL_BYTES_PER_NODE: usize = 256;

fn limit_error(what: &str, limit: usize) -> QueryError {
    QueryError::Invalid(format!("the statement is too complex: it has more than {limit} {what}"))
}

pub(crate) fn check_length(sql: &str) -> Result<(), QueryError> {
    if sql.len() > MAX_SQL_BYTES { Err(limit_error("bytes", MAX_SQL_BYTES)) } else { Ok(()) }
}

pub(crate) fn check_tokens(tokens: &[TokenWithSpan]) -> Result<(), QueryError> {
    let operators = tokens.iter().filter(|token| match &token.token {
        Token::Word(word) => word.keyword != Keyword::NoKeyword,
        Token::Whitespace(_) | Token::Comma | Token::RParen | Token::Number(..) | Token::SingleQuotedString(_) => false,
        _ => true,
    });
    if operators.count() > MAX_OPERATOR_TOKENS {
        return Err(limit_error("keywords and operators", MAX_OPERATOR_TOKENS));
    }
    Ok(())
}

pub(crate) fn check_syntax_tree(statement: &ast::Statement) -> Result<(), QueryError> {
    statement.visit(&mut SyntaxTreeLimits::default()).break_value().map_or(Ok(()), Err)
}

#[derive(Default)]
struct SyntaxTreeLimits {
    relations: usize,
    /// Value of `relations` at the start of each enclosing expression.
    expression_starts: Vec<usize>,
    /// Value of `relations` at the start of each enclosing query.
    query_starts: Vec<usize>,
    /// Lower-case names of the common table expressions, by the address of their query.
    cte_names: HashMap<*const ast::Query, String>,
    cte_relations: HashMap<String, usize>,
}

impl SyntaxTreeLimits {
    fn add_relations(&mut self, count: usize) -> ControlFlow<QueryError> {
        self.relations += count;
        if self.relations > MAX_RELATIONS {
            return ControlFlow::Break(limit_error("tables and subqueries", MAX_RELATIONS));
        }
        ControlFlow::Continue(())
    }
}

impl Visitor for SyntaxTreeLimits {
    type Break = QueryError;

    fn pre_visit_query(&mut self, query: &ast::Query) -> ControlFlow<QueryError> {
        for cte in query.with.iter().flat_map(|with| &with.cte_tables) {
            self.cte_names.insert(&raw const *cte.query, cte.alias.name.value.to_ascii_lowercase());
        }
        self.query_starts.push(self.relations);
        ControlFlow::Continue(())
    }

    fn post_visit_query(&mut self, query: &ast::Query) -> ControlFlow<QueryError> {
        let start = self.query_starts.pop().unwrap_or_default();
        if let Some(name) = self.cte_names.remove(&std::ptr::from_ref(query)) {
            // A common table expression counts where it is used.
            let known = self.cte_relations.entry(name).or_default();
            *known = (*known).max(self.relations - start);
            self.relations = start;
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_select(&mut self, _: &ast::Select) -> ControlFlow<QueryError> {
        self.add_relations(1)
    }

    fn pre_visit_table_factor(&mut self, factor: &ast::TableFactor) -> ControlFlow<QueryError> {
        let name = match factor {
            ast::TableFactor::Table { name, .. } => name.0.last().and_then(|part| part.as_ident()),
            _ => None,
        };
        let expanded = name.and_then(|name| self.cte_relations.get(&name.value.to_ascii_lowercase()));
        self.add_relations(1 + expanded.copied().unwrap_or(0))
    }

    fn pre_visit_expr(&mut self, expr: &ast::Expr) -> ControlFlow<QueryError> {
        self.expression_starts.push(self.relations);
        match expr {
            _ if self.expression_starts.len() > MAX_EXPRESSION_DEPTH => {
                ControlFlow::Break(limit_error("levels in an expression", MAX_EXPRESSION_DEPTH))
            }
            ast::Expr::Cube(sets) if sets.len() > MAX_CUBE_EXPRESSIONS => {
                ControlFlow::Break(limit_error("expressions in a CUBE", MAX_CUBE_EXPRESSIONS))
            }
            _ => ControlFlow::Continue(()),
        }
    }

    fn post_visit_expr(&mut self, expr: &ast::Expr) -> ControlFlow<QueryError> {
        let start = self.expression_starts.pop().unwrap_or_default();
        // The optimizer makes two copies of the subquery.
        let is_copied = matches!(expr, ast::Expr::AnyOp { .. } | ast::Expr::AllOp { .. });
        self.add_relations(if is_copied { self.relations - start } else { 0 })
    }
}

/// Refuses expressions whose expansion is too large, or whose memory use has no bound.
pub(crate) fn check_plan(plan: &LogicalPlan) -> DataFusionResult<()> {
    let mut column_nodes: HashMap<String, usize> = HashMap::new();
    plan.clone().transform_up_with_subqueries(|node| {
        let mut sizes = Vec::new();
        node.apply_expressions(|expr| {
            sizes.push(expanded_nodes(expr, &column_nodes)?);
            Ok(TreeNodeRecursion::Continue)
        })?;
        check_nodes(sizes.iter().sum())?;
        if let LogicalPlan::Projection(projection) = &node {
            for (field, size) in projection.schema.fields().iter().zip(sizes) {
                let known = column_nodes.entry(field.name().clone()).or_default();
                *known = size.max(*known);
            }
        }
        Ok(Transformed::no(node))
    })?;
    Ok(())
}

/// Checks `expr` and returns an upper bound of its size, given those of the columns that subqueries compute.
fn expanded_nodes(expr: &Expr, column_nodes: &HashMap<String, usize>) -> DataFusionResult<usize> {
    check_memory_bound(expr)?;
    let mut children = Vec::new();
    expr.apply_children(|child| {
        children.push(expanded_nodes(child, column_nodes)?);
        Ok(TreeNodeRecursion::Continue)
    })?;
    let (sum, first) = (children.iter().sum::<usize>(), children.first().copied().unwrap_or(0));
    // The simplifier rewrites these expressions to forms that repeat their operands.
    let nodes = match expr {
        Expr::Column(column) => column_nodes.get(&column.name).copied().unwrap_or(1),
        Expr::Between(_) | Expr::InList(_) | Expr::SetComparison(_) => 1 + sum + 2 * first,
        Expr::ScalarFunction(function) if function.func.short_circuits() => 1 + 2 * sum,
        Expr::Literal(value, _) if value.data_type().is_string() || value.data_type().is_binary() => {
            1 + value.size() / LITERAL_BYTES_PER_NODE
        }
        _ => 1 + sum,
    };
    check_nodes(nodes)
}

fn check_nodes(nodes: usize) -> DataFusionResult<usize> {
    if nodes > MAX_EXPANDED_NODES {
        return plan_err!("{}", limit_error("terms in the expanded expressions of a clause", MAX_EXPANDED_NODES));
    }
    Ok(nodes)
}

fn check_memory_bound(expr: &Expr) -> DataFusionResult<()> {
    use Operator::{RegexIMatch, RegexMatch, RegexNotIMatch, RegexNotMatch};
    let pattern = match expr {
        Expr::WindowFunction(window) if matches!(window.fun.name(), "array_agg" | "string_agg") => {
            return not_impl_err!("{} as a window function", window.fun.name());
        }
        Expr::AggregateFunction(call) if sets_centroids(call.func.name(), &call.params.args) => {
            return not_impl_err!("the number of centroids in {}", call.func.name());
        }
        Expr::WindowFunction(call) if sets_centroids(call.fun.name(), &call.params.args) => {
            return not_impl_err!("the number of centroids in {}", call.fun.name());
        }
        Expr::Cast(cast) if has_fixed_size_list(cast.field.data_type()) => return not_impl_err!("fixed-size lists"),
        Expr::TryCast(cast) if has_fixed_size_list(cast.field.data_type()) => return not_impl_err!("fixed-size lists"),
        Expr::SimilarTo(like) => Some(&*like.pattern),
        Expr::ScalarFunction(function) if function.name().starts_with("regexp_") => function.args.get(1),
        Expr::BinaryExpr(binary) if matches!(binary.op, RegexMatch | RegexIMatch | RegexNotMatch | RegexNotIMatch) => {
            Some(&*binary.right)
        }
        _ => None,
    };
    // Each distinct pattern of a batch would be compiled and kept, at up to 10 MB each.
    if pattern.is_some_and(|pattern| pattern.any_column_refs() || pattern.is_volatile()) {
        return not_impl_err!("regular expressions that are not constants");
    }
    Ok(())
}

/// Whether a call has the optional argument that makes each group allocate a digest of that size.
fn sets_centroids(function: &str, arguments: &[Expr]) -> bool {
    matches!((function, arguments.len()), ("approx_percentile_cont", 3..) | ("approx_percentile_cont_with_weight", 4..))
}

fn has_fixed_size_list(data_type: &DataType) -> bool {
    match data_type {
        DataType::FixedSizeList(..) => true,
        DataType::List(item) => has_fixed_size_list(item.data_type()),
        DataType::Struct(fields) => fields.iter().any(|field| has_fixed_size_list(field.data_type())),
        _ => false,
    }
}

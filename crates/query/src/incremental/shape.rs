//! Matches an optimized plan against the kinds of views, and explains why another query is refused.

use datafusion::common::tree_node::{TreeNode as _, TreeNodeRecursion};
use datafusion::error::{DataFusionError, Result};
use datafusion::logical_expr::{Aggregate, Expr, LogicalPlan, TableScan, Volatility};
use streamcast_proto::ViewKind;

use super::bins::WindowKey;
use super::columns::inline_all;
use crate::error::QueryError;
use crate::series::{SeriesKind, SeriesNode};

/// The error for a valid query that cannot be a view.
pub(super) fn refuse<T>(reason: impl Into<String>) -> Result<T> {
    Err(refusal(reason))
}

pub(super) fn refusal(reason: impl Into<String>) -> DataFusionError {
    QueryError::Invalid(reason.into()).into_datafusion()
}

/// Refuses the expressions whose value does not follow from one row. Call this before constants are folded.
pub(super) fn check_expressions(plan: &LogicalPlan) -> Result<()> {
    let check = |expr: &Expr| match expr {
        Expr::ScalarFunction(call)
            if call.func.signature().volatility == Volatility::Volatile
                || (call.func.signature().volatility == Volatility::Stable && call.args.is_empty()) =>
        {
            refuse(format!("{}() changes without a new row; use a column such as streamcast_ts", call.name()))
        }
        Expr::ScalarSubquery(_) | Expr::InSubquery(_) | Expr::Exists(_) | Expr::SetComparison(_) => {
            refuse("a subquery in an expression could change the result for every earlier row")
        }
        Expr::GroupingSet(_) => refuse("a view cannot have grouping sets; create one view for each"),
        _ => Ok(TreeNodeRecursion::Continue),
    };
    plan.apply(|node| node.apply_expressions(|expr| expr.apply(check))).map(drop)
}

/// The nodes of a plan, each list from the bottom up.
pub(super) struct Shape<'a> {
    /// The scan of each source, and the nodes between it and the join.
    pub(super) inputs: Vec<(&'a TableScan, Vec<&'a LogicalPlan>)>,
    pub(super) join: Option<&'a SeriesNode>,
    /// The nodes below the first aggregation, or all if there is none.
    pub(super) rows: Vec<&'a LogicalPlan>,
    /// Each aggregation, and the nodes between it and the next.
    pub(super) aggregations: Vec<(&'a Aggregate, Vec<&'a LogicalPlan>)>,
    pub(super) window: Option<WindowKey<'a>>,
}

/// Returns the node at which a chain of nodes with one input begins, and the chain from the bottom up.
fn chain(mut plan: &LogicalPlan) -> Result<(&LogicalPlan, Vec<&LogicalPlan>)> {
    use LogicalPlan as Node;
    let mut nodes = Vec::new();
    loop {
        match plan {
            Node::TableScan(scan) if scan.fetch.is_none() => break,
            _ if SeriesNode::of(plan).is_some_and(|node| matches!(node.kind, SeriesKind::AsOfJoin(_))) => break,
            Node::Sort(sort) if sort.fetch.is_none() => {}
            Node::Projection(_) | Node::Filter(_) | Node::SubqueryAlias(_) | Node::Unnest(_) => {}
            Node::Window(_) | Node::Aggregate(_) => {}
            Node::Limit(_) | Node::Sort(_) | Node::TableScan(_) => return refuse("a view cannot have a LIMIT"),
            Node::Join(_) => return refuse("a join would keep all rows of both sides; only an ASOF JOIN is possible"),
            Node::Union(_) => return refuse("a view cannot have a UNION"),
            Node::Extension(_) => return refuse("a view cannot fill gaps; fill them in a query of the view"),
            Node::EmptyRelation(_) | Node::Values(_) => return refuse("the query reads no rows of a stream"),
            _ => return refuse("a view is a SELECT from one stream, or from an ASOF JOIN of two"),
        }
        nodes.push(plan);
        plan = plan.inputs()[0];
    }
    nodes.reverse();
    Ok((plan, nodes))
}

fn is_window(node: &&LogicalPlan) -> bool {
    matches!(node, LogicalPlan::Window(_))
}

impl<'a> Shape<'a> {
    pub(super) fn of(plan: &'a LogicalPlan) -> Result<Self> {
        let (bottom, nodes) = chain(plan)?;
        let join = SeriesNode::of(bottom);
        let mut shape = Self { inputs: Vec::new(), join, rows: Vec::new(), aggregations: Vec::new(), window: None };
        let sides = join.map_or(vec![bottom], |join| join.inputs.iter().map(|input| &input.plan).collect());
        for side in sides {
            let (bottom, nodes) = chain(side)?;
            let combines_rows = nodes.iter().any(|node| is_window(node) || matches!(node, LogicalPlan::Aggregate(_)));
            match bottom {
                LogicalPlan::TableScan(scan) if !combines_rows => shape.inputs.push((scan, nodes)),
                _ => return refuse("a side of the join combines rows; make that side a view of its own"),
            }
        }
        for node in nodes {
            match (node, shape.aggregations.last_mut()) {
                (LogicalPlan::Aggregate(aggregate), _) => shape.aggregations.push((aggregate, Vec::new())),
                (_, Some((_, above))) => above.push(node),
                (_, None) => shape.rows.push(node),
            }
        }
        let mut below_windows = shape.rows.iter().rev().skip_while(|node| !is_window(node));
        if below_windows.any(|node| matches!(node, LogicalPlan::Sort(_))) {
            return refuse(
                "a window function follows the order of acceptance, so its subquery cannot have an ORDER BY",
            );
        }
        if let Some((first, _)) = shape.aggregations.first() {
            shape.window = WindowKey::find(first)?;
            shape.check_aggregations()?;
        }
        Ok(shape)
    }

    fn check_aggregations(&self) -> Result<()> {
        let above = || self.aggregations.iter().flat_map(|(_, above)| above);
        if self.join.is_some() || self.rows.iter().chain(above()).any(is_window) {
            return refuse(
                "GROUP BY cannot be combined with a join or a window function; create one view for each step",
            );
        }
        if self.aggregations.len() > if self.window.is_some() { 1 } else { 2 } {
            return refuse("the query aggregates its own result again; create one view for each step");
        }
        if self.window.is_none() && above().any(|node| matches!(node, LogicalPlan::Filter(_) | LogicalPlan::Unnest(_)))
        {
            return refuse(
                "without a time window, a row cannot leave the result, so aggregates cannot be filtered or unnested; \
                 write FILTER (WHERE …) after an aggregate, or filter when you read the view",
            );
        }
        if let [(inner, _), (outer, _)] = self.aggregations[..] {
            for key in &outer.group_expr {
                let (key, _) = inline_all(key.clone(), &outer.input)?;
                let is_key = |column| inner.schema.index_of_column(column).is_ok_and(|it| it < inner.group_expr.len());
                if !key.column_refs().into_iter().all(is_key) {
                    return refuse("the outer GROUP BY may use only the keys of the inner one");
                }
            }
        }
        Ok(())
    }

    pub(super) fn kind(&self) -> ViewKind {
        match () {
            () if self.window.is_some() => ViewKind::Windows,
            () if !self.aggregations.is_empty() => ViewKind::Aggregates,
            () if self.join.is_some() => ViewKind::Join,
            () if self.rows.iter().any(is_window) => ViewKind::Running,
            () => ViewKind::Rows,
        }
    }
}

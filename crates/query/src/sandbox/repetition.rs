//! Bounds the copies that operators make of one value.
//!
//! Joins, `unnest`, window functions, constants and scalar subqueries copy a value once per output row, outside the
//! memory pool. Before an operator receives a batch, the size of the values times the number of copies in one output
//! batch is compared with the memory limit.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;

use arrow::array::RecordBatch;
use datafusion::common::resources_err;
use datafusion::common::tree_node::{TreeNode as _, TreeNodeRecursion};
use datafusion::error::Result;
use datafusion::execution::TaskContext;
use datafusion::execution::memory_pool::MemoryLimit;
use datafusion::logical_expr::{Expr, LogicalPlan};
use datafusion::physical_plan::joins::HashJoinExec;
use datafusion::physical_plan::scalar_subquery::ScalarSubqueryExec;
use datafusion::physical_plan::unnest::{ListUnnest, UnnestExec};
use datafusion::physical_plan::windows::{BoundedWindowAggExec, WindowAggExec};
use datafusion::physical_plan::{ExecutionPlan, WindowExpr};

use super::heap::QueryHeap;
use super::row_size::{fixed_bytes, max_value_bytes, row_bytes, unnested_rows};
use crate::error::QueryError;

/// Lower bound of the limit, so that a full batch of 8 KiB rows passes with any memory limit.
const MIN_LIMIT_BYTES: usize = 64 << 20;

/// The input of `unnest` is split into batches that each produce about this many bytes.
const UNNEST_BATCH_BYTES: usize = 4 << 20;

/// Literals up to this size are no larger than an ordinary column, and are not counted.
const SMALL_LITERAL_BYTES: usize = 64;

/// The values that the expressions of an operator can copy into every row.
#[derive(Debug, Clone)]
pub(super) struct Constants {
    literal_bytes: usize,
    /// Size of the result of each scalar subquery in scope, once it has run.
    subquery_bytes: Vec<Arc<AtomicUsize>>,
}

impl Constants {
    /// Measures the literals of the node of an optimized plan that has the most.
    pub(super) fn new(plan: &LogicalPlan) -> Result<Self> {
        let mut literal_bytes = 0;
        plan.apply_with_subqueries(|node| {
            if matches!(node, LogicalPlan::Values(_)) {
                return Ok(TreeNodeRecursion::Continue);
            }
            let mut bytes = 0;
            node.apply_expressions(|expr| add_literal_bytes(expr, &mut bytes))?;
            literal_bytes = literal_bytes.max(bytes);
            Ok(TreeNodeRecursion::Continue)
        })?;
        Ok(Self { literal_bytes, subquery_bytes: Vec::new() })
    }

    fn bytes(&self) -> usize {
        self.literal_bytes + self.subquery_bytes.iter().map(|bytes| bytes.load(SeqCst)).sum::<usize>()
    }
}

fn add_literal_bytes(expr: &Expr, total: &mut usize) -> Result<TreeNodeRecursion> {
    match expr {
        Expr::Literal(value, _) => {
            let bytes = max_value_bytes(&value.to_array()?);
            *total += if bytes > SMALL_LITERAL_BYTES { bytes } else { 0 };
            Ok(TreeNodeRecursion::Continue)
        }
        // The list is only compared with.
        Expr::InList(list) => add_literal_bytes(&list.expr, total),
        _ => expr.apply_children(|child| add_literal_bytes(child, total)),
    }
}

/// Running totals of one join input, over all partitions.
#[derive(Debug, Default)]
struct JoinInput {
    rows: AtomicUsize,
    bytes: AtomicUsize,
    max_row_bytes: AtomicUsize,
    max_batch_rows: AtomicUsize,
}

/// The way in which an operator repeats the values of one input.
#[derive(Debug, Clone)]
enum Repetition {
    None,
    /// `splits_output` is false if the join can pair one row with a whole batch of the other input, of any size.
    Join {
        inputs: Arc<[JoinInput; 2]>,
        side: usize,
        splits_output: bool,
    },
    Unnest(Vec<ListUnnest>),
    /// The functions whose results vary in size. Each result is a copy of an argument.
    Window(Vec<Arc<dyn WindowExpr>>),
    /// The input is a scalar subquery, whose size is stored here.
    Subquery(Arc<AtomicUsize>),
}

/// Describes what an operator repeats when it receives a batch from one input.
#[derive(Debug, Clone)]
pub(super) struct RepeatedValues {
    constants: Constants,
    repetition: Repetition,
}

impl RepeatedValues {
    /// Describes the consumer of the query's result.
    pub(super) fn root(constants: Constants) -> Self {
        Self { constants, repetition: Repetition::None }
    }

    /// Describes each input of `plan`, whose consumer `self` describes.
    pub(super) fn inputs_of(&self, plan: &dyn ExecutionPlan) -> Vec<Self> {
        let input = |repetition| Self { constants: self.constants.clone(), repetition };
        let window = |functions: &[Arc<dyn WindowExpr>]| {
            let mut functions = functions.to_vec();
            functions.retain(|function| !function.field().is_ok_and(|field| fixed_bytes(field.data_type()).is_some()));
            vec![input(Repetition::Window(functions))]
        };
        let count = plan.children().len();
        if let Some(unnest) = plan.downcast_ref::<UnnestExec>() {
            vec![input(Repetition::Unnest(unnest.list_column_indices().to_vec()))]
        } else if let Some(plan) = plan.downcast_ref::<WindowAggExec>() {
            window(plan.window_expr())
        } else if let Some(plan) = plan.downcast_ref::<BoundedWindowAggExec>() {
            window(plan.window_expr())
        } else if plan.is::<ScalarSubqueryExec>() {
            // The first input is the query that uses the results of the others.
            let results: Vec<Arc<AtomicUsize>> = (1..count).map(|_| Arc::default()).collect();
            let mut query = input(Repetition::None);
            query.constants.subquery_bytes.extend(results.iter().cloned());
            [query].into_iter().chain(results.into_iter().map(Repetition::Subquery).map(input)).collect()
        } else if count == 2 && plan.name().contains("Join") {
            let (inputs, splits_output) = (Arc::<[JoinInput; 2]>::default(), plan.is::<HashJoinExec>());
            (0..2).map(|side| input(Repetition::Join { inputs: inputs.clone(), side, splits_output })).collect()
        } else {
            vec![input(Repetition::None); count]
        }
    }
}

/// Checks the batches of one partition of an operator's input.
pub(super) struct RepetitionCheck {
    values: RepeatedValues,
    heap: Arc<QueryHeap>,
    limit_bytes: usize,
    batch_rows: usize,
    /// Number of rows so far. For `unnest`, of its output.
    rows: usize,
    /// Size of the largest repeated row so far, for `unnest` and windows.
    max_row_bytes: usize,
}

impl RepetitionCheck {
    pub(super) fn new(values: RepeatedValues, context: &TaskContext, heap: Arc<QueryHeap>) -> Self {
        let limit_bytes = match context.memory_pool().memory_limit() {
            MemoryLimit::Finite(bytes) => bytes.max(MIN_LIMIT_BYTES),
            MemoryLimit::Infinite | MemoryLimit::Unknown => usize::MAX,
        };
        Self { values, heap, limit_bytes, batch_rows: context.session_config().batch_size(), rows: 0, max_row_bytes: 0 }
    }

    /// Returns `batch` in the parts that the operator may receive, or fails if its copies could exceed the limit.
    /// `pending_rows` is the number of rows that the operator can process at once, including those of `batch`.
    pub(super) fn admit(&mut self, batch: RecordBatch, pending_rows: usize) -> Result<Vec<RecordBatch>> {
        // A column that is selected many times is shared until an operator copies the batch.
        let mut seen = HashSet::new();
        let duplicates = batch.columns().iter().filter(|column| !seen.insert(Arc::as_ptr(column).cast::<()>()));
        self.check("a select list", duplicates.map(|column| super::expanded_bytes(column)).sum())?;
        if let Repetition::Unnest(lists) = self.values.repetition.clone() {
            return self.split_for_unnest(&batch, &lists);
        }
        self.rows += batch.num_rows();
        let copies = self.output_rows(pending_rows);
        self.check("a constant or scalar subquery", self.values.constants.bytes().saturating_mul(copies))?;
        match &self.values.repetition {
            Repetition::None | Repetition::Unnest(_) => {}
            Repetition::Join { inputs, side, splits_output } => {
                let (input, sizes) = (&inputs[*side], row_bytes(batch.columns(), batch.num_rows()));
                input.rows.fetch_add(sizes.len(), SeqCst);
                input.bytes.fetch_add(sizes.iter().sum(), SeqCst);
                input.max_row_bytes.fetch_max(sizes.iter().copied().max().unwrap_or(0), SeqCst);
                input.max_batch_rows.fetch_max(if *splits_output { 0 } else { sizes.len() }, SeqCst);
                let [left, right] = &**inputs;
                self.check("a join", self.join_bytes(left, right).saturating_add(self.join_bytes(right, left)))?;
                let pairs = left.rows.load(SeqCst).saturating_mul(right.rows.load(SeqCst));
                self.check("a join condition", self.values.constants.bytes() * pairs.min(self.batch_rows))?;
            }
            Repetition::Window(functions) => {
                let mut bytes = 0;
                for function in functions {
                    bytes += function.evaluate_args(&batch)?.iter().map(|array| max_value_bytes(array)).sum::<usize>();
                }
                self.max_row_bytes = self.max_row_bytes.max(bytes);
                self.check("a window function", self.max_row_bytes.saturating_mul(copies))?;
            }
            Repetition::Subquery(result_bytes) => {
                result_bytes.fetch_max(batch.columns().iter().map(|column| max_value_bytes(column)).sum(), SeqCst);
            }
        }
        Ok(vec![batch])
    }

    /// Returns the size of the largest batch that `rows` rows can be part of. Later operators merge small batches.
    fn output_rows(&self, rows: usize) -> usize {
        rows.max(self.rows.min(self.batch_rows))
    }

    /// Returns the most bytes that a join can add to one batch by repeating rows of `input`.
    fn join_bytes(&self, input: &JoinInput, other: &JoinInput) -> usize {
        let batch_rows = self.batch_rows.max(other.max_batch_rows.load(SeqCst));
        let all_pairs = input.bytes.load(SeqCst).saturating_mul(other.rows.load(SeqCst).saturating_sub(1));
        all_pairs.min(input.max_row_bytes.load(SeqCst).saturating_mul(batch_rows))
    }

    /// `unnest` produces one batch for each that it receives, however long the lists are.
    fn split_for_unnest(&mut self, batch: &RecordBatch, lists: &[ListUnnest]) -> Result<Vec<RecordBatch>> {
        // Levels are unnested one at a time, so only the deepest lists are never repeated.
        let max_depth = lists.iter().map(|list| list.depth).max().unwrap_or(0);
        let is_repeated = |index: &usize| {
            let depths = lists.iter().filter(|list| list.index_in_input_schema == *index).map(|list| list.depth);
            depths.min() != Some(max_depth)
        };
        let repeated = (0..batch.num_columns()).filter(is_repeated).map(|index| batch.column(index).clone());
        let sizes = row_bytes(&repeated.collect::<Vec<_>>(), batch.num_rows());
        let mut copies = vec![1_usize; batch.num_rows()];
        for depth in 1..=max_depth {
            // Lists of the same depth are unnested side by side.
            let lists = lists.iter().filter(|list| list.depth == depth);
            let lengths: Vec<_> =
                lists.map(|list| unnested_rows(batch.column(list.index_in_input_schema), depth)).collect();
            for (row, copies) in copies.iter_mut().enumerate() {
                let rows = lengths.iter().map(|lengths| lengths[row]);
                *copies = copies.saturating_mul(if depth == 1 { rows.max().unwrap_or(1) } else { rows.sum() }.max(1));
            }
        }
        let (mut parts, mut start, mut part_bytes) = (Vec::new(), 0, 0);
        for (row, (size, copies)) in sizes.into_iter().zip(copies).enumerate() {
            // Each output row also needs an index into the input.
            let bytes = (size + size_of::<i64>()).saturating_mul(copies);
            self.rows = self.rows.saturating_add(copies);
            if copies > 1 {
                self.max_row_bytes = self.max_row_bytes.max(size);
                self.check("unnest", bytes.max(self.max_row_bytes * self.output_rows(0)))?;
            }
            if row > start && part_bytes + bytes > UNNEST_BATCH_BYTES {
                parts.push(batch.slice(start, row - start));
                (start, part_bytes) = (row, 0);
            }
            part_bytes += bytes;
        }
        parts.push(batch.slice(start, batch.num_rows() - start));
        Ok(parts)
    }

    fn check(&self, what: &str, bytes: usize) -> Result<()> {
        if bytes > self.limit_bytes {
            let limit = self.limit_bytes;
            return resources_err!(
                "{what} could repeat large values into more than {limit} bytes for one batch of rows"
            );
        }
        self.heap.expect_batch(bytes).map_err(QueryError::into_datafusion)
    }
}

//! Reads a stream in time order. The memory that this needs depends on the disorder of the rows, not on their number.
//!
//! If the disorder exceeds the memory limit, the remaining rows go through DataFusion's sort, which spills.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use arrow::array::RecordBatch;
use arrow::compute::SortOptions;
use arrow::datatypes::SchemaRef;
use datafusion::common::internal_datafusion_err;
use datafusion::error::Result;
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::{LexOrdering, PhysicalSortExpr};
use datafusion::physical_plan::ExecutionPlan as _;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::streaming::{PartitionStream, StreamingTableExec};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _, future};
use streamcast_sys::throttle;

use super::chunks::chunks;
use super::columns::OFFSET_INDEX;
use super::exec::{OPEN_AHEAD_FILES, PartitionScan, open_unit};
use super::order::ScanOrder;
use super::reorder::{ReorderBuffer, SortColumns};
use super::table::ScanUnit;
use crate::error::QueryError;
use crate::sandbox::REORDER_CONSUMER;

type Batches = BoxStream<'static, Result<RecordBatch>>;

enum ScanEvent {
    /// No later row has a lower rank.
    Bound(i64),
    Rows(RecordBatch),
}

/// Returns the rows of `units` in `order`, with the columns of `scan`.
pub(super) fn scan_in_order(
    scan: &PartitionScan,
    units: &[ScanUnit],
    order: ScanOrder,
    context: Arc<TaskContext>,
) -> Result<Batches> {
    let mut columns = scan.projection.columns.clone();
    let visible: Vec<usize> = (0..columns.len()).collect();
    let mut position = |column| {
        columns.iter().position(|known| *known == column).unwrap_or_else(|| {
            columns.push(column);
            columns.len() - 1
        })
    };
    let keys = SortColumns {
        time: position(order.column),
        offset: position(OFFSET_INDEX),
        is_descending: order.is_descending,
    };
    let rows = Arc::new(scan.with_columns(columns)?);
    let schema = rows.projection.schema.clone();
    let opened = chunks(Arc::new(scan.with_columns(vec![order.column])?), units, order).map_ok(move |chunk| {
        let rows = rows.clone();
        async move {
            let batches = open_unit(rows, chunk.unit).await?.map_ok(ScanEvent::Rows);
            Ok::<_, QueryError>(stream::once(future::ok(ScanEvent::Bound(chunk.bound))).chain(batches))
        }
    });
    let ordered = OrderedScan {
        events: Some(opened.try_buffered(OPEN_AHEAD_FILES).try_flatten().map_err(QueryError::into_datafusion).boxed()),
        buffer: ReorderBuffer::new(keys),
        reservation: MemoryConsumer::new(REORDER_CONSUMER).with_can_spill(true).register(context.memory_pool()),
        remainder: None,
        keys,
        schema,
        context,
    };
    let batches = stream::try_unfold(ordered, |mut ordered| async {
        Ok::<_, datafusion::error::DataFusionError>(ordered.next().await?.map(|batch| (batch, ordered)))
    });
    Ok(batches.map(move |batch| Ok(batch?.project(&visible)?)).boxed())
}

struct OrderedScan {
    /// `None` after the last event.
    events: Option<BoxStream<'static, Result<ScanEvent>>>,
    buffer: ReorderBuffer,
    reservation: MemoryReservation,
    /// The sort that has taken over.
    remainder: Option<SendableRecordBatchStream>,
    keys: SortColumns,
    schema: SchemaRef,
    context: Arc<TaskContext>,
}

impl OrderedScan {
    async fn next(&mut self) -> Result<Option<RecordBatch>> {
        loop {
            if let Some(batch) = self.buffer.pop()? {
                return Ok(Some(batch));
            }
            if let Some(remainder) = &mut self.remainder {
                return remainder.try_next().await;
            }
            let Some(events) = &mut self.events else { return Ok(None) };
            throttle();
            match events.try_next().await? {
                Some(ScanEvent::Bound(bound)) => self.buffer.release(Some(bound))?,
                Some(ScanEvent::Rows(batch)) => {
                    self.buffer.push(batch)?;
                    if self.reservation.try_resize(self.buffer.size_bytes()).is_err() {
                        self.remainder = Some(self.sort_remainder()?);
                    }
                }
                None => {
                    self.events = None;
                    self.buffer.release(None)?;
                }
            }
        }
    }

    fn sort_remainder(&mut self) -> Result<SendableRecordBatchStream> {
        // An idle consumer would halve the sort's share of the pool.
        self.reservation = MemoryConsumer::new(REORDER_CONSUMER).register(self.context.memory_pool());
        let unread = stream::iter(self.events.take()).flatten().try_filter_map(|event| {
            throttle();
            future::ok(if let ScanEvent::Rows(batch) = event { Some(batch) } else { None })
        });
        let batches = stream::iter(self.buffer.drain()).map(Ok).chain(unread).boxed();
        let source = Arc::new(UnsortedRows { schema: self.schema.clone(), batches: Mutex::new(Some(batches)) });
        let input = StreamingTableExec::try_new(self.schema.clone(), vec![source], None, [], false, None)?;
        let options = SortOptions { descending: self.keys.is_descending, nulls_first: false };
        let key = |index| PhysicalSortExpr::new(Arc::new(Column::new(self.schema.field(index).name(), index)), options);
        let order = LexOrdering::new([self.keys.time, self.keys.offset].map(key));
        let order = order.ok_or_else(|| internal_datafusion_err!("an order has no keys"))?;
        SortExec::new(order, Arc::new(input)).execute(0, self.context.clone())
    }
}

/// A stream that can be executed once.
struct UnsortedRows {
    schema: SchemaRef,
    batches: Mutex<Option<Batches>>,
}

impl fmt::Debug for UnsortedRows {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("UnsortedRows")
    }
}

impl PartitionStream for UnsortedRows {
    fn schema(&self) -> &SchemaRef {
        &self.schema
    }

    fn execute(&self, _: Arc<TaskContext>) -> SendableRecordBatchStream {
        let batches = self.batches.lock().unwrap_or_else(PoisonError::into_inner).take();
        Box::pin(RecordBatchStreamAdapter::new(self.schema.clone(), stream::iter(batches).flatten()))
    }
}
